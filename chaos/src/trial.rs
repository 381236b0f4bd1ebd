//! One run of a command, on a fresh backing directory with its own mounts. This process acts as the server
//! for those mounts.

use std::ffi::OsString;
use std::fmt;
use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use eggs_chaos_core::{FORMER_BYTES_MAX, Knobs, Line, Plan, Schedule, World};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};

use crate::backing::open_root;
use crate::engine::Engine;
use crate::error::{Error, Result, WithSubject as _};
use crate::server::{ChaosServer, LOG_LINES_MAX};
use crate::{LogPlace, MountOptions, Stop, mountpoints, random_seed, socket};

/// The names of the files that a run leaves in its folder.
pub(crate) const BACKING: &str = "backing";
pub(crate) const TRACE: &str = "trace.jsonl";
pub(crate) const OUTPUT: &str = "output";

const POLL: Duration = Duration::from_millis(5);
/// How long killed programs may take to end.
const KILLED_WITHIN: Duration = Duration::from_secs(5);

/// How a command has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Passed,
    Exited(i32),
    Killed(i32),
    TimedOut(Duration),
}

impl fmt::Display for Verdict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Passed => write!(out, "passed"),
            Verdict::Exited(code) => write!(out, "failed with exit code {code}"),
            Verdict::Killed(signal) => write!(out, "was killed by signal {signal}"),
            Verdict::TimedOut(limit) => write!(out, "did not finish within {limit:?}"),
        }
    }
}

/// The outcome of one run.
#[derive(Debug, Clone)]
pub struct Ending {
    pub verdict: Verdict,
    /// Number of replies that contained stale data or an injected failure.
    pub stale: u64,
    /// The point at which a replay deviated from its trace, if it did.
    pub departure: Option<String>,
    /// Whether a replay ended before the end of its trace.
    pub is_early: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Trial<'a> {
    pub command: &'a [OsString],
    pub plan: Plan,
    /// The client name and fault-injection settings of each mount.
    pub mounts: Vec<(String, Knobs)>,
    pub schedule: Option<Schedule>,
    /// Whether the command writes to this process's output instead of a file.
    pub is_shown: bool,
    pub log: Option<LogPlace>,
}

