//! Says when a fitted span should be coded again (JA-17). The janitor does that, and the registry waits for it, so both ask here.

use super::fit::data_max;
use super::{Fitted, Hardware, Pool, Protection, Request, default_losses};
use crate::pb;
use crate::policy::mirror_bytes_max;

impl pb::Shape {
    pub fn is_fitted(&self) -> bool {
        self.fit() != pb::Fit::Exact
    }

    /// The disks that may have its blocks.
    pub fn pool(&self) -> Pool {
        Pool::of(self.fit(), self.storage_class)
    }

    /// Whether shards list its files: they are likely to be spread or coded again. Stored rows depend on this.
    pub fn is_listed(&self) -> bool {
        let is_narrow = self.parity < 2 || !self.is_small && self.data < data_max(self.parity);
        self.is_under_spread() || self.is_fitted() && is_narrow
    }

    /// A size that its spans may have, and that needs next to no room.
    pub fn nominal_size(&self) -> u32 {
        mirror_bytes_max(self.storage_class) + u32::from(!self.is_small)
    }
}

impl Hardware {
    /// Whether spans of this shape are fitted, and survive less than they should.
    pub fn is_weak(&self, shape: &pb::Shape) -> bool {
        shape.is_fitted() && !self.goal(shape.pool()).is_met_by(shape)
    }

    /// A layout in which a fitted span of `size` bytes survives more, if there is room for one now.
    pub fn stronger(&self, shape: &pb::Shape, size: u32, parity_min: u32) -> Option<Fitted> {
        let fitted = self.at_least_as_strong(shape, size, parity_min)?;
        // Without a stored target, a drive that is away may be one that was replaced, so it is no reason to store everything again.
        let wanted = if self.targets.is_empty() {
            self.losses.unwrap_or(default_losses(self.drives_alive(shape.pool())))
        } else {
            self.wanted_losses(shape.pool())
        };
        let parity = wanted.min(fitted.protection.parity);
        let worthwhile = Protection { parity, ..fitted.protection };
        (!worthwhile.is_met_by(shape)).then_some(fitted)
    }

    /// One in which it survives as much, and takes less room.
    pub fn wider(&self, shape: &pb::Shape, size: u32, parity_min: u32) -> Option<Fitted> {
        let fitted = self.at_least_as_strong(shape, size, parity_min)?;
        let is_as_safe = fitted.protection.survives_domain || shape.spare_domains() == 0;
        (is_as_safe && fitted.layout.data > shape.data).then_some(fitted)
    }

    /// Returns a layout with fewer blocks, for a fitted span that has no spare drive to rebuild a block on. The parity falls only if an
    /// admin has left too few drives for it. Drives that are away, written off or full do not lower it.
    pub fn narrower(&self, shape: &pb::Shape, size: u32, parity_min: u32) -> Option<Fitted> {
        let drives = self.drives(shape.pool());
        let in_stripe = drives.saturating_sub(2).max(default_losses(drives));
        let kept = in_stripe.max(self.goal(shape.pool()).parity).min(shape.parity);
        let fitting = shape.is_fitted().then(|| pb::Fitting::new(shape.fit(), kept.max(parity_min)))?;
        // A narrower stripe takes more room, which writers need too.
        self.fit(&Request { keeps_reserve: true, ..Request::new(size, shape.storage_class, fitting) }).ok()
    }

    /// Whether a failure domain is so large that spans of this shape must crowd there, or its room would be left over.
    pub fn needs_crowding(&self, shape: &pb::Shape) -> bool {
        if !shape.is_fitted() || self.is_weak(shape) {
            return false;
        }
        let blocks = shape.data as usize + shape.parity as usize;
        let domains = self.places(shape.pool(), 1, &|disk| disk.is_alive).max(1);
        let per_domain = self.protection(shape.pool(), shape.parity).per_domain();
        let dues = self.dues(shape.pool(), blocks, per_domain).domains;
        // In an even span, some domains have one block more than the others.
        let even = blocks / domains;
        let with_more = blocks % domains;
        let above = |count: usize| dues.iter().filter(|&&(_, due)| due > count).count();
        above(even) > with_more || above(even + 1) > 0
    }

    fn at_least_as_strong(&self, shape: &pb::Shape, size: u32, parity_min: u32) -> Option<Fitted> {
        let fitting =
            shape.is_fitted().then(|| pb::Fitting::new(shape.fit(), shape.spare_drives().max(parity_min)))?;
        let request = Request::new(size, shape.storage_class, fitting);
        self.fit(&Request { keeps_reserve: true, spares_slow: true, ..request }).ok()
    }
}
