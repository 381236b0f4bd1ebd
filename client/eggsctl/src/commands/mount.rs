//! `mount`: mounts a directory of the cluster on this host.
//!
//! By default there are three processes. The command itself returns when the mount is ready. A small
//! background process supervises the process that serves the mount, and replaces it if it dies or hangs. With
//! `--foreground` the command serves the mount itself. `deploy/systemd/eggs-mount@.service` uses that mode,
//! with systemd as the supervisor. Containers have no systemd, and add `--keep-mounted`.

mod durable;
mod kept;
mod serve;

use std::ffi::{OsStr, OsString};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::builder::{OsStringValueParser, TypedValueParser as _};
use clap::{Args, ValueEnum};
use eggs_daemon::CancellationToken;
use eggs_mount::Unfit;
use eggs_proto::lease::{LEASE_MAX, LEASE_MIN};
use eggs_trees::times::typed_duration;
use eggs_trees::{About, ClusterPath, sizes};
use tokio::io::AsyncReadExt as _;

use self::durable::{DurabilityMode, DurableArg};
use crate::args::AtArg;
use crate::cache::{CacheArgs, CacheDir, PeerArgs, duration_or_none, period};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::logs::leave_terminal;

const INTERRUPTED: &str = "interrupted before it was mounted";
const ORDER_ADVICE: &str =
    "Unlike for mount(8), the local directory comes first: `eggsctl mount MOUNTPOINT /PATH`";

/// Mount a directory of the cluster
///
/// Programs use the mounted files like any other files. Returns when the mount is ready; `eggsctl umount`
/// unmounts it. If the mount process dies or hangs, a new one takes over. Below MOUNTPOINT, .eggs/at/TIME
/// shows the tree as it was at that time, .eggs/snapshots shows the snapshots, and .eggs/dead shows deleted
/// files.
///
/// Users other than root need fusermount3 (package fuse3). In /etc/fstab a mount is a line like
/// `127.0.0.1:5000:/PATH MOUNTPOINT eggsfs _netdev,allow_other 0 0`.
#[derive(Debug, Args)]
pub struct MountArgs {
    /// An empty directory on this host
    #[arg(value_name = "MOUNTPOINT")]
    mountpoint: PathBuf,
    /// The directory of the cluster to mount
    #[arg(value_name = "PATH", default_value = "/", value_parser = OsStringValueParser::new().try_map(|typed| mounted_path(&typed)))]
    path: ClusterPath,
    #[command(flatten)]
    at: AtArg,
    /// Mount read-only
    #[arg(long)]
    read_only: bool,
    /// Let other users access the mount, subject to file permissions. Users other than root can use this
    /// option only if /etc/fuse.conf has user_allow_other
    #[arg(long)]
    allow_other: bool,
    /// Show everything as owned by this user
    #[arg(long, value_name = "UID")]
    uid: Option<u32>,
    /// Show everything as owned by this group
    #[arg(long, value_name = "GID")]
    gid: Option<u32>,
    /// Show the stored owners, and give new files the owner of the calling process. Without this and
    /// --allow-other, a user who has the role none, a grant to write, or a uid in the cluster is shown as the
    /// owner of everything
    #[arg(long)]
    stored_owners: bool,
    /// How long names and attributes are cached. With --offline, the default is 0
    #[arg(long, value_name = "TIME", default_value = "1s", default_value_if("offline", "true", "0s"), value_parser = duration_or_none)]
    meta_ttl: Duration,
    /// How long a program waits for an unresponsive cluster before it gets an error
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = typed_duration)]
    grace: Duration,
    #[command(flatten)]
    cache_dir: CacheDir,
    #[command(flatten)]
    cache: CacheArgs,
    /// Do not read or fill the cache, and do not query peers
    #[arg(long, conflicts_with_all = ["cache_size", "cache_ttl", "cache", "offline"])]
    no_cache: bool,
    /// How often expired entries are pruned from the cache, or `never`
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = period)]
    prune_every: Duration,
    #[command(flatten)]
    peers: PeerArgs,
    /// Log a line each time this much more has been read or written, with the share of each tier; 0 disables
    /// this
    #[arg(long, value_name = "SIZE", default_value = "0", value_parser = sizes::typed)]
    log_progress: u64,
    /// While the cluster is unreachable, show names as they were last seen, and read files from the cache
    #[arg(long)]
    offline: bool,
    /// How much written data may wait in the cache directory. A program that writes more out of order before
    /// it closes its file gets "no space left on device"
    #[arg(long, value_name = "SIZE", default_value = "16G", value_parser = sizes::typed)]
    staging_size: u64,
    /// Discard a new file if its writer is killed, instead of keeping the part that was written. Not for
    /// databases
    #[arg(long)]
    whole_files: bool,
    #[command(flatten)]
    durable: DurableArg,
    /// Take no holds (delegations) on directories, not even for reading. The mount is slower, but other hosts
    /// never wait 6 s for a directory when the mount dies
    #[arg(long, conflicts_with = "durable")]
    no_holds: bool,
    /// The scope of flock and fcntl locks. In a read-only mount, locks are always local to this host
    #[arg(long, value_name = "WHERE", value_enum, default_value = "cluster")]
    locks: LockScope,
    /// How long this mount's locks remain after it has died or been cut off
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = lock_ttl)]
    lock_ttl: Duration,
    /// Do not allow programs to be run from the mount
    #[arg(long)]
    no_exec: bool,
    /// Honor the setuid and setgid bits of programs (root only). Anyone who may write to the directory can
    /// then become root on this host
    #[arg(long)]
    suid: bool,
    /// Allow device files to be opened (root only). Anyone who may write to the directory can then access
    /// this host's devices
    #[arg(long)]
    dev: bool,
    /// Keep file handles valid, so that an NFS server can export the mount. They are stored in the cache
    /// directory
    #[arg(long, conflicts_with = "at")]
    nfs: bool,
    /// Maximum number of concurrent content reads, and of concurrent writes. Each request goes to the disks
    /// of one span [default: as memory allows]
    #[arg(long, value_name = "N")]
    max_requests: Option<NonZeroU16>,
    /// The priority of background cache pruning, from 0 (normal) to 19 (lowest)
    #[arg(long, value_name = "N", default_value_t = 19, value_parser = clap::value_parser!(u8).range(..=19))]
    nice: u8,
    /// Stay in the foreground until unmounted: for systemd and containers. Exit code 4 means that written
    /// data was lost at the unmount. Unfinished files do not count as lost, since they can be undeleted
    #[arg(long)]
    foreground: bool,
    /// For containers, as root: never uncover the mountpoint. A process that dies or hangs is replaced, and
    /// SIGTERM flushes written data without unmounting. Until the next start, programs get "transport
    /// endpoint is not connected" instead of an empty directory
    #[arg(long, requires = "foreground")]
    keep_mounted: bool,
    /// The log file of a background mount
    /// [default: /var/log/eggsfs/mount.log; of users other than root: $XDG_STATE_HOME/eggsfs/mount.log]
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    /// Serve /metrics (Prometheus) and /healthz on this address, such as 127.0.0.1:9500. These endpoints need
    /// no login
    #[arg(long, value_name = "ADDRESS")]
    metrics: Option<SocketAddr>,
    /// A TOML file with more options, such as `cache-size = "500G"`. Variables such as EGGS_MOUNT_CACHE_SIZE
    /// override it, and the command line overrides both
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,

    /// The role of this background process
    #[arg(long, hide = true, value_enum, conflicts_with = "foreground")]
    process: Option<MountProcessRole>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum LockScope {
    Cluster,
    Host,
}

