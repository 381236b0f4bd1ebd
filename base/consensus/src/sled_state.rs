//! The state of all groups in one sled tree, with the changes of the last seconds still in memory.
//!
//! Each group is written as one sled batch together with its applied row, so a crash leaves an earlier state
//! of it. [`state_files`] knows whether the rows can be trusted after a start.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_consensus_core::{AppliedRow, GroupCommit, GroupId, StateStore, StorageError};
use eggs_machine::on_sled::{Change, SledTable};
use eggs_machine::{Batch, Table};

use crate::recent_rows::RecentRows;
use crate::sled_state::database::StateDb;
use crate::space::Space;
use crate::state_files;

mod database;
pub(crate) mod names;
mod row_count;
mod synced;

/// The prefix of the applied rows, which are keyed by group.
const APPLIED: u16 = u16::MAX;
/// Rows of one group that wait in memory, and so the rows in one batch of sled, unless a single change has
/// more. Until a batch ends, sled keeps every earlier version of each page it touches: some 5 KiB for each
/// row.
const GROUP_ROWS_MAX: usize = 512;
/// Bytes of changes in memory. When there are more, the oldest are written. After a crash, the commands that
/// they come from are applied again: some ten thousand.
const BYTES_MAX: usize = 16 << 20;
/// The same for one group: writing more would take the consensus thread too long.
const GROUP_BYTES_MAX: usize = 256 << 10;
/// Deletions of one group that wait in memory. A row that changes often is written once for many changes, but a
/// deleted row seldom comes back. So waiting saves nothing, and deleting many rows at once takes the consensus
/// thread too long.
const GROUP_DELETIONS_MAX: usize = 32;
/// Commands that delete this many rows each are written after their turn. They come in a row, as those of the collector do, and other
/// callers would wait longer for one write of several of them. Many commands that delete a row each, as renames do, are excluded: they
/// get slower if every turn writes the rows that all of them change.
const MANY_DELETIONS: u64 = 6;
/// A group with less than `1 / ROOM_SHARE` of its rows or bytes left is written after the turn. By then its callers have their
/// answers, and go on while sled writes. At the limit itself it is written in the middle of a turn, and they wait for that.
const ROOM_SHARE: usize = 8;
/// Changes stay in memory no longer than this.
const WRITE_AFTER: Duration = Duration::from_secs(5);
/// While the disk is full they do stay longer, and writing is tried again this often …
const FULL_PAUSE: Duration = Duration::from_secs(1);
/// … until there are this many bytes, because memory is bounded too.
const FULL_BYTES_MAX: usize = 256 << 20;
/// More rows than this, which can only wait while the disk is full, are written in several batches.
const WHOLE_ROWS_MAX: usize = 8 * GROUP_ROWS_MAX;

pub(crate) struct SledState {
    pub(crate) db: StateDb,
    tables: BTreeMap<GroupId, RecentRows>,
    /// The empty table of groups that were never added.
    nothing: RecentRows,
    applied: SledTable,
    /// Groups with changes in memory, by the time of their first change. Those written since are still in it.
    changed: VecDeque<(Instant, GroupId)>,
    /// Groups that are written after this turn ([`ROOM_SHARE`], [`MANY_DELETIONS`]).
    after_turn: BTreeSet<GroupId>,
    /// Set while the disk is full: nothing is written before this time.
    full_until: Option<Instant>,
    /// Bytes of all changes in memory.
    bytes: usize,
    /// Groups whose rows were found to be right; `None` if all are trusted.
    right: Option<BTreeSet<GroupId>>,
}

impl SledState {
    /// Opens `DIR/state`. Unless its rows are trusted, all are read, so that a page that cannot be read is
    /// found here and not in the middle of the work.
    pub(crate) fn open(space: &Arc<Space>, trusted: bool) -> Result<Self, StorageError> {
        let db = StateDb::open(space)?;
        let failed = |error| StorageError::of_state(format!("state: {error}"));
        let right = match trusted {
            true => None,
            false => Some(state_files::right_groups(&db.tree(), APPLIED).map_err(failed)?),
        };
        let applied = SledTable::new(db.tree(), APPLIED);
        let nothing = RecentRows::new(applied.clone(), None);
        let (tables, changed, after_turn) = (BTreeMap::new(), VecDeque::new(), BTreeSet::new());
        Ok(SledState { db, tables, nothing, applied, changed, after_turn, full_until: None, bytes: 0, right })
    }

