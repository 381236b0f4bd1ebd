//! Stores the raft logs in raft-engine. All writes of an event loop iteration share one fdatasync, and go
//! into one or more records ([`ahead`]).
//!
//! The last record carries the write's sequence number in a dedicated region, so that a log that has lost its
//! end is detected ([`written`]).
//!
//! raft-engine caches the last block that a thread has read, regardless of which log it came from. A thread
//! that reads one log must therefore never read another.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use eggs_consensus_core::eraftpb::{Entry, HardState};
use eggs_consensus_core::log_loss::{self, End};
use eggs_consensus_core::{GroupId, LogChange, LogState, LogStore, LogWrite, StorageError};
use eggs_daemon::directory::free_and_capacity;
use eggs_proto::StoreId;
use metrics::Counter;
use parking_lot::Mutex;
use raft_engine::internals::LogQueue;
use raft_engine::{Command, Config, Engine, Error, LogBatch, MessageExt, ReadableSize, RecoveryMode};

use crate::cause::{is_full, is_refusal};
use crate::directories::sync_directory;
use crate::error::ConsensusError;
use crate::labels::StoreLabels;
use crate::last_run;
use crate::log_files::disk::LogDisk;
use crate::log_files::written::{LogMark, LogMarkFile};
use crate::panics::catch_panic;

mod ahead;
mod check;
mod disk;
mod parts;
pub(crate) mod records;
pub(crate) mod written;

/// Approximate size limit of the log. On a small file system, the limit is `1 / LIMIT_SHARE` of its capacity
/// instead.
const LIMIT_BYTES: u64 = 256 << 20;
const LIMIT_SHARE: u64 = 32;
/// Number of files that make up a log at its size limit. There are fewer if the last write to each file makes
/// it exceed its target size. Space is reclaimed in whole files.
const FILES: u64 = 8;
/// Key of the raft hard state. This key and the next three are stored in each group's region.
const HARD_STATE: &[u8] = b"hard";
/// Key of the group's initial voters. The value is a list of store ids, 8 bytes each, little-endian.
const FOUNDING: &[u8] = b"founding";
const REMOVED: &[u8] = b"removed";
/// Key of the log position that the replica must reach before it may vote (its floor). The value is a term
/// and an index, 8 bytes each, little-endian.
const FLOOR: &[u8] = b"floor";
/// The raft-engine region that stores the write sequence number. The region belongs to no group: the groups'
/// region ids are far lower.
const WRITES: u64 = 1 << 32;
/// Key in the `WRITES` region. The value is the sequence number of the last write, 8 bytes, little-endian.
const SEQUENCE: &[u8] = b"sequence";

struct RaftEntry;

