//! Snapshots, retention policies, and control of garbage collection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_client_core::retention::Places;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::pb::{registry_request, write_op};
use eggs_proto::retention::{self, Word};
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::BoxFuture;

use crate::Client;
use crate::error::{ClientError, Refusal, Result};
use crate::types::KeptPast;
use crate::upkeep::{Keepers, Upkeep};

/// How long the batches of one purge reuse the same list of snapshots.
const PINS_FRESH: Duration = Duration::from_secs(1);
/// Maximum number of snapshots that an error message names.
const NAMED_MAX: usize = 8;

/// A snapshot keeps a directory and everything below it readable as of one instant, regardless of retention
/// policies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The name, which is unique within the directory. It is text of 1 to 255 bytes.
    pub name: String,
    pub directory: InodeId,
    /// The instant that the snapshot captures. Pass it to [`Client::at`] to read the snapshot.
    pub instant: Time,
    /// When the cluster removes the snapshot. If `None`, it stays until a user removes it.
    pub until: Option<Time>,
    /// The user or program that created the snapshot, for display. `path` is the directory's path at that
    /// time.
    pub made_by: String,
    pub path: String,
}

/// A [`Snapshot`] with additional details, such as its lock.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedSnapshot {
    pub snapshot: Snapshot,
    /// The directory under which the snapshot is listed: its own, or the directory that has replaced it.
    pub listed_at: InodeId,
    /// The time until which no login can remove the snapshot or purge its contents. `None` if it is not
    /// locked.
    pub locked_until: Option<Time>,
    /// The user who created the snapshot, as recorded by the cluster. This user needs only the writer role to
    /// remove it.
    pub maker: Option<String>,
}

/// # Snapshots and retention
impl Client {
    /// Returns all snapshots, sorted by directory and name. A user who has only grants gets the snapshots in
    /// and above the granted directories.
    pub async fn snapshots(&self) -> Result<Vec<Snapshot>> {
        Ok(self.pins().await?.pins.into_iter().map(Snapshot::from_wire).collect())
    }

    /// Like [`Client::snapshots`], but includes the snapshots' locks.
    pub async fn listed_snapshots(&self) -> Result<Vec<ListedSnapshot>> {
        Ok(self.pins().await?.pins.into_iter().map(ListedSnapshot::from_wire).collect())
    }

    /// Finds the snapshot called `name` for reading `path`. Pass its instant to [`Client::at`].
    ///
    /// Names are unique only within a directory, so the path selects the snapshot. A snapshot that contains
    /// the path is preferred. Otherwise, a snapshot matches if the path currently leads through its
    /// directory, or if its directory is or was below the path.
    ///
    /// # Errors
    /// - `NotFound` if no snapshot has the name.
    /// - `Other` if only snapshots of other directories have the name, or if the choice is ambiguous. The
    ///   reason lists their instants.
    pub async fn snapshot(&self, name: &str, path: impl AsRef<[u8]>) -> Result<Snapshot> {
        self.snapshot_for_all(name, &[path.as_ref()]).await
    }

