//! Handles stores (the data directories of metadata daemons) and disks that register under an identity that
//! another process may still be using.
//!
//! A store or disk that registers from a new address has either moved, or is a copy of one that is still
//! running. The two cases look the same until the process at the old address reports again (a copy), or has
//! been silent for [`STALE_AFTER`] (a move). A copy is refused permanently (`Conflict`). Until the case is
//! clear, the caller must wait (`MayStillRun`). This lets a cluster start without intervention after all its
//! hosts got new addresses.

use std::collections::BTreeMap;

use eggs_proto::limits::{BLOCK_SERVICES_MAX, STALE_AFTER};
use eggs_proto::{RegistryError, ServiceError, Time, pb};

use crate::machine::conflict;
use crate::validate::STORES_MAX;

/// Maximum number of pending registrations from new addresses. Large enough for all metadata stores and disks
/// of the largest cluster to move at the same time.
const CLAIMS_MAX: usize = BLOCK_SERVICES_MAX + STORES_MAX;

/// The process that currently uses the store or disk id under which another process is trying to register.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CurrentHolder {
    /// When the process last reported. Unset if it has not reported since the registry started.
    pub last_seen: Time,
    /// Whether two processes are certainly using the same id.
    pub copy: bool,
    /// Human-readable description of where the two processes are.
    pub text: String,
    /// Description of the operator's mistake, used if both processes exist.
    pub fault: &'static str,
}

#[derive(Debug, Clone, Copy)]
struct PendingClaim {
    since: Time,
    last: Time,
}

/// The id of a store or disk, and the boot id of its process.
pub(crate) type Claimant = (u64, u64);

/// When each process first tried to register under a store or disk id that is already in use.
#[derive(Debug, Default)]
pub(crate) struct PendingClaims(BTreeMap<Claimant, PendingClaim>);

impl PendingClaims {
    /// Returns the error for a process that tries to register under a store or disk id that is in use.
    pub fn refuse(&mut self, claimant: Claimant, taken: &CurrentHolder, now: Time) -> pb::Error {
        let since = self.since(claimant, now);
        if taken.copy || taken.last_seen > since {
            return conflict(format!("{}: {}", taken.text, taken.fault));
        }
        RegistryError::MayStillRun.with(&taken.text)
    }

    /// Forgets a process's pending registration once it has registered successfully.
    pub fn settle(&mut self, claimant: Claimant) {
        self.0.remove(&claimant);
    }

    fn since(&mut self, claimant: Claimant, now: Time) -> Time {
        let is_fresh = |claim: &PendingClaim| now.since(claim.last) < STALE_AFTER;
        if self.0.len() >= CLAIMS_MAX {
            self.0.retain(|_, claim| is_fresh(claim));
        }
        let since = self.0.get(&claimant).filter(|claim| is_fresh(claim)).map_or(now, |claim| claim.since);
        if self.0.len() < CLAIMS_MAX {
            self.0.insert(claimant, PendingClaim { since, last: now });
        }
        since
    }
}
