//! In-memory implementations of the log, state and snapshot stores, for the simulation and tests. Each can
//! simulate the effects of a crash.

mod log_files;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use eggs_machine::hash::StateHash;
use eggs_machine::{MemoryTable, Row, Table};
use eggs_proto::StoreId;
use parking_lot::Mutex;
use raft::eraftpb::{Entry, HardState};

use crate::storage::{
    AppliedRow, GroupCommit, GroupId, LogChange, LogState, LogStore, LogWrite, Piece, SnapshotMeta,
    SnapshotStore, StateStore, StorageError,
};
use crate::taking::Taking;

pub use self::log_files::MemoryLogFiles;

/// Rows in one page of a snapshot.
const PAGE_ROWS: usize = 64;
/// Number of rows deleted per step. Kept small, so that even small states take several steps.
const DELETIONS_PER_STEP: usize = 8;

/// An in-memory log. Every write is immediately durable, unless [`MemoryLog::skip_sync`] was called.
#[derive(Debug, Default)]
pub struct MemoryLog {
    inner: Mutex<MemoryLogInner>,
}

#[derive(Debug, Default, Clone)]
struct MemoryLogInner {
    groups: BTreeMap<GroupId, GroupEntries>,
    files: MemoryLogFiles,
    /// The contents that would survive a crash, or `None` if everything is durable.
    durable: Option<BTreeMap<GroupId, GroupEntries>>,
    skip_sync: bool,
    forget_votes: bool,
    fail_next: Option<(String, FailedWriteEffect)>,
    full: bool,
    syncs: u64,
}

/// How much of a failed write ends up in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FailedWriteEffect {
    Nothing,
    Appended,
    All,
}

#[derive(Debug, Default, Clone)]
struct GroupEntries {
    hard: HardState,
    first: u64,
    entries: BTreeMap<u64, MemoryLogRecord>,
    founding: Vec<StoreId>,
    removed: bool,
    floor: (u64, u64),
    /// The number of the file that contains the group's last write. The votes are considered to be stored in
    /// that file.
    file: u64,
}

/// An entry as it would be stored on disk.
#[derive(Debug, Clone)]
struct MemoryLogRecord {
    entry: Entry,
    /// Whether the record's checksum would match.
    is_whole: bool,
    file: u64,
}

impl MemoryLog {
    /// Injects a bug: later writes appear durable but are not.
    pub fn skip_sync(&self) {
        self.inner.lock().skip_sync = true;
    }

    /// Makes everything that was written so far durable.
    pub fn sync_now(&self) {
        let mut inner = self.inner.lock();
        if inner.durable.is_some() {
            inner.durable = Some(inner.groups.clone());
        }
    }

    /// Injects a bug: later votes are not written.
    pub fn forget_votes(&self) {
        self.inner.lock().forget_votes = true;
    }

    /// Makes the next write fail without writing anything.
    pub fn fail_next(&self, why: &str) {
        self.inner.lock().fail_next = Some((why.to_owned(), FailedWriteEffect::Nothing));
    }

    /// Makes the next write report a failure even though all of it is written.
    pub fn fail_after_next(&self, why: &str) {
        self.inner.lock().fail_next = Some((why.to_owned(), FailedWriteEffect::All));
    }

    /// Makes the next write fail partway: only the entries of groups whose write
    /// [only appends](LogWrite::only_appends) to their log are written.
    pub fn fail_within_next(&self, why: &str) {
        self.inner.lock().fail_next = Some((why.to_owned(), FailedWriteEffect::Appended));
    }

    /// Sets whether every write fails for lack of space.
    pub fn set_full(&self, full: bool) {
        self.inner.lock().full = full;
    }

    /// Returns the groups that have entries.
    pub fn groups_with_entries(&self) -> Vec<GroupId> {
        let inner = self.inner.lock();
        inner.groups.iter().filter(|(_, log)| !log.entries.is_empty()).map(|(&group, _)| group).collect()
    }