impl MessageExt for RaftEntry {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

pub(crate) struct LogFiles {
    labels: StoreLabels,
    /// Number of log syncs. The counters are looked up only once, like
    /// [`TurnMetrics`](crate::labels::TurnMetrics).
    fsyncs: Counter,
    logged_bytes: Counter,
    engine: Engine<LogDisk>,
    directory: PathBuf,
    log: PathBuf,
    written: Mutex<LogMarkFile>,
    /// Log files that contain nothing that is still needed ([`check`]).
    stale: Vec<PathBuf>,
    /// Bytes written since the log was opened.
    written_bytes: AtomicU64,
    pub(crate) limit: u64,
    /// Set once a write has failed because the disk is full. No further writes are allowed, because
    /// raft-engine may have started a new file but would continue writing to the previous one.
    full: OnceLock<StorageError>,
}

impl LogFiles {
    /// Opens `DIR/log`. If `can_be_read_back` is true, data that the previous process wrote but did not sync
    /// is known to be intact. Otherwise only the disk is trusted ([`last_run::can_be_read_back`]).
    ///
    /// # Errors
    /// Returns `Damaged` if the log has lost acknowledged data.
    pub(crate) fn open(
        directory: &Path,
        labels: StoreLabels,
        can_be_read_back: bool,
    ) -> Result<Self, ConsensusError> {
        let log = directory.join("log");
        let failed = |error: &dyn std::fmt::Display| {
            ConsensusError::Storage(format!("log in {}: {error}", log.display()))
        };
        // Check the log before anything is truncated as the remains of a torn last write.
        let CheckedLog { stale, end, torn } = check(directory, can_be_read_back)?;
        torn.map_or(Ok(()), check::TornWrite::cut)?;
        let dir = log.to_str().ok_or_else(|| failed(&"the path is not UTF-8"))?;
        let limit =
            LIMIT_BYTES.min(free_and_capacity(directory).map_err(|error| failed(&error))?.1 / LIMIT_SHARE);
        let config = Config {
            dir: dir.to_owned(),
            target_file_size: ReadableSize(limit / FILES),
            // raft-engine counts files, not their actual bytes. So the threshold is low, and the caller of
            // `purge` decides when to purge.
            purge_threshold: ReadableSize(limit / FILES),
            // Tolerate a torn last record, because its write was never acknowledged.
            recovery_mode: RecoveryMode::TolerateTailCorruption,
            recovery_threads: 2,
            // Recycling log files would leave gaps in the file numbers, which could not be distinguished from
            // a lost file.
            enable_log_recycle: false,
            ..Config::default()
        };
        let engine =
            Engine::open_with_file_system(config, Arc::new(LogDisk::new(directory))).map_err(|error| {
                if is_damage(&error) {
                    ConsensusError::Damaged(format!("log in {}: {error}", log.display()))
                } else {
                    failed(&error)
                }
            })?;
        sync_directory(directory).map_err(|error| failed(&error))?;
        let sequence = engine.get(WRITES, SEQUENCE).and_then(|bytes| <[u8; 8]>::try_from(bytes).ok());
        let opened = End { sequence: sequence.map_or(0, u64::from_le_bytes), ..end };
        opened.must_reach(end).map_err(|error| lost(&log, &error))?;
        no_group_is_lost(&log, &engine.raft_groups(), &stale)?;
        let mark = LogMark { end, may_have_gaps: !stale.is_empty() };
        let written = Mutex::new(LogMarkFile::create(directory, mark).map_err(|error| failed(&error))?);
        let directory = directory.to_owned();
        Ok(LogFiles {
            fsyncs: metrics::counter!("eggs_consensus_fsyncs_total", labels.iter()),
            logged_bytes: metrics::counter!("eggs_consensus_log_bytes_total", labels.iter()),
            labels,
            engine,
            directory,
            log,
            written,
            stale,
            written_bytes: AtomicU64::new(0),
            limit,
            full: OnceLock::new(),
        })
    }

    /// Removes obsolete log files that earlier versions left behind. Call this only after everything that is
    /// opened with the log has been found to be consistent with the log.
    pub(crate) fn remove_stale(&self) -> Result<(), StorageError> {
        if self.stale.is_empty() {
            return Ok(());
        }
        // A crash partway through leaves a gap in the file numbers, so the `log.written` file keeps allowing
        // gaps until all obsolete files are deleted.
        let removed = self.stale.iter().try_for_each(|path| match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        });
        removed.map_err(|error| self.io_failed(&error))?;
        sync_directory(&self.log)?;
        let mut written = self.written.lock();
        let mark = LogMark { may_have_gaps: false, ..written.mark() };
        written.save(mark).and_then(|file| file.sync_all()).map_err(|error| self.io_failed(&error))
    }

