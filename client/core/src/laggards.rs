//! Finds a slow host by the calls that write short blocks (CL-22).
//!
//! Such blocks disappear into buffers, so only the ends of their calls can be compared. Times are counted from any one instant that the
//! driver chooses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A quicker call is never far behind.
const LATE_AFTER: Duration = Duration::from_secs(1);
/// A call is far behind if it takes this many times as long as most calls to other hosts that have begun with it or later.
const BEHIND_FACTOR: u32 = 4;
/// A call that times out is far behind if they have taken less than half of its time, since it would have taken longer still.
const TIMED_OUT_FACTOR: u32 = 2;
/// The calls of one span begin within this time.
const TOGETHER: Duration = Duration::from_millis(200);
/// Fewer hosts do not show what is usual.
const OTHERS_MIN: usize = 2;
/// A host is slow if it falls behind again within this time. Once may be a stall.
const SUSPECT_FOR: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Answered,
    TimedOut,
}

#[derive(Debug, Clone, Copy)]
struct Call {
    began: Duration,
    took: Duration,
}

#[derive(Debug, Default)]
pub struct Laggards {
    /// The last call to each host, by its address.
    calls: BTreeMap<Arc<str>, Call>,
    /// The last host that fell behind, and when its first such call ended.
    suspect: Option<(Arc<str>, Duration)>,
}

impl Laggards {
    /// Records a call. Returns whether it shows that its host is slow.
    pub fn ended(&mut self, host: &Arc<str>, end: End, began: Duration, now: Duration) -> bool {
        let call = Call { began, took: now.saturating_sub(began) };
        self.calls.insert(Arc::clone(host), call);
        if end == End::TimedOut {
            return self.is_far_behind(host, call, TIMED_OUT_FACTOR);
        }
        if !self.is_far_behind(host, call, BEHIND_FACTOR) {
            return false;
        }
        match &self.suspect {
            // Calls that were under way together count once.
            Some((suspect, since)) if suspect == host && now < *since + SUSPECT_FOR => began >= *since,
            _ => {
                self.suspect = Some((Arc::clone(host), now));
                false
            }
        }
    }

    fn is_far_behind(&self, host: &Arc<str>, call: Call, factor: u32) -> bool {
        if call.took < LATE_AFTER {
            return false;
        }
        let others = self.calls.iter().filter(|(other, _)| *other != host).map(|(_, other)| other);
        let others = others.filter(|other| other.began + TOGETHER >= call.began);
        let (quick, slow): (Vec<&Call>, Vec<&Call>) =
            others.partition(|other| other.took * factor <= call.took);
        quick.len() >= OTHERS_MIN && quick.len() > slow.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each call has a host, a beginning and an end in tenths of a second. Returns the verdict on the last one.
    fn is_slow(calls: &[(&str, u64, u64)]) -> bool {
        let mut laggards = Laggards::default();
        let time = |tenths: u64| Duration::from_millis(100 * tenths);
        let verdicts = calls
            .iter()
            .map(|&(host, began, now)| laggards.ended(&host.into(), End::Answered, time(began), time(now)));
        Vec::from_iter(verdicts).pop().unwrap()
    }

    #[test]
    fn one_timeout_is_enough_unless_the_others_take_long_too() {
        for (others_take, expected) in [(4, true), (6, false)] {
            let mut laggards = Laggards::default();
            for host in ["a", "b"] {
                laggards.ended(&host.into(), End::Answered, Duration::ZERO, Duration::from_secs(others_take));
            }
            let is_slow = laggards.ended(&"c".into(), End::TimedOut, Duration::ZERO, Duration::from_secs(10));
            assert_eq!(is_slow, expected, "{others_take} s");
        }
    }

    #[test]
    fn only_a_host_that_falls_behind_twice_is_slow() {
        let once = [("a", 0, 2), ("b", 0, 3), ("c", 0, 30)];
        assert!(!is_slow(&once));
        for (what, then, expected) in [
            ("again", &[("a", 30, 32), ("b", 30, 33), ("c", 30, 60)][..], true),
            ("in the same stall", &[("a", 5, 7), ("b", 5, 8), ("c", 5, 31)], false),
            ("another host", &[("a", 30, 32), ("c", 30, 33), ("b", 30, 60)], false),
            ("all links are full", &[("a", 30, 50), ("b", 30, 55), ("c", 30, 60)], false),
            ("the others were quick earlier", &[("c", 30, 60)], false),
            ("only one other is quick", &[("a", 30, 32), ("b", 30, 55), ("c", 30, 60)], false),
            ("not worth it", &[("a", 30, 31), ("b", 30, 31), ("c", 30, 39)], false),
            ("much later", &[("a", 9000, 9002), ("b", 9000, 9003), ("c", 9000, 9030)], false),
        ] {
            assert_eq!(is_slow(&[&once[..], then].concat()), expected, "{what}");
        }
    }
}
