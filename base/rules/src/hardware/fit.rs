//! Chooses the layout of a span whose policy does not set one (a fitted span). The parity depends on the
//! drives that are alive, and the stripe width on the drives that have free space (SH-32).

use std::collections::BTreeMap;

use eggs_proto::limits::CELL_BYTES_MIN;
use eggs_proto::pb;
use eggs_proto::policy::{DEFAULT_CELL_BYTES, DEFAULT_MIRROR_BYTES, DEFAULT_SPAN_BYTES, mirror_bytes_max};
use eggs_proto::shapes::data_max;

use super::{DiskModel, DiskPool, FLASH, FaultTolerance, HDD, Hardware};

/// A span that needs a layout.
#[derive(Debug, Clone, Copy)]
pub struct FitRequest<'a> {
    pub size: u32,
    /// The span's storage class. With [`pb::Fit::AnyClass`] this is only a preference.
    pub storage_class: u32,
    pub fitting: pb::Fitting,
    /// Disks to treat as full.
    pub avoid: &'a [u64],
    /// Whether disks whose only free space is their reserve are treated as full.
    pub keeps_reserve: bool,
    /// Whether to skip slow drives, provided that this narrows the stripe by at most one block and does not
    /// turn it into a mirror.
    pub spares_slow: bool,
}

impl FitRequest<'_> {
    pub fn new(size: u32, storage_class: u32, fitting: pb::Fitting) -> FitRequest<'static> {
        FitRequest { size, storage_class, fitting, avoid: &[], keeps_reserve: false, spares_slow: false }
    }

    fn pool(&self) -> DiskPool {
        DiskPool::of(self.fitting.fit(), self.storage_class)
    }

    fn is_small(&self) -> bool {
        // When a span from another storage class is re-encoded (refitted), keep the striped layout that was
        // already chosen for it.
        let most = if self.fitting.data_min > 1 {
            DEFAULT_MIRROR_BYTES
        } else {
            mirror_bytes_max(self.storage_class)
        };
        self.size <= most
    }

    /// Returns the disk space that one block needs, including the padding of default-sized cells, and two
    /// pages for what a disk stores alongside the block.
    fn block_bytes(&self, data: u32) -> u64 {
        let bytes = self.size.div_ceil(data);
        let padding = (bytes.div_ceil(DEFAULT_CELL_BYTES) + 2) * CELL_BYTES_MIN;
        u64::from(bytes) + u64::from(padding)
    }
}

/// A layout, and the disks on which its blocks may be placed. Each block needs its own drive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fitted {
    pub layout: pb::SpanLayout,
    pub pool: DiskPool,
    pub protection: FaultTolerance,
    pub spares_slow: bool,
}

/// The reason why no layout can be chosen for a span.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LayoutShortage {
    /// Too few drives accept blocks, regardless of their free space.
    Drives {
        needed: u32,
        alive: u32,
    },
    Room(FaultTolerance),
}

impl Hardware {
    /// Returns the widest layout for which there is enough free space.
    pub fn fit(&self, request: &FitRequest<'_>) -> Result<Fitted, LayoutShortage> {
        let protection = self.protection(request.pool(), request.fitting.parity_min);
        let takes = |disk: &DiskModel, bytes: u64| {
            let has_room = disk.available_bytes >= bytes && (disk.has_reserve() || !request.keeps_reserve);
            disk.is_alive && has_room && !request.avoid.contains(&disk.id)
        };
        let Some(widest) = self.fit_on(request, protection, &takes) else {
            let alive = self.drives_alive(request.pool());
            let needed = protection.parity.saturating_add(request.fitting.data_min.max(1));
            return Err(if alive < needed {
                LayoutShortage::Drives { needed, alive }
            } else {
                LayoutShortage::Room(protection)
            });
        };
        if !request.spares_slow || !self.disks.iter().any(|disk| disk.is_slow) {
            return Ok(widest);
        }
        let data_min = (widest.layout.data - 1).max(2).min(widest.layout.data);
        let quick = self.fit_on(request, protection, &|disk, bytes| !disk.is_slow && takes(disk, bytes));
        let quick = quick.filter(|quick| quick.layout.data >= data_min);
        Ok(quick.map_or(widest, |quick| Fitted { spares_slow: true, ..quick }))
    }

