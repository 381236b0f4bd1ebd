//! Startup of a mount process, which begins with an empty directory, a dead mount, or the connection that its
//! service manager has kept.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use eggs_mount_core::numbers::Incarnation;
use eggs_mount_point::{Unfit, explained, full};
use eggs_proto::ClusterId;
use tokio_util::sync::CancellationToken;

use crate::MoreOptions;
use crate::dispatch::RunningMount;
use crate::kernel::{FuseConnection, Session, terms};
use crate::options::Options;
use crate::process::guard::uncover;
use crate::process::health::Health;
use crate::process::manager::{KEEP, LET_GO, STOPPING, ServiceManager};
use crate::process::mountpoint::{clear, is_left_behind, prepare, widen_read_ahead};
use crate::process::record::{MountStatusFile, STORED};

/// How often a process that is waiting for the cluster checks whether its mount was unmounted.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A mountpoint that this process does not serve yet. If the value is dropped before serving starts, programs
/// waiting on the mount get errors.
#[derive(Debug)]
pub struct PendingMount {
    mountpoint: PathBuf,
    pub(crate) manager: Arc<ServiceManager>,
    /// The connection of the previous process. It may have been closed.
    former: Option<FuseConnection>,
    /// The status record of this process, if the previous connection was alive at startup.
    record: Option<MountStatusFile>,
    health: Arc<Health>,
}

fn record(mountpoint: &Path, connection: &FuseConnection) -> Option<MountStatusFile> {
    MountStatusFile::create(mountpoint, &connection.number)
        .inspect_err(
            |error| tracing::warn!(%error, "`eggsctl mounts` and `umount` will not find this process"),
        )
        .ok()
}

impl PendingMount {
    /// Prepares the mountpoint. `stop` is cancelled when the supervisor asks the process to exit. The
    /// supervisor does not use a signal, because that would be a second signal when all processes on a host
    /// get SIGTERM.
    ///
    /// # Errors
    /// Fails if the path cannot be used as a mountpoint.
    pub fn new(
        mountpoint: &Path,
        manager: ServiceManager,
        stop: &CancellationToken,
    ) -> Result<PendingMount, Unfit> {
        let mut pending = PendingMount::unchecked(mountpoint, manager);
        // The directory may have been removed after an unmount.
        pending.mountpoint = full(mountpoint).unwrap_or_else(|_| mountpoint.to_owned());
        match pending.former.as_ref().filter(|former| former.is_alive()) {
            Some(former) => pending.record = record(&pending.mountpoint, former),
            None if pending.was_unmounted() => {}
            None => match prepare(mountpoint) {
                // A program has written to the underlying directory during a restart. `clear` logs a warning
                // about that later.
                Err(Unfit::NotEmpty) if pending.former.is_some() => {}
                prepared => drop(prepared?),
            },
        }
        let manager = Arc::clone(&pending.manager);
        let stop = stop.clone();
        // This task is not joined: it waits as long as the process lives.
        tokio::spawn(async move {
            stop.run_until_cancelled(manager.asked_to_end()).await;
            manager.tell(STOPPING, &[]);
            stop.cancel();
        });
        Ok(pending)
    }

    /// Takes over the connection that the service manager has kept, without checking the mountpoint.
    pub(crate) fn unchecked(mountpoint: &Path, mut manager: ServiceManager) -> PendingMount {
        let former = FuseConnection::of(std::mem::take(&mut manager.kept));
        let mountpoint = mountpoint.to_owned();
        let manager = Arc::new(manager);
        PendingMount { mountpoint, manager, former, record: None, health: Arc::default() }
    }

    /// Returns the full path of the mountpoint.
    pub fn mountpoint(&self) -> &Path {
        &self.mountpoint
    }

    /// Returns the mount's health state, which stays valid while the mount is served.
    pub fn health(&self) -> Arc<Health> {
        Arc::clone(&self.health)
    }

    /// Whether this process replaces another one of the same mount.
    pub fn is_restart(&self) -> bool {
        self.former.is_some()
    }

