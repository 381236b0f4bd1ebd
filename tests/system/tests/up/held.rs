//! Tests that every client operation succeeds in a directory for which another client has a write delegation
//! (HO-6).
//!
//! There is one test case for each operation of the shards and of the coordinator. The caller does all its
//! lookups before the delegation is granted, so the operation itself is what conflicts with it.

use std::time::{Duration, Instant};

use eggs_client::key_versions::{Place, VersionId, Versioned};
use eggs_client::{
    AttributeChanges, Client, Death, Directory, Durable, FileWriter, Guard, InodeId, KeptPast, ListOptions,
    LockChange, PolicyKind, Quota, Replace, Result, Time,
};
use eggs_proto::balance::SPREAD;
use eggs_proto::pb;
use eggs_tests::{TOO_LONG, Up, bytes, runtime, scratch, until_upgraded};

use crate::up::together::asked;

macro_rules! reads {
    (
        { $($read:ident $name:literal $present:ident $reader:ident $module:ident::$function:ident $arguments:tt;)* }
        { $($other:ident $other_name:literal $other_present:ident $asker:ident;)* }
    ) => {
        /// All read operations, each with the role that may request it.
        const READS: &[(&str, &str)] =
            &[$((stringify!($read), stringify!($reader)),)* $((stringify!($other), stringify!($asker)),)*];
    };
}

macro_rules! writes {
    (
        { $($name:ident $asker:ident $purpose:ident $full:ident $module:ident::$function:ident $arguments:tt;)* }
        $of_daemons:tt
        $steps:tt
    ) => {
        const WRITES: &[&str] = &[$(stringify!($name)),*];
    };
}

/// Lists the coordinator's operations. Fails to compile if any is missing.
macro_rules! transactions {
    ($($name:ident)*) => {
        const TRANSACTIONS: &[&str] = &[$(concat!("across ", stringify!($name))),*];
        const _: fn(pb::crossdir_request::Op) = |op| match op {
            $(pb::crossdir_request::Op::$name(_))|* => {}
        };
    };
}

eggs_proto::shard_requests!(reads);
eggs_proto::shard_writes!(writes);
transactions!(Mkdir MkdirPath Rmdir Move Exchange UndeleteInode PurgeInode ListTransactions ResolveMove ReadLog);

/// Operations that neither read nor change a directory's current names, or that only the holder of a
/// delegation sends.
const UNAFFECTED_BY_HOLDS: &str = "GetSpans ListEden StatEden Check OpenMany GetPieces ListLoans GetLoanStates \
    AwaitChange TestLock GetPlaces GetTotals ListChildren ListUntold Status \
    ExtendEden CertifyEarly ReplaceBlocks AbandonEden ExpireEden MarkLink Lend ReturnLoans TrustLoans \
    TakeNumbers HoldFiles TakeLease RenewLease EndLease ReleaseHolds ReserveInodes ListTransactions ResolveMove \
    ReadLog GetSharing AwaitRecall TakeReaderLease EndReaderLease";

/// Operations that must also succeed, but do not have to recall the delegation.
const NEED_NO_RECALL: [&str; 6] = ["Stat", "ListKeys", "PutKey", "RemoveKey", "Purge", "across PurgeInode"];
/// How long a client caches what it has learned about the placement of new directories.
const PLACEMENT_CACHE_TTL: Duration = Duration::from_secs(10);

/// Changes a directory until a change is queued, which shows that the client has a write delegation for it.
pub(crate) async fn hold(holder: &Client, directory: &Directory) {
    let began = Instant::now();
    for n in 0.. {
        let name = format!("warm{n}");
        directory.make(&name).file("warm").await.unwrap();
        if holder.unsynced().contains(&(directory.inode(), name.into())) {
            return;
        }
        assert!(began.elapsed() < TOO_LONG, "the directory is never held");
    }
}

/// The directory of one test case, and its contents.
struct Scene {
    path: String,
    held: Directory,
    sub: Directory,
    /// A directory on a different shard.
    far: Directory,
    file: InodeId,
    dead: Death,
    dead_directory: Death,
    lock: Guard,
}

async fn on_another_shard(client: &Client, name: &str, than: InodeId) -> Result<(String, Directory)> {
    for n in 0..100 {
        let path = format!("/{name}-{n}");
        let directory = client.make(&path).directory().await?;
        if directory.inode().shard() != than.shard() {
            return Ok((path, directory));
        }
    }
    panic!("the directories of the root do not spread");
}

