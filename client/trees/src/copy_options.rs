//! The options and the summary of `put`, `get` and `copy`.

use std::ops::AddAssign;

use eggs_client::Replace;
use eggs_proto::Time;

use crate::options::options;

options! {
    /// Options of [`Trees::put`](crate::Trees::put), [`Trees::get`](crate::Trees::get) and
    /// [`Trees::copy`](crate::Trees::copy). All are off by default.
    pub struct CopyOptions {
        /// Copies directories with everything in them. Links, pipes, sockets and devices in them are copied
        /// as such.
        recursive: bool,
        /// Refuses to replace a file.
        no_clobber: bool,
        /// Within the cluster, also keeps owners, groups, access lists, and modification and access times.
        preserve: bool,
        /// Within the cluster, writes a full copy of the data even where the `share` policy lets copies share
        /// it.
        no_share: bool,
        /// Reads sources in the cluster as they were at this time. An unset time means now.
        at: Time,
        /// Makes `get` copy the readable parts of damaged files: see
        /// [`Event::Salvaged`](crate::Event::Salvaged). Large files do not resume.
        salvage: bool,
    }
    without setters {
        keeps_layouts: bool,
    }
}

impl CopyOptions {
    pub(crate) fn replace(&self) -> Replace {
        if self.no_clobber { Replace::Refuse } else { Replace::File }
    }
}

/// Summary of a copy operation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Copied {
    /// Number of copied entries other than directories.
    pub files: u64,
    /// Total size of the copied files, including holes and data that an interrupted run had already copied.
    pub bytes: u64,
    /// Number of local files that a recursive `get` overwrote although they had the same size and
    /// modification time as their originals.
    pub overwritten_same: u64,
    pub not_kept: NotKept,
}

/// Counts of copies that lack an attribute of their originals. These are not treated as failures.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NotKept {
    /// Number of hard-linked files whose names were copied as separate files.
    pub hard_links: u64,
    /// Files and directories with extended attributes that this user may not read or set, or that do not fit
    /// at the destination.
    pub xattrs: u64,
    /// Files and directories whose owners or permissions the destination refuses.
    pub access: u64,
    /// Files with times before 1678 or after 2261, which the cluster cannot store.
    pub times: u64,
    /// Files and directories that were copied from history with the attributes of a later instant
    /// ([`eggs_client::Metadata::is_later`]).
    pub former_attributes: u64,
}

impl AddAssign for NotKept {
    fn add_assign(&mut self, other: NotKept) {
        self.hard_links += other.hard_links;
        self.xattrs += other.xattrs;
        self.access += other.access;
        self.times += other.times;
        self.former_attributes += other.former_attributes;
    }
}
