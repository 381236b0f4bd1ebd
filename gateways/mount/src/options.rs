//! Mount options.

use std::path::PathBuf;
use std::time::Duration;

use eggs_client::{Client, Durable};
use eggs_mount_core::request::Owner;
use eggs_proto::Time;
use rustix::process::geteuid;

/// Parses a time as users type it. The second argument is the current time. Returns `None` if the text is not
/// a valid time, or names one in the future.
pub type ReadTime = fn(&str, Time) -> Option<Time>;

/// The staging area, where written data waits until it is published.
#[derive(Debug, Clone)]
pub struct Stage {
    /// The staging directory, which is created if it is missing. It must not be inside a cluster mount.
    pub directory: PathBuf,
    /// Maximum number of staged bytes. Writes beyond that are refused.
    pub limit: u64,
}

/// How a directory of a cluster is mounted.
#[derive(Debug, Clone)]
pub struct Options {
    /// The name of this host in the list of all mounts.
    pub host: String,
    /// The source shown in the mount table: `HOST:PORT:/PATH`, as in `/etc/fstab`.
    pub source: String,
    /// The directory that the mountpoint shows.
    pub path: Vec<u8>,
    /// The instant that the mountpoint shows. If unset, it shows the current state.
    pub at: Time,
    pub read_only: bool,
    /// Whether other users may access the mount.
    pub allow_other: bool,
    pub no_exec: bool,
    /// If set, the owner shown for every file and directory.
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    /// How long the kernel may cache names and attributes.
    pub believed: Duration,
    /// Timeout for requests to the cluster.
    pub grace: Duration,
    /// The staging area. It is not used if nothing can be changed through the mount.
    pub stage: Stage,
    /// Parses the times in `.eggs/at/TIME`.
    pub read_time: ReadTime,
}

/// Options added after 0.2.0. Programs build [`Options`] field by field, so that struct cannot gain fields.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct MoreOptions {
    /// If set, a killed writer never leaves a partially written new file.
    pub whole_files: bool,
    /// If set, locks apply only between programs on this host, as they do in a read-only mount.
    pub host_locks: bool,
    /// How long a mount's locks last after the cluster loses contact with it. Default: 30 s.
    pub lock_lifetime: Option<Duration>,
    /// When changes in directories with a write delegation are acknowledged. [`Durable::AtOnce`] keeps the
    /// guarantee that a closed file is stored.
    pub durable: Durable,
    /// If set, a directory with the policy `durable=fsync` is treated as with [`Durable::AtSync`].
    pub follows_durable_policy: bool,
    /// If set, the mount takes no directory delegations, so its death does not delay other hosts. `durable`
    /// then has no effect.
    pub no_holds: bool,
    /// If set, the mount shows the stored owners and gives new entries the calling process's owner, whoever
    /// the mount's user is.
    pub stored_owners: bool,
    /// Makes file handles persistent, so that an NFS server can export the mount. They are stored next to the
    /// [`Stage`]. Not supported for historical mounts.
    pub nfs: bool,
    /// Honours the setuid and setgid bits of programs. Only root may set this.
    pub suid: bool,
    /// Allows device files to be opened. Only root may set this.
    pub dev: bool,
}

impl MoreOptions {
    /// Returns the owner of new entries, if the mount acts as one user of the cluster. Such a mount shows
    /// everything as owned by the local user, so that access is decided by grants rather than by the modes
    /// that other users have given their files.
    pub(crate) fn personal_owner(self, options: &Options, client: &Client) -> Option<Owner> {
        // Root does not need to be shown as the owner, because root bypasses mode checks.
        let needs_it = client.works_by_grants() && !geteuid().is_root();
        let is_personal =
            !options.allow_other && !self.stored_owners && (needs_it || client.owner().is_some());
        let own = client.own_attributes(0);
        is_personal.then_some(Owner { uid: own.uid, gid: own.gid })
    }

    pub(crate) fn locks_across_hosts(self, options: &Options) -> bool {
        !self.host_locks && !options.read_only && options.at.is_unset()
    }
}
