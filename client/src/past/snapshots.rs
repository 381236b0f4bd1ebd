//! Snapshots, policies on how long the past is kept, and the control of collection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_client_core::retention::Places;
use eggs_proto::limits::LEVEL_NEEDS;
use eggs_proto::pb::{registry_request, write_op};
use eggs_proto::retention::{self, Word};
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::BoxFuture;

use crate::Client;
use crate::error::{ClientError, Refusal, Result};
use crate::types::KeptPast;
use crate::upkeep::{Keepers, Upkeep};

/// The batches of one purge use the same list of snapshots for this long.
const PINS_FRESH: Duration = Duration::from_secs(1);
/// The most snapshots that a refusal names.
const NAMED_MAX: usize = 8;

/// A directory that can be read as it was at an instant, with everything below it, whatever policies say.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// Unique in its directory. Text of 1 to 255 bytes.
    pub name: String,
    pub directory: InodeId,
    /// The instant that it shows. Pass it to [`Client::at`] to read the snapshot.
    pub instant: Time,
    /// When the cluster removes it. `None`: it stays until a user removes it.
    pub until: Option<Time>,
    /// The user or program that made it, to show to people. `path` is the path that the directory had then.
    pub made_by: String,
    pub path: String,
}

/// A snapshot, with what [`Snapshot`] does not say of it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedSnapshot {
    pub snapshot: Snapshot,
    /// Its own directory, or the one that has taken the place of that.
    pub listed_at: InodeId,
    /// Until then no login can remove it, or purge what it has. `None`: it is not locked.
    pub locked_until: Option<Time>,
    /// The user who has made it, as the cluster has seen, and who may remove it as a writer.
    pub maker: Option<String>,
}

/// # Snapshots and retention
impl Client {
    /// All snapshots, by directory and name. A user who has only grants gets those in its directories and above them.
    pub async fn snapshots(&self) -> Result<Vec<Snapshot>> {
        Ok(self.pins().await?.pins.into_iter().map(Snapshot::from_wire).collect())
    }

    /// As [`Client::snapshots`], with their locks.
    pub async fn listed_snapshots(&self) -> Result<Vec<ListedSnapshot>> {
        Ok(self.pins().await?.pins.into_iter().map(ListedSnapshot::from_wire).collect())
    }

    /// The snapshot with a name, for reading `path`. Pass its instant to [`Client::at`].
    ///
    /// Names are unique only in a directory, so the path says which is meant: the snapshot that has the path in it. Failing that,
    /// it is one of a directory that the path leads through now, or that is or was below the path.
    ///
    /// # Errors
    /// `NotFound`: no snapshot has the name. `Other`: only snapshots of other directories have it, or the path does not tell which is
    /// meant; the reason lists their instants.
    pub async fn snapshot(&self, name: &str, path: impl AsRef<[u8]>) -> Result<Snapshot> {
        self.snapshot_for_all(name, &[path.as_ref()]).await
    }

