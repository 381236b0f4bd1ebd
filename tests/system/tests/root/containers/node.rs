//! A stand-in for a machine with a container engine.
//!
//! The node is a mount namespace with a shared `/mnt`, so nothing that its containers mount appears on this
//! machine. Each container has a mount and a UTS namespace inside it, and the network namespace of a host of
//! [`Network`]. One file `/etc/hosts` stands in for DNS.

use std::fmt::Write as _;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use eggs_tests::{
    DISK_BYTES, Network, Outcome, Process, TOO_LONG, binary, bytes, checkout, run, scratch, until,
};
use rustix::process::Signal;

const ENTER: &str = include_str!("enter.sh");
const PATH: &str = "/programs:/usr/sbin:/usr/bin:/sbin:/bin";
/// A file of this size is stored in blocks on the disks of all hosts.
const FILE_BYTES: usize = 3 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Write,
    Read,
    /// Mounts below the volume propagate to the node.
    Shared,
}

/// The container settings that an engine would receive. Volume sources are paths on the node.
#[derive(Debug, Clone)]
pub struct Container {
    pub hostname: String,
    /// Index of the network host whose address the container uses.
    pub host: usize,
    pub user: u32,
    pub has_capabilities: bool,
    pub command: Vec<String>,
    pub variables: Vec<(String, String)>,
    pub volumes: Vec<(String, String, Access)>,
}

pub struct Node {
    /// A process that keeps the mount namespace alive.
    holder: Process,
    pub network: Network,
    folder: tempfile::TempDir,
}

/// Returns the user that the Dockerfile runs programs as, and the directories that it creates for that user.
pub fn image_user() -> (u32, Vec<String>) {
    let file = std::fs::read_to_string(checkout().join("deploy/container/Dockerfile")).unwrap();
    let user = file.lines().find_map(|line| line.strip_prefix("USER ")?.split(':').next()).unwrap();
    let made = file.lines().find(|line| line.contains(&format!("install -d -o {user} "))).unwrap();
    (user.parse().unwrap(), made.split(' ').filter(|word| word.starts_with('/')).map(Into::into).collect())
}

