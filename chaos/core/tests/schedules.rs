//! Random schedules of three clients over a backing in memory, checked for CH-2 to CH-4. CH-1 is checked with
//! real mounts.
//!
//! The checker knows every version of every name and file, and nothing of the core. `EGGS_TEST_ROUNDS` asks
//! for more seeds.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::time::{Duration, SystemTime};

use eggs_chaos_core::{
    Attributes, Call, ClientId, Entry, FileId, Knobs, Listing, NameChange, Op, Overwritten, Preset, Settings,
    World,
};

const STEPS: usize = 600;
const NAMES: u64 = 4;
const FILES: u64 = 3;
const SIZE_MAX: u64 = 64;
/// A memory limit that fits about twenty changes.
const SMALL_MEMORY: usize = 10_000;

/// A bug that the test plants in the shell, to show that the checker detects it.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Bug {
    LosesFormerBytes,
    NamesAnotherAuthor,
    DelaysTooLong,
    DropsReasons,
    TakesMoreMemory,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Name(OsString),
    File(FileId),
}

#[derive(Debug, Clone, PartialEq)]
enum Value {
    Name(Option<Entry>),
    Bytes(Vec<u8>),
}

struct ScheduleRun {
    world: World,
    bug: Option<Bug>,
    rng_state: u64,
    now: Duration,
    /// The prefix of all generated names.
    prefix: &'static str,
    /// The maximum time until every client sees a change.
    bound: Duration,
    memory: usize,
    /// All values of each subject, with the time from which each was current.
    versions: BTreeMap<Subject, Vec<(Duration, Value)>>,
    /// The oldest version that a client may still see.
    floors: BTreeMap<(ClientId, Subject), usize>,
    /// For each answer, whether it was stale.
    stale: Vec<bool>,
}

fn attributes(mode: u32, size: usize) -> Attributes {
    let (accessed, modified, changed) = [SystemTime::UNIX_EPOCH; 3].into();
    Attributes {
        mode,
        links: 1,
        uid: 0,
        gid: 0,
        device: 0,
        size: size as u64,
        blocks: 0,
        accessed,
        modified,
        changed,
    }
}

fn regular(size: usize) -> Attributes {
    attributes(0o100_644, size)
}

/// Runs a random schedule. Returns whether each answer was stale, or the invariant that was violated.
fn play(seed: u64, bug: Option<Bug>, prefix: &'static str) -> Result<Vec<bool>, String> {
    let memory = if seed.is_multiple_of(3) { SMALL_MEMORY } else { usize::MAX / 2 };
    let world = World::new(if bug == Some(Bug::TakesMoreMemory) { 2 * memory } else { memory }, None);
    let versions = BTreeMap::new();
    let floors = BTreeMap::new();
    let now = Duration::ZERO;
    let mut run = ScheduleRun {
        world,
        bug,
        rng_state: seed,
        now,
        prefix,
        bound: now,
        memory,
        versions,
        floors,
        stale: Vec::new(),
    };
    let preset = [Preset::Classic, Preset::Nfs, Preset::NfsNocto][run.below(3) as usize];
    let [ttl, write, rename] = [(); 3].map(|()| Duration::from_millis(run.below(4) * 100));
    run.bound = ttl + write.max(rename);
    let write = if bug == Some(Bug::DelaysTooLong) { 3 * write } else { write };
    let typed = Settings {
        meta_ttl: Some(ttl),
        write_delay: Some(write),
        rename_delay: Some(rename),
        ..Settings::default()
    };
    let knobs = Knobs { draws: seed.is_multiple_of(2), ..Knobs::of(preset, seed).with(&typed) };
    for client in ["a", "b", "c"] {
        run.world.join(client, knobs.clone());
    }
    (0..STEPS)
        .try_for_each(|step| run.step().map_err(|broken| format!("{broken} (seed {seed}, step {step})")))?;
    Ok(run.stale)
}

