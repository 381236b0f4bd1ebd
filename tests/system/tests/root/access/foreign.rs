//! A user with grants and a client of its own tries every operation on foreign inodes and blocks, now and in the past (AR-2).

use std::collections::BTreeSet;

use bytes::Bytes;
use eggs_client::{Client, Replace};
use eggs_proto::access::Role;
use eggs_proto::errors::{CrossdirError, ServiceError as _, ShardError};
use eggs_proto::pass::Pass;
use eggs_proto::pb::crossdir_request::Op as Across;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::{InodeId, pb};
use eggs_tests::{Up, runtime, scratch};
use prost::Message;

use super::operations::{NUMBER_MAX, with_operation};
use super::plain::{Plain, key};

/// In all foreign names, contents, attributes and keys.
const SECRET: &str = "secret";

/// A directory and what is in it. All of it is on one shard.
#[derive(Debug, Clone)]
struct Tree {
    top: u64,
    below: u64,
    /// With blocks, and the name [`Tree::name`].
    file: u64,
    /// A hard link, and the version and anchor behind it.
    link: u64,
    linked: pb::Linked,
    /// It was deleted as [`Tree::dead_name`].
    dead: u64,
    died_at: u64,
    name: Bytes,
    dead_name: Bytes,
    below_name: Bytes,
}

/// The caller, the operator, and their trees.
struct Scene {
    ann: Plain,
    operator: Plain,
    own: Tree,
    foreign: Tree,
    /// An instant at which the dead files lived.
    past: u64,
    /// The operator's, with a lock on the foreign file.
    lease: u64,
}

async fn plant(client: &Client, operator: &Plain, top: &str, word: &str) -> (Tree, u64) {
    let path = |name: &str| format!("{top}/{word}-{name}");
    let inode = async |path: &str| client.stat(path).await.unwrap().inode.0;
    client.mkdir_all(path("below")).await.unwrap();
    client.make(path("file")).file(word.repeat(30_000)).await.unwrap();
    for name in ["dead", "linked"] {
        client.make(path(name)).file(word.to_owned()).await.unwrap();
    }
    client.hard_link(path("linked"), path("link")).await.unwrap();
    let (top, dead, past) = (inode(top).await, inode(&path("dead")).await, client.now().0);
    let name = |name| Bytes::from(format!("{word}-{name}"));
    let died_at = write(
        operator,
        top,
        Op::Unlink(pb::Unlink { directory: top, name: name("dead"), expected: 0, ..Default::default() }),
    )
    .await
    .time;
    let set_xattrs = vec![pb::ExtendedAttribute { name: "user.x".into(), value: name("value") }];
    write(
        operator,
        top,
        Op::SetAttributes(pb::SetAttributes { inode: top, set_xattrs, ..Default::default() }),
    )
    .await;
    write(operator, top, Op::PutKey(pb::PutKey { directory: top, name: name("key"), ..Default::default() }))
        .await;
    let walk = pb::Walk { start: top, components: vec![name("link")], ..Default::default() };
    let Some(Reply::Walk(link)) = operator.about(top, Read::Walk(walk)).await.result else {
        panic!("no link")
    };
    let (linked, below, file) =
        (link.attributes.unwrap().linked.unwrap(), inode(&path("below")).await, inode(&path("file")).await);
    let (dead_name, below_name) = (name("dead"), name("below"));
    (
        Tree {
            top,
            below,
            file,
            link: link.inode,
            linked,
            dead,
            died_at,
            name: name("file"),
            dead_name,
            below_name,
        },
        past,
    )
}

async fn write(caller: &Plain, at: u64, op: Op) -> pb::WriteResult {
    let write = pb::Write { ops: vec![pb::WriteOp { op: Some(op) }], token: 7, ..Default::default() };
    match caller.about(at, Read::Write(write)).await.result.unwrap() {
        Reply::Write(mut reply) => reply.results.remove(0),
        Reply::Error(error) => pb::WriteResult { result: Some(Written::Error(error)), time: 0 },
        other => panic!("{other:?}"),
    }
}

async fn lease(caller: &Plain, at: u64) -> u64 {
    let take = pb::TakeLease {
        lifetime_ms: 600_000,
        holder: SECRET.into(),
        lingers: false,
        token: 7,
        ..Default::default()
    };
    match write(caller, at, Op::TakeLease(take)).await.result {
        Some(Written::Lease(lease)) => lease.lease,
        other => panic!("{other:?}"),
    }
}

fn lock_of(identity: u64) -> Option<pb::FileLock> {
    Some(pb::FileLock { identity, kind: 0, range: Some(pb::LockRange::whole(true)) })
}

