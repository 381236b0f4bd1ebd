//! Detects that a janitor repairs far more slowly than the others, for example because of a slow link
//! (JA-19).
//!
//! Such a janitor contributes little, and its reads saturate the link that the shards on its host need.
//! Comparing bytes alone is not enough, because one janitor may be working on small files while others work
//! on large ones. A janitor therefore counts as slow only if its spans also take a long time.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::Time;

/// Minimum length of a window in which the janitors' repair speeds are compared (a lap). This is much longer
/// than the heartbeat interval, by which the other janitors' counters are out of date.
const LAP_MIN: Duration = Duration::from_secs(10);
/// A measurement window (lap) lasts until the median janitor has moved this many times the bytes that one
/// janitor has in flight, because blocks are only counted once they are complete.
const FLIGHTS_MIN: u64 = 3;
/// A janitor is far behind if the median janitor moves this many times as many bytes, and its own repairs
/// take long per span.
const BEHIND_FACTOR: u64 = 4;
/// A janitor's repairs count as slow if they take longer than this per span on average.
const SLOW_SPAN: Duration = Duration::from_secs(3);

/// Progress counters of all janitors at one instant.
#[derive(Debug, Clone, Default)]
pub struct Standings {
    pub at: Time,
    pub own_spans: u64,
    pub own_bytes: u64,
    /// Bytes moved by each other janitor that has a share, keyed by boot id.
    pub others_bytes: BTreeMap<u64, u64>,
    /// How long all spans that still need repair have been in this janitor's share.
    pub others_idle_for: Duration,
}

/// The amount of work that a janitor has in flight at once.
#[derive(Debug, Clone, Copy)]
pub struct InFlightLimits {
    pub spans: u32,
    pub block_bytes_max: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lap {
    GoesOn,
    KeptUp,
    FarBehind,
}

impl Standings {
    /// Evaluates this janitor's progress since `start`. The janitor must have had work, and must not have
    /// been throttled, for that whole period.
    pub fn since(&self, start: &Standings, flight: InFlightLimits) -> Lap {
        let moved = |(boot, bytes): (&u64, &u64)| bytes.checked_sub(*start.others_bytes.get(boot)?);
        let mut others = self.others_bytes.iter().filter_map(moved).collect::<Vec<_>>();
        others.sort_unstable();
        let Some(&usual) = others.get(others.len().saturating_sub(1) / 2) else { return Lap::KeptUp };
        let took = self.at.since(start.at);
        let others_moved_enough = usual >= FLIGHTS_MIN * u64::from(flight.spans) * flight.block_bytes_max;
        // In a small repair, the others finish before they have moved that much. This janitor's share may be
        // larger by chance, so it gets as much time again as they needed.
        let others_finished_long_ago = self.others_idle_for >= LAP_MIN.max(took / 2);
        if took < LAP_MIN || !(others_moved_enough || others_finished_long_ago) {
            return Lap::GoesOn;
        }
        let own_bytes = self.own_bytes.saturating_sub(start.own_bytes);
        let own_spans = self.own_spans.saturating_sub(start.own_spans);
        let are_spans_slow = took.div_duration_f64(SLOW_SPAN) * f64::from(flight.spans) > own_spans as f64;
        if are_spans_slow && own_bytes.saturating_mul(BEHIND_FACTOR) < usual {
            Lap::FarBehind
        } else {
            Lap::KeptUp
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn janitor_is_a_straggler_only_if_it_moves_few_bytes_and_its_spans_are_slow() {
        let standings = |seconds: u64, own_spans, own_bytes, others: &[u64]| Standings {
            at: Time(seconds * 1_000_000_000),
            own_spans,
            own_bytes,
            others_bytes: (0..).zip(others.iter().copied()).collect(),
            others_idle_for: Duration::ZERO,
        };
        let idle = |seconds, now| Standings { others_idle_for: Duration::from_secs(seconds), ..now };
        let start = standings(0, 0, 0, &[0; 3]);
        for (what, now, expected) in [
            ("a tenth of their rate", standings(20, 3, 30, &[300, 280, 310]), Lap::FarBehind),
            ("nothing at all", standings(20, 0, 0, &[300, 280, 310]), Lap::FarBehind),
            ("half of their rate", standings(20, 15, 150, &[300, 280, 310]), Lap::KeptUp),
            ("many small files", standings(20, 900, 30, &[300, 280, 310]), Lap::KeptUp),
            ("only one other is quick", standings(20, 3, 30, &[30, 30, 9000]), Lap::GoesOn),
            ("its first blocks are on their way", standings(20, 0, 0, &[80; 3]), Lap::GoesOn),
            ("too early to say", standings(5, 0, 0, &[900; 3]), Lap::GoesOn),
            ("the others finished long ago", idle(15, standings(30, 0, 0, &[40; 3])), Lap::FarBehind),
            ("the others have just finished", idle(12, standings(30, 0, 0, &[40; 3])), Lap::GoesOn),
            ("its share is larger", idle(15, standings(30, 4, 40, &[40; 3])), Lap::KeptUp),
            ("the others had no work", idle(30, standings(30, 0, 0, &[0; 3])), Lap::KeptUp),
            ("alone", standings(20, 0, 0, &[]), Lap::KeptUp),
        ] {
            assert_eq!(
                now.since(&start, InFlightLimits { spans: 8, block_bytes_max: 10 }),
                expected,
                "{what}"
            );
        }
    }
}
