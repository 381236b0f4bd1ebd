//! The server that runs all mounts of one backing in one process. Handles mounts joining and leaving, and the
//! commands that arrive on the socket.
//!
//! No thread of a server accesses one of the server's own mounts. If the process were killed during such an
//! access, that thread would hang forever.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::thread;
use std::time::Duration;

use eggs_chaos_core::{ClientId, Knobs, Line, Schedule, Settings, World};
use eggs_mount_point::Mounted;
use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};

use crate::backing::{Backing, DEAD};
use crate::engine::{Engine, SharedEngine};
use crate::error::{Error, Result, WithSubject as _};
use crate::filesystem::Filesystem;
use crate::journal::{LogPlace, MountLog, Trace};
use crate::kernel::ChaosFuse;
use crate::mountpoints;
use crate::request::{MountId, RequestOrigin};
use crate::socket::{ControlCommand, ControlConnection, POLL, Response, TIMEOUT};

/// Maximum number of log lines that are buffered for a terminal.
pub(crate) const LOG_LINES_MAX: usize = 10_000;
const MOUNTS_MAX: usize = 256;
/// Maximum number of connections. Each mount may have one in the foreground, and one that waits for the mount
/// to end.
const CONNECTIONS_MAX: usize = 4 * MOUNTS_MAX;
const UNNAMED: &str = "client";
/// How long a stopping server waits for its mounts to answer their last releases.
const LAST_REQUESTS: Duration = Duration::from_secs(1);

/// Options for one mount.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MountOptions {
    pub mountpoint: PathBuf,
    /// The client name. Mounts with the same name share their caches and fault-injection settings. A mount
    /// without a name gets a numbered one.
    pub client: Option<String>,
    pub knobs: Knobs,
    pub allow_other: bool,
    pub log: Option<LogPlace>,
    /// Whether every request is logged.
    pub debug: bool,
    pub trace: Option<PathBuf>,
}

/// Describes the simulated client that a mount belongs to.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Joined {
    pub client: String,
    pub knobs: Knobs,
    /// The process that serves the mount.
    pub pid: u32,
}

/// Validates a client name, which is also used as the name of the client's log.
///
/// # Errors
/// Returns a human-readable description of the expected format.
pub fn parse_client(text: &str) -> Result<String, String> {
    let is_valid = (1..=100).contains(&text.len())
        && !text.contains(|letter: char| letter == '/' || letter.is_control());
    if is_valid {
        Ok(text.to_owned())
    } else {
        Err("a name of 1 to 100 bytes without a slash is expected".to_owned())
    }
}

#[derive(Debug, Default)]
struct ServerMountTable {
    live: BTreeMap<MountId, (ClientId, Mounted)>,
    made: u64,
    /// Whether the last mount has been unmounted, after which the server accepts no new mounts.
    is_ending: bool,
}

impl ServerMountTable {
    /// Returns the first name of `client`, `client-2` and so on that has no mount.
    fn free_name(&self, world: &World) -> String {
        let name = |number| if number == 1 { UNNAMED.to_owned() } else { format!("{UNNAMED}-{number}") };
        let is_free = |name: &String| self.live.values().all(|(client, _)| world.name(*client) != name);
        (1..).map(name).find(is_free).unwrap_or_default()
    }
}

#[derive(Debug)]
pub(crate) struct ChaosServer {
    name: String,
    listener: UnixListener,
    pub engine: Arc<SharedEngine>,
    /// Lock order: this mutex is locked before the engine, never after.
    mounts: Mutex<ServerMountTable>,
    left: Condvar,
    /// Whether the process exits after its last mount is unmounted. A process that runs a command under test
    /// keeps running.
    ends_process: bool,
}

impl ChaosServer {
    /// Serves the backing directory `root` until [`ChaosServer::close`] is called. `name` is the name of the
    /// listener's socket.
    pub fn start(
        root: File,
        name: String,
        listener: UnixListener,
        world: World,
        schedule: Option<Schedule>,
        ends_process: bool,
    ) -> Result<Arc<ChaosServer>> {
        let engine = Arc::new(SharedEngine::new(
            Filesystem::new(Backing::new(root).at("the backing")?, world),
            schedule,
        ));
        let server = Arc::new(ChaosServer {
            name,
            listener,
            engine: Arc::clone(&engine),
            mounts: Mutex::default(),
            left: Condvar::new(),
            ends_process,
        });
        let accepting = Arc::clone(&server);
        let started = spawn("chaos-time", move || engine.keep_time())
            .and_then(|()| spawn("chaos-socket", move || accepting.accept()));
        started.inspect_err(|_| drop(server.close())).map(|()| server)
    }

    /// Waits up to `limit` for the mounts to satisfy `is_wanted`. Returns whether they do.
    fn wait(&self, limit: Duration, is_wanted: impl Fn(&ServerMountTable) -> bool) -> bool {
        let mut mounts = self.mounts.lock();
        self.left.wait_while_for(&mut mounts, |mounts| !is_wanted(mounts), limit);
        is_wanted(&mounts)
    }

