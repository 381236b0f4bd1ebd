//! Admin requests about backups: using a bucket as a backup location, requesting a backup now, retaining
//! backups during a trial restore (drill), and recording that drill's result.

use std::time::Duration;

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::backups::{HOLD_MAX, KEEP_MAX, KEEP_MIN};
use eggs_proto::limits::{LEVEL_0_4_0, LEVEL_0_5_0};
use eggs_proto::text::duration;
use eggs_proto::tiers::is_bucket;
use eggs_proto::{BlockServiceId, Message, RegistryError, ServiceError, Time, flags, pb};
use pb::change_backups::Change;
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use super::reports::one_line;
use crate::health::{Step, log};
use crate::machine::{RequestAbort, conflict};
use crate::{doubts, level, schema};

/// Checks a request before it is logged.
pub(crate) fn request(view: &dyn Table, op: &pb::ChangeBackups) -> Result<Step, RequestAbort> {
    let mut op = op.clone();
    check(view, &op)?;
    if let Some(Change::EndDrill(drill)) = &mut op.change {
        drill.problem = one_line(&drill.problem);
    }
    Ok(log(Command::ChangeBackups(op)))
}

fn check(view: &dyn Table, op: &pb::ChangeBackups) -> Result<(), RequestAbort> {
    level::reached(view, LEVEL_0_4_0, "backups are")?;
    let words = |time: Duration| duration(time.as_secs());
    let message = match &op.change {
        Some(Change::AddBucket(new))
            if !(KEEP_MIN..=KEEP_MAX).contains(&Duration::from_nanos(new.keep_ns)) =>
        {
            format!("a bucket keeps backups for {} to {}", words(KEEP_MIN), words(KEEP_MAX))
        }
        Some(Change::HoldNs(hold)) if Duration::from_nanos(*hold) > HOLD_MAX => {
            format!("a drill holds the backups for at most {}", words(HOLD_MAX))
        }
        None | Some(Change::RemoveBucket(false) | Change::Ask(false)) => "no change of backups".to_owned(),
        Some(Change::NoteNewer(_) | Change::DiscardNewer(_) | Change::NoteSwept(_)) => {
            return level::reached(view, LEVEL_0_5_0, "keeping newer backups is");
        }
        Some(_) => return Ok(()),
    };
    Err(pb::Error { message, ..RegistryError::Malformed.bare() }.into())
}

/// Applies a change and replies with the new settings.
pub(crate) fn change(tx: &mut Tx<'_>, now: Time, op: pb::ChangeBackups) -> Result<Reply, RequestAbort> {
    check(tx, &op)?;
    let mut settings = schema::backup_settings(tx)?;
    match op.change {
        Some(Change::AddBucket(new)) => settings.bucket = Some(added(tx, settings.bucket, new, now)?),
        Some(Change::RemoveBucket(_)) => {
            let message = "no bucket has the backups".to_owned();
            settings.bucket.take().ok_or_else(|| pb::Error { message, ..RegistryError::NotFound.bare() })?;
        }
        Some(Change::Ask(_)) => settings.asked_at = now.0,
        Some(Change::HoldNs(0)) => settings.held_until = 0,
        Some(Change::HoldNs(hold)) => settings.held_until = now.0.saturating_add(hold),
        Some(Change::EndDrill(drill)) => {
            let problem = one_line(&drill.problem);
            settings.drill = Some(pb::BackupDrill { ended_at: now.0, problem, ..drill });
            settings.held_until = 0;
        }
        Some(Change::NoteNewer(newer)) if Time(newer.cut) > settings.known_until() => {
            doubts::note_loss(tx, now)?;
            settings.newer = Some(newer);
            settings.has_rival_blocks = true;
            settings.unreviewed.iter_mut().for_each(|restore| restore.has_missed_newer = true);
        }
        Some(Change::DiscardNewer(seen)) => {
            if let Some(newer) = settings.newer.take_if(|newer| newer.cut <= seen) {
                settings.superseded_until = settings.superseded_until.max(newer.cut);
            }
        }
        Some(Change::NoteSwept(_)) => settings.has_rival_blocks = false,
        Some(Change::NoteNewer(_)) | None => {}
    }
    tx.put(schema::BACKUPS, settings.encode_to_vec())?;
    Ok(Reply::BackupSettings(settings))
}