    /// Returns the first and last index of a group's entries, and the term of the last entry. Does not check
    /// for damage.
    pub fn ends(&self, group: GroupId) -> Option<(u64, u64, u64)> {
        let inner = self.inner.lock();
        let entries = &inner.groups.get(&group)?.entries;
        let (first, (last, record)) = (entries.first_key_value()?, entries.last_key_value()?);
        Some((*first.0, *last, record.entry.term))
    }

    /// Flips a bit of the entry that is `from_end` places before a group's last. Returns false if there is no
    /// such entry, or it has no data.
    pub fn flip(&self, group: GroupId, from_end: usize, bit: usize) -> bool {
        let mut inner = self.inner.lock();
        let Some(log) = inner.groups.get_mut(&group) else { return false };
        let Some(record) = log.entries.values_mut().rev().nth(from_end) else { return false };
        let mut data = record.entry.data.to_vec();
        let Some(length) = (!data.is_empty()).then_some(data.len()) else { return false };
        data[bit / 8 % length] ^= 1 << (bit % 8);
        record.entry.data = data.into();
        record.is_whole = false;
        true
    }

    /// Injects a bug: truncates every group's log before its first damaged entry, as if the rest had never
    /// been written.
    pub fn cut_damaged(&self) {
        for log in self.inner.lock().groups.values_mut() {
            let damaged = log.entries.iter().find(|(_, record)| !record.is_whole).map(|(&index, _)| index);
            if let Some(index) = damaged {
                log.entries.split_off(&index);
                log.first = log.entries.keys().next().copied().unwrap_or(index);
                log.hard.commit = log.hard.commit.min(index - 1);
            }
        }
    }

    /// Returns the simulated files that contain the log.
    pub fn files(&self) -> MemoryLogFiles {
        self.inner.lock().files.clone()
    }

    /// Replaces the log's files. Data that was only in files that no longer exist is lost.
    pub fn set_files(&self, files: MemoryLogFiles) {
        let mut inner = self.inner.lock();
        inner.groups.retain(|_, log| {
            log.entries.retain(|_, record| files.has(record.file));
            let has_votes = files.has(log.file);
            if !has_votes {
                log.hard = HardState::default();
            }
            has_votes || !log.entries.is_empty()
        });
        inner.files = files;
    }

    /// Returns a copy of the log as it would be after a crash.
    #[must_use]
    pub fn crashed(&self) -> MemoryLog {
        let mut inner = self.inner.lock().clone();
        if let Some(durable) = inner.durable.take() {
            inner.groups = durable;
        }
        inner.fail_next = None;
        inner.full = false;
        MemoryLog { inner: Mutex::new(inner) }
    }

    /// Returns the number of fsyncs so far.
    pub fn syncs(&self) -> u64 {
        self.inner.lock().syncs
    }
}

impl LogStore for MemoryLog {
    fn groups(&self) -> Result<Vec<GroupId>, StorageError> {
        Ok(self.inner.lock().groups.keys().copied().collect())
    }

    fn load(&self, group: GroupId) -> Result<Option<LogState>, StorageError> {
        let inner = self.inner.lock();
        let Some(log) = inner.groups.get(&group) else { return Ok(None) };
        if let Some((index, _)) = log.entries.iter().find(|(_, record)| !record.is_whole) {
            return Err(damaged(*index));
        }
        Ok(Some(LogState {
            hard: log.hard.clone(),
            founding: log.founding.clone(),
            removed: log.removed,
            floor: log.floor,
            first: log.entries.keys().next().copied().unwrap_or(log.first.max(1)),
            last: log.entries.keys().next_back().copied().unwrap_or(log.first.saturating_sub(1)),
        }))
    }

    fn entries(
        &self,
        group: GroupId,
        low: u64,
        high: u64,
        max_bytes: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        let inner = self.inner.lock();
        let log = inner.groups.get(&group).ok_or_else(|| StorageError::new("no such log".to_owned()))?;
        let mut bytes = 0;
        let mut found = Vec::new();
        for index in low..high {
            let record =
                log.entries.get(&index).ok_or_else(|| StorageError::new(format!("no entry {index}")))?;
            if !record.is_whole {
                return Err(damaged(index));
            }
            let entry = &record.entry;
            bytes += entry.data.len() as u64;
            if !found.is_empty() && bytes > max_bytes {
                break;
            }
            found.push(entry.clone());
        }
        Ok(found)
    }

