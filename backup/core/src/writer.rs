//! Writes the backups of one place.
//!
//! A *round* reads what the groups have committed ([`follow`]), takes an instant and makes sure that no entry before it is missing
//! ([`cut`]), writes a manifest, and removes what no manifest needs ([`tidy`]).
//!
//! Manifests are numbered, and a place refuses a second file of one name. So of two janitors only one continues a manifest, and each
//! manifest names only files of the one before it and files with its own number (BK-3).

mod contents;
mod cut;
mod follow;
mod tidy;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::{BlockServiceId, ClusterId, GroupId, Message as _, Time, pb};

pub use self::cut::Round;
use self::follow::Renewal;
use crate::error::BackupError;
use crate::files::{BODY_BYTES_MAX, Name};
use crate::horizon::Promise;
use crate::keep::Keep;
use crate::lines;
use crate::place::{Listing, Place, read_manifest, write_file};
use crate::run::RunWriter;
use crate::source::Source;

/// Sizes of what a place stores. The simulation makes them small.
#[derive(Debug, Clone, Copy)]
pub struct Sizes {
    /// The body of a file.
    pub file_bytes: usize,
    /// A shorter run of entries is written again with those of the next round, so that a quiet cluster makes few files.
    pub tail_bytes: usize,
    /// Groups get new bases once the log is longer than this, and than twice the bases …
    pub log_bytes_min: u64,
    /// … or has more runs, each of which the manifest lists.
    pub runs_max: usize,
    /// A group with older entries gets a new base, too. So a purged name leaves the newest backup within twice this time.
    pub log_age_max: Duration,
}

impl Default for Sizes {
    fn default() -> Sizes {
        Sizes {
            file_bytes: BODY_BYTES_MAX,
            tail_bytes: 256 << 10,
            log_bytes_min: 64 << 20,
            runs_max: 4096,
            log_age_max: Duration::from_secs(3 * 24 * 3600),
        }
    }
}

/// What a place should have.
#[derive(Debug, Clone)]
pub struct Plan {
    pub cluster: ClusterId,
    /// The disk or bucket.
    pub place: BlockServiceId,
    /// The shards and the coordinator.
    pub groups: Vec<GroupId>,
    pub keep: Keep,
    pub sizes: Sizes,
}

/// The writer of one place. After some errors it must be opened again: see [`BackupError::ends_writer`].
#[derive(Debug)]
pub struct Writer<P> {
    place: P,
    plan: Plan,
    /// The manifests in the place that could be read, by number.
    manifests: BTreeMap<u64, pb::BackupManifest>,
    /// The next manifest, without its groups and its last run.
    draft: pb::BackupManifest,
    groups: BTreeMap<GroupId, pb::BackupGroup>,
    log: RunWriter,
    /// The groups that should get new bases.
    renewals: BTreeMap<GroupId, Renewal>,
}

