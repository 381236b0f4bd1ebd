//! Reads a long range of log entries in parallel parts, on all cores. This helps because small entries that
//! were written in different log writes cost one system call each.

use eggs_consensus_core::eraftpb::Entry;
use eggs_consensus_core::{GroupId, LogStore, StorageError};

use crate::thread_pool::{self, PARALLEL_OPS_MIN};

const PART_ENTRIES: u64 = PARALLEL_OPS_MIN as u64;

/// Like [`LogStore::entries`], but reads several parts of the range in parallel. At most one batch of parts
/// is read beyond `max_bytes`, and none if the first part already reaches `max_bytes`.
pub(super) fn entries(
    log: &impl LogStore,
    group: GroupId,
    low: u64,
    high: u64,
    max_bytes: u64,
) -> Result<Vec<Entry>, StorageError> {
    let mut entries = Vec::new();
    let mut bytes_left = max_bytes;
    let mut next = low;
    while next < high {
        let count = if entries.is_empty() { 1 } else { thread_pool::threads() };
        let starts = (next..high).step_by(PARALLEL_OPS_MIN).take(count);
        let ranges = starts.map(|start| start..high.min(start + PART_ENTRIES)).collect::<Vec<_>>();
        let parts = thread_pool::map_parallel(ranges, |range| {
            (range.end, log.entries(group, range.start, range.end, bytes_left))
        });
        for (end, part) in parts {
            for entry in part? {
                let bytes = entry.data.len() as u64;
                if bytes > bytes_left && !entries.is_empty() {
                    return Ok(entries);
                }
                bytes_left = bytes_left.saturating_sub(bytes);
                next = entry.index + 1;
                entries.push(entry);
            }
            if next != end {
                return Ok(entries);
            }
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use eggs_consensus_core::LogWrite;
    use eggs_consensus_core::memory::MemoryLog;

    use super::*;

    #[test]
    fn parallel_read_returns_contiguous_entries_within_byte_limit() {
        let entry = |index: u64| {
            let length = if index.is_multiple_of(100) { 5000 } else { 10 };
            Entry { index, term: 1, data: vec![1; length].into(), ..Entry::default() }
        };
        let log = MemoryLog::default();
        let group = GroupId(1);
        let all = (1..=1000).map(entry).collect::<Vec<_>>();
        log.write(vec![LogWrite { group, hard: None, entries: all.clone(), change: None }]).unwrap();
        for (low, high, max_bytes, last) in [
            (1, 1001, u64::MAX, 1000),
            (7, 8, u64::MAX, 7),
            (3, 68, u64::MAX, 67),
            (1, 1001, 4000, 99),
            (1, 1001, 10_000, 199),
            (100, 1001, 1, 100),
        ] {
            let read = entries(&log, group, low, high, max_bytes).unwrap();
            assert!(
                read == all[low as usize - 1..last],
                "{low}..{high} in {max_bytes} bytes: {}",
                read.len()
            );
        }
    }
}
