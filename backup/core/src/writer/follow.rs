//! Reads the log entries that a backup lacks, and fetches a snapshot of each group whose log has a gap or has
//! grown too long.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::{GroupId, Message as _, Time, pb};

use super::{BackupSizeLimits, BackupWriter};
use crate::error::BackupError;
use crate::lines::{cursors, has_diverged};
use crate::place::BackupStorage;
use crate::source::BackupSource;

/// After this many bytes of snapshots have been fetched, the logs are read again, so that the metadata
/// daemons continue to retain the entries that are not yet backed up.
const BASE_BYTES_PER_PASS: u64 = 256 << 20;
/// Approximate total size of the base snapshots that one backup round replaces. Together with
/// `RENEWED_GROUPS_MAX`, this limit keeps rounds short, so that backups stay frequent.
const RENEWED_BYTES_MAX: u64 = 64 << 20;
const RENEWED_GROUPS_MAX: usize = 32;
/// Maximum number of times that a backup round waits `SNAPSHOT_WAIT` for metadata daemons to finish taking a
/// snapshot. After that, the next round continues the work.
const SNAPSHOT_WAITS_MAX: usize = 50;
const SNAPSHOT_WAIT: Duration = Duration::from_millis(200);

/// The reason why a group needs a new base snapshot.
#[derive(Debug, Clone, Copy)]
pub(super) enum BaseRenewal {
    /// The group's log does not continue from the last entry stored in the backup.
    Gap,
    /// The backed-up log is too long or too old, so its old record sequences (runs) should be dropped. The
    /// entries after `index_min` are in the runs numbered `log_from` and higher.
    LongLog { index_min: u64, log_from: u64 },
}

/// Results of one pass over the groups' logs.
#[derive(Debug, Default)]
pub(super) struct LogPassResult {
    pub has_gaps: bool,
    /// Whether this read of the logs found an entry that may be earlier than the instant being backed up, or
    /// found that such an entry may still be in flight.
    pub is_open: bool,
}

impl<P: BackupStorage> BackupWriter<P> {
    /// Reads all log entries that the groups have committed. Each backup file is written as soon as it is
    /// full, but becomes part of a backup only when the next manifest is written.
    ///
    /// # Errors
    /// Fails if the cluster or the backup's disk or bucket does not respond.
    pub async fn follow(&mut self, source: &impl BackupSource) -> Result<(), BackupError> {
        self.plan_renewals(source.now());
        let mut waits = 0;
        while waits < SNAPSHOT_WAITS_MAX {
            let is_waiting = self.renew(source).await?;
            let all = self.groups.keys().copied().collect();
            if !self.pass(source, all, Time::ZERO).await?.has_gaps {
                return Ok(());
            }
            waits += 1;
            if is_waiting {
                source.pause(SNAPSHOT_WAIT).await;
            }
        }
        Err(BackupError::Source("snapshots of some groups are still missing".to_owned()))
    }

    /// Reads each group in `left` up to its last applied entry, usually with one request per leader.
    pub(super) async fn pass(
        &mut self,
        source: &impl BackupSource,
        mut left: BTreeSet<GroupId>,
        cut: Time,
    ) -> Result<LogPassResult, BackupError> {
        let mut pass = LogPassResult::default();
        while let Some(&first) = left.first() {
            let op = pb::ReadLog {
                groups: cursors(left.iter().filter_map(|group| self.groups.get(group))),
                snapshot: None,
                cut: cut.0,
                reader: self.plan.place.0,
            };
            let reply = source.read_log(first, op).await.map_err(BackupError::Source)?;
            let makes_progress =
                |part: &pb::LogPart| part.is_gap || part.end.is_some() || !part.entries.is_empty();
            if !reply.parts.iter().any(|part| part.group == u32::from(first.0) && makes_progress(part)) {
                return Err(BackupError::Source(format!(
                    "the leader of {first} sent no data for that group"
                )));
            }
            for part in reply.parts {
                let group = GroupId(part.group as u16);
                if !left.contains(&group) {
                    continue;
                }
                if part.is_gap || part.end.is_some() {
                    left.remove(&group);
                }
                self.take_part(group, part, cut, source.now(), &mut pass).await?;
            }
        }
        Ok(pass)
    }