/// Ann is an admin of `/teams/own`. `/teams/foreign` is on the same shard, where most can go wrong.
async fn scene(up: &Up) -> Scene {
    let (client, stranger) = (up.client().await, Plain::connect(up.address()).await);
    let operator = stranger.in_role(up, Role::Admin);
    // Hard links need the level that a new cluster reaches a moment after its start.
    eggs_tests::until_upgraded(&client).await;
    client.mkdir_all("/all/teams").await.unwrap();
    let (foreign, past) = plant(&client, &operator, "/all/teams/foreign", SECRET).await;
    let (own, _) = plant(&client, &operator, "/all/teams/own", "plain").await;
    assert_eq!(InodeId(own.top).shard(), InodeId(foreign.top).shard());
    // It has left Ann's directory before that became an area.
    client.make("/all/teams/own/left").file(SECRET).await.unwrap();
    client.rename("/all/teams/own/left", "/all/teams/foreign/secret-left", Replace::Refuse).await.unwrap();
    up.ctl().add_user("ann", "none");
    up.ctl().ok("grant ann /all/teams/own admin");
    let grants = vec![pb::Grant { area: 1, role: pb::UserRole::Admin.into() }];
    let pass = Pass { name: "ann".into(), grants, ..stranger.pass(up, Role::Stranger) };
    let lease = lease(&operator, foreign.top).await;
    let lock = pb::SetLock { lease, sequence: 1, action: 0, lock: lock_of(foreign.file) };
    write(&operator, foreign.top, Op::SetLock(lock)).await;
    Scene { ann: stranger.with_pass(&pass.sign(&key(up))), operator, own, foreign, past, lease }
}

/// Reads of a tree at an instant. `lease` has the lock of its file.
fn reads(tree: &Tree, lease: u64, at: u64) -> Vec<Read> {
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

/// Changes of a tree. Where an operation has two places, `other` is the second one.
fn writes(tree: &Tree, other: &Tree, lease: u64) -> Vec<Op> {
    let Tree { top: directory, file, dead, died_at, .. } = *tree;
    let (name, new) = (|| tree.name.clone(), || Bytes::from("new"));
    let put = pb::PutSmall { directory, name: new(), ..Default::default() };
    let (old_directory, new_directory) = (directory, other.top);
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
        // These are refused in an own area, too.
        Op::SetQuota(pb::SetQuota {
            quota: Some(pb::Quota { directory: other.top, ..Default::default() }),
            ..Default::default()
        }),
        Op::ReturnLoans(pb::ReturnLoans { loans: vec![pb::Loan { lender: file, borrower: 0 }] }),
        Op::TrustLoans(pb::TrustLoans::default()),
        Op::ExpireEden(pb::ExpireEden { limit: 1 }),
    ]
}

