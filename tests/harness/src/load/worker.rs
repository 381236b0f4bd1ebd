//! One client of the workload, which chooses operations and verifies what it reads.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use eggs_client::{Client, ClientError, CreateOptions, ListOptions, Metadata, Refusal, Replace};
use eggs_proto::Time;
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;
use tokio::sync::RwLock;

use super::gaps::Timeline;
use super::model::{Change, Key, Model, Node, ObservedEntry, check_past, contents};
use super::{WorkerResult, patient, spread};
use crate::rng;

/// Number of directories per client. The first two are on one shard, and the last is most likely on another.
const DIRECTORIES: usize = 3;
/// Number of file and folder names in each directory. They are few, so that most are overwritten repeatedly.
const FILES: usize = 6;
const FOLDERS: usize = 3;
/// Number of past instants that a client remembers.
const PAST: usize = 6;
/// A client stops after this many violations.
const VIOLATIONS_MAX: usize = 5;

pub(super) struct Worker {
    number: usize,
    own: Client,
    /// The neighbour's client, which may have a different view of the leaders.
    other: Client,
    /// A client with the long timeout.
    patient: Client,
    home: String,
    rng: ChaCha8Rng,
    model: Model,
    /// Generation number of each name. It is incremented to retire a name after a call on it is left in
    /// doubt.
    generations: BTreeMap<(usize, char, usize), u64>,
    next: u64,
    past: VecDeque<(usize, Time, BTreeMap<String, Node>)>,
    timeline: Timeline,
    violations: Vec<String>,
}

/// An operation that a client can perform next.
enum Step {
    Put(Key),
    Mkdir(Key),
    Unlink(Key),
    Rmdir(Key),
    Rename(Key, Key),
    Exchange(Key, Key),
    Stat(Key),
    Read(Key),
    List(usize),
    Past,
}

/// The reason why a step failed.
enum Failure {
    /// The step may have taken effect, or may still do so.
    Unknown(String),
    /// The result violates the model.
    Wrong(String),
}

impl Worker {
    pub async fn new(number: usize, own: Client, other: Client, patient: Client, home: String) -> Worker {
        for directory in 0..DIRECTORIES {
            if directory == DIRECTORIES - 1 {
                spread(&patient, &home).await;
            }
            patient.mkdir_all(format!("{home}/{directory}")).await.expect("a client's directories");
        }
        Worker {
            number,
            own,
            other,
            patient,
            home,
            rng: rng(&format!("client {number}")),
            model: Model::default(),
            generations: BTreeMap::new(),
            next: (number as u64) << 32,
            past: VecDeque::new(),
            timeline: Timeline::new(number),
            violations: Vec::new(),
        }
    }

    /// Runs until it is asked to stop, then verifies all its names.
    pub async fn run(
        mut self,
        stop: Arc<AtomicBool>,
        acknowledged: Arc<AtomicU64>,
        gate: Arc<RwLock<()>>,
    ) -> WorkerResult {
        while !stop.load(Ordering::Relaxed) && self.violations.len() < VIOLATIONS_MAX {
            let _busy = gate.read().await;
            let step = self.choose();
            let what = step.name();
            match self.take(step).await {
                Ok(()) => {
                    self.timeline.answered(what);
                    acknowledged.fetch_add(1, Ordering::Relaxed);
                }
                Err(Failure::Unknown(why)) => {
                    self.timeline.failed(format!("client {}: {what}: {why}", self.number));
                }
                Err(Failure::Wrong(why)) => self.wrong(&format!("{what}: {why}")),
            }
        }
        self.settle().await;
        WorkerResult { timeline: self.timeline, violations: self.violations, patient: patient(self.number) }
    }

    fn wrong(&mut self, why: &str) {
        self.violations.push(format!("client {}: {why}", self.number));
    }

    fn key(&mut self, kind: char) -> Key {
        let directory = self.rng.random_range(0..DIRECTORIES);
        self.key_in(directory, kind)
    }

    fn key_in(&mut self, directory: usize, kind: char) -> Key {
        let number = self.rng.random_range(0..if kind == 'f' { FILES } else { FOLDERS });
        let generation = self.generations.get(&(directory, kind, number)).copied().unwrap_or(0);
        (directory, format!("{kind}{number}.{generation}"))
    }

    /// Retires a name, so that it is not used again.
    fn retire(&mut self, (directory, name): &Key) {
        let (kind, rest) = name.split_at(1);
        let (number, generation) = rest.split_once('.').unwrap_or_default();
        if let (Some(kind), Ok(number), Ok(generation)) =
            (kind.chars().next(), number.parse(), generation.parse::<u64>())
        {
            self.generations.insert((*directory, kind, number), generation + 1);
        }
    }

    fn path(&self, (directory, name): &Key) -> String {
        format!("{}/{directory}/{name}", self.home)
    }