    /// Returns whether the mount was unmounted after its previous process died. This never applies under
    /// systemd, which starts a process only if it wants a mount.
    fn was_unmounted(&self) -> bool {
        let has_ended = self.former.as_ref().is_some_and(|former| !former.is_alive());
        has_ended && self.manager.is_supervisor() && !is_left_behind(&self.mountpoint).unwrap_or(false)
    }

    /// Completes if the mount is unmounted before this process starts serving it. The process then has
    /// nothing left to do.
    pub async fn unmounted(&self) {
        while !self.was_unmounted() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts serving kernel requests. Returns `None` if the mount was unmounted (see
    /// [`PendingMount::unmounted`]). This blocks on the kernel, so do not call it on a thread that runs async
    /// tasks.
    pub(crate) fn begin(
        mut self,
        mount: &Arc<RunningMount>,
        options: &Options,
    ) -> io::Result<Option<Session>> {
        if self.was_unmounted() {
            return Ok(None);
        }
        let terms = terms(mount.cluster.client.cluster_id(), options, mount.more);
        let incarnation = self.next_incarnation(&terms, options);
        let was_mounted = self.former.is_some();
        let session = match self.former.take().zip(incarnation) {
            Some((mut connection, incarnation)) => {
                connection.begin_incarnation(incarnation)?;
                mount.names().begin_incarnation(incarnation);
                Session::resume(mount, connection, options)?
            }
            None => self.mount(mount, &terms, options, was_mounted)?,
        };
        if let Some(record) = self.record.take() {
            drop(mount.record.set(record));
        }
        Ok(Some(session))
    }

    /// Returns the previous connection, if programs still use it and it belongs to this mount.
    fn in_use(&self, terms: &str) -> Option<&FuseConnection> {
        self.former.as_ref().filter(|former| former.is_alive() && former.terms == terms)
    }

    /// Returns whether programs are waiting for this process to take over their mount from the previous
    /// process.
    pub(crate) fn is_awaited(&self, cluster: ClusterId, options: &Options, more: MoreOptions) -> bool {
        self.in_use(&terms(cluster, options, more)).is_some()
    }

    /// Returns the sequence number (incarnation) that this process gets on the previous process's connection,
    /// or `None` if it cannot use that connection.
    fn next_incarnation(&self, terms: &str, options: &Options) -> Option<Incarnation> {
        let former = self.in_use(terms)?;
        let incarnation = former.incarnation.next()?;
        if !former.is_at(&self.mountpoint) && !self.manager.is_supervisor() {
            // The systemd unit was restarted while containers had copies of the mount, so mount the same
            // connection again.
            clear(&self.mountpoint, true).ok()?;
            let mounted = former.mount_again(&self.mountpoint, options);
            mounted
                .inspect_err(|error| tracing::warn!(%error, "bind mounts of the previous mount, such as those in containers, no longer work"))
                .ok()?;
        }
        Some(incarnation)
    }

    /// Mounts the file system with a new FUSE connection.
    fn mount(
        &mut self,
        mount: &Arc<RunningMount>,
        terms: &str,
        options: &Options,
        was_mounted: bool,
    ) -> io::Result<Session> {
        self.manager.tell(LET_GO, &[]);
        self.record = None;
        // Clear the mountpoint only now that everything else is ready, because a dead mount keeps programs
        // away from the underlying directory.
        let is_guarded = self.manager.keeps_mounted && uncover(&self.mountpoint).map_err(io::Error::other)?;
        if !is_guarded {
            clear(&self.mountpoint, was_mounted).map_err(io::Error::other)?;
        }
        let (session, can_be_kept) =
            Session::begin(mount, &self.mountpoint, terms, options).map_err(explained)?;
        self.record = record(&self.mountpoint, &session.connection);
        if can_be_kept {
            self.manager.tell(KEEP, &session.connection.descriptors());
        }
        widen_read_ahead(&self.mountpoint);
        Ok(session)
    }
}

impl Drop for PendingMount {
    fn drop(&mut self) {
        if let Some(former) = &self.former {
            former.refuse_unread();
        }
        if let Some(record) = &self.record {
            // Record that all data is stored, since no program has written anything through this process.
            record.note(0, 0, None, STORED);
        }
    }
}
