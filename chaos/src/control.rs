//! The operations that commands perform on the server process of a backing directory: run the server, mount
//! through it, reconfigure it, and unmount.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use eggs_chaos_core::{FORMER_BYTES_MAX, FileId, Settings, World};
use eggs_mount_point::{Mounted, full};

use crate::backing::open_root;
use crate::cluster::{PrivateMount, last_message, spawn_quietly};
use crate::error::{Error, Result, WithSubject as _};
use crate::server::ChaosServer;
use crate::socket::{self, ControlCommand, ControlConnection, POLL, Response, TIMEOUT};
use crate::{Joined, LogPlace, MountOptions, Stop, mountpoints};

/// How long a server may take to start. With a cluster, that includes connecting to it.
const START: Duration = Duration::from_secs(180);
const RETRY_EVERY: Duration = Duration::from_millis(5);

/// The storage that a chaos mount mirrors (its backing): a local directory, or a directory in a cluster.
pub enum Source<'a> {
    Folder(&'a Path),
    /// A directory in a cluster. All callers that refer to the same directory of the same cluster must use
    /// the same `name`. `mount` builds the command that mounts it at a path. That command prints a line when
    /// it is ready, and runs until the mount ends.
    Cluster {
        name: &'a str,
        mount: &'a dyn Fn(&Path) -> Command,
    },
}

impl std::fmt::Debug for Source<'_> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Source::Folder(path) => path.fmt(out),
            Source::Cluster { name, .. } => name.fmt(out),
        }
    }
}

impl Source<'_> {
    fn socket_name(&self) -> Result<String> {
        Ok(socket::name(&match self {
            Source::Folder(path) => {
                let metadata = open_root(path).at(path)?.metadata().at(path)?;
                format!("{:x}-{:x}", metadata.dev(), metadata.ino())
            }
            Source::Cluster { name, .. } => format!("{:x}", FileId::found(FileId::ROOT, name.as_bytes()).0),
        }))
    }
}

/// Runs the server process of a backing directory until its last mount has ended or `stop` returns true.
/// Returns immediately if another process already serves that directory.
///
/// # Errors
/// The backing directory cannot be opened.
pub fn serve(source: &Source<'_>, stop: Stop<'_>) -> Result<()> {
    // Start a new session, so that terminal signals reach only the foreground command.
    let _ = rustix::process::setsid();
    let name = source.socket_name()?;
    let listener = match socket::listen(&name) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Ok(()),
        listener => listener.at(&name)?,
    };
    let (private, root) = match source {
        Source::Folder(path) => (None, open_root(path).at(path)?),
        Source::Cluster { mount, .. } => {
            PrivateMount::start(mount).map(|(private, root)| (Some(private), root))?
        }
    };
    let server = ChaosServer::start(root, name, listener, World::new(FORMER_BYTES_MAX, None), None, true)?;
    let began = Instant::now();
    while !stop() && !server.has_ended(4 * POLL, began.elapsed() > TIMEOUT) {}
    server.close();
    private.into_iter().for_each(PrivateMount::finish);
    Ok(())
}

/// A mount that this process has created.
#[derive(Debug)]
pub struct Connection {
    pub joined: Joined,
    mounted: Mounted,
    wire: ControlConnection,
}

/// Mounts a backing directory. If no server process serves that directory yet, `server` builds the command
/// that calls [`serve`]. With `foreground`, the mount ends when the connection to the server closes, however
/// this process exits.
///
/// # Errors
/// A path is unsuitable, or the kernel rejects the mount.
pub fn mount(
    source: &Source<'_>,
    options: &MountOptions,
    foreground: bool,
    server: &dyn Fn() -> Command,
    stop: Stop<'_>,
) -> Result<Connection> {
    let name = source.socket_name()?;
    let mountpoint = mountpoints::free_mountpoint(&options.mountpoint)?;
    let backing = match source {
        Source::Folder(typed) => Some(typed.canonicalize().at(typed)?),
        Source::Cluster { .. } => None,
    };
    if backing
        .as_ref()
        .is_some_and(|backing| backing.starts_with(&mountpoint) || mountpoint.starts_with(backing))
    {
        return Err(Error::at(
            &options.mountpoint,
            "the mountpoint and the backing directory must not be inside each other",
        ));
    }
    let outside = |typed: &PathBuf| {
        let path = mountpoints::outside_mounts(typed, Some(&mountpoint))?;
        let is_inside = backing.as_ref().is_some_and(|backing| path.starts_with(backing));
        if is_inside {
            Err(Error::at(typed, "it must not be inside the backing directory"))
        } else {
            Ok(path)
        }
    };
    let log = match &options.log {
        None => None,
        Some(LogPlace::File(path)) => Some(LogPlace::File(outside(path)?)),
        Some(LogPlace::Directory(path)) => Some(LogPlace::Directory(outside(path)?)),
    };
    let trace = options.trace.as_ref().map(outside).transpose()?;
    let options = Box::new(MountOptions { mountpoint: mountpoint.clone(), log, trace, ..options.clone() });
    let order = ControlCommand::Mount { options, foreground };
    let began = Instant::now();
    let mut started = None;
    while began.elapsed() < START {
        match ask(&name, &order, START, stop).at(&mountpoint)? {
            Some((Response::Joined(joined), wire)) => {
                let mounted = mountpoints::at(&mountpoint)?
                    .ok_or_else(|| Error::at(&mountpoint, "it was unmounted immediately"))?;
                return Ok(Connection { joined, mounted, wire });
            }
            Some((other, _)) => return Err(refusal(other)),
            None => start_server(&mut started, server)?,
        }
        std::thread::sleep(RETRY_EVERY);
    }
    Err(Error::at(&mountpoint, "no server has started"))
}