impl<P: Place> Writer<P> {
    /// Continues the newest manifest of the place. It begins afresh if that is damaged, or of another line.
    ///
    /// # Errors
    /// If the place does not answer, a newer program has written there, or its backup is ahead of the cluster.
    pub async fn open(place: P, plan: Plan, source: &impl Source) -> Result<Writer<P>, BackupError> {
        let listing = Listing::read(&place).await?;
        let numbers = listing.manifests();
        let mut manifests = BTreeMap::new();
        for &number in &numbers {
            match read_manifest(&place, number).await {
                Ok(manifest) => _ = manifests.insert(number, manifest),
                Err(BackupError::Damaged(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let is_continued = match manifests.values().rfind(|manifest| manifest.cut != 0) {
            Some(newest) => lines::is_continued(source, plan.cluster, plan.place, newest).await?,
            None => false,
        };
        let mut last = numbers.last().copied().unwrap_or(0);
        if listing.names().any(|name| name.number() > last) {
            // A round has failed, or is under way elsewhere. Its files may go once its number is taken.
            last += 1;
            let newest = manifests.values().next_back().cloned().unwrap_or_default();
            let copy = pb::BackupManifest { number: last, ..newest };
            write_file(&place, Name::Manifest(last), &copy.encode_to_vec()).await?;
            manifests.insert(last, copy);
        }
        let is_usable = |manifest: &&pb::BackupManifest| is_continued && listing.lacks(manifest).is_none();
        let continued = manifests.get(&last).filter(is_usable).cloned().unwrap_or_default();
        let mut writer = Writer {
            log: RunWriter::new(0, 0, plan.sizes.file_bytes),
            place,
            plan,
            manifests,
            draft: pb::BackupManifest::default(),
            groups: BTreeMap::new(),
            renewals: BTreeMap::new(),
        };
        writer.begin_draft(continued, last + 1, source);
        Ok(writer)
    }

    /// The newest manifest that has a backup.
    pub fn newest(&self) -> Option<&pb::BackupManifest> {
        self.backups().next_back()
    }

    /// The oldest manifest whose blocks must stay.
    pub fn oldest_promised(&self) -> Option<&pb::BackupManifest> {
        match self.plan.keep {
            Keep::Newest => self.newest(),
            Keep::For(_) => self.backups().next(),
        }
    }

    /// Call this only after [`Writer::cut`] or [`Writer::tidy`] has succeeded: until then another janitor may have overtaken this one.
    pub fn promise(&self) -> Promise {
        self.oldest_promised().map(Promise::of).unwrap_or_default()
    }

    /// Whether a cut would have something new of the shards or the coordinator, by the indexes in a map. This wakes no group.
    pub fn is_behind(&self, map: &pb::ClusterMapReply) -> bool {
        self.has_news() || self.lacks_entries(map)
    }

    /// Whether [`Writer::follow`] would read something, by the same indexes.
    pub fn lacks_entries(&self, map: &pb::ClusterMapReply) -> bool {
        let is_ahead = |place: &pb::GroupPlace| {
            let group = self.groups.get(&GroupId(place.group as u16));
            group.is_some_and(|group| place.applied_index > group.index || place.term > group.term)
        };
        map.groups.iter().any(is_ahead)
    }

    /// Whether the place lacks a change of the registry.
    ///
    /// # Errors
    /// If the registry does not answer.
    pub async fn lacks_registry(&self, source: &impl Source) -> Result<bool, BackupError> {
        let known_digest = self.newest().map(|newest| newest.registry_digest.clone()).unwrap_or_default();
        let op = pb::ReadRegistry { known_digest: known_digest.clone(), after: Bytes::new() };
        let reply = source.read_registry(op).await.map_err(BackupError::Source)?;
        Ok(reply.digest != known_digest)
    }

    /// Whether a round would let old files go, which may have purged names.
    pub fn is_stale(&self, source: &impl Source) -> bool {
        let has_old_log =
            self.groups.values().any(|stored| follow::is_old(stored, source.now(), self.plan.sizes));
        has_old_log || self.staying(source).len() < self.manifests.len()
    }

    /// Makes the next backup use no file from before this instant.
    pub fn distrust_before(&mut self, instant: Time, source: &impl Source) {
        if Time(self.draft.begun_at) < instant {
            self.renewals.clear();
            self.begin_draft(pb::BackupManifest::default(), self.draft.number, source);
        }
    }

    pub fn set_keep(&mut self, keep: Keep) {
        self.plan.keep = keep;
    }

    /// Whether the draft has something that a restore of the newest manifest would not bring.
    fn has_news(&self) -> bool {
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

    /// Makes `continued` the beginning of the manifest with this number.
    fn begin_draft(&mut self, mut continued: pb::BackupManifest, number: u64, source: &impl Source) {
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

    fn begin_run(&self, source: &impl Source) -> RunWriter {
        RunWriter::new(self.draft.number, source.entropy(), self.plan.sizes.file_bytes)
    }
}
