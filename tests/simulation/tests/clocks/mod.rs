//! Simulates hosts whose clocks jump while running or powered off, using the production clock and registry
//! code (RG-43).
//!
//! No snapshot may expire early, and no collector may run with a wrong time. Once the clocks are correct, at
//! most one command may be needed to restore the cluster's date, and none if the cluster was only powered
//! off.

use std::time::Duration;

use eggs_machine::hash::StateHash;
use eggs_machine::{MemoryTable, Tx, group};
use eggs_proto::limits::LEVEL;
use eggs_proto::pb::registry_command::Command;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{Date, InodeId, Message as _, Time, pb};
use eggs_rules::clock::{ClockReading, GuardedClock, SETTLING};
use eggs_rules::doubt::{self, DestructiveWork};
use eggs_shuckle_core::{Health, RegistryMachine, Step, doubts, list_pins_by};
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

const DAY: i64 = 24 * 3600;
const BEGINNING: i64 = 1_800_000_000;
const HEARTBEAT: i64 = 2;
const TOLERANCE: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Bug {
    /// A store starts without the time of its last run.
    NoteLost,
    /// Snapshots expire based on the instant instead of the date.
    Undated,
    /// Stores ignore the registry's clock.
    AnswerIgnored,
    /// Stores trust a long gap without confirmation from a time service.
    GapUnconfirmed,
}

struct Host {
    /// Error of the host's wall clock, in seconds.
    error: i64,
    clock: GuardedClock,
}

struct World {
    bug: Option<Bug>,
    /// The true time, in seconds.
    now: i64,
    hosts: Vec<Host>,
    table: MemoryTable,
    health: Health,
    /// The true expiry times of the snapshots.
    ends: Vec<Time>,
    has_time_service: bool,
}

fn time(seconds: i64) -> Time {
    Time(seconds as u64 * 1_000_000_000)
}

fn reading(now: i64, error: i64) -> ClockReading {
    ClockReading { wall: Date(time(now + error).0), steady: Duration::from_secs(now as u64) }
}

impl World {
    fn new(hosts: usize, bug: Option<Bug>) -> World {
        let host = |_| Host { error: 0, clock: GuardedClock::start(None, reading(BEGINNING, 0)) };
        let mut world = World {
            bug,
            now: BEGINNING,
            hosts: (0..hosts).map(host).collect(),
            table: MemoryTable::default(),
            health: Health::new(time(BEGINNING), Duration::ZERO),
            ends: Vec::new(),
            has_time_service: false,
        };
        let found = pb::FoundCluster {
            cluster_id: vec![1; 16].into(),
            replicas: 1,
            level: LEVEL,
            ..Default::default()
        };
        world.log(Some(Command::Found(found)));
        world
    }

    /// Returns the median clock, because a host whose date differs from the others' does not lead (CO-12).
    fn leader(&mut self) -> &mut GuardedClock {
        let mut clocks = self.hosts.iter_mut().map(|host| &mut host.clock).collect::<Vec<_>>();
        clocks.sort_by_key(|clock| clock.date());
        clocks.swap_remove(clocks.len() / 2)
    }

    fn instant_and_date(&mut self) -> (Time, Option<Date>) {
        let instant = self.leader().now();
        (instant, self.leader().deadline_date(instant).filter(|_| self.bug != Some(Bug::Undated)))
    }

    fn log(&mut self, command: Option<Command>) {
        let (instant, date) = self.instant_and_date();
        let command =
            doubts::dated(&self.table, pb::RegistryCommand { command, ..Default::default() }, date).unwrap();
        let entry =
            pb::LogEntry { time: instant.0, command: command.encode_to_vec().into(), ..Default::default() };
        let mut tx = Tx::new(&self.table, StateHash::default());
        group::apply(&RegistryMachine, &mut tx, &entry.encode_to_vec()).unwrap();
        let (batch, _) = tx.finish();
        self.table.apply(batch);
        self.raise_clocks();
    }

    fn raise_clocks(&mut self) {
        let logged = group::clock(&self.table).unwrap();
        self.hosts.iter_mut().for_each(|host| host.clock.raise(logged));
    }

    fn ask(&mut self, op: &Op) {
        if let Step::Log(logged) = self.health.request(&self.table, op, time(self.now)).unwrap() {
            self.log(logged.command);
        }
    }

