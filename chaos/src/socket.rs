//! The socket of a server, and the messages on it: one line of JSON each.
//!
//! Its name is abstract, so a killed server leaves nothing behind, and of two that start at once only one
//! gets it. Such a name has no permissions: both ends check that the other one is of the same user, and the
//! server that its peer is in its mount namespace.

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
/// How often a wait looks whether it should end.
pub(crate) const POLL: Duration = Duration::from_millis(50);
/// How long the other end may take for what needs no waiting. A busy machine needs that.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// What a server is asked. A connection carries one order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    /// In the foreground the log follows the answer, and the mount ends with the connection.
    Mount { options: Box<MountOptions>, foreground: bool },
    /// The connection ends when this mount has ended, and the server too if it was the last.
    Watch { mountpoint: PathBuf },
    /// Changes the knobs of the client that has this mount.
    Set { mountpoint: PathBuf, settings: Settings },
    /// Makes the views of all clients current.
    Settle,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    Joined(Joined),
    Done,
    Refused(String),
    Log(String),
}

/// The name of the socket for a backing. The table of mounts shows it as the source of each mount.
pub(crate) fn name(backing: &str) -> String {
    // A server can mount only in its own namespace.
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
pub(crate) struct Wire {
    stream: BufReader<UnixStream>,
    /// What has come of the next line.
    line: Vec<u8>,
}

impl Wire {
    pub fn connect(name: &str) -> io::Result<Wire> {
        Wire::new(UnixStream::connect_addr(&SocketAddr::from_abstract_name(name)?)?)
    }

    pub fn new(stream: UnixStream) -> io::Result<Wire> {
        if socket_peercred(&stream)?.uid != geteuid() {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "its server belongs to another user",
            ));
        }
        stream.set_read_timeout(Some(POLL))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        Ok(Wire { stream: BufReader::new(stream), line: Vec::new() })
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

    /// The next message, or `None` when the connection has ended. Fails with `Interrupted` or `TimedOut` if
    /// it does not wait for it.
    pub fn receive<T: DeserializeOwned>(&mut self, limit: Duration, stop: Stop<'_>) -> io::Result<Option<T>> {
        let began = Instant::now();
        while !stop() {
            let room = LINE_BYTES_MAX.saturating_sub(self.line.len()) as u64;
            match self.stream.by_ref().take(room).read_until(b'\n', &mut self.line) {
                Ok(_) if self.line.ends_with(b"\n") => {
                    return Ok(Some(serde_json::from_slice(&std::mem::take(&mut self.line))?));
                }
                Ok(_) => return Ok(None),
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) if began.elapsed() >= limit => {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "its server does not answer"));
                }
                Err(_) => {}
            }
        }
        Err(io::Error::new(io::ErrorKind::Interrupted, "interrupted"))
    }

    /// Whether the other end is gone. It must have nothing more to say.
    pub fn has_ended(&self) -> bool {
        let flags = rustix::net::RecvFlags::PEEK | rustix::net::RecvFlags::DONTWAIT;
        !matches!(rustix::net::recv(self.stream.get_ref(), &mut [0], flags), Err(rustix::io::Errno::AGAIN))
    }
}
