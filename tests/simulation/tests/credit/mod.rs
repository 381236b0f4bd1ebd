//! Simulates the quota keeper and its spenders with slow shards, lost replies, keeper changes and holders of
//! write delegations (QU-1 to QU-4).
//!
//! The directory tree is modelled as a single number. `shard/core` tests how much each operation adds to it.

use std::time::Duration;

use eggs_proto::pb::Amount;
use eggs_proto::{InodeId, Time, pb};
use eggs_shard_core::quota::{Charge, Purse, QuotaVerdict, Spender};
use eggs_shuckle_core::credit::QuotaKeeper;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

const MIB: u64 = 1 << 20;
const HOSTS: usize = 4;
const TICK: Duration = Duration::from_millis(10);
const TICKS: usize = 12_000;
const SEEDS: u64 = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    /// A new keeper counts immediately, without waiting for credit granted by its predecessor.
    ForgetsFormerCredit,
    /// A count does not wait for changes that slow shards have logged.
    MissesSlowShards,
}

fn quota() -> pb::Quota {
    pb::Quota { directory: 7, bytes: Some(2048 * MIB), ..Default::default() }
}

struct Write {
    charge: Charge,
    purse: Purse,
    asked_at: Time,
    /// Peak usage of the tree since `asked_at`.
    peak: u64,
    /// The requested credit, the reply, and the reply's arrival time.
    answer: Option<(Vec<pb::WantedCredit>, pb::Credits, Time)>,
}

#[derive(Default)]
struct Writer {
    write: Option<Write>,
    /// The lease of the writer's write delegation, or 0 if it has none.
    lease: u64,
    renewed_at: Time,
    /// Whether the writer has sent a batch since it was told to stop.
    has_stopped: bool,
}

struct World {
    rng: ChaCha8Rng,
    bug: Option<Bug>,
    now: Time,
    keeper: QuotaKeeper,
    spenders: [Spender; HOSTS],
    used: u64,
    /// Logged changes, each with its instant, the time at which it is applied, and its size in bytes.
    logged: Vec<(Time, Time, u64)>,
    /// The start time of each count, and its result so far.
    counts: Vec<(Time, Option<u64>)>,
    refused: u32,
    queued: u32,
}

impl World {
    fn within(&mut self, ms: u64) -> Time {
        self.now.saturating_add(Duration::from_millis(self.rng.random_range(0..=ms)))
    }

    /// Advances time by one tick, applies the changes that are due, and completes counts.
    fn advance(&mut self) {
        self.now = self.now.saturating_add(TICK);
        let now = self.now;
        self.used += self.logged.iter().filter(|change| change.1 <= now).map(|change| change.2).sum::<u64>();
        self.logged.retain(|change| change.1 > now);
        for (began, mut found) in std::mem::take(&mut self.counts) {
            let is_whole = self.logged.iter().all(|change| change.0 > began);
            if is_whole || self.bug == Some(Bug::MissesSlowShards) {
                found = found.or(Some(self.used));
            }
            match found.filter(|_| self.rng.random_bool(0.3)) {
                Some(bytes) => {
                    let found = self.rng.random_bool(0.95).then_some((quota(), Amount { bytes, entries: 0 }));
                    self.keeper.end_count(InodeId(quota().directory), began, found);
                }
                None => self.counts.push((began, found)),
            }
        }
    }

    /// Requests credit from the keeper. A lost reply is returned as an empty one.
    fn ask(&mut self, wanted: &[pb::WantedCredit], since: Time) -> pb::Credits {
        let op = pb::TakeCredit { since: since.0, wanted: wanted.to_vec(), ..Default::default() };
        let answer = self.keeper.ask(&op, self.now, self.now);
        if self.keeper.begin_count(&op, self.now).is_some() {
            self.counts.push((self.now, None));
        }
        answer.filter(|_| self.rng.random_bool(0.95)).unwrap_or_default()
    }

    fn next_charge(&mut self, host: usize, writer: &mut Writer, may_hold: bool) -> Charge {
        if writer.has_stopped {
            self.spenders[host].forget(writer.lease);
            self.keeper.end_lease(writer.lease, self.now);
            *writer = Writer::default();
        }
        if may_hold && writer.lease == 0 {
            return Charge {
                lease: self.rng.random_range(1..u64::MAX),
                holds_under: vec![quota()],
                ..Charge::default()
            };
        }
        writer.has_stopped = self.spenders[host].is_ending(writer.lease);
        let most = if writer.lease != 0 || self.rng.random_bool(0.5) { MIB } else { 300 * MIB };
        let amount = Amount { bytes: self.rng.random_range(1..=most), entries: 0 };
        Charge {
            growth: vec![(quota(), amount)],
            lease: writer.lease,
            is_held: writer.lease != 0,
            ..Charge::default()
        }
    }

