//! Writes the backups of one disk or bucket (a place).
//!
//! Each *round* reads the log entries that the groups have committed ([`follow`]), picks an instant and
//! ensures that no entry before it is missing ([`cut`]), writes a manifest, and removes the files that no
//! manifest needs ([`tidy`]).
//!
//! Manifests are numbered, and a place rejects a second file with the same name. If two janitors write
//! concurrently, only one of them can therefore write the successor of a given manifest. Each manifest
//! references only files of the previous manifest and files with its own number (BK-3).
//!
//! The numbers start again after a place has been cleared. A round therefore writes its files first, and then
//! confirms that the previous manifest is still there. If the place is cleared after that, the round either
//! loses its files, or the next writer finds and deletes them.

mod contents;
mod cut;
mod follow;
#[cfg(test)]
mod tests;
mod tidy;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::{BlockServiceId, ClusterId, GroupId, Message as _, Time, pb};

pub use self::cut::BackupRoundOptions;
use self::follow::BaseRenewal;
use crate::error::BackupError;
use crate::files::{BODY_BYTES_MAX, BackupFileName};
use crate::horizon::BackupPromise;
use crate::keep::CutRetention;
use crate::lines;
use crate::place::{BackupStorage, PlaceListing, read_manifest, write_file};
use crate::run::RunWriter;
use crate::source::BackupSource;

/// Size limits for the backup files and logs on a disk or bucket. The simulation uses small values.
#[derive(Debug, Clone, Copy)]
pub struct BackupSizeLimits {
    /// Maximum size of a file's body.
    pub file_bytes: usize,
    /// If a backup round writes fewer bytes of log entries than this, the next round rewrites them together
    /// with its own entries, so that a mostly idle cluster creates few files.
    pub tail_bytes: usize,
    /// Groups get new base snapshots once the log is larger than both this size and twice the size of all
    /// bases.
    pub log_bytes_min: u64,
    /// Groups get new base snapshots once the backed-up log consists of more than this many record sequences
    /// (runs), because the manifest lists every run.
    pub runs_max: usize,
    /// A group gets a new base snapshot once its logged entries reach this age. A purged name therefore
    /// disappears from the newest backup within twice this time.
    pub log_age_max: Duration,
}

impl Default for BackupSizeLimits {
    fn default() -> BackupSizeLimits {
        BackupSizeLimits {
            file_bytes: BODY_BYTES_MAX,
            tail_bytes: 256 << 10,
            log_bytes_min: 64 << 20,
            runs_max: 4096,
            log_age_max: Duration::from_secs(3 * 24 * 3600),
        }
    }
}

/// Configuration of a backup writer: which groups to back up, where to store them, and how long to keep the
/// backups.
#[derive(Debug, Clone)]
pub struct BackupWriterConfig {
    pub cluster: ClusterId,
    /// The disk or bucket that stores the backups.
    pub place: BlockServiceId,
    /// The groups to back up: the shards and the coordinator.
    pub groups: Vec<GroupId>,
    pub keep: CutRetention,
    pub sizes: BackupSizeLimits,
}

/// Writes backups to one place. The writer must be reopened after some errors: see
/// [`BackupError::ends_writer`].
#[derive(Debug)]
pub struct BackupWriter<P> {
    place: P,
    plan: BackupWriterConfig,
    /// The readable manifests on the disk or bucket, by number.
    manifests: BTreeMap<u64, pb::BackupManifest>,
    /// The numbers of the manifests that were unreadable when the writer was opened.
    damaged: BTreeSet<u64>,
    /// The next manifest to be written. Its groups and its last sequence of log records (run) are not filled
    /// in yet.
    draft: pb::BackupManifest,
    groups: BTreeMap<GroupId, pb::BackupGroup>,
    log: RunWriter,
    /// The groups that need a new base snapshot, each with the reason.
    renewals: BTreeMap<GroupId, BaseRenewal>,
}

impl<P: BackupStorage> BackupWriter<P> {
    /// Opens a writer that continues from the newest manifest on the disk or bucket. Starts from scratch if
    /// that manifest is damaged or belongs to a history that has diverged from the cluster's.
    ///
    /// # Errors
    /// Fails if the disk or bucket does not respond, if a newer version has written to it, or if its backup
    /// is ahead of the cluster.
    pub async fn open(
        place: P,
        plan: BackupWriterConfig,
        source: &impl BackupSource,
    ) -> Result<BackupWriter<P>, BackupError> {
        let listing = PlaceListing::read(&place).await?;
        let numbers = listing.manifests();
        let mut manifests = BTreeMap::new();
        let mut damaged = BTreeSet::new();
        for &number in &numbers {
            match read_manifest(&place, number).await {
                Ok(manifest) => _ = manifests.insert(number, manifest),
                Err(BackupError::Damaged(_)) => _ = damaged.insert(number),
                Err(error) => return Err(error),
            }
        }
        let is_continued = match manifests.values().rfind(|manifest| manifest.cut != 0) {
            Some(newest) => lines::is_continued(source, plan.cluster, plan.place, newest).await?,
            None => false,
        };
        let mut last = numbers.last().copied().unwrap_or(0);
        if listing.names().any(|name| name.number() > last) {
            // There are files without a manifest, so a backup round has failed or is in progress on another
            // janitor. Write a manifest with that round's number, after which the round's files can be
            // deleted.
            last += 1;
            let newest = manifests.values().next_back().cloned().unwrap_or_default();
            let copy = pb::BackupManifest { number: last, ..newest };
            write_file(&place, BackupFileName::Manifest(last), &copy.encode_to_vec()).await?;
            manifests.insert(last, copy);
        }
        let is_usable =
            |manifest: &&pb::BackupManifest| is_continued && listing.first_missing_file(manifest).is_none();
        let continued = manifests.get(&last).filter(is_usable).cloned().unwrap_or_default();
        let mut writer = BackupWriter {
            log: RunWriter::new(0, 0, plan.sizes.file_bytes),
            place,
            plan,
            manifests,
            damaged,
            draft: pb::BackupManifest::default(),
            groups: BTreeMap::new(),
            renewals: BTreeMap::new(),
        };
        writer.begin_draft(continued, last + 1, source);
        writer.delete_files_from_before_clear(&listing).await?;
        Ok(writer)
    }

