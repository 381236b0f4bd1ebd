//! `chaos`: reproduces the races of a network filesystem on one machine. The crate `eggs_chaos` does the
//! work.
//!
//! Calls into that crate block. This is harmless here, because the only other task is the one that waits for
//! signals.

mod knobs;
mod mount;
mod run;

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use eggs_chaos::{Settings, Verdict};
use eggs_daemon::CancellationToken;
use eggs_trees::About;
use tokio::signal::unix::{SignalKind, signal};

use self::knobs::KnobArgs;
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::output::complain;

/// Exit code after an interrupt: 128 + SIGINT, as shells report it.
const INTERRUPTED: u8 = 130;

/// Test programs against the races of a network filesystem, on one machine
///
/// Several mounts show one plain directory, called the backing. Each mount is a client that sees the changes
/// of the others with a delay, and can fail. This needs FUSE, but no cluster and no root. When invoked as
/// chaosfs, this program runs `eggsctl chaos`.
#[derive(Debug, Args)]
pub struct ChaosArgs {
    #[command(subcommand)]
    command: ChaosCommand,
}

#[derive(Debug, Subcommand)]
enum ChaosCommand {
    Run(run::ChaosRunArgs),
    Replay(run::ChaosReplayArgs),
    Mount(mount::ChaosMountArgs),
    Umount(ChaosUmountArgs),
    Set(Set),
    Settle(Settle),
    Demo(ChaosDemoArgs),
    #[command(hide = true)]
    Serve(mount::ChaosServeArgs),
}

impl ChaosArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        match self.command {
            ChaosCommand::Run(run) => run.run(context),
            ChaosCommand::Replay(replay) => replay.run(context),
            ChaosCommand::Mount(mount) => mount.run(context).await,
            ChaosCommand::Umount(umount) => umount.run(context),
            ChaosCommand::Set(set) => set.run(context),
            ChaosCommand::Settle(settle) => settle.run(),
            ChaosCommand::Demo(demo) => demo.run(),
            ChaosCommand::Serve(serve) => serve.run(context),
        }
    }
}

/// Unmount chaos mounts, including those whose process has died
///
/// A mount that is in use is detached: programs that are using it keep it, but no others can reach it. No
/// other filesystem is touched.
#[derive(Debug, Args)]
struct ChaosUmountArgs {
    /// A mountpoint; may be repeated
    #[arg(long = "mount", value_name = "MOUNTPOINT")]
    mountpoints: Vec<PathBuf>,
    /// Unmount all chaos mounts at or below this directory [default without --mount: $MOUNT_BASE]
    #[arg(long, value_name = "DIR")]
    mount_base: Option<PathBuf>,
}

impl ChaosUmountArgs {
    fn run(mut self, context: &CommandContext) -> Outcome {
        let base = self.mount_base.or_else(|| variable("MOUNT_BASE").filter(|_| self.mountpoints.is_empty()));
        match base {
            Some(base) => {
                let found = eggs_chaos::mounts_below(&base).map_err(refused)?;
                if found.is_empty() && matches!(base.try_exists(), Ok(false)) {
                    warn(&format!("{}: no such file or directory", base.display()));
                }
                self.mountpoints.extend(found);
            }
            None if self.mountpoints.is_empty() => {
                return Err(CommandFailure::Usage(
                    "nothing to unmount: specify --mount MOUNTPOINT or --mount-base DIR".to_owned(),
                ));
            }
            None => {}
        }
        for mountpoint in &self.mountpoints {
            context.out.note(eggs_chaos::unmount(mountpoint).map_err(refused).map(|was_mounted| {
                let did = if was_mounted { "unmounted" } else { "nothing is mounted at" };
                print_line(context, format!("{did} {}", mountpoint.display()));
            }))?;
        }
        Ok(())
    }
}

/// Change the fault-injection settings (knobs) of running mounts, and print them
///
/// Knobs that are not given keep their values, except that --preset resets all but the seed. The CHAOSFS_
/// variables have no effect here.
#[derive(Debug, Args)]
#[command(mut_args(|arg| arg.env(None)))]
struct Set {
    /// A chaos mount, or a path in it
    #[arg(value_name = "MOUNTPOINT", required = true)]
    mountpoints: Vec<PathBuf>,
    #[command(flatten)]
    knobs: KnobArgs,
}

