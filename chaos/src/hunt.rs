//! Searches for a random seed with which a command fails, reduces (shrinks) that failure to the faults that
//! it needs, and replays it.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use eggs_chaos_core::{Knobs, Plan, Preset, shrink};

use crate::Stop;
use crate::error::{Error, Result, WithSubject as _};
use crate::recording::{LINES_MAX, Recording};
use crate::trial::{BACKING, Ending, OUTPUT, RunsDirectory, TRACE, Trial, Verdict, remove};

/// Maximum number of clients, which are named `a` to `z`.
pub const CLIENTS_MAX: usize = 26;
/// Number of times that a failure is replayed, to measure how reproducible it is.
pub const REPLAYS: usize = 5;
/// Time limit for minimizing (shrinking) a failure. No more runs are started after it.
const SHRINK_TIME: Duration = Duration::from_secs(300);
/// Maximum number of lines of a failed command's output that are shown.
const TAIL_LINES: usize = 15;
const TAIL_BYTES: u64 = 4096;

/// The settings of a search for a random seed with which a command fails.
#[derive(Debug, Clone)]
pub struct Hunt {
    pub command: Vec<OsString>,
    /// The fault-injection settings for all clients. The seed in these settings is tried first, and later
    /// runs use the following seeds.
    pub knobs: Knobs,
    pub seeds: u64,
    /// Number of clients, at most [`CLIENTS_MAX`].
    pub clients: usize,
    /// Whether the command runs once in every mount.
    pub each: bool,
    /// The directory that is copied to initialize the backing directory of each run.
    pub from: Option<PathBuf>,
    /// Time after which a run counts as failed.
    pub timeout: Duration,
    pub shrinks: bool,
    /// The directory in which each run's files are created. Defaults to the temporary directory.
    pub work_dir: Option<PathBuf>,
}

/// A progress report from a running search for a failing seed.
#[derive(Debug, Clone, Copy)]
pub enum Event<'a> {
    /// The command passed on a plain mirror, with no faults injected.
    MirrorPassed,
    /// The command has passed with this seed.
    Passed { seed: u64 },
    /// The command failed with this seed. `causes` is the number of stale answers and injected failures that
    /// remain to be minimized, and `output` is the end of the command's output.
    Failed { seed: u64, verdict: Verdict, causes: usize, output: &'a str },
}

/// The result of a search for a failing seed.
#[derive(Debug, Clone)]
pub enum Outcome {
    /// The command fails even when no faults are injected.
    Broken { verdict: Verdict, output: String },
    /// The command passed with all seeds. `stale` is the total number of stale or failed answers.
    Nothing { stale: u64 },
    /// The command has failed with one of the seeds.
    Found(Finding),
}

/// A failure that the search has found. The backing directory and the trace of the failing run are kept.
#[derive(Debug, Clone)]
pub struct Finding {
    /// The stale answers that remain after the failure has been minimized (shrunk), as they appear in the
    /// log.
    pub answers: Vec<String>,
    /// Whether each of `answers` was shown to be necessary for the failure.
    pub is_smallest: bool,
    /// How many of the [`REPLAYS`] replays failed. `None` if the trace is too long to replay, in which case
    /// `answers` covers only its beginning.
    pub replays_failed: Option<usize>,
    pub backing: PathBuf,
    pub trace: PathBuf,
}

