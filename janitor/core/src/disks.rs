//! The disks of a cluster, as its map shows them.

use std::collections::BTreeMap;

use eggs_proto::{BlockServiceId, address, flags, pb, spread};
use eggs_rules::hardware::Hardware;

/// Whether a disk's blocks are available.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    /// The blocks can be read.
    Here,
    /// The disk is offline: it has stopped reporting, or its host has lost it. It has not been written off,
    /// so it may come back.
    Away,
    /// The disk is written off or unknown to the registry, so its blocks are lost.
    Gone,
}

/// The known state of one disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    pub storage_class: u32,
    pub failure_domain: String,
    /// The disk's machine, taken from its address.
    pub host: String,
    pub flags: u32,
    pub capacity_bytes: u64,
    pub available_bytes: u64,
    /// Whether the host reports that the disk accepts no writes.
    pub read_only: bool,
}

impl Disk {
    pub fn of(info: &pb::BlockServiceInfo) -> Disk {
        Disk {
            storage_class: info.storage_class,
            failure_domain: info.failure_domain.clone(),
            // HOST:PORT: several processes may serve the disks of one machine.
            host: address::host(&info.address).to_owned(),
            flags: info.flags,
            capacity_bytes: info.capacity_bytes,
            available_bytes: info.available_bytes,
            read_only: info.read_only,
        }
    }

    pub fn presence(&self) -> Presence {
        let given_up = self.flags & flags::DECOMMISSIONED != 0;
        match (flags::readable(self.flags), given_up) {
            (true, _) => Presence::Here,
            (false, true) => Presence::Gone,
            // This includes `NO_READ` alone, which an operator sets to take a disk out of use temporarily.
            (false, false) => Presence::Away,
        }
    }

    /// Returns whether the disk's host is reporting it, so that it is neither stale nor lost.
    pub fn is_heard_of(&self) -> bool {
        self.flags & (flags::STALE | flags::LOST) == 0
    }

    /// Returns whether all blocks must be moved off the disk.
    pub fn to_be_emptied(&self) -> bool {
        self.flags & flags::DECOMMISSIONED != 0
    }

    /// Returns whether new blocks may be placed on the disk.
    pub fn takes_blocks(&self) -> bool {
        flags::writable(self.flags) && !self.read_only
    }

    /// The disk's capacity minus its available bytes.
    pub fn filled_bytes(&self) -> u64 {
        self.capacity_bytes.saturating_sub(self.available_bytes)
    }
}

/// All disks, by id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Disks {
    all: BTreeMap<BlockServiceId, Disk>,
    /// The drive of each disk that shares a drive with another.
    drives: BTreeMap<u64, u64>,
    hardware: Hardware,
}

impl Disks {
    pub fn of(map: &pb::ClusterMapReply) -> Disks {
        let sharing = map.block_services.iter().filter(|info| info.drive() != info.id);
        Disks {
            all: map.block_services.iter().map(|info| (BlockServiceId(info.id), Disk::of(info))).collect(),
            drives: sharing.map(|info| (info.id, info.drive())).collect(),
            hardware: Hardware::of(map),
        }
    }

    pub fn hardware(&self) -> &Hardware {
        &self.hardware
    }

    /// Returns a number that is the same for all disks on one drive.
    pub fn drive(&self, disk: u64) -> u64 {
        self.drives.get(&disk).copied().unwrap_or(disk)
    }

    /// Whether each new block in `placed` has the span's storage class and a drive of its own, in a failure
    /// domain whose loss the span can survive.
    pub fn keeps_apart(&self, span: &pb::Span, placed: &[pb::PlacedBlock]) -> bool {
        let Some(pb::Blocks { blocks, parity, .. }) = &span.blocks else { return false };
        let mut holders = blocks.iter().map(|block| block.block_service).collect::<Vec<_>>();
        holders.extend(placed.iter().map(|block| block.block_service));
        placed.iter().all(|new| {
            let Some(disk) = self.get(BlockServiceId(new.block_service)) else { return false };
            let on_drive = holders.iter().filter(|&&id| self.drive(id) == self.drive(new.block_service));
            let staying = holders
                .iter()
                .filter_map(|&id| self.get(BlockServiceId(id)))
                .filter(|other| !other.to_be_emptied());
            let in_domain = staying.filter(|other| other.failure_domain == disk.failure_domain);
            disk.storage_class == span.storage_class
                && on_drive.count() == 1
                && in_domain.count() <= *parity as usize
        })
    }

    /// Returns how many of these blocks are on the same drive as a disk.
    pub fn on_drive(&self, blocks: &[pb::Block], disk: u64) -> usize {
        blocks.iter().filter(|block| self.drive(block.block_service) == self.drive(disk)).count()
    }

    /// Returns the shape of a span (its layout and how its blocks are spread), or `None` if it has no blocks
    /// on disks.
    pub fn shape(&self, span: &pb::Span) -> Option<pb::Shape> {
        let domain_of = |disk| self.get(BlockServiceId(disk)).map(|disk| &disk.failure_domain);
        spread::shape_on_drives(span, domain_of, |disk| self.drive(disk)).map(|(shape, _)| shape)
    }

    pub fn get(&self, id: BlockServiceId) -> Option<&Disk> {
        self.all.get(&id)
    }

    /// Returns whether the disk is known. The id 0, meaning no disk, counts as known. An unknown disk was
    /// either forgotten or is newer than this map, so a caller must refresh the map before discarding
    /// anything on that basis.
    pub fn knows(&self, id: BlockServiceId) -> bool {
        id.0 == 0 || self.all.contains_key(&id)
    }