async fn scene(client: &Client, name: &str) -> Result<Scene> {
    let path = format!("/{name}");
    let held = client.make(&path).directory().await?;
    let sub = held.make("sub").directory().await?;
    let (far_path, far) = on_another_shard(client, name, held.inode()).await?;
    let file = held.make("f").file("f").await?.inode;
    for (directory, name) in [(&held, "g"), (&held, "dead"), (&sub, "g"), (&far, "g")] {
        directory.make(name).file(name).await?;
    }
    held.make("empty").directory().await?;
    for name in ["foreign", "removed"] {
        far.make(name).directory().await?;
        far.rename_to(name, &held, name, Replace::Refuse).await?;
    }
    held.unlink("dead").await?;
    held.rmdir("removed").await?;
    held.key("key")?.put("value").await?;
    let dead = client.death_of(format!("{path}/dead"), Time::ZERO).await?;
    let dead_directory = client.death_of(format!("{path}/removed"), Time::ZERO).await?;
    let lock = client.lock(format!("{far_path}/g")).take().await?;
    Ok(Scene { path, held, sub, far, file, dead, dead_directory, lock })
}

/// Returns a writer that has already started its file, so that only the link step remains.
async fn begun(client: &Client, path: &str) -> Result<FileWriter> {
    let inline = pb::SpanRule { max_size: 4096, data: 0, parity: 0 };
    let rules = vec![inline, pb::SpanRule { max_size: 8192, data: 1, parity: 1 }];
    let short_spans = pb::Policies { span: Some(pb::SpanPolicy { rules }), ..Default::default() };
    client.set_policy(path, PolicyKind::PolicySpan, Some(short_spans)).await?;
    let mut writer = client.make(format!("{path}/new")).writer().await?;
    writer.write(&bytes(40_000, 1)).await?;
    Ok(writer)
}

/// Makes `client` ask the coordinator for the next subdirectory of `directory`. A directory that spreads its
/// subdirectories is never delegated, so `other` then removes the mark.
async fn believe_it_spreads(client: &Client, other: &Client, directory: &Directory) -> Result<()> {
    let mark = AttributeChanges { set_xattrs: vec![(SPREAD.into(), "1".into())], ..Default::default() };
    client.set_attributes_inode(directory.inode(), mark).await?;
    directory.make("spread").directory().await?;
    let unmark = AttributeChanges { remove_xattrs: vec![SPREAD.into()], ..Default::default() };
    other.set_attributes_inode(directory.inode(), unmark).await
}

