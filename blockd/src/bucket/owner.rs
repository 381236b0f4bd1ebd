//! Reads and writes the objects `owner` and `conflict`, which keep copies of the cluster from changing the bucket (BL-13).

use std::time::Instant;

use eggs_blockd_core::owner::{OWNER_BYTES_MAX, Ownership, birthmarks, decide, disputed};
use eggs_cloud::{ErrorKind, Metadata};
use eggs_proto::{BlockError, pb};
use tokio::time::timeout;

use super::watch::LOOK_MAX;
use super::{Answer, Bucket, path};
use crate::disk::Refusal;

const OWNER: &str = "owner";
/// An object of its own, because a host may replace `owner` at any time, by what it has read before.
const CONFLICT: &str = "conflict";
const FOREIGN: &str = "another copy of this cluster has used the bucket: see `eggsctl doctor`";

impl Bucket {
    /// Keeps the known birthmarks if the map has none, as that of a new leader.
    pub(super) fn learn_birthmarks(&self, map: &pb::ClusterMapReply) {
        let marks = birthmarks(map);
        if !marks.is_empty() {
            self.state.lock().birthmarks = marks;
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
        match self.state.lock().is_foreign {
            true => Err(self.refusal(BlockError::ReadOnly, FOREIGN)),
            false => Ok(()),
        }
    }

    /// Finds out who owns the bucket now. Callers that wait together share one look.
    pub(super) async fn look_at_owner(&self) -> Result<(), String> {
        let asked_at = Instant::now();
        let mut last = self.owner_look.lock().await;
        if let Some((_, outcome)) = last.as_ref().filter(|(began, _)| *began > asked_at) {
            return outcome.clone();
        }
        let began = Instant::now();
        let outcome = self.settle_owner().await.map_err(|error| error.to_string());
        *last = Some((began, outcome.clone()));
        outcome
    }

    async fn settle_owner(&self) -> eggs_cloud::Result<()> {
        let objects = self.objects.within(LOOK_MAX);
        let metadata = Metadata::new();
        let conflict = self.state.lock().conflict;
        if let Some(block) = conflict {
            objects.put(CONFLICT, vec![disputed(block).into()], &metadata).await?;
            self.state.lock().conflict = None;
        }
        let read = |path| self.read_text(path, OWNER_BYTES_MAX);
        let (mut owner, recorded) = tokio::try_join!(read(OWNER), read(CONFLICT))?;
        if recorded.is_some() {
            self.note_owner(&Ownership::Foreign);
            return Ok(());
        }
        if let Ownership::Claim(text) = self.ownership(owner.as_deref()) {
            let claimed = match owner {
                Some(_) => objects.put(OWNER, vec![text.into()], &metadata).await,
                None => objects.put_new(OWNER, vec![text.into()], &metadata).await,
            };
            // Another host may have been faster.
            claimed.or_else(|error| if error.kind() == ErrorKind::Exists { Ok(()) } else { Err(error) })?;
            owner = read(OWNER).await?;
        }
        // Another host of this cluster may have claimed it by a newer map.
        if self.check_owner().is_ok() && self.ownership(owner.as_deref()) == Ownership::Foreign {
            self.refresh_birthmarks().await;
        }
        self.note_owner(&self.ownership(owner.as_deref()));
        Ok(())
    }

    fn ownership(&self, owner: Option<&str>) -> Ownership {
        decide(owner, &self.state.lock().birthmarks)
    }

    fn note_owner(&self, ownership: &Ownership) {
        let bucket = self.objects.address();
        let is_foreign = *ownership == Ownership::Foreign;
        match std::mem::replace(&mut self.state.lock().is_foreign, is_foreign) {
            false if is_foreign => tracing::error!(%bucket, why = FOREIGN, "bucket is read-only"),
            true if !is_foreign => tracing::info!(%bucket, "bucket is writable again"),
            _ => {}
        }
    }

    /// A write has met other bytes. Its block becomes garbage now, so no host may erase until people have decided whose object that is.
    pub(super) async fn dispute(&self, block: u64) -> Refusal {
        self.state.lock().conflict = Some(block);
        // If this fails, the next look tries again.
        let unrecorded = self.look_at_owner().await.err();
        let object = path(block);
        tracing::error!(bucket = %self.objects.address(), object, unrecorded, "a new block exists already, with other bytes");
        self.refusal(BlockError::ReadOnly, format_args!("{object} exists already: {FOREIGN}"))
    }
}
