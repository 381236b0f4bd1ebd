//! Backup rounds for one disk. A round runs every [`INTERVAL`] while the metadata changes, and none runs
//! while it does not.

use std::time::Duration;

use eggs_backup_core::writer::BackupRoundOptions;
use eggs_backup_core::{BackupError, BackupWriter, CutRetention};
use eggs_client::upkeep::ServedPlace;
use eggs_proto::{BlockServiceId, Time, pb};
use tokio::time::Instant;

use super::changes::{asked_at, registry_index, until_behind};
use super::source::check_clocks;
use super::state::BackupRoundStart;
use super::{INTERVAL, check_if_asked, open, scrub};
use crate::context::JanitorContext;

/// The time between backup rounds if garbage collection or a user is waiting for one.
const INTERVAL_MIN: Duration = Duration::from_millis(500);

/// Runs the backup rounds and scrubs of one disk. Never returns.
pub(super) async fn run(context: &JanitorContext, id: BlockServiceId) {
    tokio::join!(rounds(context, id), scrub(context, id));
}

async fn rounds(context: &JanitorContext, id: BlockServiceId) {
    let mut writer = None;
    loop {
        let began = Instant::now();
        let map = context.map.get();
        let begun = context.backups.begin_round(id, context.now());
        let outcome = round(context, id, &mut writer, &map, begun).await;
        if let Err(error) = &outcome {
            context.backups.fail_round(id, begun, error);
            writer.take_if(|_| error.ends_writer());
        }
        tokio::time::sleep_until(began + INTERVAL_MIN).await;
        let is_due = async {
            tokio::time::sleep_until(began + INTERVAL).await;
            if let Some(writer) = writer.as_ref().filter(|_| outcome.is_ok()) {
                until_behind(context, id, writer, registry_index(&map)).await;
            }
        };
        tokio::select! {
            () = is_due => {}
            () = context.backups.hurried(begun) => {}
            () = context.until(|later| asked_at(later) > asked_at(&map)) => {}
        }
    }
}

async fn round(
    context: &JanitorContext,
    id: BlockServiceId,
    writer: &mut Option<BackupWriter<ServedPlace>>,
    map: &pb::ClusterMapReply,
    begun: BackupRoundStart,
) -> Result<(), BackupError> {
    check_clocks(map)?;
    let writer = match writer {
        Some(writer) => writer,
        None => writer.insert(open(context, id, CutRetention::Newest).await?),
    };
    check_if_asked(context, id, writer, CutRetention::Newest, map).await?;
    let round =
        BackupRoundOptions { not_before: asked_at(map), complete_at: Time::ZERO, is_held: begun.is_held };
    let cut = writer.cut(context, round).await?;
    context.backups.end_round(id, begun, writer, cut);
    Ok(())
}