    /// Waits up to `limit` for the last mount to be unmounted. Returns true if that has happened, or if
    /// `is_late` is set and no mount was ever added.
    pub fn has_ended(&self, limit: Duration, is_late: bool) -> bool {
        self.wait(limit, |mounts| mounts.is_ending || (is_late && mounts.live.is_empty()))
    }

    /// Adds a mount. Returns `None` if the server is stopping, in which case the caller must retry with a new
    /// server.
    pub fn mount(
        self: &Arc<ChaosServer>,
        options: &MountOptions,
        terminal: Option<SyncSender<String>>,
    ) -> Result<Option<(MountId, Joined)>> {
        let mut mounts = self.mounts.lock();
        if mounts.is_ending {
            return Ok(None);
        }
        let mounted = self.mount_in(&mut mounts, options, terminal);
        mounts.is_ending = mounts.live.is_empty();
        self.left.notify_all();
        mounted.map(Some)
    }

    fn mount_in(
        self: &Arc<ChaosServer>,
        mounts: &mut ServerMountTable,
        options: &MountOptions,
        terminal: Option<SyncSender<String>>,
    ) -> Result<(MountId, Joined)> {
        let mountpoint = &options.mountpoint;
        let knobs = &options.knobs;
        if mountpoints::at(mountpoint)?.is_some() {
            return Err(Error::at(mountpoint, "already mounted"));
        }
        if mounts.live.len() >= MOUNTS_MAX {
            return Err(Error::at(
                mountpoint,
                format!("a backing directory can have at most {MOUNTS_MAX} mounts"),
            ));
        }
        if self.engine.lock()?.filesystem.backing.is_dead() {
            return Err(Error::at(mountpoint, DEAD));
        }
        let name = match &options.client {
            Some(name) => parse_client(name).at(name)?,
            None => mounts.free_name(&self.engine.lock()?.filesystem.world),
        };
        let log = MountLog::open(options.log.as_ref(), &name, terminal, options.debug)?;
        let trace =
            options.trace.as_ref().map_or(Ok(None), |path| self.engine.lock()?.journal.open_trace(path))?;
        let client = self.engine.lock()?.filesystem.world.id_for(&name);
        let client = client
            .ok_or_else(|| Error::at(&name, "the backing directory has reached its limit of client names"))?;
        let mount = MountId(mounts.made);
        mounts.made += 1;
        let caller = RequestOrigin { mount, client, pid: 0, allow_other: options.allow_other };
        let kernel = ChaosFuse { engine: Arc::clone(&self.engine), caller };
        let session = kernel.mount(&self.name, mountpoint).at(mountpoint)?;
        let mounted = mountpoints::at(mountpoint)?
            .ok_or_else(|| Error::at(mountpoint, "it was unmounted immediately"))?;
        // Add the client to the simulation only after the mount has succeeded, so that a failed mount changes
        // nothing for the other clients.
        let mut engine = self.engine.lock()?;
        join(&mut engine, &name, knobs, trace);
        engine.journal.logs.insert(mount, log);
        if options.log.is_some() {
            engine.journal.log(mount, &format!("{name}: mounted at {} ({knobs})", mountpoint.display()));
        }
        let server = Arc::clone(self);
        let final_message = options.log.as_ref().map(|_| format!("{name}: unmounted"));
        spawn("chaos-mount", move || {
            let failure = session
                .run()
                .err()
                .map(|error| format!("the connection with the kernel has failed: {error}"));
            server.leave(mount, failure.or(final_message));
        })?;
        mounts.live.insert(mount, (client, mounted));
        Ok((mount, Joined { client: name, knobs: knobs.clone(), pid: std::process::id() }))
    }

    fn leave(&self, mount: MountId, final_message: Option<String>) {
        let mut mounts = self.mounts.lock();
        if let Ok(mut engine) = self.engine.lock() {
            final_message.iter().for_each(|text| engine.journal.log(mount, text));
            engine.unmounted(mount);
        }
        mounts.live.remove(&mount);
        mounts.is_ending |= mounts.live.is_empty();
        self.left.notify_all();
    }

