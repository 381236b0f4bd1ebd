//! Manages the snapshot of `/` at the instant up to which the bucket has all contents. The snapshot is part
//! of the backup, so a restore can go back to it.

use eggs_backup_core::BackupError;
use eggs_client::ClientError;
use eggs_proto::{InodeId, Time, pb};

use crate::context::JanitorContext;

const MADE_BY: &str = "backup";

/// Takes the snapshot, and returns its instant.
pub(super) async fn make(context: &JanitorContext, not_before: Time) -> Result<Time, BackupError> {
    let instant = context.now().max(not_before);
    let pin = pb::Pin {
        name: format!("{MADE_BY}-{}", instant.0),
        directory: InodeId::ROOT.0,
        instant: instant.0,
        made_by: MADE_BY.to_owned(),
        path: "/".to_owned(),
        ..Default::default()
    };
    let made = context.upkeep.put_pin_of_now(pin).await.map_err(|error| failed(&error))?;
    Ok(Time(made.instant))
}

pub(super) async fn remove_all_but(context: &JanitorContext, kept: &[Time]) -> Result<(), BackupError> {
    let pins = context.upkeep.pins().await.map_err(|error| failed(&error))?.pins;
    let unreviewed = context.map.get().backup_settings.as_ref().and_then(|settings| settings.unreviewed);
    // After a restore, users may still go back to the snapshot of the old cluster.
    let restored_cut = unreviewed.map_or(0, |restore| restore.cut);
    // A snapshot that a user has locked stays until the lock expires.
    let is_old = |pin: &&pb::Pin| {
        is_ours(pin)
            && pin.instant > restored_cut
            && pin.locked_until == 0
            && !kept.contains(&Time(pin.instant))
    };
    for pin in pins.iter().filter(is_old) {
        match context.client.remove_snapshot(InodeId::ROOT, &pin.name).await {
            Err(error) if !error.is_not_found() => return Err(failed(&error)),
            _ => {}
        }
    }
    Ok(())
}

fn is_ours(pin: &pb::Pin) -> bool {
    let number = pin.name.strip_prefix(MADE_BY).and_then(|rest| rest.strip_prefix('-'));
    pin.directory == InodeId::ROOT.0
        && pin.made_by == MADE_BY
        && number.is_some_and(|number| number.parse::<u64>().is_ok())
}

fn failed(error: &ClientError) -> BackupError {
    BackupError::Source(error.to_string())
}
