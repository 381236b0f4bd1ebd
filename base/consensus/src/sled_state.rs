//! The state of all groups, which consists of sled databases, pages of packed rows, and the changes of the
//! last few seconds in memory (ADR 0065).
//!
//! ```text
//! state/0/ … state/3/   sled databases; a group is in the one with its number modulo 4
//! state/pages/          the pages of each group
//! ```
//!
//! The event loop only adds changes to memory. Workers check each group after startup ([`check`]), and write
//! its changes together with its applied log position ([`write`]), so a crash leaves the group in a
//! consistent earlier state. At most one worker operates on a group at a time.

mod cache;
mod check;
mod compact;
mod database;
mod group;
#[cfg(test)]
mod killed;
mod leaf;
pub(crate) mod names;
mod page_files;
mod stored;
#[cfg(test)]
mod tests;
mod view;
mod write;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

use eggs_consensus_core::{AppliedRow, GroupCommit, GroupId, StateStore, StorageError};
use eggs_machine::TableError;

use self::cache::LeafCache;
use self::database::Database;
use self::group::{GroupWriteJob, SledGroup};
use self::stored::StoredGroup;
pub(crate) use self::view::GroupView;
use self::write::GroupWritePlan;
use crate::cause::is_refusal;
use crate::space::StoreSpace;
use crate::thread_pool;
use crate::workers::{self, MAINTENANCE, Wake};

/// Number of sled databases. With several, damage to one database affects only its own groups, and the first
/// group that is needed waits for only one database to open.
const DATABASES: u16 = 4;
/// The unwritten changes get `1 / CHANGES_SHARE` of the store's memory, up to `CHANGES_BYTES_MAX`. Each sled
/// database gets `1 / SLED_SHARE` for its cache, and the leaf cache gets half. sled uses several times its
/// configured amount, and the allocator retains some memory too.
const CHANGES_SHARE: u64 = 4;
const CHANGES_BYTES_MAX: u64 = 256 << 20;
const SLED_SHARE: u64 = 48;
const SLED_BYTES_MIN: u64 = 1 << 20;
/// A group's in-memory changes are written to disk when they take `1 / GROUP_SHARE` of the memory budget for
/// changes. The more changes a write includes, the fewer key ranges (leaves) are written twice.
const GROUP_SHARE: usize = 8;
/// Number of in-memory deletions at which a group's changes are written to disk, because a scan must skip all
/// deletions that precede its first row.
const GROUP_DELETIONS_MAX: usize = 512;
/// Maximum time for which changes stay in memory before they are written.
const WRITE_AFTER: Duration = Duration::from_secs(5);
/// Interval at which writes are retried while the disk is full. Changes then stay in memory for longer than
/// `WRITE_AFTER`.
const FULL_PAUSE: Duration = Duration::from_secs(1);
/// Maximum size of the changes kept in memory while the disk is full. Beyond this they are written
/// regardless, because memory is limited too.
const FULL_BYTES_MAX: usize = 256 << 20;
/// Number of rows that take about as long to store as one read takes.
const ROWS_PER_OPERATION: usize = 12;
/// Maximum time that a shutdown waits for a reader to drop an old view of the rows, which prevents newer
/// changes from being written. Unwritten changes are still in the log.
const VIEW_WAIT_MAX: Duration = Duration::from_secs(1);

/// Data that all groups in the state store share with their workers and readers.
struct SledStateShared {
    space: Arc<StoreSpace>,
    pages: PathBuf,
    cache: Arc<LeafCache>,
    wake: Wake,
    is_closing: AtomicBool,
    /// The first damage that a reader encountered.
    damage: OnceLock<StorageError>,
}

impl SledStateShared {
    fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    fn ensure_not_closing(&self) -> Result<(), StorageError> {
        if self.is_closing() { Err(StorageError::of_state("the state is being closed")) } else { Ok(()) }
    }

    /// Notifies the consensus thread that rows cannot be read. Returns the error for the reader.
    fn report(&self, error: &StorageError) -> TableError {
        self.damage.get_or_init(|| error.clone());
        (self.wake)();
        TableError(error.to_string())
    }
}

/// The outcome of a worker's job on a group.
enum StateJobOutcome {
    Checked(Option<AppliedRow>),
    Written,
    /// The write was postponed because the disk is full or the OS rejected a file operation. Nothing was
    /// changed.
    Postponed,
}

