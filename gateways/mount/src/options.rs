//! What can be said about a mount.

use std::path::PathBuf;
use std::time::Duration;

use eggs_client::{Client, Durable};
use eggs_mount_core::request::Owner;
use eggs_proto::Time;
use rustix::process::geteuid;

/// Reads a time as people type it; the second argument is now. `None`: the text is not a valid time, or names
/// one in the future.
pub type ReadTime = fn(&str, Time) -> Option<Time>;

/// Where what programs have written waits until it is published.
#[derive(Debug, Clone)]
pub struct Stage {
    /// It is made if it is missing. It must not be in a mount of a cluster.
    pub directory: PathBuf,
    /// Bytes that may be there. Programs that write more are refused.
    pub limit: u64,
}

/// How a directory of a cluster is mounted.
#[derive(Debug, Clone)]
pub struct Options {
    /// The name of this host in the list of all mounts.
    pub host: String,
    /// What the table of mounts shows: `HOST:PORT:/PATH`, as in `/etc/fstab`.
    pub source: String,
    /// The directory that the mountpoint shows.
    pub path: Vec<u8>,
    /// The instant that the mountpoint shows; unset is now.
    pub at: Time,
    pub read_only: bool,
    /// Other users may use it too.
    pub allow_other: bool,
    pub no_exec: bool,
    /// Shown as the owner of everything.
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    /// How long the kernel may believe names and attributes.
    pub believed: Duration,
    /// How long the cluster is asked for an answer.
    pub grace: Duration,
    /// Not used if nothing can be changed through the mount.
    pub stage: Stage,
    /// For `.eggs/at/TIME`.
    pub read_time: ReadTime,
}

/// Options that came after 0.2.0. Programs build [`Options`] field by field, so that cannot grow.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct MoreOptions {
    /// A killed writer leaves no part of a new file.
    pub whole_files: bool,
    /// Locks hold only between the programs of this host, as they do in a read-only mount.
    pub host_locks: bool,
    /// How long the locks of a mount stay when the cluster does not hear of it. Default: 30 s.
    pub lock_lifetime: Option<Duration>,
    /// When changes in held directories are answered. [`Durable::AtOnce`] keeps "closed is stored".
    pub durable: Durable,
    /// The mount holds no directories, so its death delays no other host. Then `durable` has no effect.
    pub no_holds: bool,
    /// The mount shows the stored owners and stores those of the calling process, whoever its user is.
    pub stored_owners: bool,
    /// File handles last, so that an NFS server can export the mount. They are stored beside the [`Stage`].
    /// Not for the past.
    pub nfs: bool,
    /// The bits setuid and setgid of programs take effect. Only for root.
    pub suid: bool,
    /// Devices can be opened. Only for root.
    pub dev: bool,
}

impl MoreOptions {
    /// The owner of new entries, if the mount stands for one user of the cluster. Such a mount shows
    /// everything as owned by the user of this host, so that grants decide, and not the modes that colleagues
    /// have given their files.
    pub(crate) fn personal_owner(self, options: &Options, client: &Client) -> Option<Owner> {
        // No mode stops root.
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
