//! Lists the mounts on all hosts. Each mount process reports its state to the registry.

use std::time::Duration;

use eggs_proto::pb::registry_request;
use eggs_proto::{InodeId, Time, pb};

use crate::Client;
use crate::error::Result;

/// How long to try to send a mount's status report. The next report follows soon, and nothing depends on a
/// single one.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of a mount, as reported by its process. A mount makes a directory of the cluster available to a
/// host's programs like a local directory. It is identified by its host and mountpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MountReport {
    /// When the mount's process started. If two processes report the same mountpoint, the newer process wins.
    pub started_at: Time,
    pub host: String,
    pub mountpoint: String,
    /// The source as shown in the host's mount table: `HOST:PORT:/PATH`.
    pub source: String,
    pub read_only: bool,
    pub process: u32,
    pub version: String,
    /// Number of requests from programs that are waiting for the cluster.
    pub waiting: u64,
    /// Number of errors returned to programs, not counting requests that the cluster rejected. `last_error`
    /// is the most recent error.
    pub errors: u64,
    pub last_error: String,
}

/// Warnings about a mount, which supplement its [`MountReport`].
#[non_exhaustive]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MountWarnings {
    /// The mount cannot tell whether a program that closes a file was killed.
    pub closers_unknown: bool,
    /// The paths of the most recent files whose writers were killed, and whose contents can be undeleted.
    /// Holds at most [`eggs_proto::limits::UNFINISHED_MAX`] paths, and may be omitted from a list of very
    /// many mounts.
    pub unfinished: Vec<String>,
    /// Total number of files whose writers were killed, including the ones not listed in `unfinished`.
    pub unfinished_count: u64,
    #[doc(hidden)]
    pub root: MountRoot,
}

/// The directory that a mount shows.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MountRoot {
    /// The most recent root directory of the mount. `None` for a mount of a historical view.
    pub directory: Option<InodeId>,
    /// Whether the directory was moved away from the mounted path, and the mount has followed it.
    pub has_moved: bool,
    /// Whether the directory was removed, and no other directory has taken the mounted path.
    pub is_lost: bool,
}

/// A mount that has reported to the registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownMount {
    /// The latest report.
    pub report: MountReport,
    /// Whether the mount has reported recently.
    pub alive: bool,
    pub last_seen: Time,
}

/// The result of [`Client::mounts`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownMounts {
    /// The mounts, sorted by host and mountpoint.
    pub mounts: Vec<KnownMount>,
    /// The current time on the registry's clock, for comparison with [`KnownMount::last_seen`].
    pub now: Time,
}

/// # Administration: mounts
impl Client {
    /// Returns all mounts that have reported to the registry. Registries of earlier versions reject this
    /// request.
    pub async fn mounts(&self) -> Result<KnownMounts> {
        Ok(self.mounts_with_warnings().await?.0)
    }

    /// Like [`Client::mounts`], but also returns the warnings of each mount, in the same order. Mounts and
    /// registries of version 0.2.0 report no warnings.
    pub async fn mounts_with_warnings(&self) -> Result<(KnownMounts, Vec<MountWarnings>)> {
        let list = self.shared.ask_registry(pb::ListMounts {}).await?;
        let (mounts, warnings) = list.mounts.into_iter().map(KnownMount::from_wire).unzip();
        Ok((KnownMounts { mounts, now: Time(list.now) }, warnings))
    }

    /// Reports the state of a mount on this host, or that the mount has ended. Texts and paths must be
    /// formatted with [`eggs_proto::names::mount_text`]. To stay in the list, a mount reports every
    /// [`eggs_proto::limits::MOUNT_HEARTBEAT`].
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
