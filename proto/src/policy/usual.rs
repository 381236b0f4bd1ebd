//! Completes policies with the default layouts for a cluster's drives, and records that those were not set
//! explicitly (ADR 0084).

use super::{DEFAULT_MIRROR_BYTES, defaults, inherit};
use crate::limits::{BLOCK_BYTES_MAX, PARITY_BLOCKS_MAX};
use crate::pb::{self, BlockPolicy, BlockRule, Policies, SpanPolicy};
use crate::{credit, flags, totals};

/// Gives every unset policy its default. `layouts` is from the cluster map, which has none below feature
/// level 5. Policies that were completed before get the current defaults.
#[must_use]
pub fn complete(mut policies: Policies, layouts: Option<&pb::Layouts>) -> Policies {
    let Some(layouts) = layouts else { return inherit(policies, &defaults()) };
    let mut unset = policies.retention.as_ref().and_then(|it| it.defaults.clone()).unwrap_or_default();
    unset.parity_min =
        unset.parity_min.max(credit::parity_min(totals::quotas(&policies))).min(PARITY_BLOCKS_MAX);
    let span = policies.span.take().filter(|span| unset.span.as_ref() != Some(span));
    let block = policies.block.take().filter(|block| unset.block.as_ref() != Some(block));
    unset.span = span.is_none().then(|| layouts.span(block.as_ref(), unset.parity_min));
    unset.block = block.is_none().then(|| layouts.block(span.as_ref()));
    policies.span = span.or_else(|| unset.span.clone());
    policies.block = block.or_else(|| unset.block.clone());
    let mut complete = inherit(policies, &defaults());
    complete.retention.get_or_insert_default().defaults = Some(unset);
    complete
}

/// Returns how freely the cluster may choose the layout of spans under these policies, or `None` if the
/// layout is fixed. The policies must have their defaults filled in.
pub fn fitting(policies: &Policies) -> Option<pb::Fitting> {
    let unset = mark(policies).filter(|unset| unset.span.is_some() && unset.span == policies.span)?;
    let fit = if unset.block == policies.block { pb::Fit::AnyClass } else { pb::Fit::InClass };
    Some(pb::Fitting::new(fit, unset.parity_min.min(PARITY_BLOCKS_MAX)))
}

/// Makes spans with an automatically chosen layout keep their usual parity even while drives are offline.
pub fn hold_parity(policies: &mut Policies) {
    let usual = credit::least_parity(policies).unwrap_or(0);
    if let Some(unset) = policies.retention.as_mut().and_then(|retention| retention.defaults.as_mut()) {
        unset.parity_min = unset.parity_min.max(usual);
    }
}

/// Returns the span size and usual layout of large files under these policies, or `None` if the policies are
/// invalid. The policies must have their defaults filled in.
pub fn longest_span(policies: &Policies) -> Option<(u32, pb::SpanLayout)> {
    super::validate(policies).ok()?;
    let &pb::SpanRule { max_size, data, parity } = policies.span.as_ref()?.rules.last()?;
    let storage_class = class_for(policies.block.as_ref()?, max_size.div_ceil(data))?;
    Some((max_size, pb::SpanLayout { storage_class, data, parity }))
}

/// Returns the policies of `/` with their defaults filled in, as far as they decide how much can be stored.
pub fn of_root(map: &pb::ClusterMapReply) -> Policies {
    let own = map.spans.as_ref().and_then(|spans| spans.counts.as_ref()?.root_policies.clone());
    complete(*own.unwrap_or_default(), map.layouts.as_ref())
}

/// Whether files in `/` go to a bucket when the disks are full.
pub fn root_spills(map: &pb::ClusterMapReply) -> bool {
    let has_bucket = map.block_services.iter().any(|info| flags::is_bucket(info.flags));
    has_bucket && pb::Tiers::of(&of_root(map)).spill()
}

/// Returns the inherited record of which policies are defaults. The record of `far` applies only to policies
/// that `near` does not set, even if `near` sets the same value.
pub(super) fn inherited_mark(near: &Policies, far: &Policies) -> Option<Box<pb::Defaults>> {
    let of_near = mark(near);
    let of_far = mark(far);
    let parity_min = of_near.or(of_far)?.parity_min;
    let source = |is_set: bool| if is_set { of_near } else { of_far };
    Some(Box::new(pb::Defaults {
        span: source(near.span.is_some()).and_then(|unset| unset.span.clone()),
        block: source(near.block.is_some()).and_then(|unset| unset.block.clone()),
        parity_min,
    }))
}

fn mark(policies: &Policies) -> Option<&pb::Defaults> {
    policies.retention.as_ref()?.defaults.as_deref()
}

fn class_for(block: &BlockPolicy, block_bytes: u32) -> Option<u32> {
    block.rules.iter().find(|rule| rule.max_size >= block_bytes).map(|rule| rule.storage_class)
}

impl pb::Layouts {
    /// Returns the default `span` policy to use with the given `block` policy.
    fn span(&self, block: Option<&BlockPolicy>, parity_min: u32) -> SpanPolicy {
        let mut span = defaults().span.unwrap_or_default();
        for rule in span.rules.iter_mut().filter(|rule| rule.data > 0) {
            let class = block.and_then(|block| class_for(block, rule.max_size / rule.data));
            let usual = class.and_then(|class| self.of_class(class)).or(self.any_class).unwrap_or_default();
            let usual = if rule.max_size <= DEFAULT_MIRROR_BYTES { usual.small } else { usual.large };
            if let Some(usual) = usual {
                rule.max_size = rule.max_size.max(super::mirror_bytes_max(usual.storage_class));
            }
            let blocks = usual.map_or(rule.data + rule.parity, pb::SpanLayout::blocks);
            rule.parity = usual.map_or(rule.parity, |usual| usual.parity).max(parity_min);
            rule.data = blocks.saturating_sub(rule.parity).max(1);
        }
        span
    }

    /// Returns the default `block` policy to use with the given `span` policy. An explicitly set layout gets
    /// a storage class that has enough disks for it.
    fn block(&self, span: Option<&SpanPolicy>) -> BlockPolicy {
        let Some(pb::UsualLayouts { small: Some(small), large: Some(large), .. }) = self.any_class else {
            return defaults().block.unwrap_or_default();
        };
        let rules = span.iter().flat_map(|span| &span.rules);
        let needed = rules.map(|rule| rule.data.saturating_add(rule.parity)).max().unwrap_or(0);
        let disks = |class| self.of_class(class).map_or(0, |usual| usual.disks);
        let classes = [small.storage_class, large.storage_class];
        let larger = std::cmp::max_by_key(classes[1], classes[0], |&class| disks(class));
        let [small, large] = classes.map(|class| if disks(class) >= needed { class } else { larger });
        let first =
            (small != large).then_some(BlockRule { max_size: DEFAULT_MIRROR_BYTES, storage_class: small });
        let last = BlockRule { max_size: BLOCK_BYTES_MAX, storage_class: large };
        BlockPolicy { rules: first.into_iter().chain([last]).collect() }
    }

    fn of_class(&self, class: u32) -> Option<pb::UsualLayouts> {
        self.classes
            .iter()
            .copied()
            .find(|usual| usual.large.is_some_and(|large| large.storage_class == class))
    }
}
