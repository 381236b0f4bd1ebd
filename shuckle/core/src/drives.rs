//! Tells from the devices that hosts report which disks share a drive, and which are slow. Also keeps the
//! number of losses that people have chosen (ADR 0084).

use std::collections::{BTreeMap, BTreeSet};

use eggs_machine::{Table, Tx};
use eggs_proto::limits::LEVEL_DRIVES;
use eggs_proto::{BlockServiceId, Message, RegistryError, ServiceError, Time, flags, pb};
use eggs_rules::hardware::LOSSES_MAX;
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::health::{Health, Step, log};
use crate::machine::{Stop, conflict, founding};
use crate::targets::LossesEffect;
use crate::{away, level, schema, targets};

/// A drive is slow if its writes take this many times as long as is usual in its class, …
const SLOW_FACTOR: u32 = 5;
/// … and at least this long. Below that, differences are those between good drives.
const SLOW_MICROS_MIN: u32 = 20_000;

/// Gives the disks of a map their drives, and those of `eggsctl up` their failure domains. `stored` has the
/// last known device of each.
pub fn arrange(disks: &mut [pb::BlockServiceInfo], stored: &BTreeMap<u64, u64>) {
    let mut disks = disks.iter_mut().filter(|disk| !flags::is_bucket(disk.flags)).collect::<Vec<_>>();
    // The oldest disk stands for its drive, so that a new one changes nothing for the others.
    disks.sort_unstable_by_key(|disk| (disk.registered_at, disk.id));
    let device = |disk: &pb::BlockServiceInfo| {
        stored.get(&disk.id).copied().into_iter().chain([disk.device]).find(|&device| device != 0)
    };
    let in_use = || disks.iter().map(|disk| &**disk).filter(|disk| !is_gone(disk));
    let has_hosts = in_use().map(away::host).collect::<BTreeSet<_>>().len() > 1;
    let has_devices = in_use().filter_map(device).collect::<BTreeSet<_>>().len() > 1;

    let mut oldest = BTreeMap::new();
    for disk in disks {
        let is_of_up = is_domain_of_up(&disk.failure_domain) && !disk.host.is_empty();
        disk.is_of_up = is_of_up;
        let within = if is_of_up { disk.host.clone() } else { disk.failure_domain.clone() };
        if has_hosts {
            disk.failure_domain.clone_from(&within);
        }
        let Some(device) = device(disk).filter(|_| has_devices) else { continue };
        let (first, domain) =
            oldest.entry((within, device)).or_insert((disk.id, disk.failure_domain.clone()));
        disk.shares_drive_with = if *first == disk.id { 0 } else { *first };
        disk.failure_domain.clone_from(domain);
    }
}

fn is_gone(disk: &pb::BlockServiceInfo) -> bool {
    !flags::is_intended(disk.flags) && !flags::readable(disk.flags)
}

/// The part of a device's number that stands for its machine until that restarts.
fn boot(device: u64) -> u64 {
    device >> 32
}

/// `eggsctl up` makes each disk a failure domain, as in `disk-03`.
fn is_domain_of_up(domain: &str) -> bool {
    domain.strip_prefix("disk-").is_some_and(|number| number.len() >= 2 && number.parse::<u32>().is_ok())
}

/// Divides the space that several processes share, such as containers on one machine. Each has reported equal
/// parts of all of it. `pool_of` gives the pool that a disk has reported, or 0.
pub(crate) fn divide_shared_space(disks: &mut [pb::BlockServiceInfo], pool_of: impl Fn(u64) -> u64) {
    let mut pools = BTreeMap::<u64, Vec<&mut pb::BlockServiceInfo>>::new();
    for disk in disks.iter_mut().filter(|disk| disk.flags & (flags::STALE | flags::LOST) == 0) {
        pools.entry(pool_of(disk.id)).or_default().push(disk);
    }
    pools.remove(&0);
    for disks in pools.into_values() {
        let processes =
            disks.iter().map(|disk| (&disk.host, &disk.address)).collect::<BTreeSet<_>>().len() as u64;
        for disk in disks {
            disk.capacity_bytes /= processes;
            disk.available_bytes /= processes;
        }
    }
}

