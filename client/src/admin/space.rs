//! How much room the disks of a cluster have.

use eggs_proto::{flags, pb};

use crate::Client;
use crate::error::Result;

/// Bytes of all disks together, parity and copies included. Buckets do not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Space {
    pub capacity: u64,
    pub used: u64,
    /// Free bytes of the disks that accept new blocks.
    pub available: u64,
}

/// # Administration: space
impl Client {
    /// The room of all disks, fresh from shuckle. `None` if some disks have not reported to shuckle's present leader yet.
    pub async fn space(&self) -> Result<Option<Space>> {
        let map = self.cluster_map().await?;
        Ok((!map.listening).then(|| Space::of(&map.block_services)))
    }
}

impl Space {
    fn of(disks: &[pb::BlockServiceInfo]) -> Space {
        disks.iter().filter(|disk| !flags::is_bucket(disk.flags)).fold(Space::default(), |sum, disk| Space {
            capacity: sum.capacity.saturating_add(disk.capacity_bytes),
            used: sum.used.saturating_add(disk.used_bytes),
            available: match flags::writable(disk.flags) {
                true => sum.available.saturating_add(disk.available_bytes),
                false => sum.available,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_that_take_no_blocks_have_nothing_available() {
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
