//! The workload `offsite`. A restripe drops the copies of spans, so there only the janitor restripes, between
//! the rounds of its bucket.

use std::cell::Cell;

use super::calls::Calls;
use super::files::FileError;
use super::port::Port;
use super::workload::Workload;
use crate::bug::Bug;
use crate::kernel::{MILLISECOND, SECOND};

/// How often those who wait look at a gate.
const LOOK_INTERVAL: u64 = 20 * MILLISECOND;
/// The files of each shard that [`all_shards`] restripes.
const FILES_OF_SHARD: u32 = 3;

/// The janitor's lock between restripes and the round of its bucket. Both end only with the janitor's
/// process.
#[derive(Default)]
pub(super) struct Gate {
    is_closed: Cell<bool>,
    /// The restripes that are swapping.
    inside: Cell<usize>,
}

impl Gate {
    /// Does `work` while no restripe swaps.
    pub async fn closed<T>(&self, port: &Port, work: impl Future<Output = T>) -> T {
        self.is_closed.set(true);
        while self.inside.get() > 0 {
            port.sleep(LOOK_INTERVAL).await;
        }
        let outcome = work.await;
        self.is_closed.set(false);
        outcome
    }

    /// Swaps once the gate is open.
    pub async fn pass<T>(&self, port: &Port, swap: impl Future<Output = T>) -> T {
        while self.is_closed.get() && port.cluster.bug != Some(Bug::RestripeWithinRound) {
            port.sleep(LOOK_INTERVAL).await;
        }
        self.inside.set(self.inside.get() + 1);
        let outcome = swap.await;
        self.inside.set(self.inside.get() - 1);
        outcome
    }
}

/// Restripes the oldest files of every shard, while no janitor runs. The error is about an answer that cannot
/// be.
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
    /// Files come, lend, move and go.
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
