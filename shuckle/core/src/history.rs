//! The registry's history: traffic and space, events, and the audit log (RG-33, RG-34).
//!
//! The leader watches heartbeats and maps, and logs its observations with `RecordHistory`. Nothing is stored
//! below [`LEVEL_HISTORY`], because replicas of earlier versions would not store it.
//!
//! - [`samples`] sums traffic per time step, and [`forecast`] predicts when the disks will be full.
//! - [`busiest`] sums the reports of each client.
//! - [`problems`] turns findings into problems, and [`events`] decides when they begin and end.
//! - [`audit`] records who changed what. Events and audit entries are each kept in a [`ring`].

pub(crate) mod audit;
pub(crate) mod busiest;
pub(crate) mod events;
mod forecast;
mod problems;
mod ring;
pub(crate) mod samples;

use std::time::Duration;

use eggs_machine::{ByRef, Table, TableError, Tx};
use eggs_proto::limits::{LEVEL_HISTORY, STALE_AFTER};
use eggs_proto::{Time, pb};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::health::Health;
use crate::machine::RequestAbort;
use crate::{schema, summarize};

/// How often the leader looks for problems in the map.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// The leader's observations that have not been stored yet.
#[derive(Debug, Default)]
pub(crate) struct HistoryRecorder {
    pub(crate) samples: samples::SampleRecorder,
    pub(crate) events: events::ProblemWatcher,
    looked_at: Time,
}

impl Health {
    /// Advances the history, and returns the command that stores it, if one is due. The leader calls this
    /// about once a second. `time` is the cluster's time, which all stored instants use. The command's reply
    /// is `Events`.
    ///
    /// # Errors
    /// If the table fails.
    pub fn record_history<T: Table + ?Sized>(
        &mut self,
        view: &T,
        now: Time,
        time: Time,
    ) -> Result<Option<pb::RegistryCommand>, TableError> {
        let view: &dyn Table = &ByRef(view);
        let is_stored = is_stored(view)?;
        let mut events = Vec::new();
        if now.since(self.history.looked_at) >= LOOK_EVERY {
            self.history.looked_at = now;
            let shared = self.recent_map(view, now, LOOK_EVERY)?;
            let map = &shared.whole;
            if !map.listening {
                self.history.samples.saw(map, &summarize(map));
            }
            // A new leader has not received all heartbeats yet, so it would end problems that still exist.
            if is_stored && Time(map.now).since(self.started_at) >= STALE_AFTER {
                events = self.history.events.look(view, map, now, time)?;
            }
        }
        // Include a sample whenever there are events, since the log is written anyway.
        let sample = self.history.samples.advance(now, time, !events.is_empty());
        let is_due = is_stored && (sample.is_some() || !events.is_empty());
        let command = Some(Command::RecordHistory(pb::RecordHistory { sample, events }));
        Ok(is_due.then_some(pb::RegistryCommand { command, ..Default::default() }))
    }
}

fn is_stored(view: &dyn Table) -> Result<bool, TableError> {
    Ok(schema::meta(view)?.is_some_and(|meta| meta.level >= LEVEL_HISTORY))
}

/// Applies a `RecordHistory` command.
pub(crate) fn record(tx: &mut Tx<'_>, op: pb::RecordHistory) -> Result<Reply, RequestAbort> {
    if let Some(sample) = &op.sample {
        samples::store(tx, sample)?;
    }
    for event in op.events {
        events::store(tx, event)?;
    }
    Ok(Reply::Events(pb::ClusterEvents::default()))
}
