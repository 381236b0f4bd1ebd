//! The quota and the policies of a directory, as individual values that can be set and unset.

use std::time::Duration;

use eggs_proto::pb::VersioningChange;
use eggs_proto::pb::write_op::Op;
use eggs_proto::retention::{self, Lifetime, Word};
use eggs_proto::{InodeId, pb, policy, totals};

use super::lifetimes::LifetimeChange;
use crate::Client;
use crate::error::Result;
use crate::totals::limits::Limits;
use crate::types::{KeptPast, Policies, PolicyKind};

/// A single policy or quota that is set on a directory.
#[derive(Debug, PartialEq)]
pub(super) enum Policy {
    Layout(PolicyKind, Box<Policies>),
    Kept(Word, KeptPast),
    Locked(bool),
    Share(bool),
    Tiers(pb::Tiers),
    Quota(Limits),
    Lifetime(Lifetime, u64),
    Versioning(VersioningChange),
}

impl Policy {
    /// Returns the policies that are set on a directory, with their names.
    pub fn all_of(own: &Policies) -> Vec<(&'static str, Policy)> {
        Policy::table(own).into_iter().filter_map(|(name, policy)| Some((name, policy?))).collect()
    }

    /// Returns the policies that are set on a directory, with their bits in [`pb::CopiedPolicies`].
    pub fn with_bits(own: &Policies) -> Vec<(u32, Policy)> {
        let numbered = Policy::table(own).into_iter().enumerate();
        numbered.filter_map(|(index, (_, policy))| Some((1 << index, policy?))).collect()
    }

