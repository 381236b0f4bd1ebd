//! Resends every write after other writes and a restart, and checks that it gets its original reply and
//! changes nothing (RG-31).

use std::collections::BTreeSet;

use bytes::Bytes;
use eggs_daemon::registry::Registry;
use eggs_proto::flags::{DECOMMISSIONED, NO_WRITE};
use eggs_proto::limits::NOTHING_AT_RISK;
use eggs_proto::pb::JanitorTaskKind::{JanitorTaskCollect, JanitorTaskRepair, JanitorTaskRestripe};
use eggs_proto::pb::StoreKind::StoreShard;
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{InodeId, pb};
use eggs_shuckle_core::{is_write, operation_name};
use prost::Message;

use crate::support::{SECRET, Shuckle, disk, disks, eventually, register, send, store};

/// Returns a dump of all state that writes can change.
async fn rows(registry: &Registry) -> String {
    let map = registry.map(false).await.unwrap();
    let flags: Vec<_> =
        map.block_services.iter().map(|info| (info.id, info.flags & eggs_proto::flags::SETTABLE)).collect();
    let draining: Vec<_> = map.stores.iter().map(|info| (info.id, info.draining)).collect();
    let invitations = map.access_counts.unwrap().invitations;
    let Ok(Answer::ListPins(pins)) = registry.call(Op::ListPins(pb::ListPins::default())).await else {
        panic!("no pins")
    };
    let users = registry.call(Op::ListUsers(pb::ListUsers {})).await.unwrap();
    let grants = registry.call(Op::ListGrants(pb::ListGrants::default())).await.unwrap();
    let areas = registry.call(Op::ListAreas(pb::ListAreas {})).await.unwrap();
    let keys = registry.call(Op::ListAccessKeys(pb::ListAccessKeys::default())).await.unwrap();
    let groups = registry.call(Op::ListUserGroups(pb::ListUserGroups {})).await.unwrap();
    let links = registry.call(Op::ListShareLinks(pb::ListShareLinks::default())).await.unwrap();
    let audit = registry.call(Op::ListAudit(pb::ListAudit { before: 0, limit: 100 })).await.unwrap();
    let wanted = &map.groups[0].wanted;
    let jobs = &map.jobs;
    let paused = map.collection_paused;
    format!(
        "{flags:?} {draining:?} {wanted:?} {jobs:?} {paused} {:?} {users:?} {grants:?} {areas:?} {keys:?} {groups:?} {links:?} \
         {invitations} {audit:?}",
        pins.pins
    )
}

fn hash(secret: &[u8]) -> Bytes {
    Bytes::copy_from_slice(blake3::hash(secret).as_bytes())
}

fn expire(at: u64) -> Op {
    Op::SetUser(pb::SetUser { name: "ann".to_owned(), expires_at: Some(at), ..Default::default() })
}

fn group(deletes: bool) -> Op {
    Op::ChangeUserGroup(pb::ChangeUserGroup { name: "lab".to_owned(), deletes, ..Default::default() })
}

/// Returns requests that create a one-day link to the root and then revoke it.
fn link(now: u64) -> Vec<Op> {
    let link = pb::ShareLink {
        token_hash: vec![7; 32].into(),
        directory: InodeId::ROOT.0,
        expires_at: now + 24 * 3600 * 1_000_000_000,
        ..Default::default()
    };
    let revoke = pb::RemoveShareLink { id: u64::from_be_bytes([7; 8]), ..Default::default() };
    vec![Op::AddShareLink(link), Op::RemoveShareLink(revoke)]
}

