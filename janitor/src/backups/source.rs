//! Gives backup writers access to the cluster.

use std::time::Duration;

use eggs_backup_core::lines::BackupReview;
use eggs_backup_core::{BackupError, BackupSource};
use eggs_proto::limits::CLOCK_AHEAD_MAX;
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{GroupId, Time, pb};

use crate::context::JanitorContext;

impl BackupSource for JanitorContext {
    async fn read_log(&self, group: GroupId, op: pb::ReadLog) -> Result<pb::ReadLogReply, String> {
        self.upkeep.read_log(group, op).await.map_err(|error| error.to_string())
    }

    async fn read_registry(&self, op: pb::ReadRegistry) -> Result<pb::RegistryRows, String> {
        match self.registry.call(Op::ReadRegistry(op)).await {
            Ok(Answer::RegistryRows(rows)) => Ok(rows),
            Ok(_) => Err("the registry did not send its rows".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn pause(&self, pause: Duration) {
        tokio::time::sleep(pause).await;
    }

    fn now(&self) -> Time {
        self.client.now()
    }

    fn review(&self) -> BackupReview {
        BackupReview::of(&self.map.get())
    }

    /// Returns a random number for the id of a backup run. The id only needs to be unique, so the time is
    /// good enough if the system's random source fails.
    fn entropy(&self) -> u64 {
        getrandom::u64().unwrap_or_else(|_| self.boot ^ self.client.now().0)
    }
}

/// Refuses to create a backup's restore point (cut) while a host's clock is too far off for the others to
/// trust it, because an effect could then appear to precede its cause.
pub(super) fn check_clocks(map: &pb::ClusterMapReply) -> Result<(), BackupError> {
    let is_wrong = |store: &&pb::StoreInfo| {
        store.alive && Duration::from_nanos(store.clock_offset.unsigned_abs()) > CLOCK_AHEAD_MAX
    };
    match map.stores.iter().find(is_wrong) {
        Some(store) => Err(BackupError::Source(format!("the clock of {} is wrong", store.host))),
        None => Ok(()),
    }
}