    /// When [`SledState::write_due`] has something to do, unless a turn comes before.
    pub(crate) fn due(&self) -> Option<Instant> {
        let write = self.changed.front().map(|&(since, _)| since + WRITE_AFTER);
        let write = write.map(|at| self.full_until.map_or(at, |until| until.max(at)));
        write.into_iter().chain(self.db.due()).min()
    }

    /// Call this after every turn. Writes the groups that wait for its end, and the one whose changes have been in memory
    /// the longest, if that is long enough. Also looks after sled's file.
    pub(crate) fn write_due(&mut self, now: Instant) -> Result<(), StorageError> {
        while let Some(group) = self.after_turn.pop_first() {
            self.write(group)?;
        }
        self.forget_written();
        if self.full_until.is_some_and(|until| until <= now) {
            self.full_until = None;
        }
        if self.changed.front().is_some_and(|&(since, _)| since + WRITE_AFTER <= now) {
            self.write_oldest()?;
        }
        if let Some(former) = self.db.tend(now)? {
            let tables = self.tables.values_mut().chain([&mut self.nothing]);
            for table in tables.map(RecentRows::below_mut).chain([&mut self.applied]) {
                table.move_to(self.db.tree());
            }
            self.db.remove(former);
        }
        Ok(())
    }

    /// Has the file replaced by a copy, however short it is.
    pub(crate) fn copy_soon(&mut self) {
        self.after_turn.extend(self.tables.keys());
        self.db.copy_soon();
    }

    fn write_oldest(&mut self) -> Result<(), StorageError> {
        self.forget_written();
        let oldest = self.changed.front().copied();
        oldest.map_or(Ok(()), |(_, group)| self.write(group))?;
        self.forget_written();
        Ok(())
    }

    /// Removes the groups at the front that were written earlier because of their size.
    fn forget_written(&mut self) {
        while let Some(&(since, group)) = self.changed.front()
            && self.table(group).since() != Some(since)
        {
            self.changed.pop_front();
        }
    }

    fn write_all(&mut self) -> Result<(), StorageError> {
        while let Some((_, group)) = self.changed.pop_front() {
            self.full_until = None;
            self.write(group)?;
        }
        Ok(())
    }

    /// Writes a group's changes to sled, unless the disk is full: sled does not recover from a write that finds no room.
    fn write(&mut self, group: GroupId) -> Result<(), StorageError> {
        self.after_turn.remove(&group);
        let may_wait = self.bytes <= FULL_BYTES_MAX;
        if may_wait && self.full_until.is_some() {
            return Ok(());
        }
        let Some(table) = self.tables.get_mut(&group) else { return Ok(()) };
        if may_wait && !self.db.space.look().has_room(table.bytes() as u64, false) {
            self.full_until = Some(Instant::now() + FULL_PAUSE);
            return Ok(());
        }
        self.bytes -= table.bytes();
        let Some((batch, applied)) = table.take() else { return Ok(()) };
        let applied = Bytes::from(applied.to_bytes());
        let mut changes: Vec<_> = table.below().stage(batch).collect();
        if changes.len() > WHOLE_ROWS_MAX {
            // If a crash comes before the last batch, the group has no applied row, and its state is rebuilt.
            self.write_applied(group, None, Vec::new())?;
            while changes.len() > GROUP_ROWS_MAX {
                let last = changes.split_off(changes.len() - GROUP_ROWS_MAX);
                self.db.apply(&last)?;
            }
        }
        self.write_applied(group, Some(applied), changes)
    }

    /// Writes the applied row together with the changes that lead to it.
    fn write_applied(
        &mut self,
        group: GroupId,
        row: Option<Bytes>,
        mut changes: Vec<Change>,
    ) -> Result<(), StorageError> {
        changes.extend(self.applied.stage(Batch { changes: vec![(applied_key(group), row)] }));
        self.db.apply(&changes)
    }

    /// Makes the state durable and leaves the marker that says so.
    pub(crate) fn close(mut self) -> Result<(), StorageError> {
        self.write_all()?;
        let SledState { db, tables, nothing, applied, .. } = self;
        drop((tables, nothing, applied));
        db.close()
    }
}

fn is_near(amount: usize, limit: usize) -> bool {
    amount > limit - limit / ROOM_SHARE
}

fn applied_key(group: GroupId) -> Bytes {
    Bytes::copy_from_slice(&group.0.to_be_bytes())
}

impl StateStore for SledState {
    type Table = RecentRows;

