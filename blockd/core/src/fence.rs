//! Decides which cluster may use a disk or a bucket, and which may take it over (BK-5).
//!
//! A restore creates a cluster with a new id, and with a restore count that is higher than any it has seen.
//! So a disk only ever passes to a later cluster, and the old cluster cannot take it back.

use eggs_proto::{BlockServiceId, ClusterId, pb};

/// The cluster that a disk or a bucket belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskOwner {
    pub cluster: ClusterId,
    /// The cluster's restore count when it took the disk over, or 0 if the cluster formatted the disk.
    pub restores: u32,
}

/// Whether a cluster may use or take over a disk or a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceDecision {
    Use,
    /// The cluster may use the disk or bucket after recording itself as the owner in the disk's or bucket's
    /// identity file.
    TakeOver,
    /// The cluster must not modify the disk or bucket.
    Refuse,
}

/// Decides whether the cluster `ours` may use a disk that belongs to `owner`. `is_listed` is true if the
/// registry of `ours` has the disk's id, or if an administrator passed the disk to the restore.
pub fn decide(owner: DiskOwner, ours: DiskOwner, is_listed: bool) -> FenceDecision {
    if owner.cluster == ours.cluster {
        FenceDecision::Use
    } else if is_listed && owner.restores < ours.restores {
        FenceDecision::TakeOver
    } else {
        FenceDecision::Refuse
    }
}

/// Returns whether the cluster map lists the block service.
pub fn is_listed(map: &pb::ClusterMapReply, service: BlockServiceId) -> bool {
    map.block_services.iter().any(|info| info.id == service.0)
}

impl DiskOwner {
    /// Returns the owner of a disk that no restore has taken over.
    pub fn first(formatted_by: ClusterId) -> DiskOwner {
        DiskOwner { cluster: formatted_by, restores: 0 }
    }

    /// Returns the owner record that a cluster writes to the disks that it takes over after a restore. `map`
    /// is that cluster's map.
    pub fn of_map(cluster: ClusterId, map: &pb::ClusterMapReply) -> DiskOwner {
        // A read-only restore takes over no disks, so its restore count is ignored.
        let settings = map.backup_settings.as_ref().filter(|settings| !settings.is_read_only);
        DiskOwner { cluster, restores: settings.map_or(0, |settings| settings.restores) }
    }

    /// Returns whether this cluster became the owner through a restore.
    pub fn has_taken_over(self) -> bool {
        self.restores > 0
    }

    /// Returns a human-readable explanation of why the cluster `ours` may not use this owner's disk or
    /// bucket.
    pub fn refusal(self, ours: ClusterId) -> String {
        let how = if self.has_taken_over() { "was taken over by a restore, and " } else { "" };
        format!("it {how}belongs to another cluster ({}; this is {ours})", self.cluster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_taken_over_only_by_a_later_restored_cluster_that_lists_it() {
        let owner = |id, restores| DiskOwner { cluster: ClusterId([id; 16]), restores };
        for (of_disk, ours, is_listed, verdict) in [
            (owner(1, 0), owner(1, 0), false, FenceDecision::Use),
            // The disk was formatted by a restored cluster.
            (owner(2, 0), owner(2, 1), false, FenceDecision::Use),
            (owner(1, 0), owner(2, 0), true, FenceDecision::Refuse),
            (owner(1, 0), owner(2, 1), true, FenceDecision::TakeOver),
            (owner(1, 0), owner(2, 1), false, FenceDecision::Refuse),
            // The next three cases are the old cluster, a second restore that did not see the first, and a
            // second restore that did.
            (owner(2, 1), owner(1, 0), true, FenceDecision::Refuse),
            (owner(2, 1), owner(3, 1), true, FenceDecision::Refuse),
            (owner(2, 1), owner(3, 2), true, FenceDecision::TakeOver),
        ] {
            assert_eq!(decide(of_disk, ours, is_listed), verdict, "{of_disk:?} {ours:?} {is_listed}");
        }
    }
}