    fn write(&self, mut writes: Vec<LogWrite>) -> Result<(), StorageError> {
        let mut inner = self.inner.lock();
        let failure = inner.fail_next.take();
        match &failure {
            Some((why, FailedWriteEffect::Nothing)) => return Err(StorageError::new(why.clone())),
            Some((_, FailedWriteEffect::Appended)) => writes.retain_mut(|write| {
                write.hard = None;
                inner.groups.get(&write.group).is_some_and(|log| {
                    write.only_appends(log.entries.keys().next_back().copied().unwrap_or(0), log.hard.term)
                })
            }),
            Some((_, FailedWriteEffect::All)) | None => {}
        }
        if inner.full {
            return Err(StorageError::new("no space left on device"));
        }
        if inner.skip_sync && inner.durable.is_none() {
            inner.durable = Some(inner.groups.clone());
        }
        inner.syncs += 1;
        let forget_votes = inner.forget_votes;
        let file = inner.files.add(writes.iter().map(|write| write.group));
        for write in writes {
            let log = inner.groups.entry(write.group).or_default();
            match write.change {
                None => {}
                Some(LogChange::Found(founding)) => {
                    *log = GroupEntries { founding, hard: log.hard.clone(), ..GroupEntries::default() };
                }
                Some(LogChange::Restart { floor }) => {
                    *log = GroupEntries { hard: log.hard.clone(), floor, ..GroupEntries::default() };
                }
                Some(LogChange::Remove { floor }) => {
                    let hard = log.hard.clone();
                    *log = GroupEntries { hard, floor, removed: true, ..GroupEntries::default() };
                }
            }
            if let Some(hard) = write.hard {
                log.hard = hard;
                if forget_votes {
                    log.hard.vote = 0;
                }
            }
            if let Some(first) = write.entries.first() {
                log.entries.split_off(&first.index);
                let record = |entry: Entry| (entry.index, MemoryLogRecord { entry, is_whole: true, file });
                log.entries.extend(write.entries.into_iter().map(record));
            }
            log.file = file;
        }
        failure.map_or(Ok(()), |(why, _)| Err(StorageError::new(why)))
    }

    fn truncate(&self, group: GroupId, first: u64) -> Result<(), StorageError> {
        let mut inner = self.inner.lock();
        if let Some(log) = inner.groups.get_mut(&group) {
            log.entries = log.entries.split_off(&first);
            log.first = first;
        }
        Ok(())
    }
}

fn damaged(index: u64) -> StorageError {
    StorageError::new(format!("entry {index} differs from what was written: the log is damaged"))
}

/// An in-memory state store. It survives a crash unchanged. To simulate the earlier state that sled may leave
/// behind, a test restores a clone.
#[derive(Debug, Clone, Default)]
pub struct MemoryState {
    groups: BTreeMap<GroupId, (MemoryTable, AppliedRow)>,
    empty: MemoryTable,
    closed: bool,
    /// Number of rows changed by commits with applied index 0, that is, while a state is removed or replaced.
    restored_rows: usize,
    deletes_at_once: bool,
    /// The progress of simulated slow verifications of the groups' states, or `None` if verifications
    /// complete immediately.
    checks: Option<Checks>,
}

#[derive(Debug, Clone, Default)]
struct Checks {
    running: VecDeque<GroupId>,
    ended: BTreeSet<GroupId>,
}

impl MemoryState {
    /// Maximum number of rows that one event loop iteration may delete or store for states that are being
    /// removed or replaced (CO-14).
    pub const RESTORED_ROWS_MAX: usize = PAGE_ROWS + DELETIONS_PER_STEP;

    /// Returns the number of rows deleted or stored for removed or replaced states since the last call.
    pub fn take_restored_rows(&mut self) -> usize {
        std::mem::take(&mut self.restored_rows)
    }

    /// Injects a bug: all rows of a group are deleted in a single step.
    pub fn delete_at_once(&mut self) {
        self.deletes_at_once = true;
    }

