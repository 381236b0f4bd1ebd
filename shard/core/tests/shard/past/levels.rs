//! A group is raised to a level once, after the cluster has switched to it, and does nothing new before then.

use eggs_machine::hash::StateHash;
use eggs_machine::{Tx, group};
use eggs_proto::limits::{LEVEL, LEVEL_PAST};
use eggs_proto::{ShardError, SpecialFile};
use eggs_shard_core::{Cluster, ShardMachine, level, schema};
use prost::Message;

use super::*;

/// SH-21: a 0.1.0 replica drops the fields that it does not know. A newer replica must do the same until the
/// group has the level.
#[test]
fn new_fields_are_ignored_below_their_level() {
    let mut new = Shard::default();
    let mut old = Shard::default();
    let mut both = |op: Option<Op>, before: Option<Op>| {
        let what = format!("{op:?}");
        let result = new.apply(&logged(op));
        let expected = old.apply(&logged(before));
        assert_eq!(result, expected, "{what}");
        assert_eq!(new.rows(), old.rows(), "{what}");
        result.into_iter().next().unwrap()
    };
    let plain = |name| put(name, |_| {});
    both(Some(put("f", |put| (put.more, put.expected) = (Some(more()), 99))), Some(plain("f")));
    both(Some(plain("g")), Some(plain("g")));
    both(Some(special("p", 2, 3)), Some(special("p", 0, 0)));
    let started = |more| Some(Op::StartEden(pb::StartEden { directory: ROOT, more, ..Default::default() }));
    let written = eden(answer(&both(started(Some(more())), started(None))).unwrap());
    let linked = |expected| {
        let file = written.file;
        let cookie = written.cookie;
        let name = "h".into();
        Some(Op::LinkEden(pb::LinkEden {
            file,
            cookie,
            directory: ROOT,
            name,
            expected,
            ..Default::default()
        }))
    };
    both(linked(99), linked(0));
    let exchange = |target| {
        let name = "f".into();
        let other_name = "g".into();
        let exchange = pb::Exchange { directory: ROOT, name, other_name, target, other_target: target };
        Some(Op::Exchange(exchange))
    };
    both(exchange(99), exchange(0));
    let attributes = |with: Vec<bytes::Bytes>| {
        let set = pb::SetAttributes { inode: ROOT, mode: Some(1), with_xattrs: with, ..Default::default() };
        Some(Op::SetAttributes(set))
    };
    both(attributes(vec!["user.a".into()]), attributes(vec![]));
    let create = |more| {
        let create = pb::CreateDirectory { transaction: 1, owner: ROOT, more, ..Default::default() };
        Some(Op::CreateDirectory(create))
    };
    let directory = link(answer(&both(create(Some(more())), create(None))).unwrap()).inode;
    let link_edge = |came_from| {
        let name = "d".into();
        let target = directory;
        let link = pb::LinkEdge {
            transaction: 1,
            directory: ROOT,
            name,
            target,
            replace: 0,
            came_from,
            replaced_directory: 0,
            by: String::new(),
            areas: Vec::new(),
        };
        Some(Op::LinkEdge(link))
    };
    both(link_edge(Some(other("x"))), link_edge(None));
    let unlink_edge = |went_to| {
        let unlink = pb::UnlinkEdge {
            transaction: 1,
            directory: ROOT,
            name: "d".into(),
            target: directory,
            went_to,
            ..Default::default()
        };
        Some(Op::UnlinkEdge(unlink))
    };
    both(unlink_edge(Some(other("x"))), unlink_edge(None));
    let taken = both(Some(Op::TakeNumbers(pb::TakeNumbers {})), None);
    assert_eq!(answer(&taken), Err(ShardError::Malformed));
    // Old commands have no new effects either.
    let rename = || Some(rename(ROOT, "f", "i", pb::Replace::File));
    both(rename(), rename());
    assert!(old.rows().iter().all(|(key, _)| key[0] != schema::PAST_ATTRIBUTES));
    old.verify();
}

/// SH-21: a 0.1.0 replica does not look for the special file type in an id. Replies are stored, so a newer
/// replica must give the same ones.
#[test]
fn special_file_ids_get_same_replies_as_in_0_1_0() {
    let mut shard = Shard::default();
    let file = shard.put(ROOT, "f", b"1");
    let written = eden(shard.ok(start(ROOT, None)));
    for number in 1..16_u64 {
        let [directory, file] = [ROOT, file].map(|id| id | number << 49);
        let swap = pb::SwapContents { file, eden: written.file, cookie: written.cookie, certify: None };
        for op in [
            set(directory, 1),
            set(file, 1),
            unlink(directory, "f"),
            start(file, None),
            Op::SwapContents(swap),
        ] {
            assert_eq!(shard.refused(op), ShardError::NotFound, "{number}");
        }
    }
}

