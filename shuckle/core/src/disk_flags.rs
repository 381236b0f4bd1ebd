//! Sets and clears the flags of disks, for admins and for the janitor that writes disks off (RG-4, RG-44).

use eggs_machine::{Table, Tx};
use eggs_proto::flags::{self, DECOMMISSIONED, LOST, STALE, WRITTEN_OFF};
use eggs_proto::{BlockServiceId, Message, RegistryError, ServiceError, Time, pb};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::health::{Health, Step, log, registered};
use crate::machine::RequestAbort;
use crate::{backups, disk_scrubs, schema, targets, validate};

impl Health {
    /// Checks the conditions for a flag change that are known only from heartbeats.
    pub(crate) fn set_flags(
        &self,
        view: &dyn Table,
        op: &pb::SetFlags,
        now: Time,
    ) -> Result<Step, RequestAbort> {
        validate::set_flags(op)?;
        rows(view, op)?;
        let map = self.map(view, now, false)?;
        let mut op = op.clone();
        if op.is_write_off {
            // A disk may have come back since the janitor fetched its map.
            let is_silent = |info: &pb::BlockServiceInfo| info.flags & (STALE | LOST) != 0;
            op.block_services
                .retain(|&id| map.block_services.iter().any(|info| info.id == id && is_silent(info)));
            if op.block_services.is_empty() {
                return Ok(registered());
            }
        }
        targets::check_writes_go_on(&map, &targets::with_flags(&map, &op.block_services, op.set, op.clear))?;
        Ok(log(Command::SetFlags(op)))
    }
}

/// Applies a flag change (RG-2).
pub(crate) fn apply(tx: &mut Tx<'_>, time: Time, op: &pb::SetFlags) -> Result<Reply, RequestAbort> {
    validate::set_flags(op)?;
    backups::settings::check_flags(tx, op)?;
    let before = targets::stored_hardware(tx)?;
    for (id, mut row) in rows(tx, op)? {
        match &before {
            None => row.flags = flags::changed(row.flags, op.set, op.clear),
            Some(_) if op.is_write_off => write_off(&mut row),
            Some(_) => change_for_admin(&mut row, op, time),
        }
        tx.put(schema::block_service_key(id), row.encode_to_vec())?;
    }
    targets::follow_change(tx, before)?;
    Ok(Reply::Registered(pb::Registered::default()))
}

/// Writes off a disk. A disk that an admin has drained or removed is left unchanged.
fn write_off(row: &mut pb::BlockServiceRow) {
    if row.flags & DECOMMISSIONED == 0 {
        row.flags |= DECOMMISSIONED | WRITTEN_OFF;
    }
}

fn change_for_admin(row: &mut pb::BlockServiceRow, op: &pb::SetFlags, time: Time) {
    // The janitor forgets the garbage of a decommissioned disk while the disk is offline, so the disk may
    // have blocks that no file needs.
    if row.flags & op.clear & DECOMMISSIONED != 0 {
        disk_scrubs::start(row, pb::ScrubReason::Returned, time);
    }
    if (op.set | op.clear) & DECOMMISSIONED != 0 {
        row.was_closed_before_upgrade = false;
    }
    row.flags = flags::changed(row.flags, op.set, op.clear);
}

fn rows(
    view: &dyn Table,
    op: &pb::SetFlags,
) -> Result<Vec<(BlockServiceId, pb::BlockServiceRow)>, RequestAbort> {
    let row =
        |id| Ok((id, schema::block_service(view, id)?.ok_or_else(|| RegistryError::NotFound.with(id))?));
    op.block_services.iter().copied().map(BlockServiceId).map(row).collect()
}
