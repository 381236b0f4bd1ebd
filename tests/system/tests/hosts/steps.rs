//! Steps of the coordinator share a stream to their host. Coordinators of 0.2.0 and 0.3.0 send several in one
//! call.

use std::collections::BTreeSet;

use eggs_daemon::{Secret, channel};
use eggs_proto::errors::{ServiceError as _, ShardError};
use eggs_proto::limits::{CLOCK_OFFSET_MAX, PROTOCOL_VERSION, STEPS_BYTES_MAX, STEPS_MAX, STREAM_CALLS_MAX};
use eggs_proto::pb::shard_reply::Result as Answer;
use eggs_proto::pb::step_service_client::StepServiceClient;
use eggs_proto::{InodeId, pb};
use eggs_tests::{Up, get, runtime, scratch};
use tokio::task::JoinSet;
use tonic::{Code, Status};

/// Number of concurrent transactions. This is more than the stream accepts at a time.
const AT_ONCE: usize = 3 * STREAM_CALLS_MAX;

fn joint_steps(up: &Up) -> u64 {
    let text = get(up.address(), "/metrics").body;
    let count = text.lines().find_map(|line| line.strip_prefix("eggs_crossdir_joint_steps_total "));
    count.map_or(0, |count| count.parse().expect("a count"))
}

/// Directories in the root are on different shards, so each one is a transaction.
#[test]
fn transactions_sharing_a_call_get_their_own_replies() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let name = |n: usize| format!("directory-{n}");
    let taken: Vec<String> = (0..AT_ONCE).step_by(3).map(|n| format!("/{}", name(n))).collect();
    ctl.ok(&format!("mkdir {}", taken.join(" ")));
    runtime().block_on(async {
        let client = up.client().await;
        let mut all = JoinSet::new();
        for n in 0..AT_ONCE {
            let client = client.clone();
            let path = format!("/{}", name(n));
            all.spawn(async move { (n, client.mkdir(&path, None).await) });
        }
        for (n, made) in all.join_all().await {
            assert_eq!(made.is_ok(), n % 3 != 0, "{}: {made:?}", name(n));
        }
    });
    assert!(joint_steps(&up) > 0, "every step was sent alone");
    assert_eq!(ctl.names("/").into_iter().collect::<BTreeSet<_>>(), (0..AT_ONCE).map(name).collect());
    ctl.assert_clean();
    up.stop();
}

/// Sends `requests` in one call. Returns the replies in order of arrival, each with the index of its request.
async fn call(up: &Up, requests: Vec<pb::ShardRequest>) -> Result<Vec<(u32, Answer)>, Status> {
    let channel = channel::connect(&up.address().to_string(), None).expect("an address");
    let mut replies = StepServiceClient::new(channel).call(pb::Steps { requests }).await?.into_inner();
    let mut answers = Vec::new();
    while let Some(pb::StepReply { index, reply }) = replies.message().await? {
        answers.push((index, reply.and_then(|reply| reply.result).expect("a result")));
    }
    Ok(answers)
}

#[test]
fn batched_transaction_steps_are_answered_independently_and_limits_are_enforced() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let secret = Secret::load(&up.data().join("secret")).expect("the secret");
    runtime().block_on(async {
        let client = up.client().await;
        let header = pb::RequestHeader {
            version: PROTOCOL_VERSION,
            cluster_id: client.cluster_id().0.to_vec().into(),
            secret: secret.to_bytes(),
            ..pb::RequestHeader::default()
        };
        let stat_at = |at| pb::ShardRequest {
            header: Some(header.clone()),
            shard: InodeId::ROOT.shard().0.into(),
            op: Some(pb::shard_request::Op::Stat(pb::Stat { inode: InodeId::ROOT.0, at })),
            share: None,
        };
        let stat = stat_at(0);

        // The first request waits for its instant. The error for the second request must not be delayed by
        // that wait.
        let soon = client.now().saturating_add(CLOCK_OFFSET_MAX / 2);
        let wrong = pb::ShardRequest { shard: 256, ..stat.clone() };
        let answers = call(&up, vec![stat_at(soon.0), wrong]).await.expect("answers");
        let [(1, Answer::Error(error)), (0, Answer::Stat(_))] = &answers[..] else { panic!("{answers:?}") };
        assert_eq!(error.code, ShardError::Malformed.code());

        assert_eq!(call(&up, Vec::new()).await.expect("no answers"), []);
        assert_eq!(call(&up, vec![stat.clone(); STEPS_MAX]).await.expect("answers").len(), STEPS_MAX);

        let with_secret = |secret: Vec<u8>| pb::ShardRequest {
            header: Some(pb::RequestHeader { secret: secret.into(), ..header.clone() }),
            ..stat.clone()
        };
        for (requests, code) in [
            (vec![stat.clone(); STEPS_MAX + 1], Code::InvalidArgument),
            (vec![with_secret(vec![7; STEPS_BYTES_MAX])], Code::OutOfRange),
            (vec![stat.clone(), with_secret(vec![7; 32])], Code::PermissionDenied),
            (vec![stat.clone(), with_secret(Vec::new())], Code::PermissionDenied),
            (vec![pb::ShardRequest { header: None, ..stat.clone() }], Code::PermissionDenied),
        ] {
            assert_eq!(call(&up, requests).await.map_err(|status| status.code()), Err(code));
        }
    });
    up.stop();
}
