//! Tells systemd the state of a daemon or mount (sd_notify(3)), with one datagram to `NOTIFY_SOCKET`.
//!
//! Without systemd the variable is unset, and nothing happens. A failure is logged and otherwise ignored, because the
//! daemon works without it.
//!
//! The crate `sd-notify` would not do: it cannot reach an abstract socket (`@…`), and its sends block.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// The process makes progress.
pub const ALIVE: &str = "WATCHDOG=1";
/// The process was asked to end.
pub const STOPPING: &str = "STOPPING=1";

/// The daemon has its port, and its settings and data are in order. It need not be part of a cluster yet: a start that
/// waited for other hosts would delay the boot, and hosts that boot together would wait for each other.
pub fn ready() {
    notify("READY=1");
}

/// The daemon drains and will exit.
pub fn stopping() {
    notify(STOPPING);
}

/// The daemon makes progress ([`watchdog`](crate::watchdog)).
pub(crate) fn alive() {
    notify(ALIVE);
}

/// A number that systemd has put into the environment, unless the variable `addressee` names another process.
pub fn variable(name: &str, addressee: &str) -> Option<u64> {
    let number = |name: &str| std::env::var(name).ok()?.parse::<u64>().ok();
    let is_ours = number(addressee).is_none_or(|pid| pid == u64::from(std::process::id()));
    number(name).filter(|_| is_ours)
}

/// How long systemd waits for [`ALIVE`], if it watches this process.
pub fn watchdog_period() -> Option<Duration> {
    variable("WATCHDOG_USEC", "WATCHDOG_PID").filter(|&period_us| period_us > 0).map(Duration::from_micros)
}

/// Calls `send` with a socket that is connected to systemd, if that listens. A mount sends descriptors this way.
///
/// # Errors
/// The socket cannot be reached, or `send` has failed.
pub fn notify_with(send: impl FnOnce(&UnixDatagram) -> io::Result<()>) -> io::Result<()> {
    match std::env::var_os("NOTIFY_SOCKET") {
        Some(name) if !name.is_empty() => send(&connect(&name)?),
        _ => Ok(()),
    }
}

fn notify(state: &str) {
    let sent = notify_with(|socket| {
        // A task sends this one, which must not block its runtime while systemd is busy. The next one follows soon.
        socket.set_nonblocking(state == ALIVE)?;
        socket.send(state.as_bytes()).map(drop)
    });
    if let Err(error) = sent {
        tracing::warn!(state, %error, "cannot notify systemd");
    }
}

fn connect(name: &OsStr) -> io::Result<UnixDatagram> {
    let address = match name.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.connect_addr(&address)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_notification_arrives() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        connect(path.as_os_str()).unwrap().send(b"READY=1").unwrap();
        let mut bytes = [0; 32];
        let length = socket.recv(&mut bytes).unwrap();
        assert_eq!(&bytes[..length], b"READY=1");
    }
}
