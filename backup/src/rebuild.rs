//! Turns a backup into the three stores of a new single-host cluster, in a work folder. Both restores and
//! drills use this module.
//!
//! Threads replay the groups in parallel, largest group first. For each group, a thread verifies the state
//! hash, skips ids that may already have been used (BK-4), and writes the rows as a snapshot.

use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use eggs_backup_core::BackupStorage;
use eggs_backup_core::replay::GroupReplay;
use eggs_consensus::{NewStore, Options};
use eggs_crossdir::CrossdirMachine;
use eggs_daemon::{CancellationToken, DataDirectory};
use eggs_machine::{Machine, Table};
use eggs_proto::pb::StoreKind;
use eggs_proto::{ClusterId, GroupId, ShardId, Time, pb};
use eggs_shard::ShardMachine;
use eggs_shuckle_core::kind_name;
use eggs_shuckle_core::restored::{self, Restored};
use parking_lot::Mutex;

use crate::backup::{GroupSpool, LoadedBackup};
use crate::error::{Error, Result, about, blocking};
use crate::folder::{RecordReader, WorkFolder};
use crate::progress::{RestoreProgress, RestoreStage};
use crate::scratch::{ScratchBudget, ScratchTable};

/// Memory budget for the rows of all groups that are being replayed.
const ROWS_BYTES_MAX: usize = 512 << 20;
/// Maximum number of replay threads. In addition to its rows, each thread holds one record in memory, and
/// possibly a database cache.
const THREADS_MAX: usize = 16;
/// Approximate disk space needed for the sorted records and the snapshots, as a multiple of the backup's
/// size.
const WORK_FACTOR: u64 = 3;
/// Approximate disk space needed for the state and the reserved space (ballast) that the metadata stores
/// create on their first start, as a multiple of the rows' size.
const STATE_FACTOR: u64 = 5;
/// Additional free space that must remain. With less than this, metadata daemons consider their disk almost
/// full.
const SPARE_BYTES: u64 = 256 << 20;
/// Name of the new cluster's host. `eggsctl up` gives its first host the same name.
pub(crate) const HOST: &str = "host-1";

/// A callback that inspects the rows of a shard as of the instant that the backup captures. Several threads
/// call it concurrently.
pub(crate) type ShardInspector = Arc<dyn Fn(ShardId, &dyn Table) -> Result + Send + Sync>;

/// The properties in which the new cluster differs from the cluster that was backed up.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NewCluster {
    pub id: ClusterId,
    /// The new cluster's restore count. It is higher than the count in the backup.
    pub restores: u32,
    /// The time at which the new cluster's clocks start.
    pub now: Time,
    pub has_old_secret: bool,
    /// The latest backup that has changes which the new cluster lacks. This field and `is_read_only` have the
    /// same meaning as in [`pb::BackupSettings`].
    pub newer: Option<pb::NewerBackup>,
    pub is_read_only: bool,
}

/// The folder in which a rebuild works, and the handles through which the caller observes and cancels it.
#[derive(Clone)]
pub(crate) struct RebuildContext {
    pub folder: Arc<WorkFolder>,
    pub inspect: ShardInspector,
    pub progress: RestoreProgress,
    pub stop: CancellationToken,
}

struct RebuiltStore {
    kind: StoreKind,
    files: NewStore,
    directory: DataDirectory,
}

/// State shared by the replay threads.
struct Replays<'a> {
    work: &'a RebuildContext,
    new: NewCluster,
    cut: Time,
    restores_of_backup: u32,
    shards: &'a RebuiltStore,
    crossdir: &'a RebuiltStore,
    /// Groups that have not been replayed yet, sorted so that the largest is popped first.
    waiting: Mutex<Vec<GroupSpool>>,
    budget: ScratchBudget,
    row_bytes: AtomicU64,
    skipped_blocks: Mutex<Vec<pb::BlockIdRange>>,
}

pub(crate) fn new_cluster_id() -> Result<ClusterId> {
    let mut id = [0; 16];
    getrandom::fill(&mut id).map_err(|error| Error::Entropy(error.to_string()))?;
    Ok(ClusterId(id))
}

/// Returns an instant that is at or after this machine's current time, and later than every backup timestamp
/// and group clock in `manifests`.
pub(crate) fn instant_after<'a>(manifests: impl IntoIterator<Item = &'a pb::BackupManifest>) -> Time {
    let latest = |manifest: &pb::BackupManifest| {
        manifest.groups.iter().map(|group| group.clock).fold(manifest.cut, u64::max)
    };
    Time(manifests.into_iter().map(latest).max().unwrap_or(0)).next().max(eggs_daemon::clock::wall())
}

/// Writes the stores `shuckle`, `shard` and `crossdir` durably into the work folder. All worker threads have
/// exited when this function returns.
pub(crate) async fn rebuild(
    place: &impl BackupStorage,
    backup: &Arc<LoadedBackup>,
    new: NewCluster,
    work: RebuildContext,
) -> Result {
    eggs_daemon::descriptors::raise_limit();
    work.folder.check_free_space(backup.bytes().saturating_mul(WORK_FACTOR).saturating_add(SPARE_BYTES))?;
    let spooled = work.stop.run_until_cancelled(backup.spool(place, &work.folder, &work.progress)).await;
    let spools = spooled.ok_or(Error::Stopped)??;
    let work = RebuildContext { stop: work.stop.child_token(), ..work };
    let _stops_threads = work.stop.clone().drop_guard();
    let backup = Arc::clone(backup);
    blocking(move || write_stores(&backup, spools, new, &work)).await
}