#[test]
fn required_new_features_are_refused_below_their_level() {
    let mut shard = Shard::default();
    let ops = || {
        [
            put("f", |put| put.expected = 1),
            put("f", |put| put.more = Some(more())),
            special("f", SpecialFile::Fifo as u32, 0),
            Op::StartEden(pb::StartEden { directory: ROOT, more: Some(more()), ..Default::default() }),
            Op::SetAttributes(pb::SetAttributes { without_xattrs: vec!["a".into()], ..Default::default() }),
            Op::TakeNumbers(pb::TakeNumbers {}),
            Op::LocalMkdir(pb::LocalMkdir::default()),
            Op::LocalRmdir(pb::LocalRmdir::default()),
            Op::LocalMove(pb::LocalMove::default()),
            Op::LocalExchange(pb::LocalExchange::default()),
        ]
    };
    for op in ops() {
        assert_eq!(shard.refused(op), ShardError::UnsupportedVersion);
    }
    // The times of a saved file are not worth an error, so they are ignored.
    let times = pb::MoreAttributes { atime: Some(1), ..Default::default() };
    let file = link(shard.ok(put("f", |put| put.more = Some(times)))).inode;
    assert_ne!(shard.stat(file).unwrap().atime, 1);
    shard.raise();
    for op in ops() {
        assert_ne!(shard.one(op).1, Err(ShardError::UnsupportedVersion));
    }
}

#[test]
fn shard_feature_level_is_raised_once_after_the_cluster_is_upgraded() {
    let mut shard = Shard::default();
    let due = |shard: &Shard, cluster: &Cluster| level::due(&shard.table, cluster).unwrap().is_some();
    assert!(!due(&shard, &Cluster::default()), "no map yet");
    assert!(!due(&shard, &switched_to(LEVEL_PAST - 1)));
    assert!(due(&shard, &switched_to(LEVEL_PAST + 1)));
    // Having all stores on the new version is not enough, because one may still be downgraded.
    let kind = pb::StoreKind::StoreShard.into();
    let store = pb::StoreInfo { kind, level: LEVEL_PAST, alive: true, ..Default::default() };
    let map = pb::ClusterMapReply { stores: vec![store], ..Default::default() };
    assert!(!due(&shard, &Cluster::from_map(&map)));
    shard.raise();
    assert!(!due(&shard, &switched_to(LEVEL_PAST)));
    let set = |level| Op::SetLevel(pb::SetLevel { level, root_keep_ns: 0 });
    // A leader that was unaware of the raise may log it again. The level is never lowered.
    shard.apply(&logged(Some(set(LEVEL_PAST))));
    shard.apply(&logged(Some(set(0))));
    assert!(!due(&shard, &switched_to(LEVEL_PAST)));
    for authorized in [false, true] {
        let error = shard.prepare(vec![set(LEVEL_PAST)], authorized).unwrap_err();
        assert_eq!(code(&error), ShardError::Unauthorized);
    }
    shard.verify();
}

#[test]
fn an_unknown_level_stops_the_replica() {
    let apply = |shard: &Shard, op| {
        let command = logged(Some(op)).encode_to_vec().into();
        let entry = pb::LogEntry { time: 1, session: 0, sequence: 0, command }.encode_to_vec();
        let mut tx = Tx::new(&shard.table, StateHash::default());
        group::apply(&ShardMachine { shard: shard.shard }, &mut tx, &entry).unwrap_err().to_string()
    };
    let mut shard = Shard::raised();
    let error = apply(&shard, Op::SetLevel(pb::SetLevel { level: LEVEL + 1, root_keep_ns: 0 }));
    assert!(error.contains(&format!("level {}", LEVEL + 1)) && error.contains("newer version"), "{error}");
    let mut meta: pb::ShardMetaRow = schema::get(&shard.table, schema::META_KEY).unwrap().unwrap();
    meta.level = LEVEL + 1;
    let mut tx = Tx::new(&shard.table, shard.hash);
    tx.put(schema::META_KEY, meta.encode_to_vec()).unwrap();
    let (batch, _) = tx.finish();
    shard.table.apply(batch);
    assert_eq!(apply(&shard, unlink(ROOT, "f")), error);
}
