//! Tables of the operations that name inodes, built for a given tree.

use bytes::Bytes;
use eggs_proto::pb;
use eggs_proto::pb::crossdir_request::Op as Across;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;

use super::{SECRET, Tree, lock_of};

/// Returns the read operations on `tree` at instant `at`. `lease` holds the lock on the tree's file.
pub(super) fn reads(tree: &Tree, lease: u64, at: u64) -> Vec<Read> {
    let Tree { top, below, file, link, dead, ref name, .. } = *tree;
    let walk = |start, components: &[&Bytes]| {
        let components = components.iter().map(|name| (*name).clone()).collect();
        pb::Walk {
            start,
            components,
            at,
            want_attributes: true,
            want_spans: true,
            knows_links: true,
            ..Default::default()
        }
    };
    let list = pb::List { directory: top, at, want_attributes: true, ..Default::default() };
    let mut reads = vec![
        Read::Walk(walk(top, &[name])),
        Read::Walk(walk(top, &[name, name])),
        Read::Walk(walk(top, &[&tree.dead_name])),
        Read::Walk(walk(below, &[name])),
        Read::List(list.clone()),
        Read::List(pb::List { dead: true, at: 0, ..list }),
        Read::ListKeys(pb::ListKeys { directory: top, ..Default::default() }),
        Read::ListChildren(pb::ListChildren { directory: top, ..Default::default() }),
        Read::AwaitChange(pb::AwaitChange { directory: top, ..Default::default() }),
        Read::AwaitChange(pb::AwaitChange { lease, ..Default::default() }),
        Read::TestLock(pb::TestLock { lease: 0, lock: lock_of(file) }),
        Read::ListLoans(pb::ListLoans { lender: file, ..Default::default() }),
        Read::Stat(pb::Stat { inode: link, at }),
    ];
    for file in [file, dead, tree.linked.version] {
        reads.extend([
            Read::Walk(walk(file, &[])),
            Read::Stat(pb::Stat { inode: file, at }),
            Read::GetSpans(pb::GetSpans { file, knows_pieces: true, ..Default::default() }),
            Read::GetPieces(pb::GetPieces { file, ..Default::default() }),
        ]);
    }
    reads
}

