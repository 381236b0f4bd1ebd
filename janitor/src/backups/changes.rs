//! Determines from the cluster map when a backup target needs a round, so that an idle cluster writes nothing
//! and its Raft groups can sleep.

use std::time::Duration;

use eggs_backup_core::BackupWriter;
use eggs_client::upkeep::ServedPlace;
use eggs_proto::{BlockServiceId, GroupId, Time, pb};
use tokio::time::Instant;

use crate::context::JanitorContext;

/// An idle backup target is listed this often, to detect missing backup files.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// Waits until the backup on this target is out of date. `known_index` is the registry's log index from
/// before the last round.
pub(super) async fn until_behind(
    context: &JanitorContext,
    id: BlockServiceId,
    writer: &BackupWriter<ServedPlace>,
    mut known_index: u64,
) {
    let mut maps = context.map.receiver();
    let mut look_at = Instant::now() + IDLE_CHECK_INTERVAL;
    loop {
        let map = maps.borrow_and_update().clone();
        if writer.is_behind(&map) || writer.is_stale(context) {
            return;
        }
        // The registry also logs changes that backups do not include.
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
                look_at += IDLE_CHECK_INTERVAL;
            }
        }
    }
}

pub(super) fn asked_at(map: &pb::ClusterMapReply) -> Time {
    Time(map.backup_settings.as_ref().map_or(0, |settings| settings.asked_at))
}

pub(super) fn registry_index(map: &pb::ClusterMapReply) -> u64 {
    let registry = map.groups.iter().find(|place| place.group == u32::from(GroupId::SHUCKLE.0));
    registry.map_or(0, |place| place.applied_index)
}
