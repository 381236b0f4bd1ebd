//! The systems that `links` measures: EggsFS and MinIO, each with three disks on every host, and parity for
//! two blocks of six.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Result;
use eggs_tests::{Network, Process, measured_program, until};

const DISKS: usize = 3;
const START_MAX: Duration = Duration::from_secs(600);
const MINIO_KEY: &str = "benchmark";

/// Builds client commands, which must run in the clients' namespace. If the client chooses a host, `turn`
/// spreads the commands over the hosts.
pub trait System: Sync {
    fn put(&self, file: &Path, name: &str, turn: usize) -> Command;
    /// Returns a command that prints the file.
    fn cat(&self, name: &str, turn: usize) -> Command;
}

/// A closed EggsFS cluster, which therefore uses TLS.
pub struct Eggs {
    programs: PathBuf,
    folder: PathBuf,
    registry: String,
}

impl Eggs {
    /// Starts the cluster, and also returns the daemons of each host.
    pub fn start(network: &Network, programs: &Path, folder: PathBuf) -> Result<(Eggs, Vec<Vec<Process>>)> {
        let registry =
            (0..3).map(|host| format!("{}:5000", network.address(host))).collect::<Vec<_>>().join(",");
        let eggs = Eggs { programs: programs.to_owned(), folder, registry };
        let mut hosts = Vec::new();
        for host in 0..network.hosts() {
            std::fs::create_dir_all(eggs.folder.join(name_of(host)))?;
            let spawn = |(part, port)| {
                let mut command = eggs.daemon(host, part);
                command.arg(format!("--listen={}:{port}", network.address(host)));
                let daemon = network.on_host(host, || Process::spawn(part, &mut command));
                until("the secret", START_MAX, || eggs.folder.join("secret").exists().then_some(()));
                daemon
            };
            hosts.push(
                ["shuckle", "shard", "crossdir", "blockd", "janitor"]
                    .into_iter()
                    .zip(5000..)
                    .map(spawn)
                    .collect(),
            );
        }
        drop(eggs_tests::run(&mut eggs.ctl("--timeout 600s status --wait"), b"", START_MAX).code(0));
        let login = eggs_tests::run(&mut eggs.ctl("user add bench --role admin"), b"", START_MAX).code(0);
        drop(eggs_tests::run(&mut eggs.ctl("login"), &login.stdout, START_MAX).code(0));
        Ok((eggs, hosts))
    }

    fn program(&self, name: &str) -> Command {
        let mut command = measured_program(&self.programs.join(name));
        command.env("HOME", &self.folder).env("EGGS_CACHE_DIR", self.folder.join("cache"));
        command.env_remove("EGGS_LOGIN_FILE").env_remove("XDG_CONFIG_HOME");
        command.env("EGGS_SHUCKLE", &self.registry).env("EGGS_SECRET_FILE", self.folder.join("secret"));
        command
    }

    fn daemon(&self, host: usize, part: &str) -> Command {
        let mut command = self.program(&format!("eggs-{part}"));
        command.current_dir(self.folder.join(name_of(host))).args(["--host", &name_of(host)]);
        match part {
            "shuckle" if host == 0 => command.args(["--data", part, "--replicas=3", "--closed"]),
            "shuckle" => command.args(["--data", part, "--peers", &self.registry]),
            "blockd" => command.args((0..DISKS).map(|disk| format!("--disk=disk{disk}:FLASH"))),
            "janitor" => &mut command,
            _ => command.args(["--data", part]),
        };
        command
    }

    pub fn ctl(&self, words: &str) -> Command {
        let mut command = self.program("eggsctl");
        command.args(words.split(' '));
        command
    }

    /// Returns the disk space used by a host's blocks.
    pub fn stored_bytes(&self, host: usize) -> Result<u64> {
        use std::os::unix::fs::MetadataExt as _;
        let mut bytes = 0;
        for disk in 0..DISKS {
            for segment in self.folder.join(format!("{}/disk{disk}/segments", name_of(host))).read_dir()? {
                bytes += 512 * segment?.metadata()?.blocks();
            }
        }
        Ok(bytes)
    }
}

pub fn name_of(host: usize) -> String {
    format!("h{}", host + 1)
}

impl System for Eggs {
    fn put(&self, file: &Path, name: &str, _: usize) -> Command {
        let mut command = self.ctl("put");
        command.arg(file).arg(format!("/{name}"));
        command
    }

    fn cat(&self, name: &str, _: usize) -> Command {
        self.ctl(&format!("cat /{name}"))
    }
}

/// Distributed MinIO, without TLS.
pub struct Minio {
    addresses: Vec<String>,
}

impl Minio {
    /// Starts MinIO, and also returns its server processes. Returns `None` if MinIO is not installed.
    pub fn start(network: &Network, folder: &Path) -> Option<(Minio, Vec<Process>)> {
        Command::new("minio").arg("--version").output().ok()?;
        let hosts = network.hosts();
        let addresses = (0..hosts).map(|host| format!("{}:9000", network.address(host))).collect::<Vec<_>>();
        // The total number of disks must be a multiple of six. All hosts use the same paths, so each
        // bind-mounts its own directory there.
        let disks = if hosts.is_multiple_of(2) { DISKS } else { 2 };
        let pool = format!("http://10.77.0.{{1...{hosts}}}:9000{}/own/disk{{1...{disks}}}", folder.display());
        let spawn = |host: usize| {
            let script = r#"mkdir -p own "$0" && mount --bind "$0" own && exec minio server --quiet "$1""#;
            let mut command = Command::new("unshare");
            command
                .args(["--mount", "sh", "-c", script, &name_of(host), &pool])
                .current_dir(folder)
                .env("HOME", folder);
            command
                .envs(["MINIO_BROWSER", "MINIO_UPDATE", "MINIO_CALLHOME_ENABLE"].map(|name| (name, "off")));
            command.envs(["MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"].map(|name| (name, MINIO_KEY)));
            command.envs([
                ("MINIO_CI_CD", "on"),
                ("MINIO_ERASURE_SET_DRIVE_COUNT", "6"),
                ("MINIO_STORAGE_CLASS_STANDARD", "EC:2"),
            ]);
            network.on_host(host, || Process::spawn("minio", &mut command))
        };
        let servers = (0..hosts).map(spawn).collect();
        let minio = Minio { addresses };
        let succeeds = |command: &mut Command| {
            command.stdin(Stdio::null()).output().ok().filter(|it| it.status.success())
        };
        until("a bucket of MinIO", START_MAX, || succeeds(minio.cat("", 0).arg("-XPUT")));
        for host in 0..hosts {
            until("a host of MinIO", START_MAX, || succeeds(&mut minio.cat("", host)));
        }
        Some((minio, servers))
    }
}

impl System for Minio {
    fn put(&self, file: &Path, name: &str, turn: usize) -> Command {
        let mut command = self.cat(name, turn);
        command.arg("--upload-file").arg(file);
        command
    }

    fn cat(&self, name: &str, turn: usize) -> Command {
        let mut command = Command::new("curl");
        command.args([
            "-sSf",
            "--noproxy",
            "*",
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
            "-H",
            "x-amz-content-sha256: UNSIGNED-PAYLOAD",
        ]);
        command.arg("--user").arg(format!("{MINIO_KEY}:{MINIO_KEY}"));
        command.arg(format!("http://{}/bench/{name}", self.addresses[turn % self.addresses.len()]));
        command
    }
}
