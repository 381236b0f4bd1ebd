//! Decides which of the copies of a cluster may change a bucket (BL-13).
//!
//! Copies have the same id and keys, allocate the same block ids, and disagree on what is garbage. They
//! differ in the fingerprints of their data directories. The object `owner` lists the fingerprints of one
//! registry, and is updated as the registry's hosts are replaced one by one.
//!
//! A cloned image of a machine has the same fingerprints as the original. The object therefore also records
//! the registry's latest leader epoch, which an older image lacks.

use std::collections::BTreeSet;

use eggs_proto::{leader_epochs, pb, tiers};

const HEADER: &str = "EggsFS owner 1";
/// Maximum number of data directory fingerprints in a bucket's `owner` object. The fingerprints of the
/// earliest hosts are dropped.
const MARKS_MAX: usize = 64;
/// Maximum size of a bucket's `owner` object.
pub const OWNER_BYTES_MAX: u64 = 4096;

/// Whether a cluster may modify a bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ownership {
    Ours,
    /// The cluster may modify the bucket after writing this text to the object `owner`.
    Claim(String),
    /// The cluster may only read the bucket.
    Foreign,
}

/// Returns the fingerprints of the cluster's data directories, limited to the number that fits in a bucket's
/// `owner` object.
pub fn birthmarks(map: &pb::ClusterMapReply) -> BTreeSet<u64> {
    tiers::birthmarks(map).iter().map(|mark| mark.birthmark).take(MARKS_MAX).collect()
}

/// Decides whether this cluster may modify a bucket, by comparing the bucket's `owner` object, if it exists,
/// with this cluster's data directory fingerprints and leader epochs.
pub fn decide(owner: Option<&str>, ours: &BTreeSet<u64>, reigns: &[pb::Reign]) -> Ownership {
    let mark = |line: &str| u64::from_str_radix(line.strip_prefix("registry ")?, 16).ok();
    let listed = owner.unwrap_or_default().lines().filter_map(mark).collect::<Vec<_>>();
    if owner.is_some() && !listed.iter().any(|mark| ours.contains(mark)) {
        return Ownership::Foreign;
    }
    let noted =
        owner.unwrap_or_default().lines().find_map(|line| leader_epochs::parse(line.strip_prefix("reign ")?));
    if noted.is_some_and(|noted| !leader_epochs::is_known(noted, reigns)) {
        return Ownership::Foreign;
    }
    if ours.iter().all(|mark| listed.contains(mark)) && noted.as_ref() == reigns.last() {
        return Ownership::Ours;
    }
    let marks = ours.iter().chain(listed.iter().filter(|mark| !ours.contains(mark)));
    let mut lines = marks.take(MARKS_MAX).map(|mark| format!("registry {mark:016x}\n")).collect::<Vec<_>>();
    lines.extend(reigns.last().map(|reign| format!("reign {}\n", leader_epochs::text(*reign))));
    Ownership::Claim(format!("{HEADER}\n{}", lines.concat()))
}

/// Returns the text of a bucket's `conflict` object, which is written after two copies of a cluster have
/// written the same block. The object stops both copies from modifying the bucket, because a copy made from a
/// disk image has the same fingerprints as the original.
pub fn disputed(block: u64) -> String {
    format!("EggsFS conflict 1\nblock {block:016x}\n")
}

/// Appends the restore count from the bucket's identity to the text of the object `owner` or `conflict`.
pub fn stamped(text: String, restores: u32) -> String {
    if restores == 0 { text } else { format!("{text}restores {restores}\n") }
}

/// Returns whether a bucket's `owner` or `conflict` object was written by a previous owner, from which a
/// restored cluster has taken the bucket over. An outdated object counts as missing, so neither an
/// interrupted takeover nor a late write by an old host locks out the restored cluster.
pub fn is_outdated(text: &str, restores: u32) -> bool {
    let stamp = text.lines().find_map(|line| line.strip_prefix("restores ")?.parse().ok());
    stamp.unwrap_or(0) < restores
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(owner: Option<&str>, ours: &[u64]) -> String {
        match decide(owner, &ours.iter().copied().collect()) {
            Ownership::Claim(text) => text,
            other => panic!("{other:?}"),
        }
    }

    fn decide(owner: Option<&str>, ours: &BTreeSet<u64>) -> Ownership {
        super::decide(owner, ours, &[])
    }

    #[test]
    fn cluster_started_from_an_older_disk_image_does_not_own_the_bucket() {
        let with = |owner: Option<&str>, reigns: &[(u64, u64)]| {
            let reigns = reigns
                .iter()
                .map(|&(began_at, noted_at)| pb::Reign { began_at, noted_at })
                .collect::<Vec<_>>();
            super::decide(owner, &BTreeSet::from([1]), &reigns)
        };
        let Ownership::Claim(text) = with(None, &[(1, 5), (10, 20)]) else { panic!("not claimed") };
        assert_eq!(with(Some(&text), &[(1, 5), (10, 20)]), Ownership::Ours);
        assert!(matches!(with(Some(&text), &[(10, 25), (30, 30)]), Ownership::Claim(_)));
        for image in [&[(1, 5), (30, 30)][..], &[(10, 15), (30, 30)], &[]] {
            assert_eq!(with(Some(&text), image), Ownership::Foreign, "{image:?}");
        }
    }

    #[test]
    fn bucket_ownership_survives_host_replacement_and_excludes_cluster_copies() {
        let mut owner = claim(None, &[1]);
        assert_eq!(owner, "EggsFS owner 1\nregistry 0000000000000001\n");
        for host in 1..500 {
            owner = claim(Some(&owner), &[host, host + 1]);
        }
        assert!(owner.len() as u64 <= OWNER_BYTES_MAX);
        assert_eq!(decide(Some(&owner), &[500].into()), Ownership::Ours);
        assert_eq!(decide(Some(&owner), &[501, 502].into()), Ownership::Foreign);
    }

    #[test]
    fn takeover_invalidates_objects_of_earlier_clusters() {
        let first = stamped(claim(None, &[1]), 0);
        let restored = stamped(claim(None, &[2]), 1);
        assert_eq!(first, claim(None, &[1]));
        assert_eq!(restored, "EggsFS owner 1\nregistry 0000000000000002\nrestores 1\n");
        assert_eq!([0, 1].map(|restores| is_outdated(&first, restores)), [false, true]);
        assert_eq!([0, 1, 2].map(|restores| is_outdated(&restored, restores)), [false, false, true]);
        assert_eq!(decide(Some(&restored), &[2].into()), Ownership::Ours);
    }

    #[test]
    fn cluster_without_registry_ids_may_modify_only_an_unowned_bucket() {
        assert_eq!(decide(None, &BTreeSet::new()), Ownership::Ours);
        assert_eq!(decide(Some(&claim(None, &[1])), &BTreeSet::new()), Ownership::Foreign);
    }
}