    /// Like [`Client::snapshot`], but for several paths. The name must resolve to the same instant for all of
    /// them. An empty list of paths is treated as `/`.
    #[doc(hidden)]
    pub fn snapshot_for_all<'a>(
        &'a self,
        name: &'a str,
        paths: &'a [&'a [u8]],
    ) -> BoxFuture<'a, Result<Snapshot>> {
        Box::pin(async move {
            let refused =
                |kind, reason: &str| ClientError::refused(kind, reason, format_args!("snapshot {name}"));
            // There are no snapshots before all hosts are upgraded.
            let mut named =
                if self.shared.map().has_level_past { self.snapshots().await? } else { Vec::new() };
            named.retain(|snapshot| snapshot.name == name);
            if named.is_empty() {
                return Err(refused(Refusal::NotFound, "unknown snapshot"));
            }
            named.sort_by_key(|snapshot| snapshot.instant);
            let mut meant = BTreeMap::new();
            for path in paths.iter().copied().chain(paths.is_empty().then_some(&b"/"[..])) {
                let found = self.snapshots_for(&named, path).await?;
                if found.is_empty() {
                    let path = String::from_utf8_lossy(path);
                    let others = instants(named.iter());
                    let reason =
                        format!("it is not a snapshot of {path}; to use it anyway, give its time: {others}");
                    return Err(refused(Refusal::Other, &reason));
                }
                meant.extend(found.into_iter().map(|snapshot| (snapshot.instant, snapshot)));
            }
            match meant.first_key_value() {
                Some((_, &snapshot)) if meant.len() == 1 => Ok(snapshot.clone()),
                _ => {
                    let count = meant.len();
                    let all = instants(meant.into_values());
                    let reason = format!(
                        "snapshots from {count} different times have this name; specify one by its time: {all}"
                    );
                    Err(refused(Refusal::Other, &reason))
                }
            }
        })
    }

    /// Returns the snapshots in `named` that may apply to `path`. `named` must be sorted by instant.
    async fn snapshots_for<'a>(&self, named: &'a [Snapshot], path: &[u8]) -> Result<Vec<&'a Snapshot>> {
        let mut meant = Vec::new();
        let mut ends = BTreeSet::new();
        for together in named.chunk_by(|one, other| one.instant == other.instant) {
            let (above, end) = self.directories_on(path, together[0].instant).await?;
            meant.extend(together.iter().find(|snapshot| above.contains(&snapshot.directory)));
            ends.extend(end);
        }
        if !meant.is_empty() {
            return Ok(meant);
        }
        let (above, end) = self.directories_on(path, Time::ZERO).await?;
        ends.extend(end);
        let keepers = Keepers::default();
        let upkeep = Upkeep::new(self);
        for snapshot in named {
            let is_below = |places: &Places| ends.iter().any(|&end| places.is_below(snapshot.directory, end));
            if above.contains(&snapshot.directory)
                || ends.contains(&InodeId::ROOT)
                || keepers.with_places(&upkeep, snapshot.directory, is_below).await?
            {
                meant.push(snapshot);
            }
        }
        Ok(meant)
    }

    /// Returns the directories that a path led through at an instant, as far as it could be resolved, and the
    /// final directory if the whole path resolved.
    async fn directories_on(&self, path: &[u8], at: Time) -> Result<(Vec<InodeId>, Option<InodeId>)> {
        let view = self.at(at);
        let mut here = Vec::new();
        let mut found = vec![InodeId::ROOT];
        for name in path.split(|&byte| byte == b'/').filter(|name| !name.is_empty()) {
            here.extend([b"/", name].concat());
            match view.directory(&here).await {
                Err(error) if error.refusal().is_some() => return Ok((found, None)),
                directory => found.push(directory?.inode()),
            }
        }
        let end = found.last().copied();
        Ok((found, end))
    }

    /// Keeps a directory and everything below it readable as of `snapshot.instant`, which may be at most 45
    /// minutes ago. If the instant is [`Time::ZERO`], the snapshot captures an instant during this call, and
    /// no concurrent purge removes anything from it.
    pub async fn create_snapshot(&self, snapshot: Snapshot) -> Result<Snapshot> {
        self.put_snapshot(snapshot, Time::ZERO).await.map(Snapshot::from_wire)
    }

    /// Like [`Client::create_snapshot`], but no login can remove the snapshot or purge its contents until
    /// `snapshot.until`. Requires a cluster admin. If the directory already has a snapshot with this name and
    /// instant, that snapshot is locked. A lock is never shortened.
    ///
    /// # Errors
    /// `Invalid` if `until` is missing or has passed, or if some host is not upgraded.
    pub async fn create_locked_snapshot(&self, snapshot: Snapshot) -> Result<ListedSnapshot> {
        self.check_has_locks().await?;
        let Some(until) = snapshot.until.filter(|&until| until > self.date()) else {
            return Err(ClientError::Invalid(
                "a locked snapshot needs an expiry time in the future".to_owned(),
            ));
        };
        self.put_snapshot(snapshot, until).await.map(ListedSnapshot::from_wire)
    }

    async fn put_snapshot(&self, snapshot: Snapshot, locked_until: Time) -> Result<pb::Pin> {
        let is_of_now = snapshot.instant.is_unset();
        let instant = if is_of_now { self.now() } else { snapshot.instant };
        let pin = pb::Pin { instant: instant.0, locked_until: locked_until.0, ..snapshot.into_wire() };
        self.put_pin(pb::PutPin { pin: Some(pin), is_of_now }).await
    }

    /// Fails unless all hosts support locked snapshots. Servers running 0.3.0 would ignore a lock.
    async fn check_has_locks(&self) -> Result<()> {
        if self.cluster_map().await?.level < LEVEL_0_4_0 {
            let why = "locked snapshots cannot be used until all hosts are upgraded";
            return Err(ClientError::Invalid(why.to_owned()));
        }
        Ok(())
    }

    /// Returns all pins (snapshots), and the instant at which they were read.
    pub(crate) fn pins(&self) -> BoxFuture<'_, Result<pb::ListPinsReply>> {
        self.list_pins(pb::ListPins::default())
    }

    fn list_pins(&self, op: pb::ListPins) -> BoxFuture<'_, Result<pb::ListPinsReply>> {
        Box::pin(async move {
            // A snapshot that is created while this request is in flight may be missing from the reply.
            let before = self.now();
            let reply = self.shared.ask_registry(op).await?;
            Ok(pb::ListPinsReply { read_at: reply.read_at.min(before.0), ..reply })
        })
    }

    pub(crate) async fn put_pin(&self, op: pb::PutPin) -> Result<pb::Pin> {
        let what = format!("snapshot {}", op.pin.as_ref().map_or("", |pin| &pin.name));
        let created = self.shared.ask_registry(op).await;
        *self.pinned.lock() = None;
        created.map_err(|error| error.on(what))
    }

    /// Removes a snapshot and returns it. Files that only this snapshot kept may be collected from now on.
    /// Requires an admin of the snapshot's directory, or the writer who created it.
    pub async fn remove_snapshot(&self, directory: InodeId, name: &str) -> Result<Snapshot> {
        self.delete_pin(pb::DeletePin { name: name.to_owned(), directory: directory.0, ..Default::default() })
            .await
    }

    /// Like [`Client::remove_snapshot`], but also removes a locked snapshot. Requires
    /// [`crate::Options::secret`].
    pub async fn remove_locked_snapshot(&self, directory: InodeId, name: &str) -> Result<Snapshot> {
        let op = pb::DeletePin { name: name.to_owned(), directory: directory.0, ..Default::default() };
        self.delete_pin(pb::DeletePin { breaks_lock: true, ..op }).await
    }

    async fn delete_pin(&self, op: pb::DeletePin) -> Result<Snapshot> {
        let name = op.name.clone();
        let removed = self.shared.ask_registry(op).await;
        *self.pinned.lock() = None;
        removed.map(Snapshot::from_wire).map_err(|error| error.on(format_args!("snapshot {name}")))
    }

    /// Changes the retention policy of a directory. The values in `set` are applied, the settings in `unset`
    /// are inherited again, and all other settings stay unchanged. A policy that keeps less takes effect
    /// after a day, or immediately if `now` is set.
    pub async fn set_retention(
        &self,
        path: impl AsRef<[u8]>,
        set: KeptPast,
        unset: &[Word],
        now: bool,
    ) -> Result<()> {
        retention::validate(&set.to_wire()).map_err(ClientError::Invalid)?;
        let what = String::from_utf8_lossy(path.as_ref()).into_owned();
        let directory = self.directory(path).await?.inode();
        self.set_retention_inode(directory, set, unset, now).await.map_err(|error| error.on(what))
    }

    pub(crate) async fn set_retention_inode(
        &self,
        directory: InodeId,
        set: KeptPast,
        unset: &[Word],
        now: bool,
    ) -> Result<()> {
        let set = set.to_wire();
        if !self.shared.map().has_level_past && set.daily.or(set.weekly).is_none() {
            return self.set_legacy_retention(directory, &set, unset).await;
        }
        let unset = unset.iter().map(|&word| word as u32).collect();
        let op =
            pb::SetRetention { directory: directory.0, set: Some(set), unset, now, ..Default::default() };
        self.change(directory, write_op::Op::SetRetention(op)).await
    }

    /// Sets whether the daily and weekly snapshots of a directory and its subdirectories are locked until
    /// they expire. `None` restores inheritance. Existing locks remain. Requires a cluster admin.
    pub async fn set_snapshot_locking(&self, path: impl AsRef<[u8]>, locked: Option<bool>) -> Result<()> {
        let what = String::from_utf8_lossy(path.as_ref()).into_owned();
        let directory = self.directory(path).await?.inode();
        self.set_snapshot_locking_inode(directory, locked).await.map_err(|error| error.on(what))
    }

    pub(crate) async fn set_snapshot_locking_inode(
        &self,
        directory: InodeId,
        locked: Option<bool>,
    ) -> Result<()> {
        self.check_has_locks().await?;
        let set = Some(pb::Kept { locked, ..Default::default() });
        let unset = Vec::from_iter(locked.is_none().then_some(retention::LOCKED));
        // This change removes no history, so it can skip the one-day delay.
        let op = pb::SetRetention { directory: directory.0, set, unset, now: true, ..Default::default() };
        self.change(directory, write_op::Op::SetRetention(op)).await
    }

    /// Stores a retention policy in its old format, which is used until all hosts are upgraded. The policy
    /// has no effect until then.
    async fn set_legacy_retention(&self, directory: InodeId, set: &pb::Kept, unset: &[Word]) -> Result<()> {
        let own = self
            .stat_inode(directory)
            .await?
            .policies
            .unwrap_or_default()
            .snapshot
            .map(retention::of_snapshot);
        let own = own.map(|kept| pb::Retention { kept: Some(kept), ..Default::default() });
        let changed = retention::changed(own, set, unset, self.now(), true).map_err(ClientError::Invalid)?;
        let kept = changed.and_then(|retention| retention.kept).unwrap_or_default();
        let value = retention::to_snapshot(&kept)
            .map(|snapshot| pb::Policies { snapshot: Some(snapshot), ..pb::Policies::default() });
        self.set_policy_inode(directory, pb::PolicyKind::PolicySnapshot, value).await
    }

    /// Pauses or resumes garbage collection. Requires [`crate::Options::secret`].
    pub async fn pause_collection(&self, paused: bool) -> Result<()> {
        self.shared
            .tell_registry(registry_request::Op::PauseCollection(pb::PauseCollection {
                paused,
                trusts_clock: false,
            }))
            .await
    }

    /// Declares that the hosts' clocks are correct, so that the cluster follows them after a clock jump. If
    /// they are ahead, locks and history expire early. Requires [`crate::Options::secret`].
    pub async fn trust_clock(&self) -> Result<()> {
        // A registry running 0.4.0 interprets this request as a pause of garbage collection, which destroys
        // nothing.
        let op = pb::PauseCollection { paused: true, trusts_clock: true };
        self.shared.tell_registry(registry_request::Op::PauseCollection(op)).await
    }

    /// Protects files from garbage collection for the next hour, even if they have lost their names. This
    /// library's readers do so automatically. Only [`Client::use_file`] also protects a file from a purge.
    pub async fn hold_files(&self, files: &[InodeId]) -> Result<()> {
        for &file in files {
            self.change(
                file,
                write_op::Op::HoldFiles(pb::HoldFiles { files: vec![file.0], ..Default::default() }),
            )
            .await?;
        }
        Ok(())
    }

    /// Returns all snapshots, which must stay readable after a purge of entries that were deleted up to
    /// `until`. A cached list is used only if it was read after the purge `began`.
    pub(crate) async fn pinned(&self, began: Instant, until: Time) -> Result<Arc<Keepers>> {
        if !self.shared.map().has_level_past {
            // There are no snapshots before all hosts are upgraded.
            return Ok(Arc::default());
        }
        let known = self.pinned.lock().clone();
        let has_fence = self.shared.map().has_level_0_4_0;
        let covers =
            |keepers: &Keepers| until <= if has_fence { keepers.purge_fence() } else { keepers.read_at() };
        match known.filter(|(asked, _)| *asked >= began && asked.elapsed() < PINS_FRESH) {
            Some((_, keepers)) if covers(&keepers) => Ok(keepers),
            _ => self.read_keepers(until).await,
        }
    }

    /// Like [`Client::pinned`], but always queries the registry.
    pub(crate) async fn read_keepers(&self, until: Time) -> Result<Arc<Keepers>> {
        let known = self.pinned.lock().clone();
        let asked = Instant::now();
        let before = known.map(|(_, keepers)| keepers).unwrap_or_default();
        let pins = self.list_pins(pb::ListPins { purges_until: until.0 }).await?;
        let keepers = Arc::new(before.renewed(pins));
        *self.pinned.lock() = Some((asked, keepers.clone()));
        Ok(keepers)
    }
}

