//! Tests of cluster time. Programs from earlier versions send their own clock readings, which may be wrong.
//! The health status reports this, and the cluster keeps working.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use eggs_client::ListOptions;
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::{InodeId, Time, pb};
use eggs_tests::{
    Connection, TOO_LONG, Up, answer_bytes, grpc_message, json, problems, runtime, scratch, until,
};
use prost::Message;

/// A clock offset small enough for servers to accept.
pub(crate) const AHEAD: Duration = Duration::from_secs(40);

pub(crate) fn wall() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}

/// Requests the root's attributes like a program that sends its own clock reading.
pub(crate) fn ask_at(shard: SocketAddr, cluster: &[u8], time: Duration) -> pb::ShardReply {
    let header = Some(pb::RequestHeader {
        version: PROTOCOL_VERSION,
        time: u64::try_from(time.as_nanos()).unwrap(),
        cluster_id: cluster.to_vec().into(),
        ..pb::RequestHeader::default()
    });
    let op = Some(pb::shard_request::Op::Stat(pb::Stat { inode: InodeId::ROOT.0, at: 0 }));
    let request =
        pb::ShardRequest { header, shard: InodeId::ROOT.shard().0.into(), op, share: None }.encode_to_vec();
    let mut connection = Connection::open(shard);
    let stream = connection.post("/eggs.v1.ShardService/Call", &grpc_message(&request)).expect("sent");
    let answer = connection.answer(stream, TOO_LONG).expect("an answer");
    pb::ShardReply::decode(answer_bytes(&answer).expect("a message")).expect("a reply")
}

#[test]
fn clock_skew_from_old_program_is_reported_and_harmless() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let runtime = runtime();
    let said = || {
        let problems = problems(&json(up.address(), "/api/v1/status"));
        problems.into_iter().find(|problem| problem.contains("the cluster's time is"))
    };
    let client = runtime.block_on(up.client());
    up.ctl().ok("mkdir /before");
    assert_eq!(said(), None);

    let reply = ask_at(up.address(), &client.cluster_id().0, wall() + AHEAD);
    assert!(matches!(reply.result, Some(pb::shard_reply::Result::Stat(_))), "{reply:?}");
    let text = until("health says it", TOO_LONG, said);
    let seconds: f64 = text.split(' ').find_map(|word| word.parse().ok()).expect("by how much");
    assert!(seconds > 1.0 && seconds <= AHEAD.as_secs_f64(), "{text}");

    up.ctl().ok("mkdir /after");
    up.ctl().ok("ls / --at now");
    // A client can read the state that it sees again at its own `now`, even though its host's clock is
    // behind.
    let names = |at| {
        let listed: eggs_client::Result<Vec<_>> = runtime.block_on(async {
            let mut listing = client.list("/", ListOptions { at, ..ListOptions::default() }).await?;
            let page = listing.next_page().await?.unwrap_or_default();
            Ok(page.into_iter().map(|entry| entry.name).collect())
        });
        listed.unwrap()
    };
    assert_eq!(names(Time::ZERO), ["after", "before"]);
    assert!(client.now() > Time(wall().as_nanos() as u64), "it follows the servers");
    assert_eq!(names(client.now()), ["after", "before"]);
    // Ages are measured in cluster time, in which the file was deleted a moment ago. According to this host's
    // clock, the deletion is half a minute in the future.
    up.ctl().ok("create-test-file /gone");
    up.ctl().ok("rm /gone");
    up.ctl().ok("purge --older-than 1ns --yes /gone");
    up.ctl().assert_clean();
}