impl Trial<'_> {
    /// Runs the command in a newly created `folder`. `show` receives the log lines.
    pub fn run(self, folder: &Path, stop: Stop<'_>, show: &mut dyn FnMut(&str)) -> Result<Ending> {
        let backing = folder.join(BACKING);
        fs::create_dir_all(&backing).at(&backing)?;
        self.plan.from.as_ref().map_or(Ok(()), |from| copy(from, &backing))?;
        // Do not name the socket after the backing directory's inode, because the next run may reuse that
        // inode before this socket is closed.
        let name = socket::name(&format!("run-{}-{}", std::process::id(), random_seed()));
        let root = open_root(&backing).at(&backing)?;
        let listener = socket::listen(&name).at(&name)?;
        let world = World::new(FORMER_BYTES_MAX, self.plan.causes.clone());
        let server = ChaosServer::start(root, name, listener, world, self.schedule.clone(), false)?;

        let (mut children, (terminal, lines)) = (Vec::new(), mpsc::sync_channel(LOG_LINES_MAX));
        let verdict = self.mount(&server, folder, &terminal).and_then(|mountpoints| {
            self.start(folder, &mountpoints, &mut children)?;
            self.wait(&children, stop, &lines, show)
        });
        let engine = end(&mut children, &server).ok_or_else(Error::ended)?;
        lines.try_iter().for_each(|line| show(&line));
        let is_early = engine.expects_more();
        engine.journal.broken.map_or(Ok(()), Err)?;
        Ok(Ending { verdict: verdict?, stale: engine.journal.stale, departure: engine.departure, is_early })
    }

    fn mount(
        &self,
        server: &Arc<ChaosServer>,
        folder: &Path,
        terminal: &mpsc::SyncSender<String>,
    ) -> Result<Vec<PathBuf>> {
        let mut engine = server.engine.lock()?;
        let trace = engine.journal.open_trace(&folder.join(TRACE))?;
        trace.into_iter().for_each(|trace| engine.journal.begin_trace(trace));
        engine.journal.trace(&Line::Run(self.plan.clone()));
        drop(engine);
        let mount = |((client, knobs), number): (&(String, Knobs), usize)| {
            let mountpoint = folder.join(format!("mount-{number}"));
            fs::create_dir(&mountpoint).at(&mountpoint)?;
            let client = Some(client.clone());
            let knobs = knobs.clone();
            let log = self.log.clone();
            let options = MountOptions {
                mountpoint,
                client,
                knobs,
                allow_other: false,
                log,
                debug: false,
                trace: None,
            };
            server
                .mount(&options, self.is_shown.then(|| terminal.clone()))?
                .ok_or_else(Error::interrupted)?;
            Ok(options.mountpoint)
        };
        self.mounts.iter().zip(1..).map(mount).collect()
    }

    /// Starts the command once, or once in each mount. Each child gets its own process group, so that all its
    /// descendants can be killed.
    fn start(&self, folder: &Path, mountpoints: &[PathBuf], children: &mut Vec<Child>) -> Result<()> {
        let (program, arguments) =
            self.command.split_first().ok_or_else(|| Error("no command was given".to_owned()))?;
        let output = File::options().create(true).append(true).open(folder.join(OUTPUT)).at(folder)?;
        for (mountpoint, number) in
            mountpoints.iter().zip(1..).take(if self.plan.each { usize::MAX } else { 1 })
        {
            let mut command = Command::new(if self.plan.each { "sh".as_ref() } else { program.as_os_str() });
            if self.plan.each {
                let is_path = program.as_encoded_bytes().contains(&b'/');
                let program =
                    if is_path { std::path::absolute(program).at(program)?.into() } else { program.clone() };
                // Change into the mount from a shell, after the exec. Until its exec, a child holds copies of
                // this server's descriptors, and must not enter the mount.
                command.args(["-c", r#"cd "$CHAOS_MOUNT" && exec "$@""#, "sh"]).arg(program);
                command.env("CHAOS_MOUNT", mountpoint).env("CHAOS_CLIENT", number.to_string());
            }
            command.args(arguments).env("CHAOS_BACKING", folder.join(BACKING));
            command.envs(self.mounts.first().map(|(_, knobs)| ("CHAOS_SEED", knobs.seed.to_string())));
            command.envs(
                mountpoints
                    .iter()
                    .zip(1..)
                    .map(|(mountpoint, number)| (format!("CHAOS_MOUNT_{number}"), mountpoint)),
            );
            if !self.is_shown {
                command.stdout(output.try_clone().at(folder)?).stderr(output.try_clone().at(folder)?);
            }
            children.push(command.stdin(Stdio::null()).process_group(0).spawn().at(program)?);
        }
        Ok(())
    }

    /// Waits until all child processes have exited successfully, or one has failed.
    fn wait(
        &self,
        children: &[Child],
        stop: Stop<'_>,
        lines: &Receiver<String>,
        show: &mut dyn FnMut(&str),
    ) -> Result<Verdict> {
        let began = Instant::now();
        let limit = self.plan.timeout_ms.map_or(Duration::MAX, Duration::from_millis);
        while !stop() {
            let verdicts = children.iter().map(verdict).collect::<Result<Vec<_>>>()?;
            match verdicts.iter().flatten().find(|verdict| **verdict != Verdict::Passed) {
                Some(failure) => return Ok(*failure),
                None if verdicts.iter().all(Option::is_some) => return Ok(Verdict::Passed),
                None if began.elapsed() > limit => return Ok(Verdict::TimedOut(limit)),
                None => std::thread::sleep(POLL),
            }
            lines.try_iter().take(LOG_LINES_MAX).for_each(|line| show(&line));
        }
        Err(Error::interrupted())
    }
}

/// Returns the child's verdict if it has exited. The child is not reaped, so that its pid keeps identifying
/// its process group.
fn verdict(child: &Child) -> Result<Option<Verdict>> {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    Ok(waitid(WaitId::Pid(Pid::from_child(child)), options).at("the command")?.map(|status| {
        match status.exit_status() {
            Some(0) => Verdict::Passed,
            Some(code) => Verdict::Exited(code),
            None => Verdict::Killed(status.terminating_signal().unwrap_or_default()),
        }
    }))
}

/// Kills all processes of the command that are still running, and unmounts the run's mounts.
fn end(children: &mut Vec<Child>, server: &ChaosServer) -> Option<Engine> {
    children.iter().for_each(|child| _ = kill_process_group(Pid::from_child(child), Signal::KILL));
    // Close the server before waiting, because a killed program that is blocked on a request exits only after
    // it gets a reply.
    let engine = server.close();
    let began = Instant::now();
    children.retain_mut(|child| matches!(child.try_wait(), Ok(None)));
    while !children.is_empty() && began.elapsed() < KILLED_WITHIN {
        std::thread::sleep(POLL);
        children.retain_mut(|child| matches!(child.try_wait(), Ok(None)));
    }
    engine
}

fn copy(from: &Path, backing: &Path) -> Result<()> {
    let copied = Command::new("cp")
        .arg("-a")
        .arg("--")
        .arg(from.join("."))
        .arg(backing)
        .stdin(Stdio::null())
        .output()
        .at("cp")?;
    if copied.status.success() {
        Ok(())
    } else {
        Err(Error::at(from, String::from_utf8_lossy(&copied.stderr).trim()))
    }
}

/// A directory that contains one subdirectory for each run of the command. Removed on drop unless `is_kept`
/// is set.
#[derive(Debug)]
pub(crate) struct RunsDirectory {
    pub path: PathBuf,
    pub is_kept: bool,
}

impl RunsDirectory {
    /// Creates the directory in `above`, or in the temporary directory. `from` is the directory that will be
    /// copied to initialize each run's backing directory.
    pub fn new(above: Option<&Path>, from: Option<&Path>) -> Result<RunsDirectory> {
        let above =
            mountpoints::outside_mounts(&above.map_or_else(std::env::temp_dir, Path::to_owned), None)?;
        if let Some(from) = from.filter(|from| above.starts_with(from)) {
            return Err(Error::at(
                from,
                "it contains the work directory, so it cannot be copied for the runs; choose another --work-dir",
            ));
        }
        fs::create_dir_all(&above).at(&above)?;
        Ok(RunsDirectory { path: mountpoints::new_directory(&above)?, is_kept: false })
    }
}

impl Drop for RunsDirectory {
    fn drop(&mut self) {
        if !self.is_kept {
            let _ = remove(&self.path);
        }
    }
}

/// Removes the folder of a run, if it exists. Fails if something is mounted in it, because those files are
/// not ours.
pub(crate) fn remove(folder: &Path) -> Result<()> {
    let mut mounts = eggs_mount_point::Mounted::all().at(folder)?.into_iter();
    if let Some(mounted) = mounts.find(|mounted| mounted.mountpoint.starts_with(folder)) {
        return Err(Error::at(mounted.mountpoint, "it is still mounted"));
    }
    if !folder.exists() || fs::remove_dir_all(folder).is_ok() {
        return Ok(());
    }
    // The command may have left read-only directories.
    let _ = Command::new("chmod").args(["-R", "u+rwX", "--"]).arg(folder).output();
    fs::remove_dir_all(folder).at(folder)
}
