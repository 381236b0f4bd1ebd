//! Clients of an earlier version. Each operation runs that version's `eggsctl` in a new process.
//!
//! Each client uses its own paths and runs one operation at a time. The last acknowledged state of a path is
//! therefore what the cluster must contain, however much later it is checked.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockWriteGuard};
use std::thread::JoinHandle;

use eggs_client::Client;
use eggs_tests::{Ctl, bytes, scratch};

/// File sizes used in each round: one is stored inline with the metadata, one in mirrored blocks, and one in
/// erasure-coded blocks.
const SIZES: [usize; 3] = [100, 20_000, 300_000];

/// The size of a file, and the seed from which its contents are generated.
type Contents = (usize, u64);

/// Clients that work until they are told to stop.
#[derive(Debug)]
pub struct OldClients {
    stop: Arc<AtomicBool>,
    rounds: Arc<AtomicU64>,
    /// Lock for pausing the clients. Each client holds a read guard during a round.
    gate: Arc<RwLock<()>>,
    clients: Vec<JoinHandle<AcknowledgedState>>,
}

/// The acknowledged state of each path, and the commands that failed.
#[derive(Debug, Default)]
pub struct AcknowledgedState {
    /// Expected contents by path. `None` means that the file was removed or moved away.
    files: BTreeMap<String, Option<Contents>>,
    pub failures: Vec<String>,
}

impl OldClients {
    /// Starts `count` clients that run `ctl`, each in its own directory under `root`.
    pub fn start(ctl: &Ctl, root: &str, count: u64) -> OldClients {
        let stop = Arc::<AtomicBool>::default();
        let rounds = Arc::<AtomicU64>::default();
        let gate = Arc::new(RwLock::new(()));
        let start = |number: u64| {
            let home = format!("{root}/{number}");
            ctl.ok(&format!("mkdir -p {home}"));
            let mut client =
                OldClient { ctl: ctl.clone(), home, number, known: AcknowledgedState::default() };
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

    /// Returns the total number of rounds that the clients have completed.
    pub fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }

    /// Waits until all clients are idle. They resume when the guard is dropped.
    pub fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.gate.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops the clients, and returns their combined results.
    pub fn finish(mut self) -> AcknowledgedState {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = AcknowledgedState::default();
        for client in std::mem::take(&mut self.clients) {
            let known = client.join().expect("a client");
            all.files.extend(known.files);
            all.failures.extend(known.failures);
        }
        all
    }
}

impl Drop for OldClients {
    /// Stops the clients, so that a failed test does not leave them running.
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl AcknowledgedState {
    pub fn count(&self) -> usize {
        self.files.len()
    }

    /// Returns a message for each path whose contents differ from what the cluster acknowledged.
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
    known: AcknowledgedState,
}

impl OldClient {
    /// Creates a directory with files, and changes them in many ways. Stops at the first command that fails.
    fn round(&mut self, round: u64) -> Result<(), String> {
        let home = self.home.clone();
        let here = format!("{}/{round}", self.home);
        let contents = |n: usize| (SIZES[n], (self.number << 32) | (round << 8) | n as u64);
        let [small, mirrored, coded] = [0, 1, 2].map(contents);
        let [first, second, third] = ["first", "second", "third"].map(|name| format!("{here}/{name}"));
        let renamed = format!("{here}/renamed");
        let moved = format!("{home}/moved-{round}");

        self.run(&format!("mkdir {here}"), 0)?;
        // This version is replaced immediately.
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
        // Replicas store the text of rejections, so both versions must use the same wording.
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

    /// Runs a command, and records the resulting state of `files`. If the command fails, their state becomes
    /// unknown.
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

    /// Runs a command, and returns an error if its exit code is not `code`.
    fn run_with(&self, words: &str, input: &[u8], code: i32) -> Result<(), String> {
        let outcome = self.ctl.run_with(words.split(' '), input);
        if outcome.code == Some(code) {
            return Ok(());
        }
        Err(format!("{words}: exit code {:?}, not {code}: {}", outcome.code, outcome.stderr.trim_end()))
    }
}
