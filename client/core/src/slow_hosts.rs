//! Decides which hosts a client avoids (CL-20, CL-22).
//!
//! On a saturated link every transfer is slow, so a duration alone says nothing about a host. A host is only
//! ever judged by comparing it with other hosts at the same time. [`SlowHosts`] collects that evidence and
//! gives each host one [`HostStatus`]:
//!
//! | evidence | status |
//! |---|---|
//! | Another host has answered a probe that was sent much later ([`crate::silence`]). | unresponsive |
//! | A long block is [far behind](TransferProgress::is_far_behind) the other blocks of its span. | slow |
//! | The host's late calls have taken two seconds longer than its other calls, or one has timed out. | slow |
//!
//! Only one host counts as slow at a time, because a small cluster cannot do without more. A single slow
//! disk does not make its host slow. Readers hedge around such a disk ([`crate::latency`]).
//!
//! Times are measured from an arbitrary instant that the driver chooses.

mod placement;
mod transfer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub use self::placement::{WritableHosts, is_long};
pub use self::transfer::{FetchWait, TransferProgress};
use crate::silence::Silences;

/// A call that is shorter than this never counts as late, so that a disk seek or the latency to another site
/// does not make a host look slow.
const LATE_AFTER: Duration = Duration::from_millis(50);
/// A call is late if it is this many times slower than most calls to other hosts that started at the same time
/// or later.
const LATE_FACTOR: f64 = 4.0;
/// Replaces `LATE_FACTOR` for a call that timed out, since that call would have taken even longer.
const TIMED_OUT_FACTOR: f64 = 2.0;
/// Calls that start within this interval count as simultaneous, as the calls for one span do.
const TOGETHER: Duration = Duration::from_millis(200);
/// Minimum number of other hosts that are needed to establish how long a call normally takes.
const OTHERS_MIN: usize = 2;
/// A host counts as slow once its late calls have taken this much longer in total than its on-time calls.
const SLOW_AFTER: Duration = Duration::from_secs(2);
/// Maximum time that a single call contributes to judging a host as slow, because one long call may be just a
/// stall.
const COUNTED_MAX: Duration = Duration::from_secs(1);
/// A host that gets no calls is forgotten after this time.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);
/// How long a host counts as slow after a large block's transfer to it fell far behind the other blocks of
/// its span. After that, a new span tests the host again.
const SLOW_FOR: Duration = Duration::from_secs(15);
/// Replaces `SLOW_FOR` if the host was found slow from writes of small blocks, because detecting a slow host
/// again takes much longer with those.
const SLOW_FOR_SHORT_BLOCKS: Duration = Duration::from_secs(90);
/// How long a host stays suspect after it was slow.
const SUSPECT_FOR: Duration = Duration::from_secs(60);

/// The address of a host's block service daemon.
pub type HostAddress = Arc<str>;

/// A client's opinion of a host, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostStatus {
    Healthy,
    /// The host was slow recently. New spans use it, but switch to another host as soon as a transfer to it
    /// falls behind again.
    Suspect,
    /// New spans avoid the host if their layout allows it.
    Slow,
    /// Reads ask the host last, and writes go elsewhere, until the host answers a probe.
    Unresponsive,
}

