//! A place that has files, and its turns.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};

use super::mounted::{Mounted, guarded};
use super::phases::{Operation, Phase, Rival, Turn, directories};
use crate::measure::machine_cpu_seconds;
use crate::report::Sample;

/// What an operation may take beyond the time of a run, before the mount it waits for is cut off.
const PATIENCE: Duration = Duration::from_secs(300);
const DROP_CACHES: &str = "/proc/sys/vm/drop_caches";

/// Does operations for several threads at a time.
pub trait Files: Sync {
    fn operate(&self, operation: &Operation) -> Result<()>;

    /// Ends a phase in a directory. What was put off until now counts as part of the phase.
    fn sync(&self, _directory: &str) -> Result<()> {
        Ok(())
    }
}

/// Somewhere that files can be, and how fast it has been.
pub struct Contestant {
    /// What the names of its rows end with. Those of the mount have nothing there.
    pub suffix: String,
    /// The directory of this host or, for the client library, of the cluster that everything is below.
    pub root: String,
    files: Box<dyn Files>,
    /// What it is to the mount, if the mount is compared with it.
    pub rival: Option<Rival>,
    /// A mount that begins again before cold phases, because its process remembers files.
    pub mounted: Option<Mounted>,
    samples: BTreeMap<(&'static str, u32), Vec<Sample>>,
}

/// What the threads did in a phase.
struct Work {
    /// Operations of each thread.
    done: Vec<u32>,
    seconds: f64,
    /// Of the whole machine, in seconds: programs that others have started do their part of the work.
    cpu: f64,
}

impl Contestant {
    pub fn new(suffix: &str, root: String, files: impl Files + 'static) -> Contestant {
        let suffix = suffix.to_owned();
        let files = Box::new(files);
        Contestant { suffix, root, files, rival: None, mounted: None, samples: BTreeMap::new() }
    }

    /// The figures of a phase, one for each round.
    pub fn samples(&self, row: &'static str, threads: u32) -> &[Sample] {
        self.samples.get(&(row, threads)).map(Vec::as_slice).unwrap_or_default()
    }

    fn is_on_this_host(&self) -> bool {
        self.rival != Some(Rival::Library)
    }

    /// Does all phases of a turn in the new directory `name`. None of them takes much longer than `time`.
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

    /// Makes the next phase cold: the mount begins again, and the kernel drops its caches, also those of
    /// servers.
    fn forget(&mut self) -> Result<()> {
        if let Some(mounted) = &mut self.mounted {
            mounted.again()?;
        }
        drop_caches()
    }

    fn guarded<T>(&self, time: Duration, work: impl FnOnce() -> Result<T>) -> Result<T> {
        if self.is_on_this_host() { guarded(Path::new(&self.root), time + PATIENCE, work) } else { work() }
    }
}

/// Makes the kernel forget what is in files, and which there are.
pub fn drop_caches() -> Result<()> {
    // What is not on the disk yet cannot be dropped.
    rustix::fs::sync();
    std::fs::write(DROP_CACHES, "3").with_context(|| format!("{DROP_CACHES}: only root can read cold files"))
}

/// Lets threads do the operation of a phase, each as often as its limit says, and at least once. None begins
/// another one after `time`.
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
        // All begin before the first is waited for.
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
