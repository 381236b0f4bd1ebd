//! The `versions` workload: clients put, delete, drop, lock and read the versions of a few keys, as S3
//! gateways do. Meanwhile files expire, directories are removed and revived, an admin purges, and the
//! collector runs.
//!
//! The buckets keep no history, so only `noncurrent` and locks retain their dead entries. Old keys are
//! regularly replaced by new ones, because every unanswered request weakens the checks on its key. Every step
//! returns `None` if it was refused or got no reply.

use std::rc::Rc;

use bytes::Bytes;
use eggs_client_core::versions::{KeyVersion, Kind, Plan, VersionId, Versioned, deletion};
use eggs_janitor_core::expiry::{EffectiveExpiry, Verdict, judge};
use eggs_proto::pb::crossdir_request::Op as CrossdirOp;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as WriteAnswer;
use eggs_proto::{InodeId, Time, pb};

use super::alone::DirectoryOpRoute;
use super::calls::refusal;
use super::files::NewFile;
use super::keys::VisibleKeyVersion;
use super::workload::{SMALL_BYTES_MAX, Workload};
use crate::bug::Bug;
use crate::check::versions::{BucketRetention, Key};
use crate::history::{Edge, Outcome, contents};
use crate::kernel::{MILLISECOND, SECOND};
use crate::violation::{Check, Violation};

/// Maximum number of keys that clients modify at the same time.
const BUSY_MAX: usize = 3;
/// Regimes assigned to new keys in rotation.
const REGIMES: [BucketRetention; 4] =
    [BucketRetention::Lasting, BucketRetention::Expiring, BucketRetention::Lasting, BucketRetention::Brief];
/// A duration longer than any run, including its clock jumps.
const LONG: u64 = 30 * 24 * 3600 * SECOND;
/// Retention of [`BucketRetention::Brief`], and duration of locks that expire within a run.
const SHORT: u64 = 2 * SECOND;
const EXPIRE: u64 = 200 * MILLISECOND;
/// Large enough to produce both mirrored spans and spans with parity.
const FILE_BYTES_MAX: usize = 12_000;
/// Maximum number of attempts to plan a drop.
const PLANS_MAX: usize = 3;

impl Workload {
    pub(super) async fn one_of_versions(&self) {
        if self.common.raised_at.get().is_none() {
            return self.port().sleep(SECOND).await;
        }
        let busy = self.pick(&self.common.busy_keys.borrow());
        let Some(key) = busy.filter(|_| !self.port().chance(3)) else {
            Box::pin(self.change_keys()).await;
            return;
        };
        match self.port().below(100) {
            0..28 => self.put_version(&key).await,
            28..37 => self.recorded("delete", &key, self.delete_key(&key)).await,
            37..55 => self.recorded("drop", &key, Box::pin(self.drop_any(&key))).await,
            55..61 => self.recorded("lock", &key, self.lock_any(&key)).await,
            61..66 => self.recorded("purge", &key, self.purge_version(&key)).await,
            66..76 => self.recorded("expire", &key, Box::pin(self.expire(&key))).await,
            76..81 => self.recorded("prune", &key, self.prune(&key)).await,
            81..90 => self.recorded("read", &key, self.read_versions(&key)).await,
            _ => {
                let key = self.pick(&self.common.keys.borrow()).unwrap_or(key);
                self.recorded("read", &key, self.read_versions(&key)).await
            }
        };
    }

    fn pick<T: Clone>(&self, all: &[T]) -> Option<T> {
        all.get(self.port().below(all.len().max(1))).cloned()
    }

    async fn recorded(&self, what: &str, key: &Key, step: impl Future<Output = Option<()>>) -> Option<()> {
        let id = self.begin(format!("{what} {:?}", key.edge), Vec::new());
        step.await?;
        self.end(id, Outcome::Acknowledged, Vec::new());
        Some(())
    }

    fn report(&self, wrong: impl IntoIterator<Item = Violation>) {
        for violation in wrong {
            self.common.history.borrow_mut().fail(violation.check, violation.message);
        }
    }

    /// Runs `op` and returns its instant, or `None` if it was refused or got no reply.
    async fn done_at(&self, directory: InodeId, op: Op) -> Option<Time> {
        let result = self.write_at(directory.0, op).await?;
        refusal(&result).is_none().then_some(Time(result.time))
    }