    async fn take_part(
        &mut self,
        group: GroupId,
        part: pb::LogPart,
        cut: Time,
        now: Time,
        pass: &mut LogPassResult,
    ) -> Result<(), BackupError> {
        let Some(stored) = self.groups.get_mut(&group) else { return Ok(()) };
        if has_diverged(stored, &part) {
            return Err(BackupError::Diverged);
        }
        let is_other_state =
            |end: &pb::LogEnd| part.entries.is_empty() && !stored.hash.is_empty() && end.hash != stored.hash;
        if part.is_gap || part.end.as_ref().is_some_and(is_other_state) {
            pass.has_gaps = true;
            self.renewals.insert(group, BaseRenewal::Gap);
            return Ok(());
        }
        if !part.entries.is_empty() {
            pass.is_open |= !cut.is_unset() && part.entries.iter().any(|entry| is_stamped_by(entry, cut));
            let record = pb::BackupRecord {
                group: stored.group,
                rows: Vec::new(),
                generation: stored.generation,
                after: stored.index,
                entries: part.entries,
            };
            self.log.push(&self.place, &record).await?;
            stored.index += record.entries.len() as u64;
            stored.term = part.term;
            stored.hash = Bytes::new();
            if stored.log_from == 0 {
                stored.log_from = self.draft.number;
                stored.logged_since = now.0;
            }
        }
        if let Some(end) = part.end {
            pass.is_open |= end.has_pending && Time(end.clock) < cut;
            // Copy the hash, because it is a slice that would keep the whole reply, possibly megabytes, in
            // memory.
            stored.hash = Bytes::copy_from_slice(&end.hash);
            stored.clock = end.clock;
        }
        Ok(())
    }

    /// If the backed-up log is too long or too old, schedules new base snapshots for the groups that depend
    /// on its oldest record sequences (runs).
    fn plan_renewals(&mut self, now: Time) {
        if !self.renewals.is_empty() {
            return;
        }
        let sizes = self.plan.sizes;
        let is_long = is_long(&self.draft.log, &self.groups, sizes);
        let is_due = |stored: &pb::BackupGroup| is_long && stored.log_from != 0 || is_old(stored, now, sizes);
        let mut logged: Vec<_> = self.groups.iter().filter(|(_, stored)| is_due(stored)).collect();
        logged.sort_by_key(|(_, stored)| stored.log_from);
        let mut bytes = 0;
        for (&group, stored) in logged.into_iter().take(RENEWED_GROUPS_MAX) {
            if bytes >= RENEWED_BYTES_MAX {
                break;
            }
            bytes += base_bytes(stored);
            self.renewals
                .insert(group, BaseRenewal::LongLog { index_min: stored.index, log_from: self.draft.number });
        }
    }

    /// Fetches the scheduled base snapshots. Returns whether a metadata daemon is still taking a snapshot.
    async fn renew(&mut self, source: &impl BackupSource) -> Result<bool, BackupError> {
        let mut is_waiting = false;
        let mut bytes = 0;
        for (group, renewal) in self.renewals.clone() {
            if bytes >= BASE_BYTES_PER_PASS {
                break;
            }
            let index_min = match renewal {
                BaseRenewal::Gap => 1,
                BaseRenewal::LongLog { index_min, .. } => index_min,
            };
            let Some(base) = self.fetch_base(source, group, index_min).await? else {
                is_waiting = true;
                continue;
            };
            bytes += base.run.bytes;
            self.renewals.remove(&group);
            if let Some(stored) = self.groups.get_mut(&group) {
                base.install(stored, renewal);
                stored.logged_since = source.now().0;
            }
        }
        Ok(is_waiting)
    }

