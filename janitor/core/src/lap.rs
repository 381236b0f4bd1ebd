//! Finds out that a janitor repairs far more slowly than the others, as behind a slow link (JA-19).
//!
//! Such a janitor adds little, and its reads fill the link that its host's shards need. Bytes alone do not
//! show it, since one janitor may be at small files while others are at large ones. So its spans must also
//! take long.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::Time;

/// A lap is much longer than a heartbeat, which is how old the others' counts are.
const LAP_MIN: Duration = Duration::from_secs(10);
/// Blocks count when they are complete, so a lap lasts until a usual janitor has moved this many times what
/// one has in flight.
const FLIGHTS_MIN: u64 = 3;
/// A janitor is far behind if a usual one moves this many times its bytes, …
const BEHIND_FACTOR: u64 = 4;
/// … and its spans take longer than this on average.
const SLOW_SPAN: Duration = Duration::from_secs(3);

/// What the janitors have done until one instant.
#[derive(Debug, Clone, Default)]
pub struct Standings {
    pub at: Time,
    pub own_spans: u64,
    pub own_bytes: u64,
    /// By the boots of the others that have a share.
    pub others_bytes: BTreeMap<u64, u64>,
}

/// What a janitor works on at the same time.
#[derive(Debug, Clone, Copy)]
pub struct Flight {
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
    /// Judges the time since `start`, in all of which the janitor has had work and was not held back.
    pub fn since(&self, start: &Standings, flight: Flight) -> Lap {
        let moved = |(boot, bytes): (&u64, &u64)| bytes.checked_sub(*start.others_bytes.get(boot)?);
        let mut others = self.others_bytes.iter().filter_map(moved).collect::<Vec<_>>();
        others.sort_unstable();
        let Some(&usual) = others.get(others.len().saturating_sub(1) / 2) else { return Lap::KeptUp };
        let took = self.at.since(start.at);
        if took < LAP_MIN || usual < FLIGHTS_MIN * u64::from(flight.spans) * flight.block_bytes_max {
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
    fn only_a_janitor_with_few_bytes_and_slow_spans_is_far_behind() {
        let standings = |seconds: u64, own_spans, own_bytes, others: &[u64]| Standings {
            at: Time(seconds * 1_000_000_000),
            own_spans,
            own_bytes,
            others_bytes: (0..).zip(others.iter().copied()).collect(),
        };
        let start = standings(0, 0, 0, &[0; 3]);
        for (what, now, expected) in [
            ("a tenth of their rate", standings(20, 3, 30, &[300, 280, 310]), Lap::FarBehind),
            ("nothing at all", standings(20, 0, 0, &[300, 280, 310]), Lap::FarBehind),
            ("half of their rate", standings(20, 15, 150, &[300, 280, 310]), Lap::KeptUp),
            ("many small files", standings(20, 900, 30, &[300, 280, 310]), Lap::KeptUp),
            ("only one other is quick", standings(20, 3, 30, &[30, 30, 9000]), Lap::GoesOn),
            ("its first blocks are on their way", standings(20, 0, 0, &[80; 3]), Lap::GoesOn),
            ("too early to say", standings(5, 0, 0, &[900; 3]), Lap::GoesOn),
            ("alone", standings(20, 0, 0, &[]), Lap::KeptUp),
        ] {
            assert_eq!(now.since(&start, Flight { spans: 8, block_bytes_max: 10 }), expected, "{what}");
        }
    }
}