type Report = (GroupId, Result<StateJobOutcome, StorageError>);

pub(crate) struct SledState {
    common: Arc<SledStateShared>,
    databases: Vec<Arc<Database>>,
    groups: BTreeMap<GroupId, SledGroup>,
    /// An empty table, returned for groups whose stored rows have not been verified since startup.
    empty_view: GroupView,
    /// For each group that has not been verified since startup, the numbers of the page files that the
    /// previous process left.
    files: BTreeMap<GroupId, Vec<u32>>,
    /// Groups with recent changes, ordered by the time of their first change. May still list groups that have
    /// been written since.
    changed: VecDeque<(Instant, GroupId)>,
    /// Groups whose in-memory changes should be written to disk as soon as possible.
    due: VecDeque<GroupId>,
    /// Total size of the changes in memory. `bytes_max` is their budget.
    bytes: usize,
    bytes_max: usize,
    /// Set while the disk is full: nothing is written before this time.
    full_until: Option<Instant>,
    checks: usize,
    writes: usize,
    reporter: mpsc::Sender<Report>,
    reports: mpsc::Receiver<Report>,
}

impl SledState {
    /// Opens `DIR/state`, without opening any of its databases yet.
    pub(crate) fn open(space: &Arc<StoreSpace>, memory: u64, wake: Wake) -> Result<Self, StorageError> {
        let directory = space.directory.join("state");
        let pages = directory.join("pages");
        let files = std::fs::create_dir_all(&pages).and_then(|()| page_files::list(&pages));
        let files = files.map_err(|error| StorageError::of_state(format!("{}: {error}", pages.display())))?;
        let common = Arc::new(SledStateShared {
            space: Arc::clone(space),
            pages,
            cache: LeafCache::new((memory / 2) as usize),
            wake,
            is_closing: AtomicBool::new(false),
            damage: OnceLock::new(),
        });
        let sled_bytes = (memory / SLED_SHARE).max(SLED_BYTES_MIN);
        let database = |n: u16| Arc::new(Database::new(&common, directory.join(n.to_string()), sled_bytes));
        let (reporter, reports) = mpsc::channel();
        Ok(SledState {
            databases: (0..DATABASES).map(database).collect(),
            common,
            groups: BTreeMap::new(),
            empty_view: GroupView::default(),
            files,
            changed: VecDeque::new(),
            due: VecDeque::new(),
            bytes: 0,
            bytes_max: (memory / CHANGES_SHARE).min(CHANGES_BYTES_MAX) as usize,
            full_until: None,
            checks: 0,
            writes: 0,
            reporter,
            reports,
        })
    }

