//! Ensures that a file version keeps the strongest redundancy that is required by any reason for keeping it
//! (any need), such as a name or a snapshot (JA-14).
//!
//! A need requires whatever the policies at its location currently specify. Lowering the policies of a
//! directory therefore lowers the redundancy of its files and their snapshots, but not of anything that
//! another location needs. A [`RedundancyClaim`] is one need together with those policies.

use std::collections::BTreeSet;

use eggs_proto::limits::{CLASS_CLOUD, CLASS_EMPTY};
use eggs_proto::pb::{Policies, Span, SpanPolicy, SpanRule, Tiers};
use eggs_proto::policy;

use super::{Destroyer, Duty, Need};
use crate::layout::{LayoutError, Rules, Storage};

/// The parity value that represents inline bytes. They are stored in the metadata, so they are as durable as
/// the file's directory entry.
const INLINE: u32 = u32::MAX;

/// The redundancy that is required of a file version by one reason for keeping it, such as a name or a
/// snapshot.
#[derive(Debug, Clone, PartialEq)]
pub struct RedundancyClaim {
    pub need: Need,
    /// The storage policies, including inherited ones, of the directory through which the version is needed.
    /// `None` if the version must keep all of its current redundancy, because that directory is unknown or
    /// because a lock protects the version.
    pub policies: Option<Policies>,
}

/// How well data is protected against loss.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Redundancy {
    /// Number of disks that may be lost, or `None` if the data is not on disks.
    pub parity: Option<u32>,
    pub in_bucket: bool,
    /// Whether the data is on disks in the storage class of cloud buckets, which earlier releases allowed.
    cloud_is_disks: bool,
}

impl Redundancy {
    fn new(parity: Option<u32>, in_bucket: bool) -> Redundancy {
        Redundancy { parity, in_bucket, cloud_is_disks: false }
    }

    /// Returns the stronger of this redundancy and the redundancy of `span`.
    #[must_use]
    pub fn with(self, span: &Span) -> Redundancy {
        let parity = match &span.blocks {
            _ if span.is_object() || span.storage_class == u32::from(CLASS_EMPTY) => None,
            Some(blocks) => Some(blocks.parity),
            None => Some(INLINE),
        };
        let in_bucket = span.is_object() || span.copy_block().is_some();
        // A few inline bytes do not make a file safer than its blocks, so prefer the parity of the blocks.
        let parity = self.parity.into_iter().chain(parity).max_by_key(|&parity| (parity != INLINE, parity));
        let cloud_is_disks =
            self.cloud_is_disks || span.storage_class == u32::from(CLASS_CLOUD) && !span.is_object();
        Redundancy { parity, in_bucket: self.in_bucket || in_bucket, cloud_is_disks }
    }

    /// Returns the redundancy that `policies` would give the first and the last span of a file that currently
    /// has `self`. Returns `None` if the policies are invalid.
    fn by(self, policies: &Policies, size: u64) -> Option<[Redundancy; 2]> {
        let rules = Rules::new(policies).ok()?.with_cloud_on_disks(self.cloud_is_disks);
        let is_copied = Tiers::of(policies).copies_at().is_some();
        // Treat inline bytes like the smallest blocks, which a writer may also choose for them.
        let of_span = |size: u64| match rules.never_inline(size as u32).ok()? {
            Storage::Blocks { layout, storage_class }
                if storage_class != CLASS_CLOUD || self.cloud_is_disks =>
            {
                Some(Redundancy::new(Some(layout.parity() as u32), is_copied))
            }
            _ => Some(Redundancy::new(None, true)),
        };
        let longest = u64::from(rules.span_bytes_max());
        Some([of_span(size.clamp(1, longest))?, of_span(size.saturating_sub(1) % longest + 1)?])
    }

    /// Returns whether changing from the redundancy `self` to `new` gives up protection that the required
    /// redundancy `asked` includes.
    fn loses(self, new: Redundancy, asked: Redundancy) -> bool {
        // A cloud bucket provides its own redundancy, so disks without parity cannot replace it.
        let wanted = asked.parity.unwrap_or(1);
        match (self.parity, new.parity) {
            (old, None) => old.is_some() && asked.parity.is_some(),
            (None, Some(parity)) => self.in_bucket && parity < wanted,
            (Some(old), Some(parity)) => {
                let loses_copy = self.in_bucket && asked.in_bucket && !new.in_bucket;
                parity < old.min(wanted) || loses_copy && parity <= old
            }
        }
    }
}