    /// As [`Client::snapshot`], for several paths. The name must mean the same instant for all of them. No path counts as `/`.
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
                        "snapshots of {count} different times have this name; use the time of one: {all}"
                    );
                    Err(refused(Refusal::Other, &reason))
                }
            }
        })
    }

    /// Those of the snapshots that a path may mean. They are in the order of their instants.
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

    /// The directories that a path led through at an instant, as far as it led, and the one at its end.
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

    /// Keeps a directory, with everything below it, readable as it is at `snapshot.instant`, which may be at most 45
    /// minutes ago. With [`Time::ZERO`] it is of an instant during this call, and no concurrent purge takes anything from it.
    pub async fn create_snapshot(&self, snapshot: Snapshot) -> Result<Snapshot> {
        self.put_snapshot(snapshot, Time::ZERO).await.map(Snapshot::from_wire)
    }

    /// As [`Client::create_snapshot`], and until `snapshot.until` no login can remove it, or purge what it has. Needs an admin of the
    /// cluster. If the directory has a snapshot with this name and instant, that one is locked. A lock is never shortened.
    ///
    /// # Errors
    /// `Invalid`: `until` is missing or has passed, or some host is not upgraded.
    pub async fn create_locked_snapshot(&self, snapshot: Snapshot) -> Result<ListedSnapshot> {
        self.check_has_locks().await?;
        let Some(until) = snapshot.until.filter(|&until| until > self.date()) else {
            return Err(ClientError::Invalid("a locked snapshot needs an end in the future".to_owned()));
        };
        self.put_snapshot(snapshot, until).await.map(ListedSnapshot::from_wire)
    }

    async fn put_snapshot(&self, snapshot: Snapshot, locked_until: Time) -> Result<pb::Pin> {
        let is_of_now = snapshot.instant.is_unset();
        let instant = if is_of_now { self.now() } else { snapshot.instant };
        let pin = pb::Pin { instant: instant.0, locked_until: locked_until.0, ..snapshot.into_wire() };
        self.put_pin(pb::PutPin { pin: Some(pin), is_of_now }).await
    }

    /// Servers of 0.3.0 would ignore a lock.
    async fn check_has_locks(&self) -> Result<()> {
        if self.cluster_map().await?.level < LEVEL_NEEDS {
            let why = "locked snapshots must wait until all hosts have the new version";
            return Err(ClientError::Invalid(why.to_owned()));
        }
        Ok(())
    }

    /// All snapshots, and the instant at which they were read.
    pub(crate) fn pins(&self) -> BoxFuture<'_, Result<pb::ListPinsReply>> {
        self.list_pins(pb::ListPins::default())
    }

    fn list_pins(&self, op: pb::ListPins) -> BoxFuture<'_, Result<pb::ListPinsReply>> {
        Box::pin(async move {
            // A snapshot that is made while this request is under way may be missing from the reply.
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

    /// Removes a snapshot and returns it. Files that only this snapshot kept may be collected from now on. Needs an admin of its
    /// directory, or the writer who has made it.
    pub async fn remove_snapshot(&self, directory: InodeId, name: &str) -> Result<Snapshot> {
        self.delete_pin(pb::DeletePin { name: name.to_owned(), directory: directory.0, ..Default::default() })
            .await
    }

    /// As [`Client::remove_snapshot`], even if it is locked. Needs [`crate::Options::secret`].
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

    /// Changes how much of the past of a directory is kept: sets what `set` says, and inherits the words in `unset` again.
    /// Other words stay as they are. A policy that keeps less takes effect after a day, or at once with `now`.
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
            return self.set_retention_as_before(directory, &set, unset).await;
        }
        let unset = unset.iter().map(|&word| word as u32).collect();
        let op =
            pb::SetRetention { directory: directory.0, set: Some(set), unset, now, ..Default::default() };
        self.change(directory, write_op::Op::SetRetention(op)).await
    }

    /// Says whether the daily and weekly snapshots of a directory, and of those below it, are locked until they end. `None` inherits that
    /// again. Locks that exist stay. Needs an admin of the cluster.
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
        // It ends nothing, so it need not wait for a day.
        let op = pb::SetRetention { directory: directory.0, set, unset, now: true, ..Default::default() };
        self.change(directory, write_op::Op::SetRetention(op)).await
    }

    /// Until all hosts are upgraded, the policy is stored in its old form and has no effect.
    async fn set_retention_as_before(
        &self,
        directory: InodeId,
        set: &pb::Kept,
        unset: &[Word],
    ) -> Result<()> {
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

    /// Pauses or continues collection. Needs [`crate::Options::secret`].
    pub async fn pause_collection(&self, paused: bool) -> Result<()> {
        self.shared
            .tell_registry(registry_request::Op::PauseCollection(pb::PauseCollection {
                paused,
                trusts_clock: false,
            }))
            .await
    }

    /// Declares the hosts' clocks right, so that the cluster follows them after a leap. If they are ahead, locks and history end
    /// early. Needs [`crate::Options::secret`].
    pub async fn trust_clock(&self) -> Result<()> {
        // A registry of 0.4.0 takes this for a pause, which destroys nothing.
        let op = pb::PauseCollection { paused: true, trusts_clock: true };
        self.shared.tell_registry(registry_request::Op::PauseCollection(op)).await
    }

    /// Keeps files from being collected for the next hour, also if they have lost their names. Readers of this library
    /// do this by themselves. Only [`Client::use_file`] keeps a file from a purge, too.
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

    /// All snapshots, which must stay readable after a purge of what died `until` then. They are read after the purge `began`.
    pub(crate) async fn pinned(&self, began: Instant, until: Time) -> Result<Arc<Keepers>> {
        if !self.shared.map().has_level_past {
            // There are no snapshots before all hosts are upgraded.
            return Ok(Arc::default());
        }
        let known = self.pinned.lock().clone();
        let has_fence = self.shared.map().has_level_needs;
        let covers =
            |keepers: &Keepers| until <= if has_fence { keepers.purge_fence() } else { keepers.read_at() };
        match known.filter(|(asked, _)| *asked >= began && asked.elapsed() < PINS_FRESH) {
            Some((_, keepers)) if covers(&keepers) => Ok(keepers),
            _ => self.read_keepers(until).await,
        }
    }

    /// As [`Client::pinned`], but it always asks the registry.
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

/// The instants and directories of the newest snapshots, for people. They are passed oldest first.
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
            // The registry sets these.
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
