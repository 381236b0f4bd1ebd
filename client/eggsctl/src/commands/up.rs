//! `up`: runs a whole cluster in this process, or with `--detach` in a background process.
//!
//! Nothing is written to the data directory before the cluster has opened it. A directory that is in use, or
//! has other files or a newer format, is therefore rejected without being changed.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use clap::builder::{PathBufValueParser, TypedValueParser as _};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args};
use eggs_daemon::memory::MetadataArgs;
use eggs_embedded::{Cluster, Config, DiskPath, Grown, IndexArgs, JanitorSettings, PidFile};
use eggs_proto::BlockServiceId;
use eggs_s3::Gateway;
use eggs_trees::About;
use eggs_trees::path::quoted;
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};
use tokio_util::sync::CancellationToken;

use crate::build;
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::global::{DEFAULT_DATA, data_directory};
use crate::logs;
use crate::start_notes::StartNote;

/// Interval at which startup reports how many shards are left to check.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Start a whole cluster in one process
///
/// The cluster has a registry, 256 metadata shards, a coordinator and disks, with the same wire protocol and
/// disk formats as separate services. With --replicas 3 it has three hosts. It runs until Ctrl-C, SIGTERM or
/// `eggsctl down`, and the data survives restarts.
///
/// Give it real disks with --disk. It remembers them, and keeps backups of the metadata on them for
/// `eggsctl restore`.
///
/// Otherwise its disks are the directories disks/00, disks/01, … in the data directory. If such a directory
/// is missing, its disk is lost. The cluster creates a new disk there at its next start only if the old one
/// was drained or removed and is empty (`eggsctl disk ls`), or is no longer listed (`eggsctl disk forget`).
#[derive(Debug, Args)]
pub struct UpArgs {
    #[arg(long, env = "EGGS_DATA", value_name = "DIR", help = format!("Data directory, created if missing [default: {}]", DEFAULT_DATA), value_parser = PathBufValueParser::new().try_map(eggs_daemon::args::folder))]
    data: Option<PathBuf>,

    /// Address and port to listen on; port 0 picks a free one. Once other hosts have joined, this and
    /// --advertise are remembered
    #[arg(long, env = "EGGS_LISTEN", value_name = "ADDR:PORT", default_value = "127.0.0.1:5000", value_parser = eggs_daemon::args::listen_address)]
    listen: SocketAddr,

    /// The name or address at which others reach the cluster, with the port if it differs from the listening
    /// port. Needed with --listen 0.0.0.0
    #[arg(long, env = "EGGS_ADVERTISE", value_name = "HOST[:PORT]", value_parser = advertised)]
    advertise: Option<(String, Option<u16>)>,

    /// Make a new cluster require a login. Without this, a cluster that listens beyond loopback is open to
    /// everyone
    #[arg(long)]
    closed: bool,

    /// Number of disks in the data directory [default: 8 in a new directory, else those it has]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=100))]
    disks: Option<u16>,

    /// A disk: an empty directory, as in /mnt/a or /mnt/a:HDD, or the new path of one that has moved. Can be
    /// repeated, and is remembered. Or a bucket beside the disks, as in s3://bucket/prefix:CLOUD: give that
    /// at every start, with its credentials in the environment
    #[arg(long, value_name = "PATH[:CLASS]", value_parser = disk, num_args = 1..)]
    disk: Vec<UpDiskArg>,

    /// The id of a permanently lost disk of --disk, so that a new disk is created in its empty directory. Can
    /// be repeated
    #[arg(long, value_name = "ID")]
    replaced: Vec<BlockServiceId>,

    /// Replicas of all metadata, each on a host of its own within this process: 1, 3 or 5
    /// [default: 1 in a new directory, else those it has]. The hosts listen on the port of --listen and the
    /// following ones
    #[arg(long, value_name = "N", value_parser = crate::args::replicas)]
    replicas: Option<u32>,

    /// Run in the background; the command returns when the cluster is ready
    #[arg(short, long)]
    detach: bool,

    /// Let leaders serve reads without contacting the other replicas, which is safe as long as clocks run at
    /// the same rate
    #[arg(long)]
    read_lease: bool,

    /// Run no janitor: nothing is repaired, checked or erased unless a separate eggs-janitor runs
    #[arg(long)]
    no_janitor: bool,

    /// A TOML file with more options, such as `disk = ["/mnt/a", "/mnt/b"]`. Variables such as EGGS_UP_DISK
    /// override it, and the command line overrides both
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,

