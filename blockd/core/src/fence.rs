//! Decides which cluster may use a disk or a bucket, and which may take it over (BK-5).
//!
//! A restore makes a cluster with a new id, and with a higher count of restores than any that it has seen. So a disk only ever passes
//! to a later cluster, and the old one cannot take it back.

use eggs_proto::{BlockServiceId, ClusterId, pb};

/// The cluster that a disk or a bucket belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    pub cluster: ClusterId,
    /// That cluster's count of restores when it took the disk over. 0: it has formatted the disk.
    pub restores: u32,
}

/// What a cluster may do with a disk or a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Use,
    /// It may use it once the identity names it as the owner.
    TakeOver,
    /// It must change nothing.
    Refuse,
}

/// Whether the cluster `ours` may use a disk of `owner`. `is_listed`: its registry has the disk's id, or people gave the disk to its restore.
pub fn decide(owner: Owner, ours: Owner, is_listed: bool) -> Verdict {
    if owner.cluster == ours.cluster {
        Verdict::Use
    } else if is_listed && owner.restores < ours.restores {
        Verdict::TakeOver
    } else {
        Verdict::Refuse
    }
}

/// Whether the registry with this map has the id of a disk.
pub fn is_listed(map: &pb::ClusterMapReply, service: BlockServiceId) -> bool {
    map.block_services.iter().any(|info| info.id == service.0)
}

impl Owner {
    /// The owner of a disk that no restore has taken over.
    pub fn first(formatted_by: ClusterId) -> Owner {
        Owner { cluster: formatted_by, restores: 0 }
    }

    /// The cluster with this map, as the owner of the disks that it takes over.
    pub fn of_map(cluster: ClusterId, map: &pb::ClusterMapReply) -> Owner {
        // A read-only restore takes over nothing.
        let settings = map.backup_settings.as_ref().filter(|settings| !settings.is_read_only);
        Owner { cluster, restores: settings.map_or(0, |settings| settings.restores) }
    }

    /// Whether a restore has made it the owner.
    pub fn has_taken_over(self) -> bool {
        self.restores > 0
    }

    /// For people: why the cluster `ours` is refused.
    pub fn refusal(self, ours: ClusterId) -> String {
        let how = if self.has_taken_over() { "was taken over by a restore, and " } else { "" };
        format!("it {how}belongs to another cluster ({}; this is {ours})", self.cluster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_passes_only_to_a_later_cluster_that_lists_it() {
        let owner = |id, restores| Owner { cluster: ClusterId([id; 16]), restores };
        for (of_disk, ours, is_listed, verdict) in [
            (owner(1, 0), owner(1, 0), false, Verdict::Use),
            // A restored cluster has formatted it.
            (owner(2, 0), owner(2, 1), false, Verdict::Use),
            (owner(1, 0), owner(2, 0), true, Verdict::Refuse),
            (owner(1, 0), owner(2, 1), true, Verdict::TakeOver),
            (owner(1, 0), owner(2, 1), false, Verdict::Refuse),
            // The old cluster, a second restore that did not see the first one, and one that did.
            (owner(2, 1), owner(1, 0), true, Verdict::Refuse),
            (owner(2, 1), owner(3, 1), true, Verdict::Refuse),
            (owner(2, 1), owner(3, 2), true, Verdict::TakeOver),
        ] {
            assert_eq!(decide(of_disk, ours, is_listed), verdict, "{of_disk:?} {ours:?} {is_listed}");
        }
    }
}