    /// Forgets all verifications (checks) of the groups' states. If `are_slow` is true, each later
    /// verification keeps running until [`MemoryState::end_check`] completes it.
    pub fn reset_checks(&mut self, are_slow: bool) {
        self.checks = are_slow.then(Checks::default);
    }

    pub fn is_checking(&self) -> bool {
        self.checks.as_ref().is_some_and(|checks| !checks.running.is_empty())
    }

    /// Completes the oldest running verification of a group's state.
    pub fn end_check(&mut self) {
        if let Some(checks) = &mut self.checks {
            checks.ended.extend(checks.running.pop_front());
        }
    }

    /// Marks the state as already verified against its hashes by the store, so that the host does not verify
    /// it.
    #[must_use]
    pub fn closed(mut self) -> Self {
        self.closed = true;
        self
    }

    /// Marks the state as left by a crash, so that it must be verified.
    #[must_use]
    pub fn crashed(mut self) -> Self {
        self.closed = false;
        self
    }

    /// Injects a bug: lowers the applied index of every group by up to `entries`, without reverting the rows.
    pub fn rewind(&mut self, entries: u64) {
        for (_, applied) in self.groups.values_mut() {
            applied.index -= entries.min(applied.index.saturating_sub(1));
        }
    }

    /// Damages a row of a group, for tests of the verification.
    pub fn damage(&mut self, group: GroupId) {
        if let Some((table, _)) = self.groups.get_mut(&group) {
            let first = table.iter().next().map(|(key, _)| key.clone());
            if let Some(key) = first {
                let changes = vec![(key, Some(bytes::Bytes::from_static(b"damage")))];
                table.apply(eggs_machine::Batch { changes });
            }
        }
    }
}

impl StateStore for MemoryState {
    type Table = MemoryTable;

    fn check(&mut self, group: GroupId) -> Result<(), StorageError> {
        if let Some(checks) = &mut self.checks
            && !checks.ended.contains(&group)
            && !checks.running.contains(&group)
        {
            checks.running.push_back(group);
        }
        Ok(())
    }

    fn is_checked(&self, group: GroupId) -> bool {
        self.checks.as_ref().is_none_or(|checks| checks.ended.contains(&group))
    }

    fn table(&self, group: GroupId) -> &MemoryTable {
        self.groups.get(&group).map_or(&self.empty, |(table, _)| table)
    }

    fn applied(&self, group: GroupId) -> Result<Option<AppliedRow>, StorageError> {
        Ok(self.groups.get(&group).map(|(_, applied)| applied.clone()))
    }

    fn is_verified(&self, _group: GroupId) -> bool {
        self.closed
    }

    fn commit(&mut self, commits: Vec<GroupCommit>) -> Result<(), StorageError> {
        for commit in commits {
            if commit.applied.index == 0 {
                self.restored_rows += commit.batch.changes.len();
            }
            let (table, applied) = self.groups.entry(commit.group).or_default();
            table.apply(commit.batch);
            *applied = commit.applied;
        }
        Ok(())
    }

    fn deletions_per_step(&self) -> usize {
        if self.deletes_at_once { usize::MAX } else { DELETIONS_PER_STEP }
    }
}

/// Maximum number of concurrent snapshots. Kept small, so that some snapshots have to wait.
const TAKING_MAX: usize = 3;

/// An in-memory snapshot store. Each call to `taken` reads one page of the oldest snapshot in progress.
#[derive(Debug, Default)]
pub struct MemorySnapshots {
    sealed: BTreeMap<GroupId, (SnapshotMeta, Vec<Row>)>,
    taking: VecDeque<(Taking, Vec<Row>)>,
    given_up: Vec<GroupId>,
    incoming: BTreeMap<GroupId, ((u64, u64), Vec<u8>)>,
    fail_next: Option<String>,
    full: bool,
    left_out: Option<Vec<u8>>,
}

impl MemorySnapshots {
    /// Sets whether writes fail for lack of space.
    pub fn set_full(&mut self, full: bool) {
        self.full = full;
    }