    // ---- keys ----

    /// Adds a busy key. The key that it replaces may be left behind in a removed directory.
    async fn change_keys(&self) -> Option<()> {
        Box::pin(self.play_trap()).await;
        let count = self.common.keys.borrow().len();
        let key = self.new_key(REGIMES[count % REGIMES.len()]).await?;
        let retired = {
            let mut busy = self.common.busy_keys.borrow_mut();
            busy.push(key);
            (busy.len() > BUSY_MAX).then(|| busy.remove(0))
        };
        let retired = retired.filter(|_| self.port().chance(50))?;
        self.prune(&retired).await
    }

    async fn new_key(&self, regime: BucketRetention) -> Option<Rc<Key>> {
        let bucket = self.make(self.trap_name(InodeId::ROOT), DirectoryOpRoute::Any).await?;
        let noncurrent_ns = if regime == BucketRetention::Brief { SHORT } else { LONG };
        let set = pb::Kept {
            keep_ns: Some(0),
            noncurrent_ns: Some(noncurrent_ns),
            expire_ns: (regime == BucketRetention::Expiring).then_some(EXPIRE),
            object_lock_ns: Some(0),
            ..Default::default()
        };
        let op = pb::SetRetention {
            directory: bucket.0,
            set: Some(set),
            now: true,
            versioning: pb::VersioningChange::On.into(),
            ..Default::default()
        };
        let on_at = self.done_at(bucket, Op::SetRetention(op)).await?;
        let versioning = pb::Versioning { changes: vec![on_at.0], ends_at: 0 };
        let prefix = self.trap_name(bucket);
        let directory = self.make(prefix.clone(), DirectoryOpRoute::Any).await?;
        let key = Rc::new(Key {
            regime,
            versioned: Versioned { versioning, noncurrent_ns },
            prefix,
            edge: Edge { directory, name: Bytes::from_static(b"key") },
            ledger: Default::default(),
        });
        self.common.keys.borrow_mut().push(Rc::clone(&key));
        Some(key)
    }

    /// Runs the scenario that triggers the planted bug, on a key that no other client modifies.
    async fn play_trap(&self) -> Option<()> {
        let bug = self.port().cluster.bug?;
        let regime =
            if bug == Bug::ExpireAnyVersion { BucketRetention::Expiring } else { BucketRetention::Lasting };
        let key = self.new_key(regime).await?;
        self.put_version(&key).await?;
        self.put_version(&key).await?;
        let latest = self.calls.versions(&key).await?.into_iter().next()?;
        match bug {
            Bug::RemovedLosesVersions => self.prune(&key).await?,
            Bug::DropThenUndelete => self.drop_version(&key, latest.id).await?,
            Bug::ExpireAnyVersion => self.expire(&key).await?,
            Bug::DropIgnoresLock => {
                self.lock_version(&key, &latest, LONG).await?;
                self.drop_version(&key, latest.id).await?;
            }
            _ => {}
        }
        self.read_versions(&key).await
    }

    // ---- gateway operations ----

    async fn read_versions(&self, key: &Key) -> Option<()> {
        self.report(key.check_listing(&self.calls).await?);
        Some(())
    }

    async fn put_version(&self, key: &Key) -> Option<()> {
        if Box::pin(self.put_once(key)).await.is_some() {
            return Some(());
        }
        self.recorded("revive", key, self.revive_directory(key)).await?;
        Box::pin(self.put_once(key)).await
    }

    async fn put_once(&self, key: &Key) -> Option<()> {
        let Edge { directory, name } = key.edge.clone();
        let size =
            1 + self.port().below(if self.port().chance(15) { FILE_BYTES_MAX } else { SMALL_BYTES_MAX });
        let id = self.begin(format!("put {:?} {size} bytes", key.edge), Vec::new());
        self.set_size(id, size);
        let contents = contents(self.common.seed, id, size as u32);
        let attributes = Self::attributes(id);
        let replace = pb::Replace::File;
        let link = if size > SMALL_BYTES_MAX {
            let file =
                NewFile { directory, name, replace, attributes, contents: &contents, abandon_after: None };
            self.calls.write_file(&file, self.calls.patience()).await.ok()??.0
        } else {
            let op = Op::PutSmall(pb::PutSmall {
                directory: directory.0,
                name,
                bytes: contents.into(),
                attributes: Some(attributes),
                replace: replace.into(),
                ..Default::default()
            });
            let WriteAnswer::Link(link) = self.write_at(directory.0, op).await?.result? else { return None };
            link
        };
        key.ledger.borrow_mut().made.insert(InodeId(link.inode), Time(link.created_at));
        self.end(id, Outcome::Acknowledged, Vec::new());
        Some(())
    }

