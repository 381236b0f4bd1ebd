//! Starts the scrubs of single disks, and stores their progress (RG-46).

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::limits::LEVEL_0_6_0;
use eggs_proto::tiers::is_bucket;
use eggs_proto::{BlockServiceId, Message, RegistryError, ServiceError, Time, pb};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::health::{Step, log};
use crate::history::events;
use crate::machine::RequestAbort;
use crate::{level, schema, validate};

/// Starts a scrub of a disk from the beginning, replacing any unfinished scrub.
pub(crate) fn start(row: &mut pb::BlockServiceRow, reason: pb::ScrubReason, time: Time) {
    if is_bucket(row.storage_class, &row.path) {
        return;
    }
    let unfinished = row.scrub.map_or(reason, |scrub| {
        if scrub.is_checked() {
            // Only the erasure of unneeded blocks is left to do.
            pb::ScrubReason::Returned
        } else {
            scrub.reason()
        }
    });
    let started_at = time.0.max(row.scrub.map_or(0, |scrub| scrub.started_at.saturating_add(1)));
    row.scrub =
        Some(pb::DiskScrub { started_at, reason: reason.max(unfinished).into(), ..Default::default() });
}

pub(crate) fn request(view: &dyn Table, op: &pb::ScrubDisks) -> Result<Step, RequestAbort> {
    rows(view, op)?;
    Ok(log(Command::ScrubDisks(op.clone())))
}

pub(crate) fn apply(tx: &mut Tx<'_>, time: Time, op: &pb::ScrubDisks) -> Result<Reply, RequestAbort> {
    for (id, mut row) in rows(tx, op)? {
        match (op.progress, row.scrub) {
            (None, _) => start(&mut row, pb::ScrubReason::Requested, time),
            (Some(progress), Some(scrub)) if progress.started_at == scrub.started_at => {
                let progress = pb::DiskScrub { reason: scrub.reason, ..progress };
                if progress.is_checked() && !scrub.is_checked() {
                    note(tx, time, &row, "disk_scrubbed", "was scrubbed")?;
                }
                row.scrub = Some(progress).filter(|progress| !progress.is_done());
            }
            (Some(_), _) => continue,
        }
        tx.put(schema::block_service_key(id), row.encode_to_vec())?;
    }
    Ok(Reply::Registered(pb::Registered::default()))
}

/// Adds an event about a disk.
pub(crate) fn note(
    tx: &mut Tx<'_>,
    time: Time,
    row: &pb::BlockServiceRow,
    kind: &str,
    what: &str,
) -> Result<(), TableError> {
    events::happened(tx, time, kind, &row.host, format!("disk {}:{} {what}", row.host, row.path))
}

fn rows(
    view: &dyn Table,
    op: &pb::ScrubDisks,
) -> Result<Vec<(BlockServiceId, pb::BlockServiceRow)>, RequestAbort> {
    level::reached(view, LEVEL_0_6_0, "scrubbing a single disk is")?;
    validate::disk_count(&op.block_services)?;
    let mut rows = Vec::new();
    for id in op.block_services.iter().copied().map(BlockServiceId) {
        let row = schema::block_service(view, id)?.ok_or_else(|| RegistryError::NotFound.with(id))?;
        if is_bucket(row.storage_class, &row.path) {
            let what = format_args!("{} is a bucket: `eggsctl fsck --buckets` checks it", row.path);
            return Err(RegistryError::Malformed.with(what).into());
        }
        rows.push((id, row));
    }
    Ok(rows)
}