impl Set {
    fn run(self, context: &CommandContext) -> Outcome {
        self.mountpoints.iter().try_for_each(|path| eggs_chaos::check_mounted(path)).map_err(refused)?;
        let settings = Settings::from(self.knobs);
        for mountpoint in &self.mountpoints {
            let joined = eggs_chaos::set(mountpoint, &settings).map_err(refused)?;
            print_line(context, format!("{}: {}", joined.client, joined.knobs));
        }
        Ok(())
    }
}

/// Bring the views of all clients of a backing directory up to date, instead of sleeping
#[derive(Debug, Args)]
struct Settle {
    /// A mount of the backing directory, or a path in it [default: the mounts of `chaos run`, else all below
    /// $MOUNT_BASE, else all]
    #[arg(value_name = "MOUNTPOINT")]
    mountpoints: Vec<PathBuf>,
}

impl Settle {
    fn run(mut self) -> Outcome {
        if self.mountpoints.is_empty() {
            self.mountpoints.extend(variable("CHAOS_MOUNT_1"));
        }
        if !self.mountpoints.is_empty() {
            return self.mountpoints.iter().try_for_each(|path| eggs_chaos::settle(path)).map_err(refused);
        }
        let base = variable("MOUNT_BASE").unwrap_or_else(|| "/".into());
        eggs_chaos::settle_below(&base).map_err(refused)
    }
}

/// Demonstrate a race, without any setup
#[derive(Debug, Args)]
struct ChaosDemoArgs {
    name: DemoName,
    /// Write each client's log to this directory [default: $LOG_DIR]
    #[arg(long, value_name = "DIR")]
    log_dir: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum DemoName {
    /// Show the backing directory and the views of two clients side by side, while one client writes and
    /// renames
    Race,
    /// Two clients create the same Python environment: it breaks, and then works under a lock
    Venv,
}

impl ChaosDemoArgs {
    fn run(self) -> Outcome {
        let demo = match self.name {
            DemoName::Race => eggs_chaos::Demo::Race,
            DemoName::Venv => eggs_chaos::Demo::Venv,
        };
        let log_dir = self.log_dir.or_else(|| variable("LOG_DIR"));
        let stop = signals()?;
        match eggs_chaos::demo(demo, log_dir.as_deref(), &|| stop.is_cancelled()) {
            Ok(Verdict::Passed) => Ok(()),
            Ok(verdict) => Err(CommandFailure::refused("", format!("the demo {verdict}"))),
            Err(_) if stop.is_cancelled() => Err(CommandFailure::Ended(INTERRUPTED)),
            Err(error) => Err(refused(error)),
        }
    }
}

/// Prepares for a command that runs mounts: raises the limit on open files, and returns a token that a signal
/// cancels.
fn signals() -> Outcome<CancellationToken> {
    eggs_daemon::descriptors::raise_limit();
    let stop = eggs_daemon::signal::shutdown().about("signals")?;
    if !ignores_hangup() {
        let mut hangup = signal(SignalKind::hangup()).about("signals")?;
        let stop = stop.clone();
        // This task is never joined: it waits for the lifetime of the process.
        tokio::spawn(async move {
            hangup.recv().await;
            stop.cancel();
        });
    }
    Ok(stop)
}

/// Returns whether SIGHUP is ignored, as under `nohup`. Installing a handler would undo that.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 != 0)
}

fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

fn refused(error: eggs_chaos::Error) -> CommandFailure {
    CommandFailure::refused("", error)
}

/// Prints and flushes a line. Errors are ignored, because mounts must be cleaned up even if standard output
/// is closed.
fn print_line(context: &CommandContext, line: impl std::fmt::Display) {
    let _ = context.out.line(line).and_then(|()| context.out.flush());
}

fn warn(text: &str) {
    complain(&format!("eggsctl: chaos: warning: {text}"));
}
