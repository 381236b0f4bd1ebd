//! Stores the redundancy targets, and checks the commands that change them (RG-44, ADR 0090).
//!
//! [`eggs_rules::hardware`] has the rules by which a target follows the drives.

use std::collections::{BTreeMap, BTreeSet};

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::limits::LEVEL_0_6_0;
use eggs_proto::text::{count, size};
use eggs_proto::tiers::is_bucket;
use eggs_proto::{Message, flags, pb, policy};
use eggs_rules::hardware::{FaultTolerance, Hardware, LayoutShortage, Storable, default_losses};

use crate::machine::conflict;
use crate::{drives, schema};

/// A cluster with less free space than this counts as unable to store large files.
const LARGE_FILE_BYTES: u64 = 4 << 20;

/// Returns whether the feature level lets the registry store redundancy targets, bad blocks and the disks'
/// rollback-detection counters.
pub(crate) fn are_stored(view: &dyn Table) -> Result<bool, TableError> {
    Ok(schema::meta(view)?.is_some_and(|meta| meta.level >= LEVEL_0_6_0))
}

/// Returns the disks as their rows describe them, except those whose size is not known yet.
fn stored_disks(view: &dyn Table) -> Result<Vec<pb::BlockServiceInfo>, TableError> {
    let mut rows = schema::block_services(view)?;
    rows.retain(|(_, row)| row.capacity_bytes > 0 && !is_bucket(row.storage_class, &row.path));
    let mut disks = rows
        .into_iter()
        .map(|(id, row)| pb::BlockServiceInfo {
            id: id.0,
            storage_class: row.storage_class,
            failure_domain: row.failure_domain,
            address: row.address,
            host: row.host,
            flags: row.flags,
            capacity_bytes: row.capacity_bytes,
            blocks: row.blocks,
            registered_at: row.registered_at,
            device: row.device,
            was_closed_before_upgrade: row.was_closed_before_upgrade,
            ..Default::default()
        })
        .collect::<Vec<_>>();
    drives::arrange(&mut disks, &BTreeMap::new());
    Ok(disks)
}

fn hardware_of(view: &dyn Table, disks: &[pb::BlockServiceInfo]) -> Result<Hardware, TableError> {
    let meta = schema::meta(view)?.unwrap_or_default();
    Ok(Hardware::new(disks, meta.losses).with_targets(meta.targets))
}

/// Returns the hardware that the rows describe, or `None` below feature level 6.
pub(crate) fn stored_hardware(view: &dyn Table) -> Result<Option<Hardware>, TableError> {
    are_stored(view)?.then(|| hardware_of(view, &stored_disks(view)?)).transpose()
}

fn store(tx: &mut Tx<'_>, targets: Vec<pb::PoolTarget>) -> Result<(), TableError> {
    let meta = schema::meta(tx)?.unwrap_or_default();
    tx.put(schema::META, pb::RegistryMetaRow { targets, ..meta }.encode_to_vec())
}

/// Updates the redundancy targets for disks that have reported their size for the first time. Call this after
/// their rows are stored.
pub(crate) fn follow_addition(
    tx: &mut Tx<'_>,
    added: &BTreeSet<u64>,
    is_restarted: bool,
) -> Result<(), TableError> {
    let disks = stored_disks(tx)?;
    let hardware = hardware_of(tx, &disks)?;
    let is_new_cluster = !is_restarted && disks.iter().all(|disk| disk.blocks == 0);
    store(tx, if is_new_cluster { hardware.default_targets() } else { hardware.targets_after_adding(added) })
}

/// Updates the redundancy targets after an admin has changed which disks the cluster should use. `before` is
/// from [`stored_hardware`].
pub(crate) fn follow_change(tx: &mut Tx<'_>, before: Option<Hardware>) -> Result<(), TableError> {
    match (before, stored_hardware(tx)?) {
        (Some(before), Some(after)) => store(tx, after.targets_after_change(&before)),
        _ => Ok(()),
    }
}

/// Resets the redundancy targets to the defaults for the current drives.
pub(crate) fn reset(tx: &mut Tx<'_>) -> Result<(), TableError> {
    stored_hardware(tx)?.map_or(Ok(()), |hardware| store(tx, hardware.default_targets()))
}

/// Stores the initial redundancy targets when the cluster switches to feature level 6. Before that level, the
/// janitor took disks out of use with the same flag that an admin's drain sets. All such disks are therefore
/// marked as closed before the upgrade, and putting them back into use restores the target that they allow.
pub(crate) fn migrate(tx: &mut Tx<'_>) -> Result<(), TableError> {
    for (id, row) in schema::block_services(tx)? {
        let is_closed = row.flags & (flags::DECOMMISSIONED | flags::NO_READ) == flags::DECOMMISSIONED;
        if is_closed && !is_bucket(row.storage_class, &row.path) {
            let row = pb::BlockServiceRow { was_closed_before_upgrade: true, ..row };
            tx.put(schema::block_service_key(id), row.encode_to_vec())?;
        }
    }
    let mut disks = stored_disks(tx)?;
    let present = Hardware::new(&disks, None);
    for disk in disks.iter_mut().filter(|disk| disk.was_closed_before_upgrade) {
        disk.flags &= !flags::DECOMMISSIONED;
    }
    if disks.is_empty() {
        Ok(())
    } else {
        store(tx, present.targets_after_change(&Hardware::new(&disks, None)))
    }
}

