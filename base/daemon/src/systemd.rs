//! Tells systemd the state of the daemon (sd_notify(3)), with one datagram to `NOTIFY_SOCKET`.
//!
//! Without systemd the variable is unset, and nothing happens. A failure is logged and otherwise ignored, because the
//! daemon works without it.
//!
//! The crate `sd-notify` would not do: it cannot reach an abstract socket (`@…`), and its sends block.

use std::ffi::OsString;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

const ALIVE: &str = "WATCHDOG=1";

/// The daemon has its port, and its settings and data are in order. It need not be part of a cluster yet: a start that
/// waited for other hosts would delay the boot, and hosts that boot together would wait for each other.
pub fn ready() {
    notify("READY=1");
}

/// The daemon drains and will exit.
pub fn stopping() {
    notify("STOPPING=1");
}

/// The daemon makes progress ([`watchdog`](crate::watchdog)).
pub(crate) fn alive() {
    notify(ALIVE);
}

fn notify(state: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty()) else { return };
    if let Err(error) = send(&socket, state) {
        tracing::warn!(?socket, %error, "cannot notify systemd");
    }
}

fn send(socket: &OsString, state: &str) -> io::Result<()> {
    let address = match socket.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    let sender = UnixDatagram::unbound()?;
    // A task sends this one, which must not block its runtime while systemd is busy. The next one follows soon.
    sender.set_nonblocking(state == ALIVE)?;
    sender.send_to_addr(state.as_bytes(), &address).map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_notification_arrives() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        send(&path.into_os_string(), "READY=1").unwrap();
        let mut bytes = [0; 32];
        let length = socket.recv(&mut bytes).unwrap();
        assert_eq!(&bytes[..length], b"READY=1");
    }
}