/// A proposal to re-encode (restripe) a file version under the policies `to`.
#[derive(Debug, Clone, Copy)]
pub struct RestripeProposal<'a> {
    pub size: u64,
    /// The current redundancy of all spans that the version reads from.
    pub has: Redundancy,
    pub to: &'a Policies,
}

impl RestripeProposal<'_> {
    /// Returns whether the restripe could reduce redundancy. If not, there is no need to check what
    /// redundancy the version's names and snapshots require.
    pub fn may_weaken(&self) -> bool {
        self.harms(None)
    }

    /// Returns the reason for keeping the version whose required redundancy the restripe would violate, if
    /// any.
    pub fn spared_for(&self, claims: &[RedundancyClaim]) -> Option<Need> {
        first_harmed(Destroyer::Restripe, claims, |policies| self.harms(policies))
    }

    fn harms(&self, policies: Option<&Policies>) -> bool {
        let Some(new) = self.has.by(self.to, self.size) else { return true };
        // Check the span rules for all sizes, because holes shorten spans, so any rule may end up applying.
        let is_weaker = |rule: SpanRule| self.has.parity.is_some_and(|parity| rule.parity < parity);
        if policies.is_none() && block_rules(self.to).any(is_weaker) {
            return true;
        }
        let all = Redundancy::new(Some(INLINE), true);
        let asked = policies.and_then(|policies| self.has.by(policies, self.size)).unwrap_or([all; 2]);
        new.into_iter().zip(asked).any(|(new, asked)| self.has.loses(new, asked))
    }
}

/// Returns the reason why a file version must stay on disks rather than only in a bucket, if any. `drops`
/// returns whether the given tiering policy would have dropped the version from disks by now.
pub fn kept_on_disks_for(claims: &[RedundancyClaim], drops: impl Fn(&Tiers) -> bool) -> Option<Need> {
    let lets_go = |policies: &Policies| writes_to_bucket(policies) || drops(&Tiers::of(policies));
    first_harmed(Destroyer::Tiering, claims, |policies| !policies.is_some_and(lets_go))
}

fn first_harmed(
    by: Destroyer,
    claims: &[RedundancyClaim],
    harms: impl Fn(Option<&Policies>) -> bool,
) -> Option<Need> {
    let mut needs = Need::ALL.into_iter().filter(|&need| by.owes(need) == Duty::KeepRedundancy);
    needs.find(|&need| claims.iter().any(|claim| claim.need == need && harms(claim.policies.as_ref())))
}

/// Returns the storage policies for new contents that are needed in several directories. The result is `own`,
/// but uses the layouts from the policies in `claims` wherever those give more redundancy.
pub fn strongest(own: &Policies, claims: &[RedundancyClaim]) -> Policies {
    let complete = |policies: &Policies| policy::inherit(policies.clone(), &policy::defaults());
    claims.iter().filter_map(|claim| claim.policies.as_ref()).map(complete).fold(complete(own), stronger)
}

/// Returns how to store a span of `size` bytes on disks when its bucket is retired, using the highest parity
/// that any of the policies in `claims` requires.
///
/// The policies in `root` are used for claims whose directory is unknown. `classes` lists the storage classes
/// of the disks. The first of them replaces any class that is not in the list.
pub fn back_on_disks(
    size: u32,
    claims: &[RedundancyClaim],
    root: &Policies,
    classes: &[u8],
) -> Result<Storage, LayoutError> {
    let places = claims.iter().map(|claim| claim.policies.as_ref()).chain(claims.is_empty().then_some(None));
    let mut choices = Vec::new();
    for place in places {
        let policies = policy::inherit(place.unwrap_or(root).clone(), &policy::defaults());
        // The span was sized under earlier policies, and may be larger than the current ones allow.
        let fitting = block_rules(&policies).find(|rule| rule.max_size >= size);
        let rule = fitting.or_else(|| block_rules(&policies).next_back()).unwrap_or_default();
        // Disks without parity cannot replace a bucket, as in `Redundancy::loses`.
        let parity = rule.parity.max(place.is_none_or(writes_to_bucket).into());
        let rules = Rules::new(&policies)?.with_cloud_on_disks(true);
        if let Storage::Blocks { layout, storage_class } = rules.in_blocks(size, rule.data, parity)? {
            let class = classes.iter().find(|&&class| class == storage_class).or(classes.first());
            choices.extend(class.map(|&class| (layout, class)));
        }
    }
    let best = choices.into_iter().max_by_key(|(layout, _)| layout.parity());
    let (layout, storage_class) =
        best.ok_or_else(|| LayoutError::Policies("there are no disks".to_owned()))?;
    let layout =
        layout.with_fitting(Some(eggs_proto::pb::Fitting::new(layout.fit(), layout.parity() as u32)));
    Ok(Storage::Blocks { layout, storage_class })
}