fn transactions(tree: &Tree, other: &Tree) -> Vec<Across> {
    let Tree { top: directory, file, died_at, .. } = *tree;
    let new = || Bytes::from("new");
    let moved = |from: &Tree, to: &Tree| {
        let (old_directory, old_name, target) = (from.top, from.name.clone(), from.file);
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
        let (directory, name, died_at, target) = (from.top, from.dead_name.clone(), from.died_at, from.dead);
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

/// All that the operator sees of the foreign tree.
async fn state(scene: &Scene) -> Vec<Option<Reply>> {
    let mut state = Vec::new();
    for read in reads(&scene.foreign, scene.lease, 0)
        .into_iter()
        .filter(|read| !matches!(read, Read::ListChildren(_)))
    {
        state.push(scene.operator.about(scene.foreign.top, read).await.result);
    }
    state
}

fn is_denied(reply: &pb::ShardReply) -> bool {
    let codes = [ShardError::Unauthorized.code(), ShardError::LeaseEnded.code()];
    matches!(&reply.result, Some(Reply::Error(error)) if codes.contains(&error.code))
}

fn assert_tells_nothing(reply: &pb::ShardReply, foreign: &Tree) {
    let bytes = reply.encode_to_vec();
    for part in [SECRET.as_bytes(), &foreign.file.to_le_bytes(), &foreign.dead.to_le_bytes()] {
        assert!(!bytes.windows(part.len()).any(|window| window == part), "{reply:?}");
    }
}

/// Returns the names of the operations that were tried.
async fn try_reads(scene: &Scene) -> BTreeSet<&'static str> {
    let Scene { ann, own, foreign, .. } = scene;
    let mut tried = BTreeSet::new();
    let own_lease = lease(ann, own.top).await;
    for at in [0, scene.past] {
        for (read, same) in reads(foreign, scene.lease, at).into_iter().zip(reads(own, own_lease, at)) {
            let reply = ann.about(foreign.top, read.clone()).await;
            assert!(is_denied(&reply) && reply.tickets.is_empty(), "{read:?}: {reply:?}");
            let reply = ann.about(own.top, same.clone()).await;
            assert!(!is_denied(&reply), "{same:?}: {reply:?}");
            tried.insert(read.name());
        }
        let to_file = pb::Walk {
            start: foreign.file,
            at,
            want_attributes: true,
            want_spans: true,
            ..Default::default()
        };
        let inodes = vec![foreign.top, foreign.file, foreign.dead, foreign.linked.anchor];
        let ahead = Some(pb::ListAhead { next: vec![foreign.top] });
        let shards = vec![InodeId(foreign.top).shard().0.into()];
        // These are answered, without what is foreign.
        for read in [
            Read::Stat(pb::Stat { inode: foreign.top, at }),
            Read::Walk(pb::Walk { start: foreign.top, second: Some(Box::new(to_file.clone())), ..to_file }),
            Read::List(pb::List {
                directory: own.top,
                at,
                ahead,
                want_attributes: true,
                ..Default::default()
            }),
            Read::List(pb::List {
                directory: own.top,
                dead: true,
                want_attributes: true,
                ..Default::default()
            }),
            Read::OpenMany(pb::OpenMany { inodes: inodes.clone() }),
            Read::GetTotals(pb::GetTotals { inodes }),
            Read::GetPlaces(pb::GetPlaces { directories: vec![foreign.top] }),
            Read::ListUntold(pb::ListUntold { shards, ..Default::default() }),
            Read::StatEden(pb::StatEden { file: own.file, cookie: 1 }),
        ] {
            let reply = ann.about(foreign.top, read.clone()).await;
            assert!(!is_denied(&reply), "{read:?}: {reply:?}");
            assert_tells_nothing(&reply, foreign);
            match reply.result {
                Some(Reply::GetTotals(totals)) => assert_eq!(totals.reports, []),
                Some(Reply::ListUntold(page)) => {
                    assert!(page.untold.iter().all(|report| report.inode != foreign.top));
                }
                _ => {}
            }
            tried.insert(read.name());
        }
    }
    tried
}

async fn try_writes(scene: &Scene) -> BTreeSet<&'static str> {
    let Scene { ann, own, foreign, .. } = scene;
    let code = async |op: &Op| match write(ann, own.top, op.clone()).await.result {
        Some(Written::Error(error)) => ShardError::from_code(error.code),
        Some(Written::Lend(lent)) if lent.receipts.is_empty() => Some(ShardError::NoLender),
        _ => None,
    };
    let denied =
        writes(foreign, own, lease(ann, own.top).await).into_iter().map(|op| (op, ShardError::Unauthorized));
    let pieces = Some(pb::NewPieces {
        pieces: vec![pb::Piece { size: 1, lender: foreign.file, ..Default::default() }],
        ..Default::default()
    });
    let (lease, directory, borrower) =
        (scene.lease, own.top, InodeId::new(eggs_proto::InodeType::File, eggs_proto::ShardId(0), 1).0);
    let others = [
        (Op::RenewLease(pb::RenewLease { lease }), ShardError::LeaseEnded),
        (Op::EndLease(pb::EndLease { lease }), ShardError::LeaseEnded),
        (
            Op::SetLock(pb::SetLock { lease, sequence: 9, action: 3, lock: lock_of(foreign.file) }),
            ShardError::LeaseEnded,
        ),
        (
            Op::Lend(pb::Lend { loans: vec![pb::Loan { lender: foreign.file, borrower }] }),
            ShardError::NoLender,
        ),
        (
            Op::PutSmall(pb::PutSmall {
                directory,
                name: "new".into(),
                pieces: pieces.clone(),
                ..Default::default()
            }),
            ShardError::NoLender,
        ),
        (
            Op::ExtendEden(pb::ExtendEden { file: own.file, pieces: pieces.clone(), ..Default::default() }),
            ShardError::NoLender,
        ),
        (
            Op::LinkEden(pb::LinkEden { file: own.file, directory, pieces, ..Default::default() }),
            ShardError::NoLender,
        ),
        (Op::AbandonEden(pb::AbandonEden { file: foreign.file, cookie: 1 }), ShardError::NotWriter),
    ];
    let mut tried = BTreeSet::new();
    for (op, expected) in denied.chain(others) {
        assert_eq!(code(&op).await, Some(expected), "{op:?}");
        tried.insert(op.name());
    }
    // An own file with a foreign identity would bring a ticket to lock that.
    let more = Some(pb::MoreAttributes { identity: foreign.file, ..Default::default() });
    assert_eq!(
        code(&Op::PutSmall(pb::PutSmall { directory, name: "twin".into(), more, ..Default::default() }))
            .await,
        None
    );
    let twin = pb::Walk {
        start: directory,
        components: vec!["twin".into()],
        want_attributes: true,
        ..Default::default()
    };
    assert_tells_nothing(&ann.about(directory, Read::Walk(twin)).await, foreign);
    tried
}

