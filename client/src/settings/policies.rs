//! The quota and the policies of a directory, as individual values that can be set and unset.

use std::time::Duration;

use eggs_proto::limits::LEVEL_0_6_0;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::{Durability, VersioningChange};
use eggs_proto::retention::{self, Lifetime, Word};
use eggs_proto::{InodeId, pb, policy, totals};

use super::lifetimes::LifetimeChange;
use crate::Client;
use crate::error::{ClientError, Result};
use crate::totals::limits::Limits;
use crate::types::{KeptPast, Policies, PolicyKind};

/// A single policy or quota that is set on a directory.
#[derive(Debug, PartialEq)]
pub(super) enum SinglePolicy {
    Layout(PolicyKind, Box<Policies>),
    Kept(Word, KeptPast),
    Locked(bool),
    Share(bool),
    Tiers(pb::Tiers),
    Quota(Limits),
    Lifetime(Lifetime, u64),
    Versioning(VersioningChange),
    Durable(Durability),
}

impl Client {
    /// Sets the policy `durable`, which says when the changes that mounts make in a directory become durable.
    /// `None` unsets it, so that it is inherited again. Only admins may do this, once all hosts are upgraded.
    pub async fn set_durable(&self, path: impl AsRef<[u8]>, durable: Option<Durability>) -> Result<()> {
        let what = String::from_utf8_lossy(path.as_ref()).into_owned();
        let directory = self.directory(path).await?.inode();
        self.set_durable_inode(directory, durable).await.map_err(|error| error.on(what))
    }

    async fn set_durable_inode(&self, directory: InodeId, durable: Option<Durability>) -> Result<()> {
        // Check the feature level first, because a leader running 0.5.0 would ignore the new field.
        if self.cluster_map().await?.level < LEVEL_0_6_0 {
            let why = "the `durable` policy cannot be used until all hosts are upgraded";
            return Err(ClientError::Invalid(why.to_owned()));
        }
        let durable = Some(durable.unwrap_or_default().into());
        let op = pb::SetRetention { directory: directory.0, durable, ..Default::default() };
        self.change(directory, Op::SetRetention(op)).await
    }
}

impl SinglePolicy {
    /// Returns the policies that are set on a directory, with their names.
    pub fn all_of(own: &Policies) -> Vec<(&'static str, SinglePolicy)> {
        SinglePolicy::table(own).into_iter().filter_map(|(name, policy)| Some((name, policy?))).collect()
    }

    /// Returns the policies that are set on a directory, with their bits in [`pb::CopiedPolicies`].
    pub fn with_bits(own: &Policies) -> Vec<(u32, SinglePolicy)> {
        let numbered = SinglePolicy::table(own).into_iter().enumerate();
        numbered.filter_map(|(index, (_, policy))| Some((1 << index, policy?))).collect()
    }

    /// Lists every kind of policy with its value in `own`. The patterns have no wildcards, so a new policy
    /// cannot be forgotten. Add new policies at the end, because the positions are persisted.
    fn table(own: &Policies) -> [(&'static str, Option<SinglePolicy>); 18] {
        let Policies { span, block, stripe, snapshot: _, retention: _ } = own.clone();
        let pb::Retention { kept, share, tiers, quotas, versioning: _, before: _, defaults: _, durable: _ } =
            retention::own(own).unwrap_or_default();
        let pb::Kept { keep_ns, versions, daily, weekly, locked, noncurrent_ns, expire_ns, object_lock_ns } =
            kept.unwrap_or_default();
        let pb::Tiers { cloud_ns, local_ns, spill } = tiers.unwrap_or_default();
        let time = keep_ns.map(Duration::from_nanos);

        let layout =
            |kind, value| (value != Policies::default()).then(|| SinglePolicy::Layout(kind, Box::new(value)));
        let kept = |word, value| (value != KeptPast::default()).then_some(SinglePolicy::Kept(word, value));
        let tiers = |value: pb::Tiers| value.if_set().map(SinglePolicy::Tiers);
        let quota = |quota: &pb::Quota| SinglePolicy::Quota(Limits::from_wire(*quota));
        let lifetime =
            |word: Lifetime, ns: Option<u64>| (word.name(), ns.map(|ns| SinglePolicy::Lifetime(word, ns)));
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
            ("share", share.map(SinglePolicy::Share)),
            ("cloud", tiers(pb::Tiers { cloud_ns, ..Default::default() })),
            ("local", tiers(pb::Tiers { local_ns, ..Default::default() })),
            ("spill", tiers(pb::Tiers { spill, ..Default::default() })),
            ("quota", quotas.first().map(quota)),
            ("locked", locked.map(SinglePolicy::Locked)),
            lifetime(Lifetime::Noncurrent, noncurrent_ns),
            lifetime(Lifetime::Expire, expire_ns),
            // `object-lock` comes first because it must be unset before `versioning`.
            lifetime(Lifetime::ObjectLock, object_lock_ns),
            ("versioning", versioning.map(SinglePolicy::Versioning)),
            ("durable", policy::durable(own).map(SinglePolicy::Durable)),
        ]
    }