    /// Returns the memory used by the cache and by unwritten changes, in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.common.cache.used() + self.bytes
    }

    /// Returns whether a group has so many unwritten changes that its bulk writes should wait. Bulk writes
    /// start waiting before the group is [congested](StateStore::is_congested).
    pub(crate) fn is_behind(&self, group: GroupId) -> bool {
        self.takes_much_of(group, self.bytes_max / 2)
    }

    /// Returns whether the unwritten changes of all groups have reached `budget`, and this group's changes
    /// take at least an equal share of `budget`. Always false on a full disk: writes must not wait then,
    /// since only removals can free space.
    fn takes_much_of(&self, group: GroupId, budget: usize) -> bool {
        let has_much =
            || self.groups.get(&group).is_some_and(|group| group.bytes() * self.groups.len() >= budget);
        self.bytes >= budget && self.full_until.is_none() && has_much()
    }

    /// Returns when [`SledState::work`] must next be called, unless a worker wakes the thread earlier.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.full_until.or_else(|| self.changed.front().map(|&(since, _)| since + WRITE_AFTER))
    }

    /// Collects the workers' results, and hands the workers the groups that are due to be written.
    pub(crate) fn work(&mut self, now: Instant) -> Result<(), StorageError> {
        while let Ok(report) = self.reports.try_recv() {
            self.take_report(report)?;
        }
        self.common.damage.get().cloned().map_or(Ok(()), Err)?;
        self.full_until.take_if(|until| *until <= now);
        while let Some(&(since, id)) = self.changed.front() {
            let is_unwritten = self.groups.get(&id).is_some_and(|group| group.recent.since == Some(since));
            let is_crowded = self.bytes > self.bytes_max / 4 && self.due.len() < workers::cores();
            if is_unwritten && now < since + WRITE_AFTER && !is_crowded {
                break;
            }
            self.changed.pop_front();
            if is_unwritten {
                self.make_due(id);
            }
        }
        self.begin_writes()
    }

    /// Schedules all groups for a write that reclaims as much space as is worthwhile on a nearly full disk.
    pub(crate) fn free_space(&mut self) {
        self.full_until = None;
        self.groups.values_mut().for_each(|group| group.is_tight = true);
        self.due = self.groups.iter().filter(|(_, group)| group.is_checked).map(|(&id, _)| id).collect();
    }

    /// Accounts for the changes just added to a group, and schedules their write.
    fn note_changes(&mut self, id: GroupId, bytes_before: usize) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        self.bytes = self.bytes + group.bytes() - bytes_before;
        if group.recent.since.is_none() {
            self.changed.push_back((*group.recent.since.insert(Instant::now()), id));
        }
        if group.recent.bytes >= self.bytes_max / GROUP_SHARE || group.recent.deletions >= GROUP_DELETIONS_MAX
        {
            self.make_due(id);
        }
    }

    fn make_due(&mut self, id: GroupId) {
        if !self.due.contains(&id) {
            self.due.push_back(id);
        }
    }

    fn begin_writes(&mut self) -> Result<(), StorageError> {
        let may_wait = self.bytes <= FULL_BYTES_MAX;
        if may_wait && self.full_until.is_some() {
            return Ok(());
        }
        let mut at = 0;
        while self.writes < workers::cores()
            && let Some(&id) = self.due.get(at)
        {
            let Some(group) = self.groups.get_mut(&id) else { break };
            let is_repeated = group.is_writing();
            let Some(write) = (!group.is_busy).then(|| group.begin_write(&self.common.wake)).flatten() else {
                at += 1;
                continue;
            };
            (group.is_busy, group.is_tight) = (true, false);
            // A retry of a postponed write does not include newer changes. If the group has any, keep it in
            // the write queue, because they may already be due too.
            if !is_repeated || group.recent.since.is_none() {
                self.due.remove(at);
            }
            self.run(id, move || write.run(may_wait))?;
            self.writes += 1;
        }
        Ok(())
    }

    fn run(
        &self,
        id: GroupId,
        work: impl FnOnce() -> Result<StateJobOutcome, StorageError> + Send + 'static,
    ) -> Result<(), StorageError> {
        let reporter = self.reporter.clone();
        let wake = Arc::clone(&self.common.wake);
        MAINTENANCE.run(move || {
            let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
            let done = done.unwrap_or_else(|_| Err(StorageError::of_state("a state worker thread panicked")));
            let _ = reporter.send((id, done));
            wake();
        })
    }

    fn take_report(&mut self, (id, done): Report) -> Result<(), StorageError> {
        let Some(group) = self.groups.get_mut(&id) else { return Ok(()) };
        group.is_busy = false;
        *if group.is_checked { &mut self.writes } else { &mut self.checks } -= 1;
        match done? {
            StateJobOutcome::Checked(applied) => (group.applied, group.is_checked) = (applied, true),
            StateJobOutcome::Written => {
                self.bytes -= group.bytes();
                let written = group.end_write();
                self.bytes += group.bytes();
                if written.len() > GROUP_DELETIONS_MAX {
                    MAINTENANCE.run(move || drop(written))?;
                }
            }
            StateJobOutcome::Postponed => {
                self.full_until = Some(Instant::now() + FULL_PAUSE);
                self.make_due(id);
            }
        }
        Ok(())
    }

    /// Writes all changes, as far as the free disk space allows.
    pub(crate) fn close(mut self) -> Result<(), StorageError> {
        self.full_until = None;
        loop {
            self.work(Instant::now())?;
            while let Some((_, id)) = self.changed.pop_front() {
                self.make_due(id);
            }
            self.begin_writes()?;
            if self.writes == 0 && (self.due.is_empty() || self.full_until.is_some()) {
                return Ok(());
            }
            match self.reports.recv_timeout(VIEW_WAIT_MAX) {
                Ok(report) => self.take_report(report)?,
                Err(_) if self.writes == 0 => return Ok(()),
                Err(_) => {}
            }
        }
    }
}

