//! `chaos mount`, and `chaos serve`, the background process that serves all mounts of one backing directory.

use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;
use eggs_chaos::{LogPlace, MountOptions, Source, parse_client};
use eggs_trees::About;

use super::knobs::{KnobArgs, without_empty_variable};
use super::{print_line, refused, signals, variable, warn};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::output::complain;

/// Mount a directory as one client of a network filesystem
///
/// Mount the directory once for each client. The command stays in the foreground, logs each stale or failed
/// answer with its reason, and unmounts when it exits.
#[derive(Debug, Args)]
#[command(mut_args(without_empty_variable))]
pub struct ChaosMountArgs {
    #[command(flatten)]
    backing: ChaosServeArgs,
    /// An empty directory
    #[arg(value_name = "MOUNTPOINT")]
    mountpoint: PathBuf,
    /// The name of the client. Mounts with the same name share caches and settings
    /// [default: client, client-2 …]
    #[arg(long, env = "CHAOSFS_CLIENT_ID", value_name = "NAME", value_parser = parse_client)]
    client_id: Option<String>,
    /// Return when the mount is ready; unmount it with `eggsctl chaos umount`
    #[arg(long)]
    background: bool,
    /// Append the log to this file
    #[arg(long, value_name = "FILE")]
    log_file: Option<PathBuf>,
    /// Append the log to CLIENT.log in this directory [default: $LOG_DIR]
    #[arg(long, value_name = "DIR")]
    log_dir: Option<PathBuf>,
    /// Log every request
    #[arg(long)]
    debug: bool,
    /// Write a line of JSON for each request to any mount of the backing directory
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Allow other users to access the mount. Users other than root can only set this if /etc/fuse.conf has
    /// user_allow_other
    #[arg(long)]
    allow_other: bool,
    #[command(flatten)]
    knobs: KnobArgs,
}

// The backing directory is the only argument that a mount's server gets.
#[derive(Debug, Args)]
pub struct ChaosServeArgs {
    /// The directory that contains the files
    #[arg(value_name = "BACKING")]
    path: PathBuf,
    /// BACKING is a directory of the cluster
    #[arg(long)]
    cluster: bool,
}

impl ChaosMountArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let backing = self.backing.checked(context).await?;
        let log_dir = self.log_dir.or_else(|| variable("LOG_DIR"));
        let options = MountOptions {
            mountpoint: self.mountpoint,
            client: self.client_id,
            knobs: self.knobs.into(),
            allow_other: self.allow_other,
            log: self.log_file.map(LogPlace::File).or(log_dir.map(LogPlace::Directory)),
            debug: self.debug,
            trace: self.trace,
        };
        let server = || {
            let mut command = eggsctl(context, &["chaos", "serve"], backing.cluster);
            command.args(backing.cluster.then_some("--cluster")).arg("--").arg(&backing.path);
            command
        };
        let token = signals()?;
        let stop = || token.is_cancelled();
        let mounted = backing.with_source(context, |source| {
            eggs_chaos::mount(source, &options, !self.background, &server, &stop)
        });
        let connection = mounted.map_err(refused)?;
        let joined = &connection.joined;
        let backing = backing.path.display();
        let mountpoint = options.mountpoint.display();
        print_line(
            context,
            format!(
                "mounted {backing} at {mountpoint} as {}, by process {}\n  {}",
                joined.client, joined.pid, joined.knobs
            ),
        );
        if !self.background {
            return connection.follow(&stop, &mut complain).map_err(refused);
        }
        if options.log.is_none() {
            warn("a mount in the background has no log without --log-dir or --log-file");
        }
        Ok(())
    }
}

impl ChaosServeArgs {
    pub fn run(self, context: &CommandContext) -> Outcome {
        let stop = signals()?;
        self.with_source(context, |source| eggs_chaos::serve(source, &|| stop.is_cancelled()))
            .map_err(refused)
    }

    /// Validates the backing directory and makes its path absolute, so that it works from another working
    /// directory. If that directory is in a cluster, the cluster is contacted here, where its errors can
    /// still be distinguished from other errors.
    async fn checked(&self, context: &CommandContext) -> Outcome<ChaosServeArgs> {
        let shown = self.path.display();
        if self.cluster {
            if !self.path.is_absolute() {
                return Err(CommandFailure::Usage(format!("{shown}: paths in the cluster are absolute")));
            }
            let path = self.path.as_os_str().as_bytes();
            context.client().await?.directory(path).await.about(&shown)?;
        }
        let path = std::path::absolute(&self.path).about(&shown)?;
        Ok(ChaosServeArgs { path: path.components().collect(), cluster: self.cluster })
    }

    fn with_source<T>(&self, context: &CommandContext, work: impl FnOnce(&Source<'_>) -> T) -> T {
        if !self.cluster {
            return work(&Source::Folder(&self.path));
        }
        let mount = |mountpoint: &Path| {
            let mut command = eggsctl(context, &["mount", "--foreground"], true);
            // The mount's standard error is an unnamed file, which cannot be rotated, so turn logging off.
            // The chaos process only reads the final error from that file.
            command.env("EGGS_LOG", "off");
            command.arg("--").arg(mountpoint).arg(&self.path);
            command
        };
        let name = format!("{}:{}", context.global.shuckle().join(","), self.path.display());
        work(&Source::Cluster { name: &name, mount: &mount })
    }
}

/// Returns a command that runs this program again as `eggsctl`, whatever its file is called.
fn eggsctl(context: &CommandContext, words: &[&str], needs_cluster: bool) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap_or_else(|_| "/proc/self/exe".into()));
    command.arg0("eggsctl").args(words);
    if needs_cluster {
        command.arg("--shuckle").arg(context.global.shuckle().join(","));
        // Make the path absolute, because the child has another working directory.
        let login = variable("EGGS_LOGIN_FILE").and_then(|login| std::path::absolute(login).ok());
        command.envs(login.map(|login| ("EGGS_LOGIN_FILE", login)));
    }
    command
}
