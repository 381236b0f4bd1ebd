//! Makes a consistent point-in-time backup (a cut): picks an instant, reads the logs until no entry before
//! that instant can be missing, and writes the manifest (BK-1).
//!
//! A log entry is committed before any entry that it causes is proposed. Therefore, if a whole pass over the
//! groups finds no new entry before the chosen instant, the causes of all entries from earlier passes have
//! been read, regardless of leader changes and clock errors.

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::limits::CLOCK_AHEAD_MAX;
use eggs_proto::{GroupId, Message as _, Time, pb};

use super::BackupWriter;
use super::follow::oldest_needed;
use crate::error::BackupError;
use crate::files::BackupFileName;
use crate::place::{BackupStorage, find_manifest, write_file};
use crate::source::BackupSource;

/// Maximum number of attempts to capture a consistent backup (a cut) or to read the registry. A backup is
/// retried if a gap appears in a log, and the registry is read again if it changes between two pages.
const TRIES_MAX: usize = 5;
/// Maximum number of times that the groups' logs are read for one backup. Two passes are typical, and further
/// passes wait for entries that are still in flight.
const PASSES_MAX: usize = 100;
const PASSES_WITHOUT_PAUSE: usize = 2;
const PASS_PAUSE: Duration = Duration::from_millis(50);

/// Options for one backup round.
#[derive(Debug, Clone, Copy, Default)]
pub struct BackupRoundOptions {
    /// The disk or bucket must end up with a backup taken at or after this instant, even if nothing has
    /// changed.
    pub not_before: Time,
    /// The instant as of which a bucket has the contents of all files, to be recorded in the
    /// [`pb::BackupManifest`].
    pub complete_at: Time,
    /// Whether a trial restore (drill) is reading these backups. If so, no backup file is removed.
    pub is_held: bool,
}

impl<P: BackupStorage> BackupWriter<P> {
    /// Backs up everything that was acknowledged before the call, and returns the instant that the backup
    /// captures. Writes nothing if the newest backup is already up to date.
    ///
    /// # Errors
    /// Fails if the cluster or the backup's disk or bucket does not respond, or if another janitor has
    /// written a backup there.
    pub async fn cut(
        &mut self,
        source: &impl BackupSource,
        round: BackupRoundOptions,
    ) -> Result<Time, BackupError> {
        let cut = self.read_until_closed(source, round.not_before).await?;
        // Read the registry last, so that its backup contains every disk and access area that the shards
        // reference.
        self.read_registry(source).await?;
        let is_enough = |newest: &pb::BackupManifest| {
            newest.cut >= round.not_before.0 && newest.complete_at >= round.complete_at.0
        };
        if self.has_new_changes() || !self.newest().is_some_and(is_enough) {
            self.write_manifest(source, cut, round.complete_at).await?;
        }
        self.tidy(source, round.is_held).await?;
        Ok(cut)
    }

    /// Picks the instant for a backup, reads the logs until no group has further entries up to that instant,
    /// and returns the instant.
    ///
    /// # Errors
    /// Fails if the cluster or the backup's disk or bucket does not respond.
    pub async fn read_until_closed(
        &mut self,
        source: &impl BackupSource,
        not_before: Time,
    ) -> Result<Time, BackupError> {
        for _ in 0..TRIES_MAX {
            self.follow(source).await?;
            // No base snapshot is later than `now`, because the logs were read after the bases.
            let now = source.now();
            // A restore uses the backup with the latest timestamp (cut), so the new timestamp must be later
            // than the previous one even if clocks were set back. The exception is a previous timestamp that
            // is far in the future.
            let previous = Time(self.draft.cut).min(now.saturating_add(CLOCK_AHEAD_MAX / 2));
            let cut = self.latest_clock().max(now).max(not_before).max(previous.next());
            if self.close(source, cut).await? {
                return Ok(cut);
            }
        }
        Err(BackupError::Source("the logs are truncated faster than they are read".to_owned()))
    }

    /// Reads the groups' logs until no entry before the instant `cut` can be missing. Returns false if a log
    /// has a gap, because the snapshot that fills the gap may be later than `cut`.
    async fn close(&mut self, source: &impl BackupSource, cut: Time) -> Result<bool, BackupError> {
        for passes in 0..PASSES_MAX {
            if passes >= PASSES_WITHOUT_PAUSE {
                source.pause(PASS_PAUSE).await;
            }
            // Skip groups whose clock has reached the instant `cut`, because they cannot add earlier log
            // entries.
            let open = self.groups.iter().filter(|(_, stored)| Time(stored.clock) < cut);
            let open = open.map(|(&group, _)| group).collect();
            let pass = self.pass(source, open, cut).await?;
            if pass.has_gaps || !pass.is_open {
                return Ok(!pass.has_gaps);
            }
        }
        Err(BackupError::Source("some groups are not committing their log entries".to_owned()))
    }