    #[command(flatten)]
    memory: MetadataArgs,

    #[command(flatten)]
    index: IndexArgs,

    #[command(flatten)]
    certificate: eggs_dashboard::DashboardArgs,

    /// Serve S3 too, on this address and port; `eggsctl s3 key add` creates access keys
    #[arg(long, value_name = "ADDR:PORT", num_args = 0..=1, default_missing_value = eggs_s3::args::DEFAULT_LISTEN, value_parser = eggs_daemon::args::listen_address, help_heading = "S3")]
    s3: Option<SocketAddr>,

    #[command(flatten, next_help_heading = "S3")]
    gateway: eggs_s3::args::Settings,

    #[command(flatten, next_help_heading = "Janitor (repairs, checks, cleans up)")]
    janitor: JanitorSettings,

    /// Marks the background process that --detach starts
    #[arg(long, hide = true, conflicts_with = "detach")]
    background: bool,

    /// Whether `--listen` has its default value because no flag, variable or file has set it.
    #[arg(skip)]
    has_default_listen: bool,
}

/// One value of `--disk`.
#[derive(Debug, Clone)]
enum UpDiskArg {
    Folder(DiskPath),
    Bucket(eggs_cloud::Address),
}

impl UpArgs {
    /// Returns whether the user started this process. False in the background process, which gets all
    /// settings as flags.
    pub fn is_typed(&self) -> bool {
        !self.background
    }

    /// Records whether `--listen` was left at its default.
    pub fn note_defaults(&mut self, given: &ArgMatches) {
        self.has_default_listen = given.value_source("listen") == Some(ValueSource::DefaultValue);
    }

    /// Restores the remembered addresses of a cluster that other hosts have joined, unless another address
    /// was given.
    fn keep_address(&mut self, data: &Path) -> Outcome {
        let grown = Grown::read(data).map_err(|error| CommandFailure::refused("", error))?;
        if let Some(grown) = grown.filter(|_| self.has_default_listen) {
            self.listen = grown.listen;
            self.advertise = self.advertise.take().or_else(|| advertised(&grown.advertise).ok());
        }
        Ok(())
    }

    /// Records the listen options if they make the cluster reachable from other machines, or warns if only
    /// the options of an earlier start did. The earlier options are not reused, so that a start never opens
    /// the port without being asked to.
    fn note_listen(&self, data: &Path) {
        if !self.listen.ip().is_loopback() {
            let advertise = self.typed_advertise().map(|address| format!(" --advertise {address}"));
            StartNote::Listen
                .write(data, &[&format!("--listen {}{}", self.listen, advertise.unwrap_or_default())]);
        } else if let Some(options) = StartNote::Listen.typed(data) {
            eprintln!(
                "eggsctl: up: other machines cannot reach this cluster, but it was previously started with {options}: specify that at every start, or delete {} to silence this warning",
                StartNote::Listen.path(data).display()
            );
        }
    }

    /// Warns if this machine does not have the advertised address. The services reach each other at that
    /// address, so the start would wait in vain.
    fn warn_of_foreign_address(&self) {
        let Some((host, _)) = &self.advertise else { return };
        if eggs_daemon::is_foreign_address(&format!("{host}:{}", self.listen.port())) {
            eprintln!(
                "eggsctl: up: this machine does not have the address {host}. Unless that is forwarded here, the start will fail: \
                 start again with --advertise and the machine's name or new address"
            );
        }
    }

    fn typed_advertise(&self) -> Option<String> {
        let (host, port) = self.advertise.as_ref()?;
        Some(port.map_or_else(|| host.clone(), |port| format!("{host}:{port}")))
    }