    fn add(&mut self, group: GroupId) -> Result<(), StorageError> {
        if self.tables.contains_key(&group) {
            return Ok(());
        }
        let row = self.applied.get(&applied_key(group))?;
        let applied = row.and_then(|bytes| AppliedRow::from_bytes(&bytes));
        let table = SledTable::new(self.db.tree(), group.0);
        self.tables.insert(group, RecentRows::new(table, applied));
        Ok(())
    }

    fn table(&self, group: GroupId) -> &RecentRows {
        self.tables.get(&group).unwrap_or(&self.nothing)
    }

    fn applied(&self, group: GroupId) -> Result<Option<AppliedRow>, StorageError> {
        Ok(self.table(group).applied().cloned())
    }

    fn is_verified(&self, group: GroupId) -> bool {
        self.right.as_ref().is_none_or(|right| right.contains(&group))
    }

    fn commit(&mut self, commits: Vec<GroupCommit>) -> Result<(), StorageError> {
        let now = Instant::now();
        for commit in commits {
            let group = commit.group;
            if self.table(group).rows() + commit.batch.changes.len() > GROUP_ROWS_MAX {
                self.write(group)?;
            }
            let Some(table) = self.tables.get_mut(&group) else {
                return Err(StorageError::new(format!("{group} was never added to the state")));
            };
            self.bytes -= table.bytes();
            let commands = commit.applied.index.saturating_sub(table.applied().map_or(0, |row| row.index));
            let many_deletions = table.deletions() as u64 + MANY_DELETIONS * commands.max(1);
            if table.commit(commit, now) {
                self.changed.push_back((now, group));
            }
            self.bytes += table.bytes();
            if table.bytes() > GROUP_BYTES_MAX || table.deletions() > GROUP_DELETIONS_MAX {
                self.write(group)?;
            } else if is_near(table.rows(), GROUP_ROWS_MAX)
                || is_near(table.bytes(), GROUP_BYTES_MAX)
                || table.deletions() as u64 >= many_deletions
            {
                self.after_turn.insert(group);
            }
        }
        if self.bytes > BYTES_MAX {
            self.write_oldest()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use eggs_consensus_core::Membership;
    use eggs_machine::hash::StateHash;
    use eggs_machine::table::prefix_end;
    use eggs_proto::StoreId;

    use super::*;

    fn commit(group: GroupId, index: u64) -> GroupCommit {
        let changes = vec![(Bytes::from_static(b"key"), Some(Bytes::from(index.to_string())))];
        let membership = Membership::founding(&[StoreId(7)]);
        let applied = AppliedRow { index, term: 1, hash: StateHash::default(), membership };
        GroupCommit { group, batch: Batch { changes }, applied }
    }

    fn open(directory: &Path) -> SledState {
        let mut state = SledState::open(&Space::new(directory), true).unwrap();
        for group in [GroupId(0), GroupId(257)] {
            state.add(group).unwrap();
        }
        state
    }

    #[test]
    fn only_an_orderly_stop_leaves_a_marker() {
        let directory = tempfile::tempdir().unwrap();
        let groups = [GroupId(0), GroupId(257)];
        let mut state = open(directory.path());
        state.commit(groups.iter().map(|&group| commit(group, 7)).collect()).unwrap();
        state.close().unwrap();
        assert_eq!(state_files::take_marker(directory.path()).unwrap(), Some(true));
        let state = open(directory.path());
        assert_eq!(state.applied(GroupId(257)).unwrap(), Some(commit(GroupId(257), 7).applied));
        assert_eq!(state.table(GroupId(0)).get(b"key").unwrap().unwrap(), "7");
        drop(state);
        assert_eq!(state_files::take_marker(directory.path()).unwrap(), None);
        assert_eq!(prefix_end(&APPLIED.to_be_bytes()), b"");
    }

    #[test]
    fn rows_that_are_not_trusted_are_compared_with_their_hash() {
        let directory = tempfile::tempdir().unwrap();
        let mut state = open(directory.path());
        let (mut right, wrong) = (commit(GroupId(0), 7), commit(GroupId(257), 7));
        right.applied.hash.insert(b"key", b"7");
        state.commit(vec![right, wrong]).unwrap();
        state.close().unwrap();
        for (trusted, verified) in [(true, [true, true]), (false, [true, false])] {
            let state = SledState::open(&Space::new(directory.path()), trusted).unwrap();
            assert_eq!([GroupId(0), GroupId(257)].map(|group| state.is_verified(group)), verified);
        }
    }

    /// Either all of it or the state before it is kept.
    #[test]
    fn a_crash_keeps_of_each_group_what_was_written_last() {
        let directory = tempfile::tempdir().unwrap();
        let groups = [GroupId(0), GroupId(257)];
        let mut state = open(directory.path());
        let start = Instant::now();
        for index in 7..=9 {
            state.commit(groups.map(|group| commit(group, index)).to_vec()).unwrap();
        }
        let due = state.due().unwrap();
        assert!(due >= start + WRITE_AFTER && due <= Instant::now() + WRITE_AFTER);
        state.write_due(due - Duration::from_nanos(1)).unwrap();
        assert_eq!(state.due(), Some(due));
        // One group at a time.
        state.write_due(due).unwrap();
        state.commit(vec![commit(GroupId(0), 10)]).unwrap();
        assert_eq!(state.table(GroupId(0)).get(b"key").unwrap().unwrap(), "10");
        assert_eq!(state.table(GroupId(257)).get(b"key").unwrap().unwrap(), "9");
        drop(state);
        let state = open(directory.path());
        assert_eq!(state.applied(GroupId(0)).unwrap().unwrap().index, 9);
        assert_eq!(state.table(GroupId(0)).get(b"key").unwrap().unwrap(), "9");
        assert_eq!(state.applied(GroupId(257)).unwrap(), None);
        assert_eq!(state.table(GroupId(257)).get(b"key").unwrap(), None);
    }

    #[test]
    fn what_waits_is_bounded_in_time_and_bytes() {
        let directory = tempfile::tempdir().unwrap();
        let mut state = open(directory.path());
        for index in 1..=10_000 {
            let mut commit = commit(GroupId(0), index);
            commit.batch.changes.push((Bytes::from(format!("{index}")), Some(Bytes::from(vec![0; 100]))));
            state.commit(vec![commit]).unwrap();
            assert!(state.table(GroupId(0)).bytes() <= GROUP_BYTES_MAX);
        }
        let mut now = Instant::now() + WRITE_AFTER;
        while let Some(due) = state.due() {
            now = now.max(due);
            state.write_due(now).unwrap();
        }
        drop(state);
        let state = open(directory.path());
        assert_eq!(state.applied(GroupId(0)).unwrap().unwrap().index, 10_000);
        assert_eq!(state.table(GroupId(0)).page(b"", b"", 20_000).unwrap().len(), 10_001);
    }

    #[test]
    fn the_rows_of_a_batch_are_bounded() {
        let directory = tempfile::tempdir().unwrap();
        let mut state = open(directory.path());
        let mut index = 0;
        for rows in [1, GROUP_ROWS_MAX - 1, 1, 7, GROUP_ROWS_MAX, 2 * GROUP_ROWS_MAX, 5] {
            index += 1;
            let mut commit = commit(GroupId(0), index);
            commit.batch.changes =
                (0..rows).map(|row| (Bytes::from(format!("{index}-{row}")), Some(Bytes::new()))).collect();
            state.commit(vec![commit]).unwrap();
            assert!(state.table(GroupId(0)).rows() <= GROUP_ROWS_MAX.max(rows), "after {rows} rows");
        }
    }

    #[test]
    fn groups_that_fill_slowly_are_written_between_turns() {
        let directory = tempfile::tempdir().unwrap();
        let mut state = open(directory.path());
        let start = Instant::now();
        // The first reaches the limit of rows, the second that of bytes.
        for (group, bytes) in [(GroupId(0), 1), (GroupId(257), 1000)] {
            let mut writes = 0;
            for index in 1..=100 {
                let mut commit = commit(group, index);
                let row = |row| (Bytes::from(format!("{index}-{row}")), Some(Bytes::from(vec![0; bytes])));
                commit.batch.changes = (0..16).map(row).collect();
                let before = state.table(group).rows();
                state.commit(vec![commit]).unwrap();
                assert_eq!(state.table(group).rows(), before + 16, "written in turn {index}");
                state.write_due(start).unwrap();
                writes += usize::from(state.table(group).rows() == 0);
            }
            assert!((3..10).contains(&writes), "{writes} writes of {group}");
        }
    }

    #[test]
    fn a_command_with_many_deletions_is_written_after_its_turn() {
        let directory = tempfile::tempdir().unwrap();
        let mut state = open(directory.path());
        let (group, start) = (GroupId(0), Instant::now());
        let change = |index, rows: std::ops::Range<usize>, value: Option<Bytes>| {
            let mut commit = commit(group, index);
            commit.batch.changes = rows.map(|row| (Bytes::from(row.to_string()), value.clone())).collect();
            vec![commit]
        };
        state.commit(change(1, 0..100, Some(Bytes::new()))).unwrap();
        state.write_all().unwrap();
        // Rows in memory after the change, and after its turn. The second change is one of nine commands.
        for (index, rows, waiting) in [(2, 0..5, (5, 5)), (11, 5..14, (14, 14)), (12, 14..20, (20, 0))] {
            state.commit(change(index, rows, None)).unwrap();
            let in_turn = state.table(group).rows();
            state.write_due(start).unwrap();
            assert_eq!((in_turn, state.table(group).rows()), waiting);
        }
    }

    /// More waited while the disk was full than fits one batch.
    #[test]
    fn many_rows_are_written_in_parts_that_count_together() {
        let directory = tempfile::tempdir().unwrap();
        let mut state = open(directory.path());
        state.full_until = Some(Instant::now() + WRITE_AFTER);
        for index in 1..=20 {
            let mut commit = commit(GroupId(0), index);
            for row in 0..GROUP_ROWS_MAX {
                commit
                    .batch
                    .changes
                    .push((Bytes::from(format!("{index}-{row}")), Some(Bytes::from(vec![0; 500]))));
            }
            state.commit(vec![commit]).unwrap();
        }
        assert_eq!(state.table(GroupId(0)).rows(), 20 * GROUP_ROWS_MAX + 1);
        state.write_all().unwrap();
        assert_eq!((state.table(GroupId(0)).rows(), state.bytes), (0, 0));
        drop(state);
        let state = open(directory.path());
        assert_eq!(state.applied(GroupId(0)).unwrap(), Some(commit(GroupId(0), 20).applied));
        assert_eq!(state.table(GroupId(0)).page(b"", b"", 20_000).unwrap().len(), 20 * GROUP_ROWS_MAX + 1);
    }

    /// A short file replaces a long one while the state is changed, and readers do not notice.
    #[test]
    fn a_long_file_with_little_in_it_is_replaced_while_in_use() {
        let directory = tempfile::tempdir().unwrap();
        let names = || {
            let names = std::fs::read_dir(directory.path()).unwrap();
            let mut names: Vec<_> =
                names.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
            names.retain(|name| name != "state.rows");
            names.sort();
            names
        };
        let groups = [GroupId(0), GroupId(257)];
        let mut expected: BTreeMap<(GroupId, Bytes), Bytes> = BTreeMap::new();
        let mut state = open(directory.path());
        let mut index = 0;
        let mut change = |state: &mut SledState, rows: std::ops::Range<u64>, value: Option<usize>| {
            index += 1;
            for group in groups {
                let mut commit = commit(group, index);
                for row in rows.clone() {
                    let key = Bytes::from(format!("{:016x}", row.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
                    let value = value.map(|length| Bytes::from(vec![index as u8; length]));
                    commit.batch.changes.push((key, value));
                }
                for (key, value) in commit.batch.changes.clone() {
                    match value {
                        Some(value) => expected.insert((group, key), value),
                        None => expected.remove(&(group, key)),
                    };
                }
                state.commit(vec![commit]).unwrap();
            }
        };
        for page in 0..100 {
            change(&mut state, page * 100..(page + 1) * 100, Some(1000));
        }
        for page in 0..90 {
            change(&mut state, page * 100..(page + 1) * 100, None);
        }
        let before = state.db.size_on_disk();
        state.copy_soon();
        let mut now = Instant::now();
        let mut rounds = 0;
        while names() != ["state.1"] {
            rounds += 1;
            now += Duration::from_secs(60);
            state.write_due(now).unwrap();
            let from = rounds * 37 % 9_900;
            change(&mut state, from..from + 40, (rounds % 3 > 0).then_some(10));
            std::thread::sleep(Duration::from_millis(1));
        }
        assert!(rounds > 3);
        assert!(state.db.size_on_disk() < before / 2, "{} of {before} bytes", state.db.size_on_disk());
        let check = |state: &SledState| {
            for group in groups {
                let rows = state.table(group).page(b"", b"", 100_000).unwrap();
                let expected = expected.iter().filter(|((of, _), _)| *of == group);
                let expected: Vec<_> =
                    expected.map(|((_, key), value)| (key.clone(), value.clone())).collect();
                assert!(rows == expected, "{} rows of {group}, not {}", rows.len(), expected.len());
                assert_eq!(state.applied(group).unwrap().unwrap().index, index);
            }
        };
        check(&state);
        state.close().unwrap();
        assert_eq!(names(), ["state", "state.clean"]);
        assert_eq!(state_files::take_marker(directory.path()).unwrap(), Some(true));
        let state = open(directory.path());
        check(&state);
    }
}