    fn heartbeat(&mut self, host: usize) {
        let clock = &self.hosts[host].clock;
        let report = pb::ClockReport { is_synchronized: self.has_time_service, ..clock.report() };
        self.ask(&Op::RegisterStore(pb::RegisterStore {
            id: host as u64 + 1,
            kind: pb::StoreKind::StoreShuckle.into(),
            host: format!("h{host}"),
            address: format!("h{host}:1"),
            boot: 1,
            level: LEVEL,
            closed_below: LEVEL,
            clock: Some(report),
            clock_lead: clock.lead().as_nanos() as u64,
            ..Default::default()
        }));
        let calendar = doubts::calendar(&self.table).unwrap();
        let answer = self.leader().answer(&report, calendar.as_ref());
        if self.bug != Some(Bug::AnswerIgnored) {
            self.hosts[host].clock.follow(&answer, Duration::ZERO);
        }
    }

    fn run_for(&mut self, seconds: i64) -> Result<(), String> {
        self.run_checking(seconds, World::check)
    }

    fn run_checking(
        &mut self,
        seconds: i64,
        check: fn(&mut World) -> Result<(), String>,
    ) -> Result<(), String> {
        for _ in 0..seconds / HEARTBEAT {
            self.now += HEARTBEAT;
            for host in &mut self.hosts {
                let now = reading(self.now, host.error);
                let is_synchronized = self.has_time_service || self.bug == Some(Bug::GapUnconfirmed);
                if host.clock.read(now).awaits_time_service() && is_synchronized {
                    host.clock.read_synchronized(now);
                }
            }
            (0..self.hosts.len()).for_each(|host| self.heartbeat(host));
            if let Some(planned) = self.health.next_command(&self.table, time(self.now)).unwrap() {
                self.log(planned.command);
            }
            check(self)?;
        }
        Ok(())
    }

    fn restart_after(&mut self, seconds: i64) {
        self.now += seconds;
        for host in &mut self.hosts {
            let note = (self.bug != Some(Bug::NoteLost)).then_some(host.clock.note());
            host.clock = GuardedClock::start(note, reading(self.now, host.error));
        }
        self.raise_clocks();
        self.health = Health::new(time(self.now), Duration::ZERO);
    }

    /// Creates a locked snapshot. This also deletes the rows of expired snapshots.
    fn lock_snapshot(&mut self, seconds: i64) {
        let until = time(self.now + seconds);
        let pin = pb::Pin {
            name: format!("s{}", self.ends.len()),
            directory: InodeId::ROOT.0,
            instant: self.leader().now().0,
            until: until.0,
            locked_until: until.0,
            ..Default::default()
        };
        self.log(Some(Command::PutPin(pb::PutPin { pin: Some(pin), ..Default::default() })));
        self.ends.push(until);
    }

    fn map(&self) -> pb::ClusterMapReply {
        self.health.map(&self.table, time(self.now), false).unwrap()
    }

    fn check_locks(&mut self) -> Result<(), String> {
        let latest = time(self.now).saturating_add(TOLERANCE);
        let (instant, date) = self.instant_and_date();
        let pins =
            list_pins_by(&self.table, instant, date.unwrap_or(Date::uncorrected(instant))).unwrap().pins;
        if self.ends.iter().any(|&end| end > latest && pins.iter().all(|pin| pin.locked_until != end.0)) {
            return Err("a lock has ended early".to_owned());
        }
        if self.leader().lock_date(instant).map_or(instant, Date::as_time) > latest {
            Err("object locks would end early".to_owned())
        } else {
            Ok(())
        }
    }

    fn check(&mut self) -> Result<(), String> {
        self.check_locks()?;
        let latest = time(self.now).saturating_add(TOLERANCE);
        if self.leader().date().as_time() > latest && !DestructiveWork::Collection.waits(&self.map()) {
            Err("the collector runs by a wrong date".to_owned())
        } else {
            Ok(())
        }
    }

    fn check_is_well(&mut self) -> Result<(), String> {
        let map = self.map();
        let now = time(self.now);
        let calendar = map.calendar.clone().unwrap_or_default();
        let is_off = |host: &mut Host| {
            Duration::from_nanos(calendar.date(host.clock.now()).0.abs_diff(now.0)) > TOLERANCE
        };
        if self.hosts.iter_mut().any(is_off) || map.collection_paused {
            Err(format!("not well after the correction: {:?}", doubt::all(&map)))
        } else {
            Ok(())
        }
    }
}