impl HostStatus {
    /// Returns whether to switch to a narrower layout when a block on a host with this status is far behind
    /// the others after `took`. Janitors must re-encode such a span later, and a short stall is not worth
    /// that.
    pub fn is_worth_narrowing(self, took: Duration) -> bool {
        self > HostStatus::Healthy || took >= SLOW_AFTER
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallEnd {
    Answered,
    TimedOut,
}

/// A completed call that wrote short blocks. Short blocks fit into buffers, so their progress cannot be
/// observed while they are sent.
#[derive(Debug, Clone, Copy)]
pub struct CompletedCall {
    pub bytes: u32,
    pub began: Duration,
    pub ended: Duration,
    pub end: CallEnd,
}

impl CompletedCall {
    fn took(self) -> Duration {
        self.ended.saturating_sub(self.began)
    }

    /// Describes the call as a transfer of at most `bytes_max` bytes. A short call mostly waits for a round
    /// trip and a sync, so it would not have been quicker with fewer bytes.
    fn as_transfer(self, bytes_max: u32) -> TransferProgress {
        let length = u64::from(self.bytes.min(bytes_max).max(1));
        TransferProgress { length, done: length, took: self.took(), host_bytes: 0 }
    }
}

#[derive(Debug)]
struct HostTimings {
    last: CompletedCall,
    /// Total duration of the host's late calls, minus the duration of its on-time calls.
    lost: Duration,
    /// End time of the host's last late call.
    late_until: Duration,
    /// End time of the host's last on-time call.
    punctual_until: Duration,
}

/// Returns the part of the call's duration that lies after `until`, and advances `until` to the end of the
/// call. Overlapping calls are therefore counted only once.
fn count(call: CompletedCall, until: &mut Duration) -> Duration {
    let began = std::mem::replace(until, call.ended).max(call.began);
    call.ended.saturating_sub(began).min(COUNTED_MAX)
}

/// Everything that a client knows about the speed of hosts.
#[derive(Debug, Default)]
pub struct SlowHosts {
    /// The liveness probes of hosts for which block writes are waiting.
    pub probes: Silences<HostAddress>,
    /// Call timings by storage class and host. The classes are separate because hard disks would always look
    /// late compared with flash.
    timings: BTreeMap<(u32, HostAddress), HostTimings>,
    /// The host that was most recently found slow, and the time until which it counts as slow.
    slow: Option<(HostAddress, Duration)>,
}

impl SlowHosts {
    pub fn status(&self, host: &HostAddress, now: Duration) -> HostStatus {
        if self.probes.is_silent(host) {
            return HostStatus::Unresponsive;
        }
        let slow = self.recently_slow(now).filter(|(slow, _)| *slow == host);
        slow.map_or(HostStatus::Healthy, |(_, status)| status)
    }

    /// Returns the one host that is slow or suspect, if there is any.
    pub fn recently_slow(&self, now: Duration) -> Option<(&HostAddress, HostStatus)> {
        let (host, until) = self.slow.as_ref()?;
        let status = if now < *until { HostStatus::Slow } else { HostStatus::Suspect };
        (now < *until + SUSPECT_FOR).then_some((host, status))
    }

    /// Records that a large block's transfer to `host` fell far behind the other blocks of its span, and that
    /// the span could do without the host.
    pub fn record_far_behind(&mut self, host: HostAddress, now: Duration) {
        self.slow = Some((host, now + SLOW_FOR));
    }

    /// Records a call to disks of one storage class. Returns whether the call shows that its host is slow.
    pub fn record_call(&mut self, host: &HostAddress, class: u32, call: CompletedCall) -> bool {
        self.timings.retain(|_, timings| call.ended < timings.last.ended + REMEMBERED_FOR);
        let is_late = self.is_late(host, class, call);
        let zero = Duration::ZERO;
        let new = HostTimings { last: call, lost: zero, late_until: zero, punctual_until: zero };
        let timings = self.timings.entry((class, Arc::clone(host))).or_insert(new);
        timings.last = call;
        let Some(is_late) = is_late else { return false };
        if !is_late {
            timings.lost = timings.lost.saturating_sub(count(call, &mut timings.punctual_until));
            return false;
        }
        timings.lost += count(call, &mut timings.late_until);
        if timings.lost < SLOW_AFTER && call.end != CallEnd::TimedOut {
            return false;
        }
        // Keep half of the host's accumulated delay, so that it is detected as slow sooner next time, but not
        // because of one short stall.
        timings.lost = SLOW_AFTER / 2;
        self.slow = Some((Arc::clone(host), call.ended + SLOW_FOR_SHORT_BLOCKS));
        true
    }

    /// Returns whether a call was late, or `None` if too few other hosts had a comparable call at that time.
    fn is_late(&self, host: &HostAddress, class: u32, call: CompletedCall) -> Option<bool> {
        if call.took() < LATE_AFTER {
            return Some(false);
        }
        let others: Vec<TransferProgress> = self
            .timings
            .iter()
            .filter(|((other_class, other_host), _)| *other_class == class && other_host != host)
            .map(|(_, timings)| timings.last)
            .filter(|other| other.began + TOGETHER >= call.began)
            .map(|other| other.as_transfer(call.bytes))
            .collect();
        let factor = if call.end == CallEnd::TimedOut { TIMED_OUT_FACTOR } else { LATE_FACTOR };
        (others.len() >= OTHERS_MIN).then(|| call.as_transfer(call.bytes).is_slower_than(&others, factor))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(began_ms: u64, ended_ms: u64) -> CompletedCall {
        let [began, ended] = [began_ms, ended_ms].map(Duration::from_millis);
        CompletedCall { bytes: 1000, began, ended, end: CallEnd::Answered }
    }

    /// Records `calls`, each given as host, start and end in tenths of a second. Returns whether the last
    /// call shows its host to be slow.
    fn is_slow(calls: &[(&str, u64, u64)]) -> bool {
        let mut hosts = SlowHosts::default();
        let verdicts = calls
            .iter()
            .map(|&(host, began, ended)| hosts.record_call(&host.into(), 0, call(100 * began, 100 * ended)));
        verdicts.collect::<Vec<_>>().pop().unwrap()
    }

    /// Simulates writing files one after another. Calls to two hosts take 5 ms for `others_bytes`, and calls
    /// to a third host cycle through `took_ms`. Returns the index of the file after which the third host is
    /// detected as slow.
    fn slow_after(took_ms: &[u64], others_bytes: u32) -> Option<usize> {
        let mut hosts = SlowHosts::default();
        let mut now = 0;
        took_ms.iter().cycle().take(10_000).position(|took| {
            for host in ["a", "b"] {
                assert!(!hosts.record_call(
                    &host.into(),
                    0,
                    CompletedCall { bytes: others_bytes, ..call(now, now + 5) }
                ));
            }
            now += took;
            hosts.record_call(&"c".into(), 0, call(now - took, now))
        })
    }

    #[test]
    fn one_timeout_marks_host_slow_unless_others_are_slow_too() {
        for (others_take, expected) in [(4000, true), (6000, false)] {
            let mut hosts = SlowHosts::default();
            for host in ["a", "b"] {
                hosts.record_call(&host.into(), 0, call(0, others_take));
            }
            let is_slow = hosts.record_call(
                &"c".into(),
                0,
                CompletedCall { end: CallEnd::TimedOut, ..call(0, 10_000) },
            );
            assert_eq!(is_slow, expected, "{others_take} ms");
        }
    }

    #[test]
    fn one_long_call_does_not_mark_host_slow() {
        let once = [("a", 0, 2), ("b", 0, 3), ("c", 0, 30)];
        assert!(!is_slow(&once));
        for (what, then, expected) in [
            ("again", &[("a", 30, 32), ("b", 30, 33), ("c", 30, 60)][..], true),
            ("in the same stall", &[("a", 5, 7), ("b", 5, 8), ("c", 5, 31)], false),
            ("another host", &[("a", 30, 32), ("c", 30, 33), ("b", 30, 60)], false),
            ("all links are full", &[("a", 30, 50), ("b", 30, 55), ("c", 30, 60)], false),
            ("the others were quick earlier", &[("c", 30, 60)], false),
            ("only one other is quick", &[("a", 30, 32), ("b", 30, 55), ("c", 30, 60)], false),
            ("much later", &[("a", 9000, 9002), ("b", 9000, 9003), ("c", 9000, 9030)], false),
        ] {
            assert_eq!(is_slow(&[&once[..], then].concat()), expected, "{what}");
        }
    }

    #[test]
    fn few_on_time_calls_do_not_hide_a_slow_host() {
        let mut hosts = SlowHosts::default();
        let is_found = (0..64).any(|number| {
            let began = 100 * number;
            let took = if number % 8 == 0 { 500 } else { 5 };
            for host in ["a", "b"] {
                hosts.record_call(&host.into(), 0, call(began, began + took));
            }
            hosts.record_call(&"c".into(), 0, call(began, began + 600))
        });
        assert!(is_found);
    }

    #[test]
    fn serial_writer_detects_host_that_dominates_its_time() {
        let rare_stalls = [&[5; 99][..], &[400]].concat();
        for (what, took_ms, others_bytes, expected) in [
            ("a slow link", &[100][..], 1000, Some(19)),
            ("with tiny files in between", &[5, 5, 5, 5, 220], 1000, Some(49)),
            ("another site", &[30], 1000, None),
            ("rare stalls", &rare_stalls, 1000, None),
            ("the others got shorter blocks", &[100], 100, None),
        ] {
            assert_eq!(slow_after(took_ms, others_bytes), expected, "{what}");
        }
    }

    #[test]
    fn slow_host_becomes_suspect_and_then_healthy() {
        let seconds = Duration::from_secs;
        let mut hosts = SlowHosts::default();
        hosts.record_far_behind("a".into(), seconds(0));
        let status_at = |now| hosts.status(&"a".into(), seconds(now));
        assert_eq!([14, 15, 80].map(status_at), [HostStatus::Slow, HostStatus::Suspect, HostStatus::Healthy]);
        assert_eq!(hosts.status(&"b".into(), seconds(14)), HostStatus::Healthy);
    }

    #[test]
    fn only_a_suspect_host_or_a_long_delay_justifies_a_narrower_stripe() {
        assert!(HostStatus::Suspect.is_worth_narrowing(Duration::from_secs(1)));
        assert!(!HostStatus::Healthy.is_worth_narrowing(Duration::from_secs(1)));
        assert!(HostStatus::Healthy.is_worth_narrowing(Duration::from_secs(2)));
    }

    #[test]
    fn hard_disks_are_not_compared_with_flash() {
        for (class, expected) in [(0, HostStatus::Slow), (1, HostStatus::Healthy)] {
            let mut hosts = SlowHosts::default();
            for host in ["a", "b"] {
                hosts.record_call(&host.into(), 0, call(0, 5));
            }
            let timed_out = CompletedCall { end: CallEnd::TimedOut, ..call(0, 10_000) };
            hosts.record_call(&"c".into(), class, timed_out);
            assert_eq!(hosts.status(&"c".into(), timed_out.ended), expected, "class {class}");
        }
    }
}