fn write_stores(
    backup: &LoadedBackup,
    mut spools: Vec<GroupSpool>,
    new: NewCluster,
    work: &RebuildContext,
) -> Result {
    let begin = |kind| RebuiltStore::begin(work.folder.path(), kind, new.id, backup.manifest.level);
    let stores =
        [begin(StoreKind::StoreShuckle)?, begin(StoreKind::StoreShard)?, begin(StoreKind::StoreCrossdir)?];
    let [registry, shards, crossdir] = &stores;
    work.progress.begin(RestoreStage::Replaying, spools.iter().map(|spool| spool.bytes).sum());
    spools.sort_by_key(|spool| spool.bytes);
    let threads = std::thread::available_parallelism().map_or(1, NonZero::get).min(THREADS_MAX);
    let replays = Replays {
        work,
        new,
        cut: backup.cut(),
        restores_of_backup: backup.manifest.restores,
        shards,
        crossdir,
        waiting: Mutex::new(spools),
        budget: ScratchBudget::new(ROWS_BYTES_MAX, threads),
        row_bytes: AtomicU64::new(0),
        skipped_blocks: Mutex::default(),
    };
    replays.run(threads)?;
    let restored = Restored {
        cluster: new.id,
        restores: new.restores,
        restores_of_backup: backup.manifest.restores,
        cut: backup.cut(),
        now: new.now,
        stores: stores.iter().map(|store| (store.directory.store(), store.kind)).collect(),
        host: HOST.to_owned(),
        has_old_secret: new.has_old_secret,
        newer: new.newer,
        is_read_only: new.is_read_only,
        skipped_blocks: replays.skipped_blocks.into_inner(),
    };
    registry.files.add(GroupId::SHUCKLE, &restored::rows(&backup.registry, &restored)?)?;

    let row_bytes = replays.row_bytes.into_inner();
    stores.into_iter().try_for_each(|store| store.files.finish())?;
    work.folder.check_free_space(row_bytes.saturating_mul(STATE_FACTOR).saturating_add(SPARE_BYTES))
}

impl RebuiltStore {
    fn begin(folder: &Path, kind: StoreKind, cluster: ClusterId, level: u32) -> Result<RebuiltStore> {
        let name = kind_name(kind);
        let path = folder.join(name);
        let mut directory = DataDirectory::open(&path, name)?;
        directory.claim(cluster)?;
        directory.close_below(level)?;
        let store = directory.store();
        let options = Options { name, directory: path, store, lease: false, snapshot_bytes_per_second: 0 };
        Ok(RebuiltStore { kind, files: NewStore::begin(options)?, directory })
    }
}

impl Replays<'_> {
    fn run(&self, threads: usize) -> Result {
        let failure = Mutex::new(None);
        let replay = || {
            if let Err(error) = self.replay_waiting() {
                // Record the error before cancelling, so that the `Stopped` error of another thread cannot
                // hide the real cause.
                failure.lock().get_or_insert(error);
                self.work.stop.cancel();
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(replay);
            }
        });
        if let Some(why) = self.budget.failure() {
            return Err(about(self.work.folder.path())(std::io::Error::other(why)));
        }
        failure.into_inner().map_or(Ok(()), Err)
    }

    fn replay_waiting(&self) -> Result {
        loop {
            let Some(spool) = self.waiting.lock().pop() else { return Ok(()) };
            match GroupId(spool.group.group as u16).shard() {
                Some(shard) => self.replay(ShardMachine { shard }, spool, self.shards)?,
                None => self.replay(CrossdirMachine, spool, self.crossdir)?,
            }
        }
    }

    fn replay<M: Machine>(&self, machine: M, spool: GroupSpool, store: &RebuiltStore) -> Result {
        let table = ScratchTable::new(&self.budget, spool.path.with_extension("rows"));
        let mut replay = GroupReplay::new(machine, table, &spool.group, self.cut)?;
        let mut records = RecordReader::open(spool.path)?;
        while let Some(([], encoded)) = records.read()? {
            if self.work.stop.is_cancelled() {
                return Err(Error::Stopped);
            }
            let bytes = encoded.len() as u64;
            replay.take(&records.decode(encoded)?)?;
            self.work.progress.add(bytes);
        }
        records.remove()?;
        let mut replayed = replay.finish()?;
        let group = replayed.group;
        if let Some(shard) = group.shard() {
            (self.work.inspect)(shard, &replayed.state)?;
        }
        let restores = self.new.restores - self.restores_of_backup;
        replayed.skip_numbers(restores, self.new.now)?;
        if let Some(shard) = group.shard() {
            self.skipped_blocks.lock().push(eggs_shard::skipped_blocks(shard, &replayed.state, restores)?);
        }
        let added = store.files.add(group, &replayed.state)?;
        if added.hash != replayed.hash {
            return Err(Error::damaged(format_args!("the rows of {group} do not match their hash")));
        }
        self.row_bytes.fetch_add(added.bytes, Relaxed);
        Ok(())
    }
}