    /// Injects a bug: omits rows with this prefix from every snapshot, and gives the snapshot the hash of the
    /// remaining rows.
    pub fn leave_out(&mut self, prefix: &[u8]) {
        self.left_out = Some(prefix.to_vec());
    }

    fn ensure_not_full(&self) -> Result<(), StorageError> {
        if self.full { Err(StorageError::new("no space left on device")) } else { Ok(()) }
    }

    fn forget(&mut self, group: GroupId) {
        self.taking.retain(|(taking, _)| taking.group() != group);
        self.given_up.retain(|&of| of != group);
    }

    /// Reads one page of the oldest snapshot in progress, and stores the snapshot if it is now complete.
    fn step(&mut self) -> Result<Option<SnapshotMeta>, StorageError> {
        let Some((mut taking, mut rows)) = self.taking.pop_front() else { return Ok(None) };
        rows.extend(taking.next_page()?);
        let Some(mut meta) = taking.whole().cloned() else {
            self.ensure_not_full()?;
            self.taking.push_front((taking, rows));
            return Ok(None);
        };
        if let Some(prefix) = &self.left_out {
            rows.retain(|(key, _)| !key.starts_with(prefix));
            meta.hash = hash_of(&rows);
        }
        // Keep a newer snapshot that was installed in the meantime, like the file-based store does.
        if self.sealed.get(&taking.group()).is_some_and(|(there, _)| there.index > meta.index) {
            return Err(StorageError::new("a snapshot arrived after a newer one"));
        }
        self.sealed.insert(taking.group(), (meta.clone(), rows));
        Ok(Some(meta))
    }

    /// Makes the next attempt to start a snapshot fail.
    pub fn fail_next(&mut self, why: &str) {
        self.fail_next = Some(why.to_owned());
    }

    /// Returns the snapshots as they would be after a crash.
    #[must_use]
    pub fn crashed(mut self) -> Self {
        self.taking.clear();
        self.given_up.clear();
        self.incoming.clear();
        self.full = false;
        self
    }
}

fn hash_of(rows: &[Row]) -> StateHash {
    rows.iter().fold(StateHash::default(), |mut hash, (key, value)| {
        hash.insert(key, value);
        hash
    })
}

/// Serializes a snapshot as the index, term, hash and membership in `meta` (the applied row), then
/// `meta.bytes` (u64), and then all keys and values. Each item is preceded by its length (u32).
fn stored(meta: &SnapshotMeta, rows: &[Row]) -> Vec<u8> {
    let SnapshotMeta { index, term, hash, bytes, membership } = meta.clone();
    let applied = AppliedRow { index, term, hash, membership }.to_bytes();
    let count = bytes.to_le_bytes();
    let parts = [&applied[..], &count[..]].into_iter().chain(rows.iter().flat_map(|(k, v)| [&k[..], &v[..]]));
    let mut stored = Vec::new();
    for part in parts {
        stored.extend_from_slice(&(part.len() as u32).to_le_bytes());
        stored.extend_from_slice(part);
    }
    stored
}