impl ScheduleRun {
    fn below(&mut self, limit: u64) -> u64 {
        self.rng_state =
            self.rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.rng_state >> 33) % limit
    }

    fn name(&self, number: u64) -> OsString {
        format!("{}{number}", self.prefix).into()
    }

    fn versions(&mut self, subject: &Subject) -> &mut Vec<(Duration, Value)> {
        let first =
            if matches!(subject, Subject::Name(_)) { Value::Name(None) } else { Value::Bytes(Vec::new()) };
        self.versions.entry(subject.clone()).or_insert_with(|| vec![(Duration::ZERO, first)])
    }

    fn entry(&mut self, name: &OsString) -> Option<Entry> {
        let Some((_, Value::Name(entry))) = self.versions(&Subject::Name(name.clone())).last() else {
            unreachable!()
        };
        *entry
    }

    fn bytes(&mut self, file: FileId) -> Vec<u8> {
        let Some((_, Value::Bytes(bytes))) = self.versions(&Subject::File(file)).last() else {
            unreachable!()
        };
        bytes.clone()
    }

    fn step(&mut self) -> Result<(), String> {
        let pause = self.below(20);
        self.now += Duration::from_millis(pause);
        self.world.expire(self.now);
        let client = ClientId(self.below(3) as u16);
        let file = FileId(2 + self.below(FILES));
        let number = self.below(NAMES);
        let name = self.name(number);
        let truth = self.bytes(file);
        let paths = [Path::new("")];
        let now = self.now;
        let call = |op, file| Call { client, op, file, paths: &paths, now };
        match self.below(10) {
            0 => self.rename(&call(Op::Rename, FileId::ROOT), name),
            1 => self.change(&call(Op::Write, file)),
            2 => self.change(&call(Op::Truncate, file)),
            3 => self.world.opened(&call(Op::Open, file), &regular(truth.len())),
            4 => self.world.closed(&call(Op::Close, file), |_| true),
            5 => {
                let truth = self.entry(&name);
                let seen = self.world.lookup(&call(Op::Lookup, FileId::ROOT), &name, truth);
                self.check(client, Subject::Name(name), |value| *value == Value::Name(seen))?;
                return self.check_reason(seen != truth);
            }
            6 => return self.list(&call(Op::List, FileId::ROOT)),
            7 => {
                let size = self.world.stat(&call(Op::Stat, file), regular(truth.len())).size as usize;
                self.check(
                    client,
                    Subject::File(file),
                    |value| matches!(value, Value::Bytes(bytes) if bytes.len() == size),
                )?;
                return self.check_reason(size != truth.len());
            }
            _ => {
                let offset = self.below(SIZE_MAX / 2) as usize;
                let size = self.below(SIZE_MAX) as usize;
                let part = |bytes: &[u8]| bytes.iter().copied().skip(offset).take(size).collect::<Vec<u8>>();
                let seen = self.world.read(
                    &call(Op::Read, file),
                    &regular(truth.len()),
                    offset as u64,
                    size,
                    part(&truth),
                );
                self.check(
                    client,
                    Subject::File(file),
                    |value| matches!(value, Value::Bytes(bytes) if part(bytes) == seen),
                )?;
                return self.check_reason(seen != part(&truth));
            }
        }
        self.world.reasons();
        if self.world.former_bytes() > self.memory {
            Err("CH-4: too many former bytes".to_owned())
        } else {
            Ok(())
        }
    }

    fn list(&mut self, call: &Call<'_>) -> Result<(), String> {
        let names: Vec<OsString> = (0..NAMES).map(|number| self.name(number)).collect();
        let truth: Listing =
            names.iter().filter_map(|name| Some((name.clone(), self.entry(name)?))).collect();
        let seen = self.world.list(call, truth.clone());
        for name in names {
            let seen = Value::Name(seen.get(&name).copied());
            self.check(call.client, Subject::Name(name), |value| *value == seen)?;
        }
        self.check_reason(seen != truth)
    }

    /// Makes, replaces or removes a name.
    fn rename(&mut self, call: &Call<'_>, name: OsString) {
        let present =
            (self.below(3) > 0).then(|| Entry { file: FileId(100 + self.below(1000)), kind: 0o100_000 });
        let directory = (FileId::ROOT, attributes(0o040_755, 0));
        let change = NameChange { directory, name: &name, former: self.entry(&name), present };
        self.world.names_changed(call, &[change], &[]);
        self.made(call.client, Subject::Name(name), Value::Name(present));
    }

    fn change(&mut self, call: &Call<'_>) {
        let former = self.bytes(call.file);
        let offset = self.below(SIZE_MAX) as usize;
        let mut present = former.clone();
        let mut size = usize::MAX;
        if call.op == Op::Write {
            size = 1 + self.below(16) as usize;
            present.resize(present.len().max(offset + size), 0);
            present[offset..offset + size].fill(1 + self.below(255) as u8);
        } else {
            present.resize(offset, 0);
        }
        let kept = if self.bug == Some(Bug::LosesFormerBytes) { 0 } else { size };
        let overwritten = Overwritten {
            offset: offset as u64,
            bytes: former.iter().copied().skip(offset).take(kept).collect(),
        };
        let author = if self.bug == Some(Bug::NamesAnotherAuthor) { ClientId(0) } else { call.client };
        // Occasionally simulate that the overwritten bytes cannot be read.
        let overwritten = (self.below(50) > 0).then_some(overwritten);
        self.world.file_changed(&Call { client: author, ..*call }, regular(former.len()), overwritten);
        self.made(call.client, Subject::File(call.file), Value::Bytes(present));
    }

    fn made(&mut self, client: ClientId, subject: Subject, value: Value) {
        let now = self.now;
        self.versions(&subject).push((now, value));
        let latest = self.versions(&subject).len() - 1;
        self.floors.insert((client, subject), latest);
    }

    fn check(
        &mut self,
        client: ClientId,
        subject: Subject,
        is_seen: impl Fn(&Value) -> bool,
    ) -> Result<(), String> {
        let versions = self.versions(&subject).clone();
        let floor = self.floors.entry((client, subject)).or_default();
        let seen: Vec<usize> = (0..versions.len()).filter(|&index| is_seen(&versions[index].1)).collect();
        let latest = *seen.last().ok_or("CH-2: the answer was never true")?;
        if latest < *floor {
            return Err("CH-2: the answer is older than what the client has done or seen".to_owned());
        }
        let is_recent = |index: usize| {
            versions.get(index + 1).is_none_or(|(replaced, _)| self.now < *replaced + self.bound)
        };
        *floor = seen
            .into_iter()
            .find(|&index| index >= *floor && is_recent(index))
            .ok_or("CH-2: the answer is too old")?;
        Ok(())
    }

    fn check_reason(&mut self, is_stale: bool) -> Result<(), String> {
        let has_reason = !self.world.reasons().is_empty() && self.bug != Some(Bug::DropsReasons);
        self.stale.push(is_stale);
        if has_reason == is_stale {
            Ok(())
        } else {
            Err(format!("CH-3: stale is {is_stale}, a reason is {has_reason}"))
        }
    }
}