    pub async fn run(mut self, context: &CommandContext) -> Outcome {
        let data = data_directory(self.data.as_deref())?;
        self.keep_address(&data)?;
        let stop = eggs_daemon::signal::shutdown().about("signals")?;
        if self.detach {
            return self.detached(context, &data, stop).await;
        }
        if self.background {
            // A new session protects the process from the terminal's signals and hangup. This fails only if
            // the process already leads a session.
            let _ = rustix::process::setsid();
        }
        self.warn_of_foreign_address();
        let started = Instant::now();
        let held = logs::start_up(context.global.verbose, self.background);
        eggs_daemon::logging::abort_on_panic();
        eggs_daemon::watchdog::feed();
        let gateway = Gateway::bind_if(self.s3, &self.gateway)
            .await
            .map_err(|error| CommandFailure::refused("", error))?;
        let host = self.advertise.as_ref().map_or("127.0.0.1", |(host, _)| host.as_str());
        let endpoint = gateway.as_ref().map(|gateway| gateway.endpoint(host));
        let mut cluster = tokio::select! {
            cluster = self.start(&data, endpoint.clone()) => cluster?,
            // Abandon the start, as in a crash. This is safe because nothing has been acknowledged yet.
            () = stop.cancelled() => return Err(interrupted(&data)),
        };
        let log = data.join("log/eggsctl.log");
        held.switch_to_file(&log).about(data.display())?;
        let pid_file = PidFile::create(&data).about(data.display())?;
        warn_of_disks(&cluster);
        note_s3(&data, self.s3.zip(endpoint));
        self.note_listen(&data);
        let s3 = gateway
            .as_ref()
            .map(|gateway| format!("{}://{}/", gateway.scheme(), reachable(gateway.address())));
        let gateway = gateway.map(|gateway| gateway.spawn(cluster.client()));
        let checked = stop.run_until_cancelled(await_checks(&mut cluster)).await;
        if let Err(failure) = checked.unwrap_or_else(|| Err(interrupted(&data))) {
            if let Some(gateway) = gateway {
                gateway.stop().await;
            }
            cluster.stop().await;
            return Err(failure);
        }
        if let Some(gateway) = &gateway {
            gateway.await_buckets().await;
        }
        if let Some(what) = cluster.awaited() {
            eprintln!(
                "eggsctl: up: this host is running, but the cluster is still waiting for its other hosts: {what}"
            );
        }
        for doubt in Box::pin(cluster.doubts()).await {
            eprintln!("eggsctl: up: {doubt}");
        }
        let seconds = started.elapsed().as_secs_f64();
        let is_open = cluster.is_open();
        let hosts = cluster.hosts().filter(|_| cluster.replicas() > 1);
        let hosts: Vec<_> = hosts.map(|(name, address)| (name, reachable(address).to_string())).collect();
        if !is_open && let Err(error) = cluster.own_root().await {
            tracing::warn!(%error, "the root directory still belongs to root");
        }
        let state = ReadyMessageFlags { is_new: cluster.is_new(), is_open, is_background: self.background };
        let usual = usual_cluster(context.global.shuckle(), cluster.address(), self.advertise.as_ref());
        let text = ready(seconds, (&data, &log), (cluster.address(), s3), &usual, &hosts, state);
        let out = &context.out;
        // Ignore write errors: a running cluster must not stop because the reader of its output has exited.
        let _ = out.prose(READY_INDENT, text).and_then(|()| out.flush());
        if self.background {
            logs::leave_terminal(&log).about(log.display())?;
        }
        eggs_daemon::systemd::ready();
        let ended = tokio::select! {
            () = stop.cancelled() => Ok(()),
            why = cluster.failed() => Err(CommandFailure::refused(data.display(), why)),
        };
        eggs_daemon::systemd::stopping();
        let stopping = Instant::now();
        let _ = out.line("stopping").and_then(|()| out.flush());
        if let Some(gateway) = gateway {
            gateway.stop().await;
        }
        cluster.stop().await;
        drop(pid_file);
        let _ = out.line(format_args!("stopped in {:.2} s", stopping.elapsed().as_secs_f64()));
        let _ = out.flush();
        ended
    }

    async fn start(&self, data: &Path, s3_endpoint: Option<String>) -> Outcome<Cluster> {
        let config = Config {
            data: data.to_owned(),
            listen: self.listen,
            disks: self.disks.map(usize::from),
            replicas: self.replicas,
            read_lease: self.read_lease,
            janitor: (!self.no_janitor).then(|| self.janitor.clone()),
        };
        let mut more = eggs_embedded::More::default();
        (more.closed, more.advertise) = (self.closed, self.advertise.clone());
        more.certificate = self.certificate.clone();
        more.s3_endpoint = s3_endpoint;
        more.replaced = self.replaced.clone();
        more.metadata_memory = self.memory.metadata_memory;
        more.index = self.index;
        more.returns_unchecked = true;
        let mut buckets = Vec::new();
        for disk in self.disk.iter().cloned() {
            match disk {
                UpDiskArg::Folder(folder) => more.disks.push(folder),
                UpDiskArg::Bucket(address) => buckets.push(address),
            }
        }
        more.buckets = eggs_embedded::open_buckets(&buckets, &self.janitor.cloud)
            .map_err(|why| CommandFailure::refused("", why))?;
        let mut cluster =
            Cluster::start_with(config, more).await.map_err(|error| CommandFailure::refused("", error))?;
        if self.closed && cluster.is_open() {
            // The hosts may not have learned yet that the cluster is closed.
            await_checks(&mut cluster).await?;
        }
        if self.closed && cluster.is_open() {
            cluster.stop().await;
            let why = "this cluster was created as an open cluster: start it without --closed, and run `eggsctl close`";
            return Err(CommandFailure::refused(data.display(), why));
        }
        Ok(cluster)
    }

