//! Tracks the latency of block services, to decide when to send a hedged request and which services to avoid
//! (CL-13).
//!
//! For each service and size class, the durations of the last [`SAMPLES`] fetches are kept, in microseconds.
//! A fetch is *late* if it takes longer than [`PERCENTILE`] percent of them. A service that is always much
//! slower than the others would never be late by its own history, so the latency of the other services counts
//! as well. Hedges are paid from a budget, so that a cluster that is slow as a whole does not get more
//! requests.
//!
//! Memory use is at most 4 MiB: [`SERVICES_MAX`] services with [`SIZES`] size classes of [`SAMPLES`] 4-byte
//! samples.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::BlockServiceId;

/// Maximum number of services that are tracked. Services that are first seen after the limit is reached are
/// ignored.
pub const SERVICES_MAX: usize = 4096;
/// Number of samples that are kept per service and size class.
const SAMPLES: usize = 64;
/// Minimum number of samples for a meaningful percentile.
const SAMPLES_MIN: usize = 8;
/// Percentage of fetches that count as on time.
const PERCENTILE: usize = 95;
/// Number of size classes. They grow by a factor of four: up to 64 KiB, up to 256 KiB, up to 1 MiB, and
/// larger.
const SIZES: usize = 4;
const SIZE_FIRST: u64 = 64 << 10;

/// Minimum time before a fetch is late. Shorter delays are scheduling noise rather than a slow disk.
const HEDGE_MIN: Duration = Duration::from_millis(2);
/// Time that is added to `HEDGE_MIN` for each MiB of a fetch.
const HEDGE_MIN_PER_MIB: Duration = Duration::from_millis(6);
/// Delay before a hedged request while there are no latency samples. The same time is added again for each
/// MiB of the fetch. The delay is generous because copying a file starts with many large concurrent fetches,
/// and hedging would only delay all of them.
const HEDGE_FIRST: Duration = Duration::from_millis(50);
/// A fetch counts as late once it takes this multiple of the other block services' latency, regardless of the
/// history of the service that it was sent to.
const OTHERS_TIMES: u32 = 2;

/// How long a service is avoided as a first choice after it first counts as slow.
const SLOW_MIN: Duration = Duration::from_millis(500);
/// Maximum time for which a slow service is avoided. The time doubles whenever the service is late again, and
/// an occasional read checks whether it has recovered.
const SLOW_MAX: Duration = Duration::from_secs(8);
/// Number of consecutive late fetches after which a service counts as slow. Any service can be late once.
const STRIKES: u32 = 2;

/// Limits on hedged requests. The budget grows by one hedge for every [`FETCHES_PER_HEDGE`] fetches, and can
/// accumulate up to [`HEDGES_SAVED`] hedges.
const FETCHES_PER_HEDGE: u32 = 10;
const HEDGES_SAVED: u32 = 64;

/// The most recent latency samples for one service and size class.
#[derive(Debug, Clone, Default)]
struct Samples {
    micros: Vec<u32>,
    next: usize,
    /// The latency in microseconds at the `PERCENTILE`th percentile of the samples, once there are enough.
    /// Recomputed every [`SAMPLES_MIN`] samples.
    percentile: Option<u32>,
}

impl Samples {
    /// Adds a sample. Returns whether the percentile was recomputed.
    fn add(&mut self, took: Duration) -> bool {
        let micros = u32::try_from(took.as_micros()).unwrap_or(u32::MAX);
        if self.micros.len() < SAMPLES {
            self.micros.push(micros);
        } else {
            self.micros[self.next % SAMPLES] = micros;
        }
        self.next += 1;
        if self.next.is_multiple_of(SAMPLES_MIN) {
            let mut sorted = self.micros.clone();
            let at = (sorted.len() * PERCENTILE / 100).min(sorted.len() - 1);
            self.percentile = Some(*sorted.select_nth_unstable(at).1);
            return true;
        }
        false
    }
}

#[derive(Debug, Clone, Default)]
struct ServiceLatency {
    by_size: [Samples; SIZES],
    strikes: u32,
    slow_for: Duration,
    /// Time, on the caller's clock, until which this slow block service is avoided.
    slow_until: Duration,
}

