//! Tests HO-10 by construction: before each command is applied, a reader takes every hold that it can get,
//! and nothing covered by those holds may change.

use std::collections::BTreeMap;

use eggs_proto::InodeId;
use eggs_shard_core::schema::Key;
use eggs_shard_core::shared_holds::home;
use proptest::prelude::*;

use super::*;
use crate::hostile::{client_ops, janitor_ops, local_ops, steps};
use crate::versions::wire;

/// Longer than any pause.
const LONG: Duration = Duration::from_secs(3600);
const KINDS: usize = 24;

/// Either an operation that is likely to succeed, or an arbitrary one.
#[derive(Debug, Clone)]
enum GeneratedOp {
    Likely(usize, [usize; 4]),
    Any(Box<Op>),
}

fn generated_ops() -> impl Strategy<Value = GeneratedOp> {
    let likely = (0..KINDS, prop::array::uniform4(0usize..1000))
        .prop_map(|(kind, picks)| GeneratedOp::Likely(kind, picks));
    let any = prop_oneof![client_ops(), local_ops(), steps(), janitor_ops()];
    prop_oneof![4 => likely, 1 => any.prop_map(|op| GeneratedOp::Any(Box::new(op)))]
}

fn inodes(shard: &Shard) -> Vec<InodeId> {
    let inode = |key: &[u8]| match Key::parse(key) {
        Some(Key::Directory(inode) | Key::File(inode)) => Some(inode),
        _ => None,
    };
    shard.table.iter().filter_map(|(key, _)| inode(key)).collect()
}

fn directories(shard: &Shard) -> Vec<u64> {
    let is_plain = |inode: &InodeId| inode.is_directory() && !inode.is_anchor();
    inodes(shard).into_iter().filter(is_plain).map(|inode| inode.0).collect()
}

fn listing(shard: &Shard, directory: u64, dead: bool) -> Vec<pb::Entry> {
    match shard.read(Read::List(pb::List { directory, dead, ..Default::default() })) {
        Reply::List(list) => list.entries,
        _ => Vec::new(),
    }
}

/// Returns the living entries, without the attributes that a listing always adds to links.
fn names(shard: &Shard, directory: u64) -> Vec<pb::Entry> {
    let entries = listing(shard, directory, false);
    entries.into_iter().map(|entry| pb::Entry { attributes: None, ..entry }).collect()
}

/// Returns whether the file has several names. Steps that no real coordinator would send can give one link
/// two names, which its anchor counts as one.
fn has_several_names(shard: &Shard, found: &pb::Attributes) -> bool {
    let Some(linked) = found.linked else { return false };
    let entries = directories(shard).into_iter().flat_map(|directory| listing(shard, directory, false));
    let links = entries.filter_map(|entry| entry.attributes?.linked);
    links.filter(|other| other.anchor == linked.anchor).count() > 1
}

/// Picks a directory and one of its entries. If there is no such entry, picks a name that another command may
/// be about to create.
fn pick(shard: &Shard, directory: usize, entry: usize, dead: bool) -> (u64, pb::Entry) {
    let all = directories(shard);
    let directory = all[directory % all.len()];
    let entries = listing(shard, directory, dead);
    let found = entries.get(entry % (entries.len() + 1)).cloned();
    (directory, found.unwrap_or(pb::Entry { name: ["a", "b", "c"][entry % 3].into(), ..Default::default() }))
}