impl Drop for SledState {
    /// Waits for the workers, which must not touch the files after the state has been reopened.
    fn drop(&mut self) {
        self.common.is_closing.store(true, Ordering::Relaxed);
        (0..self.checks + self.writes).for_each(|_| drop(self.reports.recv()));
        self.databases.iter().for_each(|database| database.close());
    }
}

impl GroupWriteJob {
    /// Writes the group's changes. If `may_wait` is true, the write is postponed when the disk is full,
    /// because sled does not recover from a write that runs out of space.
    fn run(self, may_wait: bool) -> Result<StateJobOutcome, StorageError> {
        let GroupWriteJob { stored, changes, applied, bytes, is_tight } = self;
        let has_room = |bytes: u64| !may_wait || stored.common.space.check().has_room(bytes, is_tight);
        if let Some(applied) = applied {
            if !has_room(bytes as u64) {
                return Ok(StateJobOutcome::Postponed);
            }
            match GroupWritePlan::new(&stored, &changes, &has_room) {
                Err(error) if may_wait && is_refusal(&error.to_string()) => {
                    return Ok(StateJobOutcome::Postponed);
                }
                plan => plan?.carry_out(&applied)?,
            }
        }
        match compact::compact_if_worth(&stored, is_tight) {
            Err(error) if is_refusal(&error.to_string()) && stored.database.check_writable().is_ok() => {
                tracing::warn!(%error, "space could not be reclaimed");
            }
            compacted => compacted?,
        }
        stored.database.shrink_if_worth(is_tight);
        Ok(StateJobOutcome::Written)
    }
}

impl StateStore for SledState {
    type Table = GroupView;

    fn check(&mut self, id: GroupId) -> Result<(), StorageError> {
        if self.groups.contains_key(&id) {
            return Ok(());
        }
        let database = &self.databases[usize::from(id.0 % DATABASES)];
        let mut group = SledGroup::new(StoredGroup::new(id, &self.common, database));
        let files = self.files.remove(&id).unwrap_or_default();
        // Treat a group without stored rows as verified at once, so that its new replica can answer the
        // message that caused its creation.
        if files.is_empty() && database.opens_quickly() {
            database.open()?;
            group.is_checked =
                database.read(|tree| Ok(tree.scan_prefix(id.0.to_be_bytes()).next().is_none()))?;
        }
        if !group.is_checked {
            let stored = Arc::clone(&group.stored);
            self.run(id, move || check::check(&stored, &files).map(StateJobOutcome::Checked))?;
            group.is_busy = true;
            self.checks += 1;
        }
        self.groups.insert(id, group);
        Ok(())
    }

    fn is_checked(&self, group: GroupId) -> bool {
        self.groups.get(&group).is_some_and(|group| group.is_checked)
    }

    fn is_congested(&self, group: GroupId) -> bool {
        self.takes_much_of(group, self.bytes_max)
    }

    fn table(&self, group: GroupId) -> &GroupView {
        self.groups.get(&group).filter(|group| group.is_checked).map_or(&self.empty_view, |group| &group.view)
    }

    fn applied(&self, group: GroupId) -> Result<Option<AppliedRow>, StorageError> {
        Ok(self.groups.get(&group).and_then(|group| group.applied.clone()))
    }

    fn is_verified(&self, group: GroupId) -> bool {
        self.is_checked(group)
    }

    fn commit(&mut self, commits: Vec<GroupCommit>) -> Result<(), StorageError> {
        let rows: usize = commits.iter().map(|commit| commit.batch.changes.len()).sum();
        let mut waiting = BTreeMap::<GroupId, Vec<GroupCommit>>::new();
        for commit in commits {
            if !self.is_checked(commit.group) {
                return Err(StorageError::new(format!("the state of {} was never checked", commit.group)));
            }
            waiting.entry(commit.group).or_default().push(commit);
        }
        let Some((&first, &last)) = waiting.keys().min().zip(waiting.keys().max()) else { return Ok(()) };
        let groups = self.groups.range_mut(first..=last);
        let parts = groups.filter_map(|(&id, group)| Some((id, group, waiting.remove(&id)?))).collect();
        let changed = thread_pool::map(parts, rows / ROWS_PER_OPERATION, |(id, group, commits)| {
            let bytes_before = group.bytes();
            commits.into_iter().for_each(|commit| group.commit(commit));
            (id, bytes_before)
        });
        for (id, bytes_before) in changed {
            self.note_changes(id, bytes_before);
        }
        Ok(())
    }
}
