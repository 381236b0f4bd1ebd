//! Notifies systemd of the state of a daemon or mount (sd_notify(3)), by sending one datagram to
//! `NOTIFY_SOCKET`.
//!
//! Without systemd the variable is unset, and nothing happens. A failure is logged and otherwise ignored,
//! because the daemon works without notifications.
//!
//! The `sd-notify` crate is unsuitable, because it cannot reach an abstract socket (`@…`) and its sends
//! block.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// The notification that the process is making progress.
pub const ALIVE: &str = "WATCHDOG=1";
/// The notification that the process was asked to stop.
pub const STOPPING: &str = "STOPPING=1";

/// Notifies systemd that the daemon has bound its port and that its settings and data are valid. The daemon
/// need not have joined a cluster yet: waiting for other hosts would delay the boot, and hosts that boot
/// together would wait for each other.
pub fn ready() {
    notify("READY=1");
}

/// Notifies systemd that the daemon is draining and will exit.
pub fn stopping() {
    notify(STOPPING);
}

/// Notifies systemd that the daemon is making progress ([`watchdog`](crate::watchdog)).
pub(crate) fn alive() {
    notify(ALIVE);
}

/// Returns the number that systemd put into the environment variable `name`. Returns `None` if the variable
/// `addressee` contains another process's id, which means that the number is meant for that process.
pub fn variable(name: &str, addressee: &str) -> Option<u64> {
    let number = |name: &str| std::env::var(name).ok()?.parse::<u64>().ok();
    let is_ours = number(addressee).is_none_or(|pid| pid == u64::from(std::process::id()));
    number(name).filter(|_| is_ours)
}

/// Returns how long systemd waits for [`ALIVE`], if it watches this process.
pub fn watchdog_period() -> Option<Duration> {
    variable("WATCHDOG_USEC", "WATCHDOG_PID").filter(|&period_us| period_us > 0).map(Duration::from_micros)
}

/// Calls `send` with a socket that is connected to systemd, if systemd is listening. A mount uses this to
/// send file descriptors.
///
/// # Errors
/// Fails if the socket cannot be reached or `send` fails.
pub fn notify_with(send: impl FnOnce(&UnixDatagram) -> io::Result<()>) -> io::Result<()> {
    match std::env::var_os("NOTIFY_SOCKET") {
        Some(name) if !name.is_empty() => send(&connect(&name)?),
        _ => Ok(()),
    }
}

fn notify(state: &str) {
    let sent = notify_with(|socket| {
        // `ALIVE` is sent from an async task, which must not block the runtime while systemd is busy.
        // Dropping it is harmless, because the next notification follows soon.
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
