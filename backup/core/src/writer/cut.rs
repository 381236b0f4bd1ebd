//! Takes an instant, reads until no entry before it can be missing, and writes the manifest (BK-1).
//!
//! A cause is committed before its effect is proposed. So if a whole pass brings no entry before the cut, that pass has found the causes of
//! all that the passes before it have brought, whatever leaders and clocks did meanwhile.

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::limits::CLOCK_AHEAD_MAX;
use eggs_proto::{GroupId, Message as _, Time, pb};

use super::Writer;
use super::follow::oldest_needed;
use crate::error::BackupError;
use crate::files::Name;
use crate::place::{Place, write_file};
use crate::source::Source;

/// A cut is begun again if a log has got a gap meanwhile, and so is the registry if it changes between two pages.
const TRIES_MAX: usize = 5;
/// The passes for one cut. Two are usual; further ones wait for entries that are on their way.
const PASSES_MAX: usize = 100;
const PASSES_WITHOUT_PAUSE: usize = 2;
const PASS_PAUSE: Duration = Duration::from_millis(50);

/// What a caller wants of one round.
#[derive(Debug, Clone, Copy, Default)]
pub struct Round {
    /// The place should have a cut of this instant or a later one, also if nothing has changed.
    pub not_before: Time,
    /// As in [`pb::BackupManifest`].
    pub complete_at: Time,
    /// A drill reads the place, so nothing is removed.
    pub is_held: bool,
}

impl<P: Place> Writer<P> {
    /// Makes a backup of all that was acknowledged before the call, and returns its instant. If the place has it all, nothing is written.
    ///
    /// # Errors
    /// If the cluster or the place does not answer, or another janitor has written there.
    pub async fn cut(&mut self, source: &impl Source, round: Round) -> Result<Time, BackupError> {
        let cut = self.read_until_closed(source, round.not_before).await?;
        // The registry comes last, so that it has every disk and area that the shards name.
        self.read_registry(source).await?;
        let is_enough = |newest: &pb::BackupManifest| {
            newest.cut >= round.not_before.0 && newest.complete_at >= round.complete_at.0
        };
        if self.has_news() || !self.newest().is_some_and(is_enough) {
            self.write_manifest(source, cut, round.complete_at).await?;
        }
        self.tidy(source, round.is_held).await?;
        Ok(cut)
    }

    /// Reads until the groups have no more entries up to an instant, and returns that.
    ///
    /// # Errors
    /// If the cluster or the place does not answer.
    pub async fn read_until_closed(
        &mut self,
        source: &impl Source,
        not_before: Time,
    ) -> Result<Time, BackupError> {
        for _ in 0..TRIES_MAX {
            self.follow(source).await?;
            // No base is later than this, since the logs were read after the bases.
            let now = source.now();
            // A restore takes the latest cut, so this one follows the one before also if clocks were set back, unless they were far off.
            let previous = Time(self.draft.cut).min(now.saturating_add(CLOCK_AHEAD_MAX / 2));
            let cut = self.latest_clock().max(now).max(not_before).max(previous.next());
            if self.close(source, cut).await? {
                return Ok(cut);
            }
        }
        Err(BackupError::Source("the logs are cut faster than they are read".to_owned()))
    }

    /// Returns false if a log has a gap, because its snapshot may be after the cut.
    async fn close(&mut self, source: &impl Source, cut: Time) -> Result<bool, BackupError> {
        for passes in 0..PASSES_MAX {
            if passes >= PASSES_WITHOUT_PAUSE {
                source.pause(PASS_PAUSE).await;
            }
            // A group whose clock has reached the cut adds nothing before it.
            let open = self.groups.iter().filter(|(_, stored)| Time(stored.clock) < cut);
            let open = open.map(|(&group, _)| group).collect();
            let pass = self.pass(source, open, cut).await?;
            if pass.has_gaps || !pass.is_open {
                return Ok(!pass.has_gaps);
            }
        }
        Err(BackupError::Source("some groups do not commit their entries".to_owned()))
    }

    async fn read_registry(&mut self, source: &impl Source) -> Result<(), BackupError> {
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

    /// Writes this page and the following ones. `None`: the rows have changed meanwhile.
    async fn write_registry(
        &self,
        source: &impl Source,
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

    /// Writes the last entries, and then the manifest (BK-3).
    async fn write_manifest(
        &mut self,
        source: &impl Source,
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
            // Otherwise a quiet cluster would carry the entries before a new base from run to run for ever.
            let has_new_base = manifest
                .groups
                .iter()
                .any(|group| group.base.is_some_and(|base| base.number == manifest.number));
            tail = self.log.tail(self.plan.sizes.tail_bytes).filter(|_| !has_new_base);
            let run = self.log.finish(&self.place).await?;
            manifest.log.extend((run.files > 0).then_some(run));
        }
        if tail.is_none() {
            continued.log.clone_from(&manifest.log);
        }
        let number = manifest.number;
        write_file(&self.place, Name::Manifest(number), &manifest.encode_to_vec()).await?;
        self.manifests.insert(number, manifest);
        self.begin_draft(continued, number + 1, source);
        self.log = self.begin_run(source).with_tail(tail.unwrap_or_default());
        Ok(())
    }
}