fn likely(shard: &Shard, kind: usize, [a, b, c, d]: [usize; 4]) -> Op {
    let (directory, pb::Entry { name, target, died_at, locked_by, .. }) = pick(shard, a, b, kind == 0);
    let (new_directory, pb::Entry { name: new_name, target: other_target, .. }) = pick(shard, c, d, false);
    let replace = pb::Replace::File.into();
    let transaction = if locked_by == 0 { shard.now + b as u64 } else { locked_by };
    let came_from = Some(pb::OtherName { directory, name: name.clone(), died_at: 0 });
    match kind {
        0 => Op::Undelete(pb::Undelete { directory, name, died_at, target, new_name }),
        1 => Op::PutSmall(pb::PutSmall { directory, name, replace, ..Default::default() }),
        2 => Op::LocalMkdir(pb::LocalMkdir { parent: directory, names: vec![name], ..Default::default() }),
        3 => Op::LocalRmdir(pb::LocalRmdir { parent: directory, name, target }),
        4 => Op::Unlink(pb::Unlink { directory, name, ..Default::default() }),
        5 | 6 => Op::Rename(pb::Rename { directory, old_name: name, new_name, replace }),
        7 => Op::Exchange(pb::Exchange { directory, name, other_name: new_name, ..Default::default() }),
        8 | 9 => {
            let old_directory = directory;
            let old_name = name;
            Op::LocalMove(pb::LocalMove { old_directory, old_name, target, new_directory, new_name, replace })
        }
        10 => {
            let other_directory = new_directory;
            let other_name = new_name;
            Op::LocalExchange(pb::LocalExchange {
                directory,
                name,
                target,
                other_directory,
                other_name,
                other_target,
            })
        }
        11 => Op::HardLink(pb::HardLink { file: target, directory, name, new_directory, new_name, replace }),
        12 | 13 => chmod(target),
        14 => Op::LockEdge(pb::LockEdge { transaction, directory, name, target, areas: Vec::new() }),
        15 => Op::UnlockEdge(pb::UnlockEdge { transaction, directory, name }),
        16 => {
            let directory = new_directory;
            let name = new_name;
            Op::LinkEdge(pb::LinkEdge {
                transaction,
                directory,
                name,
                target,
                replace,
                came_from,
                ..Default::default()
            })
        }
        17 => Op::UnlinkEdge(pb::UnlinkEdge { transaction, directory, name, target, ..Default::default() }),
        18 => Op::SetOwner(pb::SetOwner { transaction, directory: target, owner: new_directory }),
        19 => Op::CountIn(pb::CountIn { inode: target, directory: new_directory, since: shard.now }),
        20 => Op::AddMarker(pb::AddMarker { directory, name, attributes: None }),
        21 => {
            let entry = wire(&pick(shard, a, b, c % 2 == 0).1);
            Op::LockVersion(pb::LockVersion { directory, entry, until: 0, legal_hold: Some(d % 2 == 0) })
        }
        22 => {
            let dropped = pick(shard, a, b, c % 2 == 0).1;
            let is_older = |entry: &pb::Entry| entry.name == dropped.name && *entry != dropped;
            let newest = listing(shard, directory, true).into_iter().rfind(is_older).filter(|_| d % 2 == 0);
            Op::DropVersion(pb::DropVersion {
                directory,
                dropped: wire(&dropped),
                newest: newest.as_ref().and_then(wire),
                seen_until: u64::MAX,
                second_seen_until: u64::MAX,
                revive_as: newest.map(|entry| entry.name).unwrap_or_default(),
                part: None,
            })
        }
        _ => Op::SetSharing(pb::SetSharing { directory, share: Some(b % 2 == 0) }),
    }
}

/// Returns the home of an inode and the attributes that the home covers, or `None` if the inode was purged.
fn covered(shard: &Shard, inode: InodeId) -> Option<pb::Attributes> {
    let found = shard.stat(inode.0).filter(|found| !found.nameless)?;
    let home = home(&shard.table, inode).unwrap().map_or(0, |home| home.0);
    Some(pb::Attributes { home, held_until: 0, in_use_until: 0, own_size: None, areas: Vec::new(), ..found })
}

/// Applies a command while the reader has every hold that it can get.
fn land_unseen(leader: &mut Leader, reader: pb::Reader, proposed: Proposed) {
    leader.now += LONG;
    leader.acknowledge_recalls(reader);
    let held = leader.share(reader, &directories(&leader.shard));
    let shard = &leader.shard;
    let listed: BTreeMap<u64, _> = held.iter().map(|&id| (id, names(shard, id))).collect();
    let at_home = inodes(shard).into_iter().filter(|inode| held.contains(&leader.home(inode.0)));
    let attributes: Vec<_> = at_home
        .filter_map(|id| covered(shard, id))
        .filter(|found| !has_several_names(shard, found))
        .collect();

    let what = format!("{:?}", proposed.0);
    let _ = leader.land(proposed);
    for (directory, before) in listed {
        assert_eq!(names(&leader.shard, directory), before, "{what}");
    }
    for before in attributes {
        let inode = InodeId(before.inode);
        match covered(&leader.shard, inode) {
            None => assert!(!inode.is_directory(), "{what}"),
            Some(after) => assert_eq!(after, before, "{what}"),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..Default::default() })]

    /// The commands of a round are all prepared before the first is applied.
    #[test]
    #[ignore = "in the full suite"]
    fn directory_never_changes_under_a_read_delegation(rounds in prop::collection::vec(prop::collection::vec(generated_ops(), 1..4), 1..12)) {
        let (mut leader, one, other) = Leader::new();
        for (directory, name) in [(ROOT, "c"), (one, "a"), (one, "b"), (one, "b"), (other, "a")] {
            leader.shard.put(directory, name, b"");
        }
        super::links::link_and_unlink(&mut leader, other, "c");
        let reader = leader.reader();
        for round in rounds {
            let mut flying = Vec::new();
            for generated in round {
                let op = match generated {
                    GeneratedOp::Likely(kind, picks) => likely(&leader.shard, kind, picks),
                    GeneratedOp::Any(op) => *op,
                };
                let command = leader.command(op);
                flying.push(leader.admit(command.clone(), None).unwrap_or_else(|_| {
                    leader.acknowledge_recalls(reader);
                    leader.admit(command, None).unwrap()
                }));
            }
            for proposed in flying {
                land_unseen(&mut leader, reader, proposed);
            }
        }
    }
}