    /// Unmounts all mounts, closes the socket, and removes and returns the engine. Programs that still use a
    /// mount get errors from then on.
    pub fn close(&self) -> Option<Engine> {
        let _ = rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both);
        let live: Vec<Mounted> = {
            let mut mounts = self.mounts.lock();
            mounts.is_ending = true;
            mounts.live.values().rev().map(|(_, mounted)| mounted.clone()).collect()
        };
        // A later sweep cleans up any mounts that cannot be unmounted now.
        live.iter().for_each(|mounted| drop(mountpoints::detach(mounted)));
        self.wait(LAST_REQUESTS, |mounts| mounts.live.is_empty());
        self.engine.close()
    }

    fn accept(self: Arc<ChaosServer>) {
        let connections = Arc::new(());
        loop {
            let wire = match self.listener.accept() {
                Ok((stream, _)) => ControlConnection::new(stream),
                Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => return,
                // The process may be temporarily out of file descriptors.
                Err(error) => Err(error).inspect_err(|_| thread::sleep(POLL)),
            };
            if let Some(wire) = wire.ok().filter(|_| Arc::strong_count(&connections) <= CONNECTIONS_MAX) {
                let server = Arc::clone(&self);
                let counted = Arc::clone(&connections);
                let _ = spawn("chaos-order", move || drop((server.handle_connection(wire), counted)));
            }
        }
    }

    fn handle_connection(self: &Arc<ChaosServer>, mut wire: ControlConnection) -> std::io::Result<()> {
        let refused = |error: Error| Response::Refused(error.0);
        let order = match wire.receive(TIMEOUT, &|| false) {
            Ok(Some(order)) => order,
            Ok(None) => return Ok(()),
            Err(error) => {
                return wire.send(&refused(Error::at("the server runs a different version", error)));
            }
        };
        if !wire.shares_mounts() {
            return wire.send(&Response::Refused("the server is in another mount namespace".to_owned()));
        }
        match order {
            ControlCommand::Settle => wire.send(&self.settle().map_or_else(refused, |()| Response::Done)),
            ControlCommand::Set { mountpoint, settings } => {
                wire.send(&self.set(&mountpoint, &settings).map_or_else(refused, Response::Joined))
            }
            ControlCommand::Watch { mountpoint } => {
                let mount = self.mount_at(&mountpoint).map(|(mount, _)| mount);
                wire.send(&Response::Done)?;
                self.linger(mount);
                Ok(())
            }
            ControlCommand::Mount { options, foreground } => {
                let (terminal, lines) = mpsc::sync_channel(LOG_LINES_MAX);
                let (mount, joined) = match self.mount(&options, foreground.then_some(terminal)) {
                    Ok(Some(mounted)) => mounted,
                    Ok(None) => return Ok(()),
                    Err(error) => return wire.send(&refused(error)),
                };
                let told = wire.send(&Response::Joined(joined));
                if foreground || told.is_err() {
                    let _ = told.and_then(|()| forward(&lines, &mut wire));
                    let mounted = self.mounts.lock().live.get(&mount).map(|(_, mounted)| mounted.clone());
                    mounted.iter().for_each(|mounted| drop(mountpoints::detach(mounted)));
                    self.linger(Some(mount));
                }
                Ok(())
            }
        }
    }

    /// Waits until a mount has ended. If this server process exits when that mount ends, the wait lasts until
    /// the process exits.
    fn linger(&self, mount: Option<MountId>) {
        self.wait(TIMEOUT, |mounts| {
            !(mounts.is_ending && self.ends_process)
                && mount.is_none_or(|mount| !mounts.live.contains_key(&mount))
        });
    }

    /// Returns the mount at `mountpoint`. If there were several, returns the most recent one.
    fn mount_at(&self, mountpoint: &Path) -> Option<(MountId, ClientId)> {
        let mounts = self.mounts.lock();
        mounts
            .live
            .iter()
            .rfind(|(_, (_, mounted))| mounted.mountpoint == mountpoint)
            .map(|(mount, (client, _))| (*mount, *client))
    }

    fn set(&self, mountpoint: &Path, settings: &Settings) -> Result<Joined> {
        let (mount, client) = self
            .mount_at(mountpoint)
            .ok_or_else(|| Error::at(mountpoint, "its server has no record of this mount"))?;
        let mut engine = self.engine.lock()?;
        let world = &mut engine.filesystem.world;
        let name = world.name(client).to_owned();
        let knobs = world.knobs(client).clone().with(settings);
        world.set(client, knobs.clone());
        engine.journal.log(mount, &format!("{name}: now {knobs}"));
        engine.journal.trace(&Line::Set { client: name.clone(), knobs: knobs.clone() });
        Ok(Joined { client: name, knobs, pid: std::process::id() })
    }

    fn settle(&self) -> Result<()> {
        let mut engine = self.engine.lock()?;
        engine.filesystem.world.settle();
        engine.journal.trace(&Line::Settle);
        Ok(())
    }
}

/// Adds a client, or updates its fault-injection settings. A new trace begins with a line for each existing
/// client.
fn join(engine: &mut Engine, name: &str, knobs: &Knobs, trace: Option<Trace>) {
    let world = &mut engine.filesystem.world;
    let journal = &mut engine.journal;
    let line = |name: &str, knobs: &Knobs| Line::Mount { client: name.to_owned(), knobs: knobs.clone() };
    if let Some(trace) = trace {
        journal.begin_trace(trace);
        world.clients().for_each(|client| journal.trace(&line(world.name(client), world.knobs(client))));
    }
    world.join(name, knobs.clone());
    journal.trace(&line(name, knobs));
}

/// Sends the log of a mount until the mount or the connection has ended.
fn forward(lines: &Receiver<String>, wire: &mut ControlConnection) -> std::io::Result<()> {
    loop {
        match lines.recv_timeout(4 * POLL) {
            Ok(line) => wire.send(&Response::Log(line))?,
            Err(RecvTimeoutError::Timeout) if !wire.has_ended() => {}
            Err(_) => return Ok(()),
        }
    }
}

/// Spawns a detached thread. A mount's thread lives as long as a program uses the mount, and the other
/// threads end with the server.
fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<()> {
    thread::Builder::new().name(name.to_owned()).spawn(work).map(drop).at("a new thread")
}