/// A client's latency statistics for block services. Times are measured from an arbitrary instant that the
/// driver chooses.
#[derive(Debug, Clone)]
pub struct Latencies {
    services: BTreeMap<u64, ServiceLatency>,
    /// For each size class, the median over all block services of their high-percentile latency, in
    /// microseconds.
    median: [Option<u32>; SIZES],
    /// The accumulated budget for hedged requests. Each answered fetch adds one unit.
    budget: u32,
}

impl Default for Latencies {
    fn default() -> Latencies {
        let budget = HEDGES_SAVED * FETCHES_PER_HEDGE;
        Latencies { services: BTreeMap::new(), median: [None; SIZES], budget }
    }
}

fn size_of(bytes: u32) -> usize {
    let mut size = 0;
    while size + 1 < SIZES && u64::from(bytes) > SIZE_FIRST << (2 * size) {
        size += 1;
    }
    size
}

/// Returns the minimum time before a fetch of `bytes` bytes can be late.
fn floor(bytes: u32) -> Duration {
    HEDGE_MIN + HEDGE_MIN_PER_MIB.mul_f64(f64::from(bytes) / f64::from(1 << 20))
}

impl Latencies {
    fn service(&mut self, service: BlockServiceId) -> Option<&mut ServiceLatency> {
        if self.services.len() >= SERVICES_MAX && !self.services.contains_key(&service.0) {
            return None;
        }
        Some(self.services.entry(service.0).or_default())
    }

    /// Records an answered fetch, and how long it took.
    pub fn answered(&mut self, service: BlockServiceId, bytes: u32, took: Duration) {
        let size = size_of(bytes);
        self.budget = (self.budget + 1).min(HEDGES_SAVED * FETCHES_PER_HEDGE);
        let others = self.others(bytes);
        let Some(service) = self.service(service) else { return };
        if others.is_none_or(|others| took <= others) {
            (service.strikes, service.slow_for, service.slow_until) = (0, Duration::ZERO, Duration::ZERO);
        }
        if service.by_size[size].add(took) {
            let known = self.services.values().filter_map(|service| service.by_size[size].percentile);
            let mut known: Vec<u32> = known.collect();
            let middle = known.len() / 2;
            self.median[size] = Some(*known.select_nth_unstable(middle).1);
        }
    }

    /// Records that a fetch was late and that the read completed without it. A late fetch that still finished
    /// first does not count against its block service, because then the reader or the network was busy.
    pub fn late(&mut self, service: BlockServiceId, now: Duration) {
        let Some(service) = self.service(service) else { return };
        service.strikes += 1;
        // Concurrent fetches tend to be late together, so extend the time for which the service is avoided
        // only once for all of them.
        if service.strikes >= STRIKES && now >= service.slow_until {
            service.slow_for = (service.slow_for * 2).clamp(SLOW_MIN, SLOW_MAX);
            service.slow_until = now + service.slow_for;
        }
    }

    /// Returns whether the service should currently be avoided as a first choice.
    pub fn is_slow(&self, service: BlockServiceId, now: Duration) -> bool {
        self.services.get(&service.0).is_some_and(|service| now < service.slow_until)
    }

    /// Returns the longest time that a fetch of `bytes` bytes should take, based on the median service.
    pub fn others(&self, bytes: u32) -> Option<Duration> {
        let percentile = self.median[size_of(bytes)]?;
        Some((Duration::from_micros(percentile.into()) * OTHERS_TIMES).max(floor(bytes)))
    }

    /// Returns how long a fetch may take before it is late, limited to `cap`.
    pub fn hedge_after(&self, service: BlockServiceId, bytes: u32, cap: Duration) -> Duration {
        let own = self.services.get(&service.0).and_then(|known| known.by_size[size_of(bytes)].percentile);
        let own = own.map(|micros| Duration::from_micros(micros.into()));
        let usual = match (own, self.others(bytes)) {
            (Some(own), Some(others)) => own.min(others),
            (own, others) => own.or(others).unwrap_or(HEDGE_FIRST * (1 + (bytes >> 20))),
        };
        usual.max(floor(bytes)).min(cap)
    }