/// Validates a new backup bucket. Adding the same bucket again only changes how long it keeps backups.
fn added(
    view: &dyn Table,
    known: Option<pb::BackupBucket>,
    new: pb::BackupBucket,
    now: Time,
) -> Result<pb::BackupBucket, RequestAbort> {
    let id = BlockServiceId(new.block_service);
    let row = schema::block_service(view, id)?.ok_or_else(|| RegistryError::NotFound.with(id))?;
    let why = match known {
        _ if !is_bucket(row.storage_class, &row.path) => {
            format!("{} is no bucket: the cluster chooses the disks for backups by itself", row.path)
        }
        Some(known) if known.block_service == id.0 => {
            return Ok(pb::BackupBucket { added_at: known.added_at, ..new });
        }
        Some(_) => "another bucket has the backups: run `eggsctl backup rm` first".to_owned(),
        None if !flags::writable(row.flags) => {
            format!("{} takes no new blocks: `eggsctl disk ls` says why", row.path)
        }
        None => return Ok(pb::BackupBucket { added_at: now.0, ..new }),
    };
    Err(conflict(why).into())
}

/// Returns whether the request would cause backups in the bucket to be discarded.
pub(crate) fn gives_up_backups(view: &dyn Table, op: &pb::ChangeBackups) -> Result<bool, TableError> {
    let known = schema::backup_settings(view)?.bucket;
    Ok(match &op.change {
        Some(Change::AddBucket(new)) => known.is_some_and(|known| new.keep_ns < known.keep_ns),
        // Reporting a newer backup whose instant is later than every real backup would let the admin's review
        // of a restore discard all backups.
        Some(Change::NoteNewer(_) | Change::DiscardNewer(_)) => true,
        change => matches!(change, Some(Change::RemoveBucket(_))),
    })
}

/// Refuses to drain or remove the backup bucket. As a result, the bucket cannot be forgotten either (RG-20).
pub(crate) fn check_flags(view: &dyn Table, op: &pb::SetFlags) -> Result<(), RequestAbort> {
    let bucket = schema::backup_settings(view)?.bucket.map(|bucket| bucket.block_service);
    match bucket.filter(|id| op.set & flags::DECOMMISSIONED != 0 && op.block_services.contains(id)) {
        Some(id) => {
            let id = BlockServiceId(id);
            Err(conflict(format!("bucket {id} has the backups: run `eggsctl backup rm` first")).into())
        }
        None => Ok(()),
    }
}

/// Records that an admin has reviewed a restored cluster, and discards the backups that the restore skipped.
pub(crate) fn end_review(tx: &mut Tx<'_>, level: u32) -> Result<(), TableError> {
    let before = schema::backup_settings(tx)?;
    let mut settings = pb::BackupSettings { unreviewed: None, newer: None, ..before.clone() };
    if level >= LEVEL_0_5_0 || before.newer.is_some() {
        settings.superseded_until = before.known_until().0;
    }
    if before.unreviewed.is_some() && before.unexpected_newer().is_none() && !settings.is_read_only {
        tx.put(schema::BACKUPS, settings.encode_to_vec())?;
    }
    Ok(())
}

/// Preserves an admin's earlier review of a restore when the cluster switches to feature level 5, so that old
/// backups still in a bucket do not require a second review.
pub(crate) fn keep_review(tx: &mut Tx<'_>, now: Time) -> Result<(), TableError> {
    let settings = schema::backup_settings(tx)?;
    if settings.restores > 0 && settings.unreviewed.is_none() && settings.superseded_until == 0 {
        tx.put(schema::BACKUPS, pb::BackupSettings { superseded_until: now.0, ..settings }.encode_to_vec())?;
    }
    Ok(())
}
