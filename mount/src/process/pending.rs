//! Where a mount process begins: at an empty directory, at a dead mount, or with the connection that its keeper has kept.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use eggs_mount_core::numbers::Life;
use eggs_mount_point::{Unfit, explained, full};
use eggs_proto::ClusterId;
use tokio_util::sync::CancellationToken;

use crate::dispatch::Mount;
use crate::kernel::{Connection, Session, terms};
use crate::options::Options;
use crate::process::manager::{KEEP, Keeper, LET_GO, STOPPING};
use crate::process::mountpoint::{clear, is_left_behind, prepare, widen_read_ahead};
use crate::process::record::{Record, STORED};

/// How often a process that waits for the cluster looks whether its mount is still wanted.
const LOOKED_EVERY: Duration = Duration::from_millis(200);

/// The place of a mount, until this process answers for it. If it is dropped before, programs that wait there get errors.
#[derive(Debug)]
pub struct Site {
    mountpoint: PathBuf,
    pub(crate) keeper: Arc<Keeper>,
    /// Of the process before this one. It may have ended.
    former: Option<Connection>,
    /// Of this process, if that connection lived when it began.
    record: Option<Record>,
}

fn record(mountpoint: &Path, connection: &Connection) -> Option<Record> {
    Record::create(mountpoint, &connection.number)
        .inspect_err(
            |error| tracing::warn!(%error, "`eggsctl mounts` and `umount` will not know this process"),
        )
        .ok()
}

impl Site {
    /// `stop` is cancelled when the supervisor asks for that. It sends no signal, because that would be the second one if all processes
    /// of a host get SIGTERM.
    ///
    /// # Errors
    /// Nothing can be mounted there.
    pub fn new(mountpoint: &Path, mut keeper: Keeper, stop: &CancellationToken) -> Result<Site, Unfit> {
        let former = Connection::of(std::mem::take(&mut keeper.kept));
        let mut site =
            Site { mountpoint: mountpoint.to_owned(), keeper: Arc::new(keeper), former, record: None };
        // The directory may have been removed after an unmount.
        site.mountpoint = full(mountpoint).unwrap_or_else(|_| mountpoint.to_owned());
        match site.former.as_ref().filter(|former| former.is_alive()) {
            Some(former) => site.record = record(&site.mountpoint, former),
            None if site.was_unmounted() => {}
            None => match prepare(mountpoint) {
                // A program has written there during a restart. `clear` warns of it.
                Err(Unfit::NotEmpty) if site.former.is_some() => {}
                prepared => drop(prepared?),
            },
        }
        let (keeper, stop) = (Arc::clone(&site.keeper), stop.clone());
        // This task is not joined: it waits as long as the process lives.
        tokio::spawn(async move {
            stop.run_until_cancelled(keeper.asked_to_end()).await;
            keeper.tell(STOPPING, &[]);
            stop.cancel();
        });
        Ok(site)
    }

    pub(crate) fn without_keeper(mountpoint: &Path) -> Site {
        Site {
            mountpoint: mountpoint.to_owned(),
            keeper: Arc::new(Keeper::none()),
            former: None,
            record: None,
        }
    }

    /// The full path.
    pub fn mountpoint(&self) -> &Path {
        &self.mountpoint
    }

    /// Whether the mount was unmounted after its former process had died. systemd starts a process only if it wants a mount.
    fn was_unmounted(&self) -> bool {
        let has_ended = self.former.as_ref().is_some_and(|former| !former.is_alive());
        has_ended && self.keeper.is_supervisor() && !is_left_behind(&self.mountpoint).unwrap_or(false)
    }

    /// Returns if the mount is unmounted before this process answers for it. Then there is nothing left to do.
    pub async fn unmounted(&self) {
        while !self.was_unmounted() {
            tokio::time::sleep(LOOKED_EVERY).await;
        }
    }

    /// Answers the kernel from now on. `None`: see [`Site::unmounted`]. Waits for the kernel, so this is no call for a thread with tasks.
    pub(crate) fn begin(mut self, mount: &Arc<Mount>, options: &Options) -> io::Result<Option<Session>> {
        if self.was_unmounted() {
            return Ok(None);
        }
        let terms = terms(mount.cluster.client.cluster_id(), options);
        let (life, was_mounted) = (self.next_life(&terms, options), self.former.is_some());
        let session = match self.former.take().zip(life) {
            Some((mut connection, life)) => {
                connection.begin_life(life)?;
                mount.names().begin_life(life);
                Session::resume(Arc::clone(mount), connection, options)?
            }
            None => self.mount(mount, &terms, options, was_mounted)?,
        };
        if let Some(record) = self.record.take() {
            drop(mount.record.set(record));
        }
        Ok(Some(session))
    }

    /// The former connection, if programs still use it and it is of this mount.
    fn in_use(&self, terms: &str) -> Option<&Connection> {
        self.former.as_ref().filter(|former| former.is_alive() && former.terms == terms)
    }

    /// Whether programs wait for this process to take their mount over.
    pub(crate) fn is_awaited(&self, cluster: ClusterId, options: &Options) -> bool {
        self.in_use(&terms(cluster, options)).is_some()
    }

    /// The life of this process on the former connection, if it can use that.
    fn next_life(&self, terms: &str, options: &Options) -> Option<Life> {
        let former = self.in_use(terms)?;
        let life = former.life.next()?;
        if !former.is_at(&self.mountpoint) && !self.keeper.is_supervisor() {
            // The unit was restarted, while containers had copies of the mount.
            clear(&self.mountpoint, true).ok()?;
            let mounted = former.mount_again(&self.mountpoint, options);
            mounted
                .inspect_err(|error| tracing::warn!(%error, "copies of the former mount are lost"))
                .ok()?;
        }
        Some(life)
    }

    /// Makes a new connection.
    fn mount(
        &mut self,
        mount: &Arc<Mount>,
        terms: &str,
        options: &Options,
        was_mounted: bool,
    ) -> io::Result<Session> {
        self.keeper.tell(LET_GO, &[]);
        self.record = None;
        // Not before all is found: a mount whose process has died keeps programs from the directory below it.
        clear(&self.mountpoint, was_mounted).map_err(io::Error::other)?;
        let (session, can_be_kept) =
            Session::begin(Arc::clone(mount), &self.mountpoint, terms, options).map_err(explained)?;
        self.record = record(&self.mountpoint, &session.connection);
        if can_be_kept {
            self.keeper.tell(KEEP, &session.connection.descriptors());
        }
        widen_read_ahead(&self.mountpoint);
        Ok(session)
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if let Some(former) = &self.former {
            former.refuse_unread();
        }
        if let Some(record) = &self.record {
            // No program has written anything through this process.
            record.note(0, 0, None, STORED);
        }
    }
}