/// Returns the map as it would be after an admin set and cleared flags on these disks.
pub fn with_flags(map: &pb::ClusterMapReply, ids: &[u64], set: u32, clear: u32) -> pb::ClusterMapReply {
    let mut after = map.clone();
    for info in after.block_services.iter_mut().filter(|info| ids.contains(&info.id)) {
        info.flags = flags::changed(info.flags, set, clear);
    }
    let Some(layouts) = &map.layouts else { return after };
    let mut hardware = Hardware::of(&after);
    if !layouts.targets.is_empty() {
        let targets = hardware.targets_after_change(&Hardware::of(map));
        hardware = hardware.with_targets(targets);
    }
    pb::ClusterMapReply { layouts: Some(hardware.layouts()), ..after }
}

/// Rejects a change of disk flags after which no disk would accept new blocks.
///
/// # Errors
/// The refusal.
pub fn check_writes_go_on(
    before: &pb::ClusterMapReply,
    after: &pb::ClusterMapReply,
) -> Result<(), pb::Error> {
    if takes_blocks(before) && !takes_blocks(after) {
        let message = "this would stop all writes, because no other disk takes blocks: first add a disk, or bring one back";
        return Err(conflict(message.to_owned()));
    }
    if takes_large_files(before) == Some(true) && takes_large_files(after) == Some(false) {
        let message = "this would stop all writes of large files, because too few other drives have space for them: \
                       first add a drive, or free up space";
        return Err(conflict(message.to_owned()));
    }
    Ok(())
}

/// Returns whether large files can be stored, or `None` if `/` has a fixed layout or uses a bucket. In those
/// cases, an admin who drains disks also changes that policy.
fn takes_large_files(map: &pb::ClusterMapReply) -> Option<bool> {
    policy::fitting(&policy::of_root(map)).filter(|_| !policy::root_spills(map))?;
    let storable = Storable::of_root(map)?;
    Some(!matches!(storable.layout, Err(LayoutShortage::Drives { .. })) && storable.bytes >= LARGE_FILE_BYTES)
}

fn takes_blocks(map: &pb::ClusterMapReply) -> bool {
    let uses_buckets = policy::root_spills(map) || Storable::of_root(map).is_none();
    let mut writable =
        map.block_services.iter().filter(|info| flags::writable(info.flags) && !info.read_only);
    writable.any(|info| uses_buckets || !flags::is_bucket(info.flags))
}

/// How changing the number of tolerated drive losses affects the files that have no `span` policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LossesEffect {
    pub before: FaultTolerance,
    pub after: FaultTolerance,
    /// Bytes of large files that currently fit.
    pub free_bytes: u64,
    /// An estimate of `free_bytes` after the janitor has added the parity.
    pub free_bytes_after: u64,
}

impl LossesEffect {
    /// Computes the effect of `losses`, which has the same meaning as in `SetLosses`.
    pub fn of(map: &pb::ClusterMapReply, losses: Option<u32>) -> LossesEffect {
        let now = Hardware::of(map);
        let then = now.with_losses(losses);
        let pool = now.default_pool();
        LossesEffect {
            before: now.goal(pool),
            after: then.goal(pool),
            free_bytes: now.free_bytes(pool),
            free_bytes_after: now.free_bytes_with(&then, pool),
        }
    }

    pub fn is_increase(&self) -> bool {
        self.before.is_weaker_than(self.after)
    }

    /// Returns whether the stored files would fill the cluster once the parity is added.
    pub fn fills_cluster(&self) -> bool {
        self.after.parity > self.before.parity && self.free_bytes > 0 && self.free_bytes_after == 0
    }

    /// Describes the losses that files would survive, for example `2 drives or a host`.
    pub fn survived(&self) -> String {
        let drives = count(self.after.parity.into(), "drive", "drives");
        let gains_host = self.after.survives_domain && self.after.parity == self.before.parity;
        if gains_host { format!("{drives} or a host") } else { drives }
    }

    /// Describes the cost, for example `the free space would fall from 3 TiB to about 2 TiB`.
    pub fn cost(&self) -> String {
        let now = size(self.free_bytes);
        let then = size(self.free_bytes_after);
        match self.free_bytes_after {
            0 => "the stored files would not fit".to_owned(),
            bytes if bytes >= self.free_bytes => "the free space would stay about the same".to_owned(),
            _ => format!("the free space would fall from {now} to about {then}"),
        }
    }
}

/// The command with which an admin accepts an [`offer`].
pub const ACCEPT_OFFER: &str = "eggsctl disk set-losses auto";

/// Returns the additional redundancy that a new cluster would have on these drives, unless an admin has
/// chosen a number of losses.
pub fn offer(map: &pb::ClusterMapReply) -> Option<LossesEffect> {
    map.layouts.as_ref().filter(|layouts| layouts.losses.is_none())?;
    let hardware = Hardware::of(map);
    // Count only live drives, because a dead drive is listed next to its replacement until an admin forgets
    // it.
    let working = default_losses(hardware.drives_alive(hardware.default_pool()));
    Some(LossesEffect::of(map, None)).filter(|effect| effect.is_increase() && effect.after.parity <= working)
}