    /// Blocks all writes until the result is dropped.
    #[cfg(test)]
    pub(crate) fn block_writes(&self) -> impl Sized + '_ {
        self.written.lock()
    }

    /// Bytes written since the log was opened.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Returns the total size of the log files to which raft-engine appends new entries, and the total size
    /// of all log files, including those with rewritten entries.
    pub(crate) fn bytes(&self) -> (u64, u64) {
        fs::read_dir(&self.log).into_iter().flatten().flatten().fold((0, 0), |(appended, all), file| {
            let bytes = file.metadata().map_or(0, |metadata| metadata.len());
            let is_appended = file.file_name().as_encoded_bytes().ends_with(b".raftlog");
            (appended + if is_appended { bytes } else { 0 }, all + bytes)
        })
    }

    /// Reclaims the space of old entries that are no longer needed. If `all` is true, reclaims the space of
    /// all unneeded entries, by rewriting the remaining entries to a new file. This is slow, so it must not
    /// run on the consensus thread.
    pub(crate) fn purge(&self, all: bool) -> Result<(), StorageError> {
        self.ensure_not_full()?;
        if all {
            let (manager, (_, last)) = (self.engine.purge_manager(), self.engine.file_span(LogQueue::Append));
            // The first step of the rewrite starts a new log file. No write may be in progress, because the
            // rewrite would miss its entries.
            let written = self.written.lock();
            self.catch_engine_panic(|| manager.must_rewrite_append_queue(None, Some(1)))?;
            drop(written);
            // Write an empty batch, because the sequence number of the last write must stay in an append
            // file.
            self.write(Vec::new())?;
            self.catch_engine_panic(|| manager.must_rewrite_append_queue(Some(last), None))?;
            self.catch_engine_panic(|| manager.must_rewrite_rewrite_queue())?;
        } else {
            // Ignore the returned list of groups that should be truncated, because the groups for which that
            // is worthwhile have been truncated already. raft-engine rewrites the remaining entries of the
            // other groups once it has reported them nine times.
            self.engine.purge_expired_files().map_err(|error| self.write_failed(error))?;
        }
        // Only this function changes the recorded end of the rewrite files (`end.moved`), so the lock need
        // not be held while the files are read.
        let before = self.written.lock().mark().end.moved;
        let moved = check::moved(&self.log, before).map_err(|error| self.io_failed(&error))?;
        if moved != before {
            let mut written = self.written.lock();
            let mark = written.mark();
            let saved = written.save(LogMark { end: End { moved, ..mark.end }, ..mark });
            drop(written);
            // Sync the `log.written` file, because after a power loss only that file shows whether the
            // rewritten entries are missing. Log writes do not wait for this sync.
            saved.and_then(|file| file.sync_data()).map_err(|error| self.io_failed(&error))?;
        }
        Ok(())
    }

    /// Runs a raft-engine function that panics on failure, and converts a panic into an error.
    fn catch_engine_panic(&self, work: impl FnOnce()) -> Result<(), StorageError> {
        catch_panic(AssertUnwindSafe(work)).map_err(|why| self.write_failed(Error::Other(why.into())))
    }

    /// Fails if an earlier write found the disk full, in which case the log must be reopened.
    pub(crate) fn ensure_not_full(&self) -> Result<(), StorageError> {
        self.full.get().cloned().map_or(Ok(()), Err)
    }

    fn hard(&self, region: u64) -> Result<Option<HardState>, StorageError> {
        self.engine.get_message(region, HARD_STATE).map_err(failed)
    }

    /// Converts a write error, and records the failure so that the next start trusts only the disk.
    fn write_failed(&self, error: Error) -> StorageError {
        last_run::write_failed(&self.directory);
        let error = failed(error);
        if is_full(&error) { self.full.get_or_init(|| error).clone() } else { error }
    }

    fn io_failed(&self, error: &io::Error) -> StorageError {
        last_run::write_failed(&self.directory);
        StorageError::new(format!("log in {}: {error}", self.log.display()))
    }
}

/// The result of checking the files of an intact log.
struct CheckedLog {
    stale: Vec<PathBuf>,
    end: End,
    torn: Option<check::TornWrite>,
}

/// Returns whether the log of a stopped store has lost acknowledged data, so that the store would not start.
/// Reads the whole log without modifying it.
pub fn is_log_damaged(directory: &Path) -> bool {
    matches!(check(directory, true), Err(ConsensusError::Damaged(_)))
}

fn check(directory: &Path, can_be_read_back: bool) -> Result<CheckedLog, ConsensusError> {
    let log = directory.join("log");
    let failed = |error: io::Error| ConsensusError::Storage(format!("log in {}: {error}", log.display()));
    let before = LogMarkFile::load(directory).map_err(failed)?;
    let stale = check::stale_files(&log, before.is_none_or(|mark| mark.may_have_gaps))?;
    if !can_be_read_back {
        disk::forget_cached(&log).map_err(failed)?;
    }
    let (end, torn) = check::verify(directory, &stale).inspect_err(|error| {
        // After a read error, the next start must not trust the page cache.
        if matches!(error, ConsensusError::Storage(why) if !is_refusal(why)) {
            last_run::write_failed(directory);
        }
    })?;
    if let Some(before) = before {
        end.must_reach(before.end).map_err(|error| lost(&log, &error))?;
    }
    Ok(CheckedLog { stale, end, torn })
}