    /// Deducts the cost of one hedged request from the budget. Returns false if the budget is too low.
    pub fn pay(&mut self) -> bool {
        let paid = self.budget >= FETCHES_PER_HEDGE;
        if paid {
            self.budget -= FETCHES_PER_HEDGE;
        }
        paid
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAP: Duration = Duration::from_secs(1);
    const CELL: u32 = 256 << 10;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Returns statistics for services 1 to 8, where service 1 takes `slow` and the others take `quick`.
    fn fleet(quick: Duration, slow: Duration) -> Latencies {
        let mut latencies = Latencies::default();
        for round in 0..800_u64 {
            let service = BlockServiceId(round % 8 + 1);
            latencies.answered(service, CELL, if service.0 == 1 { slow } else { quick });
        }
        latencies
    }

    #[test]
    fn hedge_delay_without_samples_uses_capped_default() {
        let latencies = Latencies::default();
        assert_eq!(latencies.hedge_after(BlockServiceId(1), 4096, CAP), HEDGE_FIRST);
        assert_eq!(latencies.hedge_after(BlockServiceId(1), 4096, ms(1)), ms(1));
        assert_eq!(latencies.hedge_after(BlockServiceId(1), 2 << 20, CAP), 3 * HEDGE_FIRST);
    }

    #[test]
    fn hedge_delay_follows_percentile_but_not_below_floor() {
        let mut latencies = fleet(ms(8), ms(8));
        assert_eq!(latencies.hedge_after(BlockServiceId(2), CELL, CAP), ms(8));
        for _ in 0..2 * SAMPLES {
            latencies.answered(BlockServiceId(2), CELL, Duration::from_micros(300));
        }
        assert_eq!(latencies.hedge_after(BlockServiceId(2), CELL, CAP), floor(CELL));
        // Other size classes are unaffected.
        assert_eq!(latencies.hedge_after(BlockServiceId(2), 4096, CAP), HEDGE_FIRST);
    }

    #[test]
    fn slow_service_is_compared_with_the_others() {
        let latencies = fleet(ms(4), ms(100));
        assert_eq!(latencies.hedge_after(BlockServiceId(1), CELL, CAP), ms(8));
    }

    #[test]
    fn repeatedly_late_service_is_avoided_with_backoff() {
        let mut latencies = fleet(ms(4), ms(4));
        let one = BlockServiceId(1);
        let now = ms(10_000);
        latencies.late(one, now);
        assert!(!latencies.is_slow(one, now));
        latencies.answered(one, CELL, ms(4));
        latencies.late(one, now);
        assert!(!latencies.is_slow(one, now), "in time in between");
        latencies.late(one, now);
        assert!(latencies.is_slow(one, now) && !latencies.is_slow(BlockServiceId(2), now));
        let mut at = now + SLOW_MIN;
        assert!(!latencies.is_slow(one, at));
        for _ in 0..20 {
            latencies.late(one, at);
            assert!(latencies.is_slow(one, at));
            at += SLOW_MAX;
            assert!(!latencies.is_slow(one, at), "never for longer");
        }
        latencies.answered(one, CELL, ms(3));
        latencies.late(one, at);
        assert!(!latencies.is_slow(one, at), "it was in time: all is forgiven");
    }

    #[test]
    fn one_stall_does_not_make_a_service_slow_for_long() {
        let mut latencies = fleet(ms(4), ms(4));
        let one = BlockServiceId(1);
        let now = ms(10_000);
        (0..20).for_each(|_| latencies.late(one, now));
        assert!(latencies.is_slow(one, now) && !latencies.is_slow(one, now + SLOW_MIN));
        latencies.answered(one, CELL, ms(4));
        assert!(!latencies.is_slow(one, now));
    }

    #[test]
    fn hedges_are_limited_to_a_fraction_of_fetches() {
        let mut latencies = Latencies::default();
        let mut hedges = 0;
        for _ in 0..10_000 {
            latencies.answered(BlockServiceId(1), CELL, ms(1));
            hedges += u32::from(latencies.pay());
        }
        assert!((1000..=1000 + HEDGES_SAVED).contains(&hedges), "{hedges}");
    }

    #[test]
    fn size_class_boundaries() {
        assert_eq!([1, 65_536, 65_537, 262_144, 1 << 20, u32::MAX].map(size_of), [0, 0, 1, 1, 2, 3]);
    }
}
