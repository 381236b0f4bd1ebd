//! Checks that a log is intact before raft-engine opens it.
//!
//! raft-engine truncates its newest files at the first invalid byte, and verifies entries only when they are
//! read. So every file is first read completely here ([`verify`]), and a log that has lost data is left
//! untouched.
//!
//! raft-engine also opens a log from which a file is missing, and ignores every file before the gap.
//! [`log_loss`] decides whether such a gap means that data was lost. A log written by an earlier version may
//! have harmless gaps, in which case its mark records this
//! ([`LogMark::may_have_gaps`](crate::log_files::written::LogMark)) or is missing. The files before the last
//! gap are removed once the log has been opened and found intact. From then on, any gap in that log counts as
//! data loss too.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use eggs_consensus_core::log_loss::{self, End};
use raft_engine::Engine;

use crate::error::ConsensusError;
use crate::last_run;
use crate::log_files::records::{self, Header};

/// File extensions of raft-engine's append files, and of the files to which it rewrites old entries.
const APPENDED: &str = "raftlog";
const MOVED: &str = "rewrite";

/// Returns the log files that raft-engine will ignore because they precede a gap in the file numbers.
///
/// # Errors
/// Returns `Damaged` if a file is missing.
pub(crate) fn stale_files(log: &Path, may_have_gaps: bool) -> Result<Vec<PathBuf>, ConsensusError> {
    let mut stale = Vec::new();
    for kind in [APPENDED, MOVED] {
        let files = files(log, kind)?;
        let numbers: Vec<u64> = files.iter().map(|(number, _)| *number).collect();
        // The files that hold rewritten entries were never recycled, so a gap in their numbers is never
        // harmless.
        let count = log_loss::stale_files(&numbers, may_have_gaps && kind == APPENDED)
            .map_err(|error| ConsensusError::Damaged(format!("{}/*.{kind}: {error}", log.display())))?;
        stale.extend(files.into_iter().take(count).map(|(_, path)| path));
    }
    Ok(stale)
}

/// Returns the raft-engine regions that `files` mention, as far as the files can be read.
pub(crate) fn regions(files: &[PathBuf]) -> BTreeSet<u64> {
    let readable = files.iter().filter_map(|path| Engine::dump(path).ok());
    readable.flat_map(|items| items.map_while(Result::ok)).map(|item| item.raft_group_id).collect()
}

/// The remains of a write that was torn by a crash, after the intact records of the newest file.
pub(crate) struct TornWrite {
    path: PathBuf,
    at: u64,
}

impl TornWrite {
    /// Truncates the file at the torn write. raft-engine verifies only the entries of the last record, so it
    /// would keep a torn record that is followed by intact ones. The next write makes the truncation durable.
    pub(crate) fn cut(self) -> Result<(), ConsensusError> {
        let file = File::options().write(true).open(&self.path);
        file.and_then(|file| file.set_len(self.at)).map_err(|error| io_failed(&self.path, &error))
    }
}

/// Reads and syncs every file in `DIR/log` except the `stale` ones, so that data that a killed process wrote
/// but did not sync counts as written from now on. Returns where the log ends, and the torn write that
/// follows the end, if any.
pub(crate) fn verify(
    directory: &Path,
    stale: &[PathBuf],
) -> Result<(End, Option<TornWrite>), ConsensusError> {
    let log = &directory.join("log");
    let mut end = End::default();
    let mut torn = None;
    for kind in [MOVED, APPENDED] {
        let files = files(log, kind)?;
        let newest = files.last().map(|(number, _)| *number);
        for (number, path) in files.into_iter().filter(|(_, path)| !stale.contains(path)) {
            let failed = |error| io_failed(&path, &error);
            let bytes = fs::read(&path).map_err(failed)?;
            let file = File::open(&path).map_err(failed)?;
            // After a failed sync, the next start must not trust the page cache.
            file.sync_data().inspect_err(|_| last_run::write_failed(directory)).map_err(failed)?;
            let header = Header::of(&bytes, number);
            let begin = header.map_or(0, |header| header.bytes);
            let found = header.map(|header| records::whole(&bytes[begin..], header)).unwrap_or_default();
            let whole = begin + found.end;
            if whole < bytes.len() && Some(number) != newest {
                return Err(damaged(&path, whole));
            }
            end.sequence = end.sequence.max(found.sequence.unwrap_or(0));
            if kind == MOVED {
                end.moved = (number, whole as u64);
                continue;
            }
            // A torn write can be distinguished from damage only if the log has write sequence numbers.
            if header.is_some() && whole < bytes.len() && end.sequence > 0 {
                torn = Some(TornWrite { path: path.clone(), at: whole as u64 });
            }
            // Decide whether the invalid bytes are a torn write or damage. A write begins only after the
            // previous one is durable, so after a crash only records of the next write can follow them: its
            // last record may have reached the disk without its earlier, unsynced records. A record of any
            // later write proves damage.
            let header = header.unwrap_or(Header::usual(number));
            let later = records::later_write(&bytes[whole..], header);
            if later.is_some_and(|later| later > end.sequence + 1) {
                return Err(damaged(&path, whole));
            }
        }
    }
    Ok((end, torn))
}

