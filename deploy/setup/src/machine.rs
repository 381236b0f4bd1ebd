//! This machine: its service manager, the user of the services, and its address.

use std::ffi::OsStr;
use std::net::{IpAddr, ToSocketAddrs as _, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::{Error, Result, about};

/// The state directory. This and `USER` must match the unit files.
pub(crate) const STATE: &str = "/var/lib/eggsfs";
const USER: &str = "eggsfs";
pub(crate) const SECRET: &str = "/var/lib/eggsfs/secret";

pub(crate) fn run<A: AsRef<OsStr>>(program: &str, arguments: impl IntoIterator<Item = A>) -> Result {
    let output =
        Command::new(program).args(arguments).stdin(Stdio::null()).output().map_err(about(program))?;
    let said = if output.stderr.is_empty() {
        output.status.to_string().into()
    } else {
        String::from_utf8_lossy(&output.stderr)
    };
    let failed =
        || Error::NotStarted(format!("{program}: {}", said.trim().trim_end_matches('.').replace('\n', " ")));
    output.status.success().then_some(()).ok_or_else(failed)
}

/// Refuses a machine on which the services cannot be set up, before anything is changed.
pub(crate) fn check() -> Result {
    if !rustix::process::geteuid().is_root() {
        return Err(Error::Refused(
            "this command needs root; --dry-run shows what it would write".to_owned(),
        ));
    }
    if !Path::new("/run/systemd/system").exists() {
        let why = "systemd is not running here: start eggs-host yourself, with the settings that --one-process --dry-run shows";
        return Err(Error::Refused(why.to_owned()));
    }
    Ok(())
}

pub(crate) fn make_user() -> Result {
    run("id", [USER]).or_else(|_| {
        run(
            "useradd",
            ["--system", "--user-group", "--home-dir", STATE, "--shell", "/usr/sbin/nologin", USER],
        )
    })
}

/// Creates a folder if it is missing, and recursively changes its owner to the services' user.
pub(crate) fn chown_to_service_user(folder: &Path) -> Result {
    // `install` creates the parent folders with mode 755, regardless of the umask.
    run("install", [OsStr::new("-d"), OsStr::new("-m750"), folder.as_os_str()])?;

    // Do not follow symlinks inside the folder. The services may have left links to files that they do not
    // own.
    let folder = folder.canonicalize().map_err(about(folder))?;
    run("chown", [OsStr::new("-RPh"), OsStr::new(&format!("{USER}:")), folder.as_os_str()])
}

/// Whether `/etc/fstab` has a file system for this folder that is not mounted.
pub(crate) fn is_unmounted(folder: &Path) -> bool {
    let lists = |table: &str| {
        let table = std::fs::read_to_string(table).unwrap_or_default();
        let points = table
            .lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| line.split_whitespace().nth(1));
        points.map(|point| std::path::PathBuf::from(point.replace("\\040", " "))).collect::<Vec<_>>()
    };
    let mounted = lists("/proc/self/mounts");
    lists("/etc/fstab").iter().any(|point| {
        folder.starts_with(point)
            && point.parent().is_some()
            && !mounted.contains(&point.canonicalize().unwrap_or_else(|_| point.clone()))
    })
}

/// Whether this host has been part of a cluster.
pub(crate) fn has_data() -> bool {
    Path::new(STATE).join("shuckle/FORMAT").exists()
}

/// Returns whether `eggsctl restore` wrote this host's metadata. The services themselves never put a `FORMAT`
/// file next to their directories.
pub(crate) fn is_restored() -> bool {
    Path::new(STATE).join("FORMAT").exists()
}

/// Transfers ownership of the metadata that root has restored to the services' user.
pub(crate) fn give_restored_state() -> Result {
    if is_restored() && Path::new(SECRET).metadata().is_ok_and(|secret| secret.uid() == 0) {
        make_user()?;
        chown_to_service_user(Path::new(STATE))?;
    }
    Ok(())
}

/// Returns the cluster whose metadata this host has. An unreadable directory yields `None`, and the services
/// report the problem.
pub(crate) fn cluster() -> Option<eggs_proto::ClusterId> {
    eggs_daemon::DataDirectory::peek(&Path::new(STATE).join("shuckle"), "shuckle").ok()?
}

/// Refuses to join the cluster `joined` if this host has the metadata of another cluster.
pub(crate) fn check_cluster(joined: eggs_proto::ClusterId) -> Result {
    match cluster() {
        Some(own) if own != joined => Err(Error::Refused(format!(
            "{STATE} contains the metadata of another cluster ({own}). {}",
            after_restore()
        ))),
        _ => Ok(()),
    }
}

/// Returns instructions for joining a host of a lost cluster to the restored cluster.
pub(crate) fn after_restore() -> String {
    format!(
        "To join a cluster that was restored from it, stop eggsfs.target, move secret, shuckle, shard and crossdir out of {STATE}, \
         and run this command again. The disks stay as they are"
    )
}

/// The wildcard address on which the services listen if they advertise `host`.
pub(crate) fn wildcard_address(host: &str) -> &'static str {
    // The file is missing if the kernel has no IPv6.
    let is_dual_stack =
        || std::fs::read_to_string("/proc/sys/net/ipv6/bindv6only").is_ok_and(|value| value.trim() == "0");
    match eggs_proto::address::ip(host) {
        Some(IpAddr::V6(_)) => "[::]",
        // Other machines may resolve a name to an address of either family.
        None if is_dual_stack() => "[::]",
        Some(IpAddr::V4(_)) | None => "0.0.0.0",
    }
}

/// Returns the machine's address if it has exactly one besides loopback.
fn only_address() -> Option<IpAddr> {
    let listed = Command::new("hostname").arg("--all-ip-addresses").output().ok()?.stdout;
    String::from_utf8(listed).ok()?.trim().parse().ok()
}

/// Returns the address at which others reach this machine. That is `name` if it resolves to one of the
/// machine's addresses, and otherwise the local address on the route to one of `others`.
pub(crate) fn address(name: &str, others: &[String]) -> Result<String> {
    // Connecting a UDP socket sends no packets. If `others` is empty, an address reserved for documentation
    // is used to select the default route.
    let own = |other: &str| {
        let other = other.to_socket_addrs().ok()?.next()?;
        let socket = UdpSocket::bind(if other.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
        socket.connect(other).and_then(|()| socket.local_addr()).ok().map(|own| own.ip())
    };
    let is_ours = |ip: IpAddr| !ip.is_loopback() && UdpSocket::bind((ip, 0)).is_ok();
    if (name, 0).to_socket_addrs().is_ok_and(|mut found| found.any(|found| is_ours(found.ip()))) {
        return Ok(name.to_owned());
    }
    match others
        .iter()
        .map(String::as_str)
        .chain(["192.0.2.1:9"])
        .filter_map(own)
        .find(|ip| is_ours(*ip))
        .or_else(only_address)
    {
        Some(IpAddr::V4(ip)) => Ok(ip.to_string()),
        Some(IpAddr::V6(ip)) => Ok(format!("[{ip}]")),
        None => Err(Error::Refused(
            "--advertise ADDRESS is required: the name or address at which others reach this host".to_owned(),
        )),
    }
}
