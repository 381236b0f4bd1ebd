//! Authorization checks for handovers. The janitor has the cluster secret, so these checks replace the
//! servers' own checks (SE-2).

use eggs_proto::access::{Caller, Role, granted};
use eggs_proto::retention::{self, ALL_TIME, Word};
use eggs_proto::settings::{Setting, check_may_end};
use eggs_proto::{InodeId, ServiceError, ShardError, pb};
use futures_util::future::BoxFuture;

use super::find::DirectorySettings;
use super::handover::{DroppedPolicy, Handover, HandoverPair, leads_to};
use super::policies::SinglePolicy;
use crate::Client;
use crate::error::{ClientError, Refusal, Result, if_found};
use crate::internal::Internal;
use crate::types::Policies;

impl Handover {
    /// Rejects a handover request if the user may not change the two names in it, or if the names do not
    /// point to two separate trees. No other part of the request can be trusted before this check.
    pub fn check_request<'a>(client: &'a Client, request: &'a pb::Handover) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let what = String::from_utf8_lossy(&request.path);
            let refused = |error| Err(ClientError::of(error, &what));
            let (Some(old), Some(new)) = (&request.old, &request.new) else {
                return refused(ShardError::Malformed);
            };
            let mut lists = Vec::new();
            for (top, other) in [(old, new), (new, old)] {
                if !InodeId(top.parent).is_directory() || !InodeId(top.inode).is_directory() {
                    return refused(ShardError::NotDirectory);
                }
                let areas = client.wire_attributes(InodeId(top.parent)).await?.areas;
                if granted(&request.grants, &areas) < Role::Writer {
                    let error =
                        Caller::refusal_in_area(&request.user, ShardError::Unauthorized.bare(), Role::Writer);
                    return Err(ClientError::from_shard(&error, &what));
                }
                if !leads_to(client, top.parent, &top.name, top.inode).await? {
                    return refused(ShardError::Changed);
                }
                let other = InodeId(other.inode);
                if Internal(client).lineage(InodeId(top.inode), other).await?.is_within(other) != Some(false)
                {
                    return Err(ClientError::refused(
                        Refusal::Loop,
                        "one directory is inside the other",
                        &what,
                    ));
                }
                lists.push(areas);
            }
            if request.renamed_to.is_empty() && lists[0] != lists[1] {
                return refused(ShardError::OtherArea);
            }
            Ok(())
        })
    }

    /// Rejects a plan that would remove settings that the user may not remove, exceed a quota, or give the
    /// user more rights.
    pub fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.check_object_locks().await?;
            for old in &self.unpaired {
                if self.is_move() {
                    let reason = "its settings cannot go along, because the copy has no such path";
                    return Err(ClientError::refused(Refusal::Other, reason, self.what(&old.path)));
                }
                self.check_may_end(old, &old.policies, "the new tree has no such directory")?;
            }
            for pair in &self.pairs {
                let mut ended = Policies::default();
                pair.overridden().iter().for_each(|(_, policy)| policy.add_to(&mut ended));
                self.check_may_end(&pair.old, &ended, "the new directory already has its own setting")?;
                self.check_grants(pair)?;
                self.check_stays_protected(pair)?;
                if pair.missing().iter().any(SinglePolicy::is_quota) {
                    let what = self.what(&pair.old.path);
                    self.client.check_successor(pair.new.directory, pair.old.directory, &what).await?;
                }
            }
            Ok(())
        })
    }

    pub(super) fn role_in(&self, areas: &[u64]) -> Role {
        granted(&self.request.grants, areas)
    }

    fn check_may_end(&self, old: &DirectorySettings, ended: &Policies, why: &str) -> Result<()> {
        check_may_end(ended, &old.areas, |areas| self.role_in(areas)).map_err(|reason| {
            ClientError::refused(
                Refusal::PermissionDenied,
                format_args!("{reason}; {why}"),
                self.what(&old.path),
            )
        })
    }

    /// Rejects moving settings that only admins may remove from a directory where the user is not an admin to
    /// a directory where the user is one.
    fn check_stays_protected(&self, HandoverPair { old, new }: &HandoverPair) -> Result<()> {
        if self.role_in(&old.areas) >= Role::Admin || self.role_in(&new.areas) < Role::Admin {
            return Ok(());
        }
        let is_of_admin = |(_, policy): &(_, SinglePolicy)| policy.requires_admin();
        if old.has(Setting::Snapshots) || SinglePolicy::all_of(&old.policies).iter().any(is_of_admin) {
            let reason = "permission denied: this would make you an admin of its snapshots or policies";
            return Err(ClientError::refused(Refusal::PermissionDenied, reason, self.what(&old.path)));
        }
        Ok(())
    }

    /// Drops the retention and `share` policies that the user may not set, as 0.3.0 did. Until all hosts are
    /// upgraded, the janitor cannot set them on the user's behalf.
    pub(super) fn drop_denied(&mut self) {
        let pb::Handover { grants, path, .. } = &self.request;
        for old in self.pairs.iter_mut().map(|pair| &mut pair.old).chain(&mut self.unpaired) {
            let Some(mut allowed) = retention::own(&old.policies) else { continue };
            if granted(grants, &old.areas) < Role::Admin {
                allowed = pb::Retention { kept: None, share: None, ..allowed };
            } else if granted(grants, &[]) < Role::Admin {
                allowed.kept = allowed.kept.map(|kept| pb::Kept { daily: None, weekly: None, ..kept });
            }
            let before = SinglePolicy::all_of(&old.policies);
            old.policies.retention = Some(allowed);
            let after = SinglePolicy::all_of(&old.policies);
            for (policy, _) in before.into_iter().filter(|policy| !after.contains(policy)) {
                let reason =
                    "permission denied: only an admin can move it until all hosts are upgraded".to_owned();
                self.denied.push(DroppedPolicy { path: [&path[..], &old.path].concat(), policy, reason });
            }
        }
    }

    fn check_grants(&self, HandoverPair { old, new }: &HandoverPair) -> Result<()> {
        let refused = |kind, reason| Err(ClientError::refused(kind, reason, self.what(&old.path)));
        if !old.has(Setting::Grants) {
            Ok(())
        } else if new.has(Setting::Grants) {
            refused(
                Refusal::Other,
                "both it and the new directory have grants; revoke the grants on one of them first",
            )
        } else if self.role_in(&[old.registered.area]) > self.role_in(&new.areas) {
            // The user could otherwise purge any tree to which they only have write access.
            refused(
                Refusal::PermissionDenied,
                "permission denied: its grants would make you an admin of the new tree",
            )
        } else {
            Ok(())
        }
    }

    /// Returns until when the new directory stays under the retention policy of its former location, as a
    /// moved directory does. Otherwise a writer could destroy the history of any tree by publishing it over a
    /// directory that retains no history. A result of 0 means only the usual delay after a policy change.
    pub(super) async fn former_retention_until(
        &self,
        HandoverPair { old, new }: &HandoverPair,
    ) -> Result<u64> {
        let kept =
            |policies: &Policies| retention::own(policies).and_then(|own| own.kept).unwrap_or_default();
        let handed = kept(&old.policies);
        if handed == pb::Kept::default() || self.role_in(&new.areas) >= Role::Admin {
            return Ok(0);
        }
        let mut until = 0;
        for above in [InodeId(self.new.parent), new.parent] {
            let Some(above) = if_found(self.client.directory_inode(above).await)? else { continue };
            let former = kept(above.policies());
            let noncurrent_ns = former.noncurrent_ns.unwrap_or(ALL_TIME);
            let has_versions =
                pb::Versioning::of(above.policies()).or(pb::Versioning::of(&new.policies)).is_some();
            if has_versions && handed.noncurrent_ns.is_some_and(|handed| handed < noncurrent_ns) {
                until = until.max(self.client.now().0.saturating_add(noncurrent_ns));
            }
            let former = |word: Word| word.of(&former).unwrap_or(word.unsaid());
            let keeps_less = |word: Word| word.of(&handed).is_some_and(|value| value < former(word));
            if keeps_less(Word::Keep) || keeps_less(Word::Versions) {
                let keep_ns = kept(&new.policies).keep_ns.unwrap_or(0).max(former(Word::Keep));
                until = until.max(self.client.now().0.saturating_add(keep_ns));
            }
        }
        Ok(until)
    }
}
