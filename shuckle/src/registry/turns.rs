//! Serializes writes that must see each other's results.
//!
//! A command is prepared against the applied rows, which do not include commands that are still in flight.
//! The planner and `SetReplicas` both replace a group's entire wanted state. If they were not serialized, a
//! plan could undo a choice that was just confirmed to an operator.

use std::sync::Arc;

use bytes::Bytes;
use eggs_consensus::{Applied, ConsensusError, Handle};
use eggs_machine::Table;
use eggs_proto::Time;
use eggs_shuckle_core::WriteId;
use tokio::sync::Mutex;

use crate::service::GROUP;

/// Prepares a write only after the previous one has been applied or has lost its leader.
#[derive(Debug)]
pub(super) struct SerializedWriter(Arc<Mutex<Handle>>);

impl SerializedWriter {
    pub(super) fn new(consensus: Handle) -> SerializedWriter {
        SerializedWriter(Arc::new(Mutex::new(consensus)))
    }

    /// Like [`Handle::write`]. The caller is responsible for the timeout.
    pub(super) async fn write(
        &self,
        write: WriteId,
        prepare: impl FnOnce(&dyn Table, Time) -> Result<Bytes, Bytes> + Send + 'static,
    ) -> Result<Applied, ConsensusError> {
        let consensus = Arc::clone(&self.0).lock_owned().await;
        // The command stays in flight even if the caller gives up, so a spawned task holds the lock until
        // consensus has replied.
        let written = async move { consensus.write(GROUP, write.session, write.sequence, prepare).await };
        tokio::spawn(written).await.unwrap_or(Err(ConsensusError::Stopped))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use eggs_consensus::{Event, Options, Role};
    use eggs_machine::group;
    use eggs_proto::StoreId;
    use eggs_shuckle_core::RegistryMachine;
    use futures_util::FutureExt as _;
    use futures_util::future::join_all;
    use tokio::sync::watch;

    use super::*;

    #[tokio::test]
    async fn each_write_sees_the_previous_one_even_if_its_caller_gave_up() {
        let folder = tempfile::tempdir().unwrap();
        let store = StoreId(1);
        let directory = folder.path().to_owned();
        let options =
            Options { name: "shuckle", directory, store, lease: false, snapshot_bytes_per_second: 1 << 20 };
        let (elected, mut leads) = watch::channel(false);
        let on_event = move |event| _ = elected.send(matches!(event, Event::Role(_, Role::Leader { .. })));
        let (consensus, _runner) =
            eggs_consensus::spawn(&options, |_| Some(RegistryMachine), on_event).unwrap();
        consensus.found(vec![(GROUP, vec![store])]);
        tokio::time::timeout(Duration::from_secs(60), leads.wait_for(|&leads| leads)).await.unwrap().unwrap();

        // Every applied command advances the group's clock.
        let (seen, clocks) = std::sync::mpsc::channel();
        let prepare = move |view: &dyn Table, _| {
            seen.send(group::clock(view).unwrap()).unwrap();
            Ok(Bytes::new())
        };
        let turns = SerializedWriter::new(consensus);
        let write = || turns.write(WriteId::NONE, prepare.clone());
        for _ in 0..20 {
            assert_eq!(write().now_or_never(), None);
            assert!(join_all([write(), write()]).await.iter().all(Result::is_ok));
        }
        let clocks = clocks.try_iter().collect::<Vec<_>>();
        assert_eq!(clocks.len(), 60);
        assert!(clocks.is_sorted_by(|before, after| before < after), "{clocks:?}");
    }
}
