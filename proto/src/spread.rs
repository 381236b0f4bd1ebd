//! How the blocks of a span are spread over failure domains, drives and disks, and what loss it survives.
//!
//! A span is *under-spread* if two of its blocks share a failure domain. That is harmless while its parity
//! covers the loss of any one domain: the span is *crowded*. Otherwise it is *exposed*.

use std::collections::BTreeMap;

use crate::limits::DISK_RESERVE_SHARE;
use crate::policy::mirror_bytes_max;
use crate::{flags, pb};

/// Returns the number by which shards identify a failure domain.
pub fn domain_id(name: &str) -> u64 {
    hash(name.bytes())
}

/// Hashes the parts of a map that determine where new blocks can go: the disks, their domains and drives, and
/// whether they accept blocks.
pub fn disks_hash(disks: &[pb::BlockServiceInfo]) -> u64 {
    let each = disks.iter().map(|disk| {
        let takes_blocks = u8::from(flags::writable(disk.flags) && !disk.read_only);
        let bytes =
            disk.id.to_le_bytes().into_iter().chain([takes_blocks]).chain(disk.failure_domain.bytes());
        hash(bytes) ^ disk.shares_drive_with
    });
    each.fold(0, u64::wrapping_add)
}

/// Returns whether spreading can use a disk, because it accepts blocks and has more free space than its
/// reserve. The janitor and the registry must agree on this, or the health report would wait for moves that
/// never come.
pub fn has_room(flags: u32, read_only: bool, available_bytes: u64, capacity_bytes: u64) -> bool {
    flags::writable(flags) && !read_only && available_bytes > capacity_bytes / DISK_RESERVE_SHARE
}

fn hash(bytes: impl Iterator<Item = u8>) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *blake3::hash(&bytes.collect::<Vec<u8>>()).as_bytes();
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

impl pb::DiskDomains {
    pub fn of(disks: &[pb::BlockServiceInfo]) -> pb::DiskDomains {
        let domains = disks.iter().map(|disk| (disk.id, domain_id(&disk.failure_domain)));
        let drives = disks.iter().map(|disk| (disk.id, disk.drive())).collect::<BTreeMap<_, _>>();
        domains.collect::<pb::DiskDomains>().with_drives(|disk| drives[&disk])
    }

    #[must_use]
    pub fn with_drives(self, drive_of: impl Fn(u64) -> u64) -> pb::DiskDomains {
        let drives = self.disks.iter().map(|&disk| drive_of(disk)).collect::<Vec<_>>();
        pb::DiskDomains { drives: if drives == self.disks { Vec::new() } else { drives }, ..self }
    }

    /// Returns a disk's drive. An unknown disk counts as its own drive.
    pub fn drive(&self, disk: u64) -> u64 {
        self.disks.binary_search(&disk).ok().and_then(|index| self.drives.get(index).copied()).unwrap_or(disk)
    }

    /// Returns each disk with its failure domain.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.disks.iter().copied().zip(self.domains.iter().copied())
    }

    pub fn get(&self, disk: u64) -> Option<u64> {
        self.domains.get(self.disks.binary_search(&disk).ok()?).copied()
    }

    /// Returns a digest of the disks, their domains and their drives, or 0 if there are no disks.
    pub fn digest(&self) -> u64 {
        let each = self.iter().map(|(disk, domain)| {
            // The drive does not affect the digest for a disk that is its own drive, which is true of all
            // disks below feature level 5.
            hash([disk, domain].into_iter().flat_map(u64::to_le_bytes)) ^ disk ^ self.drive(disk)
        });
        each.fold(0, u64::wrapping_add)
    }
}

/// If a disk occurs twice, the later domain wins.
impl FromIterator<(u64, u64)> for pb::DiskDomains {
    fn from_iter<I: IntoIterator<Item = (u64, u64)>>(pairs: I) -> pb::DiskDomains {
        let mut sorted = BTreeMap::new();
        sorted.extend(pairs);
        let (disks, domains) = sorted.into_iter().unzip();
        pb::DiskDomains { disks, domains, drives: Vec::new() }
    }
}

/// Returns the shape of a span (its layout and how its blocks are spread), and the failure domains whose loss
/// would lose the span. Returns `None` if the span has no blocks on disks. A disk whose domain is unknown
/// shares a domain with no other disk.
pub fn shape<D: Ord>(span: &pb::Span, domain_of: impl Fn(u64) -> Option<D>) -> Option<(pb::Shape, Vec<D>)> {
    shape_on_drives(span, domain_of, |disk| disk)
}

