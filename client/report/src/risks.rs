//! Predicts how much redundancy a change to the disks would cost. User interfaces show the result before they
//! make the change.

use std::collections::BTreeSet;

use eggs_client::Client;
use eggs_proto::pb::{BlockServiceInfo, ClusterMapReply, Policies};
use eggs_proto::text::count;
use eggs_proto::{InodeId, flags, policy};
use eggs_rules::hardware::{DiskPool, Hardware};
use eggs_shuckle_core::targets::{self, LossesEffect};
use eggs_trees::policy::{shortages, survival};

use crate::stranded_files;

const DOES_NOT_FIT: &str = "The stored files probably do not fit on the other drives. The cluster would be full until you add a drive.";

/// The effect of setting and clearing flags of disks.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct FlagChange {
    /// The cluster map as it would be after the change.
    pub after: ClusterMapReply,
    /// The reason why the registry would reject the change, if it would.
    pub refusal: Option<String>,
    /// A warning if the fitted (automatically chosen) layouts of `/` would survive fewer failures.
    pub lost_protection: Option<String>,
    /// Warnings about disks or space that would be lacking after the change.
    pub shortages: Vec<String>,
}

impl FlagChange {
    /// Predicts the effect of setting and clearing flags on the disks `ids`. Pass the root directory's
    /// `policies`.
    pub fn of(map: &ClusterMapReply, policies: &Policies, ids: &[u64], set: u32, clear: u32) -> FlagChange {
        let after = targets::with_flags(map, ids, set, clear);
        let refusal = targets::check_writes_go_on(map, &after).err().map(|error| error.message);
        let moves_blocks = set & flags::DECOMMISSIONED != 0;
        let mut lacking = Vec::new();
        if moves_blocks || set & flags::NO_WRITE != 0 {
            lacking.extend(shortages(policies, &after.block_services).iter().map(ToString::to_string));
        }
        if moves_blocks && lacking.is_empty() {
            let mut leaving = after.block_services.iter().filter(|disk| ids.contains(&disk.id));
            lacking.extend(leaving.find_map(|disk| stranded_files(&after, disk)));
        }
        if moves_blocks && lacking.is_empty() && fills_other_drives(map, &after, policies) {
            lacking.push(DOES_NOT_FIT.to_owned());
        }
        // The redundancy target counts offline drives too, so the protection of new files can drop further
        // than the target does.
        let of_all_files = lost_protection(map, &after, policies, true).filter(|_| moves_blocks);
        let lost_protection = match (of_all_files, lost_protection(map, &after, policies, false)) {
            (Some(all), Some(new)) if all != new => Some(format!("files {all}, and for now new files {new}")),
            (Some(all), _) => Some(format!("files {all}")),
            (None, new) => new.map(|new| format!("new files {new}")),
        };
        let lost_protection = lost_protection.map(|outcome| format!("Afterwards, {outcome}."));
        FlagChange { after, refusal, lost_protection, shortages: lacking }
    }

    /// Returns all warnings that an admin should accept before the change.
    pub fn risks(&self) -> Vec<String> {
        self.shortages.iter().chain(&self.lost_protection).cloned().collect()
    }
}

/// Returns whether the shard that stores the root directory has a leader.
pub fn is_root_served(map: &ClusterMapReply) -> bool {
    map.groups.iter().any(|place| place.group == u32::from(InodeId::ROOT.shard().0) && place.alive)
}

/// Returns the current policies of the root directory, as [`FlagChange::of`] needs them.
///
/// The map's copy of the policies can be a few seconds old. This function uses that copy only if the root's
/// shard does not reply, because disks must be removable while that shard is down.
pub async fn root_policies(client: &Client, map: &ClusterMapReply) -> Policies {
    if is_root_served(map)
        && let Ok(policies) = client.policies("/").await
    {
        return policies.effective;
    }
    policy::of_root(map)
}

/// Returns a warning if [`Client::set_losses`] would reduce the redundancy.
pub fn risk_of_losses(map: &ClusterMapReply, losses: Option<u32>) -> Option<String> {
    let effect = LossesEffect::of(map, losses);
    let is_lower = effect.after.parity < effect.before.parity;
    is_lower.then(|| format!("Afterwards, new files {}.", survival(effect.after.parity)))
}

/// Describes the cost if [`Client::set_losses`] would reduce the free space.
pub fn cost_of_losses(map: &ClusterMapReply, losses: Option<u32>) -> Option<String> {
    let effect = LossesEffect::of(map, losses);
    // The registry rejects a change that fills the cluster, so there is nothing to accept.
    let costs_space =
        effect.is_increase() && effect.free_bytes_after < effect.free_bytes && !effect.fills_cluster();
    costs_space
        .then(|| format!("Files would survive the loss of {}, and {}.", effect.survived(), effect.cost()))
}

/// Returns a warning if there are too few drives to survive this number of drive losses, so that part of the
/// space cost only arises once drives are added.
pub fn later_cost_of_losses(map: &ClusterMapReply, losses: u32) -> Option<String> {
    (losses > LossesEffect::of(map, Some(losses)).after.parity).then(|| {
        format!(
            "There are too few drives to survive {}. Files get additional parity when drives are added or put back into use, which may use all the space on those drives.",
            count(losses.into(), "loss", "losses")
        )
    })
}

/// Describes the protection that is lost between `map` and `after`, as the end of a sentence about files.
/// Compares the redundancy target if `of_all_files` is set, and otherwise the protection that new files get
/// from the working drives.
fn lost_protection(
    map: &ClusterMapReply,
    after: &ClusterMapReply,
    policies: &Policies,
    of_all_files: bool,
) -> Option<String> {
    let fitting = policy::fitting(policies)?;
    let (_, usual) = policy::longest_span(policies)?;
    let pool = DiskPool::of(fitting.fit(), usual.storage_class);
    let [old, new] = [map, after]
        .map(Hardware::of)
        .map(|hardware| if of_all_files { hardware.goal(pool) } else { hardware.protection(pool, 0) });
    let parity = new.parity.max(fitting.parity_min);
    let outcome = match (parity < old.parity, old.survives_domain && !new.survives_domain) {
        (true, true) if parity > 0 => {
            format!("{}, and may not survive the loss of a failure domain", survival(parity))
        }
        (true, _) => survival(parity),
        (false, true) if has_shared_domain(after, pool) => {
            "may not survive the loss of a failure domain".to_owned()
        }
        (false, _) => return None,
    };
    Some(outcome)
}

/// Estimates whether the stored files would take all space of the remaining drives.
fn fills_other_drives(map: &ClusterMapReply, after: &ClusterMapReply, policies: &Policies) -> bool {
    let before = Hardware::of(map);
    let after = Hardware::of(after);
    let pool = before.default_pool();
    let follows_drives = policy::fitting(policies).is_some() && !policy::root_spills(map);
    let loses_working_drive = after.drives_alive(pool) < before.drives_alive(pool);
    follows_drives && loses_working_drive && before.free_bytes_with(&after, pool) == 0
}

/// Returns whether any failure domain has several drives. If none has, losing a domain is the same as losing
/// one drive.
fn has_shared_domain(map: &ClusterMapReply, pool: DiskPool) -> bool {
    let takes_blocks = |info: &&BlockServiceInfo| {
        pool.has(info.storage_class) && flags::writable(info.flags) && !info.read_only
    };
    let writable = || map.block_services.iter().filter(takes_blocks);
    let domains = writable().map(|info| &info.failure_domain).collect::<BTreeSet<_>>();
    domains.len() < writable().map(BlockServiceInfo::drive).collect::<BTreeSet<_>>().len()
}