    /// Copies a snapshot of `group` that covers the log at least up to `index_min` into the backup folder.
    /// Returns `None` if the metadata daemon has no such snapshot yet, or replaced the snapshot while it was
    /// being read.
    async fn fetch_base(
        &self,
        source: &impl BackupSource,
        group: GroupId,
        index_min: u64,
    ) -> Result<Option<BaseSnapshot>, BackupError> {
        let mut run = self.begin_run(source);
        let mut position = Bytes::new();
        // The first part of a row that is too long for one reply.
        let mut begun: Option<pb::StoredRow> = None;
        loop {
            let is_first = position.is_empty();
            let snapshot = Some(pb::SnapshotCursor { group: group.0.into(), index_min, position });
            let op = pb::ReadLog { snapshot, reader: self.plan.place.0, ..Default::default() };
            let reply = source.read_log(group, op).await.map_err(BackupError::Source)?;
            let Some(part) = reply.snapshot.filter(|part| part.is_first == is_first) else { return Ok(None) };
            let mut rows = part.rows;
            if let Some((begun, rest)) = begun.take().zip(rows.first_mut()) {
                rest.value = [&begun.value[..], &rest.value[..]].concat().into();
            }
            if part.is_cut {
                begun = rows.pop();
            }
            let record = pb::BackupRecord { group: group.0.into(), rows, ..Default::default() };
            run.push(&self.place, &record).await?;
            if part.next.is_empty() {
                let run = run.finish(&self.place).await?;
                return Ok(Some(BaseSnapshot { run, index: part.index, term: part.term }));
            }
            position = part.next;
        }
    }
}

/// A group's base snapshot that has been written to the backup folder.
struct BaseSnapshot {
    run: pb::BackupRun,
    index: u64,
    term: u64,
}

impl BaseSnapshot {
    fn install(self, stored: &mut pb::BackupGroup, renewal: BaseRenewal) {
        stored.base = Some(self.run);
        stored.base_index = self.index;
        match renewal {
            BaseRenewal::LongLog { log_from, .. } if self.index < stored.index => stored.log_from = log_from,
            _ => {
                stored.generation += 1;
                stored.log_from = 0;
                stored.index = self.index;
                stored.term = self.term;
                stored.hash = Bytes::new();
            }
        }
    }
}

pub(super) fn is_old(group: &pb::BackupGroup, now: Time, sizes: BackupSizeLimits) -> bool {
    group.log_from != 0 && now.since(Time(group.logged_since)) >= sizes.log_age_max
}

fn base_bytes(group: &pb::BackupGroup) -> u64 {
    group.base.map_or(0, |base| base.bytes)
}

/// Returns the number of the oldest sequence of log records (run) that any of `groups` still needs, or
/// `u64::MAX` if they need none.
pub(super) fn oldest_needed<'a>(groups: impl IntoIterator<Item = &'a pb::BackupGroup>) -> u64 {
    let logged = groups.into_iter().map(|group| group.log_from).filter(|&number| number != 0);
    logged.min().unwrap_or(u64::MAX)
}

/// Returns whether the log is long enough to warrant new base snapshots. The parts of the log (runs) that the
/// next manifest will drop are not counted, because a bucket's writer reads the logs many times between
/// manifests, and would otherwise fetch snapshots each time.
fn is_long(
    log: &[pb::BackupRun],
    groups: &BTreeMap<GroupId, pb::BackupGroup>,
    sizes: BackupSizeLimits,
) -> bool {
    let oldest_needed = oldest_needed(groups.values());
    let needed = || log.iter().filter(|run| run.number >= oldest_needed);
    let bytes: u64 = needed().map(|run| run.bytes).sum();
    let bases: u64 = groups.values().map(base_bytes).sum();
    bytes > sizes.log_bytes_min.max(2 * bases) || needed().count() > sizes.runs_max
}

/// Returns whether the leader proposed `entry` at or before `cut`, according to its own clock. An entry is
/// never applied at an earlier instant than its timestamp.
fn is_stamped_by(entry: &Bytes, cut: Time) -> bool {
    !entry.is_empty() && pb::LogEntry::decode(entry.clone()).is_ok_and(|entry| Time(entry.time) <= cut)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_length_counts_only_runs_that_a_group_needs() {
        let log = [1, 2, 3].map(|number| pb::BackupRun { number, id: 0, files: 1, bytes: 100 });
        let by_bytes = BackupSizeLimits { log_bytes_min: 150, ..BackupSizeLimits::default() };
        let by_runs = BackupSizeLimits { runs_max: 1, ..BackupSizeLimits::default() };
        for (log_from, expected) in [([2, 4], true), ([3, 4], false), ([0, 4], false), ([0, 0], false)] {
            let stored = log_from.map(|log_from| pb::BackupGroup { log_from, ..Default::default() });
            let groups = [GroupId(0), GroupId(1)].into_iter().zip(stored).collect::<BTreeMap<_, _>>();
            for sizes in [by_bytes, by_runs] {
                assert_eq!(is_long(&log, &groups, sizes), expected, "{log_from:?}");
            }
        }
    }
}