    /// Returns a disk's presence. An unknown disk counts as gone, because the registry never forgets a disk
    /// that exists. See [`Disks::knows`].
    pub fn presence(&self, id: BlockServiceId) -> Presence {
        self.get(id).map_or(Presence::Gone, Disk::presence)
    }

    pub fn is_bucket(&self, id: BlockServiceId) -> bool {
        self.get(id).is_some_and(|disk| flags::is_bucket(disk.flags))
    }

    pub fn iter(&self) -> impl Iterator<Item = (BlockServiceId, &Disk)> {
        self.all.iter().map(|(&id, disk)| (id, disk))
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns whether `now` has an additional disk to be emptied, or has lost a disk that was being emptied
    /// in `self`. Either changes which spans are most at risk.
    pub fn are_overtaken(&self, now: &Disks) -> bool {
        now.to_be_emptied().any(|id| {
            let was = self.get(id).filter(|disk| disk.to_be_emptied()).map(Disk::presence);
            was.is_none_or(|was| was != Presence::Gone && now.presence(id) == Presence::Gone)
        })
    }

    /// Returns the disks whose blocks must be moved to other disks, in id order.
    pub fn to_be_emptied(&self) -> impl Iterator<Item = BlockServiceId> {
        self.iter().filter(|(_, disk)| disk.to_be_emptied()).map(|(id, _)| id)
    }
}

impl FromIterator<(BlockServiceId, Disk)> for Disks {
    fn from_iter<I: IntoIterator<Item = (BlockServiceId, Disk)>>(disks: I) -> Disks {
        Disks { all: disks.into_iter().collect(), ..Disks::default() }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn disk(domain: &str, flags: u32) -> Disk {
        Disk {
            storage_class: 2,
            failure_domain: domain.to_owned(),
            host: "10.0.0.1".to_owned(),
            flags,
            capacity_bytes: 1000,
            available_bytes: 500,
            read_only: false,
        }
    }

    /// Numbers the disks from 1.
    pub(crate) fn numbered(disks: impl IntoIterator<Item = Disk>) -> Disks {
        (1..).map(BlockServiceId).zip(disks).collect()
    }

    /// Returns disks with these flags, numbered from 1, in one failure domain.
    pub(crate) fn disks(flags: &[u32]) -> Disks {
        numbered(flags.iter().map(|&flags| disk("a", flags)))
    }

    /// Returns a span with copies of one byte on these disks. Each block's id is 100 plus its index.
    pub(crate) fn span(on: &[u64]) -> pb::Span {
        let block = |(block, &block_service)| pb::Block { block_service, block, ..pb::Block::default() };
        let parity = on.len() as u32 - 1;
        let blocks = (100..).zip(on).map(block).collect();
        let blocks = pb::Blocks { data: 1, parity, stripes: 1, cell_size: 1, blocks, copy: None, fit: 0 };
        pb::Span { storage_class: 2, blocks: Some(blocks), ..pb::Span::default() }
    }

    #[test]
    fn offline_disk_is_gone_only_once_written_off() {
        use flags::{DECOMMISSIONED, LOST, NO_READ, NO_WRITE, STALE};
        for (flags, presence, emptied) in [
            (0, Presence::Here, false),
            (NO_WRITE, Presence::Here, false),
            (STALE, Presence::Away, false),
            (LOST, Presence::Away, false),
            (STALE | LOST, Presence::Away, false),
            (NO_READ, Presence::Away, false),
            (DECOMMISSIONED, Presence::Here, true),
            (DECOMMISSIONED | STALE, Presence::Gone, true),
            (DECOMMISSIONED | LOST, Presence::Gone, true),
            (DECOMMISSIONED | NO_READ, Presence::Gone, true),
        ] {
            let disk = disk("a", flags);
            assert_eq!((disk.presence(), disk.to_be_emptied()), (presence, emptied), "{flags}");
        }
        assert_eq!(Disks::default().presence(BlockServiceId(7)), Presence::Gone);
        let disks: Disks = [(BlockServiceId(8), disk("a", DECOMMISSIONED | LOST))].into_iter().collect();
        assert_eq!([0, 7, 8].map(|id| disks.knows(BlockServiceId(id))), [true, false, true]);
    }

    #[test]
    fn new_block_needs_own_drive_matching_class_and_domain_within_parity() {
        let others = [Disk { storage_class: 3, ..disk("d", 0) }, disk("c", flags::DECOMMISSIONED)];
        let disks = numbered(["a", "a", "a", "b"].map(|domain| disk(domain, 0)).into_iter().chain(others));
        for (block_service, is_apart) in [(1, false), (3, false), (4, true), (5, false), (7, false)] {
            let placed = [pb::PlacedBlock { block_service, ..Default::default() }];
            assert_eq!(disks.keeps_apart(&span(&[1, 2, 6]), &placed), is_apart, "disk {block_service}");
        }
    }

    #[test]
    fn newly_lost_or_decommissioned_disk_invalidates_a_scan() {
        use flags::{DECOMMISSIONED, LOST, STALE};
        let before = disks(&[DECOMMISSIONED | LOST, DECOMMISSIONED, 0]);
        for (now, overtaken) in [
            ([DECOMMISSIONED | LOST, DECOMMISSIONED, 0], false),
            ([DECOMMISSIONED | LOST, DECOMMISSIONED, STALE], false),
            ([DECOMMISSIONED, 0, 0], false),
            ([DECOMMISSIONED | LOST, DECOMMISSIONED, DECOMMISSIONED], true),
            ([DECOMMISSIONED | LOST, DECOMMISSIONED, DECOMMISSIONED | LOST], true),
            ([DECOMMISSIONED | LOST, DECOMMISSIONED | STALE, 0], true),
        ] {
            assert_eq!(before.are_overtaken(&disks(&now)), overtaken, "{now:?}");
        }
    }
}