fn lock_ttl(text: &str) -> Result<Duration, String> {
    let ttl = typed_duration(text)?;
    (LEASE_MIN..=LEASE_MAX)
        .contains(&ttl)
        .then_some(ttl)
        .ok_or_else(|| "it must be from 1s to 7 days".to_owned())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum MountProcessRole {
    /// Supervises the child process.
    Parent,
    /// Serves the mount.
    Child,
    /// Serves the mount, logs to standard error, and never unmounts. `eggs-csi mounter` also starts processes
    /// with this role.
    Kept,
}

/// Converts the exit code of a child process into an outcome. The child has already printed its error.
fn exit_outcome(code: Option<i32>) -> Outcome {
    match code {
        Some(0) => Ok(()),
        code => Err(CommandFailure::Ended(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1))),
    }
}

fn mounted_path(typed: &std::ffi::OsStr) -> Result<ClusterPath, String> {
    ClusterPath::typed(typed).map_err(|why| format!("{why}. {ORDER_ADVICE}"))
}

impl MountArgs {
    /// Returns whether the user ran this command. False in the processes that a mount spawns, which get all
    /// their settings as arguments.
    pub fn is_typed(&self) -> bool {
        self.process.is_none()
    }

    pub async fn run(self, context: &CommandContext) -> Outcome {
        let stop = eggs_daemon::signal::shutdown().about("signals")?;
        match self.process {
            None if self.foreground => {
                crate::logs::start(context.global.verbose.max(1));
                if self.keep_mounted {
                    self.keep(context, &stop).await
                } else {
                    self.serve(context, &stop, None).await
                }
            }
            Some(MountProcessRole::Kept) => {
                crate::logs::start(context.global.verbose.max(1));
                self.serve(context, &stop, None).await
            }
            None => self.begin(context, &stop).await,
            Some(MountProcessRole::Parent) => self.supervise(context, &stop).await,
            Some(MountProcessRole::Child) => {
                let log = self.begin_log(context)?;
                self.serve(context, &stop, Some(&log)).await
            }
        }
    }