/// Returns all kinds of writes. Each is followed by one that undoes it, or after which it would have a
/// different result.
fn writes(now: u64) -> Vec<Op> {
    let directory = InodeId::ROOT.0;
    let flags =
        |set, clear| Op::SetFlags(pb::SetFlags { block_services: vec![1], set, clear, ..Default::default() });
    let replicas =
        |store| Op::SetReplicas(pb::SetReplicas { group: 0, wanted: vec![store], preferred: 0, force: true });
    let drain = |undo| Op::DrainHost(pb::DrainHost { host: "solo".to_owned(), undo });
    let job = |kind: pb::JanitorTaskKind| {
        Op::PutJob(pb::PutJob { kind: kind.into(), directory, ..Default::default() })
    };
    let cancel = |id| Op::PutJob(pb::PutJob { id, cancel: true, ..Default::default() });
    let pin = |instant| {
        Op::PutPin(pb::PutPin {
            is_of_now: false,
            pin: Some(pb::Pin { name: "s".to_owned(), directory, instant, ..Default::default() }),
        })
    };
    let unpin = Op::DeletePin(pb::DeletePin { name: "s".to_owned(), directory, ..Default::default() });
    let pause = |paused| Op::PauseCollection(pb::PauseCollection { paused, trusts_clock: false });
    let add = |secret| {
        Op::AddUser(pb::AddUser {
            name: "ann".to_owned(),
            role: pb::UserRole::Reader.into(),
            secret_hash: hash(secret),
            ..Default::default()
        })
    };
    let renew = |secret: &[u8]| {
        Op::RenewUser(pb::RenewUser {
            name: "ann".to_owned(),
            secret_hash: hash(secret),
            ..Default::default()
        })
    };
    let role = |role: pb::UserRole| Op::SetRole(pb::SetRole { name: "ann".to_owned(), role: role.into() });
    let export =
        pb::Export { directory, path: "/".to_owned(), bucket: "s3://b".to_owned(), ..Default::default() };
    let remove = Op::RemoveUser(pb::RemoveUser { name: "ann".to_owned() });
    let grant = |role: pb::UserRole| {
        let user = "ann".to_owned();
        let directory = directory + 256;
        Op::SetGrant(pb::SetGrant {
            user,
            directory,
            path: "/d".into(),
            role: role.into(),
            is_unlisted: false,
        })
    };
    let marked = |number| {
        Op::FinishArea(pb::FinishArea { number, done: pb::AreaState::Marking.into(), ..Default::default() })
    };
    let id = "EGAAAAAAAAAAAAAAAAAA".to_owned();
    let key = pb::AccessKey { id: id.clone(), user: "ann".to_owned(), root: directory, ..Default::default() };
    let add_key = Op::AddAccessKey(pb::AddAccessKey { key: Some(key) });
    [
        vec![Op::ForgetBlockServices(pb::ForgetBlockServices { block_services: vec![2] })],
        // The first of these changes nothing.
        vec![flags(0, NO_WRITE), flags(NO_WRITE, 0), flags(0, NO_WRITE), flags(NO_WRITE, 0)],
        vec![replicas(11), replicas(12)],
        vec![drain(true), drain(false)],
        vec![pause(false), pause(true)],
        vec![job(JanitorTaskRestripe), job(JanitorTaskRestripe), cancel(1), job(JanitorTaskCollect)],
        vec![pin(now), unpin, pin(now + 1)],
        vec![add(b"first"), remove, add(b"second"), role(pb::UserRole::Writer), role(pb::UserRole::Reader)],
        vec![Op::ChangeExport(pb::ChangeExport { change: Some(pb::change_export::Change::Add(export)) })],
        vec![
            Op::Invite(pb::Invite { number_hash: hash(b"number") }),
            Op::Join(pb::Join { number: "number".into() }),
        ],
        vec![Op::NoteChange(pb::NoteChange {
            operation: "purge".to_owned(),
            object: "/d".to_owned(),
            ..Default::default()
        })],
        vec![Op::ChangeHandover(pb::ChangeHandover {
            change: Some(pb::change_handover::Change::Add(pb::Handover::default())),
        })],
        vec![renew(b"third"), renew(b"fourth")],
        vec![Op::SetLosses(pb::SetLosses { losses: Some(1) })],
        vec![Op::ScrubDisks(pb::ScrubDisks { block_services: vec![1], progress: None })],
        vec![Op::RaiseReplicas(pb::RaiseReplicas { replicas: 1 })],
        vec![Op::ChangeBackups(pb::ChangeBackups { change: Some(pb::change_backups::Change::Ask(true)) })],
        vec![Op::Close(pb::Close {})],
        vec![grant(pb::UserRole::Admin), marked(2), grant(pb::UserRole::None), grant(pb::UserRole::Reader)],
        vec![add_key.clone(), Op::RemoveAccessKey(pb::RemoveAccessKey { id }), add_key],
        vec![expire(u64::MAX), expire(0)],
        vec![group(false), group(true)],
        link(now),
    ]
    .concat()
}