    /// Returns the layouts that clients try first. They assume that every drive that is not written off is
    /// present and has free space.
    pub fn layouts(&self) -> pb::Layouts {
        let mut disks = BTreeMap::<u32, u32>::new();
        for disk in self.disks.iter().filter(|disk| !disk.is_written_off) {
            *disks.entry(disk.storage_class).or_default() += 1;
        }
        let of_class = |(&class, &disks): (&u32, &u32)| pb::UsualLayouts {
            disks,
            ..self.usual(pb::Fit::InClass, class, class)
        };
        let either = |first, second| if disks.contains_key(&first) { first } else { second };
        let (small, large) = match self.default_pool() {
            DiskPool::Class(class) => (class, class),
            DiskPool::Mixed => (either(FLASH, HDD), either(HDD, FLASH)),
        };
        pb::Layouts {
            losses: self.losses,
            targets: self.targets.clone(),
            any_class: Some(self.usual(pb::Fit::AnyClass, small, large)),
            classes: disks.iter().map(of_class).collect(),
        }
    }

    fn usual(&self, fit: pb::Fit, small_class: u32, large_class: u32) -> pb::UsualLayouts {
        let layout = |size, class| {
            let request = FitRequest::new(size, class, pb::Fitting::new(fit, 0));
            let protection = self.protection_on(request.pool(), 0, &|disk| !disk.is_written_off);
            self.fit_on(&request, protection, &|disk, _| !disk.is_written_off).map(|fitted| fitted.layout)
        };
        pb::UsualLayouts {
            small: layout(DEFAULT_MIRROR_BYTES, small_class),
            large: layout(DEFAULT_SPAN_BYTES, large_class),
            disks: 0,
        }
    }

    /// Returns the widest layout with this protection. `takes` reports whether a disk accepts a block of the
    /// given size.
    fn fit_on(
        &self,
        request: &FitRequest<'_>,
        protection: FaultTolerance,
        takes: &dyn Fn(&DiskModel, u64) -> bool,
    ) -> Option<Fitted> {
        let parity = protection.parity;
        let in_pool = |pool: DiskPool, storage_class: u32| {
            let has_places = |&data: &u32| {
                let bytes = request.block_bytes(data);
                let places = self.places(pool, protection.per_domain(), &|disk| takes(disk, bytes));
                places >= data as usize + parity as usize
            };
            let most = if request.is_small() { 1 } else { self.data_max(pool, parity) };
            let data = (request.fitting.data_min.max(1)..=most).rev().find(has_places)?;
            let layout = pb::SpanLayout { storage_class, data, parity };
            Some(Fitted { layout, pool, protection, spares_slow: false })
        };
        let anywhere = in_pool(request.pool(), request.storage_class)?;
        if request.pool() != DiskPool::Mixed || self.mixes_classes && !request.is_small() {
            return Some(anywhere);
        }
        let classes = if request.storage_class == FLASH { [FLASH, HDD] } else { [HDD, FLASH] };
        let mut apart = classes.into_iter().filter_map(|class| in_pool(DiskPool::Class(class), class));
        // Confine the span to one storage class only if that does not turn a striped layout into a mirrored
        // one.
        Some(apart.find(|apart| apart.layout.data >= anywhere.layout.data.min(2)).unwrap_or(anywhere))
    }

    /// Returns the maximum number of data blocks per stripe in this pool. A span that is written while a
    /// failure domain is offline must have few enough blocks to be spread over the domains when that domain
    /// returns.
    pub(super) fn data_max(&self, pool: DiskPool, parity: u32) -> u32 {
        let whole = FaultTolerance { parity, ..self.goal(pool) };
        let places = self.places(pool, whole.per_domain(), &|_| true) as u32;
        places.saturating_sub(parity).clamp(1, data_max(parity))
    }
}