/// Returns the write operations on `tree`. Operations that involve two locations use `other` as the second
/// one.
pub(super) fn writes(tree: &Tree, other: &Tree, lease: u64) -> Vec<Op> {
    let Tree { top: directory, file, dead, died_at, .. } = *tree;
    let name = || tree.name.clone();
    let new = || Bytes::from("new");
    let put = pb::PutSmall { directory, name: new(), ..Default::default() };
    let version = pb::VersionEntry { name: name(), died_at: 0, target: file };
    let old_directory = directory;
    let new_directory = other.top;
    vec![
        Op::StartEden(pb::StartEden { directory, ..Default::default() }),
        Op::StartEden(pb::StartEden { directory: file, ..Default::default() }),
        Op::LinkEden(pb::LinkEden { file, directory, name: new(), ..Default::default() }),
        Op::PutSmall(put.clone()),
        // This would become a version of the linked file.
        Op::PutSmall(pb::PutSmall {
            directory: other.top,
            replace: 1,
            expected: tree.linked.version,
            more: Some(pb::MoreAttributes { identity: other.file, ..Default::default() }),
            ..put
        }),
        Op::Rename(pb::Rename { directory, old_name: name(), new_name: new(), replace: 0 }),
        Op::Exchange(pb::Exchange {
            directory,
            name: name(),
            other_name: tree.below_name.clone(),
            ..Default::default()
        }),
        Op::Unlink(pb::Unlink { directory, name: name(), expected: 0, ..Default::default() }),
        Op::HardLink(pb::HardLink {
            file,
            directory,
            name: name(),
            new_directory,
            new_name: new(),
            replace: 0,
        }),
        Op::HardLink(pb::HardLink {
            file: tree.linked.version,
            directory: other.top,
            new_directory,
            new_name: new(),
            ..Default::default()
        }),
        Op::HardLink(pb::HardLink {
            file: other.file,
            directory: other.top,
            name: other.name.clone(),
            new_directory: directory,
            new_name: new(),
            replace: 0,
        }),
        Op::MarkLink(pb::MarkLink { link: tree.link, named: false, at: u64::MAX }),
        Op::SetAttributes(pb::SetAttributes { inode: file, mode: Some(0), ..Default::default() }),
        Op::SetAttributes(pb::SetAttributes { inode: tree.link, mode: Some(0), ..Default::default() }),
        Op::SetAttributes(pb::SetAttributes { inode: directory, mode: Some(0), ..Default::default() }),
        Op::SetPolicy(pb::SetPolicy { directory, kind: 4, value: None }),
        Op::SetRetention(pb::SetRetention { directory, unset: vec![1], ..Default::default() }),
        Op::SetSharing(pb::SetSharing { directory, share: Some(false) }),
        Op::SetTiers(pb::SetTiers { directory, ..Default::default() }),
        Op::Undelete(pb::Undelete {
            directory,
            name: tree.dead_name.clone(),
            died_at,
            target: dead,
            new_name: new(),
        }),
        Op::Purge(pb::Purge {
            directory,
            name: tree.dead_name.clone(),
            died_at,
            target: dead,
            ..Default::default()
        }),
        Op::AddMarker(pb::AddMarker { directory, name: new(), attributes: None }),
        Op::DropVersion(pb::DropVersion { directory, dropped: Some(version.clone()), ..Default::default() }),
        Op::LockVersion(pb::LockVersion {
            directory,
            entry: Some(version),
            until: 0,
            legal_hold: Some(false),
        }),
        Op::LocalMkdir(pb::LocalMkdir { parent: directory, names: vec![new()], ..Default::default() }),
        Op::LocalRmdir(pb::LocalRmdir {
            parent: directory,
            name: tree.below_name.clone(),
            target: tree.below,
        }),
        Op::LocalMove(pb::LocalMove {
            old_directory,
            old_name: name(),
            target: file,
            new_directory,
            new_name: new(),
            replace: 0,
        }),
        Op::LocalMove(pb::LocalMove {
            old_directory: other.top,
            old_name: other.name.clone(),
            target: other.file,
            new_directory: directory,
            new_name: new(),
            replace: 0,
        }),
        Op::LocalExchange(pb::LocalExchange {
            directory,
            name: name(),
            target: file,
            other_directory: other.top,
            other_name: other.name.clone(),
            other_target: other.file,
        }),
        Op::HoldFiles(pb::HoldFiles { files: vec![dead], ..Default::default() }),
        Op::TakeHold(pb::TakeHold { lease, directory }),
        Op::SetLock(pb::SetLock { lease, sequence: 9, action: 1, lock: lock_of(file) }),
        Op::PutKey(pb::PutKey { directory, name: new(), ..Default::default() }),
        Op::RemoveKey(pb::RemoveKey { directory, name: format!("{SECRET}-key").into(), expected: None }),
        // These operations are refused even in the user's own area.
        Op::SetQuota(pb::SetQuota {
            quota: Some(pb::Quota { directory: other.top, ..Default::default() }),
            ..Default::default()
        }),
        Op::ReturnLoans(pb::ReturnLoans { loans: vec![pb::Loan { lender: file, borrower: 0 }] }),
        Op::TrustLoans(pb::TrustLoans::default()),
        Op::ExpireEden(pb::ExpireEden { limit: 1 }),
    ]
}

pub(super) fn transactions(tree: &Tree, other: &Tree) -> Vec<Across> {
    let Tree { top: directory, file, died_at, .. } = *tree;
    let new = || Bytes::from("new");
    let moved = |from: &Tree, to: &Tree| {
        let old_directory = from.top;
        let old_name = from.name.clone();
        let target = from.file;
        Across::Move(pb::Move {
            old_directory,
            old_name,
            target,
            new_directory: to.top,
            new_name: new(),
            ..Default::default()
        })
    };
    let undeleted = |from: &Tree, to: &Tree| {
        let directory = from.top;
        let name = from.dead_name.clone();
        let died_at = from.died_at;
        let target = from.dead;
        Across::UndeleteInode(pb::UndeleteInode {
            directory,
            name,
            died_at,
            target,
            new_directory: to.top,
            new_name: new(),
        })
    };
    vec![
        Across::Mkdir(pb::Mkdir { parent: directory, name: new(), ..Default::default() }),
        Across::MkdirPath(pb::MkdirPath { parent: directory, names: vec![new()], ..Default::default() }),
        Across::Rmdir(pb::Rmdir { parent: directory, name: tree.below_name.clone(), target: tree.below }),
        moved(tree, other),
        moved(other, tree),
        undeleted(tree, other),
        undeleted(other, tree),
        Across::Exchange(pb::ExchangeAcross {
            directory,
            name: tree.name.clone(),
            target: file,
            other_directory: other.top,
            other_name: other.name.clone(),
            other_target: other.file,
        }),
        Across::PurgeInode(pb::PurgeInode {
            directory,
            name: tree.dead_name.clone(),
            died_at,
            target: tree.below,
            removal: None,
        }),
        Across::Rmdir(pb::Rmdir { parent: other.top, name: other.below_name.clone(), target: tree.below }),
        Across::ListTransactions(pb::ListTransactions {}),
    ]
}
