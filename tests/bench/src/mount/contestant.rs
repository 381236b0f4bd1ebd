//! A filesystem under test, and the code that runs its turns.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};

use super::mounted::{Mounted, guarded};
use super::phases::{Operation, Phase, RatioBaseline, Turn, directories};
use crate::measure::machine_cpu_seconds;
use crate::report::Sample;

/// How long an operation may exceed the run time before the mount it is waiting for is aborted.
const GRACE_PERIOD: Duration = Duration::from_secs(300);
const DROP_CACHES: &str = "/proc/sys/vm/drop_caches";

/// Executes operations, possibly for several threads concurrently.
pub trait Files: Sync {
    fn operate(&self, operation: &Operation) -> Result<()>;

    /// Ends a phase in a directory. Work deferred until now counts as part of the phase.
    fn sync(&self, _directory: &str) -> Result<()> {
        Ok(())
    }
}

/// A filesystem under test, and its results so far.
pub struct Contestant {
    /// Suffix of this filesystem's row names. Empty for the main mount.
    pub suffix: String,
    /// The directory that contains all test files. This is a local path or, for the client library, a path in
    /// the cluster.
    pub root: String,
    files: Box<dyn Files>,
    /// This filesystem's role as a baseline, if the mount is compared with it.
    pub baseline: Option<RatioBaseline>,
    /// The mount, if any. It is remounted before cold phases, because its process caches files.
    pub mounted: Option<Mounted>,
    samples: BTreeMap<(&'static str, u32), Vec<Sample>>,
}

/// The work done by the threads in one phase.
struct Work {
    /// Number of operations completed by each thread.
    done: Vec<u32>,
    seconds: f64,
    /// CPU seconds of the whole machine, because processes started by others do part of the work.
    cpu: f64,
}

impl Contestant {
    pub fn new(suffix: &str, root: String, files: impl Files + 'static) -> Contestant {
        let suffix = suffix.to_owned();
        let files = Box::new(files);
        Contestant { suffix, root, files, baseline: None, mounted: None, samples: BTreeMap::new() }
    }

    /// Returns the samples of a phase, one per round.
    pub fn samples(&self, row: &'static str, threads: u32) -> &[Sample] {
        self.samples.get(&(row, threads)).map(Vec::as_slice).unwrap_or_default()
    }

    fn is_on_this_host(&self) -> bool {
        self.baseline != Some(RatioBaseline::Library)
    }

    /// Runs all phases of a turn in the new directory `name`. No phase takes much longer than `time`.
    pub fn take(&mut self, turn: &Turn, name: &str, time: Duration) -> Result<()> {
        let at = format!("{}/{name}", self.root);
        self.guarded(time, || {
            let mut directories = directories(&at, turn.threads).into_iter();
            directories.try_for_each(|path| self.files.operate(&Operation::Mkdir(path)))
        })?;
        let mut done: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
        for phase in turn.phases {
            if !self.is_on_this_host() && !phase.is_in_library {
                continue;
            }
            if phase.is_cold {
                self.forget()?;
            }
            let limits = match phase.after {
                Some(before) => done.get(before).cloned().unwrap_or_default(),
                None => vec![phase.operations; turn.threads as usize],
            };
            let work = self.guarded(time, || run(&*self.files, phase, &at, &limits, time));
            let work = work.with_context(|| phase.row)?;
            self.samples.entry((phase.row, turn.threads)).or_default().push(sample(phase, &work));
            done.insert(phase.row, work.done);
        }
        if self.is_on_this_host() {
            self.guarded(time, || std::fs::remove_dir_all(&at).with_context(|| at.clone()))?;
        }
        Ok(())
    }

    /// Makes the next phase cold by remounting and dropping the kernel's caches, including the servers' page
    /// cache.
    fn forget(&mut self) -> Result<()> {
        if let Some(mounted) = &mut self.mounted {
            mounted.remount()?;
        }
        drop_caches()
    }

    fn guarded<T>(&self, time: Duration, work: impl FnOnce() -> Result<T>) -> Result<T> {
        if self.is_on_this_host() {
            guarded(Path::new(&self.root), time + GRACE_PERIOD, work)
        } else {
            work()
        }
    }
}

/// Drops the kernel's cached file contents and directory entries.
pub fn drop_caches() -> Result<()> {
    // Dirty pages cannot be dropped, so write them out first.
    rustix::fs::sync();
    std::fs::write(DROP_CACHES, "3").with_context(|| format!("{DROP_CACHES}: only root can read cold files"))
}

/// Runs a phase's operation on several threads. Each thread runs it up to its limit, and at least once. No
/// thread starts another operation after `time`.
fn run(files: &dyn Files, phase: &Phase, at: &str, limits: &[u32], time: Duration) -> Result<Work> {
    let cpu = machine_cpu_seconds()?;
    let began = Instant::now();
    let one = |thread: u32, limit: u32| {
        let mut done = 0;
        while done < limit && (done == 0 || began.elapsed() < time) {
            let operation = (phase.operation)(at, thread, done);
            files.operate(&operation).with_context(|| format!("{operation:?}"))?;
            done += 1;
        }
        anyhow::Ok(done)
    };
    let done: Result<Vec<u32>> = std::thread::scope(|scope| {
        let threads = (0..).zip(limits).map(|(thread, &limit)| scope.spawn(move || one(thread, limit)));
        // Spawn all threads before joining the first.
        let threads: Vec<_> = threads.collect();
        let done = threads.into_iter().map(|thread| {
            let joined = thread.join();
            joined.unwrap_or_else(|_| Err(anyhow!("a thread failed")))
        });
        done.collect()
    });
    files.sync(at)?;
    let seconds = began.elapsed().as_secs_f64();
    Ok(Work { done: done?, seconds, cpu: machine_cpu_seconds()? - cpu })
}

fn sample(phase: &Phase, work: &Work) -> Sample {
    let operations = f64::from(work.done.iter().sum::<u32>());
    Sample {
        value: operations * phase.unit.in_operation / work.seconds,
        cpu_per_unit: Some(work.cpu / (operations * phase.unit.cpu_in_operation)),
    }
}