/// Runs the test case for `operation`. Returns whether there is such a case.
async fn run(operation: &str, up: &Up, client: &Client, holder: &Client) -> Result<bool> {
    let Scene { path, held, sub, far, file, dead, dead_directory, lock } = scene(client, operation).await?;
    let writer = if operation == "LinkEden" { Some(begun(client, &path).await?) } else { None };
    let chmod = AttributeChanges { mode: Some(0o700), ..Default::default() };
    let kept = KeptPast { daily: Some(1), ..Default::default() };
    let began = Instant::now();
    if operation == "across Mkdir" {
        believe_it_spreads(client, holder, &held).await?;
    }
    let transactions = asked(up);
    let of_holder = holder.directory(&path).await?;
    hold(holder, &of_holder).await;
    match operation {
        "Stat" => _ = client.stat_inode(held.inode()).await?,
        "Walk" => _ = client.stat(format!("{path}/sub/g")).await?,
        "List" => _ = held.list(ListOptions::default()).all().await?,
        "ListKeys" => _ = held.keys().await?,
        // One request with several operations, of which only the last is rejected.
        "Write" => held.remove_below("sub", &sub, vec!["g".into()]).await.1?,
        "StartEden" => _ = held.make("new").file(bytes(9000, 1)).await?,
        "LinkEden" => _ = writer.unwrap().finish().await?,
        "PutSmall" => _ = held.make("new").fence(lock.fence()).file("new").await?,
        "Rename" => _ = held.move_to("f", Some(file), &held, "new", Replace::Refuse).await?,
        "Exchange" => held.exchange("f", &held, "g").await?,
        "Unlink" => held.unlink("f").await?,
        "HardLink" => _ = held.make("new").hard_link(&sub, "g").await?,
        "SetAttributes" => client.set_attributes_inode(held.inode(), chmod).await?,
        "SetPolicy" => client.set_policy(&path, PolicyKind::PolicySpan, None).await?,
        "SetRetention" => client.set_retention(&path, kept, &[], false).await?,
        "SetSharing" => client.set_sharing(&path, Some(false)).await?,
        "SetTiers" => client.set_tiers(&path, pb::Tiers::default(), pb::Tiers::default()).await?,
        "SetQuota" => client.set_quota(held.inode(), Quota { files: Some(9999), bytes: None }).await?,
        "Undelete" => _ = client.undelete(&dead, held.inode(), "new").await?,
        "AddMarker" => _ = held.delete_with_markers(&["dead".into()], Default::default()).await.remove(0)?,
        "DropVersion" => {
            let versioned = Some(Versioned { versioning: Default::default(), noncurrent_ns: u64::MAX });
            let place = Place { versioned, living: Some(held.inode()), removed: Vec::new() };
            client.drop_version(&place, &"f".into(), VersionId::Null, None).await?;
        }
        "LockVersion" => {
            let entry = pb::VersionEntry { name: "f".into(), died_at: 0, target: file.0 };
            client.lock_version(held.inode(), entry, LockChange::default().legal_hold(false)).await?;
        }
        "Purge" => client.purge(&dead).await?,
        "LocalMkdir" => _ = held.make("new").directory().await?,
        "LocalRmdir" => _ = held.rmdir("empty").await?,
        "LocalMove" => _ = sub.rename_to("g", &held, "new", Replace::Refuse).await?,
        "LocalExchange" => sub.exchange("g", &held, "g").await?,
        "SetLock" => client.lock(format!("{path}/f")).take().await?.release().await?,
        "PutKey" => _ = held.key("new")?.put("value").await?,
        "RemoveKey" => held.key("key")?.remove().await?,
        "TakeHold" => second_holder(up, &path).await?,
        "across Mkdir" => {
            held.make("new").directory().await?;
            assert!(
                asked(up) > transactions || began.elapsed() > PLACEMENT_CACHE_TTL,
                "the shard has made it"
            );
        }
        // The library first looks up the missing names. That walk conflicts with the delegation, and the
        // coordinator is not contacted.
        "across MkdirPath" => _ = client.mkdir_all(format!("{path}/new/below")).await?,
        "across Rmdir" => _ = held.rmdir("foreign").await?,
        "across Move" => _ = far.rename_to("g", &held, "new", Replace::Refuse).await?,
        "across Exchange" => far.exchange("g", &held, "g").await?,
        "across UndeleteInode" => _ = client.undelete(&dead_directory, held.inode(), "new").await?,
        "across PurgeInode" => client.purge(&dead_directory).await?,
        _ => return Ok(false),
    }
    if !NEED_NO_RECALL.contains(&operation) {
        of_holder.make("after").file("after").await?;
        let is_held = holder.unsynced().contains(&(held.inode(), "after".into()));
        assert!(!is_held, "{operation} has not recalled the hold");
    }
    lock.release().await?;
    Ok(true)
}

/// Changes the directory from a second client, often enough for that client to request a write delegation.
async fn second_holder(up: &Up, path: &str) -> Result<()> {
    let second = up.client().await;
    second.hold_directories("second", Durable::AtSync);
    let directory = second.directory(path).await?;
    for name in ["a", "b", "c", "d"] {
        directory.make(name).file(name).await?;
    }
    second.release_directories().await
}

#[test]
fn every_operation_succeeds_in_delegated_directory() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let reads = READS.iter().filter(|(_, role)| *role != "DAEMON").map(|(name, _)| name);
    let may_meet =
        |name: &&&str| !UNAFFECTED_BY_HOLDS.split(' ').any(|it| it == name.trim_start_matches("across "));
    let mut failed = Vec::new();
    runtime().block_on(async {
        let client = up.client().await;
        until_upgraded(&client).await;
        let holder = up.client().await;
        holder.hold_directories("holder", Durable::AtSync);
        for operation in reads.chain(WRITES).chain(TRANSACTIONS).filter(may_meet) {
            match Box::pin(run(operation, &up, &client, &holder)).await {
                Ok(true) => {}
                Ok(false) => failed.push(format!("{operation} has no row")),
                Err(error) => failed.push(format!("{operation}: {error}")),
            }
            holder.release_directories().await.unwrap();
            failed.extend(holder.late_failures().iter().map(|lost| format!("{operation}: {lost:?}")));
        }
    });
    assert!(failed.is_empty(), "{failed:#?}");
    up.ctl().assert_clean();
    up.stop();
}