fn stronger(own: Policies, other: Policies) -> Policies {
    let has_parity = |policies| block_rules(policies).all(|rule| rule.parity > 0);
    let takes_all = match (writes_to_bucket(&own), writes_to_bucket(&other)) {
        (true, false) => has_parity(&other),
        (false, true) => !has_parity(&own),
        _ => return with_parity_of(own, &other),
    };
    if takes_all { Policies { span: other.span, block: other.block, ..own } } else { own }
}

fn with_parity_of(own: Policies, other: &Policies) -> Policies {
    let sizes = span_rules(&own).chain(span_rules(other)).map(|rule| rule.max_size).collect::<BTreeSet<_>>();
    let mut rules = Vec::<SpanRule>::new();
    let mut is_changed = false;
    for max_size in sizes {
        let Some(ours) = span_rules(&own).find(|rule| rule.max_size >= max_size) else { break };
        let theirs = block_rules(other)
            .find(|rule| rule.max_size >= max_size)
            .or_else(|| block_rules(other).next_back());
        let better = theirs.filter(|theirs| ours.data > 0 && theirs.parity > ours.parity);
        is_changed |= better.is_some();
        let rule = SpanRule { max_size, ..better.unwrap_or(ours) };
        rules.pop_if(|last| (last.data, last.parity) == (rule.data, rule.parity));
        rules.push(rule);
    }
    if !is_changed {
        return own;
    }
    // Use the storage classes of `other`, because the storage class of `own` may have too few disks for the
    // merged layouts.
    let mut merged = Policies { span: Some(SpanPolicy { rules }), block: other.block.clone(), ..own };
    // If merging produced too many rules, use the strongest rule for all sizes.
    if policy::validate(&merged).is_err() {
        let max_size = span_rules(&merged).map(|rule| rule.max_size).max().unwrap_or_default();
        let best = block_rules(&merged).max_by_key(|rule| rule.parity).unwrap_or_default();
        merged.span = Some(SpanPolicy { rules: vec![SpanRule { max_size, ..best }] });
    }
    merged
}

fn span_rules(policies: &Policies) -> impl DoubleEndedIterator<Item = SpanRule> {
    policies.span.iter().flat_map(|span| span.rules.iter().copied())
}

/// Returns the rules for spans that are not inline.
fn block_rules(policies: &Policies) -> impl DoubleEndedIterator<Item = SpanRule> {
    span_rules(policies).filter(|rule| rule.data > 0)
}

/// Returns whether the largest blocks are written directly to a cloud bucket.
fn writes_to_bucket(policies: &Policies) -> bool {
    let last = policies.block.as_ref().and_then(|block| block.rules.last());
    last.is_some_and(|rule| rule.storage_class == u32::from(CLASS_CLOUD))
}

#[cfg(test)]
mod tests {
    use eggs_proto::limits::{CLASS_FLASH, CLASS_HDD};
    use eggs_proto::pb::Retention;

    use super::*;

    const MIB: u32 = 1 << 20;

    /// Builds policies from span rules, each given as a maximum size and a parity.
    fn spans(rules: &[(u32, u32)]) -> Policies {
        let rules = rules.iter().map(|&(max_size, parity)| SpanRule { max_size, data: 2, parity }).collect();
        Policies { span: Some(SpanPolicy { rules }), ..policy::defaults() }
    }

    fn parity(parity: u32) -> Policies {
        spans(&[(MIB, parity)])
    }

    fn bucket() -> Policies {
        let mut policies = policy::defaults();
        policies.block.as_mut().unwrap().rules[0].storage_class = CLASS_CLOUD.into();
        policies
    }

