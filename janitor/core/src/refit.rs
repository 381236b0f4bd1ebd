//! Decides which spans with an automatically chosen (fitted) layout are re-encoded, and with which layout
//! (JA-17). Moving a block is cheaper, so a move is preferred where it is enough.

use std::collections::BTreeSet;

use eggs_client_core::needs::redundancy::RedundancyClaim;
use eggs_proto::{BlockId, BlockServiceId, credit, pb, policy, totals};
use eggs_rules::hardware::{Fitted, Hardware};

use crate::disks::Disks;
use crate::gate;
use crate::need::Need;
use crate::spread::step;

/// Returns whether the drives allow a better layout for spans of this shape.
pub fn is_due(shape: &pb::Shape, disks: &Disks) -> bool {
    better_for(shape, shape.nominal_size(), 0, disks.hardware()).is_some()
}

/// Returns whether spans of this shape survive fewer failures than they could. Such spans are improved
/// without waiting for repairs to finish.
pub fn is_urgent(shape: &pb::Shape, disks: &Disks) -> bool {
    shape.is_exposed() || disks.hardware().is_weak(shape)
}

/// Returns the better layout that a span should get now, if any. `bad` has the same meaning as in
/// [`Need::of`].
pub fn better(
    span: &pb::Span,
    disks: &Disks,
    bad: &BTreeSet<(BlockServiceId, BlockId)>,
    parity_min: u32,
) -> Option<pb::SpanLayout> {
    let shape = disks.shape(span)?;
    let layout = better_for(&shape, span.size, parity_min, disks.hardware())?.layout;
    let is_same = (layout.data, layout.parity) == (shape.data, shape.parity);
    let can_move = is_same && step(span, disks, bad).is_some();
    (!can_move && !Need::of(span, disks, bad).lost() && gate::allows_layout(span, layout, disks))
        .then_some(layout)
}

/// Returns a layout with fewer blocks for a span whose repair found no disk for one of its blocks.
pub fn narrower(span: &pb::Span, disks: &Disks, parity_min: u32) -> Option<pb::SpanLayout> {
    let layout = disks.hardware().narrower(&disks.shape(span)?, span.size, parity_min)?.layout;
    gate::allows_layout(span, layout, disks).then_some(layout)
}

/// Returns whether `layout` has less parity than the span, in which case the redundancy that the span's
/// directories require must be read first.
pub fn lowers_parity(span: &pb::Span, layout: pb::SpanLayout) -> bool {
    span.blocks.as_ref().is_some_and(|blocks| layout.parity < blocks.parity)
}

/// Returns the minimum parity of a span, according to the quotas of the directories that need the span. An
/// object lock requires as much parity as the drives allow.
pub fn parity_min(span: &pb::Span, claims: &[RedundancyClaim], disks: &Disks) -> u32 {
    let Some(shape) = disks.shape(span) else { return 0 };
    let asked = |claim: &RedundancyClaim| match &claim.policies {
        Some(policies) => credit::parity_min(totals::quotas(policies)),
        None => disks.hardware().drives(shape.pool()).saturating_sub(1),
    };
    claims.iter().map(asked).max().unwrap_or(0).min(shape.parity)
}

/// Returns how freely the cluster may choose a span's layout, which is the strictest setting among the
/// directories that need the span.
pub fn fit_max(claims: &[RedundancyClaim]) -> pb::Fit {
    let places = claims.iter().filter_map(|claim| claim.policies.as_ref());
    places
        .map(|policies| policy::fitting(policies).unwrap_or_default().fit())
        .min()
        .unwrap_or(pb::Fit::AnyClass)
}

fn better_for(shape: &pb::Shape, size: u32, parity_min: u32, hardware: &Hardware) -> Option<Fitted> {
    hardware.stronger(shape, size, parity_min).or_else(|| hardware.wider(shape, size, parity_min))
}
