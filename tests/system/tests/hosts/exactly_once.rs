//! Checks that a call which is retried after a lost reply is executed once and gets the same reply.

use std::time::Duration;

use eggs_proto::errors::{CrossdirError, ServiceError as _, ShardError};
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, pb};
use eggs_tests::{Connection, SlowDisk, TOO_LONG, Up, answer_bytes, grpc_message, runtime, scratch, until};
use prost::Message;

const SHARD: &str = "/eggs.v1.ShardService/Call";
const CROSSDIR: &str = "/eggs.v1.CrossdirService/Call";
const SESSION: u64 = 0x5e55_1074;

fn header(cluster: &[u8], sequence: u64) -> Option<pb::RequestHeader> {
    Some(pb::RequestHeader {
        version: PROTOCOL_VERSION,
        cluster_id: cluster.to_vec().into(),
        session: SESSION,
        sequence,
        ..pb::RequestHeader::default()
    })
}

fn mkdir(cluster: &[u8], sequence: u64, name: &str) -> Vec<u8> {
    let parent = InodeId::ROOT.0;
    let name = name.to_owned().into();
    let mkdir = pb::Mkdir { parent, name, ..pb::Mkdir::default() };
    let op = Some(pb::crossdir_request::Op::Mkdir(mkdir));
    pb::CrossdirRequest { header: header(cluster, sequence), op, placing: 0 }.encode_to_vec()
}

fn put(cluster: &[u8], sequence: u64, name: &str) -> Vec<u8> {
    let put = pb::PutSmall {
        directory: InodeId::ROOT.0,
        name: name.to_owned().into(),
        bytes: "contents".into(),
        ..pb::PutSmall::default()
    };
    write(cluster, sequence, InodeId::ROOT, Op::PutSmall(put))
}

/// Encodes a write operation for the shard of a directory.
fn write(cluster: &[u8], sequence: u64, directory: InodeId, op: Op) -> Vec<u8> {
    let shard = u32::from(directory.shard().0);
    let op = Some(pb::shard_request::Op::Write(pb::Write {
        ops: vec![pb::WriteOp { op: Some(op) }],
        ..Default::default()
    }));
    pb::ShardRequest { header: header(cluster, sequence), shard, op, share: None }.encode_to_vec()
}

/// Sends a request and returns the reply. Compare only its result, because the time in the header differs on
/// every call.
fn call<R: Message + Default>(up: &Up, path: &str, request: &[u8]) -> R {
    let mut connection = Connection::open(up.address());
    let stream = connection.post(path, &grpc_message(request)).expect("sent");
    let answer = connection.answer(stream, TOO_LONG).expect("an answer");
    R::decode(answer_bytes(&answer).expect("a message")).expect("a reply")
}

/// Returns the coordinator's reply, retrying while it is busy or the call is in progress.
fn crossdir(up: &Up, request: &[u8]) -> pb::crossdir_reply::Result {
    until("the coordinator's answer", TOO_LONG, || {
        let reply: pb::CrossdirReply = call(up, CROSSDIR, request);
        match reply.result.expect("a result") {
            pb::crossdir_reply::Result::Error(error)
                if [CrossdirError::Busy, CrossdirError::InProgress]
                    .map(CrossdirError::code)
                    .contains(&error.code) =>
            {
                None
            }
            result => Some(result),
        }
    })
}

fn cluster(up: &Up) -> Vec<u8> {
    runtime().block_on(async { up.client().await.cluster_id().0.to_vec() })
}

/// Repeats `call` until the disk is full. Returns the sequence number and reply of the last successful call.
fn until_full<R>(call: impl Fn(u64) -> R, is_full: impl Fn(&R) -> bool) -> (u64, R) {
    let mut last = (1, call(1));
    assert!(!is_full(&last.1), "the first call was done before the disk was full");
    until("a full disk", TOO_LONG, || {
        let next = last.0 + 1;
        let answer = call(next);
        if is_full(&answer) {
            return Some(());
        }
        last = (next, answer);
        None
    });
    last
}

/// Simulates a lost reply, with the disk filling up before the retry.
#[test]
fn retry_gets_the_same_reply_when_the_disk_is_full() {
    let folder = scratch();
    let disk = folder.path().join("disk");
    let mounted = SlowDisk::mount(&disk, 1 << 30);
    let up = Up::start(&disk.join("data"));
    let cluster = cluster(&up);
    let put = |sequence| {
        let reply: pb::ShardReply = call(&up, SHARD, &put(&cluster, sequence, &format!("f{sequence}")));
        reply.result.expect("a result")
    };
    let mkdir = |sequence| crossdir(&up, &mkdir(&cluster, sequence, &format!("d{sequence}")));
    assert!(matches!(put(1), pb::shard_reply::Result::Write(_)));
    assert!(matches!(mkdir(1), pb::crossdir_reply::Result::Mkdir(_)));
    mounted.fill("filler", 1 << 20);
    let (sequence, done) = until_full(
        put,
        |answer| matches!(answer, pb::shard_reply::Result::Error(error) if error.code == ShardError::NoSpace.code()),
    );
    assert_eq!(put(sequence), done);
    let (sequence, done) = until_full(
        mkdir,
        |answer| matches!(answer, pb::crossdir_reply::Result::Error(error) if error.code == CrossdirError::NoSpace.code()),
    );
    assert_eq!(mkdir(sequence), done);
    std::fs::remove_file(disk.join("filler")).unwrap();
    up.stop();
}

