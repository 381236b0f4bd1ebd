//! Reads and writes the objects `owner` and `conflict`, which keep copies of the cluster from changing the bucket (BL-13).

use std::time::Instant;

use eggs_blockd_core::owner::{
    OWNER_BYTES_MAX, Ownership, birthmarks, decide, disputed, is_outdated, stamped,
};
use eggs_cloud::{ErrorKind, Metadata};
use eggs_proto::{BlockError, pb};
use tokio::time::timeout;

use super::identity::{LOOK_MAX, Unusable, read_text};
use super::watch::Standing;
use super::{Answer, Bucket, path};
use crate::disk::Refusal;

const OWNER: &str = "owner";
/// An object of its own, because a host may replace `owner` at any time, by what it has read before.
const CONFLICT: &str = "conflict";
const FOREIGN: &str = "another copy of this cluster has used the bucket: see `eggsctl doctor`";

/// Those of the two objects that are left from before the takeover with this count of restores.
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

impl Bucket {
    /// Keeps the known birthmarks if the map has none, as that of a new leader.
    pub(super) fn learn_birthmarks(&self, map: &pb::ClusterMapReply) {
        let marks = birthmarks(map);
        if !marks.is_empty() {
            let mut state = self.state.lock();
            state.birthmarks = marks;
            state.reigns.clone_from(&map.reigns);
        }
    }

    pub(super) async fn refresh_birthmarks(&self) {
        if let Some(registry) = self.registry.get()
            && let Ok(Ok(map)) = timeout(LOOK_MAX, registry.map(false)).await
        {
            self.learn_birthmarks(&map);
        }
    }

    /// Refuses a change, unless this cluster owned the bucket at the last look.
    pub(super) fn check_owner(&self) -> Answer<()> {
        match &self.state.lock().foreign {
            Some(why) => Err(self.refusal(BlockError::ReadOnly, why)),
            None => Ok(()),
        }
    }

    /// Refuses a change, unless this cluster owns the bucket now.
    pub(super) async fn confirm_owner(&self) -> Answer<()> {
        self.look_at_owner().await.map_err(|why| self.refusal(BlockError::Busy, why))?;
        self.check_owner()
    }

    /// Finds out who owns the bucket now. Callers that wait together share one look.
    pub(super) async fn look_at_owner(&self) -> Result<(), Unusable> {
        let asked_at = Instant::now();
        let mut last = self.owner_look.lock().await;
        if let Some((_, outcome)) = last.as_ref().filter(|(began, _)| *began > asked_at) {
            return outcome.clone();
        }
        let began = Instant::now();
        let outcome = Box::pin(self.settle_owner()).await;
        *last = Some((began, outcome.clone()));
        outcome
    }

    async fn settle_owner(&self) -> Result<(), Unusable> {
        let foreign = match self.look_at_identity().await? {
            Standing::Ours { restores } => {
                let is_foreign = self.settle_copies(restores).await? == Ownership::Foreign;
                is_foreign.then(|| FOREIGN.to_owned())
            }
            Standing::TakenOver(why) => Some(why),
            // That is no news for the log.
            Standing::Borrowed => {
                Some(self.state.lock().foreign.insert(eggs_proto::backups::READ_ONLY.to_owned()).clone())
            }
        };
        self.note_foreign(foreign);
        Ok(())
    }

    /// Finds out which copy of this cluster owns the bucket, and claims it if none does.
    async fn settle_copies(&self, restores: u32) -> eggs_cloud::Result<Ownership> {
        let objects = self.objects.within(LOOK_MAX);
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
            decide(owner, &state.birthmarks, &state.reigns)
        };
        if let Ownership::Claim(text) = ownership(&owner) {
            let claimed = match owner {
                Some(_) => objects.put(OWNER, contents(text), &metadata).await,
                None => objects.put_new(OWNER, contents(text), &metadata).await,
            };
            // Another host may have been faster.
            claimed.or_else(|error| if error.kind() == ErrorKind::Exists { Ok(()) } else { Err(error) })?;
            owner = read(OWNER).await?;
        }
        // Another host of this cluster may have claimed it by a newer map.
        if self.check_owner().is_ok() && ownership(&owner) == Ownership::Foreign {
            self.refresh_birthmarks().await;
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

    /// A write has met other bytes. Its block becomes garbage now, so no host may erase until people have decided whose object that is.
    pub(super) async fn dispute(&self, block: u64) -> Refusal {
        self.state.lock().conflict = Some(block);
        // If this fails, the next look tries again.
        let unrecorded = self.look_at_owner().await.err().map(|why| why.to_string());
        let object = path(block);
        tracing::error!(bucket = %self.objects.address(), object, unrecorded, "a new block exists already, with other bytes");
        self.refusal(BlockError::ReadOnly, format_args!("{object} exists already: {FOREIGN}"))
    }
}