    /// Returns the newest manifest that contains a backup.
    pub fn newest(&self) -> Option<&pb::BackupManifest> {
        self.backups().next_back()
    }

    /// Returns the manifest of the oldest backup whose data blocks must not be erased.
    pub fn oldest_promised(&self) -> Option<&pb::BackupManifest> {
        match self.plan.keep {
            CutRetention::Newest => self.newest(),
            CutRetention::For(_) => self.backups().next(),
        }
    }

    /// Returns which garbage blocks must be kept for this writer's backups. Call this only after
    /// [`BackupWriter::cut`] or [`BackupWriter::tidy`] has succeeded, because until then another janitor may
    /// have written a newer manifest.
    pub fn promise(&self) -> BackupPromise {
        self.oldest_promised().map(BackupPromise::of).unwrap_or_default()
    }

    /// Returns whether a new backup would capture new changes of the shards or the coordinator. Uses the log
    /// indexes in `map`, so it does not wake any idle group.
    pub fn is_behind(&self, map: &pb::ClusterMapReply) -> bool {
        self.has_new_changes() || self.lacks_entries(map)
    }

    /// Returns whether [`BackupWriter::follow`] would read new entries, judging by the log indexes in `map`.
    pub fn lacks_entries(&self, map: &pb::ClusterMapReply) -> bool {
        let is_ahead = |place: &pb::GroupPlace| {
            let group = self.groups.get(&GroupId(place.group as u16));
            group.is_some_and(|group| place.applied_index > group.index || place.term > group.term)
        };
        map.groups.iter().any(is_ahead)
    }

    /// Returns whether the registry has changed since the newest backup on this disk or bucket.
    ///
    /// # Errors
    /// Fails if the registry does not respond.
    pub async fn lacks_registry(&self, source: &impl BackupSource) -> Result<bool, BackupError> {
        let known_digest = self.newest().map(|newest| newest.registry_digest.clone()).unwrap_or_default();
        let op = pb::ReadRegistry { known_digest: known_digest.clone(), after: Bytes::new() };
        let reply = source.read_registry(op).await.map_err(BackupError::Source)?;
        Ok(reply.digest != known_digest)
    }

    /// Returns whether another backup round would remove old backup files, which may still contain purged
    /// names.
    pub fn is_stale(&self, source: &impl BackupSource) -> bool {
        let has_old_log =
            self.groups.values().any(|stored| follow::is_old(stored, source.now(), self.plan.sizes));
        has_old_log || self.retained(source).len() < self.manifests.len()
    }

    /// Ensures that the next backup reuses no file that was written before `instant`.
    pub fn distrust_before(&mut self, instant: Time, source: &impl BackupSource) {
        if Time(self.draft.begun_at) < instant {
            self.renewals.clear();
            self.begin_draft(pb::BackupManifest::default(), self.draft.number, source);
        }
    }

    pub fn set_keep(&mut self, keep: CutRetention) {
        self.plan.keep = keep;
    }

    /// Returns whether the backup that is being prepared contains changes that a restore of the newest
    /// manifest would lack.
    fn has_new_changes(&self) -> bool {
        let Some(newest) = self.newest() else { return true };
        let is_same = self.groups.values().eq(&newest.groups) && self.draft.registry == newest.registry;
        !is_same || self.latest_clock() > Time(newest.cut)
    }

    fn latest_clock(&self) -> Time {
        Time(self.groups.values().map(|group| group.clock).max().unwrap_or(0))
    }

    fn backups(&self) -> impl DoubleEndedIterator<Item = &pb::BackupManifest> {
        self.manifests.values().filter(|manifest| manifest.cut != 0)
    }

    /// Starts the draft of manifest `number`, based on the manifest `continued`.
    fn begin_draft(&mut self, mut continued: pb::BackupManifest, number: u64, source: &impl BackupSource) {
        let empty =
            |&group: &GroupId| (group, pb::BackupGroup { group: group.0.into(), ..Default::default() });
        self.groups = self.plan.groups.iter().map(empty).collect();
        let stored = std::mem::take(&mut continued.groups);
        self.groups.extend(stored.into_iter().map(|group| (GroupId(group.group as u16), group)));
        let cluster_id = Bytes::copy_from_slice(&self.plan.cluster.0);
        let begun_at = if continued.cut == 0 { source.now().0 } else { continued.begun_at };
        self.draft = pb::BackupManifest { number, cluster_id, begun_at, ..continued };
        self.log = self.begin_run(source);
    }

    fn begin_run(&self, source: &impl BackupSource) -> RunWriter {
        RunWriter::new(self.draft.number, source.entropy(), self.plan.sizes.file_bytes)
    }
}