    fn refused(&self, error: &io::Error) -> CommandFailure {
        CommandFailure::io(self.mountpoint.display(), error)
    }

    fn unfit(&self, error: Unfit) -> CommandFailure {
        match error {
            Unfit::Io(error) if error.kind() == io::ErrorKind::NotFound && !self.path.is_root() => {
                let reason = format!("no such local directory. {ORDER_ADVICE}");
                CommandFailure::refused(self.mountpoint.display(), reason)
            }
            Unfit::Io(error) => self.refused(&error),
            error => CommandFailure::refused(self.mountpoint.display(), error),
        }
    }

    /// Starts the background processes, and waits until the mount is ready.
    async fn begin(&self, context: &CommandContext, stop: &CancellationToken) -> Outcome {
        // Check the mountpoint here, because the background processes check the log path first. If the log is
        // below a mountpoint of `/` or `/var`, the error should blame the mountpoint.
        eggs_mount::prepare(&self.mountpoint).map_err(|error| self.unfit(error))?;
        let at = self.instant(context).await?;
        let command = std::env::current_exe()
            .and_then(|program| self.command(&program, context, MountProcessRole::Parent, at.as_deref()));
        let mut command = command.map_err(|error| self.refused(&error))?;
        // An inherited working directory would keep its file system from being unmounted.
        command.current_dir("/").stdin(Stdio::null()).stdout(Stdio::piped());
        let parent = tokio::process::Command::from(command).spawn();
        let mut parent = parent.map_err(|error| self.refused(&error))?;
        let mut said = Vec::new();
        if let Some(stdout) = &mut parent.stdout {
            tokio::select! {
                read = stdout.read_to_end(&mut said) => drop(read.map_err(|error| self.refused(&error))?),
                () = stop.cancelled() => {
                    eggs_mount::terminate(&parent);
                    return Err(CommandFailure::refused(self.mountpoint.display(), INTERRUPTED));
                }
            }
        }
        if said.is_empty() {
            // The supervisor shares our standard error, so it has already printed its error.
            return exit_outcome(parent.wait().await.map_err(|error| self.refused(&error))?.code());
        }
        context.out.bytes(&said)?;
        context.out.flush()
    }

    /// Resolves `--at` to an absolute time for child processes, so that `10min` means the same instant
    /// whenever a child starts.
    async fn instant(&self, context: &CommandContext) -> Outcome<Option<String>> {
        if self.at.typed().is_none() {
            return Ok(None);
        }
        let time = self.at.time(context.client().await?, std::slice::from_ref(&self.path)).await?;
        Ok(Some(time.0.to_string()))
    }