/// Starts a server, unless the previously started server is still running. Fails if that server has failed.
fn start_server(started: &mut Option<(Child, File)>, server: &dyn Fn() -> Command) -> Result<()> {
    if let Some((mut child, stderr_file)) = started.take() {
        match child.try_wait().at("the server")? {
            None => *started = Some((child, stderr_file)),
            Some(status) if !status.success() => return Err(last_message(stderr_file)),
            Some(_) => {}
        }
        return Ok(());
    }
    *started = Some(spawn_quietly(server().stdout(Stdio::null()))?);
    Ok(())
}

impl Connection {
    /// Passes the lines of the log to `show` until the mount has ended. Unmounts when `stop` returns true.
    ///
    /// # Errors
    /// The server has died. Its mount is removed.
    pub fn follow(mut self, stop: Stop<'_>, show: &mut dyn FnMut(&str)) -> Result<()> {
        while let Ok(Some(Response::Log(line))) = self.wire.receive(Duration::MAX, stop) {
            show(&line);
        }
        let mountpoint = &self.mounted.mountpoint;
        let is_left = mountpoints::at(mountpoint).is_ok_and(|top| top.as_ref() == Some(&self.mounted));
        let is_busy = is_left && mountpoints::detach(&self.mounted)?;
        if is_left && !stop() {
            return Err(Error::at(mountpoint, format!("its server, process {}, has died", self.joined.pid)));
        }
        while !is_busy && let Ok(Some(Response::Log(line))) = self.wire.receive(TIMEOUT, &|| false) {
            show(&line);
        }
        Ok(())
    }
}

/// Unmounts a chaos mount, even a dead one, or detaches it if it is in use. Returns whether there was a
/// mount.
///
/// # Errors
/// The path does not exist, another filesystem is mounted there, or the kernel rejects the unmount.
pub fn unmount(typed: &Path) -> Result<bool> {
    /// Maximum time to wait for the server's reply, so that a suspended server does not block the cleanup.
    const ANSWER: Duration = Duration::from_secs(2);
    // The mount table may contain a path that cannot be resolved, because it is below a dead mount.
    let mountpoint =
        if mountpoints::at(typed)?.is_some() { typed.to_owned() } else { full(typed).at(typed)? };
    let Some(mounted) = mountpoints::at(&mountpoint)? else { return Ok(false) };
    let watch = ask(&mounted.source, &ControlCommand::Watch { mountpoint }, ANSWER, &|| false).ok().flatten();
    if let (false, Some((_, mut wire))) = (mountpoints::detach(&mounted)?, watch) {
        // Wait for the server's reply, so that all written data is in the backing directory and the log is
        // complete.
        let _ = wire.receive::<Response>(TIMEOUT, &|| false);
    }
    Ok(true)
}

/// Changes the settings of the client whose mount contains `path`.
///
/// # Errors
/// The path is not in a live chaos mount of this user.
pub fn set(path: &Path, settings: &Settings) -> Result<Joined> {
    match ask_mount(path, |mountpoint| ControlCommand::Set { mountpoint, settings: settings.clone() })? {
        Response::Joined(joined) => Ok(joined),
        other => Err(refusal(other)),
    }
}

/// Brings the views of all clients up to date, for the backing directory of the chaos mount that contains
/// `path`.
///
/// # Errors
/// Same as [`set`].
pub fn settle(path: &Path) -> Result<()> {
    match ask_mount(path, |_| ControlCommand::Settle)? {
        Response::Done => Ok(()),
        other => Err(refusal(other)),
    }
}

/// Brings the clients' views up to date (settles them) in every chaos mount at or below `base`, except mounts
/// whose server has died and other users' mounts.
///
/// # Errors
/// There is no mount to settle.
pub fn settle_below(base: &Path) -> Result<()> {
    match mountpoints::mounts_below(base)?.iter().filter(|path| settle(path).is_ok()).count() {
        0 => Err(Error::at(base, "there is no live chaos mount below it")),
        _ => Ok(()),
    }
}

/// Checks that a path is in a chaos mount.
///
/// # Errors
/// The path is not in a chaos mount.
pub fn check_mounted(path: &Path) -> Result<()> {
    mount_over(path).map(drop)
}

fn mount_over(path: &Path) -> Result<Mounted> {
    mountpoints::over(&full(path).at(path)?)?.ok_or_else(|| Error::at(path, "it is not in a chaos mount"))
}

fn ask_mount(path: &Path, order: impl FnOnce(PathBuf) -> ControlCommand) -> Result<Response> {
    let mounted = mount_over(path)?;
    let answer = ask(&mounted.source, &order(mounted.mountpoint), TIMEOUT, &|| false).at(path)?;
    answer
        .map(|(response, _)| response)
        .ok_or_else(|| Error::at(path, "its server has died; `eggsctl chaos umount` removes the mount"))
}

/// Sends a control command to a server and waits for the response. Returns `None` if there is no server, or
/// it has exited meanwhile.
fn ask(
    name: &str,
    order: &ControlCommand,
    limit: Duration,
    stop: Stop<'_>,
) -> io::Result<Option<(Response, ControlConnection)>> {
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset};
    match ControlConnection::connect(name).and_then(|mut wire| wire.send(order).map(|()| wire)) {
        Ok(mut wire) => Ok(wire.receive(limit, stop)?.map(|response| (response, wire))),
        Err(error) if matches!(error.kind(), ConnectionRefused | ConnectionReset | BrokenPipe) => {
            if stop() {
                Err(io::Error::other("interrupted"))
            } else {
                Ok(None)
            }
        }
        Err(error) => Err(error),
    }
}

fn refusal(response: Response) -> Error {
    match response {
        Response::Refused(reason) => Error(reason),
        other => Error(format!("unexpected reply from the server: {other:?}")),
    }
}