/// Compares each device with the median of its class. Its quickest disk speaks for it.
pub(crate) fn mark_slow(disks: &mut [pb::BlockServiceInfo]) {
    let mut classes = BTreeMap::<u32, BTreeMap<u64, u32>>::new();
    let device = |disk: &pb::BlockServiceInfo| if disk.device == 0 { disk.id } else { disk.device };
    for disk in disks.iter().filter(|disk| disk.write_micros > 0 && flags::writable(disk.flags)) {
        let micros = classes.entry(disk.storage_class).or_default().entry(device(disk)).or_insert(u32::MAX);
        *micros = disk.write_micros.min(*micros);
    }
    for (class, devices) in classes {
        let mut all = devices.values().copied().collect::<Vec<_>>();
        all.sort_unstable();
        let limit = all[(all.len() - 1) / 2].saturating_mul(SLOW_FACTOR).max(SLOW_MICROS_MIN);
        for disk in disks.iter_mut().filter(|disk| disk.storage_class == class) {
            disk.is_slow = devices.get(&device(disk)).is_some_and(|&micros| micros > limit);
        }
    }
}

/// Whether rows have the devices of disks.
pub(crate) fn are_stored(view: &dyn Table) -> Result<bool, Stop> {
    Ok(schema::meta(view)?.is_some_and(|meta| meta.level >= LEVEL_DRIVES))
}

/// A device gets another number when its machine restarts. Gives that also to those of its disks that do not
/// report one, because they are lost or not open yet. Call this before the reports are stored.
pub(crate) fn follow_restart(tx: &mut Tx<'_>, op: &pb::PutBlockServices) -> Result<(), Stop> {
    let mut renumbered = BTreeMap::new();
    for report in op.block_services.iter().filter(|report| report.device != 0) {
        let known = schema::block_service(tx, BlockServiceId(report.id))?;
        let before = known.filter(|known| known.host == op.host).map_or(0, |known| known.device);
        if before != 0 && boot(before) != boot(report.device) {
            renumbered.insert(before, report.device);
        }
    }
    if renumbered.is_empty() {
        return Ok(());
    }
    for (id, row) in schema::block_services(tx)?.into_iter().filter(|(_, row)| row.host == op.host) {
        if let Some(&device) = renumbered.get(&row.device) {
            tx.put(schema::block_service_key(id), pb::BlockServiceRow { device, ..row }.encode_to_vec())?;
        }
    }
    Ok(())
}

impl Health {
    pub(crate) fn set_losses(&self, view: &dyn Table, op: pb::SetLosses, now: Time) -> Result<Step, Stop> {
        check_losses(view, op)?;
        let effect = LossesEffect::of(&self.map(view, now, false)?, op.losses);
        if effect.fills_cluster() {
            let message = format!(
                "this would stop all writes, because the stored files would not fit if they had to survive the loss of {}: \
                 first add space, or purge files",
                effect.survived()
            );
            return Err(conflict(message).into());
        }
        Ok(log(Command::SetLosses(op)))
    }
}

pub(crate) fn set_losses(tx: &mut Tx<'_>, op: pb::SetLosses) -> Result<Reply, Stop> {
    check_losses(tx, op)?;
    let row = pb::RegistryMetaRow { losses: op.losses, ..schema::meta(tx)?.ok_or_else(founding)? };
    tx.put(schema::META, row.encode_to_vec())?;
    if op.losses.is_none() {
        targets::reset(tx)?;
    }
    Ok(Reply::Registered(pb::Registered::default()))
}

fn check_losses(view: &dyn Table, op: pb::SetLosses) -> Result<(), Stop> {
    level::reached(view, LEVEL_DRIVES, "choosing the number of losses is")?;
    match op.losses {
        Some(losses) if losses > LOSSES_MAX => {
            Err(RegistryError::Malformed.with(format_args!("{losses} losses: at most {LOSSES_MAX}")).into())
        }
        _ => Ok(()),
    }
}
