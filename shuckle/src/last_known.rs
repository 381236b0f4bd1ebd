//! Reads a registry's last known state from its data directory while the registry is not running.

use std::time::Duration;

use eggs_consensus::{ConsensusError, GroupId, Options, Views};
use eggs_daemon::BoxFuture;
use eggs_proto::pb;
use eggs_shuckle_core::{Health, RegistryMachine};

/// Returns the stores of the cluster, as the replica in `options.directory` last knew them. Must be called
/// within a tokio runtime.
///
/// # Errors
/// If the directory cannot be read.
pub fn last_known_stores(options: Options) -> BoxFuture<'static, Result<Vec<pb::StoreInfo>, ConsensusError>> {
    Box::pin(async move {
        let machine = |group| (group == GroupId::SHUCKLE).then_some(RegistryMachine);
        let (handle, runner) = eggs_consensus::spawn(&options, machine, |_| {})?;
        let read = |views: &Views<'_>, now| {
            let view = views.local(GroupId::SHUCKLE)?;
            Some(Health::new(now, Duration::ZERO).map(view, now, false))
        };
        let map = handle.local(read).await;
        let _ = tokio::task::spawn_blocking(move || runner.stop()).await;
        let map = map?.transpose().map_err(|error| ConsensusError::Storage(error.to_string()))?;
        Ok(map.unwrap_or_default().stores)
    })
}