/// Returns a span's shape and critical failure domains like [`shape`], for disks that may share drives.
pub fn shape_on_drives<D: Ord>(
    span: &pb::Span,
    domain_of: impl Fn(u64) -> Option<D>,
    drive_of: impl Fn(u64) -> u64,
) -> Option<(pb::Shape, Vec<D>)> {
    let blocks = span.blocks.as_ref().filter(|_| !span.is_object())?;
    let (mut in_domain, mut on_disk) = (BTreeMap::<Result<D, u64>, u32>::new(), BTreeMap::<u64, u32>::new());
    for disk in blocks.blocks.iter().map(|block| block.block_service) {
        *in_domain.entry(domain_of(disk).ok_or(disk)).or_default() += 1;
        *on_disk.entry(disk).or_default() += 1;
    }
    let mut on_drive = BTreeMap::<u64, u32>::new();
    on_disk.iter().for_each(|(&disk, count)| *on_drive.entry(drive_of(disk)).or_default() += count);
    let shape = pb::Shape {
        storage_class: span.storage_class,
        data: blocks.data,
        parity: blocks.parity,
        in_domains: several(in_domain.values()),
        on_disks: several(on_disk.values()),
        on_drives: if on_drive.len() < on_disk.len() { several(on_drive.values()) } else { Vec::new() },
        fit: blocks.fit().into(),
        is_small: blocks.fit() != pb::Fit::Exact && span.size <= mirror_bytes_max(span.storage_class),
    };
    let needed = in_domain.into_iter().filter(|&(_, count)| blocks.parity > 0 && count > blocks.parity);
    Some((shape, needed.filter_map(|(domain, _)| domain.ok()).collect()))
}

fn several<'a>(counts: impl Iterator<Item = &'a u32>) -> Vec<u32> {
    let mut counts: Vec<u32> = counts.copied().filter(|&count| count > 1).collect();
    counts.sort_unstable_by(|a, b| b.cmp(a));
    counts
}

impl pb::Shape {
    pub fn is_under_spread(&self) -> bool {
        !self.in_domains.is_empty()
    }

    /// Returns whether the span has parity, but would still be lost with one failure domain.
    pub fn is_exposed(&self) -> bool {
        self.parity > 0 && self.spare_domains() == 0
    }

    /// Returns `crowded` or `exposed`, or `None` if the span is not under-spread.
    pub fn word(&self) -> Option<&'static str> {
        self.is_under_spread().then(|| if self.is_exposed() { "exposed" } else { "crowded" })
    }

    /// Returns how many failure domains the span can lose in the worst case.
    pub fn spare_domains(&self) -> u32 {
        spare(self.parity, &self.in_domains)
    }

    /// Returns how many disks the span can lose in the worst case.
    pub fn spare_disks(&self) -> u32 {
        spare(self.parity, &self.on_disks)
    }

    /// Returns how many drives the span can lose in the worst case.
    pub fn spare_drives(&self) -> u32 {
        spare(self.parity, self.blocks_on_drives())
    }

    /// Returns the number of blocks on each drive, in the format of `in_domains`.
    pub fn blocks_on_drives(&self) -> &[u32] {
        if self.on_drives.is_empty() { &self.on_disks } else { &self.on_drives }
    }

    /// Returns whether a block of the fullest domain can move to a domain with at least two fewer blocks.
    /// `disks` is the number of disks in each failure domain.
    ///
    /// If no such move exists, every domain has at most one block fewer than the fullest, or a block on each
    /// of its disks. This returns `true` if the span has too few blocks for that. `false` is exact only if
    /// all of its blocks are on these disks.
    pub fn can_be_evened(&self, disks: &[u32]) -> bool {
        let Some(&most) = self.in_domains.first() else { return false };
        let fullest = self.in_domains.iter().filter(|&&count| count == most).count() as u64;
        places(disks, most.saturating_sub(1)) + fullest > self.blocks()
    }

    /// Returns whether the span can be placed so that it survives the loss of any one failure domain. `disks`
    /// is the number of disks in each domain.
    pub fn can_be_safe(&self, disks: &[u32]) -> bool {
        places(disks, self.parity) >= self.blocks()
    }

    fn blocks(&self) -> u64 {
        u64::from(self.data) + u64::from(self.parity)
    }
}

/// Returns how many blocks can be placed, one per disk, if no domain gets more than `most`.
fn places(disks: &[u32], most: u32) -> u64 {
    disks.iter().map(|&disks| u64::from(disks.min(most))).sum()
}

/// Returns how many failure domains, drives or disks can be lost within `parity`, losing those with the most
/// blocks first. `shared` has their block counts, and omits those with one block.
fn spare(parity: u32, shared: &[u32]) -> u32 {
    let mut left = parity;
    let mut lost = 0u32;
    for &count in shared {
        let Some(rest) = left.checked_sub(count) else { return lost };
        (left, lost) = (rest, lost.saturating_add(1));
    }
    lost.saturating_add(left)
}