/// Returns the number of the newest file to which raft-engine has rewritten old entries, and the length of
/// its written part. Used while the log is open. `before` is the previous result, and the part that it covers
/// is not read again.
pub(crate) fn moved(log: &Path, before: (u64, u64)) -> io::Result<(u64, u64)> {
    let files = files(log, MOVED).map_err(|error| io::Error::other(error.to_string()))?;
    let Some((number, path)) = files.last() else { return Ok((0, 0)) };
    let mut file = File::open(path)?;
    let mut bytes = Vec::new();
    file.by_ref().take(Header::BYTES_MAX).read_to_end(&mut bytes)?;
    let Some(header) = Header::of(&bytes, *number) else { return Ok((*number, 0)) };
    let from = if *number == before.0 { before.1 } else { 0 }.max(header.bytes as u64);
    bytes.clear();
    file.seek(SeekFrom::Start(from))?;
    file.read_to_end(&mut bytes)?;
    // The file is longer than its written part, because space is preallocated.
    Ok((*number, from + records::whole(&bytes, header).end as u64))
}

/// Returns the files with the extension `kind` and their numbers, sorted by number.
fn files(log: &Path, kind: &str) -> Result<Vec<(u64, PathBuf)>, ConsensusError> {
    let mut files = Vec::new();
    let entries = match fs::read_dir(log) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(files),
        Err(error) => return Err(io_failed(log, &error)),
    };
    for entry in entries {
        let path = entry.map_err(|error| io_failed(log, &error))?.path();
        let number = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
        if let Some(number) = number.filter(|_| path.extension().is_some_and(|extension| extension == kind)) {
            files.push((number, path));
        }
    }
    files.sort();
    Ok(files)
}

fn damaged(path: &Path, at: usize) -> ConsensusError {
    ConsensusError::Damaged(format!(
        "{}: the data at byte {at} differs from what was written",
        path.display()
    ))
}

fn io_failed(path: &Path, error: &io::Error) -> ConsensusError {
    ConsensusError::Storage(format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_counts_as_damage_unless_the_log_may_have_gaps() {
        let log_of = |names: &[&str]| {
            let directory = tempfile::tempdir().unwrap();
            names.iter().for_each(|name| fs::write(directory.path().join(name), "").unwrap());
            directory
        };
        let appended = ["1.raftlog", "2.raftlog", "5.raftlog", "6.raftlog", "9.raftlog", "10.raftlog"];
        let log = log_of(&appended);
        let stale = stale_files(log.path(), true).unwrap();
        assert_eq!(stale, appended[..4].iter().map(|name| log.path().join(name)).collect::<Vec<_>>());
        assert!(matches!(stale_files(log.path(), false), Err(ConsensusError::Damaged(_))));
        let log = log_of(&["1.raftlog", "1.rewrite", "3.rewrite"]);
        assert!(matches!(stale_files(log.path(), true), Err(ConsensusError::Damaged(_))));
        assert!(stale_files(&log.path().join("none"), false).unwrap().is_empty());
    }
}