    async fn delete_key(&self, key: &Key) -> Option<()> {
        let Edge { directory, name } = &key.edge;
        // Record a separate operation, because the audit derives a file's contents from its owner, and a
        // marker is an empty file.
        let id = self.begin(format!("mark {:?}", key.edge), Vec::new());
        let ops = deletion(*directory, name, name, Self::attributes(id));
        key.ledger.borrow_mut().deletes.sent += 1;
        let results = self.calls.write(directory.shard(), ops, self.calls.patience()).await.ok()?;
        let mut ledger = key.ledger.borrow_mut();
        let Some(WriteAnswer::Link(link)) = &results.last()?.result else {
            let has_done_nothing = results.iter().all(|result| result.time != 0 && refusal(result).is_some());
            ledger.deletes.answered += usize::from(has_done_nothing);
            return None;
        };
        ledger.deletes.answered += 1;
        ledger.made.insert(InodeId(link.inode), Time(link.created_at));
        ledger.markers.insert(InodeId(link.inode));
        self.end(id, Outcome::Acknowledged, Vec::new());
        Some(())
    }

    /// Drops a random version. Half of the drops pick the latest version, which revives an older one.
    async fn drop_any(&self, key: &Key) -> Option<()> {
        let mut versions = self.calls.versions(key).await?;
        if self.port().chance(50) {
            versions.truncate(1);
        }
        self.drop_version(key, self.pick(&versions)?.id).await
    }

    async fn drop_version(&self, key: &Key, id: VersionId) -> Option<()> {
        for _ in 0..PLANS_MAX {
            match self.calls.plan_drop(key, id).await? {
                Plan::Missing | Plan::Blocked => return None,
                Plan::NeedsDirectory(_) => self.recorded("revive", key, self.revive_directory(key)).await?,
                Plan::Drop(plan) => {
                    if self.carry_out(key, plan.ops).await.is_some() {
                        return Some(());
                    }
                }
            }
        }
        None
    }

    async fn carry_out(&self, key: &Key, mut ops: Vec<pb::DropVersion>) -> Option<()> {
        if self.port().cluster.bug == Some(Bug::DropThenUndelete) {
            ops = ops.into_iter().flat_map(as_two_commands).collect();
        }
        for op in ops {
            // An empty part denotes the implied marker above an entry. The entry's file remains a version.
            let is_of_marker = op.part.is_some_and(pb::Interval::is_empty);
            let dropped = op.dropped.as_ref().filter(|_| !is_of_marker).map(|entry| InodeId(entry.target));
            key.ledger.borrow_mut().attacked.extend(dropped);
            key.ledger.borrow_mut().revivals.sent += 1;
            // A refusal without an instant did not go through the log, so it says nothing about earlier
            // attempts.
            let result = self.write_at(op.directory, Op::DropVersion(op)).await.filter(|it| it.time != 0)?;
            key.ledger.borrow_mut().revivals.answered += 1;
            if refusal(&result).is_some() {
                return None;
            }
            let at = Time(result.time);
            key.ledger.borrow_mut().dropped.extend(dropped.map(|version| (version, at)));
            self.report(key.check_instant(&self.calls, at).await);
        }
        Some(())
    }

    async fn lock_any(&self, key: &Key) -> Option<()> {
        let mut versions = self.calls.versions(key).await?;
        versions.retain(|version| version.kind == Kind::File);
        let version = self.pick(&versions)?;
        self.lock_version(key, &version, self.pick(&[0, SHORT, LONG])?).await
    }