    fn copied() -> Policies {
        let tiers = Some(Tiers { cloud_ns: Some(1), ..Tiers::default() });
        Policies { retention: Some(Retention { tiers, ..Retention::default() }), ..parity(2) }
    }

    fn link(policies: Option<Policies>) -> [RedundancyClaim; 1] {
        [RedundancyClaim { need: Need::HardLink, policies }]
    }

    #[test]
    fn restripe_keeps_redundancy_that_another_hard_link_requires() {
        let disks = |parity| Redundancy::new(Some(parity), false);
        let object = Redundancy::new(None, true);
        let both = Redundancy { in_bucket: true, ..disks(2) };
        for (has, to, asked, is_spared) in [
            (disks(2), parity(0), Some(parity(1)), true),
            (disks(2), parity(1), Some(parity(1)), false),
            (disks(2), parity(1), None, true),
            (disks(2), parity(3), None, false),
            (disks(2), spans(&[(4096, 0), (MIB, 2)]), None, true),
            (disks(0), parity(1), Some(parity(2)), false),
            (disks(2), spans(&[(8192, 0), (MIB, 2)]), Some(parity(2)), true),
            (disks(2), parity(0), Some(spans(&[(8192, 0), (MIB, 2)])), true),
            (disks(2), bucket(), Some(parity(2)), true),
            (disks(2), bucket(), Some(bucket()), false),
            (
                Redundancy { cloud_is_disks: true, ..disks(2) },
                Policies { span: parity(0).span, ..bucket() },
                Some(bucket()),
                true,
            ),
            (object, parity(0), Some(bucket()), true),
            (object, parity(2), Some(copied()), false),
            (both, parity(2), Some(copied()), true),
            (both, parity(2), Some(parity(2)), false),
        ] {
            let restripe = RestripeProposal { size: u64::from(MIB) + 5000, has, to: &to };
            assert_eq!(
                restripe.spared_for(&link(asked.clone())).is_some(),
                is_spared,
                "{restripe:?} {asked:?}"
            );
            assert!(restripe.may_weaken() || !is_spared);
            assert_eq!(restripe.spared_for(&link(Some(to.clone()))), None, "its own place may lower it");
        }
    }

    #[test]
    fn span_leaving_a_bucket_gets_highest_required_parity() {
        let bare_bucket = Policies { span: parity(0).span, ..bucket() };
        for (places, size, expected) in [
            (vec![Some(parity(0))], MIB, (0, CLASS_FLASH)),
            (vec![Some(parity(1)), Some(parity(4)), Some(bucket())], 9 * MIB, (4, CLASS_FLASH)),
            (vec![Some(bucket())], 1, (2, CLASS_HDD)),
            (vec![Some(bare_bucket)], MIB, (1, CLASS_HDD)),
            (vec![Some(parity(1)), None], MIB, (3, CLASS_FLASH)),
            (vec![], MIB, (3, CLASS_FLASH)),
        ] {
            let claims = places.into_iter().flat_map(link).collect::<Vec<_>>();
            let storage = back_on_disks(size, &claims, &parity(3), &[CLASS_HDD, CLASS_FLASH]);
            let Ok(Storage::Blocks { layout, storage_class }) = storage else { panic!("{storage:?}") };
            assert_eq!((layout.parity(), storage_class), expected, "{claims:?}");
        }
    }

    #[test]
    fn new_contents_get_the_highest_parity_at_each_size() {
        let many = |first: u32| spans(&(0..32).map(|n| (first + n * 8192, n % 2 * 2)).collect::<Vec<_>>());
        let mixed = spans(&[(8192, 0), (2 * MIB, 3)]);
        let all = [parity(0), parity(1), mixed, policy::defaults(), many(8192), many(12_288)];
        let at = |policies: &Policies, size| Redundancy::default().by(policies, size).unwrap()[0].parity;
        for (own, other) in all.iter().flat_map(|own| all.iter().map(move |other| (own, other))) {
            let merged = strongest(own, &link(Some(other.clone())));
            for size in [5000, 8193, 70_000, 200_000] {
                assert_eq!(at(&merged, size), at(own, size).max(at(other, size)), "{size} {own:?} {other:?}");
            }
        }
        for (own, other) in [(parity(0), bucket()), (bucket(), parity(2))] {
            let merged = strongest(&own, &link(Some(other.clone())));
            assert_eq!((merged.span, merged.block), (other.span, other.block));
        }
    }
}