    /// Lists every kind of policy with its value in `own`. The patterns have no wildcards, so a new policy
    /// cannot be forgotten. Add new policies at the end, because the positions are persisted.
    fn table(own: &Policies) -> [(&'static str, Option<Policy>); 17] {
        let Policies { span, block, stripe, snapshot: _, retention: _ } = own.clone();
        let pb::Retention { kept, share, tiers, quotas, versioning: _, before: _, defaults: _ } =
            retention::own(own).unwrap_or_default();
        let pb::Kept { keep_ns, versions, daily, weekly, locked, noncurrent_ns, expire_ns, object_lock_ns } =
            kept.unwrap_or_default();
        let pb::Tiers { cloud_ns, local_ns, spill } = tiers.unwrap_or_default();
        let time = keep_ns.map(Duration::from_nanos);

        let layout =
            |kind, value| (value != Policies::default()).then(|| Policy::Layout(kind, Box::new(value)));
        let kept = |word, value| (value != KeptPast::default()).then_some(Policy::Kept(word, value));
        let tiers = |value: pb::Tiers| value.if_set().map(Policy::Tiers);
        let quota = |quota: &pb::Quota| Policy::Quota(Limits::from_wire(*quota));
        let lifetime =
            |word: Lifetime, ns: Option<u64>| (word.name(), ns.map(|ns| Policy::Lifetime(word, ns)));
        let versioning = pb::Versioning::of(own)
            .map(|own| if own.is_on() { VersioningChange::On } else { VersioningChange::Suspend });
        [
            ("span", layout(PolicyKind::PolicySpan, Policies { span, ..Default::default() })),
            ("block", layout(PolicyKind::PolicyBlock, Policies { block, ..Default::default() })),
            ("stripe", layout(PolicyKind::PolicyStripe, Policies { stripe, ..Default::default() })),
            ("keep", kept(Word::Keep, KeptPast { time, ..Default::default() })),
            ("versions", kept(Word::Versions, KeptPast { versions, ..Default::default() })),
            ("daily", kept(Word::Daily, KeptPast { daily, ..Default::default() })),
            ("weekly", kept(Word::Weekly, KeptPast { weekly, ..Default::default() })),
            ("share", share.map(Policy::Share)),
            ("cloud", tiers(pb::Tiers { cloud_ns, ..Default::default() })),
            ("local", tiers(pb::Tiers { local_ns, ..Default::default() })),
            ("spill", tiers(pb::Tiers { spill, ..Default::default() })),
            ("quota", quotas.first().map(quota)),
            ("locked", locked.map(Policy::Locked)),
            lifetime(Lifetime::Noncurrent, noncurrent_ns),
            lifetime(Lifetime::Expire, expire_ns),
            // `object-lock` comes first because it must be unset before `versioning`.
            lifetime(Lifetime::ObjectLock, object_lock_ns),
            ("versioning", versioning.map(Policy::Versioning)),
        ]
    }

    pub fn is_quota(&self) -> bool {
        matches!(self, Policy::Quota(_))
    }

    /// Returns whether the policy can be set by an admin of its directory, but not by a writer.
    pub fn is_of_admin(&self) -> bool {
        !matches!(self, Policy::Layout(..) | Policy::Tiers(_) | Policy::Quota(_))
    }

    /// Adds the parts of this policy that determine who may end it to `policies`.
    pub fn add_to(&self, policies: &mut Policies) {
        match *self {
            Policy::Kept(_, kept) => policies.retention.get_or_insert_default().kept = Some(kept.to_wire()),
            Policy::Locked(locked) => {
                policies.retention.get_or_insert_default().kept.get_or_insert_default().locked = Some(locked);
            }
            Policy::Share(share) => policy::set_share(policies, Some(share)),
            Policy::Quota(limits) => totals::set_quota(policies, limits.to_wire(InodeId::NULL)),
            Policy::Lifetime(word, ns) => {
                word.put(policies.retention.get_or_insert_default().kept.get_or_insert_default(), Some(ns));
            }
            Policy::Versioning(_) => {
                policies.retention.get_or_insert_default().versioning = Some(pb::Versioning::default());
            }
            Policy::Layout(..) | Policy::Tiers(_) => {}
        }
    }

    pub async fn set(&self, client: &Client, directory: InodeId) -> Result<()> {
        match self {
            Policy::Layout(kind, value) => {
                client.set_policy_inode(directory, *kind, Some((**value).clone())).await
            }
            Policy::Kept(_, kept) => client.set_retention_inode(directory, *kept, &[], false).await,
            Policy::Locked(locked) => client.set_snapshot_locking_inode(directory, Some(*locked)).await,
            Policy::Share(share) => client.set_sharing_inode(directory, Some(*share)).await,
            Policy::Tiers(tiers) => {
                let op = pb::SetTiers { directory: directory.0, set: Some(*tiers), unset: None };
                client.change(directory, Op::SetTiers(op)).await
            }
            // Apply the limit only from now on. Otherwise a writer could destroy the history of any tree by
            // publishing it over a directory with a limit.
            Policy::Quota(limits) => client.set_limits_since(directory, *limits, client.now()).await,
            Policy::Lifetime(word, ns) => {
                let change = LifetimeChange::new().set(*word, Duration::from_nanos(*ns));
                client.set_lifetimes_inode(directory, &change).await
            }
            Policy::Versioning(change) => {
                client.set_lifetimes_inode(directory, &LifetimeChange::new().versioning(*change)).await
            }
        }
    }

    pub async fn unset(&self, client: &Client, directory: InodeId) -> Result<()> {
        match self {
            Policy::Layout(kind, _) => client.set_policy_inode(directory, *kind, None).await,
            Policy::Kept(word, _) => {
                client.set_retention_inode(directory, KeptPast::default(), &[*word], true).await
            }
            Policy::Locked(_) => client.set_snapshot_locking_inode(directory, None).await,
            Policy::Share(_) => client.set_sharing_inode(directory, None).await,
            Policy::Tiers(tiers) => {
                let op = pb::SetTiers { directory: directory.0, set: None, unset: Some(*tiers) };
                client.change(directory, Op::SetTiers(op)).await
            }
            Policy::Quota(_) => client.set_limits(directory, Limits::default()).await,
            Policy::Lifetime(word, _) => {
                client.set_lifetimes_inode(directory, &LifetimeChange::new().unset(*word).at_once(true)).await
            }
            Policy::Versioning(_) => {
                let change = LifetimeChange::new().versioning(VersioningChange::Unset).at_once(true);
                client.set_lifetimes_inode(directory, &change).await
            }
        }
    }
}
