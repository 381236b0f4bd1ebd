//! Distinguishes the *lines* (diverging histories) of backups that result from a restore, or from starting a
//! cluster from older metadata (BK-8).

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::limits::LEVEL_0_5_0;
use eggs_proto::tiers::LEADER_EPOCHS_MAX;
use eggs_proto::{BlockServiceId, ClusterId, GroupId, Time, backups, pb};
use eggs_rules::doubt::DestructiveWork;

use crate::error::BackupError;
use crate::source::BackupSource;

/// Maximum time between the instants (cuts) that different disks or buckets capture in the same backup round.
const ROUND_MAX: Duration = Duration::from_secs(2);

/// The registry's record of backups that contain changes which the cluster lacks.
#[derive(Debug, Clone, Copy, Default)]
pub struct BackupReview {
    /// The registry knows about diverged backups that were taken up to this instant. A disk or bucket with a
    /// later diverged backup is left untouched.
    pub known_until: Time,
    /// Set while the deletion of old backups is suspended because of a suspected restore or clock jump, for
    /// example. Backups taken up to this instant are then kept, and a bucket keeps all its backups.
    pub kept_until: Option<Time>,
}

impl BackupReview {
    pub fn of(map: &pb::ClusterMapReply) -> BackupReview {
        let known = map.backup_settings.as_ref().map_or(Time::ZERO, pb::BackupSettings::known_until);
        // If the registry cannot record a diverged backup yet, treat every backup as known. Otherwise all
        // backups would stop until the upgrade is finished.
        let can_note = map.level >= LEVEL_0_5_0 || backups::awaits_review(map);
        BackupReview {
            known_until: if can_note { known } else { Time::MAX },
            kept_until: DestructiveWork::Thinning.waits(map).then_some(known),
        }
    }

    /// Returns whether the registry has already recorded this backup as diverged, or another backup that was
    /// written in the same backup round.
    fn knows(&self, manifest: &pb::BackupManifest) -> bool {
        is_from_round_until(manifest, self.known_until)
    }

    /// Returns whether this backup must be kept until an admin has reviewed it.
    pub(crate) fn keeps(&self, manifest: &pb::BackupManifest) -> bool {
        self.kept_until.is_some_and(|cut| is_from_round_until(manifest, cut))
    }
}

/// Returns whether a backup was written in the backup round that captured the instant `cut`, or in an earlier
/// round. Each disk or bucket picks its own instant, so the backups of one round can be slightly later than
/// `cut`.
fn is_from_round_until(manifest: &pb::BackupManifest, cut: Time) -> bool {
    let later_by = Time(manifest.cut).since(cut);
    let has_later_entries = manifest.groups.iter().any(|group| Time(group.clock) > cut);
    later_by.is_zero() || later_by <= ROUND_MAX && !has_later_entries
}

/// Returns whether the cluster's history is a continuation of the newest backup on a disk or bucket.
///
/// # Errors
/// Returns [`BackupError::Ahead`] if the histories have diverged and the registry does not know that yet.
/// Returns another error if the cluster does not respond.
pub async fn is_continued(
    source: &impl BackupSource,
    cluster: ClusterId,
    place: BlockServiceId,
    newest: &pb::BackupManifest,
) -> Result<bool, BackupError> {
    let is_continued = newest.cluster_id[..] == cluster.0[..]
        && knows_leader_epoch_of(source, newest).await?
        && has_entries_of(source, place, newest).await?;
    if is_continued || source.review().knows(newest) {
        Ok(is_continued)
    } else {
        Err(BackupError::Ahead(Time(newest.cut)))
    }
}

/// Returns whether the registry's history is consistent with the leader epoch recorded in `manifest`. This
/// detects a cluster that was started from an older copy of its metadata, even if its logs have since grown
/// past the backup.
async fn knows_leader_epoch_of(
    source: &impl BackupSource,
    manifest: &pb::BackupManifest,
) -> Result<bool, BackupError> {
    let op = pb::ReadRegistry { known_digest: manifest.registry_digest.clone(), ..Default::default() };
    let reigns = source.read_registry(op).await.map_err(BackupError::Source)?.reigns;
    let is_forgotten =
        reigns.len() >= LEADER_EPOCHS_MAX && reigns.iter().all(|&reign| manifest.reign < reign);
    Ok(manifest.reign == 0 || is_forgotten || reigns.contains(&manifest.reign))
}

