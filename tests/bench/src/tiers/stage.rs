//! The bucket, and how each system is set up on it. Peers run with their defaults, except where a comment
//! says why not.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use eggs_testkit::{BucketServer, Fault, Proxy, Software, reserve_port};
use eggs_tests::{Process, Readiness};
use rustix::process::Signal;

use crate::Setup;
use crate::cluster::Cluster;
use crate::mount::mounted::{Mounted, guarded};

/// Delay added to each response of the bucket.
const DELAY: Duration = Duration::from_millis(20);
/// Work in a mount that takes longer than this is considered hung.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The metadata store of the JuiceFS volume. SQLite needs no server, and is at least as fast as Redis on one
/// host.
const JUICEFS_NAMES: &str = "sqlite3://juicefs.db";
/// The flags that the rclone manual recommends for S3, plus one that avoids a request for each file's
/// modification time.
const RCLONE_READS: &str =
    "--vfs-cache-mode=full --vfs-read-chunk-streams=16 --vfs-read-chunk-size=4M --vfs-fast-fingerprint";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum System {
    Eggs,
    JuiceFs,
    Rclone,
}

impl System {
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Host<'a> {
    pub system: System,
    /// Hosts with the same system and number have the same cache.
    pub number: u32,
    /// Cache size in MiB. 0 disables the cache, which also makes rclone's `close` wait for the bucket.
    pub cache_mib: u64,
    /// Additional mount flags.
    pub flags: &'a [&'a str],
}

pub struct Stage<'a> {
    pub setup: &'a Setup,
    /// The systems that are installed. EggsFS comes first.
    pub systems: Vec<System>,
    pub cluster: Cluster,
    pub proxy: Proxy,
    pub server: BucketServer,
}

impl Stage<'_> {
    pub fn start(setup: &Setup) -> Result<Stage<'_>> {
        if let Some(program) = Software::Minio.missing() {
            bail!("{program} is not in PATH, and the bucket needs it");
        }
        let server = BucketServer::start(Software::Minio, &setup.scratch.fresh("minio")?);
        let proxy = Proxy::start(server.address());
        proxy.set_rule(|_| Fault::Late(DELAY));
        let data = setup.scratch.fresh("cluster")?;
        let variables = server.variables(proxy.address());
        let cluster = Cluster::start_with_bucket(&setup.eggsctl, &data, &server.url("eggsfs"), variables)?;
        let mut stage = Stage { setup, systems: vec![System::Eggs, System::Rclone], cluster, proxy, server };
        if run(stage.command(System::JuiceFs).arg("version")).is_err() {
            eprintln!("juicefs is not in PATH, and is left out");
            return Ok(stage);
        }
        let bucket = format!("--bucket=http://{}/{}", stage.proxy.address(), BucketServer::BUCKET);
        run(stage.command(System::JuiceFs).args([
            "format",
            "--storage=minio",
            &bucket,
            JUICEFS_NAMES,
            "juicefs",
        ]))?;
        stage.systems.insert(1, System::JuiceFs);
        Ok(stage)
    }

    /// Returns a command for a system's program, configured to reach the bucket through the proxy.
    pub fn command(&self, system: System) -> Command {
        let mut command = match system {
            System::Eggs => Command::new(&self.setup.eggsctl),
            System::JuiceFs => Command::new("juicefs"),
            System::Rclone => self.server.rclone_at(self.proxy.address()),
        };
        let variables = self.server.variables(self.proxy.address());
        match system {
            System::Eggs => command
                .env("EGGS_SHUCKLE", self.cluster.address().unwrap_or_default())
                .env("EGGS_CACHE_DIR", self.setup.scratch.path().join("no-cache")),
            System::JuiceFs => command
                .arg("--no-agent")
                .current_dir(self.setup.scratch.path())
                .envs(["ACCESS_KEY", "SECRET_KEY"].into_iter().zip(variables.iter().map(|(_, value)| value))),
            System::Rclone => command.args(["--s3-no-check-bucket", "--use-server-modtime"]),
        };
        command.envs(variables).env("AWS_EC2_METADATA_DISABLED", "true").stdin(Stdio::null());
        command
    }

    fn cache(&self, host: Host<'_>) -> PathBuf {
        self.setup.scratch.path().join(format!("caches/{}-{}", host.system.name(), host.number))
    }

    /// Starts a new mount for each host, so that earlier data survives only in its cache, and calls `work`
    /// with the mountpoints.
    pub fn mounted<T>(&self, hosts: &[Host<'_>], work: impl FnOnce(&[PathBuf]) -> Result<T>) -> Result<T> {
        let places =
            hosts.iter().map(|host| self.setup.scratch.path().join(format!("mount-{}", host.number)));
        let places = places.collect::<Vec<_>>();
        let mounts = hosts.iter().zip(&places).map(|(&host, place)| self.mount(host, place));
        let mounts = mounts.collect::<Result<Vec<Mounted>>>()?;
        let done = guard_all(&places, Box::new(|| work(&places)))?;
        mounts.into_iter().for_each(Mounted::end);
        places.iter().try_for_each(std::fs::remove_dir)?;
        Ok(done)
    }

    fn mount(&self, host: Host<'_>, place: &Path) -> Result<Mounted> {
        let mut command = self.command(host.system);
        let size = host.cache_mib;
        command.arg("mount").args(host.flags).arg("--cache-dir").arg(self.cache(host));
        let words = match host.system {
            System::Eggs if size == 0 => "--foreground --no-cache".to_owned(),
            System::Eggs => format!("--foreground --cache-size={size}M"),
            System::JuiceFs => format!(
                "--cache-size={size}M --no-usage-report --no-syslog --log=juicefs.log --metrics=127.0.0.1:0 --backup-meta=0 {JUICEFS_NAMES}"
            ),
            System::Rclone if size == 0 => BucketServer::remote("rclone"),
            System::Rclone => {
                format!("{RCLONE_READS} --vfs-cache-max-size={size}M {}", BucketServer::remote("rclone"))
            }
        };
        command.args(words.split(' ')).arg(place);
        match host.system {
            System::Eggs => Mounted::start(command, place, Readiness::Printed),
            _ => Mounted::start(command, place, Readiness::Answers),
        }
    }

    /// Runs `eggsctl cache serve` for a host. If given, `rate` limits each connection, in bytes per second.
    pub fn serve(&self, host: Host<'_>, rate: Option<u64>) -> Result<Server> {
        let listen = reserve_port();
        let size = host.cache_mib;
        let advertise = rate.map_or(Ok(listen), |rate| throttle(listen, rate))?;
        let words = format!(
            "cache serve --listen={listen} --advertise={advertise} --cache-size={size}M --peer-size={size}M"
        );
        let mut command = self.command(System::Eggs);
        command.args(words.split(' ')).arg("--cache-dir").arg(self.cache(host));
        let process = Process::spawn("cache serve", &mut command);
        process.wait_for("its start", TIMEOUT, |line| line.starts_with("serving").then_some(()));
        Ok(Server(process))
    }
}

