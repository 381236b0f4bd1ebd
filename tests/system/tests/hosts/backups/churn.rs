//! A workload that records what each of its clients had written at any instant.
//!
//! Each client takes one step at a time, on its own names. At a backup's cut, a client's files therefore
//! reflect all steps that had finished by then, and possibly the step that was in progress.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use eggs_client::{AttributeChanges, Client, ClientError, Death, ListOptions, Replace};
use eggs_proto::Time;
use eggs_tests::{Shown, Up, bytes, length_and_crc, rng, until_hard_links_are_allowed, until_upgraded};
use rand::RngExt;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

/// Pairs of directories on different shards. The first pair keeps its history, clients purge the second
/// pair's history, and the janitor collects the third pair's. Files move within a pair, and are copied to the
/// next pair.
pub const KEPT: [&str; 2] = ["/kept-a", "/kept-b"];
const PURGED: [&str; 2] = ["/purged-a", "/purged-b"];
const COLLECTED: [&str; 2] = ["/collected-a", "/collected-b"];
const PAIRS: [[&str; 2]; 3] = [KEPT, PURGED, COLLECTED];

const CLIENTS: usize = 4;
/// File sizes: inline, mirrored and erasure-coded. A copy of an erasure-coded file shares the original's
/// bytes.
const SIZES: [usize; 3] = [100, 5000, CODED];
const CODED: usize = 70_000;
/// Number of rounds for which files are kept. Copies are kept longer, so they outlive the files whose bytes
/// they share.
const FILE_ROUNDS: usize = 3;
const COPY_ROUNDS: usize = 6;
/// After these rounds, a client has taken every kind of step in every pair.
const ROUNDS_MIN: usize = COPY_ROUNDS + PAIRS.len();
/// Pause between two steps, which leaves CPU time for other tests.
const PAUSE: Duration = Duration::from_millis(10);
const MODE: u32 = 0o640;

#[derive(Debug, Clone)]
enum Step {
    /// Writes a file, replacing any file of that name. `number` determines the contents.
    Put {
        path: String,
        size: usize,
        number: u64,
    },
    Copy {
        from: String,
        to: String,
    },
    Link {
        from: String,
        to: String,
    },
    Chmod {
        path: String,
        mode: u32,
    },
    /// Moves a file or a directory.
    Move {
        from: String,
        to: String,
    },
    Remove(String),
    Purge(String),
}

#[derive(Debug)]
struct StepRecord {
    round: usize,
    step: Step,
    began: Time,
    /// When the step finished, or [`Time::MAX`] until its reply arrives.
    ended: Time,
}

/// A file as a client expects it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct File {
    contents: (usize, u32),
    mode: u32,
    /// All hard links of the file, sorted.
    names: Vec<String>,
}

#[derive(Debug)]
struct Worker {
    /// Name of the worker's subdirectory in each directory of [`PAIRS`].
    home: String,
    history: Arc<Mutex<Vec<StepRecord>>>,
    task: JoinHandle<Result<Infallible, ClientError>>,
}

/// The running workload.
#[derive(Debug)]
pub struct Churn(Vec<Worker>);

impl Churn {
    pub fn start(runtime: &Runtime, up: &Up) -> Churn {
        until_hard_links_are_allowed(up);
        let setup = runtime.block_on(up.client());
        runtime.block_on(until_upgraded(&setup));
        for pair in PAIRS {
            let shards = pair.map(|top| runtime.block_on(setup.mkdir(top, None)).unwrap().shard());
            assert_ne!(shards[0], shards[1], "{pair:?}");
        }
        for top in COLLECTED {
            drop(up.ctl().run(["policy", "set", top, "keep=0s", "--now"]).code(0));
        }
        let start = |number: usize| {
            let home = format!("client-{number}");
            for [first, second] in PAIRS {
                runtime.block_on(setup.mkdir_all(format!("{first}/{home}/box"))).unwrap();
                runtime.block_on(setup.mkdir_all(format!("{second}/{home}"))).unwrap();
            }
            let history = Arc::default();
            let task = runtime.spawn(work(runtime.block_on(up.client()), home.clone(), Arc::clone(&history)));
            Worker { home, history, task }
        };
        Churn((0..CLIENTS).map(start).collect())
    }

