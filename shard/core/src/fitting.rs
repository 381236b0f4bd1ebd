//! Uses the hardware model to decide how a span with an automatically chosen (fitted) layout is stored, and
//! converts the result into a placement request (SH-32).

use eggs_proto::limits::{CLASS_CLOUD, PARITY_BLOCKS_MAX};
use eggs_proto::policy::DEFAULT_SPAN_BYTES;
use eggs_proto::text::count;
use eggs_proto::{ServiceError, ShardError, pb};
use eggs_rules::hardware::{DiskPool, FaultTolerance, FitRequest, Fitted, LayoutShortage, SLOW_SHARE};

use crate::cluster::Cluster;
use crate::placement::{self, PlacementRequest};

/// Builds the request to choose a span's layout automatically. The CRC replaces a random number, so that a
/// resent span gets the same result.
pub(crate) fn request(
    size: u32,
    crc: u32,
    storage_class: u32,
    fitting: pb::Fitting,
) -> Result<FitRequest<'static>, pb::Error> {
    let is_valid = fitting.fit() != pb::Fit::Exact && fitting.parity_min <= PARITY_BLOCKS_MAX;
    if !is_valid || storage_class == u32::from(CLASS_CLOUD) {
        return Err(ShardError::BadSpan.with("the limits of a fitted span"));
    }
    Ok(FitRequest {
        spares_slow: !crc.is_multiple_of(SLOW_SHARE),
        ..FitRequest::new(size, storage_class, fitting)
    })
}

pub(crate) fn fit(cluster: &Cluster, request: &FitRequest<'_>) -> Result<Fitted, pb::Error> {
    let why = match cluster.hardware.fit(request) {
        Ok(fitted) => return Ok(fitted),
        Err(LayoutShortage::Drives { needed, alive }) => {
            let drives = count(needed.into(), "drive that takes", "drives that take");
            format!("its redundancy needs {drives} blocks, and the cluster has {alive}")
        }
        Err(LayoutShortage::Room(FaultTolerance { parity, survives_domain })) => {
            let drives = count(u64::from(parity) + 1, "drive", "drives");
            let hosts = if survives_domain { " that do not fail together" } else { "" };
            let longest = FitRequest { size: DEFAULT_SPAN_BYTES, avoid: &[], ..*request };
            match cluster.hardware.fit(&longest) {
                Ok(_) => format!("it needs {drives}{hosts}, and too many have failed to write it"),
                Err(_) => placement::full(&format!("a file needs room on {drives}{hosts}")),
            }
        }
    };
    Err(ShardError::NoBlockServices.with(why))
}

impl<'a> PlacementRequest<'a> {
    /// Returns the placement request for all blocks of a new span.
    pub fn fitted(&self, fitted: &Fitted) -> PlacementRequest<'a> {
        let &Fitted { pool, protection, spares_slow, .. } = fitted;
        PlacementRequest { pool, per_domain: protection.per_domain(), is_fitted: true, spares_slow, ..*self }
    }

    /// Returns the placement request for some of the blocks of an existing span. The blocks leave the span's
    /// storage class only if they cannot be placed in it.
    pub fn beside(&self, cluster: &Cluster, storage_class: u32, blocks: &pb::Blocks) -> PlacementRequest<'a> {
        if blocks.fit() == pb::Fit::Exact {
            return PlacementRequest { ..*self };
        }
        let pool = DiskPool::of(blocks.fit(), storage_class);
        let survives_domain =
            blocks.parity > 0 && cluster.hardware.protection(pool, blocks.parity).survives_domain;
        // A move to explicitly chosen disks keeps its own limit of blocks per failure domain, because it may
        // be only one of several steps.
        let per_domain = match self.only {
            [] => FaultTolerance { parity: blocks.parity, survives_domain }.per_domain(),
            _ => self.per_domain,
        };
        let in_class = PlacementRequest { per_domain, is_fitted: true, ..*self };
        match placement::choose(cluster, &in_class, &mut || 0) {
            Some(_) => in_class,
            None => PlacementRequest { pool, ..in_class },
        }
    }
}
