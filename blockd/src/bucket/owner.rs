//! Reads and writes the objects `owner` and `conflict`, which keep copies of the cluster from changing the
//! bucket (BL-13).

use std::time::Instant;

use eggs_blockd_core::owner::{
    OWNER_BYTES_MAX, Ownership, birthmarks, decide, disputed, is_outdated, stamped,
};
use eggs_cloud::{ErrorKind, Metadata};
use eggs_proto::{BlockError, pb};
use tokio::time::timeout;

use super::identity::{PROBE_TIMEOUT, Unusable, read_text};
use super::watch::BucketStanding;
use super::{Answer, BucketBlockService, path};
use crate::disk::Refusal;

const OWNER: &str = "owner";
/// Name of the object that records a conflict. It is separate from `owner`, because a host may overwrite
/// `owner` at any time, based on a stale read.
const CONFLICT: &str = "conflict";
const FOREIGN: &str = "another copy of this cluster has used the bucket: see `eggsctl doctor`";

/// Returns the names of the bucket's `conflict` and `owner` objects if they were written before a restored
/// cluster took the bucket over. `restores` is that cluster's restore count.
pub(crate) async fn outdated(
    objects: &eggs_cloud::Bucket,
    restores: u32,
) -> eggs_cloud::Result<Vec<&'static str>> {
    let mut paths = Vec::new();
    for path in [CONFLICT, OWNER] {
        let text = read_text(objects, path, OWNER_BYTES_MAX).await?;
        paths.extend(text.filter(|text| is_outdated(text, restores)).map(|_| path));
    }
    Ok(paths)
}

impl BucketBlockService {
    /// Stores the registry's data directory fingerprints and leader epochs from `map`. Keeps the previous
    /// values if the map has no fingerprints, as is the case with a new leader's map.
    pub(super) fn update_fingerprints(&self, map: &pb::ClusterMapReply) {
        let marks = birthmarks(map);
        if !marks.is_empty() {
            let mut state = self.state.lock();
            state.fingerprints = marks;
            state.leader_epochs.clone_from(&map.reigns);
        }
    }

    pub(super) async fn refresh_fingerprints(&self) {
        if let Some(registry) = self.registry.get()
            && let Ok(Ok(map)) = timeout(PROBE_TIMEOUT, registry.map(false)).await
        {
            self.update_fingerprints(&map);
        }
    }

    /// Rejects a change unless this cluster owned the bucket at the last ownership check.
    pub(super) fn check_owner(&self) -> Answer<()> {
        match &self.state.lock().foreign {
            Some(why) => Err(self.refusal(BlockError::ReadOnly, why)),
            None => Ok(()),
        }
    }

    /// Checks the ownership again, and rejects a change unless this cluster owns the bucket now.
    pub(super) async fn confirm_owner(&self) -> Answer<()> {
        self.refresh_owner().await.map_err(|why| self.refusal(BlockError::Busy, why))?;
        self.check_owner()
    }

    /// Determines the current owner of the bucket. Callers that wait at the same time share one check.
    pub(super) async fn refresh_owner(&self) -> Result<(), Unusable> {
        let asked_at = Instant::now();
        let mut last = self.owner_check.lock().await;
        if let Some((_, outcome)) = last.as_ref().filter(|(began, _)| *began > asked_at) {
            return outcome.clone();
        }
        let began = Instant::now();
        let outcome = Box::pin(self.settle_owner()).await;
        *last = Some((began, outcome.clone()));
        outcome
    }

    async fn settle_owner(&self) -> Result<(), Unusable> {
        let foreign = match self.check_identity().await? {
            BucketStanding::Ours { restores } => {
                let is_foreign = self.settle_copies(restores).await? == Ownership::Foreign;
                is_foreign.then(|| FOREIGN.to_owned())
            }
            BucketStanding::TakenOver(why) => Some(why),
            // Store the reason why the bucket is read-only now, so that `note_foreign` sees no change and
            // does not log an error.
            BucketStanding::Borrowed => {
                Some(self.state.lock().foreign.insert(eggs_proto::backups::READ_ONLY.to_owned()).clone())
            }
        };
        self.note_foreign(foreign);
        Ok(())
    }

    /// Determines which copy of this cluster owns the bucket, and claims the bucket if no copy owns it.
    async fn settle_copies(&self, restores: u32) -> eggs_cloud::Result<Ownership> {
        let objects = self.objects.within(PROBE_TIMEOUT);
        let metadata = Metadata::new();
        let contents = |text| vec![stamped(text, restores).into()];
        let conflict = self.state.lock().conflict;
        if let Some(block) = conflict {
            objects.put(CONFLICT, contents(disputed(block)), &metadata).await?;
            self.state.lock().conflict = None;
        }
        let read = |path| read_text(&self.objects, path, OWNER_BYTES_MAX);
        let (mut owner, recorded) = tokio::try_join!(read(OWNER), read(CONFLICT))?;
        if recorded.is_some_and(|text| !is_outdated(&text, restores)) {
            return Ok(Ownership::Foreign);
        }
        let ownership = |owner: &Option<String>| {
            let owner = owner.as_deref().filter(|text| !is_outdated(text, restores));
            let state = self.state.lock();
            decide(owner, &state.fingerprints, &state.leader_epochs)
        };
        if let Ownership::Claim(text) = ownership(&owner) {
            let claimed = match owner {
                Some(_) => objects.put(OWNER, contents(text), &metadata).await,
                None => objects.put_new(OWNER, contents(text), &metadata).await,
            };
            // Another host may have created the object first.
            claimed.or_else(|error| if error.kind() == ErrorKind::Exists { Ok(()) } else { Err(error) })?;
            owner = read(OWNER).await?;
        }
        // Another host of this cluster may have claimed the bucket using a newer cluster map.
        if self.check_owner().is_ok() && ownership(&owner) == Ownership::Foreign {
            self.refresh_fingerprints().await;
        }
        Ok(ownership(&owner))
    }

    fn note_foreign(&self, foreign: Option<String>) {
        let bucket = self.objects.address();
        match (std::mem::replace(&mut self.state.lock().foreign, foreign.clone()), &foreign) {
            (before, Some(why)) if before != foreign => tracing::error!(%bucket, why, "bucket is read-only"),
            (Some(_), None) => tracing::info!(%bucket, "bucket is writable again"),
            _ => {}
        }
    }

    /// Records a conflict after a write found that the block already exists with different contents. The
    /// block now becomes garbage, so no host may erase anything until an administrator has decided which
    /// cluster owns the object.
    pub(super) async fn record_conflict(&self, block: u64) -> Refusal {
        self.state.lock().conflict = Some(block);
        // If recording the conflict fails, the next ownership check retries.
        let unrecorded = self.refresh_owner().await.err().map(|why| why.to_string());
        let object = path(block);
        tracing::error!(bucket = %self.objects.address(), object, unrecorded, "a new block already exists with different contents");
        self.refusal(BlockError::ReadOnly, format_args!("{object} exists already: {FOREIGN}"))
    }
}