    /// Returns whether every client has taken every kind of step. Panics if a client has failed.
    pub fn is_under_way(&mut self, runtime: &Runtime) -> bool {
        if let Some(Worker { history, task, .. }) = self.0.iter_mut().find(|worker| worker.task.is_finished())
        {
            let failure = runtime.block_on(task);
            panic!("{:?}: {failure:?}", history.lock().unwrap().last());
        }
        let has_begun = |taken: &StepRecord| taken.round >= ROUNDS_MIN;
        self.0.iter().all(|worker| worker.history.lock().unwrap().last().is_some_and(has_begun))
    }

    pub fn stop(&self) {
        self.0.iter().for_each(|worker| worker.task.abort());
    }

    /// Asserts that the tree reflects every step that was acknowledged by `cut`, and no step that began after
    /// it (BK-1).
    pub fn assert_is_as_of(&self, cut: Time, tree: &BTreeMap<String, Shown>) {
        for Worker { home, history, .. } in &self.0 {
            let history = history.lock().unwrap();
            let ended = history.iter().take_while(|taken| taken.ended <= cut).count();
            let begun = history.iter().take_while(|taken| taken.began <= cut).count();
            println!(
                "{home}: {ended} of {} steps had ended at the cut, and {begun} had begun",
                history.len()
            );
            let found = files_of(home, tree);
            if found != files_after(&history[..begun]) {
                assert_eq!(
                    found,
                    files_after(&history[..ended]),
                    "{home}, under way: {:?}",
                    &history[ended..begun]
                );
            }
        }
    }
}

async fn work(
    client: Client,
    home: String,
    history: Arc<Mutex<Vec<StepRecord>>>,
) -> Result<Infallible, ClientError> {
    let mut rng = rng(&home);
    let mut round = 0;
    loop {
        for step in steps(&home, round, &mut rng) {
            let taken = StepRecord { round, step: step.clone(), began: client.now(), ended: Time::MAX };
            history.lock().unwrap().push(taken);
            take(&client, step).await?;
            history.lock().unwrap().last_mut().unwrap().ended = client.now();
            tokio::time::sleep(PAUSE).await;
        }
        round += 1;
    }
}

/// Returns the steps of one round. Each round uses the next directory pair.
fn steps(home: &str, round: usize, rng: &mut impl RngExt) -> Vec<Step> {
    let pair = |round: usize| PAIRS[round % PAIRS.len()].map(|top| format!("{top}/{home}"));
    let [first, second] = pair(round);
    let [file, link, moved] =
        [format!("{first}/file"), format!("{second}/link-{round}"), format!("{second}/moved-{round}")];
    let copy = |round: usize| format!("{}/copy-{round}", pair(round + 1)[0]);
    let mut boxes = [format!("{first}/box"), format!("{second}/box")];
    boxes.rotate_left(round / PAIRS.len() % 2);
    let [box_from, box_to] = boxes;
    let mut steps = vec![
        Step::Put { path: file.clone(), size: SIZES[rng.random_range(0..SIZES.len())], number: rng.random() },
        Step::Link { from: file.clone(), to: link.clone() },
        Step::Chmod { path: link, mode: 0o600 | rng.random_range(0..0o100) },
        Step::Put { path: file.clone(), size: CODED, number: rng.random() },
        Step::Copy { from: file.clone(), to: copy(round) },
        Step::Move { from: file, to: moved },
        Step::Put { path: format!("{box_from}/inner"), size: SIZES[1], number: rng.random() },
        Step::Move { from: box_from, to: box_to.clone() },
    ];
    if let Some(old) = round.checked_sub(FILE_ROUNDS) {
        steps.extend(["link", "moved"].map(|kind| Step::Remove(format!("{}/{kind}-{old}", pair(old)[1]))));
    }
    steps.extend(round.checked_sub(COPY_ROUNDS).map(|old| Step::Remove(copy(old))));
    if first.starts_with(PURGED[0]) {
        steps.extend([first, second, box_to].map(Step::Purge));
    }
    steps
}