    /// Runs this program again in the background, and waits until that process reports that it is ready.
    async fn detached(&self, context: &CommandContext, data: &Path, stop: CancellationToken) -> Outcome {
        const CHILD: &str = "background process";
        let mut child = self.spawn(context, data).about(CHILD)?;
        let mut said = Vec::new();
        if let Some(stdout) = &mut child.stdout {
            // The read ends when the child closes its standard output, because it is ready or has exited.
            let Some(read) = stop.run_until_cancelled(stdout.read_to_end(&mut said)).await else {
                eggs_mount::terminate(&child);
                let _ = child.wait().await;
                return Err(interrupted(data));
            };
            read.about(CHILD)?;
        }
        if said.is_empty() {
            // The child has printed the reason to the standard error that it shares with us.
            let status = child.wait().await.about(CHILD)?;
            return Err(match status.code() {
                Some(_) => CommandFailure::Reported,
                None => CommandFailure::refused(
                    data.display(),
                    format!("the background process exited: {status}"),
                ),
            });
        }
        context.out.prose(READY_INDENT, String::from_utf8_lossy(&said).trim_end())?;
        if self.s3.is_some() && context.out.is_terminal() {
            context.out.line("  s3 key     eggsctl s3 key add NAME --role writer")?;
        }
        context.out.flush()
    }

    fn spawn(&self, context: &CommandContext, data: &Path) -> std::io::Result<Child> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("up").arg("--background").arg("--data").arg(data);
        command.arg("--listen").arg(self.listen.to_string());
        if let Some(disks) = self.disks {
            command.arg("--disks").arg(disks.to_string());
        }
        if let Some(replicas) = self.replicas {
            command.arg("--replicas").arg(replicas.to_string());
        }
        for disk in self.disk.iter().cloned() {
            command.arg(match disk {
                UpDiskArg::Folder(mut folder) => {
                    folder.path = std::path::absolute(&folder.path)?;
                    format!("--disk={folder}")
                }
                UpDiskArg::Bucket(address) => format!("--disk={address}:CLOUD"),
            });
        }
        command.args(self.replaced.iter().map(|id| format!("--replaced={id}")));
        let memory = [("metadata", self.memory.metadata_memory), ("index", self.index.index_memory)];
        command.args(
            memory.iter().filter_map(|&(name, bytes)| Some(format!("--{name}-memory={}K", bytes? >> 10))),
        );
        command.args(self.read_lease.then_some("--read-lease")).args(self.closed.then_some("--closed"));
        command.args(self.typed_advertise().map(|address| format!("--advertise={address}")));
        command.args(self.s3.map(|address| format!("--s3={address}"))).args(self.gateway.to_flags()?);
        command.args(self.certificate.to_flags()?);
        command.args(self.janitor.to_flags()).args(self.no_janitor.then_some("--no-janitor"));
        command.args((0..context.global.verbose).map(|_| "-v"));
        // An inherited working directory would keep its file system from being unmounted.
        command.current_dir("/").env(PROGRAM, program());
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit()).spawn()
    }
}

/// Waits until all shards are checked and serving, and periodically prints how many are left. The cluster
/// handles requests meanwhile.
async fn await_checks(cluster: &mut Cluster) -> Outcome {
    if cluster.unchecked() > 0 {
        // Report readiness now, because checking the shards may take longer than systemd waits for a start.
        eggs_daemon::systemd::ready();
    }
    let all = u32::from(eggs_proto::limits::SHARDS) * cluster.replicas();
    while cluster.unchecked() > 0 {
        if let Ok(ready) = tokio::time::timeout(PROGRESS_INTERVAL, cluster.ready()).await {
            return ready.map_err(|error| CommandFailure::refused("", error));
        }
        // Ignore write errors: the terminal may be closed during a long check, which must not stop the
        // cluster.
        let left = cluster.unchecked();
        let mut stderr = std::io::stderr();
        let _ = writeln!(stderr, "eggsctl: up: serving, and checking the shards: {left} of {all} left");
    }
    cluster.ready().await.map_err(|error| CommandFailure::refused("", error))
}

