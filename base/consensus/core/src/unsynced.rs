//! A replica's log changes that are not durable yet, and the messages that wait for them (CO-1).
//!
//! A store runs at most one log write at a time. Changes that arrive meanwhile are merged into the next one.

use raft::eraftpb::Message;

use crate::storage::LogWrite;

/// The work that must wait until a log write is durable.
#[derive(Debug, Default)]
pub(crate) struct AfterSync {
    /// The number of raft's last `Ready` that depends on the write.
    pub(crate) ready: u64,
    pub(crate) messages: Vec<Message>,
    /// The index of the snapshot with which the write replaces the log, if any.
    pub(crate) restored: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Unsynced {
    running: Option<AfterSync>,
    queued: Option<(LogWrite, AfterSync)>,
}

impl Unsynced {
    /// Returns whether changes are waiting for the next log write.
    pub(crate) fn is_queued(&self) -> bool {
        self.queued.is_some()
    }

    /// Adds changes to the next log write.
    pub(crate) fn queue(&mut self, write: LogWrite) {
        let Some((queued, _)) = &mut self.queued else {
            self.queued = Some((write, AfterSync::default()));
            return;
        };
        if write.change.is_some() {
            queued.change = write.change;
            queued.entries.clear();
        }
        if write.hard.is_some() {
            queued.hard = write.hard;
        }
        if let Some(first) = write.entries.first() {
            let kept = queued.entries.partition_point(|entry| entry.index < first.index);
            queued.entries.truncate(kept);
        }
        queued.entries.extend(write.entries);
    }

    /// Returns the work that waits for the newest changes, or `None` if all changes are durable.
    pub(crate) fn newest(&mut self) -> Option<&mut AfterSync> {
        self.queued.as_mut().map(|(_, after)| after).or(self.running.as_mut())
    }

    /// Returns the queued changes, which the caller must now write.
    pub(crate) fn begin_write(&mut self) -> Option<LogWrite> {
        assert!(self.running.is_none(), "the previous log write has not ended");
        let (write, after) = self.queued.take()?;
        self.running = Some(after);
        Some(write)
    }

    /// Records that the running write is durable, and returns the work that waited for it.
    pub(crate) fn end_write(&mut self) -> Option<AfterSync> {
        self.running.take()
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{Entry, HardState};

    use super::*;
    use crate::storage::{GroupId, LogChange};

    fn write(term: u64, indices: &[u64]) -> LogWrite {
        let entries = indices.iter().map(|&index| Entry { index, term, ..Entry::default() }).collect();
        LogWrite { group: GroupId(1), hard: None, entries, change: None }
    }

    fn merged<const N: usize>(writes: [LogWrite; N]) -> (Vec<(u64, u64)>, LogWrite) {
        let mut unsynced = Unsynced::default();
        writes.into_iter().for_each(|write| unsynced.queue(write));
        let write = unsynced.begin_write().unwrap();
        (write.entries.iter().map(|entry| (entry.index, entry.term)).collect(), write)
    }

    #[test]
    fn merged_write_has_the_effect_of_its_parts_in_order() {
        let hard = Some(HardState { term: 2, ..HardState::default() });
        let replacing = LogWrite { hard: hard.clone(), ..write(2, &[6]) };
        let (entries, all) = merged([write(1, &[5, 6, 7]), replacing, write(2, &[7])]);
        assert_eq!(entries, [(5, 1), (6, 2), (7, 2)]);
        assert_eq!(all.hard, hard);

        let change = Some(LogChange::Restart { floor: (0, 0) });
        let restart = LogWrite { change: change.clone(), ..write(2, &[]) };
        let (entries, all) = merged([write(1, &[5]), restart, write(2, &[9])]);
        assert_eq!(entries, [(9, 2)]);
        assert_eq!(all.change, change);
    }
}