/// Registers two shard stores, two working disks, and one disk that may be forgotten.
async fn prepare(registry: &Registry) {
    register(registry, store(11, StoreShard, "a", 0..0)).await;
    eventually("the shards are founded", async || registry.map(false).await.unwrap().groups.len() > 256)
        .await;
    register(registry, store(11, StoreShard, "a", 0..1)).await;
    register(registry, store(12, StoreShard, "b", 0..0)).await;
    let beat = |problem: &str| {
        let second = pb::BlockServiceReport { problem: problem.to_owned(), ..disk(2, 2) };
        disks(vec![disk(1, 1), second, disk(3, 3)])
    };
    register(registry, beat("")).await;
    register(registry, beat("gone")).await;
    register(
        registry,
        Op::SetFlags(pb::SetFlags {
            block_services: vec![2],
            set: DECOMMISSIONED,
            clear: 0,
            ..Default::default()
        }),
    )
    .await;
    let empty = pb::JanitorTask {
        kind: JanitorTaskRepair.into(),
        about: 2,
        least_redundancy: NOTHING_AT_RISK,
        ..Default::default()
    };
    let janitor = pb::RegisterJanitor {
        boot: 1,
        host: "j".into(),
        address: "j:1".into(),
        tasks: vec![empty],
        ..Default::default()
    };
    register(registry, Op::RegisterJanitor(janitor)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_write_gets_its_first_answer_and_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let shuckle = Shuckle::start(directory.path()).await;
    let registry = shuckle.join(Some(SECRET)).await;
    prepare(&registry).await;
    let mut answered = Vec::new();
    for (session, op) in (1..).zip(writes(registry.map(false).await.unwrap().now)) {
        let mut answer = send(&shuckle, session, &op).await;
        assert!(!matches!(answer, Answer::Error(_)), "{op:?}: {answer:?}");
        // `access` reflects the time of the reply, not of the write.
        if let Answer::Registered(registered) = &mut answer {
            registered.access = None;
        }
        answered.push((session, op, answer));
    }
    shuckle.stop().await;

    let shuckle = Shuckle::start(directory.path()).await;
    let registry = shuckle.join(Some(SECRET)).await;
    let before = rows(&registry).await;
    for (session, op, first) in &answered {
        let again = match send(&shuckle, *session, op).await {
            Answer::Registered(_) => Answer::Registered(pb::Registered::default()),
            again => again,
        };
        assert_eq!(&again, first, "{op:?}");
        assert_eq!(rows(&registry).await, before, "{op:?}");
    }

    // The session of a Join alone does not release the secret.
    let (session, join, _) = answered.iter().find(|(_, op, _)| matches!(op, Op::Join(_))).unwrap();
    let other_number = Op::Join(pb::Join { number: "other".into() });
    for (session, op) in [(*session, &other_number), (*session, &Op::Close(pb::Close {})), (1000, join)] {
        assert!(!matches!(send(&shuckle, session, op).await, Answer::Join(_)), "{op:?}");
    }
    shuckle.stop().await;
}

#[test]
fn repeat_test_covers_every_write_operation() {
    // Try each field number with an empty message.
    let requests = (2..1000u16).filter_map(|number| {
        let key = number << 3 | 2;
        pb::RegistryRequest::decode(&[key as u8 | 0x80, (key >> 7) as u8, 0][..]).ok()?.op
    });
    let all: BTreeSet<&str> = requests.filter(is_write).map(|op| operation_name(&op)).collect();
    let mut tried: BTreeSet<&str> = writes(0).iter().map(operation_name).collect();
    // `revoke` is the same operation as `grant`.
    assert!(tried.remove("revoke"));
    assert_eq!(tried, all);
}
