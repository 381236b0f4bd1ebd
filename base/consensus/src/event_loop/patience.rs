//! Gives elections more time on a host that is short of CPU (CS-5).
//!
//! Messages from peers arrive through the async runtime. If they are delayed there while ticks continue,
//! leaders appear unresponsive, and the resulting elections produce even more messages. With hundreds of
//! groups, this cycle never ends. So for a while after a group has lost its leader or a peer's heartbeat is
//! late, a tick is delivered only if the runtime has caught up since the previous tick. At other times no
//! tick is held back, because a busy leader needs ticks to send its heartbeats.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use eggs_consensus_core::{Role, TICK};
use eggs_proto::StoreId;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// Number of times that a peer message and its reply wait to be scheduled by the async runtime: each is
/// written by one task and read by another.
const WAITS: usize = 4;
/// Number of ticks for which raft's timers are slowed down to match a lagging async runtime. This is long
/// enough for groups to elect leaders, transfer leadership to the preferred stores, and go to sleep.
const PATIENT_TICKS: usize = 50;
/// Maximum number of consecutive ticks that are withheld from raft while the async runtime seems to lag. The
/// task that probes the runtime may be stuck behind one blocked worker while the other workers still carry
/// messages.
const HELD_MAX: usize = 9;
/// Time without a message after which a peer is late. Peers send a heartbeat every three ticks, and count as
/// unresponsive after seven.
const LATE_AFTER: Duration = TICK.saturating_mul(4);

pub(super) struct TickThrottle {
    runtime: Handle,
    ticks_left: usize,
    held: usize,
    /// When the last message of each peer arrived. A peer is removed once it is late.
    last_message_at: BTreeMap<StoreId, Instant>,
    /// A task that was spawned at the last tick, and yields as often as a message round trip does. If it has
    /// not finished, the runtime is lagging.
    probe: Option<JoinHandle<()>>,
}

impl TickThrottle {
    pub(super) fn new(runtime: Handle) -> Self {
        TickThrottle { runtime, ticks_left: 0, held: 0, last_message_at: BTreeMap::new(), probe: None }
    }

    pub(super) fn note_role(&mut self, role: Role) {
        if role == (Role::Follower { leader: None }) {
            self.ticks_left = PATIENT_TICKS;
        }
    }

    pub(super) fn note_mail(&mut self, from: StoreId, arrived_at: Instant) {
        self.last_message_at.insert(from, arrived_at);
    }

    /// Returns whether a tick that is due should be delivered, rather than held back.
    pub(super) fn lets_tick_pass(&mut self, now: Instant) -> bool {
        let peers = self.last_message_at.len();
        self.last_message_at.retain(|_, arrived_at| now.saturating_duration_since(*arrived_at) < LATE_AFTER);
        if self.last_message_at.len() < peers {
            self.ticks_left = PATIENT_TICKS;
        }
        let is_behind = self.probe.as_ref().is_some_and(|probe| !probe.is_finished());
        if is_behind && self.held < HELD_MAX {
            self.held += 1;
            return false;
        }
        self.held = 0;
        self.probe = (self.ticks_left > 0).then(|| self.runtime.spawn(round_trip()));
        self.ticks_left = self.ticks_left.saturating_sub(1);
        true
    }
}

async fn round_trip() {
    for _ in 0..WAITS {
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_wait_for_the_runtime_after_an_election() {
        // This runtime runs tasks only inside `block_on`.
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let mut patience = TickThrottle::new(runtime.handle().clone());
        let ticks =
            |patience: &mut TickThrottle| (0..10).filter(|_| patience.lets_tick_pass(Instant::now())).count();
        patience.note_role(Role::Follower { leader: Some(StoreId(7)) });
        assert_eq!(ticks(&mut patience), 10);

        patience.note_role(Role::Follower { leader: None });
        patience.note_role(Role::Leader { term: 2 });
        for _ in 0..PATIENT_TICKS {
            assert_eq!(ticks(&mut patience), 1);
            runtime.block_on(patience.probe.as_mut().unwrap()).unwrap();
        }
        assert_eq!(ticks(&mut patience), 10);

        patience.note_role(Role::Follower { leader: None });
        assert_eq!([ticks(&mut patience), ticks(&mut patience)], [1, 1], "a stuck probe does not stop time");
    }

    #[test]
    fn ticks_wait_for_the_runtime_when_a_heartbeat_is_late() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let mut patience = TickThrottle::new(runtime.handle().clone());
        let arrived_at = Instant::now();
        patience.note_mail(StoreId(7), arrived_at);
        let passed =
            (1..=6).map(|tick| patience.lets_tick_pass(arrived_at + TICK * tick)).collect::<Vec<_>>();
        assert_eq!(passed, [true, true, true, true, false, false]);

        // While the runtime keeps up, a dead peer does not cause ticks to be held back.
        for tick in 7..=20 {
            runtime.block_on(patience.probe.as_mut().unwrap()).unwrap();
            assert!(patience.lets_tick_pass(arrived_at + TICK * tick));
        }
    }
}