    pub fn is_quota(&self) -> bool {
        matches!(self, SinglePolicy::Quota(_))
    }

    /// Returns whether the policy can be set by an admin of its directory, but not by a writer.
    pub fn requires_admin(&self) -> bool {
        !matches!(self, SinglePolicy::Layout(..) | SinglePolicy::Tiers(_) | SinglePolicy::Quota(_))
    }

    /// Copies into `policies` the parts of this policy that determine who may remove it.
    pub fn add_to(&self, policies: &mut Policies) {
        match *self {
            SinglePolicy::Kept(_, kept) => {
                policies.retention.get_or_insert_default().kept = Some(kept.to_wire());
            }
            SinglePolicy::Locked(locked) => {
                policies.retention.get_or_insert_default().kept.get_or_insert_default().locked = Some(locked);
            }
            SinglePolicy::Share(share) => policy::set_share(policies, Some(share)),
            SinglePolicy::Quota(limits) => totals::set_quota(policies, limits.to_wire(InodeId::NULL)),
            SinglePolicy::Lifetime(word, ns) => {
                word.put(policies.retention.get_or_insert_default().kept.get_or_insert_default(), Some(ns));
            }
            SinglePolicy::Versioning(_) => {
                policies.retention.get_or_insert_default().versioning = Some(pb::Versioning::default());
            }
            SinglePolicy::Durable(durable) => policies.retention.get_or_insert_default().set_durable(durable),
            SinglePolicy::Layout(..) | SinglePolicy::Tiers(_) => {}
        }
    }

    pub async fn set(&self, client: &Client, directory: InodeId) -> Result<()> {
        match self {
            SinglePolicy::Layout(kind, value) => {
                client.set_policy_inode(directory, *kind, Some((**value).clone())).await
            }
            SinglePolicy::Kept(_, kept) => client.set_retention_inode(directory, *kept, &[], false).await,
            SinglePolicy::Locked(locked) => client.set_snapshot_locking_inode(directory, Some(*locked)).await,
            SinglePolicy::Share(share) => client.set_sharing_inode(directory, Some(*share)).await,
            SinglePolicy::Durable(durable) => client.set_durable_inode(directory, Some(*durable)).await,
            SinglePolicy::Tiers(tiers) => {
                let op = pb::SetTiers { directory: directory.0, set: Some(*tiers), unset: None };
                client.change(directory, Op::SetTiers(op)).await
            }
            // Apply the history limit only to entries created from now on. Otherwise a writer could destroy
            // the history of any tree by publishing it over a directory with a limit.
            SinglePolicy::Quota(limits) => client.set_limits_since(directory, *limits, client.now()).await,
            SinglePolicy::Lifetime(word, ns) => {
                let change = LifetimeChange::new().set(*word, Duration::from_nanos(*ns));
                client.set_lifetimes_inode(directory, &change).await
            }
            SinglePolicy::Versioning(change) => {
                client.set_lifetimes_inode(directory, &LifetimeChange::new().versioning(*change)).await
            }
        }
    }

    pub async fn unset(&self, client: &Client, directory: InodeId) -> Result<()> {
        match self {
            SinglePolicy::Layout(kind, _) => client.set_policy_inode(directory, *kind, None).await,
            SinglePolicy::Kept(word, _) => {
                client.set_retention_inode(directory, KeptPast::default(), &[*word], true).await
            }
            SinglePolicy::Locked(_) => client.set_snapshot_locking_inode(directory, None).await,
            SinglePolicy::Share(_) => client.set_sharing_inode(directory, None).await,
            SinglePolicy::Durable(_) => client.set_durable_inode(directory, None).await,
            SinglePolicy::Tiers(tiers) => {
                let op = pb::SetTiers { directory: directory.0, set: None, unset: Some(*tiers) };
                client.change(directory, Op::SetTiers(op)).await
            }
            SinglePolicy::Quota(_) => client.set_limits(directory, Limits::default()).await,
            SinglePolicy::Lifetime(word, _) => {
                client.set_lifetimes_inode(directory, &LifetimeChange::new().unset(*word).at_once(true)).await
            }
            SinglePolicy::Versioning(_) => {
                let change = LifetimeChange::new().versioning(VersioningChange::Unset).at_once(true);
                client.set_lifetimes_inode(directory, &change).await
            }
        }
    }
}