impl Node {
    pub fn new(addresses: usize) -> Node {
        let network = Network::new(addresses);
        let folder = scratch();
        let path = |name: &str| folder.path().join(name);
        for name in ["root", "volumes"] {
            std::fs::create_dir(path(name)).unwrap();
        }
        std::fs::write(path("hosts"), "").unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "--uts", "sh", "-c", ENTER, "enter"]).arg(path("root")).arg("node");
        command.arg(binary("eggs-host").parent().unwrap()).args(["/programs", "ro"]);
        command.arg(folder.path()).args(["/node", "rw", "none", "/mnt", "tmpfs"]);
        command.args(["--", "sh", "-c", "echo ready; exec sleep 1200"]);
        let holder = Process::spawn("node", &mut command);
        holder.wait_for("ready", TOO_LONG, |line| (line == "ready").then_some(()));
        Node { holder, network, folder }
    }

    /// Translates a path on the node to a path that this process can open.
    pub fn path(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.holder.id()).into()
    }

    /// Makes a volume unless it exists, and returns its path on the node.
    pub fn volume(&self, name: &str, (user, group): (u32, u32), mode: u32) -> String {
        let volume = format!("/node/volumes/{name}");
        if std::fs::create_dir(self.path(&volume)).is_ok() {
            own(&self.path(&volume), (user, group), mode);
        }
        volume
    }

    /// Makes each name resolve to the address of its network host.
    pub fn resolve(&self, names: &[(String, usize)]) {
        let mut lines = "127.0.0.1 localhost\n".to_owned();
        for (name, host) in names {
            writeln!(lines, "{} {name}", self.network.address(*host)).unwrap();
        }
        std::fs::write(self.folder.path().join("hosts"), lines).unwrap();
    }

    fn command(&self, container: &Container, words: &[String]) -> Command {
        let mut command = Command::new("nsenter");
        command.env_clear().env("PATH", PATH).env(DISK_BYTES.0, DISK_BYTES.1);
        command.envs(container.variables.iter().cloned());
        command.env("HOME", if container.user == 0 { "/root" } else { "/var/lib/eggsfs" });
        command.args(["--mount", "--target", &self.holder.id().to_string()]);
        command.args(["unshare", "--mount", "--uts", "--propagation=unchanged", "sh", "-c", ENTER, "enter"]);
        command.args(["/node/root", &container.hostname]);
        command.args(["/programs", "/programs", "ro", "/node/hosts", "/etc/hosts", "ro"]);
        for (source, target, access) in &container.volumes {
            command.args([source, target]).arg(match access {
                Access::Write => "rw",
                Access::Read => "ro",
                Access::Shared => "shared",
            });
        }
        command.args(["--", "setpriv", "--clear-groups"]);
        command.args(["--reuid", "--regid"].map(|option| format!("{option}={}", container.user)));
        command.args((!container.has_capabilities).then_some("--bounding-set=-all")).args(words);
        command
    }

    pub fn start(&self, container: &Container) -> Process {
        let mut command = self.command(container, &container.command);
        self.network.on_host(container.host, || Process::spawn(&container.hostname, &mut command))
    }

    /// Runs another command with the settings of a container, as `docker exec` does.
    pub fn exec(&self, container: &Container, words: &[impl AsRef<str>]) -> Outcome {
        let words: Vec<String> = words.iter().map(|word| word.as_ref().to_owned()).collect();
        let mut command = self.command(container, &words);
        self.network.on_host(container.host, || run(&mut command, b"", TOO_LONG))
    }

    /// Like [`Node::exec`], but the command must succeed. Returns its standard output.
    pub fn exec_ok(&self, container: &Container, words: &[impl AsRef<str>]) -> Vec<u8> {
        let outcome = self.exec(container, words);
        assert_eq!(outcome.code, Some(0), "in {}: {}", container.hostname, outcome.stderr);
        outcome.stdout
    }

    /// Returns whether a page responds with 200 to a caller outside the containers that has no login, such as
    /// the kubelet.
    pub fn answers(&self, host: usize, port: u16, path: &str) -> bool {
        let address = format!("http://{}:{port}{path}", self.network.address(host));
        let mut curl = Command::new("curl");
        curl.args(["--fail", "--silent", "--noproxy", "*", &address]);
        self.network.on_client(|| run(&mut curl, b"", TOO_LONG)).code == Some(0)
    }

    /// Stores a new file through a mount, as a program of the node. Returns its contents.
    pub fn store(&self, path: &str) -> Vec<u8> {
        let (path, contents) = (self.path(path), bytes(FILE_BYTES, path.len() as u64));
        within_limit(move || {
            std::fs::write(&path, &contents).unwrap();
            contents
        })
    }

    pub fn read(&self, path: &str) -> std::io::Result<Vec<u8>> {
        let path = self.path(path);
        within_limit(move || std::fs::read(path))
    }

    /// Waits until a file is behind a dead mount. The process that serves a mount ends a moment after the one
    /// that was killed.
    pub fn until_dead(&self, path: &str) {
        until("the mount is dead", TOO_LONG, || {
            self.read(path).err().filter(|error| error.kind() == std::io::ErrorKind::NotConnected)
        });
    }

    /// Counts the node's mounts at `path`, including dead ones.
    pub fn mounts_at(&self, path: &str) -> usize {
        let table = std::fs::read_to_string(format!("/proc/{}/mountinfo", self.holder.id())).unwrap();
        table.lines().filter(|line| line.split(' ').nth(4) == Some(path)).count()
    }
}

pub fn own(path: &Path, (user, group): (u32, u32), mode: u32) {
    std::os::unix::fs::chown(path, Some(user), Some(group)).unwrap();
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap();
}

/// Waits until a probe passes, and panics if the container exits first.
pub fn until_ready(process: &mut Process, mut probe: impl FnMut() -> bool) {
    until("the probe passes", TOO_LONG, || {
        assert!(process.is_running(), "the container has ended:\n{}", process.said());
        probe().then_some(())
    });
}

/// Stops a container as an engine does.
pub fn stop(mut process: Process) {
    process.signal(Signal::TERM);
    let status = process.wait(TOO_LONG);
    assert!(status.success(), "{status}");
}

/// Runs `work` on another thread with a timeout, because no signal can interrupt a wait on a mount. If the
/// work hangs, the panic kills the mount's process, which frees the thread.
fn within_limit<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (done, result) = std::sync::mpsc::channel();
    std::thread::spawn(move || drop(done.send(work())));
    result.recv_timeout(TOO_LONG).expect("the mount has failed, or hangs")
}