    fn renew(&mut self, host: usize, writer: &mut Writer) {
        if writer.lease == 0 || self.now.since(writer.renewed_at) < Duration::from_millis(1500) {
            return;
        }
        writer.renewed_at = self.now;
        let wanted = self.spenders[host].renewing(writer.lease, self.now);
        if !wanted.is_empty() {
            let answer = self.ask(&wanted, Time::ZERO);
            self.spenders[host].extended(writer.lease, &wanted, &answer, self.now);
        }
    }

    fn step(&mut self, host: usize, writer: &mut Writer, may_hold: bool) -> Result<(), &'static str> {
        self.renew(host, writer);
        let mut write = match writer.write.take() {
            Some(write) => write,
            None if self.rng.random_bool(0.9) => return Ok(()),
            None => {
                let charge = self.next_charge(host, writer, may_hold);
                Write { charge, purse: Purse::default(), asked_at: self.now, peak: 0, answer: None }
            }
        };
        write.peak = write.peak.max(self.used);
        if let Some((wanted, answer, _)) = write.answer.take_if(|answer| answer.2 <= self.now) {
            self.spenders[host].answered(&wanted, &answer, &mut write.purse, self.now);
        }
        if write.answer.is_none() {
            match self.spenders[host].spend(std::slice::from_ref(&write.charge), &write.purse, self.now) {
                Ok(verdicts) => return self.end(writer, &write, verdicts == [QuotaVerdict::Admitted]),
                Err(wanted) => {
                    let answer = self.ask(&wanted, write.asked_at);
                    write.answer = Some((wanted, answer, self.within(600)));
                }
            }
        }
        writer.write = Some(write);
        Ok(())
    }

    fn end(&mut self, writer: &mut Writer, write: &Write, is_admitted: bool) -> Result<(), &'static str> {
        let Some(&(_, Amount { bytes, .. })) = write.charge.growth.first() else {
            writer.lease = if is_admitted { write.charge.lease } else { 0 };
            writer.renewed_at = self.now;
            return Ok(());
        };
        if is_admitted {
            let delay_ms = if self.rng.random_bool(0.1) { 3000 } else { 50 };
            let applied_at = self.within(delay_ms);
            self.logged.push((self.now, applied_at, bytes));
            self.queued += u32::from(write.charge.lease != 0);
            return Ok(());
        }
        self.refused += 1;
        match write.charge.lease {
            0 if write.peak + bytes > quota().ceiling().bytes => Ok(()),
            0 => Err("QU-2: a write was refused that always had room"),
            _ => Err("QU-4: a confirmed change was refused"),
        }
    }
}

/// Runs one seed. Even seeds have holders of write delegations, and odd seeds have keeper changes. The two
/// are not combined, because a delegation that is older than its keeper may exceed the ceiling.
fn run(seed: u64, bug: Option<Bug>) -> Result<World, &'static str> {
    let now = Time(1 << 60);
    let mut world = World {
        rng: ChaCha8Rng::seed_from_u64(seed),
        bug,
        now,
        keeper: QuotaKeeper::new(now),
        spenders: Default::default(),
        used: 0,
        logged: Vec::new(),
        counts: Vec::new(),
        refused: 0,
        queued: 0,
    };
    let has_holders = seed.is_multiple_of(2);
    let mut writers = (0..8 << (seed % 3)).map(|_| Writer::default()).collect::<Vec<_>>();
    for _ in 0..TICKS {
        world.advance();
        if world.used > quota().ceiling().bytes {
            return Err("QU-1: the tree has more than its ceiling");
        }
        for (index, writer) in writers.iter_mut().enumerate() {
            world.step(index % HOSTS, writer, has_holders && index % 4 == 0)?;
        }
        if world.rng.random_bool(0.002) {
            world.used = world.rng.random_range(0..=world.used) / 2;
        }
        if !has_holders && world.rng.random_bool(0.003) {
            let leads_since = if bug == Some(Bug::ForgetsFormerCredit) { Time::ZERO } else { world.now };
            world.keeper = QuotaKeeper::new(leads_since);
        }
    }
    Ok(world)
}

#[test]
fn usage_stays_under_ceiling_with_any_number_of_writers() {
    let mut refused = 0;
    let mut queued = 0;
    for seed in 0..SEEDS {
        let world = run(seed, None).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        refused += world.refused;
        queued += world.queued;
    }
    assert!(refused > 0 && queued > 0, "{refused} refused, {queued} from queues");
}

#[test]
fn planted_quota_credit_bugs_are_caught() {
    for bug in [Bug::ForgetsFormerCredit, Bug::MissesSlowShards] {
        let is_caught = |seed| run(seed, Some(bug)).is_err_and(|violation| violation.starts_with("QU-1"));
        assert!((0..10 * SEEDS).any(is_caught), "{bug:?}");
    }
}