/// Returns whether the cluster has all log entries of the backup. Asks each group's leader for the last entry
/// of that group in the backup.
async fn has_entries_of(
    source: &impl BackupSource,
    place: BlockServiceId,
    manifest: &pb::BackupManifest,
) -> Result<bool, BackupError> {
    let mut left = manifest
        .groups
        .iter()
        .map(|stored| (GroupId(stored.group as u16), stored))
        .collect::<BTreeMap<_, _>>();
    while let Some(&first) = left.keys().next() {
        let op =
            pb::ReadLog { groups: cursors(left.values().copied()), reader: place.0, ..Default::default() };
        let reply = source.read_log(first, op).await.map_err(BackupError::Source)?;
        for part in reply.parts {
            if left.remove(&GroupId(part.group as u16)).is_some_and(|stored| has_diverged(stored, &part)) {
                return Ok(false);
            }
        }
        if left.contains_key(&first) {
            return Err(BackupError::Source(format!("the leader of {first} sent no data for that group")));
        }
    }
    Ok(true)
}

/// Returns log cursors for the groups that may have the same leader as the first group.
pub(crate) fn cursors<'a>(groups: impl Iterator<Item = &'a pb::BackupGroup>) -> Vec<pb::LogCursor> {
    let is_shard = |stored: &pb::BackupGroup| GroupId(stored.group as u16).shard().is_some();
    let mut groups = groups.peekable();
    let first_is_shard = groups.peek().is_some_and(|first| is_shard(first));
    let alike = groups.filter(|stored| is_shard(stored) == first_is_shard);
    alike
        .map(|stored| pb::LogCursor { group: stored.group, index: stored.index, term: stored.term })
        .collect()
}

/// Returns whether the group's log has diverged from the backup. The clocks are compared too, because two
/// clusters started from the same copy of the metadata may give different entries the same index and term,
/// but never the same time.
pub(crate) fn has_diverged(stored: &pb::BackupGroup, part: &pb::LogPart) -> bool {
    let is_at_cursor = part.entries.is_empty() && !stored.hash.is_empty();
    part.lacks_cursor || is_at_cursor && part.end.as_ref().is_some_and(|end| end.clock != stored.clock)
}

/// Returns whether restoring `best` would lose changes in `other` that no admin has discarded.
pub fn competes(best: &pb::BackupManifest, other: &pb::BackupManifest) -> bool {
    if other.cluster_id == best.cluster_id {
        let is_diverged = other.rival_cut < best.rival_cut
            && other.cut > best.superseded_until
            && other.cut <= best.rival_cut;
        let has_diverged_line = other.rival_cut > best.rival_cut.max(best.superseded_until);
        return is_diverged || has_diverged_line;
    }
    // Version 0.4.0 did not record which backup a cluster was restored from.
    let superseded_until = if best.superseded_until == 0 { best.cut } else { best.superseded_until };
    other.cut > superseded_until
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diverged_backup_histories_conflict_until_one_is_discarded() {
        let manifest =
            |(cluster, cut, superseded_until, rival_cut): (u8, u64, u64, u64)| pb::BackupManifest {
                cluster_id: vec![cluster].into(),
                cut,
                superseded_until,
                rival_cut,
                ..Default::default()
            };
        for (case, best, other, expected) in [
            ("an earlier backup of the same line", (1, 30, 0, 0), (1, 20, 0, 0), false),
            ("the backup that was restored", (2, 30, 20, 0), (1, 20, 0, 0), false),
            ("the original went on beside a trial", (2, 30, 20, 0), (1, 25, 0, 0), true),
            ("the same with a trial of 0.4.0", (2, 30, 0, 0), (1, 35, 0, 0), true),
            ("a start from older metadata", (1, 30, 0, 20), (1, 20, 0, 0), true),
            ("its own backup from before it knew", (1, 30, 0, 20), (1, 25, 0, 0), false),
            ("the original went on beside its image", (1, 40, 0, 0), (1, 30, 0, 20), true),
            ("older metadata after the review", (1, 40, 20, 0), (1, 20, 0, 0), false),
        ] {
            assert_eq!(competes(&manifest(best), &manifest(other)), expected, "{case}");
        }
    }

    #[test]
    fn backup_just_after_a_review_counts_as_reviewed_only_if_it_has_no_newer_changes() {
        const SECOND: u64 = 1_000_000_000;
        let review = BackupReview { known_until: Time(10 * SECOND), kept_until: Some(Time(10 * SECOND)) };
        let knows = |cut: u64, last_entry: u64| {
            let groups = vec![pb::BackupGroup { clock: last_entry * SECOND, ..Default::default() }];
            let manifest = pb::BackupManifest { cut: cut * SECOND, groups, ..Default::default() };
            // A known backup is not reported again, so it must be kept: nothing else would protect it.
            assert_eq!(review.keeps(&manifest), review.knows(&manifest));
            review.knows(&manifest)
        };
        assert!(knows(10, 10) && knows(12, 9));
        assert!(!knows(12, 11) && !knows(13, 9));
    }
}
