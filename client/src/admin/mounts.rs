//! Mounts on all hosts. Their processes report them to the registry, which lists them.

use std::time::Duration;

use eggs_proto::pb::registry_request;
use eggs_proto::{InodeId, Time, pb};

use crate::Client;
use crate::error::Result;

/// How long to try to send a report. The next one follows soon, and nothing depends on a single report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of a mount, as its process reports it. A mount is a directory of the cluster that programs of a host use
/// like a local one. Host and mountpoint identify it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MountReport {
    /// When its process started. Of two reports for the same mountpoint, the one of the later process counts.
    pub started_at: Time,
    pub host: String,
    pub mountpoint: String,
    /// As in the host's table of mounts: `HOST:PORT:/PATH`.
    pub source: String,
    pub read_only: bool,
    pub process: u32,
    pub version: String,
    /// Requests of programs that wait for the cluster.
    pub waiting: u64,
    /// The number of errors that programs got, without refusals. `last_error` is the latest of them.
    pub errors: u64,
    pub last_error: String,
}

/// What people should know of a mount, beside its [`MountReport`].
#[non_exhaustive]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MountWarnings {
    /// The mount cannot tell whether a program that closes a file was killed.
    pub closers_unknown: bool,
    /// The paths of the last files whose writers were killed, and whose bytes can be undeleted: at most
    /// [`eggs_proto::limits::UNFINISHED_MAX`]. A list of very many mounts may lack them.
    pub unfinished: Vec<String>,
    /// The number of all such files.
    pub unfinished_count: u64,
    #[doc(hidden)]
    pub root: MountRoot,
}

/// The directory that a mount shows.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MountRoot {
    /// The last one that it had. `None` for a mount of the past.
    pub directory: Option<InodeId>,
    /// It has left the mounted path, and the mount has gone along.
    pub has_moved: bool,
    /// It was removed, and no other directory has the mounted path.
    pub is_lost: bool,
}

/// A mount that has reported to the registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownMount {
    /// The latest report.
    pub report: MountReport,
    /// Whether it has reported recently.
    pub alive: bool,
    pub last_seen: Time,
}

/// The answer of [`Client::mounts`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownMounts {
    /// By host and mountpoint.
    pub mounts: Vec<KnownMount>,
    /// The time by the registry's clock. Compare [`KnownMount::last_seen`] with it.
    pub now: Time,
}

/// # Administration: mounts
impl Client {
    /// All mounts that have reported to the registry. A registry of an earlier version refuses this request.
    pub async fn mounts(&self) -> Result<KnownMounts> {
        Ok(self.mounts_with_warnings().await?.0)
    }

    /// As [`Client::mounts`], with the warnings of each mount in the same order. A mount or a registry of 0.2.0 has none.
    pub async fn mounts_with_warnings(&self) -> Result<(KnownMounts, Vec<MountWarnings>)> {
        let list = self.shared.ask_registry(pb::ListMounts {}).await?;
        let (mounts, warnings) = list.mounts.into_iter().map(KnownMount::from_wire).unzip();
        Ok((KnownMounts { mounts, now: Time(list.now) }, warnings))
    }

    /// Reports a mount of this host, or that it has ended. Its texts and paths must be as [`eggs_proto::names::mount_text`] makes
    /// them. To stay in the list, a mount reports every [`eggs_proto::limits::MOUNT_HEARTBEAT`].
    #[doc(hidden)]
    pub async fn report_mount_with(
        &self,
        report: MountReport,
        warnings: MountWarnings,
        has_ended: bool,
    ) -> Result<()> {
        let report = pb::RegisterMount { mount: Some(report.into_wire(warnings)), has_ended };
        let op = registry_request::Op::RegisterMount(report);
        self.shared.registry(op, REPORT_TIMEOUT).await.map(drop)
    }
}

impl KnownMount {
    fn from_wire(known: pb::MountInfo) -> (KnownMount, MountWarnings) {
        let (report, warnings) = MountReport::from_wire(known.mount.unwrap_or_default());
        (KnownMount { report, alive: known.alive, last_seen: Time(known.last_seen) }, warnings)
    }
}

impl MountReport {
    fn from_wire(mount: pb::Mount) -> (MountReport, MountWarnings) {
        let pb::Mount { closers_unknown, unfinished, unfinished_count, has_moved, is_lost, .. } = mount;
        let directory = (mount.directory != 0).then_some(InodeId(mount.directory));
        let root = MountRoot { directory, has_moved, is_lost };
        let report = MountReport {
            started_at: Time(mount.started_at),
            host: mount.host,
            mountpoint: mount.mountpoint,
            source: mount.source,
            read_only: mount.read_only,
            process: mount.process,
            version: mount.version,
            waiting: mount.waiting,
            errors: mount.errors,
            last_error: mount.last_error,
        };
        (report, MountWarnings { closers_unknown, unfinished, unfinished_count, root })
    }

    fn into_wire(self, warnings: MountWarnings) -> pb::Mount {
        pb::Mount {
            started_at: self.started_at.0,
            host: self.host,
            mountpoint: self.mountpoint,
            source: self.source,
            read_only: self.read_only,
            process: self.process,
            version: self.version,
            waiting: self.waiting,
            errors: self.errors,
            last_error: self.last_error,
            closers_unknown: warnings.closers_unknown,
            unfinished: warnings.unfinished,
            unfinished_count: warnings.unfinished_count,
            directory: warnings.root.directory.map_or(0, |directory| directory.0),
            has_moved: warnings.root.has_moved,
            is_lost: warnings.root.is_lost,
        }
    }
}