fn lost(log: &Path, error: &StorageError) -> ConsensusError {
    ConsensusError::Damaged(format!("log in {}: {error}", log.display()))
}

/// Fails with `Damaged` if the obsolete (`stale`) log files mention a raft-engine region that is missing from
/// the rest of the log.
fn no_group_is_lost(log: &Path, regions: &[u64], stale: &[PathBuf]) -> Result<(), ConsensusError> {
    match log_loss::lost_group(check::regions(stale), regions) {
        None => Ok(()),
        Some(region) => {
            let what =
                group(region).map_or_else(|| "the number of the last write".to_owned(), |id| id.to_string());
            Err(ConsensusError::Damaged(format!(
                "log in {}: all of {what} is lost: a file is missing",
                log.display()
            )))
        }
    }
}

/// Returns the raft-engine region of a group. Region 0 is reserved by raft-engine.
fn region(group: GroupId) -> u64 {
    u64::from(group.0) + 1
}

fn group(region: u64) -> Option<GroupId> {
    u16::try_from(region.checked_sub(1)?).ok().map(GroupId)
}

fn failed(error: Error) -> StorageError {
    let what = format!("log: {error}");
    if is_damage(&error) { StorageError::damaged(what) } else { StorageError::new(what) }
}

fn is_damage(error: &Error) -> bool {
    matches!(error, Error::Corruption(_) | Error::Codec(_) | Error::Protobuf(_))
}

fn encode_founding(founding: &[StoreId]) -> Vec<u8> {
    founding.iter().flat_map(|store| store.0.to_le_bytes()).collect()
}

fn encode_floor((term, index): (u64, u64)) -> Vec<u8> {
    [term.to_le_bytes(), index.to_le_bytes()].concat()
}

fn decode_floor(bytes: &[u8]) -> Result<(u64, u64), StorageError> {
    let number = |at: usize| bytes.get(at..at + 8)?.try_into().ok().map(u64::from_le_bytes);
    let floor = number(0).zip(number(8)).filter(|_| bytes.len() == 16);
    floor.ok_or_else(|| StorageError::damaged("a group's log start position is not 16 bytes long"))
}

fn decode_founding(bytes: &[u8]) -> Result<Vec<StoreId>, StorageError> {
    let (ids, rest) = bytes.as_chunks::<8>();
    if !rest.is_empty() {
        return Err(StorageError::new("log: the initial voters are not valid ids"));
    }
    Ok(ids.iter().map(|&id| StoreId(u64::from_le_bytes(id))).collect())
}

impl LogStore for LogFiles {
    fn groups(&self) -> Result<Vec<GroupId>, StorageError> {
        let regions = self.engine.raft_groups().into_iter();
        let mut groups: Vec<GroupId> = regions.filter_map(group).collect();
        groups.sort_unstable();
        Ok(groups)
    }

    fn load(&self, group: GroupId) -> Result<Option<LogState>, StorageError> {
        let region = region(group);
        let hard = self.hard(region)?;
        let founding = self.engine.get(region, FOUNDING);
        let removed = self.engine.get(region, REMOVED).is_some();
        let first = self.engine.first_index(region);
        if hard.is_none() && founding.is_none() && !removed && first.is_none() {
            return Ok(None);
        }
        // The first record of every group has a hard state.
        let hard =
            hard.ok_or_else(|| StorageError::damaged("the group's voting state is missing from the log"))?;
        Ok(Some(LogState {
            hard,
            first: first.unwrap_or(1),
            last: self.engine.last_index(region).unwrap_or(0),
            founding: founding.as_deref().map(decode_founding).transpose()?.unwrap_or_default(),
            removed,
            floor: self
                .engine
                .get(region, FLOOR)
                .as_deref()
                .map(decode_floor)
                .transpose()?
                .unwrap_or_default(),
        }))
    }

