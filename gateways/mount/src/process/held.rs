//! A FUSE connection held by a process that does not serve it: a supervisor, or a process that keeps a copy
//! for the next supervisor.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::kernel::FuseConnection;

/// Keeps at most one FUSE connection to the kernel open. As long as any process keeps the connection open,
/// programs' calls on the mount wait instead of failing.
#[derive(Debug, Default)]
pub struct HeldConnection {
    connection: Mutex<Option<FuseConnection>>,
    is_served: AtomicBool,
}

impl HeldConnection {
    /// Takes the [descriptors](HeldConnection::descriptors) of another holder, if they belong to the live
    /// mount at `mountpoint`.
    pub fn adopt(&self, descriptors: Vec<OwnedFd>, mountpoint: &Path) {
        let Some(offered) = FuseConnection::of(descriptors).filter(FuseConnection::is_alive) else { return };
        let mut held = self.connection.lock();
        let is_known = held.as_ref().is_some_and(|held| held.number == offered.number && held.is_alive());
        if !is_known && offered.is_at(mountpoint) {
            *held = Some(offered);
        }
    }

    /// Duplicates the connection's descriptors, to pass them to another process. The result is empty if no
    /// connection is held.
    ///
    /// # Errors
    /// Fails if this process has too many open descriptors.
    pub fn descriptors(&self) -> io::Result<Vec<OwnedFd>> {
        let held = self.connection.lock();
        let descriptors: Vec<_> = held.iter().flat_map(FuseConnection::descriptors).collect();
        descriptors.iter().map(BorrowedFd::try_clone_to_owned).collect()
    }

    /// Whether a connection is held that the kernel still uses.
    pub fn is_alive(&self) -> bool {
        self.connection.lock().as_ref().is_some_and(FuseConnection::is_alive)
    }

    /// Returns whether a mount process started by this supervisor is answering the kernel.
    pub fn is_served(&self) -> bool {
        self.is_served.load(Ordering::SeqCst)
    }

    /// Fails the kernel requests that no mount process has read, with `ECONNABORTED`.
    pub fn refuse_unread(&self) {
        self.connection.lock().iter().for_each(FuseConnection::refuse_unread);
    }

    /// Closes this process's descriptors of the connection.
    pub fn let_go(&self) {
        self.set(None);
    }

    pub(crate) fn set(&self, connection: Option<FuseConnection>) {
        *self.connection.lock() = connection;
    }

    pub(crate) fn set_served(&self, is_served: bool) {
        self.is_served.store(is_served, Ordering::SeqCst);
    }
}
