//! Handles stores and disks that claim a place which another process may still have.
//!
//! A store or disk that registers from another address than before has either moved, or is a copy of one that
//! still runs. The two look the same until the process at the old address speaks again (then there is a
//! copy), or has been silent for [`STALE_AFTER`] (then it has moved). A copy is refused for good
//! (`Conflict`). Before that is known, the caller must wait (`MayStillRun`). So a cluster whose hosts all
//! have new addresses starts by itself.

use std::collections::BTreeMap;

use eggs_proto::limits::{BLOCK_SERVICES_MAX, STALE_AFTER};
use eggs_proto::{RegistryError, ServiceError, Time, pb};

use crate::machine::conflict;
use crate::validate::STORES_MAX;

/// All stores and disks of the largest cluster may have moved at once.
const CLAIMS_MAX: usize = BLOCK_SERVICES_MAX + STORES_MAX;

/// The process that has the claimed place.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Taken {
    /// When it was last heard of; unset if not since the registry started.
    pub last_seen: Time,
    /// Whether there are certainly two processes.
    pub copy: bool,
    /// The places of both, in words.
    pub text: String,
    /// The mistake if both exist.
    pub fault: &'static str,
}

#[derive(Debug, Clone, Copy)]
struct Claim {
    since: Time,
    last: Time,
}

/// The id of a store or disk, and the start of its process.
pub(crate) type Claimant = (u64, u64);

/// When each claimant first asked.
#[derive(Debug, Default)]
pub(crate) struct Claims(BTreeMap<Claimant, Claim>);

impl Claims {
    /// The error for a claimant whose place is taken.
    pub fn refuse(&mut self, claimant: Claimant, taken: &Taken, now: Time) -> pb::Error {
        let since = self.since(claimant, now);
        if taken.copy || taken.last_seen > since {
            return conflict(format!("{}: {}", taken.text, taken.fault));
        }
        RegistryError::MayStillRun.with(&taken.text)
    }

    /// The claimant has its place.
    pub fn settle(&mut self, claimant: Claimant) {
        self.0.remove(&claimant);
    }

    fn since(&mut self, claimant: Claimant, now: Time) -> Time {
        let is_fresh = |claim: &Claim| now.since(claim.last) < STALE_AFTER;
        if self.0.len() >= CLAIMS_MAX {
            self.0.retain(|_, claim| is_fresh(claim));
        }
        let since = self.0.get(&claimant).filter(|claim| is_fresh(claim)).map_or(now, |claim| claim.since);
        if self.0.len() < CLAIMS_MAX {
            self.0.insert(claimant, Claim { since, last: now });
        }
        since
    }
}
