//! Spans in buckets, and the policies that move them there (ADR 0050).
//!
//! A span is on disks, in a bucket, or in both. In a bucket it is one block, its *object*. The object of a
//! span on disks is [`pb::Blocks::copy`].

use crate::limits::{CLASS_CLOUD, LEVEL_0_4_0};
use crate::pb::{self, Policies, Retention, Tiers};
use crate::retention;

/// The value of `cloud` that copies nothing, and of `local` that drops nothing.
pub const NEVER: u64 = u64::MAX;

/// Whether a block service is a bucket. Earlier releases allowed disks of the same class.
pub fn is_bucket(storage_class: u32, path: &str) -> bool {
    storage_class == u32::from(CLASS_CLOUD) && path.contains("://")
}

/// Returns whether two bucket addresses name the same objects, or one contains the other.
pub fn overlap(one: &str, other: &str) -> bool {
    let is_in = |inner: &str, outer| {
        inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    is_in(one, other) || is_in(other, one)
}

/// Returns the fingerprints that the registry's data directories (stores) have reported. The result is empty
/// while hosts may be downgraded to a version without fingerprints.
pub fn birthmarks(map: &pb::ClusterMapReply) -> Vec<pb::StoreBirthmark> {
    let stores = map.stores.iter().filter(|store| store.kind() == pb::StoreKind::StoreShuckle);
    let reported = stores.filter(|store| store.birthmark != 0 && map.level >= LEVEL_0_4_0);
    reported.map(|store| pb::StoreBirthmark { store: store.id, birthmark: store.birthmark }).collect()
}

/// The registry remembers this many of its last [leader epochs](pb::Reign).
#[doc(hidden)]
pub const LEADER_EPOCHS_MAX: usize = 32;

impl pb::Span {
    /// Returns whether the span is in a bucket, and not on disks.
    pub fn is_object(&self) -> bool {
        self.storage_class == u32::from(CLASS_CLOUD)
            && self.blocks.as_ref().is_some_and(|blocks| (blocks.data, blocks.parity) == (1, 0))
    }

    /// Returns whether the span has blocks on disks, and no copy in a bucket.
    pub fn is_only_on_disks(&self) -> bool {
        !self.is_object() && self.blocks.as_ref().is_some_and(|blocks| blocks.copy.is_none())
    }

    /// Returns the span as it would be without its blocks on disks, or `None` if it has no copy in a bucket.
    pub fn copy(&self) -> Option<pb::Span> {
        let (&pb::Span { offset, size, crc, .. }, copy) = (self, self.blocks.as_ref()?.copy.as_deref()?);
        let storage_class = CLASS_CLOUD.into();
        let blocks = Some(copy.clone());
        Some(pb::Span { offset, size, crc, storage_class, blocks, ..Default::default() })
    }

    /// Returns the object of a span that is both on disks and in a bucket.
    pub fn copy_block(&self) -> Option<&pb::Block> {
        self.blocks.as_ref()?.copy.as_ref()?.blocks.first()
    }

    /// Returns the span's blocks and the block of its copy, each with its size.
    pub fn sized_blocks(&self) -> impl Iterator<Item = (&pb::Block, u32)> {
        let sets =
            self.blocks.iter().flat_map(|blocks| std::iter::once(blocks).chain(blocks.copy.as_deref()));
        sets.flat_map(|set| set.blocks.iter().map(|block| (block, set.stripes.saturating_mul(set.cell_size))))
    }

    /// Returns the span's blocks and the block of its copy.
    pub fn all_blocks(&self) -> impl Iterator<Item = &pb::Block> {
        self.sized_blocks().map(|(block, _)| block)
    }
}

impl Tiers {
    /// Returns the tiering settings in these policies.
    pub fn of(policies: &Policies) -> Tiers {
        policies.retention.as_ref().and_then(|retention| retention.tiers).unwrap_or_default()
    }

    /// Merges settings, using `self` where it is set and `far` elsewhere.
    #[must_use]
    pub fn over(self, far: Tiers) -> Tiers {
        Tiers {
            cloud_ns: self.cloud_ns.or(far.cloud_ns),
            local_ns: self.local_ns.or(far.local_ns),
            spill: self.spill.or(far.spill),
        }
    }

    /// Returns `self`, or `None` if no setting is set.
    pub fn if_set(self) -> Option<Tiers> {
        (self != Tiers::default()).then_some(self)
    }

    /// The age at which spans leave the disks.
    pub fn drops_at(&self) -> Option<u64> {
        self.local_ns.filter(|&age| age != NEVER)
    }

    /// Returns the age at which spans are copied to a bucket, even if they stay on the disks.
    pub fn copies_at(&self) -> Option<u64> {
        self.cloud_ns.filter(|&age| age != NEVER)
    }
}

impl pb::Export {
    /// Returns whether the export's last round failed.
    pub fn has_failed(&self) -> bool {
        !self.problem.is_empty() && self.outcome() != pb::ExportOutcome::Finished
    }

    /// Returns why the last round failed, or which files the bucket lacks.
    pub fn problem_text(&self) -> Option<&str> {
        (!self.problem.is_empty()).then_some(&self.problem)
    }

    /// Returns the name of the export's snapshot for an instant.
    pub fn pin_name(&self, instant: u64) -> String {
        format!("export-{}-{instant}", self.id)
    }

    /// Returns whether a snapshot belongs to this export. The snapshot may be of a directory that the export
    /// used before.
    pub fn has_pin(&self, pin: &pb::Pin) -> bool {
        pin.name == self.pin_name(pin.instant)
    }
}

impl pb::Pin {
    /// Returns whether an export would treat this snapshot as its own.
    pub fn is_of_export(&self) -> bool {
        let id = self.name.split('-').nth(1).and_then(|id| id.parse().ok());
        id.is_some_and(|id| self.name == pb::Export { id, ..Default::default() }.pin_name(self.instant))
    }
}

/// Changes a directory's tiering settings. Settings that have a value in `unset` are inherited again.
pub fn change(own: &mut Policies, set: Tiers, unset: Tiers) {
    let Tiers { cloud_ns, local_ns, spill } = set.over(Tiers::of(own));
    let tiers = Tiers {
        cloud_ns: cloud_ns.filter(|_| unset.cloud_ns.is_none()),
        local_ns: local_ns.filter(|_| unset.local_ns.is_none()),
        spill: spill.filter(|_| unset.spill.is_none()),
    };
    if tiers != Tiers::of(own) {
        let retention = Retention { tiers: tiers.if_set(), ..retention::own(own).unwrap_or_default() };
        own.retention = (retention != Retention::default()).then_some(retention);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::inherit;

    #[test]
    fn each_setting_is_set_and_inherited_separately() {
        let mut above = Policies::default();
        let mut below = Policies::default();
        let none = Tiers::default();
        change(&mut above, Tiers { cloud_ns: Some(5), local_ns: Some(9), spill: None }, none);
        change(&mut below, Tiers { cloud_ns: Some(NEVER), ..none }, none);
        let both = Tiers::of(&inherit(below.clone(), &above));
        assert_eq!((both.copies_at(), both.drops_at()), (None, Some(9)));
        change(&mut below, none, Tiers { cloud_ns: Some(0), ..none });
        assert_eq!(below, Policies::default());
        assert_eq!(Tiers::of(&inherit(below, &above)).copies_at(), Some(5));
    }

    #[test]
    fn bucket_prefixes_overlap_only_at_whole_path_components() {
        assert!(
            overlap("s3://b/x", "s3://b/x")
                && overlap("s3://b", "s3://b/x")
                && overlap("s3://b/x/y", "s3://b/x")
        );
        assert!(!overlap("s3://b/x", "s3://b/xy") && !overlap("s3://b", "az://b"));
    }
}