    fn entries(
        &self,
        group: GroupId,
        low: u64,
        high: u64,
        max_bytes: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        let max = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        let read = || {
            let mut entries = Vec::new();
            let region = region(group);
            self.engine.fetch_entries_to::<RaftEntry>(region, low, high, Some(max), &mut entries)?;
            Ok(entries)
        };
        let entries = match read() {
            // Retry once: raft-engine first looks up where the entries are and then reads them, and a purge
            // may have moved them and removed their file in between.
            Err(Error::Corruption(_)) => read(),
            entries => entries,
        };
        entries.map_err(|error| {
            // Log the error here, because raft requested these entries and may abort the process with a
            // message that hides it.
            tracing::error!(host = self.labels.kind, %group, low, high, %error, "entries of the log cannot be read");
            failed(error)
        })
    }

    fn many_entries(
        &self,
        group: GroupId,
        low: u64,
        high: u64,
        max_bytes: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        parts::entries(self, group, low, high, max_bytes)
    }

    fn write(&self, mut writes: Vec<LogWrite>) -> Result<(), StorageError> {
        // Hold the lock while writing all records, because `purge` uses it to wait for them.
        let mut written = self.written.lock();
        self.ensure_not_full()?;
        let ahead = self.write_ahead(&mut writes)?;
        let mut batch = LogBatch::with_capacity(2 * writes.len() + 1);
        // The latest hard state in this batch for each region, for groups that occur more than once.
        let mut hards: BTreeMap<u64, HardState> = BTreeMap::new();
        for write in writes {
            let region = region(write.group);
            let mut hard = write.hard;
            if let Some(change) = write.change {
                if hard.is_none() {
                    let before = hards.get(&region).cloned();
                    hard = Some(
                        before.map_or_else(|| self.hard(region), |hard| Ok(Some(hard)))?.unwrap_or_default(),
                    );
                }
                // `Clean` clears the whole region, but does not affect later items in the batch.
                batch.add_command(region, Command::Clean);
                match change {
                    LogChange::Found(founding) => {
                        batch.put(region, FOUNDING.to_vec(), encode_founding(&founding)).map_err(failed)?;
                    }
                    LogChange::Restart { floor } => {
                        batch.put(region, FLOOR.to_vec(), encode_floor(floor)).map_err(failed)?;
                    }
                    LogChange::Remove { floor } => {
                        batch.put(region, FLOOR.to_vec(), encode_floor(floor)).map_err(failed)?;
                        batch.put(region, REMOVED.to_vec(), vec![1]).map_err(failed)?;
                    }
                }
            }
            if let Some(hard) = hard {
                batch.put_message(region, HARD_STATE.to_vec(), &hard).map_err(failed)?;
                hards.insert(region, hard);
            }
            if !write.entries.is_empty() {
                batch.add_entries::<RaftEntry>(region, &write.entries).map_err(failed)?;
            }
        }
        let mut mark = written.mark();
        mark.end.sequence += 1;
        let sequence = mark.end.sequence.to_le_bytes().to_vec();
        batch.put(WRITES, SEQUENCE.to_vec(), sequence).map_err(failed)?;
        let bytes =
            ahead + self.engine.write(&mut batch, true).map_err(|error| self.write_failed(error))? as u64;
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.fsyncs.increment(1);
        self.logged_bytes.increment(bytes);
        written.save(mark).map(drop).map_err(|error| self.io_failed(&error))
    }

    fn truncate(&self, group: GroupId, first: u64) -> Result<(), StorageError> {
        let _written = self.written.lock();
        self.ensure_not_full()?;
        // Avoid `compact_to`, which hides errors.
        let mut batch = LogBatch::default();
        if self.engine.first_index(region(group)).is_some() {
            batch.add_command(region(group), Command::Compact { index: first });
        }
        self.engine.write(&mut batch, false).map(drop).map_err(|error| self.write_failed(error))
    }
}

#[cfg(test)]
mod tests;
