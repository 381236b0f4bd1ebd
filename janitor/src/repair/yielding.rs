//! Makes repair yield to users, unless a span has no redundancy left (JA-18).
//!
//! Blocks are spread evenly, so any host shows whether users are busy. While they are, a janitor repairs one
//! span at a time, and pauses after each for as long as it took.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use eggs_janitor_core::Presence;
use eggs_janitor_core::throttle::are_users_busy;
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use crate::context::JanitorContext;

/// A host's load is measured over this time.
const SAMPLE: Duration = Duration::from_secs(1);
/// Users count as busy for this many samples after one that showed them busy, since a host may briefly get no
/// requests from a reader.
const SAMPLES_KEPT: u32 = 4;
/// The longest pause after a span. A span that took longer was mostly waiting.
const REST_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Yielding {
    are_users_busy: watch::Sender<bool>,
    /// Locked during each repair while repairs yield to users. Contains the time at which the pause after the
    /// last such repair ends.
    turn: Mutex<Option<Instant>>,
}

impl Yielding {
    /// Samples the load of one host after another, until the future is dropped.
    pub async fn watch(&self, context: &JanitorContext) -> Infallible {
        let mut busy_for = 0_u32;
        loop {
            let (is_busy, ()) = tokio::join!(sample(context), sleep(SAMPLE));
            busy_for = if is_busy == Some(true) { SAMPLES_KEPT } else { busy_for.saturating_sub(1) };
            self.are_users_busy.send_replace(busy_for > 0);
        }
    }

    pub fn are_users_busy(&self) -> bool {
        *self.are_users_busy.borrow()
    }

    /// Waits until a non-urgent repair may begin. The caller keeps the returned guard until the repair ends.
    pub async fn turn(&self) -> Option<RepairTurn<'_>> {
        let mut are_busy = self.are_users_busy.subscribe();
        let rested = async {
            let rests_until = self.turn.lock().await;
            sleep(rests_until.map_or(Duration::ZERO, |until| until - Instant::now())).await;
            RepairTurn { rests_until, began: Instant::now() }
        };
        tokio::select! {
            biased;
            () = async { drop(are_busy.wait_for(|are_busy| !are_busy).await) } => None,
            turn = rested => Some(turn),
        }
    }
}

pub(super) struct RepairTurn<'a> {
    rests_until: tokio::sync::MutexGuard<'a, Option<Instant>>,
    began: Instant,
}

impl Drop for RepairTurn<'_> {
    fn drop(&mut self) {
        *self.rests_until = Some(Instant::now() + self.began.elapsed().min(REST_MAX));
    }
}

/// Whether users are busy on some host.
async fn sample(context: &JanitorContext) -> Option<bool> {
    let disks = context.disks();
    let here = disks
        .iter()
        .map(|(id, _)| id)
        .filter(|&id| disks.presence(id) == Presence::Here && !disks.is_bucket(id))
        .collect::<Vec<_>>();
    let disk = here[getrandom::u64().ok()?.checked_rem(here.len() as u64)? as usize];
    let before = context.upkeep.load_of(disk).await?;
    let began = Instant::now();
    sleep(SAMPLE).await;
    let after = context.upkeep.load_of(disk).await?;
    let users_bytes = after.users_bytes.checked_sub(before.users_bytes)?;
    let upkeep_bytes = after.upkeep_bytes.checked_sub(before.upkeep_bytes)?;
    Some(are_users_busy(users_bytes, upkeep_bytes, began.elapsed()))
}