/// The cache of a host, served to its peers.
pub struct Server(Process);

impl Server {
    /// Stops the server gracefully, so that it deregisters. Later mounts would still contact a server that
    /// was killed.
    pub fn stop(mut self) {
        self.0.signal(Signal::TERM);
        self.0.wait(TIMEOUT);
    }
}

pub fn run(command: &mut Command) -> Result<()> {
    let words = format!("{} {:?}", command.get_program().display(), command.get_args().collect::<Vec<_>>());
    let output = command.output().with_context(|| words.clone())?;
    ensure!(output.status.success(), "{words}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

fn guard_all<T>(places: &[PathBuf], work: Box<dyn FnOnce() -> Result<T> + '_>) -> Result<T> {
    match places {
        [] => work(),
        [first, rest @ ..] => guarded(first, TIMEOUT, || guard_all(rest, work)),
    }
}

/// Starts a TCP proxy to `behind` that limits responses to `rate`, and returns its address. [`Proxy`] cannot
/// be used because peers speak TLS. The proxy runs until this program exits.
fn throttle(behind: SocketAddr, rate: u64) -> Result<SocketAddr> {
    /// Maximum burst after a connection was idle or its thread woke up late.
    const BURST: Duration = Duration::from_millis(10);
    let pass = move |mut near: TcpStream| -> io::Result<()> {
        let mut far = TcpStream::connect(behind)?;
        near.set_nodelay(true).and(far.set_nodelay(true))?;
        let mut from = near.try_clone()?;
        let mut to = far.try_clone()?;
        spawn(move || io::copy(&mut from, &mut to));
        let mut buffer = vec![0; 256 << 10];
        let mut due = Instant::now();
        while let length @ 1.. = far.read(&mut buffer)? {
            due = due.max(Instant::now() - BURST) + Duration::from_secs_f64(length as f64 / rate as f64);
            sleep(due.saturating_duration_since(Instant::now()));
            near.write_all(&buffer[..length])?;
        }
        Ok(())
    };
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    spawn(move || listener.incoming().flatten().for_each(|near| drop(spawn(move || pass(near)))));
    Ok(address)
}