    /// Builds the command line that runs this mount in another process, with the role `process`.
    fn command(
        &self,
        program: &Path,
        context: &CommandContext,
        process: MountProcessRole,
        at: Option<&str>,
    ) -> io::Result<Command> {
        let global = &context.global;
        let milliseconds = |duration: Duration| format!("{}ms", duration.as_millis());
        let mut command = Command::new(program);
        command.arg("mount").args((0..global.verbose).map(|_| "-v"));
        command.arg("--shuckle").arg(global.shuckle().join(","));
        command.arg("--meta-ttl").arg(milliseconds(self.meta_ttl));
        command.arg("--grace").arg(milliseconds(self.grace));
        command.arg("--locks").arg(if self.locks == LockScope::Host { "host" } else { "cluster" });
        command.arg("--lock-ttl").arg(milliseconds(self.lock_ttl));
        command.arg("--staging-size").arg(self.staging_size.to_string());
        command.arg("--prune-every").arg(milliseconds(self.prune_every)).args(self.cache.arguments());
        command.arg("--log-progress").arg(self.log_progress.to_string()).args(self.peers.arguments());
        command.arg("--process").arg(match process {
            MountProcessRole::Parent => "parent",
            MountProcessRole::Child => "child",
            MountProcessRole::Kept => "kept",
        });
        let flags = [
            (self.read_only, "--read-only"),
            (self.allow_other, "--allow-other"),
            (self.stored_owners, "--stored-owners"),
            (self.no_exec, "--no-exec"),
            (self.suid, "--suid"),
            (self.dev, "--dev"),
            (self.nfs, "--nfs"),
            (self.whole_files, "--whole-files"),
            (self.no_holds, "--no-holds"),
            (self.no_cache, "--no-cache"),
            (self.offline, "--offline"),
            (self.durable.typed == Some(DurabilityMode::Close), "--durable=close"),
            (self.durable.typed == Some(DurabilityMode::Fsync), "--durable=fsync"),
        ];
        command.args(flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)));
        let log = self.log.as_deref().map(std::path::absolute).transpose()?;
        let cache_dir = self.cache_dir.typed.as_deref().map(std::path::absolute).transpose()?;
        let values: [(&str, Option<OsString>); 9] = [
            ("--max-requests", self.max_requests.map(|most| most.to_string().into())),
            ("--nice", Some(self.nice.to_string().into())),
            ("--timeout", global.typed_timeout.map(|timeout| milliseconds(timeout).into())),
            ("--at", at.map(Into::into)),
            ("--uid", self.uid.map(|uid| uid.to_string().into())),
            ("--gid", self.gid.map(|gid| gid.to_string().into())),
            ("--metrics", self.metrics.map(|address| address.to_string().into())),
            ("--log", log.map(PathBuf::into_os_string)),
            ("--cache-dir", cache_dir.map(PathBuf::into_os_string)),
        ];
        for (name, value) in values {
            if let Some(value) = value {
                command.arg(name).arg(value);
            }
        }
        // The background processes have a different working directory, so make the path absolute.
        if let Some(login) = std::env::var_os("EGGS_LOGIN_FILE").filter(|login| !login.is_empty()) {
            command.env("EGGS_LOGIN_FILE", std::path::absolute(login)?);
        }
        command.arg("--").arg(std::path::absolute(&self.mountpoint)?);
        command.arg(OsStr::from_bytes(self.path.as_bytes()));
        Ok(command)
    }

    /// Runs the background supervisor, which does not serve the mount itself.
    async fn supervise(&self, context: &CommandContext, stop: &CancellationToken) -> Outcome {
        // Start a new session, so that the terminal's signals and hangup do not reach this process.
        let _ = rustix::process::setsid();
        let log = self.begin_log(context)?;
        let ready = |said: &[u8]| {
            let mut out = io::stdout().lock();
            out.write_all(said)?;
            out.flush()?;
            drop(out);
            leave_terminal(&log)
        };
        let child = |program: &Path| self.command(program, context, MountProcessRole::Child, self.at.typed());
        let status = eggs_mount::keep_running(child, self.grace, stop, ready).await;
        exit_outcome(status.map_err(|error| self.refused(&error))?.code())
    }

    /// Redirects this process's logs to the log file that all mounts share, and returns its path.
    fn begin_log(&self, context: &CommandContext) -> Outcome<PathBuf> {
        let path = self.log.clone().or_else(eggs_mount::default_log);
        let path = path.ok_or_else(|| {
            CommandFailure::Usage("HOME is not set; specify a log file with --log".to_owned())
        })?;
        // If the mountpoint no longer exists, the child reports the error.
        let mountpoint = eggs_mount::full(&self.mountpoint).unwrap_or_else(|_| self.mountpoint.clone());
        eggs_mount::outside_mounts(&path, &mountpoint).about(path.display())?;
        let log = crate::logs::start_up(context.global.verbose, true);
        log.switch_to_file(&path).about(path.display())?;
        Ok(path)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::command_line::{self as cli, EggsctlCli};

    #[test]
    fn systemd_unit_command_line_parses() {
        let unit = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/systemd/eggs-mount@.service");
        let unit = std::fs::read_to_string(unit).unwrap();
        let command = |key: &str| {
            let line = unit.lines().find_map(|line| line.strip_prefix(key)).unwrap();
            // Expand the variables as systemd does.
            let line = line.replace("$OPTIONS", "--allow-other").replace("${DIRECTORY}", "/");
            let line = line.replace("%f", "/mnt/data");
            EggsctlCli::try_parse_from(line.split(' ')).unwrap().command
        };
        let cli::Command::Mount(mount) = command("ExecStart=") else { panic!("not mount") };
        assert!(mount.foreground && mount.allow_other && mount.mountpoint == Path::new("/mnt/data"));
        // systemd also runs `ExecStop` after a crash, and programs would then write to the directory
        // underneath the mount.
        assert!(!unit.contains("\nExecStop"));
        assert!(unit.contains("\nEnvironment=DIRECTORY=/ OPTIONS=--allow-other\n"));
        let lost = format!("\nRestartPreventExitStatus={} 130\n", eggs_mount::LOST);
        assert!(unit.contains(&lost), "no {lost}");
    }
}
