//! The control socket of a server, and its messages. Each message is one line of JSON.
//!
//! The socket has an abstract name, so a killed server leaves nothing behind, and if two servers start
//! concurrently only one gets the name. Abstract names have no permissions, so both ends check that the peer
//! runs as the same user. The server also checks that its peer is in the same mount namespace.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use eggs_chaos_core::Settings;
use rustix::net::sockopt::socket_peercred;
use rustix::process::geteuid;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{Joined, MountOptions, Stop};

const LINE_BYTES_MAX: usize = 1 << 20;
/// The interval at which a wait checks whether it should end.
pub(crate) const POLL: Duration = Duration::from_millis(50);
/// The timeout for operations of the peer that should not block. The value is generous to allow for a busy
/// machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A command to a server. Each connection carries one command.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ControlCommand {
    /// Adds a mount. In the foreground, log lines follow the response, and the mount ends with the
    /// connection.
    Mount { options: Box<MountOptions>, foreground: bool },
    /// Keeps the connection open until this mount has ended. If it was the last mount, also waits for the
    /// server to end.
    Watch { mountpoint: PathBuf },
    /// Changes the fault-injection settings of the client that has this mount.
    Set { mountpoint: PathBuf, settings: Settings },
    /// Brings all clients' views up to date with the backing directory.
    Settle,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    Joined(Joined),
    Done,
    Refused(String),
    Log(String),
}

/// Returns the name of the control socket for a backing directory. The mount table shows this name as the
/// source of each mount.
pub(crate) fn name(backing: &str) -> String {
    // The name includes the mount namespace, because a server can mount only in its own namespace.
    format!("chaos-{}-{:x}-{backing}", geteuid().as_raw(), mount_namespace("self").unwrap_or(0))
}

fn mount_namespace(process: &str) -> Option<u64> {
    std::fs::metadata(format!("/proc/{process}/ns/mnt")).ok().map(|namespace| namespace.ino())
}

pub(crate) fn listen(name: &str) -> io::Result<UnixListener> {
    UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?)
}

/// One end of a connection.
#[derive(Debug)]
pub(crate) struct ControlConnection {
    stream: BufReader<UnixStream>,
    /// The part of the next line that has been received so far.
    line: Vec<u8>,
}

impl ControlConnection {
    pub fn connect(name: &str) -> io::Result<ControlConnection> {
        ControlConnection::new(UnixStream::connect_addr(&SocketAddr::from_abstract_name(name)?)?)
    }

    pub fn new(stream: UnixStream) -> io::Result<ControlConnection> {
        if socket_peercred(&stream)?.uid != geteuid() {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "its server belongs to another user",
            ));
        }
        stream.set_read_timeout(Some(POLL))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        Ok(ControlConnection { stream: BufReader::new(stream), line: Vec::new() })
    }

    /// Whether the other end is known to be in the mount namespace of this process, so that paths mean the
    /// same to both.
    pub fn shares_mounts(&self) -> bool {
        socket_peercred(self.stream.get_ref()).is_ok_and(|peer| {
            mount_namespace(&peer.pid.as_raw_nonzero().to_string()) == mount_namespace("self")
        })
    }

    pub fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.stream.get_mut().write_all((serde_json::to_string(message)? + "\n").as_bytes())
    }

    /// Returns the next message, or `None` when the connection has ended. Fails with `Interrupted` if `stop`
    /// fires, or with `TimedOut` after `limit`.
    pub fn receive<T: DeserializeOwned>(&mut self, limit: Duration, stop: Stop<'_>) -> io::Result<Option<T>> {
        let began = Instant::now();
        while !stop() {
            let bytes_left = LINE_BYTES_MAX.saturating_sub(self.line.len()) as u64;
            match self.stream.by_ref().take(bytes_left).read_until(b'\n', &mut self.line) {
                Ok(_) if self.line.ends_with(b"\n") => {
                    return Ok(Some(serde_json::from_slice(&std::mem::take(&mut self.line))?));
                }
                Ok(_) => return Ok(None),
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) if began.elapsed() >= limit => {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "its server does not respond"));
                }
                Err(_) => {}
            }
        }
        Err(io::Error::new(io::ErrorKind::Interrupted, "interrupted"))
    }

    /// Returns whether the peer has disconnected. Only valid when the peer has nothing more to send.
    pub fn has_ended(&self) -> bool {
        let flags = rustix::net::RecvFlags::PEEK | rustix::net::RecvFlags::DONTWAIT;
        !matches!(rustix::net::recv(self.stream.get_ref(), &mut [0], flags), Err(rustix::io::Errno::AGAIN))
    }
}