#[test]
fn interrupted_mkdir_completes_exactly_once() {
    let folder = scratch();
    let data = folder.path().join("data");
    let mut up = Up::start(&data);
    let cluster = cluster(&up);
    for round in 1..=8u64 {
        let name = format!("d{round}");
        let request = mkdir(&cluster, round, &name);
        // Send the request without waiting for the reply.
        let mut connection = Connection::open(up.address());
        connection.post(CROSSDIR, &grpc_message(&request)).expect("sent");
        if round % 2 == 0 {
            // The request may or may not have been accepted by now. Either is fine, but a partial result is
            // not.
            connection.answer(1, Duration::from_millis(round));
            up.kill();
            up = Up::start(&data);
        }
        drop(connection);
        let first = crossdir(&up, &request);
        let pb::crossdir_reply::Result::Mkdir(made) = &first else { panic!("{name}: {first:?}") };
        let found = up.ctl().ok(&format!("stat --json /{name}")).json();
        assert_eq!(found["inode"], InodeId(made.inode).to_string());
        // Retries get the same reply, even after a restart.
        assert_eq!(crossdir(&up, &request), first);
        if round % 3 == 0 {
            up.kill();
            up = Up::start(&data);
        }
        assert_eq!(crossdir(&up, &request), first);
        // Sending the operation in another session makes it a new call, not a retry.
        let other = pb::CrossdirRequest::decode(&request[..]).map(|mut request| {
            request.header =
                request.header.map(|header| pb::RequestHeader { session: SESSION + round, ..header });
            request.encode_to_vec()
        });
        let pb::crossdir_reply::Result::Error(error) = crossdir(&up, &other.unwrap()) else {
            panic!("made twice")
        };
        assert_eq!(CrossdirError::from_code(error.code), Some(CrossdirError::Exists));
    }
    // Retry a sequence number that the session has already moved past.
    let late = crossdir(&up, &mkdir(&cluster, 1, "d1"));
    let pb::crossdir_reply::Result::Error(error) = late else { panic!("{late:?}") };
    assert_eq!(CrossdirError::from_code(error.code), Some(CrossdirError::StaleSession));
    assert_eq!(up.ctl().names("/").len(), 8);
    let report = up.ctl().assert_clean();
    assert_eq!(report["orphans"], 0, "{report}");
    up.stop();
}

#[test]
fn retried_write_to_a_shard_is_applied_once() {
    let folder = scratch();
    let data = folder.path().join("data");
    let mut up = Up::start(&data);
    let cluster = cluster(&up);
    for round in 1..=4u64 {
        let name = format!("f{round}");
        let request = put(&cluster, round, &name);
        let result = |up: &Up| call::<pb::ShardReply>(up, SHARD, &request).result.expect("a result");
        let first = result(&up);
        let pb::shard_reply::Result::Write(written) = &first else { panic!("{first:?}") };
        assert!(matches!(written.results[0].result, Some(pb::write_result::Result::Link(_))), "{first:?}");
        // Remove the file. The retried call must not recreate it.
        up.ctl().ok(&format!("rm /{name}"));
        assert_eq!(result(&up), first);
        if round % 2 == 0 {
            up.kill();
            up = Up::start(&data);
        }
        assert_eq!(result(&up), first);
        assert_eq!(up.ctl().names("/"), [""; 0]);
    }
    up.ctl().assert_clean();
    up.stop();
}

#[test]
fn retried_mkdir_within_one_shard_is_applied_once() {
    let folder = scratch();
    let data = folder.path().join("data");
    let mut up = Up::start(&data);
    let cluster = cluster(&up);
    let parent = runtime().block_on(async { up.client().await.mkdir("/d", None).await.unwrap() });
    // Returns the creation time and the inode, or `None` if the shard has not yet learned that all hosts
    // support the operation.
    let made = |up: &Up, sequence: u64| {
        let mkdir =
            pb::LocalMkdir { parent: parent.0, names: vec!["made".into()], ..pb::LocalMkdir::default() };
        let request = write(&cluster, sequence, parent, Op::LocalMkdir(mkdir));
        let reply: pb::ShardReply = call(up, SHARD, &request);
        let Some(pb::shard_reply::Result::Write(written)) = reply.result else { panic!("{reply:?}") };
        match &written.results[0].result {
            Some(pb::write_result::Result::LocalMkdir(made)) => Some((written.results[0].time, made.inode)),
            Some(pb::write_result::Result::Error(error)) => {
                assert_eq!(
                    ShardError::from_code(error.code),
                    Some(ShardError::UnsupportedVersion),
                    "{error:?}"
                );
                None
            }
            other => panic!("{other:?}"),
        }
    };
    let mut sequence = 0;
    for round in 0..4 {
        let first = until("a directory", TOO_LONG, || {
            sequence += 1;
            made(&up, sequence)
        });
        let found = up.ctl().ok("stat --json /d/made").json();
        assert_eq!(found["inode"], InodeId(first.1).to_string());
        // Remove the directory. The retried call must not recreate it.
        up.ctl().ok("rmdir /d/made");
        assert_eq!(made(&up, sequence), Some(first));
        if round % 2 == 0 {
            up.kill();
            up = Up::start(&data);
        }
        assert_eq!(made(&up, sequence), Some(first));
        assert_eq!(up.ctl().names("/d"), [""; 0]);
    }
    up.ctl().assert_clean();
    up.stop();
}
