//! The releases that a shard store can run.
//!
//! The simulation contains only the current core crates, so an old release is the current code with the
//! differences listed here and in `bug::as_old_program`. Registries, coordinators, block services and clients
//! always run the current version. The tests in `tests/system/tests/upgrade` run the real programs of each
//! release.

use eggs_proto::limits::{LEVEL, LEVEL_0_4_0, LEVEL_0_5_0, LEVEL_0_6_0, LEVEL_PAST, LEVEL_PLACEHOLDERS};

const _: () = assert!(LEVEL == LEVEL_0_6_0, "`bug::as_known_at` must remove what the new level adds");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Release {
    V0_1,
    V0_2,
    V0_3,
    V0_4,
    V0_5,
    Today,
}

impl Release {
    /// Returns the highest level that stores of this release can apply, which is also the level of a cluster
    /// that it founds.
    pub fn level(self) -> u32 {
        match self {
            Release::V0_1 => 0,
            Release::V0_2 => LEVEL_PAST,
            Release::V0_3 => LEVEL_PLACEHOLDERS,
            Release::V0_4 => LEVEL_0_4_0,
            Release::V0_5 => LEVEL_0_5_0,
            Release::Today => LEVEL,
        }
    }

    /// Whether the simulated stores of this release forward requests to the leader.
    pub fn forwards_requests(self) -> bool {
        matches!(self, Release::V0_5 | Release::Today)
    }

    /// Whether this release keeps purged log files for reuse.
    pub fn recycles_log(self) -> bool {
        self == Release::V0_1
    }
}