fn disk(text: &str) -> Result<UpDiskArg, String> {
    if text.contains("://") {
        eggs_embedded::bucket(text).map(UpDiskArg::Bucket)
    } else {
        text.parse().map(UpDiskArg::Folder)
    }
}

fn warn_of_disks(cluster: &Cluster) {
    for line in cluster.missing_disks() {
        eprintln!("eggsctl: up: {line}");
    }
    if cluster.disks() == 1 {
        eprintln!(
            "eggsctl: up: there is only one disk, so files have only one copy. A second copy is created when you add a drive with --disk"
        );
    }
}

/// Records that the cluster was started with S3, or warns if only an earlier start had it. The recorded
/// address alone must not start a gateway, which would lack its certificate and its other settings.
fn note_s3(data: &Path, s3: Option<(SocketAddr, String)>) {
    if let Some((typed, endpoint)) = s3 {
        StartNote::S3.write(data, &[&typed.to_string(), &endpoint]);
    } else if let Some(address) = StartNote::S3.typed(data) {
        eprintln!(
            "eggsctl: up: S3 is off, but the cluster was previously started with --s3 {address}: specify that at every start, or delete {} to silence this warning",
            StartNote::S3.path(data).display()
        );
    }
}

fn advertised(text: &str) -> Result<(String, Option<u16>), String> {
    let check = eggs_daemon::args::advertised_address;
    match text.rsplit_once(':').filter(|_| check(text).is_ok()) {
        Some((host, port)) => Ok((host.to_owned(), port.parse().ok())),
        None => check(&format!("{text}:1")).map(|_| (text.to_owned(), None)),
    }
}

fn interrupted(data: &Path) -> CommandFailure {
    CommandFailure::refused(data.display(), "interrupted before the cluster was ready")
}

/// The column at which the values in the message of a ready cluster begin.
const READY_INDENT: usize = 13;
/// Environment variable that passes the program name, as the user typed it, to the background process.
const PROGRAM: &str = "EGGSCTL_PROGRAM";

/// Returns the program name as it was typed: `eggsctl`, or a path such as `target/release/eggsctl`.
fn program() -> String {
    let typed = || std::env::args().next().filter(|name| name.contains('/'));
    std::env::var(PROGRAM).ok().or_else(typed).unwrap_or_else(|| "eggsctl".to_owned())
}

/// Returns the addresses that commands use by default. A login may know this cluster by several names, which
/// are all replaced by its local address.
fn usual_cluster(
    known: Vec<String>,
    address: SocketAddr,
    advertise: Option<&(String, Option<u16>)>,
) -> Vec<String> {
    let here = reachable(address).to_string();
    let advertised = advertise.map(|(host, port)| format!("{host}:{}", port.unwrap_or(address.port())));
    let is_this_one =
        known.contains(&here) || advertised.is_some_and(|advertised| known.contains(&advertised));
    if is_this_one { vec![here] } else { known }
}

/// Flags that select the lines that [`ready`] prints.
#[derive(Debug, Clone, Copy, Default)]
struct ReadyMessageFlags {
    is_new: bool,
    is_open: bool,
    is_background: bool,
}

