//! The cluster's state as JSON, for `/api/v1/…` and the dashboard, and as metrics.
//!
//! Ids are hexadecimal text, because numbers of JavaScript end at 2^53. Ages are milliseconds before the answer was
//! made, so the clock of the reader does not matter.

mod disks;
mod groups;
mod hosts;
mod metrics;
mod mounts;
mod safety;
mod summary;
mod upkeep;

use std::time::Duration;

use eggs_proto::{ClusterId, GroupId, Time, pb};
use serde::Serialize;

pub use self::disks::{BlockService, BlockServiceCounts, DiskState};
pub use self::groups::{Group, GroupState, Member, ShardCounts};
pub use self::hosts::{KnownHost, Store};
pub use self::mounts::Mount;
pub use self::safety::{CanLose, Exposed};
pub use self::summary::{
    Access, Class, Crossdir, FailureDomain, Health, Leader, Reason, Space, Summary, Transaction,
};
pub use self::upkeep::{Collection, Job, Task, UnderSpread, Upkeep};

/// The cluster as it is known at one moment.
#[derive(Debug, Clone)]
pub struct Known {
    pub cluster: ClusterId,
    /// When the cluster was founded; unset if that is not known here yet.
    pub created_at: Time,
    /// Since this shuckle started.
    pub uptime: Duration,
    /// This shuckle leads the registry.
    pub leads: bool,
    /// HOST:PORT of the leader, if another shuckle leads.
    pub leader: String,
    /// The time of the map.
    pub now: Time,
    pub map: pb::ClusterMapReply,
    pub mounts: Vec<pb::MountInfo>,
    /// Why the map is out of date.
    pub trouble: Option<String>,
}

/// In nanoseconds.
const MILLISECOND: u64 = 1_000_000;

#[derive(Debug, Serialize)]
pub struct Cluster {
    #[serde(flatten)]
    pub summary: Summary,
    pub shards: Vec<Group>,
    /// The coordinator's group and the registry's.
    pub groups: Vec<Group>,
    pub stores: Vec<Store>,
    pub block_services: Vec<BlockService>,
    pub janitor: Upkeep,
    pub mounts: Vec<Mount>,
}

impl Known {
    pub fn cluster(&self) -> Cluster {
        Cluster {
            summary: self.summary(),
            shards: self.shards(),
            groups: self.groups(&[GroupId::CROSSDIR, GroupId::SHUCKLE]),
            stores: self.stores(),
            block_services: self.block_services(),
            janitor: self.upkeep(),
            mounts: self.mounts(),
        }
    }

    fn age(&self, seen: u64) -> Option<u64> {
        (seen != 0).then(|| milliseconds(self.now, Time(seen)))
    }
}

fn milliseconds(now: Time, then: Time) -> u64 {
    u64::try_from(now.since(then).as_millis()).unwrap_or(u64::MAX)
}
