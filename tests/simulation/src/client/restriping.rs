//! The `offsite` workload. A restripe drops the bucket copies of spans, so in this workload only the janitor
//! restripes, between the rounds of its bucket.

use std::cell::Cell;

use super::calls::Calls;
use super::files::FileError;
use super::port::Port;
use super::workload::Workload;
use crate::bug::Bug;
use crate::kernel::{MILLISECOND, SECOND};

/// The interval at which waiters poll a gate.
const POLL_INTERVAL: u64 = 20 * MILLISECOND;
/// The number of files per shard that [`all_shards`] restripes.
const FILES_OF_SHARD: u32 = 3;

/// The janitor's lock between restripes and the backup round of its bucket. Neither is cancelled unless the
/// janitor's process ends.
#[derive(Default)]
pub(super) struct Gate {
    is_closed: Cell<bool>,
    /// The number of restripes that are currently swapping.
    inside: Cell<usize>,
}

impl Gate {
    /// Runs `work` while no restripe is swapping.
    pub async fn closed<T>(&self, port: &Port, work: impl Future<Output = T>) -> T {
        self.is_closed.set(true);
        while self.inside.get() > 0 {
            port.sleep(POLL_INTERVAL).await;
        }
        let outcome = work.await;
        self.is_closed.set(false);
        outcome
    }

    /// Runs `swap` once the gate is open.
    pub async fn pass<T>(&self, port: &Port, swap: impl Future<Output = T>) -> T {
        while self.is_closed.get() && port.cluster.bug != Some(Bug::RestripeWithinRound) {
            port.sleep(POLL_INTERVAL).await;
        }
        self.inside.set(self.inside.get() + 1);
        let outcome = swap.await;
        self.inside.set(self.inside.get() - 1);
        outcome
    }
}

/// Restripes the oldest files of every shard while no janitor is running. Returns an error if a reply was
/// invalid.
pub(crate) async fn all_shards(port: Port) -> Result<(), String> {
    let calls = Calls::join(port).await.with_secret();
    for shard in calls.port.cluster.shards() {
        let until = calls.port.now() + 60 * SECOND;
        let page =
            calls.files_after(shard, 0, FILES_OF_SHARD, until).await.map_err(|error| format!("{error:?}"))?;
        for file in &page.files {
            if let Err(FileError::Wrong(what)) = calls.replace_contents(file, until).await {
                return Err(what);
            }
        }
    }
    Ok(())
}

impl Workload {
    /// Runs one random operation, such as creating, borrowing from, moving or removing a file.
    pub(super) async fn one_of_offsite(&self) {
        match self.port().below(40) {
            0 => self.mkdir().await,
            1..10 => self.put_file().await,
            10..20 => self.compose().await,
            20..24 => self.unlink().await,
            24..33 => self.purge().await,
            33..36 => self.move_entry().await,
            36 => self.undelete().await,
            37..39 => self.move_blocks().await,
            _ => self.read_file().await,
        }
    }
}
