//! Decides when a span with an automatically chosen (fitted) layout should be re-encoded (JA-17). The janitor
//! does the re-encoding and the registry waits for it, so both use this module.

use eggs_proto::pb;

use super::{FaultTolerance, FitRequest, Fitted, Hardware, default_losses};

impl Hardware {
    /// Returns whether spans of this shape have an automatically chosen (fitted) layout and survive fewer
    /// failures than they should.
    pub fn is_weak(&self, shape: &pb::Shape) -> bool {
        shape.is_fitted() && !self.goal(shape.pool()).is_met_by(shape)
    }

    /// Returns a layout that survives more failures than `shape`, for a span of `size` bytes whose layout is
    /// chosen automatically. Returns `None` unless there is currently free space for such a layout.
    pub fn stronger(&self, shape: &pb::Shape, size: u32, parity_min: u32) -> Option<Fitted> {
        let fitted = self.at_least_as_strong(shape, size, parity_min)?;
        // If no redundancy target is stored, count only the live drives. An offline drive may have been
        // replaced, so its presence does not justify re-encoding every span.
        let wanted = if self.targets.is_empty() {
            self.losses.unwrap_or(default_losses(self.drives_alive(shape.pool())))
        } else {
            self.wanted_losses(shape.pool())
        };
        let parity = wanted.min(fitted.protection.parity);
        let worthwhile = FaultTolerance { parity, ..fitted.protection };
        (!worthwhile.is_met_by(shape)).then_some(fitted)
    }

    /// Returns a layout that survives as many failures as `shape` but uses less space, for a span whose
    /// layout is chosen automatically.
    pub fn wider(&self, shape: &pb::Shape, size: u32, parity_min: u32) -> Option<Fitted> {
        let fitted = self.at_least_as_strong(shape, size, parity_min)?;
        let is_as_safe = fitted.protection.survives_domain || shape.spare_domains() == 0;
        (is_as_safe && fitted.layout.data > shape.data).then_some(fitted)
    }

    /// Returns a layout with fewer blocks, for a span with an automatically chosen layout that has no spare
    /// drive to rebuild a block on. The parity is lowered only if an admin has left too few drives for the
    /// current parity. Drives that are offline, written off or full do not lower the parity.
    pub fn narrower(&self, shape: &pb::Shape, size: u32, parity_min: u32) -> Option<Fitted> {
        let drives = self.drives(shape.pool());
        let in_stripe = drives.saturating_sub(2).max(default_losses(drives));
        let kept = in_stripe.max(self.goal(shape.pool()).parity).min(shape.parity);
        let fitting = shape.is_fitted().then(|| pb::Fitting::new(shape.fit(), kept.max(parity_min)))?;
        // A narrower stripe uses more space, so do not let it use the disks' reserved space, which is left
        // for writers.
        self.fit(&FitRequest { keeps_reserve: true, ..FitRequest::new(size, shape.storage_class, fitting) })
            .ok()
    }

    /// Returns whether a failure domain is so large that spans of this shape must put extra blocks there, or
    /// its capacity would be left unused.
    pub fn needs_crowding(&self, shape: &pb::Shape) -> bool {
        if !shape.is_fitted() || self.is_weak(shape) {
            return false;
        }
        let blocks = shape.data as usize + shape.parity as usize;
        let domains = self.places(shape.pool(), 1, &|disk| disk.is_alive).max(1);
        let per_domain = self.protection(shape.pool(), shape.parity).per_domain();
        let dues = self.required_placements(shape.pool(), blocks, per_domain).domains;
        // Even in an evenly spread span, some domains have one block more than the rest.
        let even = blocks / domains;
        let with_more = blocks % domains;
        let above = |count: usize| dues.iter().filter(|&&(_, due)| due > count).count();
        above(even) > with_more || above(even + 1) > 0
    }

    fn at_least_as_strong(&self, shape: &pb::Shape, size: u32, parity_min: u32) -> Option<Fitted> {
        let fitting =
            shape.is_fitted().then(|| pb::Fitting::new(shape.fit(), shape.spare_drives().max(parity_min)))?;
        let request = FitRequest::new(size, shape.storage_class, fitting);
        self.fit(&FitRequest { keeps_reserve: true, spares_slow: true, ..request }).ok()
    }
}
