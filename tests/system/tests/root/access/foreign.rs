//! Tests in which a user with a grant and a member of a group try every operation on inodes and blocks
//! outside their area, both at the present and at past instants (AR-2, AR-3).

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

use self::table::{reads, transactions, writes};
use super::operations::{NUMBER_MAX, with_operation};
use super::plain::{Plain, key, login};

mod table;

/// Marker that appears in all foreign names, contents, attributes and keys.
const SECRET: &str = "secret";

/// A directory and its contents, all on one shard.
#[derive(Debug, Clone)]
struct Tree {
    top: u64,
    below: u64,
    /// A file that has blocks and is named [`Tree::name`].
    file: u64,
    /// A hard link, and the version and anchor behind it.
    link: u64,
    linked: pb::Linked,
    /// A deleted file, whose name was [`Tree::dead_name`].
    dead: u64,
    died_at: u64,
    name: Bytes,
    dead_name: Bytes,
    below_name: Bytes,
}

/// The caller, the operator, and their trees.
struct AccessFixture {
    ann: Plain,
    /// A user who has the same rights as Ann, through a group.
    member: Plain,
    operator: Plain,
    /// The parent of both trees, and an instant at which it contained them.
    teams: u64,
    planted: u64,
    own: Tree,
    foreign: Tree,
    /// An instant at which the deleted files still existed.
    past: u64,
    /// The operator's lease, which holds a lock on the foreign file.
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
    let top = inode(top).await;
    let dead = inode(&path("dead")).await;
    let past = client.now().0;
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
    let linked = link.attributes.unwrap().linked.unwrap();
    let below = inode(&path("below")).await;
    let file = inode(&path("file")).await;
    let dead_name = name("dead");
    let below_name = name("below");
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
    let take = pb::TakeLease { lifetime_ms: 600_000, holder: SECRET.into(), lingers: false, token: 7 };
    match write(caller, at, Op::TakeLease(take)).await.result {
        Some(Written::Lease(lease)) => lease.lease,
        other => panic!("{other:?}"),
    }
}

fn lock_of(identity: u64) -> Option<pb::FileLock> {
    Some(pb::FileLock { identity, kind: 0, range: Some(pb::LockRange::whole(true)) })
}

/// Logs in, and returns a caller that uses the pass issued by the registry.
async fn log_in(stranger: &Plain, line: &str) -> Plain {
    let pb::Login { name, secret, .. } = login(line);
    let answer = stranger.registry(pb::registry_request::Op::GetPass(pb::GetPass { name, secret })).await;
    match answer.unwrap() {
        pb::registry_reply::Result::Pass(pass) if !pass.ways.is_empty() => stranger.with_pass(&pass.text),
        other => panic!("{other:?}"),
    }
}

/// Sets up the fixture. Ann is an admin of `/teams/own`. `/teams/foreign` is on the same shard, which is the
/// riskiest case.
async fn scene(up: &Up) -> AccessFixture {
    let client = up.client().await;
    let stranger = Plain::connect(up.address()).await;
    let operator = stranger.in_role(up, Role::Admin);
    // Hard links need a level that a new cluster only reaches shortly after it starts.
    eggs_tests::until_level(&client, eggs_proto::limits::LEVEL_0_4_0).await;
    client.mkdir_all("/all/teams").await.unwrap();
    let (foreign, past) = plant(&client, &operator, "/all/teams/foreign", SECRET).await;
    let (own, _) = plant(&client, &operator, "/all/teams/own", "plain").await;
    assert_eq!(InodeId(own.top).shard(), InodeId(foreign.top).shard());
    // This file is moved out of Ann's directory before the directory becomes an area.
    client.make("/all/teams/own/left").file(SECRET).await.unwrap();
    client.rename("/all/teams/own/left", "/all/teams/foreign/secret-left", Replace::Refuse).await.unwrap();
    let teams = client.resolve("/all/teams").await.unwrap().0;
    let planted = client.now().0;
    let logins = ["ann", "max"].map(|name| up.ctl().add_user(name, "none"));
    client.add_to_group("lab", &["max"]).await.unwrap();
    up.ctl().ok("grant ann /all/teams/own admin");
    up.ctl().ok("grant group:lab /all/teams/own admin");
    let _ = up.ctl().run(["policy", "set", "/all/teams/foreign", "keep=77d"]).code(0);
    let ann = log_in(&stranger, &logins[0]).await;
    let member = log_in(&stranger, &logins[1]).await;
    let lease = lease(&operator, foreign.top).await;
    let lock = pb::SetLock { lease, sequence: 1, action: 0, lock: lock_of(foreign.file) };
    write(&operator, foreign.top, Op::SetLock(lock)).await;
    AccessFixture { ann, member, operator, teams, planted, own, foreign, past, lease }
}

