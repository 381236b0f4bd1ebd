//! Clients of an earlier version: its `eggsctl`, a process for each thing they do.
//!
//! Each client has paths of its own and does one thing at a time. So what was acknowledged last of a path is
//! what must be there, however much later it is looked at.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockWriteGuard};
use std::thread::JoinHandle;

use eggs_client::Client;
use eggs_tests::{Ctl, bytes, scratch};

/// The files of a round: one is stored with the metadata, one in mirrored blocks, one in coded ones.
const SIZES: [usize; 3] = [100, 20_000, 300_000];

/// The size of a file, and the number that its bytes are made from.
type Contents = (usize, u64);

/// Clients that work until they are told to stop.
#[derive(Debug)]
pub struct OldClients {
    stop: Arc<AtomicBool>,
    rounds: Arc<AtomicU64>,
    /// Clients read it during a round.
    gate: Arc<RwLock<()>>,
    clients: Vec<JoinHandle<Known>>,
}

/// What was acknowledged, and what failed.
#[derive(Debug, Default)]
pub struct Known {
    /// `None`: the file was removed or moved away.
    files: BTreeMap<String, Option<Contents>>,
    pub failures: Vec<String>,
}

impl OldClients {
    /// Starts clients that run `ctl`, each in a directory of its own in `root`.
    pub fn start(ctl: &Ctl, root: &str, count: u64) -> OldClients {
        let stop = Arc::<AtomicBool>::default();
        let rounds = Arc::<AtomicU64>::default();
        let gate = Arc::new(RwLock::new(()));
        let start = |number: u64| {
            let home = format!("{root}/{number}");
            ctl.ok(&format!("mkdir -p {home}"));
            let mut client = OldClient { ctl: ctl.clone(), home, number, known: Known::default() };
            let stop = Arc::clone(&stop);
            let rounds = Arc::clone(&rounds);
            let gate = Arc::clone(&gate);
            std::thread::spawn(move || {
                let mut round = 0;
                while !stop.load(Ordering::Relaxed) {
                    let _busy = gate.read().unwrap_or_else(PoisonError::into_inner);
                    if let Err(failure) = client.round(round) {
                        println!("a client of the earlier version: {failure}");
                        client.known.failures.push(failure);
                    }
                    round += 1;
                    rounds.fetch_add(1, Ordering::Relaxed);
                }
                client.known
            })
        };
        let clients = (0..count).map(start).collect();
        OldClients { stop, rounds, gate, clients }
    }

    /// How many rounds all clients have ended.
    pub fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }

    /// Waits until all clients are idle. They go on when the guard is dropped.
    pub fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.gate.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops them. Returns what all of them know.
    pub fn finish(mut self) -> Known {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Known::default();
        for client in std::mem::take(&mut self.clients) {
            let known = client.join().expect("a client");
            all.files.extend(known.files);
            all.failures.extend(known.failures);
        }
        all
    }
}

impl Drop for OldClients {
    /// A test that has failed leaves no clients behind.
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl Known {
    pub fn count(&self) -> usize {
        self.files.len()
    }

    /// Each path that is not as the cluster has acknowledged.
    pub async fn wrong(&self, client: &Client) -> Vec<String> {
        let mut wrong = Vec::new();
        for (path, expected) in &self.files {
            let found = match client.open(path).await {
                Ok(file) => file.read_all(1 << 20).await.map(Some),
                Err(error) if error.is_not_found() => Ok(None),
                Err(error) => Err(error),
            };
            match (found, expected) {
                (Ok(None), None) => {}
                (Ok(Some(found)), Some((size, number))) if found[..] == bytes(*size, *number)[..] => {}
                (Ok(found), _) => {
                    let size = found.map(|found| found.len());
                    wrong.push(format!("{path}: {expected:?} was acknowledged, {size:?} bytes are there"));
                }
                (Err(error), _) => wrong.push(format!("{path}: {error}")),
            }
        }
        wrong
    }
}

struct OldClient {
    ctl: Ctl,
    home: String,
    number: u64,
    known: Known,
}

impl OldClient {
    /// Makes a directory with files, and changes them in many ways. Ends at the first command that fails.
    fn round(&mut self, round: u64) -> Result<(), String> {
        let home = self.home.clone();
        let here = format!("{}/{round}", self.home);
        let contents = |n: usize| (SIZES[n], (self.number << 32) | (round << 8) | n as u64);
        let [small, mirrored, coded] = [0, 1, 2].map(contents);
        let [first, second, third] = ["first", "second", "third"].map(|name| format!("{here}/{name}"));
        let renamed = format!("{here}/renamed");
        let moved = format!("{home}/moved-{round}");

        self.run(&format!("mkdir {here}"), 0)?;
        // It is replaced at once.
        self.put(&first, (10, small.1))?;
        self.put(&first, small)?;
        self.put(&second, mirrored)?;
        self.put(&third, coded)?;
        self.mv(&first, &renamed, small)?;
        self.mv(&second, &moved, mirrored)?;
        self.get(&moved, mirrored)?;
        self.change(&format!("rm {third}"), b"", &[(&third[..], None)])?;
        if round.is_multiple_of(2) {
            self.change(&format!("undelete {third}"), b"", &[(&third[..], Some(coded))])?;
        }
        self.run(&format!("chmod 600 {renamed}"), 0)?;
        // A directory is moved, too.
        self.run(&format!("mkdir {here}/below"), 0)?;
        self.run(&format!("mv {here}/below {home}/below-{round}"), 0)?;
        self.run(&format!("rmdir {home}/below-{round}"), 0)?;
        // Replicas store the words of refusals, so both versions must use the same ones.
        self.run(&format!("mkdir {here}"), 1)?;
        self.run(&format!("mv -n {moved} {renamed}"), 1)?;
        self.run(&format!("rmdir {here}"), 1)
    }

    fn put(&mut self, path: &str, (size, number): Contents) -> Result<(), String> {
        self.change(&format!("put - {path}"), &bytes(size, number), &[(path, Some((size, number)))])
    }

    fn mv(&mut self, from: &str, to: &str, contents: Contents) -> Result<(), String> {
        self.change(&format!("mv {from} {to}"), b"", &[(from, None), (to, Some(contents))])
    }

    fn get(&self, path: &str, (size, number): Contents) -> Result<(), String> {
        let folder = scratch();
        let copy = folder.path().join("copy");
        self.run(&format!("get {path} {}", copy.display()), 0)?;
        let copy = std::fs::read(copy).map_err(|error| format!("get {path}: {error}"))?;
        if copy == bytes(size, number) { Ok(()) } else { Err(format!("get {path}: other bytes")) }
    }

    /// Runs a command, and notes what it makes of files. If it fails, that is unknown.
    fn change(
        &mut self,
        words: &str,
        input: &[u8],
        files: &[(&str, Option<Contents>)],
    ) -> Result<(), String> {
        for (path, _) in files {
            self.known.files.remove(*path);
        }
        self.run_with(words, input, 0)?;
        self.known.files.extend(files.iter().map(|(path, contents)| ((*path).to_owned(), *contents)));
        Ok(())
    }

    fn run(&self, words: &str, code: i32) -> Result<(), String> {
        self.run_with(words, b"", code)
    }

    /// An error says that the command has ended with another code.
    fn run_with(&self, words: &str, input: &[u8], code: i32) -> Result<(), String> {
        let outcome = self.ctl.run_with(words.split(' '), input);
        if outcome.code == Some(code) {
            return Ok(());
        }
        Err(format!("{words}: exit code {:?}, not {code}: {}", outcome.code, outcome.stderr.trim_end()))
    }
}
