//! Finds a slow host by the calls that write short blocks (CL-22).
//!
//! Such blocks disappear into buffers, so only the ends of their calls can be compared. A host is slow once its late calls have taken
//! [`SLOW_AFTER`] longer than its punctual ones. Times are counted from any one instant that the driver chooses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A quicker call is never late, so a seek or the way to another site does not count.
const LATE_AFTER: Duration = Duration::from_millis(50);
/// A call is late if it takes this many times as long as most calls to other hosts that have begun with it or later.
const LATE_FACTOR: f64 = 4.0;
/// A call that times out is late if they have taken less than half of its time, since it would have taken longer still.
const TIMED_OUT_FACTOR: f64 = 2.0;
/// The calls of one span begin within this time.
const TOGETHER: Duration = Duration::from_millis(200);
/// Fewer hosts do not show what is usual.
const OTHERS_MIN: usize = 2;
/// A host is slow once it has lost this much time.
const SLOW_AFTER: Duration = Duration::from_secs(2);
/// No call counts for more, because one long call may be a stall.
const COUNTED_MAX: Duration = Duration::from_secs(1);
/// A host that gets no calls is forgotten after this time.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Answered,
    TimedOut,
}

/// A call that has ended.
#[derive(Debug, Clone, Copy)]
pub struct Call {
    pub bytes: u32,
    pub began: Duration,
    pub ended: Duration,
    pub end: End,
}

impl Call {
    fn took(self) -> Duration {
        self.ended.saturating_sub(self.began)
    }

    /// The most that it would have taken with this many bytes.
    fn seconds_for(self, bytes: u32) -> f64 {
        let times = f64::from(bytes) / f64::from(self.bytes.max(1));
        self.took().as_secs_f64() * times.max(1.0)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Punctual,
    Late,
}

#[derive(Debug)]
struct Host {
    last: Call,
    /// The time of its late calls, less that of its punctual ones.
    lost: Duration,
    /// The ends of its last late and its last punctual call.
    late_until: Duration,
    punctual_until: Duration,
}

/// The time of a call after `until`, which moves to its end. So calls that were under way together count once.
fn count(call: Call, until: &mut Duration) -> Duration {
    let began = std::mem::replace(until, call.ended).max(call.began);
    call.ended.saturating_sub(began).min(COUNTED_MAX)
}

/// The hosts of one storage class, by their addresses. Hard disks are always late beside flash.
#[derive(Debug, Default)]
pub struct Laggards {
    hosts: BTreeMap<Arc<str>, Host>,
}

impl Laggards {
    /// Records a call. Returns whether it shows that its host is slow.
    pub fn record(&mut self, address: &Arc<str>, call: Call) -> bool {
        self.hosts.retain(|_, host| call.ended < host.last.ended + REMEMBERED_FOR);
        let verdict = self.judge(address, call);
        let zero = Duration::ZERO;
        let new = Host { last: call, lost: zero, late_until: zero, punctual_until: zero };
        let host = self.hosts.entry(Arc::clone(address)).or_insert(new);
        host.last = call;
        match verdict {
            Some(Verdict::Late) => host.lost += count(call, &mut host.late_until),
            Some(Verdict::Punctual) => {
                host.lost = host.lost.saturating_sub(count(call, &mut host.punctual_until));
            }
            None => {}
        }
        let is_slow =
            verdict == Some(Verdict::Late) && (host.lost >= SLOW_AFTER || call.end == End::TimedOut);
        if is_slow {
            // It will be found again sooner, but not by one short stall.
            host.lost = SLOW_AFTER / 2;
        }
        is_slow
    }

    /// `None`: too few other hosts have had such a call at that time.
    fn judge(&self, address: &Arc<str>, call: Call) -> Option<Verdict> {
        if call.took() < LATE_AFTER {
            return Some(Verdict::Punctual);
        }
        let factor = if call.end == End::TimedOut { TIMED_OUT_FACTOR } else { LATE_FACTOR };
        let others = self.hosts.iter().filter(|(other, _)| *other != address).map(|(_, other)| other.last);
        let others = others.filter(|other| other.began + TOGETHER >= call.began);
        let (quick, slow): (Vec<Call>, Vec<Call>) =
            others.partition(|other| other.seconds_for(call.bytes) * factor <= call.took().as_secs_f64());
        let is_late = quick.len() >= OTHERS_MIN && quick.len() > slow.len();
        let verdict = if is_late { Verdict::Late } else { Verdict::Punctual };
        (quick.len() + slow.len() >= OTHERS_MIN).then_some(verdict)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(began_ms: u64, ended_ms: u64) -> Call {
        let [began, ended] = [began_ms, ended_ms].map(Duration::from_millis);
        Call { bytes: 1000, began, ended, end: End::Answered }
    }

    /// Each call has a host, a beginning and an end in tenths of a second. Returns the verdict on the last one.
    fn is_slow(calls: &[(&str, u64, u64)]) -> bool {
        let mut laggards = Laggards::default();
        let verdicts = calls
            .iter()
            .map(|&(host, began, ended)| laggards.record(&host.into(), call(100 * began, 100 * ended)));
        verdicts.collect::<Vec<_>>().pop().unwrap()
    }

    /// Writes files one after the other. The calls to two hosts take 5 ms for `others_bytes`, and those to a third take `took_ms` in turn.
    /// Returns the file after which the third is slow.
    fn slow_after(took_ms: &[u64], others_bytes: u32) -> Option<usize> {
        let mut laggards = Laggards::default();
        let mut now = 0;
        took_ms.iter().cycle().take(10_000).position(|took| {
            for host in ["a", "b"] {
                assert!(!laggards.record(&host.into(), Call { bytes: others_bytes, ..call(now, now + 5) }));
            }
            now += took;
            laggards.record(&"c".into(), call(now - took, now))
        })
    }

    #[test]
    fn one_timeout_is_enough_unless_the_others_take_long_too() {
        for (others_take, expected) in [(4000, true), (6000, false)] {
            let mut laggards = Laggards::default();
            for host in ["a", "b"] {
                laggards.record(&host.into(), call(0, others_take));
            }
            let is_slow = laggards.record(&"c".into(), Call { end: End::TimedOut, ..call(0, 10_000) });
            assert_eq!(is_slow, expected, "{others_take} ms");
        }
    }

    #[test]
    fn one_long_call_makes_no_host_slow() {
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
    fn a_few_punctual_calls_among_many_late_ones_hide_nothing() {
        let mut laggards = Laggards::default();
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
    fn a_serial_writer_leaves_a_host_that_takes_most_of_its_time() {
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