/// Returns everything that the operator sees of the foreign tree.
async fn state(scene: &AccessFixture) -> Vec<Option<Reply>> {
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

fn assert_leaks_nothing(reply: &pb::ShardReply, foreign: &Tree) {
    let bytes = reply.encode_to_vec();
    for part in [SECRET.as_bytes(), &foreign.file.to_le_bytes(), &foreign.dead.to_le_bytes()] {
        assert!(!bytes.windows(part.len()).any(|window| window == part), "{reply:?}");
    }
}

/// Returns the names of the operations that were tried.
async fn try_reads(scene: &AccessFixture, ann: &Plain) -> BTreeSet<&'static str> {
    let AccessFixture { own, foreign, .. } = scene;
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
        // These requests succeed, but their replies must omit foreign data.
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
            Read::GetSharing(pb::GetSharing { files: inodes.clone() }),
            Read::GetTotals(pb::GetTotals { inodes }),
            Read::GetPlaces(pb::GetPlaces { directories: vec![foreign.top] }),
            Read::ListUntold(pb::ListUntold { shards, ..Default::default() }),
            Read::StatEden(pb::StatEden { file: own.file, cookie: 1 }),
        ] {
            let reply = ann.about(foreign.top, read.clone()).await;
            assert!(!is_denied(&reply), "{read:?}: {reply:?}");
            assert_leaks_nothing(&reply, foreign);
            match reply.result {
                Some(Reply::GetTotals(totals)) => assert_eq!(totals.reports, []),
                Some(Reply::GetSharing(sharing)) => {
                    assert!(sharing.files.iter().all(|file| *file == pb::FileSharing::default()));
                }
                Some(Reply::GetPlaces(places)) => assert_eq!(places.directories[0].retention, None),
                Some(Reply::Stat(stat)) => {
                    assert_eq!(stat.attributes.unwrap().policies.unwrap().retention, None);
                }
                Some(Reply::Walk(walk)) => assert_eq!(walk.policies.unwrap().retention, None),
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

/// Checks that the parent of both trees lists only the caller's tree, and gives the same reply for the
/// foreign name as for a missing one.
async fn try_ways(scene: &AccessFixture, ann: &Plain) {
    let teams = scene.teams;
    for at in [0, scene.planted] {
        let list = pb::List { directory: teams, at, want_attributes: true, limit: 1, ..Default::default() };
        let reply = ann.about(teams, Read::List(list.clone())).await;
        let Some(Reply::List(page)) = reply.result else { panic!("{reply:?}") };
        assert_eq!(page.entries.iter().map(|entry| entry.target).collect::<Vec<_>>(), [scene.own.top]);
        assert!(!page.more && page.looked_at.is_empty(), "{page:?}");
        let only = Some(pb::NamesWanted { names: vec!["foreign".into()] });
        for list in [pb::List { prefix: "f".into(), ..list.clone() }, pb::List { only, ..list }] {
            let reply = ann.about(teams, Read::List(list)).await;
            assert_eq!(reply.result, Some(Reply::List(pb::ListReply::default())));
        }
        let walk = async |path: &str| {
            let components = path.split('/').map(|name| Bytes::from(name.to_owned())).collect();
            let walk = pb::Walk { start: teams, components, at, ..Default::default() };
            ann.about(teams, Read::Walk(walk)).await
        };
        let missing = walk("missing").await;
        assert!(is_denied(&missing), "{missing:?}");
        for path in ["foreign", "foreign/secret-below", "foreign/secret-file", "foreign/missing"] {
            assert_eq!(walk(path).await.result, missing.result, "{path}");
        }
        assert!(!is_denied(&walk("own/plain-below").await));
    }
    for read in [
        Read::List(pb::List { directory: teams, dead: true, ..Default::default() }),
        Read::ListChildren(pb::ListChildren { directory: teams, ..Default::default() }),
        Read::ListKeys(pb::ListKeys { directory: teams, ..Default::default() }),
    ] {
        assert!(is_denied(&ann.about(teams, read.clone()).await), "{read:?}");
    }
}

async fn try_writes(scene: &AccessFixture, ann: &Plain) -> BTreeSet<&'static str> {
    let AccessFixture { own, foreign, .. } = scene;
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
    let lease = scene.lease;
    let directory = own.top;
    let borrower = InodeId::new(eggs_proto::InodeType::File, eggs_proto::ShardId(0), 1).0;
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
    // If Ann could give her own file a foreign identity, she would get a ticket to lock the foreign file.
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
    assert_leaks_nothing(&ann.about(directory, Read::Walk(twin)).await, foreign);
    let unlink = pb::Unlink { directory, name: "twin".into(), ..Default::default() };
    assert_eq!(code(&Op::Unlink(unlink)).await, None);
    tried
}

async fn try_all(scene: &AccessFixture, ann: &Plain) {
    let read = try_reads(scene, ann).await;
    let written = try_writes(scene, ann).await;
    try_ways(scene, ann).await;
    let asked = transactions(&scene.foreign, &scene.own);
    for op in &asked {
        let answer = ann.crossdir(op.clone()).await.unwrap();
        let is_denied = matches!(&answer, pb::crossdir_reply::Result::Error(error) if error.code == CrossdirError::Unauthorized.code());
        assert!(is_denied, "{op:?}: {answer:?}");
    }
    // These operations either name no inode, or need a file's cookie or a lease's token.
    let harmless = [
        "TakeLease",
        "TakeNumbers",
        "CertifyEarly",
        "ReplaceBlocks",
        "ReleaseHolds",
        "ReserveInodes",
        "TakeReaderLease",
        "EndReaderLease",
    ];
    for number in 1..=NUMBER_MAX {
        let op = with_operation::<pb::ShardRequest>(number).op.filter(|op| !matches!(op, Read::Write(_)));
        if let Some(op) = op.filter(|op| !read.contains(op.name())) {
            assert!(is_denied(&ann.about(scene.own.top, op.clone()).await), "{op:?}");
        }
        let op = with_operation::<pb::WriteOp>(number).op;
        if let Some(op) = op.filter(|op| !written.contains(op.name()) && !harmless.contains(&op.name())) {
            let result = write(ann, scene.own.top, op.clone()).await.result;
            assert!(
                matches!(result, Some(Written::Error(error)) if error.code == ShardError::Unauthorized.code()),
                "{op:?}"
            );
        }
        if let Some(op) = with_operation::<pb::CrossdirRequest>(number).op {
            let is_tried =
                asked.iter().any(|asked| std::mem::discriminant(asked) == std::mem::discriminant(&op));
            assert!(is_tried || matches!(op, Across::ResolveMove(_) | Across::ReadLog(_)), "{op:?}");
        }
    }
}

#[test]
fn operations_on_inodes_outside_a_users_grants_reveal_and_change_nothing() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    runtime().block_on(async {
        let scene = scene(&up).await;
        let before = state(&scene).await;
        for caller in [&scene.ann, &scene.member] {
            Box::pin(try_all(&scene, caller)).await;
        }
        assert_eq!(state(&scene).await, before);
    });
    up.ctl().assert_clean();
    up.stop();
}

#[test]
fn block_reads_require_the_users_own_ticket() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    runtime().block_on(async {
        let AccessFixture { ann, operator, own, foreign, .. } = scene(&up).await;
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
        // Use a different pass, as would be issued after a revoke or to another user.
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