/// Formats the instants and directories of the newest snapshots for an error message. `snapshots` must be
/// ordered oldest first.
fn instants<'a>(snapshots: impl DoubleEndedIterator<Item = &'a Snapshot>) -> String {
    let words = |snapshot: &Snapshot| match snapshot.path.as_str() {
        "" => format!("{} (inode {})", snapshot.instant.0, snapshot.directory),
        path => format!("{} ({path})", snapshot.instant.0),
    };
    snapshots.rev().take(NAMED_MAX).map(words).collect::<Vec<_>>().join(", ")
}

impl Snapshot {
    fn from_wire(pin: pb::Pin) -> Snapshot {
        Snapshot {
            name: pin.name,
            directory: InodeId(pin.directory),
            instant: Time(pin.instant),
            until: (pin.until != 0).then_some(Time(pin.until)),
            made_by: pin.made_by,
            path: pin.path,
        }
    }

    fn into_wire(self) -> pb::Pin {
        pb::Pin {
            name: self.name,
            directory: self.directory.0,
            instant: self.instant.0,
            until: self.until.unwrap_or_default().0,
            made_by: self.made_by,
            path: self.path,
            locked_until: 0,
            // The registry sets the remaining fields.
            made_at: 0,
            successor: 0,
            is_protected: false,
            ..Default::default()
        }
    }
}

impl ListedSnapshot {
    fn from_wire(pin: pb::Pin) -> ListedSnapshot {
        ListedSnapshot {
            listed_at: InodeId(pin.listed_at()),
            locked_until: pin.is_locked().then_some(Time(pin.locked_until)),
            maker: Some(pin.maker.clone()).filter(|maker| !maker.is_empty()),
            snapshot: Snapshot::from_wire(pin),
        }
    }
}

impl KeptPast {
    pub(crate) fn to_wire(self) -> pb::Kept {
        pb::Kept {
            keep_ns: self.time.map(|time| u64::try_from(time.as_nanos()).unwrap_or(retention::ALL_TIME)),
            versions: self.versions,
            daily: self.daily,
            weekly: self.weekly,
            ..pb::Kept::default()
        }
    }
}
