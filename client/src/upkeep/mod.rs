//! Maintenance calls for the janitor, and for tools that assess a cluster as the janitor does: files by shard
//! and by disk, single blocks, trial files, and the deleted entries that are no longer needed. Other programs
//! do not need this module.

mod areas;
mod claims;
mod collecting;
mod expiry;
mod history_space;
mod keepers;
mod loans;
mod logs;
mod needs;
mod paths;
mod places;
mod presence;
mod purge_check;
mod repair;
mod rewrite;
mod shards;
mod tiers;
mod totals;
mod trial;

use crate::Client;

pub use self::paths::DeletedNames;
pub use crate::names::breadth_first::walk_levels;
pub use crate::settings::handover::Handover;
pub use crate::totals::unpropagated::Unpropagated;
pub use claims::ClaimFinder;
pub use collecting::DeadEntries;
pub use eggs_client_core::needs::Need;
pub use eggs_client_core::needs::redundancy::{
    Redundancy, RedundancyClaim, RestripeProposal, kept_on_disks_for, strongest,
};
#[doc(hidden)]
pub use expiry::DirectoryEntry;
pub use keepers::Keepers;
pub use places::ServedPlace;
pub(crate) use purge_check::PurgeCheck;
pub use repair::BlockVerdict;
pub use rewrite::{Change, Rewrite};
pub use shards::Placement;

/// The name of [`Unpropagated`] in 0.3.0.
pub type Untold = Unpropagated;

/// The janitor's maintenance calls. Nearly all of them require [`crate::Options::secret`].
#[derive(Debug, Clone)]
pub struct Upkeep {
    client: Client,
}

impl Upkeep {
    /// Creates a handle that shares the connections of `client`.
    pub fn new(client: &Client) -> Upkeep {
        Upkeep { client: client.clone() }
    }

    /// Returns whether the client has the cluster secret.
    pub fn has_secret(&self) -> bool {
        self.client.shared.options.secret.is_some()
    }
}
