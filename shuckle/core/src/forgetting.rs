//! Forgets disks that are permanently gone, if an admin requests it and they hold no data (RG-20).

use eggs_machine::Table;
use eggs_proto::flags::{DECOMMISSIONED, LOST, STALE};
use eggs_proto::tiers::is_bucket;
use eggs_proto::{BlockServiceId, RegistryError, ServiceError, Time, address, pb};
use pb::registry_command::Command;

use crate::health::{Health, Step, log};
use crate::machine::{RequestAbort, conflict};
use crate::repairs::{Emptying, emptying};
use crate::validate;

impl Health {
    /// Checks the conditions that are known only from heartbeats. Whether the disks are decommissioned is
    /// checked again when the command is applied.
    pub(crate) fn forget_block_services(
        &mut self,
        view: &dyn Table,
        op: &pb::ForgetBlockServices,
        now: Time,
    ) -> Result<Step, RequestAbort> {
        validate::forget_block_services(op)?;
        let map = self.map(view, now, false)?;
        for id in op.block_services.iter().copied().map(BlockServiceId) {
            may_be_forgotten(&map, id)?;
        }
        for id in op.block_services.iter().copied().map(BlockServiceId) {
            self.forget_service(id);
        }
        Ok(log(Command::ForgetBlockServices(op.clone())))
    }

    /// Refuses an unknown, previously used disk if another machine serves disks under the same host name.
    /// Otherwise a replaced machine would receive new blocks, which would be lost when it is wiped. A disk
    /// that is still opening counts as used, because it may have blocks.
    pub(crate) fn check_not_replaced(
        &self,
        op: &pb::RegisterBlockServices,
        report: &pb::BlockServiceReport,
        now: Time,
    ) -> Result<(), RequestAbort> {
        let was_used = report.blocks > 0 || report.opening;
        if op.host.is_empty() || !was_used || is_bucket(report.storage_class, &report.path) {
            return Ok(());
        }
        let successor = self.services.values().find(|heard| {
            let is_elsewhere = address::host(&heard.address) != address::host(&op.address);
            heard.host == op.host && is_elsewhere && Self::fresh(heard.last_seen, now)
        });
        let Some(successor) = successor else { return Ok(()) };
        let text = format!(
            "host {} is at {}, and the cluster does not list this disk: if this machine was replaced, keep its services off, and empty \
             its data and disks before it joins again; otherwise give each host its own --host",
            op.host, successor.address
        );
        Err(conflict(text).into())
    }
}

/// Returns the refusal for a disk that is still in use. Replicas store this reply, so its text must be
/// identical in all releases of one feature level.
pub(crate) fn still_in_use(id: BlockServiceId) -> String {
    format!("disk {id} is still in use: drain or remove it first (`eggsctl disk remove`)")
}

fn may_be_forgotten(map: &pb::ClusterMapReply, id: BlockServiceId) -> Result<(), pb::Error> {
    let info = map.block_services.iter().find(|info| info.id == id.0);
    let info = info.ok_or_else(|| RegistryError::NotFound.with(id))?;
    if info.flags & DECOMMISSIONED == 0 {
        return Err(conflict(still_in_use(id)));
    }
    if info.flags & (STALE | LOST) == 0 {
        return Err(conflict(format!(
            "disk {id} is still up: it can be removed from the list once it is down"
        )));
    }
    if !map.janitor.as_ref().is_some_and(|janitor| janitor.alive) {
        return Err(conflict(format!("no janitor answers, so it is not known whether disk {id} is empty")));
    }
    match emptying(map).into_iter().find(|(info, _)| info.id == id.0) {
        Some((_, Emptying::Empty)) => Ok(()),
        _ => Err(conflict(format!("disk {id} is not empty yet: `eggsctl disk ls` shows the progress"))),
    }
}

/// Returns whether the report is from a forgotten disk. A disk that is both unknown and lost must have been
/// forgotten, because a new disk is never lost in its first report.
pub(crate) fn is_forgotten(known: Option<&pb::BlockServiceRow>, report: &pb::BlockServiceReport) -> bool {
    known.is_none() && !report.problem.is_empty()
}
