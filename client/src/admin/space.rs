//! Capacity and free space of a cluster's disks.

use eggs_proto::{flags, pb, policy};
use eggs_rules::hardware::Hardware;

use crate::Client;
use crate::error::Result;

/// Space summed over all disks, in bytes, including parity and copies. Cloud buckets do not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Space {
    pub capacity: u64,
    pub used: u64,
    /// Free bytes of the disks that accept new blocks.
    pub available: u64,
}

/// The capacity of a cluster's drives at one moment, used to estimate how much more can be stored.
#[derive(Debug, Clone, Default)]
pub struct Room {
    disks: Space,
    hardware: Hardware,
    layouts: Option<pb::Layouts>,
}

impl Room {
    /// Returns the space for large files with these policies, in logical bytes. This excludes parity and the
    /// free space that the layouts cannot use. `used` is an estimate. For files that are stored in a bucket,
    /// returns the space of the disks.
    pub fn space_for(&self, policies: &pb::Policies) -> Space {
        let policies = policy::complete(policies.clone(), self.layouts.as_ref());
        let (Some(storable), Some((_, usual))) =
            (self.hardware.storable(&policies), policy::longest_span(&policies))
        else {
            return self.disks;
        };
        let used = self.disks.used / u64::from(usual.blocks()) * u64::from(usual.data);
        Space { capacity: used.saturating_add(storable.bytes), used, available: storable.bytes }
    }
}

/// # Administration: space
impl Client {
    /// Fetches the total space of all disks from shuckle (the registry). Returns `None` if some disks have
    /// not yet reported to shuckle's current leader.
    pub async fn space(&self) -> Result<Option<Space>> {
        let map = self.cluster_map().await?;
        Ok((!map.listening).then(|| Space::of(&map.block_services)))
    }

    /// Like [`Client::space`], but returns the information needed to estimate how much more can be stored.
    pub async fn room(&self) -> Result<Option<Room>> {
        let map = self.cluster_map().await?;
        let room = Room {
            disks: Space::of(&map.block_services),
            hardware: Hardware::of(&map),
            layouts: map.layouts,
        };
        Ok((!map.listening).then_some(room))
    }

    /// Sets how many drive failures (at most 8) files without a `span` policy can survive. `None` selects the
    /// default for the current drives: one failure with two or three drives, and two failures with more.
    /// Fails if the stored files would not fit. Existing files gain parity automatically, but only a restripe
    /// reduces their parity. Requires an admin or [`crate::Options::secret`].
    pub async fn set_losses(&self, losses: Option<u32>) -> Result<()> {
        self.shared.ask_registry(pb::SetLosses { losses }).await.map(drop)
    }
}

impl Space {
    fn of(disks: &[pb::BlockServiceInfo]) -> Space {
        disks.iter().filter(|disk| !flags::is_bucket(disk.flags)).fold(Space::default(), |sum, disk| Space {
            capacity: sum.capacity.saturating_add(disk.capacity_bytes),
            used: sum.used.saturating_add(disk.used_bytes),
            available: if flags::writable(disk.flags) {
                sum.available.saturating_add(disk.available_bytes)
            } else {
                sum.available
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unwritable_disks_have_no_available_space() {
        let disk = |flags| pb::BlockServiceInfo {
            flags,
            capacity_bytes: 100,
            used_bytes: 30,
            available_bytes: 60,
            ..pb::BlockServiceInfo::default()
        };
        let space = Space::of(&[disk(0), disk(flags::LOST), disk(flags::NO_READ)]);
        assert_eq!(space, Space { capacity: 300, used: 90, available: 120 });
    }
}
