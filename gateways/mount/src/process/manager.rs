//! Communication with the service manager of a mount process: systemd, or
//! [`keep_running`](crate::keep_running). The service manager keeps the kernel connection open across
//! restarts of the process, and replaces a process that has stopped reporting.
//!
//! Both kinds of manager receive sd_notify(3) messages. They differ in how they hand the connection back:
//! systemd follows sd_listen_fds(3), while the supervisor passes it in the first message on the socket that
//! is the mount process's standard input.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, BorrowedFd, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use eggs_daemon::systemd;
pub(crate) use eggs_daemon::systemd::{ALIVE, STOPPING};
use rustix::io::FdFlags;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags,
};
use tokio::io::Interest;

/// Message that accompanies a connection's descriptors and asks the service manager to keep them.
pub(crate) const KEEP: &str = "FDSTORE=1\nFDNAME=eggsfs";
pub(crate) const LET_GO: &str = "FDSTOREREMOVE=1\nFDNAME=eggsfs";
/// Number of times a mount process reports that it is alive within its hang timeout.
pub(crate) const REPORTS: u32 = 5;
/// Minimum hang timeout. A busy host may not schedule a process for several seconds, and killing the process
/// loses the data of files that programs have not closed.
const HUNG_AFTER_MIN: Duration = Duration::from_secs(10);
/// Maximum number of descriptors that make up one connection.
const DESCRIPTORS_MAX: usize = 2;
/// Size of the receive buffer, large enough for an error message.
const MESSAGE_BYTES_MAX: usize = 2048;
const SYSTEMD_FIRST_FD: RawFd = 3;

/// Returns how long the supervisor waits for a mount process to report that it is alive. Programs should not
/// wait longer for a hung process than for the cluster.
pub(crate) fn hung_after(grace: Duration) -> Duration {
    grace.max(HUNG_AFTER_MIN)
}

/// The channel from a mount process to its service manager. If the process has no manager, nothing is sent.
#[derive(Debug)]
pub struct ServiceManager {
    supervisor: Option<UnixDatagram>,
    /// Whether the manager is systemd, whose socket is found through the environment.
    is_systemd: bool,
    /// Whether the process must leave the mount in place when it is asked to exit.
    pub(crate) keeps_mounted: bool,
    pub(crate) hung_after: Option<Duration>,
    /// Descriptors that the manager kept from the previous process.
    pub(crate) kept: Vec<OwnedFd>,
}

impl ServiceManager {
    /// Returns the service manager of a foreground process. Call this only once, because it takes ownership
    /// of the descriptors that systemd passed.
    pub fn systemd() -> ServiceManager {
        let are_ours = std::env::var_os("LISTEN_PID").is_some();
        let passed = systemd::variable("LISTEN_FDS", "LISTEN_PID").filter(|_| are_ours).unwrap_or(0);
        let kept = (SYSTEMD_FIRST_FD..).zip(0..passed.min(DESCRIPTORS_MAX as u64)).map(|(number, _)| {
            // SAFETY: systemd has opened these descriptors for this process, and nothing else here takes
            // them.
            let descriptor = unsafe { OwnedFd::from_raw_fd(number) };
            let _ = rustix::io::fcntl_setfd(&descriptor, FdFlags::CLOEXEC);
            descriptor
        });
        let hung_after = systemd::watchdog_period();
        ServiceManager {
            supervisor: None,
            is_systemd: true,
            keeps_mounted: false,
            hung_after,
            kept: kept.collect(),
        }
    }

    /// Returns the service manager of a process that [`keep_running`](crate::keep_running) started with the
    /// same `grace`.
    pub fn supervisor(grace: Duration) -> ServiceManager {
        let greeted = io::stdin().as_fd().try_clone_to_owned().map(UnixDatagram::from).and_then(|socket| {
            let (_, kept) = receive(socket.as_fd())?;
            Ok(ServiceManager {
                supervisor: Some(socket),
                is_systemd: false,
                keeps_mounted: false,
                hung_after: Some(hung_after(grace)),
                kept,
            })
        });
        // The supervisor of an earlier version passes no socket, so the process then runs without a service
        // manager.
        greeted.unwrap_or(ServiceManager::none())
    }

    /// Returns the service manager of a process that [`keep_mounted`](crate::keep_mounted) started. The
    /// process reports that it is alive often enough for any grace time.
    pub fn keeper() -> ServiceManager {
        ServiceManager { keeps_mounted: true, ..ServiceManager::supervisor(Duration::ZERO) }
    }

    pub(crate) fn none() -> ServiceManager {
        ServiceManager {
            supervisor: None,
            is_systemd: false,
            keeps_mounted: false,
            hung_after: None,
            kept: Vec::new(),
        }
    }

    pub(crate) fn is_supervisor(&self) -> bool {
        self.supervisor.is_some()
    }

    /// Sends a message to the service manager without blocking. Failures are only logged, because a manager
    /// that is not listening should not end the mount.
    pub(crate) fn tell(&self, message: &str, descriptors: &[BorrowedFd<'_>]) {
        let sent = match &self.supervisor {
            Some(socket) => send(socket.as_fd(), message, descriptors),
            None if self.is_systemd => {
                systemd::notify_with(|socket| send(socket.as_fd(), message, descriptors))
            }
            None => Ok(()),
        };
        if let Err(error) = sent {
            tracing::debug!(%error, message, "cannot notify the service manager");
        }
    }

    /// Returns a future that completes when the supervisor asks this process to exit.
    pub(crate) fn asked_to_end(&self) -> impl Future<Output = ()> + use<> {
        let socket = self.supervisor.as_ref().and_then(|socket| listen(socket.try_clone().ok()?).ok());
        async move {
            match socket {
                Some(socket) if next(&socket).await.is_ok() => {}
                _ => std::future::pending().await,
            }
        }
    }
}

/// Sends a short message over a Unix socket, with the descriptors of at most one connection.
///
/// # Errors
/// Fails on a socket error, or if sending would block.
pub fn send(socket: BorrowedFd<'_>, message: &str, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(descriptors));
    }
    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    rustix::net::sendmsg(socket, &[IoSlice::new(message.as_bytes())], &mut control, flags)?;
    Ok(())
}

/// Returns a message that has already arrived, with its descriptors.
///
/// # Errors
/// Fails on a socket error, or if no message has arrived.
pub fn receive(socket: BorrowedFd<'_>) -> io::Result<(String, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut message = [0; MESSAGE_BYTES_MAX];
    let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
    let length =
        rustix::net::recvmsg(socket, &mut [IoSliceMut::new(&mut message)], &mut control, flags)?.bytes;
    let descriptors = control.drain().filter_map(|part| match part {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
        _ => None,
    });
    Ok((String::from_utf8_lossy(&message[..length]).into_owned(), descriptors.flatten().collect()))
}

pub(crate) fn listen(socket: UnixDatagram) -> io::Result<tokio::net::UnixDatagram> {
    socket.set_nonblocking(true)?;
    tokio::net::UnixDatagram::from_std(socket)
}

/// Waits for a message.
pub(crate) async fn next(socket: &tokio::net::UnixDatagram) -> io::Result<(String, Vec<OwnedFd>)> {
    socket.async_io(Interest::READABLE, || receive(socket.as_fd())).await
}
