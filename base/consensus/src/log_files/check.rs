//! Checks whether a log is whole, before raft-engine opens it.
//!
//! raft-engine cuts its newest files where they stop being right, and checks the bytes of entries only when
//! they are read. So every file is read completely here first ([`verify`]), and a log that has lost something
//! is left as it is.
//!
//! raft-engine also opens a log that misses a file, and leaves out every file before the gap. [`log_loss`]
//! decides whether such a gap is a loss. A log of an earlier version may have gaps: its mark says so
//! ([`Mark::may_have_gaps`](crate::log_files::written::Mark)) or is missing. The files before its last gap are
//! removed once the log was opened and found to be whole, and from then on a gap is a loss here too.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use eggs_consensus_core::log_loss::{self, End};
use raft_engine::Engine;

use crate::error::ConsensusError;
use crate::last_run;
use crate::log_files::records::{self, Header};

/// Extensions of the files that raft-engine appends to, and of those that it moves old entries to.
const APPENDED: &str = "raftlog";
const MOVED: &str = "rewrite";

/// The files that raft-engine will leave out.
///
/// # Errors
/// `Damaged` if a file is missing.
pub(crate) fn stale_files(log: &Path, may_have_gaps: bool) -> Result<Vec<PathBuf>, ConsensusError> {
    let mut stale = Vec::new();
    for kind in [APPENDED, MOVED] {
        let files = files(log, kind)?;
        let numbers: Vec<u64> = files.iter().map(|(number, _)| *number).collect();
        // Files of moved entries were never reused.
        let count = log_loss::stale_files(&numbers, may_have_gaps && kind == APPENDED)
            .map_err(|error| ConsensusError::Damaged(format!("{}/*.{kind}: {error}", log.display())))?;
        stale.extend(files.into_iter().take(count).map(|(_, path)| path));
    }
    Ok(stale)
}

/// The regions of raft-engine that these files name, as far as the files can be read.
pub(crate) fn regions(files: &[PathBuf]) -> BTreeSet<u64> {
    let readable = files.iter().filter_map(|path| Engine::dump(path).ok());
    readable.flat_map(|items| items.map_while(Result::ok)).map(|item| item.raft_group_id).collect()
}

/// What a crash left of a last write, behind the whole records of the newest file.
pub(crate) struct Torn {
    path: PathBuf,
    at: u64,
}

impl Torn {
    /// raft-engine checks only the entries of the last record, so it would keep a torn record that whole ones follow. The next write
    /// makes the cut durable.
    pub(crate) fn cut(self) -> Result<(), ConsensusError> {
        let file = File::options().write(true).open(&self.path);
        file.and_then(|file| file.set_len(self.at)).map_err(|error| io_failed(&self.path, &error))
    }
}

/// Reads every file of `DIR/log` except the `stale` ones and makes it durable, so that what a killed process
/// had written but not synced counts as written from here on. Returns where the log ends, and what comes
/// after that.
pub(crate) fn verify(directory: &Path, stale: &[PathBuf]) -> Result<(End, Option<Torn>), ConsensusError> {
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
            // The next start must not trust what could not be synced.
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
            // Without the numbers of writes, a torn end cannot be told from damage.
            if header.is_some() && whole < bytes.len() && end.sequence > 0 {
                torn = Some(Torn { path: path.clone(), at: whole as u64 });
            }
            // A write begins when the one before is durable. So this end is due to a crash only if at most
            // the next write follows: its last record may have reached the disk without those before it that were
            // not synced.
            let header = header.unwrap_or(Header::usual(number));
            let later = records::later_write(&bytes[whole..], header);
            if later.is_some_and(|later| later > end.sequence + 1) {
                return Err(damaged(&path, whole));
            }
        }
    }
    Ok((end, torn))
}

/// The newest file of moved entries, and how much of it is written, while the log is open. `before` is the
/// last result; that part is not read again.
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
    // The file is longer than what is written, because space is allocated ahead.
    Ok((*number, from + records::whole(&bytes, header).end as u64))
}

/// The files of one kind by number, in order.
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
    ConsensusError::Damaged(format!("{}: what is at byte {at} is not what was written", path.display()))
}

fn io_failed(path: &Path, error: &io::Error) -> ConsensusError {
    ConsensusError::Storage(format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_is_a_loss_unless_the_log_is_one_that_may_have_them() {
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