fn read_stored(stored: &[u8]) -> Option<(SnapshotMeta, Vec<Row>)> {
    let mut parts = Vec::new();
    let mut rest = stored;
    while !rest.is_empty() {
        let (length, after) = rest.split_first_chunk::<4>()?;
        let (part, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        parts.push(bytes::Bytes::copy_from_slice(part));
        rest = after;
    }
    let mut parts = parts.into_iter();
    let AppliedRow { index, term, hash, membership } = AppliedRow::from_bytes(&parts.next()?)?;
    let bytes = u64::from_le_bytes(parts.next()?[..].try_into().ok()?);
    let mut rows = Vec::new();
    while let Some(key) = parts.next() {
        rows.push((key, parts.next()?));
    }
    Some((SnapshotMeta { index, term, hash, bytes, membership }, rows))
}

impl SnapshotStore for MemorySnapshots {
    fn latest(&self, group: GroupId) -> Result<Option<SnapshotMeta>, StorageError> {
        Ok(self.sealed.get(&group).map(|(meta, _)| meta.clone()))
    }

    fn page(&self, group: GroupId, at: u64) -> Result<(Vec<Row>, Option<u64>), StorageError> {
        let (_, rows) = self.sealed.get(&group).ok_or_else(|| StorageError::new("no snapshot".to_owned()))?;
        let from = usize::try_from(at).unwrap_or(usize::MAX).min(rows.len());
        let to = rows.len().min(from + PAGE_ROWS);
        Ok((rows[from..to].to_vec(), (to < rows.len()).then_some(to as u64)))
    }

    fn takes_more(&self) -> bool {
        self.taking.len() < TAKING_MAX
    }

    fn take(&mut self, taking: Taking, _freeing_bytes: u64) -> Result<(), StorageError> {
        if let Some(why) = self.fail_next.take() {
            return Err(StorageError::new(why));
        }
        self.ensure_not_full()?;
        self.forget(taking.group());
        self.taking.push_back((taking, Vec::new()));
        Ok(())
    }

    fn give_up(&mut self, group: GroupId) {
        if self.taking.iter().any(|(taking, _)| taking.group() == group) {
            self.forget(group);
            self.given_up.push(group);
        }
    }

    fn taken(&mut self) -> Vec<(GroupId, Result<SnapshotMeta, StorageError>)> {
        let failed = |group| (group, Err(StorageError::new("the snapshot was cancelled")));
        let mut taken: Vec<_> = self.given_up.drain(..).map(failed).collect();
        let first = self.taking.front().map(|(taking, _)| taking.group());
        taken.extend(first.zip(self.step().transpose()));
        taken
    }

    fn piece(
        &self,
        group: GroupId,
        at: (u64, u64),
        offset: u64,
        max: usize,
    ) -> Result<Option<Piece>, StorageError> {
        let Some((meta, rows)) = self.sealed.get(&group).filter(|(meta, _)| (meta.index, meta.term) == at)
        else {
            return Ok(None);
        };
        let stored = stored(meta, rows);
        let from = usize::try_from(offset).unwrap_or(usize::MAX).min(stored.len());
        let to = stored.len().min(from.saturating_add(max));
        let bytes = bytes::Bytes::copy_from_slice(&stored[from..to]);
        Ok(Some(Piece { bytes, total: stored.len() as u64 }))
    }

    fn received(&self, group: GroupId, at: (u64, u64)) -> Result<u64, StorageError> {
        let incoming = self.incoming.get(&group).filter(|(of, _)| *of == at);
        Ok(incoming.map_or(0, |(_, bytes)| bytes.len() as u64))
    }

    fn receive(
        &mut self,
        group: GroupId,
        at: (u64, u64),
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), StorageError> {
        self.ensure_not_full()?;
        if offset == 0 {
            self.incoming.insert(group, (at, Vec::new()));
        }
        match self.incoming.get_mut(&group) {
            Some((of, kept)) if *of == at && kept.len() as u64 == offset => {
                kept.extend_from_slice(bytes);
                Ok(())
            }
            _ => Err(StorageError::of_state("a snapshot piece arrived out of order")),
        }
    }

    fn install(&mut self, group: GroupId, at: (u64, u64)) -> Result<Option<SnapshotMeta>, StorageError> {
        let received = self.incoming.remove(&group).filter(|(of, _)| *of == at);
        let read = received.and_then(|(_, bytes)| read_stored(&bytes));
        let whole = |(meta, rows): &(SnapshotMeta, Vec<Row>)| {
            (meta.index, meta.term) == at && meta.hash == hash_of(rows)
        };
        let Some((meta, rows)) = read.filter(whole) else {
            return Err(StorageError::of_state("the received data does not match the snapshot"));
        };
        self.sealed.insert(group, (meta.clone(), rows));
        Ok(Some(meta))
    }

    fn remove(&mut self, group: GroupId) -> Result<(), StorageError> {
        self.forget(group);
        self.sealed.remove(&group);
        self.incoming.remove(&group);
        Ok(())
    }
}

/// Returns all rows of a table.
pub fn rows(table: &impl Table) -> Vec<Row> {
    table.page(&[], &[], usize::MAX).unwrap_or_default()
}