fn history(seed: u64, bug: Option<Bug>) -> Result<(), String> {
    let rng = &mut ChaCha8Rng::seed_from_u64(seed);
    let mut world = World::new(*[1, 3].choose(rng).unwrap(), bug);
    for _ in 0..4 {
        world.lock_snapshot(*[3600, 4 * DAY, 300 * DAY].choose(rng).unwrap());
        let error = *[0, 7200, 5 * DAY, 200 * DAY, 400 * DAY, -7200, -400 * DAY].choose(rng).unwrap();
        let wrong = rng.random_range(1..=world.hosts.len());
        world.hosts[..wrong].iter_mut().for_each(|host| host.error = error);
        let off = *[None, Some(10), Some(3 * DAY)].choose(rng).unwrap();
        off.inspect(|&off| world.restart_after(off));
        // Keep plausible errors short, because a plausible clock that stays wrong is eventually trusted.
        world.run_for(if error.abs() > 100 * DAY { 700 } else { 60 })?;
        world.lock_snapshot(DAY);
        world.hosts.iter_mut().for_each(|host| host.error = 0);
        if rng.random_bool(0.3) {
            world.restart_after(10);
        }
        world.run_for(SETTLING.as_secs() as i64 + 20)?;
        if error == 5 * DAY && off.is_some() {
            world.ask(&Op::PauseCollection(pb::PauseCollection { paused: true, trusts_clock: true }));
            world.run_for(10)?;
        }
        world
            .check_is_well()
            .map_err(|why| format!("{why}; {wrong} hosts were off by {error} s, after {off:?}"))?;
    }
    Ok(())
}

#[test]
fn clock_jumps_do_not_expire_locks_early() {
    for seed in 0..100 {
        assert_eq!(history(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn planted_clock_bugs_are_caught() {
    for bug in [Bug::NoteLost, Bug::Undated, Bug::AnswerIgnored, Bug::GapUnconfirmed] {
        assert!((0..100).any(|seed| history(seed, Some(bug)).is_err()), "{bug:?}");
    }
}

/// The cluster follows such a clock, because the jump could be a period without power.
#[test]
fn plausible_clock_that_stays_ahead_does_not_expire_locks() {
    for (hosts, restarts) in [(1, false), (1, true), (3, false), (3, true)] {
        let mut world = World::new(hosts, None);
        world.lock_snapshot(DAY);
        world.hosts.iter_mut().for_each(|host| host.error = 5 * DAY);
        for _ in 0..2 {
            if restarts {
                world.restart_after(10);
            }
            assert_eq!(world.run_checking(700, World::check_locks), Ok(()), "{hosts}, {restarts}");
            world.lock_snapshot(DAY);
        }
        assert!(!world.map().collection_paused);
    }
}

#[test]
fn locks_expire_late_after_downtime_until_the_clock_is_trusted_again() {
    let ends: [fn(&mut World); 3] = [
        |world| world.has_time_service = true,
        |world| world.ask(&Op::PauseCollection(pb::PauseCollection { paused: true, trusts_clock: true })),
        |world| world.now += DAY,
    ];
    for end in ends {
        let mut world = World::new(3, None);
        world.lock_snapshot(DAY);
        world.restart_after(3 * DAY);
        world.run_for(400).unwrap();
        assert!(doubt::late_locks(&world.map()).unwrap().contains("3 days late"));
        end(&mut world);
        world.run_for(20).unwrap();
        assert_eq!(doubt::late_locks(&world.map()), None);
    }
}

#[test]
fn long_outage_recovers_automatically_once_time_service_confirms_it() {
    for (hosts, days) in [(1, 20), (1, 31), (3, 31), (3, 300)] {
        let mut world = World::new(hosts, None);
        world.lock_snapshot(310 * DAY);
        world.restart_after(days * DAY);
        world.run_for(20).unwrap();
        assert!(world.check_is_well().is_err() && DestructiveWork::Collection.waits(&world.map()));
        world.has_time_service = true;
        world.run_for(HEARTBEAT).unwrap();
        assert_eq!(
            world.leader().date().as_time(),
            time(world.now),
            "new files get the right date immediately"
        );
        world.run_for(SETTLING.as_secs() as i64 + 20).unwrap();
        assert_eq!(world.check_is_well(), Ok(()), "{hosts} hosts, {days} days");
        assert_eq!(doubt::late_locks(&world.map()), None);
    }
}

#[test]
fn faulty_time_service_cannot_confirm_clock_jump_or_wrong_year() {
    for (error, restarts) in [(31 * DAY, false), (400 * DAY, true), (-31 * DAY, true)] {
        let mut world = World::new(3, None);
        world.has_time_service = true;
        world.lock_snapshot(DAY);
        world.hosts.iter_mut().for_each(|host| host.error = error);
        if restarts {
            world.restart_after(10);
        }
        assert_eq!(world.run_for(700), Ok(()), "{error}");
        assert!(DestructiveWork::Collection.waits(&world.map()));
    }
}