    fn choose(&mut self) -> Step {
        let weight = self.rng.random_range(0..100);
        let file = self.key('f');
        let folder = self.key('d');
        let there = |worker: &Worker, key: &Key| worker.model.at(key).is_some();
        match weight {
            0..8 if !there(self, &folder) => Step::Mkdir(folder),
            0..3 => Step::Rmdir(folder),
            3..16 if there(self, &file) => {
                let to = self.key_in(file.0, 'f');
                if to == file { Step::Unlink(file) } else { Step::Rename(file, to) }
            }
            16..26 if there(self, &file) => {
                let to = self.key('f');
                if to == file {
                    Step::Stat(file)
                } else if weight % 3 == 0 && there(self, &to) {
                    Step::Exchange(file, to)
                } else {
                    Step::Rename(file, to)
                }
            }
            26..30 if there(self, &folder) => {
                let to = self.key('d');
                if there(self, &to) {
                    if to == folder { Step::Stat(to) } else { Step::Exchange(folder, to) }
                } else {
                    Step::Rename(folder, to)
                }
            }
            30..36 if there(self, &file) => Step::Unlink(file),
            36..50 => Step::Stat(if weight % 2 == 0 { file } else { folder }),
            50..60 => Step::Read(file),
            60..70 => Step::List(file.0),
            70..74 => Step::Past,
            74..80 => {
                let random = self.rng.random_range(0..usize::MAX);
                self.model.doubtful(random).map_or(Step::Stat(folder), Step::Read)
            }
            _ => Step::Put(file),
        }
    }

    /// Picks the client for a read: usually the worker's own, sometimes its neighbour's.
    fn pick_reader(&mut self) -> Client {
        if self.rng.random_bool(0.3) { self.other.clone() } else { self.own.clone() }
    }

    async fn take(&mut self, step: Step) -> Result<(), Failure> {
        match step {
            Step::Put(key) => self.put(key).await,
            Step::Mkdir(key) => {
                let done = self.own.mkdir(self.path(&key), None).await;
                let node = |inode| Some(Node::Directory { inode });
                let change = |inode| vec![(key.clone(), None, node(inode))];
                self.changed(format!("mkdir {key:?}"), done.map(Some), change)
            }
            Step::Unlink(key) => {
                let done = self.own.unlink(self.path(&key)).await;
                let before = self.model.at(&key).cloned();
                self.changed(format!("rm {key:?}"), done, |_| vec![(key.clone(), before.clone(), None)])
            }
            Step::Rmdir(key) => {
                let done = self.own.rmdir(self.path(&key)).await;
                let before = self.model.at(&key).cloned();
                let done = done.map(drop);
                self.changed(format!("rmdir {key:?}"), done, |_| vec![(key.clone(), before.clone(), None)])
            }
            Step::Rename(from, to) => {
                let moved = self.model.at(&from).cloned();
                let replaced = self.model.at(&to).cloned();
                let replace = if replaced.is_some() { Replace::File } else { Replace::Refuse };
                let done = self.own.rename(self.path(&from), self.path(&to), replace).await.map(drop);
                self.changed(format!("mv {from:?} {to:?}"), done, |_| {
                    vec![(from.clone(), moved.clone(), None), (to.clone(), replaced.clone(), moved.clone())]
                })
            }
            Step::Exchange(one, other) => {
                let first = self.model.at(&one).cloned();
                let second = self.model.at(&other).cloned();
                let done = self.own.exchange(self.path(&one), self.path(&other)).await;
                self.changed(format!("mv --exchange {one:?} {other:?}"), done, |()| {
                    let there = (one.clone(), first.clone(), second.clone());
                    vec![there, (other.clone(), second.clone(), first.clone())]
                })
            }
            Step::Stat(key) => {
                let client = self.pick_reader();
                let seen = found(client.stat(self.path(&key)).await)?;
                self.check(&key, seen.as_ref().map(ObservedEntry::of).as_ref())
            }
            Step::Read(key) => {
                let client = self.pick_reader();
                let seen = read(&client, &self.path(&key)).await?;
                self.check(&key, seen.as_ref())
            }
            Step::List(directory) => {
                let client = self.pick_reader();
                let found = list(&client, &format!("{}/{directory}", self.home), Time(0)).await?;
                let known = self.model.certain(directory);
                self.model.check_listing(directory, &found).map_err(Failure::Wrong)?;
                if let Some(known) = known {
                    self.past.push_back((directory, self.own.now(), known));
                    if self.past.len() > PAST {
                        self.past.pop_front();
                    }
                }
                Ok(())
            }
            Step::Past => self.look_back().await,
        }
    }

    /// Checks a listing at a past instant, which any replica may serve.
    async fn look_back(&mut self) -> Result<(), Failure> {
        if self.past.is_empty() {
            return Ok(());
        }
        let (directory, at, known) = self.past[self.rng.random_range(0..self.past.len())].clone();
        let client = self.pick_reader();
        let found = list(&client, &format!("{}/{directory}", self.home), at).await?;
        check_past(&known, &found).map_err(|wrong| Failure::Wrong(format!("{directory} at {at:?}: {wrong}")))
    }