#[test]
fn every_operation_on_foreign_inodes_shows_nothing_and_changes_nothing() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    runtime().block_on(async {
        let scene = scene(&up).await;
        let before = state(&scene).await;
        let (read, written) = (try_reads(&scene).await, try_writes(&scene).await);
        let asked = transactions(&scene.foreign, &scene.own);
        for op in &asked {
            let answer = scene.ann.crossdir(op.clone()).await.unwrap();
            let is_denied = matches!(&answer, pb::crossdir_reply::Result::Error(error) if error.code == CrossdirError::Unauthorized.code());
            assert!(is_denied, "{op:?}: {answer:?}");
        }
        // They name no inode, or need the cookie of a file or the token of a lease.
        let harmless = ["TakeLease", "TakeNumbers", "CertifyEarly", "ReplaceBlocks", "ReleaseHolds", "ReserveInodes", "TakeReaderLease", "EndReaderLease"];
        for number in 1..=NUMBER_MAX {
            let op = with_operation::<pb::ShardRequest>(number).op.filter(|op| !matches!(op, Read::Write(_)));
            if let Some(op) = op.filter(|op| !read.contains(op.name())) {
                assert!(is_denied(&scene.ann.about(scene.own.top, op.clone()).await), "{op:?}");
            }
            let op = with_operation::<pb::WriteOp>(number).op;
            if let Some(op) = op.filter(|op| !written.contains(op.name()) && !harmless.contains(&op.name())) {
                let result = write(&scene.ann, scene.own.top, op.clone()).await.result;
                assert!(matches!(result, Some(Written::Error(error)) if error.code == ShardError::Unauthorized.code()), "{op:?}");
            }
            if let Some(op) = with_operation::<pb::CrossdirRequest>(number).op {
                let is_tried = asked.iter().any(|asked| std::mem::discriminant(asked) == std::mem::discriminant(&op));
                assert!(is_tried || matches!(op, Across::ResolveMove(_) | Across::ReadLog(_)), "{op:?}");
            }
        }
        assert_eq!(state(&scene).await, before);
    });
    up.ctl().assert_clean();
    up.stop();
}

#[test]
fn a_block_is_read_only_with_the_users_own_ticket_for_it() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    runtime().block_on(async {
        let Scene { ann, operator, own, foreign, .. } = scene(&up).await;
        let first_block = async |caller: &Plain, file| {
            let reply = caller.about(file, Read::GetSpans(pb::GetSpans { file, ..Default::default() })).await;
            let Some(Reply::GetSpans(mut page)) = reply.result else { panic!("{reply:?}") };
            (page.spans.remove(0).blocks.unwrap().blocks.remove(0), reply.tickets)
        };
        let ((hers, tickets), (other, none)) =
            (first_block(&ann, own.file).await, first_block(&operator, foreign.file).await);
        assert_eq!(none, []);
        assert_eq!(operator.reads(&other).await, [true; 3]);
        assert_eq!(ann.reads(&hers).await, [false; 3]);
        assert_eq!(ann.with_tickets(tickets.clone()).reads(&hers).await, [true; 3]);
        assert_eq!(ann.with_tickets(tickets.clone()).reads(&other).await, [false; 3]);
        let changed = tickets.iter().map(|ticket| pb::Ticket { subject: other.block, ..*ticket }).collect();
        assert_eq!(ann.with_tickets(changed).reads(&other).await, [false; 3]);
        // As after a revoke, or of another user.
        let grants = vec![pb::Grant { area: 99, role: pb::UserRole::Admin.into() }];
        let later = Pass { number: 1_000_001, grants, ..ann.pass(&up, Role::Stranger) };
        assert_eq!(
            ann.with_pass(&later.sign(&key(&up))).with_tickets(tickets).reads(&hers).await,
            [false; 3]
        );
        let lease = lease(&ann, own.top).await;
        let renewed =
            write(&ann.with_pass(&later.sign(&key(&up))), own.top, Op::RenewLease(pb::RenewLease { lease }))
                .await;
        assert_eq!(renewed.result, Some(Written::Error(ShardError::LeaseEnded.bare())));
        let [.., stats] = ann.blocks().await;
        assert_eq!(stats, tonic::Code::PermissionDenied);
    });
    up.stop();
}
