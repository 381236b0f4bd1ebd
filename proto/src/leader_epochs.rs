//! Distinguishes a cluster from one that runs from a disk image of its machines (ADR 0085). Buckets store the
//! latest leader epoch ([`pb::Reign`]), which an older image lacks.

use crate::pb;
use crate::tiers::LEADER_EPOCHS_MAX;

/// Formats a leader epoch as buckets store it.
pub fn text(reign: pb::Reign) -> String {
    format!("{} {}", reign.began_at, reign.noted_at)
}

pub fn parse(text: &str) -> Option<pb::Reign> {
    let (began_at, noted_at) = text.split_once(' ')?;
    Some(pb::Reign { began_at: began_at.parse().ok()?, noted_at: noted_at.parse().ok()? })
}

/// Returns whether the leader epoch `noted`, read from a bucket, was written by the cluster with the given
/// leader epochs. A bucket that was offline for a long time may have an epoch that the cluster has forgotten.
pub fn is_known(noted: pb::Reign, reigns: &[pb::Reign]) -> bool {
    let is_forgotten =
        reigns.len() >= LEADER_EPOCHS_MAX && reigns.iter().all(|reign| noted.noted_at < reign.began_at);
    is_forgotten
        || reigns.iter().any(|reign| reign.began_at == noted.began_at && reign.noted_at >= noted.noted_at)
}