    async fn put(&mut self, key: Key) -> Result<(), Failure> {
        self.next += 1;
        let number = self.next;
        let before = self.model.at(&key).cloned();
        let replace = if before.is_some() { Replace::File } else { Replace::Refuse };
        let options = CreateOptions { replace, ..CreateOptions::default() };
        let done = self.own.put_bytes(self.path(&key), contents(number), &options).await;
        self.changed(format!("put {key:?} number {number}"), done.map(|made| Some(made.inode)), |inode| {
            vec![(key.clone(), before.clone(), Some(Node::File { number, inode }))]
        })
    }

    /// Records a call's effect in the model, or that its outcome is unknown.
    fn changed<T: Default>(
        &mut self,
        what: String,
        done: Result<T, ClientError>,
        keys: impl Fn(T) -> Vec<(Key, Option<Node>, Option<Node>)>,
    ) -> Result<(), Failure> {
        match done {
            Ok(done) => {
                self.model.acknowledge(Change { what, keys: keys(done) });
                Ok(())
            }
            Err(error) => {
                let failure = failure(&error);
                let change = Change { what: format!("{what}: {error}"), keys: keys(T::default()) };
                for (key, ..) in &change.keys {
                    self.retire(key);
                }
                self.model.doubt(change);
                Err(failure)
            }
        }
    }

    fn check(&mut self, key: &Key, seen: Option<&ObservedEntry>) -> Result<(), Failure> {
        self.model.check(key, seen).map_err(Failure::Wrong)
    }

    /// Verifies every name and every byte after the workload has stopped.
    async fn settle(&mut self) {
        let mut found = BTreeMap::new();
        for directory in 0..DIRECTORIES {
            let listed = list(&self.patient, &format!("{}/{directory}", self.home), Time(0)).await;
            let listed = match listed {
                Ok(listed) => listed,
                Err(Failure::Unknown(why) | Failure::Wrong(why)) => {
                    return self.wrong(&format!("in the end: list {directory}: {why}"));
                }
            };
            for name in listed.into_keys() {
                let key = (directory, name);
                match read(&self.patient, &self.path(&key)).await {
                    Ok(Some(seen)) => drop(found.insert(key, seen)),
                    Ok(None) => self.wrong(&format!("in the end: {key:?} is listed and not there")),
                    Err(Failure::Unknown(why) | Failure::Wrong(why)) => {
                        self.wrong(&format!("in the end: {key:?}: {why}"));
                    }
                }
            }
        }
        for wrong in self.model.settle(&found) {
            self.wrong(&format!("in the end: {wrong}"));
        }
    }
}

impl Step {
    fn name(&self) -> &'static str {
        match self {
            Step::Put(_) => "put",
            Step::Mkdir(_) => "mkdir",
            Step::Unlink(_) => "rm",
            Step::Rmdir(_) => "rmdir",
            Step::Rename(from, to) if from.0 == to.0 => "mv within a directory",
            Step::Rename(from, _) if from.1.starts_with('d') => "mv of a directory",
            Step::Rename(..) => "mv between directories",
            Step::Exchange(one, other) if one.0 == other.0 => "exchange within a directory",
            Step::Exchange(..) => "exchange",
            Step::Stat(_) => "stat",
            Step::Read(_) => "read",
            Step::List(_) => "ls",
            Step::Past => "ls of the past",
        }
    }
}

impl ObservedEntry {
    fn of(metadata: &Metadata) -> ObservedEntry {
        let directory = metadata.is_directory();
        let size = (!directory).then_some(metadata.size);
        ObservedEntry { inode: metadata.inode, directory, size, contents: None }
    }
}

/// Classifies an error as either an unknown outcome or an unexpected refusal.
fn failure(error: &ClientError) -> Failure {
    let words = error.to_string();
    match error {
        ClientError::Unreachable { .. } => Failure::Unknown(words),
        ClientError::Refused { kind: Refusal::Busy, .. } => Failure::Unknown(words),
        _ => Failure::Wrong(words),
    }
}

/// Maps a "not found" error to `None`.
fn found<T>(result: Result<T, ClientError>) -> Result<Option<T>, Failure> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(failure(&error)),
    }
}

/// Reads an entry's attributes and contents.
async fn read(client: &Client, path: &str) -> Result<Option<ObservedEntry>, Failure> {
    let Some(metadata) = found(client.stat(path).await)? else { return Ok(None) };
    let mut seen = ObservedEntry::of(&metadata);
    if !seen.directory {
        // Open by inode, because a call in doubt may give the name to another file at any moment.
        let reader = client.open_inode(metadata.inode).await.map_err(|error| failure(&error))?;
        let contents = reader.read_all(1 << 20).await.map_err(|error| failure(&error))?;
        seen.contents = Some(contents);
    }
    Ok(Some(seen))
}

async fn list(client: &Client, path: &str, at: Time) -> Result<BTreeMap<String, ObservedEntry>, Failure> {
    let options = ListOptions { at, ..ListOptions::default() };
    let listing = client.list(path, options).await.map_err(|error| failure(&error))?;
    let entries = listing.all().await.map_err(|error| failure(&error))?;
    let seen = |entry: &eggs_client::Entry| ObservedEntry {
        inode: entry.target,
        directory: entry.target.is_directory(),
        size: None,
        contents: None,
    };
    Ok(entries.iter().map(|entry| (entry.name_lossy().into_owned(), seen(entry))).collect())
}