    async fn read_registry(&mut self, source: &impl BackupSource) -> Result<(), BackupError> {
        for _ in 0..TRIES_MAX {
            let known_digest = self.draft.registry_digest.clone();
            let op = pb::ReadRegistry { known_digest, after: Bytes::new() };
            let first = source.read_registry(op).await.map_err(BackupError::Source)?;
            self.draft.level = first.level;
            self.draft.restores = first.restores;
            self.draft.superseded_until = first.superseded_until;
            self.draft.rival_cut = first.rival_cut;
            self.draft.reign = first.reigns.last().copied().unwrap_or(0);
            self.draft.addresses.clone_from(&first.addresses);
            if first.digest == self.draft.registry_digest {
                return Ok(());
            }
            let digest = Bytes::copy_from_slice(&first.digest);
            if let Some(run) = self.write_registry(source, first).await? {
                self.draft.registry = Some(run);
                self.draft.registry_digest = digest;
                return Ok(());
            }
        }
        Err(BackupError::Source("the registry changes faster than it is read".to_owned()))
    }

    /// Writes `page` and all following pages of the registry as one record sequence (run). Returns `None` if
    /// the registry's rows changed in the meantime.
    async fn write_registry(
        &self,
        source: &impl BackupSource,
        mut page: pb::RegistryRows,
    ) -> Result<Option<pb::BackupRun>, BackupError> {
        let mut run = self.begin_run(source);
        let digest = page.digest.clone();
        while page.digest == digest {
            let last = page.rows.last().map(|row| row.key.clone());
            let record =
                pb::BackupRecord { group: GroupId::SHUCKLE.0.into(), rows: page.rows, ..Default::default() };
            run.push(&self.place, &record).await?;
            let Some(after) = last.filter(|_| page.more) else {
                return run.finish(&self.place).await.map(Some);
            };
            let op = pb::ReadRegistry { known_digest: Bytes::new(), after };
            page = source.read_registry(op).await.map_err(BackupError::Source)?;
        }
        Ok(None)
    }

    /// Writes the remaining log entries, and then the manifest (BK-3).
    async fn write_manifest(
        &mut self,
        source: &impl BackupSource,
        cut: Time,
        complete_at: Time,
    ) -> Result<(), BackupError> {
        let mut manifest = pb::BackupManifest {
            cut: cut.0,
            complete_at: complete_at.0,
            groups: self.groups.values().cloned().collect(),
            ..self.draft.clone()
        };
        let oldest_needed = oldest_needed(&manifest.groups);
        manifest.log.retain(|run| run.number >= oldest_needed);
        let mut continued = manifest.clone();
        let mut tail = None;
        if oldest_needed <= manifest.number {
            // After a new base snapshot, do not carry the last log entries (the tail) over to the next backup
            // round. Otherwise a mostly idle cluster would copy the entries from before that snapshot from
            // file to file forever.
            let has_new_base = manifest
                .groups
                .iter()
                .any(|group| group.base.is_some_and(|base| base.number == manifest.number));
            tail = self.log.tail(self.plan.sizes.tail_bytes).filter(|_| !has_new_base);
            let run = self.log.finish(&self.place).await?;
            if run.files > 0 {
                manifest.log.push(run);
            }
        }
        if tail.is_none() {
            continued.log.clone_from(&manifest.log);
        }
        let number = manifest.number;
        self.check_previous_manifest().await?;
        write_file(&self.place, BackupFileName::Manifest(number), &manifest.encode_to_vec()).await?;
        self.manifests.insert(number, manifest);
        self.begin_draft(continued, number + 1, source);
        self.log = self.begin_run(source).with_tail(tail.unwrap_or_default());
        Ok(())
    }

    /// Fails if the place has been cleared since this writer read or wrote the previous manifest. The next
    /// manifest would otherwise hide newer backups, which have lower numbers (BK-3).
    async fn check_previous_manifest(&self) -> Result<(), BackupError> {
        let number = self.draft.number - 1;
        if number == 0 {
            return Ok(());
        }
        match find_manifest(&self.place, number).await {
            Ok(Some(stored)) if self.manifests.get(&number) == Some(&stored) => Ok(()),
            Ok(Some(_)) => Err(BackupError::Overtaken),
            Ok(None) => Err(BackupError::Damaged(format!("{} is missing", BackupFileName::Manifest(number)))),
            // A damaged manifest must not stop the backups.
            Err(BackupError::Damaged(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