/// Formats the message that is printed once the cluster is up. `usual` lists the addresses that commands use
/// by default.
fn ready(
    seconds: f64,
    (data, log): (&Path, &Path),
    (address, s3): (SocketAddr, Option<String>),
    usual: &[String],
    hosts: &[(String, String)],
    ReadyMessageFlags { is_new, is_open, is_background }: ReadyMessageFlags,
) -> String {
    let program = program();
    let here = reachable(address).to_string();
    let (shuckle, commands) = if usual == [here.as_str()] {
        (String::new(), String::new())
    } else {
        let usual = usual.join(", ");
        let commands = format!(
            "commands   without --shuckle use the cluster at {usual}; to use this one: export EGGS_SHUCKLE={here}\n  "
        );
        (format!(" --shuckle {here}"), commands)
    };
    // Point out that the cluster is new: the user may expect an existing cluster whose directory is lost or
    // not mounted.
    let new = if is_new {
        format!(
            "new        this cluster is new and empty. If you expected your files here, `{program} restore` recovers a lost cluster from its disks\n  "
        )
    } else {
        String::new()
    };
    let open = if is_open {
        format!(
            "open       to everybody who reaches it: they can read, change and delete files. To close it: {program} close --shuckle {here}\n  "
        )
    } else {
        String::new()
    };
    let down = match data_directory(None) {
        Ok(default) if default == data => format!("{program} down"),
        _ => format!("{program} down --data {}", quoted(data.as_os_str().as_encoded_bytes())),
    };
    let stop = if is_background { down } else { format!("Ctrl-C, or {down}") };
    let hosts: String =
        hosts.iter().map(|(host, address)| format!("host       {host} at {address}\n  ")).collect();
    let s3 = s3.map(|url| format!("s3         {url}\n  ")).unwrap_or_default();
    let build = build::NOTICE.map(|notice| format!("build      {notice}\n  ")).unwrap_or_default();
    format!(
        "ready in {seconds:.2} s\n  \
           dashboard  http://{}/\n  {s3}{hosts}\
           data       {}\n  {new}\
           log        {}\n  \
           stop       {stop}\n  \
           {build}{open}{commands}\
           try        {program} create-test-file /hello{shuckle} && {program} cat /hello{shuckle}",
        reachable(address),
        data.display(),
        log.display(),
    )
}

/// Returns an address that a program on this host can connect to, replacing a wildcard address with loopback.
fn reachable(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V4(v4) if v4.ip().is_unspecified() => ([127, 0, 0, 1], v4.port()).into(),
        SocketAddr::V6(v6) if v6.ip().is_unspecified() => (std::net::Ipv6Addr::LOCALHOST, v6.port()).into(),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn startup_message_has_stable_format() {
        let usual = [eggs_client::DEFAULT_SHUCKLE.to_owned()];
        let text = ready(
            0.4213,
            (Path::new("/d d"), Path::new("/d d/log/eggsctl.log")),
            (([0, 0, 0, 0], 5001).into(), Some("http://127.0.0.1:9000/".to_owned())),
            &usual,
            &[],
            ReadyMessageFlags { is_new: false, is_open: true, is_background: true },
        );
        let program = program();
        assert_eq!(
            text.contains("\n  build      a slow development build"),
            cfg!(debug_assertions),
            "{text}"
        );
        let text =
            text.split_inclusive('\n').filter(|line| !line.starts_with("  build ")).collect::<String>();
        assert_eq!(
            text,
            format!(
                "ready in 0.42 s\n  \
                   dashboard  http://127.0.0.1:5001/\n  \
                   s3         http://127.0.0.1:9000/\n  \
                   data       /d d\n  \
                   log        /d d/log/eggsctl.log\n  \
                   stop       {program} down --data '/d d'\n  \
                   open       to everybody who reaches it: they can read, change and delete files. To close it: {program} close --shuckle 127.0.0.1:5001\n  \
                   commands   without --shuckle use the cluster at 127.0.0.1:5000; to use this one: export EGGS_SHUCKLE=127.0.0.1:5001\n  \
                   try        {program} create-test-file /hello --shuckle 127.0.0.1:5001 && {program} cat /hello --shuckle 127.0.0.1:5001"
            )
        );
        let hosts = [("host-1".into(), "127.0.0.1:5000".into()), ("host-2".into(), "127.0.0.1:5001".into())];
        let ready = |usual: &[String]| {
            let address = ([127, 0, 0, 1], 5000).into();
            ready(
                1.0,
                (Path::new("/d"), Path::new("/l")),
                (address, None),
                usual,
                &hosts,
                ReadyMessageFlags::default(),
            )
        };
        // This user has logged in to another cluster.
        assert!(ready(&["eggs1:5000".to_owned()]).contains("cat /hello --shuckle 127.0.0.1:5000"));
        let text = ready(&usual);
        assert!(
            text.contains("Ctrl-C") && !text.contains("--shuckle") && !text.contains("\n  open "),
            "{text}"
        );
        assert!(
            text.contains(
                "/\n  host       host-1 at 127.0.0.1:5000\n  host       host-2 at 127.0.0.1:5001\n  data"
            ),
            "{text}"
        );
    }
}