    /// Locks a version for `lasts` nanoseconds, or places a legal hold on it if `lasts` is 0.
    async fn lock_version(&self, key: &Key, version: &KeyVersion, lasts: u64) -> Option<()> {
        let op = pb::LockVersion {
            directory: version.directory.0,
            entry: Some(version.to_wire()),
            until: if lasts == 0 { 0 } else { self.port().time().0 + lasts },
            legal_hold: (lasts == 0).then_some(true),
        };
        self.done_at(version.directory, Op::LockVersion(op)).await?;
        key.ledger.borrow_mut().locked.extend((lasts != SHORT).then_some(InodeId(version.entry.target)));
        Some(())
    }

    /// Deletes the key, and removes its directory.
    async fn prune(&self, key: &Key) -> Option<()> {
        self.delete_key(key).await?;
        self.remove((key.prefix.clone(), key.edge.directory), DirectoryOpRoute::Any).await.map(drop)
    }

    async fn revive_directory(&self, key: &Key) -> Option<()> {
        let pb::Entry { name, died_at, target, .. } = self.calls.removed_directories(key).await?.pop()?;
        let directory = key.prefix.directory.0;
        let new_name = name.clone();
        let op = pb::UndeleteInode { directory, name, died_at, target, new_directory: directory, new_name };
        key.ledger.borrow_mut().revivals.sent += 1;
        let answer = self.calls.crossdir(CrossdirOp::UndeleteInode(op), self.calls.patience()).await.ok()?;
        key.ledger.borrow_mut().revivals.answered += 1;
        answer.ok().map(drop)
    }

    // ---- concurrent operations by the admin and the janitor ----

    /// Purges a random dead entry. The admin does not skip locked versions, so only the shard protects them.
    async fn purge_version(&self, key: &Key) -> Option<()> {
        let directory = key.edge.directory.0;
        let op = pb::List { directory, dead: true, with_markers: true, ..Default::default() };
        let entries = self.calls.page_or_empty(op).await?.entries;
        let pb::Entry { name, died_at, target, owned, .. } = self.pick(&entries)?;
        key.ledger.borrow_mut().attacked.extend(owned.then_some(InodeId(target)));
        let op = pb::Purge { directory, name, died_at, target, owned, removal: None };
        self.done_at(key.edge.directory, Op::Purge(op)).await.map(drop)
    }

    /// Expires the key like a slow janitor: the key may have a newer version by the time of the unlink
    /// (S3-12).
    async fn expire(&self, key: &Key) -> Option<()> {
        let directory = key.edge.directory;
        let op = pb::List { directory: directory.0, want_attributes: true, ..Default::default() };
        let entry = self.calls.page_or_empty(op).await?.entries.pop()?;
        let places = self.calls.places(directory, self.calls.patience()).await.ok()?;
        self.port().sleep(2 * EXPIRE).await;
        let now = self.port().time();
        let age_ns = EffectiveExpiry::of(&places, directory, now).age_ns;
        let Verdict::Due { expected } = judge(&entry, Time::ZERO, age_ns, now) else { return None };
        let is_blind = self.port().cluster.bug == Some(Bug::ExpireAnyVersion);
        if is_blind || self.port().chance(20) {
            self.put_version(key).await;
        }
        let op = pb::Unlink {
            directory: directory.0,
            name: entry.name,
            expected: if is_blind { 0 } else { expected.0 },
            spares_placeholder: false,
        };
        let at = self.done_at(directory, Op::Unlink(op)).await?;
        let VisibleKeyVersion::File(file) = self.calls.shown(key, Time(at.0 - 1)).await? else { return None };
        let is_due = key.regime == BucketRetention::Expiring && entry.created_at + EXPIRE <= now.0;
        if !is_due || file.0 != entry.target {
            let what = format!("{file} has expired at {at:?}, after {expected} was judged at {now:?}");
            self.report([key.violated(Check::Due, &what)]);
        }
        Some(())
    }
}

/// Splits a drop into a separate drop and undelete, to plant [`Bug::DropThenUndelete`].
fn as_two_commands(op: pb::DropVersion) -> Vec<pb::DropVersion> {
    if op.dropped.is_none() || op.revive_as.is_empty() {
        return vec![op];
    }
    let undelete = pb::DropVersion { dropped: None, seen_until: u64::MAX - 1, ..op.clone() };
    vec![pb::DropVersion { revive_as: Bytes::new(), ..op }, undelete]
}