async fn take(client: &Client, step: Step) -> Result<(), ClientError> {
    match step {
        Step::Put { path, size, number } => {
            client.make(path).replace(Replace::File).mode(MODE).file(bytes(size, number)).await.map(drop)
        }
        Step::Copy { from, to } => {
            let source = client.open(from).await?;
            client.make(to).mode(MODE).copy_of(&source).await.map(drop)
        }
        Step::Link { from, to } => client.hard_link(from, to).await,
        Step::Chmod { path, mode } => {
            client.set_attributes(path, AttributeChanges { mode: Some(mode), ..Default::default() }).await
        }
        Step::Move { from, to } => client.rename(from, to, Replace::Refuse).await.map(drop),
        Step::Remove(path) => client.unlink(path).await,
        Step::Purge(path) => {
            let directory = client.resolve(path).await?;
            let listing = client.list_inode(directory, ListOptions { dead: true, ..ListOptions::default() });
            let deaths = listing
                .all()
                .await?
                .iter()
                .filter_map(|entry| Death::of(directory, entry))
                .collect::<Vec<_>>();
            // Ignore the results: entries that are still needed are skipped, and some entries are removed
            // together with others.
            client.purge_many(directory, &deaths).await;
            Ok(())
        }
    }
}

/// Returns the expected files after these steps, by path.
fn files_after(history: &[StepRecord]) -> BTreeMap<String, File> {
    let mut files: Vec<File> = Vec::new();
    for StepRecord { step, .. } in history {
        let named = |files: &[File], path: &String| files.iter().position(|file| file.names.contains(path));
        let new = |path: &String, contents| File { contents, mode: MODE, names: vec![path.clone()] };
        if let Step::Put { path, .. } | Step::Remove(path) = step {
            files.iter_mut().for_each(|file| file.names.retain(|name| name != path));
            files.retain(|file| !file.names.is_empty());
        }
        match step {
            Step::Put { path, size, number } => files.push(new(path, length_and_crc(&bytes(*size, *number)))),
            Step::Copy { from, to } => files.push(new(to, files[named(&files, from).unwrap()].contents)),
            Step::Link { from, to } => {
                let index = named(&files, from).unwrap();
                files[index].names.push(to.clone());
            }
            Step::Chmod { path, mode } => {
                let index = named(&files, path).unwrap();
                files[index].mode = *mode;
            }
            Step::Move { from, to } => {
                let names = files.iter_mut().flat_map(|file| &mut file.names);
                names
                    .filter(|name| name.starts_with(from))
                    .for_each(|name| name.replace_range(..from.len(), to));
            }
            Step::Remove(_) | Step::Purge(_) => {}
        }
    }
    files.iter_mut().for_each(|file| file.names.sort());
    files.iter().flat_map(|file| file.names.iter().map(|name| (name.clone(), file.clone()))).collect()
}

/// Returns one client's files in a tree, by path.
fn files_of(home: &str, tree: &BTreeMap<String, Shown>) -> BTreeMap<String, File> {
    let own = tree
        .iter()
        .filter(|(path, shown)| path.split('/').nth(2) == Some(home) && !shown.inode.is_directory());
    let file = |(path, shown): (&String, &Shown)| {
        let links = tree.iter().filter(|(_, other)| other.inode == shown.inode);
        let names = links.map(|(name, _)| name.clone()).collect();
        (path.clone(), File { contents: shown.contents, mode: shown.mode, names })
    };
    own.map(file).collect()
}