#[test]
fn random_schedules_keep_the_invariants() {
    let rounds: u64 = std::env::var("EGGS_TEST_ROUNDS").map_or(1, |rounds| rounds.parse().unwrap());
    let runs: Vec<_> = (0..200 * rounds).map(|seed| play(seed, None, "f").unwrap()).collect();
    let stale = runs.iter().flatten().filter(|is_stale| **is_stale).count();
    assert!(stale > 10 * runs.len(), "only {stale} answers were stale");
}

#[test]
fn the_checker_finds_planted_bugs() {
    for (bug, found) in [
        (Bug::LosesFormerBytes, "CH-2: the answer was never true"),
        (Bug::NamesAnotherAuthor, "CH-2: the answer is older than"),
        (Bug::DelaysTooLong, "CH-2: the answer is too old"),
        (Bug::DropsReasons, "CH-3"),
        (Bug::TakesMoreMemory, "CH-4"),
    ] {
        let mut broken = (0..100).filter_map(|seed| play(seed, Some(bug), "f").err());
        assert!(broken.any(|broken| broken.starts_with(found)), "{bug:?}");
    }
}

#[test]
fn same_seed_gives_same_answers_regardless_of_names() {
    for seed in 0..20 {
        assert_eq!(play(seed, None, "f").unwrap(), play(seed, None, "tmp8x3k").unwrap(), "seed {seed}");
    }
}

#[test]
fn changes_over_the_memory_limit_become_visible_early_with_a_remark() {
    let mut world = World::new(SMALL_MEMORY, None);
    let [a, b] = ["a", "b"].map(|name| world.join(name, Knobs::of(Preset::Classic, 0)).unwrap());
    let call = |client, op, file| Call { client, op, file: FileId(file), paths: &[], now: Duration::ZERO };
    let size = SMALL_MEMORY * 2 / 3;
    for file in [2, 3] {
        assert_eq!(world.reasons(), []);
        world.file_changed(
            &call(a, Op::Write, file),
            regular(size),
            Some(Overwritten { offset: 0, bytes: vec![1; size] }),
        );
    }
    assert!(world.reasons()[0].text.contains("visible early"));
    assert_eq!(
        [2, 3].map(|file| world.read(&call(b, Op::Read, file), &regular(size), 0, 1, vec![2])),
        [[2], [1]]
    );
    assert!(!world.wants_former(&call(a, Op::Truncate, 2), SMALL_MEMORY as u64 + 1));
    assert_eq!((world.expire(Duration::from_secs(60)), world.former_bytes()), (None, 0));
}
