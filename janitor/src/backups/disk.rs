//! The rounds of one disk: every [`INTERVAL`] while the metadata changes, and none while it does not.

use std::time::Duration;

use eggs_backup_core::writer::Round;
use eggs_backup_core::{BackupError, Keep, Writer};
use eggs_client::upkeep::ServedPlace;
use eggs_proto::{BlockServiceId, GroupId, Time, pb};
use tokio::time::Instant;

use super::source::check_clocks;
use super::state::Begun;
use super::{INTERVAL, plan, scrub};
use crate::context::Context;

/// The time from one round to the next if garbage or people wait for it.
const INTERVAL_MIN: Duration = Duration::from_millis(500);
/// An idle place is listed this often, to notice that files are gone.
const IDLE_LOOK: Duration = Duration::from_secs(600);

/// Does not end.
pub(super) async fn run(context: &Context, id: BlockServiceId) {
    tokio::join!(rounds(context, id), scrub(context, id));
}

async fn rounds(context: &Context, id: BlockServiceId) {
    let mut writer = None;
    loop {
        let began = Instant::now();
        let map = context.map.get();
        let begun = context.backups.begin_round(id, context.now());
        let outcome = round(context, id, &mut writer, &map, begun).await;
        if let Err(error) = &outcome {
            context.backups.fail_round(id, begun, error);
            writer.take_if(|_| !matches!(error, BackupError::Source(_)));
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
    context: &Context,
    id: BlockServiceId,
    writer: &mut Option<Writer<ServedPlace>>,
    map: &pb::ClusterMapReply,
    begun: Begun,
) -> Result<(), BackupError> {
    check_clocks(map)?;
    let writer = match writer {
        Some(writer) => writer,
        None => {
            let place = context.upkeep.backup_place(id);
            writer.insert(Writer::open(place, plan(context, id, Keep::Newest), context).await?)
        }
    };
    let round = Round { not_before: asked_at(map), complete_at: Time::ZERO, is_held: begun.is_held };
    let cut = writer.cut(context, round).await?;
    context.backups.end_round(id, begun, writer, cut);
    Ok(())
}

/// Waits until the place lacks something. `known_index` is that of the registry before the last round.
async fn until_behind(
    context: &Context,
    id: BlockServiceId,
    writer: &Writer<ServedPlace>,
    mut known_index: u64,
) {
    let mut maps = context.map.receiver();
    let mut look_at = Instant::now() + IDLE_LOOK;
    loop {
        let map = maps.borrow_and_update().clone();
        if writer.is_behind(&map) {
            return;
        }
        // The registry also logs what a backup leaves out.
        if registry_index(&map) != known_index && writer.lacks_registry(context).await != Ok(false) {
            return;
        }
        known_index = registry_index(&map);
        context.backups.rest(id);
        tokio::select! {
            Ok(()) = maps.changed() => {}
            () = tokio::time::sleep_until(look_at) => {
                if writer.check().await.is_err() {
                    return;
                }
                look_at += IDLE_LOOK;
            }
        }
    }
}

fn asked_at(map: &pb::ClusterMapReply) -> Time {
    Time(map.backup_settings.as_ref().map_or(0, |settings| settings.asked_at))
}

fn registry_index(map: &pb::ClusterMapReply) -> u64 {
    let registry = map.groups.iter().find(|place| place.group == u32::from(GroupId::SHUCKLE.0));
    registry.map_or(0, |place| place.applied_index)
}
