//! Detects slow hosts from the calls that write small blocks (CL-22).
//!
//! Small blocks fit into buffers, so only the completion times of their calls can be compared. A host counts
//! as slow once its late calls have taken [`SLOW_AFTER`] longer in total than its on-time calls. Times are
//! measured from an arbitrary instant that the driver chooses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Minimum duration of a late call, so that a disk seek or the latency to another site does not count.
const LATE_AFTER: Duration = Duration::from_millis(50);
/// A call is late if it takes `LATE_FACTOR` times as long as most calls to other hosts that started at the
/// same time or later.
const LATE_FACTOR: f64 = 4.0;
/// Replaces `LATE_FACTOR` for a call that timed out, since that call would have taken even longer. It is late
/// if the calls to other hosts took less than half of its time.
const TIMED_OUT_FACTOR: f64 = 2.0;
/// Calls that start within this interval count as simultaneous, as the calls for one span do.
const TOGETHER: Duration = Duration::from_millis(200);
/// Minimum number of other hosts that are needed to establish a normal duration.
const OTHERS_MIN: usize = 2;
/// Amount of lost time at which a host counts as slow.
const SLOW_AFTER: Duration = Duration::from_secs(2);
/// Maximum time that a single call counts for, because one long call may be just a stall.
const COUNTED_MAX: Duration = Duration::from_secs(1);
/// A host that gets no calls is forgotten after this time.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Answered,
    TimedOut,
}

/// A completed call.
#[derive(Debug, Clone, Copy)]
pub struct CompletedCall {
    pub bytes: u32,
    pub began: Duration,
    pub ended: Duration,
    pub end: End,
}

impl CompletedCall {
    fn took(self) -> Duration {
        self.ended.saturating_sub(self.began)
    }

    /// Returns an upper bound on the seconds that this call would have taken for `bytes` bytes.
    fn seconds_for(self, bytes: u32) -> f64 {
        let times = f64::from(bytes) / f64::from(self.bytes.max(1));
        self.took().as_secs_f64() * times.max(1.0)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CallTimeliness {
    Punctual,
    Late,
}

#[derive(Debug)]
struct HostTimings {
    last: CompletedCall,
    /// Total duration of the host's late calls, minus the duration of its on-time calls.
    lost: Duration,
    /// End time of the host's last late call. `punctual_until` is the end time of its last on-time call.
    late_until: Duration,
    punctual_until: Duration,
}

/// Returns the part of the call's duration that lies after `until`, and advances `until` to the end of the
/// call. Overlapping calls are therefore counted only once.
fn count(call: CompletedCall, until: &mut Duration) -> Duration {
    let began = std::mem::replace(until, call.ended).max(call.began);
    call.ended.saturating_sub(began).min(COUNTED_MAX)
}

/// Detects stragglers among the hosts of one storage class, keyed by address. Classes are kept apart because
/// hard disks would always be late compared with flash.
#[derive(Debug, Default)]
pub struct SlowHostDetector {
    hosts: BTreeMap<Arc<str>, HostTimings>,
}

impl SlowHostDetector {
    /// Records a call. Returns whether it shows that its host is slow.
    pub fn record(&mut self, address: &Arc<str>, call: CompletedCall) -> bool {
        self.hosts.retain(|_, host| call.ended < host.last.ended + REMEMBERED_FOR);
        let verdict = self.judge(address, call);
        let zero = Duration::ZERO;
        let new = HostTimings { last: call, lost: zero, late_until: zero, punctual_until: zero };
        let host = self.hosts.entry(Arc::clone(address)).or_insert(new);
        host.last = call;
        match verdict {
            Some(CallTimeliness::Late) => host.lost += count(call, &mut host.late_until),
            Some(CallTimeliness::Punctual) => {
                host.lost = host.lost.saturating_sub(count(call, &mut host.punctual_until));
            }
            None => {}
        }
        let is_slow =
            verdict == Some(CallTimeliness::Late) && (host.lost >= SLOW_AFTER || call.end == End::TimedOut);
        if is_slow {
            // Keep half of the lost time, so that the host is detected sooner next time, but not because of
            // one short stall.
            host.lost = SLOW_AFTER / 2;
        }
        is_slow
    }

    /// Classifies a call as on time or late. Returns `None` if too few other hosts had a comparable call at
    /// that time.
    fn judge(&self, address: &Arc<str>, call: CompletedCall) -> Option<CallTimeliness> {
        if call.took() < LATE_AFTER {
            return Some(CallTimeliness::Punctual);
        }
        let factor = if call.end == End::TimedOut { TIMED_OUT_FACTOR } else { LATE_FACTOR };
        let others = self.hosts.iter().filter(|(other, _)| *other != address).map(|(_, other)| other.last);
        let others = others.filter(|other| other.began + TOGETHER >= call.began);
        let (quick, slow): (Vec<CompletedCall>, Vec<CompletedCall>) =
            others.partition(|other| other.seconds_for(call.bytes) * factor <= call.took().as_secs_f64());
        let is_late = quick.len() >= OTHERS_MIN && quick.len() > slow.len();
        let verdict = if is_late { CallTimeliness::Late } else { CallTimeliness::Punctual };
        (quick.len() + slow.len() >= OTHERS_MIN).then_some(verdict)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(began_ms: u64, ended_ms: u64) -> CompletedCall {
        let [began, ended] = [began_ms, ended_ms].map(Duration::from_millis);
        CompletedCall { bytes: 1000, began, ended, end: End::Answered }
    }

    /// Records `calls`, each given as host, start and end in tenths of a second. Returns whether the last
    /// call shows its host to be slow.
    fn is_slow(calls: &[(&str, u64, u64)]) -> bool {
        let mut laggards = SlowHostDetector::default();
        let verdicts = calls
            .iter()
            .map(|&(host, began, ended)| laggards.record(&host.into(), call(100 * began, 100 * ended)));
        verdicts.collect::<Vec<_>>().pop().unwrap()
    }

    /// Simulates writing files one after another. Calls to two hosts take 5 ms for `others_bytes`, and calls
    /// to a third host cycle through `took_ms`. Returns the index of the file after which the third host is
    /// detected as slow.
    fn slow_after(took_ms: &[u64], others_bytes: u32) -> Option<usize> {
        let mut laggards = SlowHostDetector::default();
        let mut now = 0;
        took_ms.iter().cycle().take(10_000).position(|took| {
            for host in ["a", "b"] {
                assert!(
                    !laggards
                        .record(&host.into(), CompletedCall { bytes: others_bytes, ..call(now, now + 5) })
                );
            }
            now += took;
            laggards.record(&"c".into(), call(now - took, now))
        })
    }

    #[test]
    fn one_timeout_marks_host_slow_unless_others_are_slow_too() {
        for (others_take, expected) in [(4000, true), (6000, false)] {
            let mut laggards = SlowHostDetector::default();
            for host in ["a", "b"] {
                laggards.record(&host.into(), call(0, others_take));
            }
            let is_slow =
                laggards.record(&"c".into(), CompletedCall { end: End::TimedOut, ..call(0, 10_000) });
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
        let mut laggards = SlowHostDetector::default();
        let is_found = (0..64).any(|number| {
            let began = 100 * number;
            let took = if number % 8 == 0 { 500 } else { 5 };
            for host in ["a", "b"] {
                laggards.record(&host.into(), call(began, began + took));
            }
            laggards.record(&"c".into(), call(began, began + 600))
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
}
