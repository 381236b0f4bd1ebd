//! Lets a restored cluster take over a disk of the original cluster later, if the disk was not available
//! during the restore itself (BK-5).

use eggs_blockd_core::DiskOwner;
use eggs_blockd_core::fence::{FenceDecision, decide, is_listed};
use eggs_proto::pb;

use super::Disk;
use crate::offline::OfflineDisk;
use crate::store::owned_identity;

impl Disk {
    /// Returns whether the last check found a disk of another cluster, which a restored cluster may take
    /// over.
    pub(crate) fn is_foreign(&self) -> bool {
        self.state.lock().is_foreign
    }

    /// Makes this cluster the owner of the disk if `map` allows it, and otherwise changes nothing. Returns
    /// whether the disk was taken over. This function may block.
    pub(crate) fn take_over(&self, map: &pb::ClusterMapReply) -> bool {
        let ours = DiskOwner::of_map(self.cluster, map);
        let may = |service, owner| decide(owner, ours, is_listed(map, service)) == FenceDecision::TakeOver;
        // Do not even lock a disk that cannot be taken over.
        if !owned_identity(self.path()).is_some_and(|(identity, owner)| may(identity.service, owner)) {
            return false;
        }
        let taken = OfflineDisk::open(self.path()).and_then(|disk| {
            if may(disk.service(), disk.owner()) { disk.take_over(ours).map(|()| true) } else { Ok(false) }
        });
        let path = self.path().display();
        let why = taken.as_ref().err().map(ToString::to_string);
        let before = std::mem::replace(&mut self.state.lock().not_taken_over, why.clone());
        match taken {
            Ok(true) => tracing::info!(%path, "disk was taken over from the pre-restore cluster"),
            Err(_) if before != why => tracing::error!(%path, why, "disk cannot be taken over"),
            _ => {}
        }
        taken == Ok(true)
    }

    /// Takes a disk over from another cluster while the service is running, and then starts serving it.
    /// Returns immediately if the disk is already being checked.
    pub(crate) fn take_over_and_serve(&self, map: &pb::ClusterMapReply) {
        if !self.begin_check() {
            return;
        }
        if self.take_over(map) {
            self.try_reopen();
        }
        self.end_check();
    }

    /// Returns the reason why a disk that this cluster should take over still belongs to another cluster.
    pub(crate) fn not_taken_over(&self) -> Option<String> {
        self.state.lock().not_taken_over.clone()
    }
}
