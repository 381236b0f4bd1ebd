//! Writes each group's entries to separate records, ahead of the last record of a write.
//!
//! To read one entry, raft-engine reads, verifies and decompresses its whole record. If all groups in a write
//! shared one record, reading one group's entries would read all other groups' entries too. Such reads happen
//! at startup, for a follower that was offline, and when old entries are rewritten.
//!
//! Only the last record is synced, so a crash may leave the earlier records without it, and a purge may see
//! them before they are durable. This is harmless, because they only append entries
//! ([`LogWrite::only_appends`]). Every change that replaces existing data is in the last record.

use std::collections::BTreeSet;
use std::mem::take;

use eggs_consensus_core::{LogWrite, StorageError};
use raft_engine::LogBatch;

use super::{LogFiles, RaftEntry, failed, region};

/// Groups share a record as long as their entries total at most this many bytes. Reading a whole page is as
/// fast as reading part of it, and every record costs a system call.
const SHARED_BYTES_MAX: usize = 4096;
/// Approximate size of an entry, excluding its data.
const ENTRY_BYTES: usize = 16;

impl LogFiles {
    /// Takes entries out of `writes` and writes them without a sync. Returns the number of bytes written.
    pub(super) fn write_ahead(&self, writes: &mut [LogWrite]) -> Result<u64, StorageError> {
        let mut left: usize = writes.iter().map(entry_bytes).sum();
        let mut record = LogBatch::default();
        let mut record_bytes = 0;
        let mut seen = BTreeSet::new();
        let mut written = 0;
        let mut append = |record: &mut LogBatch| {
            written += self.engine.write(record, false).map_err(|error| self.write_failed(error))? as u64;
            Ok::<_, StorageError>(())
        };
        for write in writes {
            let region = region(write.group);
            let bytes = entry_bytes(write);
            if left <= SHARED_BYTES_MAX || left == bytes {
                break;
            }
            // Do not write ahead the entries of a group's second write, because they build on its first
            // write, which is not in the log yet.
            if !seen.insert(region) || !self.only_appends(write)? {
                continue;
            }
            if record_bytes + bytes > SHARED_BYTES_MAX {
                append(&mut take(&mut record))?;
                record_bytes = 0;
            }
            record.add_entries::<RaftEntry>(region, &take(&mut write.entries)).map_err(failed)?;
            record_bytes += bytes;
            left -= bytes;
        }
        append(&mut record)?;
        Ok(written)
    }

    fn only_appends(&self, write: &LogWrite) -> Result<bool, StorageError> {
        let region = region(write.group);
        let last = self.engine.last_index(region).unwrap_or(0);
        Ok(self.hard(region)?.is_some_and(|hard| write.only_appends(last, hard.term)))
    }
}

fn entry_bytes(write: &LogWrite) -> usize {
    write.entries.iter().map(|entry| entry.data.len() + ENTRY_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use eggs_consensus_core::eraftpb::{Entry, HardState};
    use eggs_consensus_core::{GroupId, LogChange, LogStore};

    use super::super::tests::{flipped, founded, hard, noise, open, write, written_bytes};
    use super::*;

    fn bytes_read_by_this_thread() -> u64 {
        let counts = fs::read_to_string("/proc/thread-self/io").unwrap();
        counts.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
    }

    /// Reads one group at a time, as happens at startup and on a leader whose follower was offline.
    #[test]
    fn reading_one_group_does_not_read_other_groups_entries() {
        const TURNS: u64 = 4;
        let groups = || (0..256).map(GroupId);
        let data = noise(256 << 15);
        for size in [|_| 64, |_| 5000, |group| if group % 16 == 0 { 30_000 } else { 200 }] {
            let directory = tempfile::tempdir().unwrap();
            let log = open(directory.path());
            log.write(groups().map(|group| founded(group, Vec::new())).collect()).unwrap();
            let entry = |group: GroupId, index| {
                let group = usize::from(group.0);
                Entry {
                    index,
                    term: 1,
                    data: data.slice(group << 15..).slice(..size(group)),
                    ..Entry::default()
                }
            };
            for index in 1..=TURNS {
                log.write(groups().map(|group| write(group, vec![entry(group, index)])).collect()).unwrap();
            }
            for group in groups() {
                let before = bytes_read_by_this_thread();
                let entries = log.entries(group, 1, TURNS + 1, u64::MAX).unwrap();
                let read = bytes_read_by_this_thread() - before;
                assert!(entries == (1..=TURNS).map(|index| entry(group, index)).collect::<Vec<_>>());
                let own = size(group.0.into()) as u64;
                let most = TURNS * (own.max(SHARED_BYTES_MAX as u64) + 256);
                assert!(read <= most, "{group}: {read} bytes were read for {TURNS} entries of {own}");
            }
        }
    }

    /// After a power loss, any subset of the unsynced pages may survive.
    #[test]
    fn torn_write_leaves_only_appended_entries() {
        let directory = tempfile::tempdir().unwrap();
        let [path, mark] =
            ["log/0000000000000001.raftlog", "log.written"].map(|name| directory.path().join(name));
        let groups @ [appends, elected, overwritten, restarted, appends_too] = [0, 1, 2, 3, 4].map(GroupId);
        let data = noise(5000);
        let entry = |index, term| vec![Entry { index, term, data: data.clone(), ..Entry::default() }];
        let stored = |log: &LogFiles| {
            groups.map(|group| {
                let state = log.load(group).unwrap().unwrap();
                (state.hard, log.entries(group, state.first, state.last + 1, u64::MAX).unwrap())
            })
        };
        let log = open(directory.path());
        log.write(groups.map(|group| founded(group, entry(1, 1))).to_vec()).unwrap();
        let before = stored(&log);
        let begin = written_bytes(&path);
        let old_mark = fs::read(&mark).unwrap();
        log.write(vec![
            LogWrite { hard: Some(HardState { commit: 2, ..hard(7) }), ..write(appends, entry(2, 7)) },
            LogWrite { hard: Some(hard(8)), ..write(elected, entry(2, 8)) },
            write(elected, entry(3, 7)),
            write(overwritten, entry(1, 7)),
            LogWrite { change: Some(LogChange::Restart { floor: (0, 0) }), ..write(restarted, entry(9, 7)) },
            write(appends_too, entry(2, 7)),
        ])
        .unwrap();
        let after = stored(&log);
        let end = written_bytes(&path);
        drop(log);
        let whole = fs::read(&path).unwrap();
        let mut kept = BTreeSet::new();
        for at in (begin + 8..end).step_by(2500) {
            fs::write(&path, flipped(&whole, at)).unwrap();
            fs::write(&mark, &old_mark).unwrap();
            let found = stored(&open(directory.path()));
            for (n, group) in groups.into_iter().enumerate() {
                assert_eq!(found[n].0, before[n].0, "byte {at}: {group}");
                let may_grow = group == appends || group == appends_too;
                assert!(
                    found[n].1 == before[n].1 || may_grow && found[n].1 == after[n].1,
                    "byte {at}: {group}"
                );
            }
            kept.insert(found.iter().filter(|(_, entries)| entries.len() == 2).count());
        }
        assert_eq!(kept, [0, 1, 2].into(), "each record was torn once");
    }
}