impl Hunt {
    /// Runs the command once without injected faults, and then with each seed until it fails.
    ///
    /// # Errors
    /// A run could not be set up, or `stop` interrupted the search. Any failure that was already found is
    /// kept.
    pub fn run(&self, stop: Stop<'_>, report: &mut dyn FnMut(Event<'_>)) -> Result<Outcome> {
        let from = self.from.as_deref().map(directory).transpose()?;
        let mut workplace = RunsDirectory::new(self.work_dir.as_deref(), from.as_deref())?;
        let folder = workplace.path.join("run");
        let timeout_ms = u64::try_from(self.timeout.as_millis()).ok();
        let plan = Plan { each: self.each, from, timeout_ms, causes: None };
        let run = |knobs: Knobs| {
            let mounts =
                ('a'..='z').take(self.clients).map(|name| (name.to_string(), knobs.clone())).collect();
            let trial = Trial { command: &self.command, plan: plan.clone(), mounts, ..Trial::default() };
            remove(&folder).and_then(|()| trial.run(&folder, stop, &mut |_| {}))
        };
        match run(Knobs::of(Preset::None, self.knobs.seed))?.verdict {
            Verdict::Passed => report(Event::MirrorPassed),
            verdict => return Ok(Outcome::Broken { verdict, output: tail(&folder) }),
        }
        let mut stale = 0;
        for seed in (0..self.seeds).map(|index| self.knobs.seed.wrapping_add(index)) {
            let ending = run(Knobs { seed, draws: true, ..self.knobs.clone() })?;
            stale += ending.stale;
            if ending.verdict == Verdict::Passed {
                report(Event::Passed { seed });
                continue;
            }
            let kept = workplace.path.join(format!("seed-{seed}"));
            fs::rename(&folder, &kept).at(&kept)?;
            workplace.is_kept = true;
            let recording = Recording::read(&kept.join(TRACE))?;
            report(Event::Failed {
                seed,
                verdict: ending.verdict,
                causes: if recording.is_cut { 0 } else { recording.causes().len() },
                output: &tail(&kept),
            });
            let finding = self.examine(
                FailedRun { verdict: ending.verdict, folder: kept.clone(), recording },
                &folder,
                stop,
            );
            let _ = remove(&folder);
            return finding
                .map(Outcome::Found)
                .map_err(|error| Error(format!("{error}; the failure is kept in {}", kept.display())));
        }
        Ok(Outcome::Nothing { stale })
    }

    /// Reduces a failure to the faults that it needs, and replays the result. The runs take place in
    /// `folder`.
    fn examine(&self, mut failure: FailedRun, folder: &Path, stop: Stop<'_>) -> Result<Finding> {
        let again = |recording: &Recording, causes| {
            let mut trial = replay_of(recording.clone(), &self.command, false);
            trial.plan.causes = causes;
            remove(folder).and_then(|()| trial.run(folder, stop, &mut |_| {})).map(|ending| ending.verdict)
        };
        let began = Instant::now();
        let shrunk = folder.with_file_name("shrunk");
        // `Err(None)` stops minimizing the failure early, but is not an error for the search as a whole.
        let searched = shrink(failure.recording.causes(), |causes| {
            if !self.shrinks || failure.recording.is_cut || began.elapsed() > SHRINK_TIME {
                return Err(None);
            }
            if again(&failure.recording, Some(causes.clone()))? != failure.verdict {
                return Ok(None);
            }
            let recording = Recording::read(&folder.join(TRACE))?;
            if recording.is_cut {
                return Err(None);
            }
            remove(&shrunk)?;
            fs::rename(folder, &shrunk).at(&shrunk)?;
            (failure.recording, failure.folder) = (recording, shrunk.clone());
            Ok(Some(failure.recording.causes()))
        });
        if let Err(Some(error)) = searched {
            return Err(error);
        }
        let FailedRun { recording, folder, .. } = failure;
        let replay =
            |_| Ok(usize::from(again(&recording, recording.plan.causes.clone())? != Verdict::Passed));
        let replays_failed =
            (!recording.is_cut).then(|| (0..REPLAYS).map(replay).sum::<Result<usize>>()).transpose()?;
        Ok(Finding {
            answers: recording.answers(),
            is_smallest: searched.is_ok(),
            replays_failed,
            backing: folder.join(BACKING),
            trace: folder.join(TRACE),
        })
    }
}

/// A run that has failed, and the folder where it is kept.
struct FailedRun {
    verdict: Verdict,
    folder: PathBuf,
    recording: Recording,
}

/// Runs a command as recorded in a trace. `show` receives the stale answers. `from` and `timeout` override
/// the values in the trace.
///
/// # Errors
/// The file is not a trace, the run could not be set up, or `stop` interrupted it.
pub fn replay(
    trace: &Path,
    command: &[OsString],
    from: Option<&Path>,
    timeout: Option<Duration>,
    stop: Stop<'_>,
    show: &mut dyn FnMut(&str),
) -> Result<Ending> {
    let recording = Recording::read(trace)?;
    if recording.is_cut {
        return Err(Error::at(trace, format!("it has more than {LINES_MAX} lines")));
    }
    let mut trial = replay_of(recording, command, true);
    trial.plan.from = from.or(trial.plan.from.as_deref()).map(directory).transpose()?;
    trial.plan.timeout_ms =
        timeout.map_or(trial.plan.timeout_ms, |timeout| u64::try_from(timeout.as_millis()).ok());
    let workplace = RunsDirectory::new(None, trial.plan.from.as_deref())?;
    trial.run(&workplace.path.join("run"), stop, show)
}

fn replay_of(recording: Recording, command: &[OsString], is_shown: bool) -> Trial<'_> {
    let Recording { plan, mounts, schedule, .. } = recording;
    Trial { command, plan, mounts, schedule: Some(schedule), is_shown, log: None }
}

fn directory(typed: &Path) -> Result<PathBuf> {
    let path = typed.canonicalize().at(typed)?;
    if path.is_dir() { Ok(path) } else { Err(Error::at(typed, "not a directory")) }
}

/// Returns the last lines that the command printed in a run.
fn tail(folder: &Path) -> String {
    let mut bytes = Vec::new();
    let _ = File::open(folder.join(OUTPUT)).and_then(|mut file| {
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(TAIL_BYTES)))?;
        file.take(TAIL_BYTES).read_to_end(&mut bytes)
    });
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}
