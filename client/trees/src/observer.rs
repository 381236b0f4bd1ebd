//! What operations report while they run.

use std::fmt;
use std::ops::Range;
use std::path::Path;

use eggs_client::{Cached, Entry, Metadata, Verified};
use eggs_proto::{InodeId, Time};

use crate::{Error, ListedEntry, Totals, TreePath};

/// Something that has happened in an operation.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Event<'a> {
    /// One path has failed. The operation continues with the others.
    Refused(&'a Error),
    /// [`Trees::list`](crate::Trees::list) or [`Trees::walk`](crate::Trees::walk) begins with this directory.
    Listing(&'a TreePath),
    /// A page of [`Trees::list`](crate::Trees::list). It is not empty.
    Listed(&'a [ListedEntry]),
    /// An entry of [`Trees::walk`](crate::Trees::walk). `has_more` has one item for each directory from the
    /// top down to the entry's own: whether more of its entries follow.
    Walked { path: &'a TreePath, entry: &'a Entry, has_more: &'a [bool] },
    /// An entry meets the conditions of [`Trees::find`](crate::Trees::find).
    Matched { path: &'a TreePath, metadata: &'a Metadata },
    /// [`Trees::totals`](crate::Trees::totals) has added up everything below a path.
    Summed { path: &'a TreePath, totals: Totals },
    /// [`Trees::diff`](crate::Trees::diff) has found a difference.
    Differs(&'a crate::Difference),
    /// [`Trees::verify`](crate::Trees::verify) has read a file, with or without faults.
    Verified { path: &'a TreePath, verified: &'a Verified },
    /// The same for a file in history, which had this path until `died_at`.
    VerifiedVersion { path: &'a TreePath, died_at: Time, verified: &'a Verified },
    /// [`Trees::verify`](crate::Trees::verify) could not verify this path. [`Event::Refused`] follows, whose
    /// subject may be above it.
    NotVerified { path: &'a TreePath, error: &'a Error },
    /// [`Trees::cache`](crate::Trees::cache) has looked at a file, or has warmed it.
    Cached { path: &'a TreePath, cached: Cached },
    /// An entry has its path again, or a copy of it has.
    Undeleted { path: &'a TreePath, inode: InodeId },
    /// What has this path is deleted, so that `inode` can be undeleted there.
    Displaced { path: &'a TreePath, inode: InodeId },
    /// An entry is not undeleted, because it was moved and still exists under the path `now`.
    StaysElsewhere { path: &'a TreePath, inode: InodeId, now: &'a TreePath },
    /// The collector would remove this deleted name. `size` is that of the file, if the file goes with the
    /// name.
    Collectable { path: &'a TreePath, inode: InodeId, died_at: Time, size: u64 },
    /// Something was left out, such as a link that a bucket cannot have, or a new file that a mount is still
    /// writing. That is no failure.
    Skipped(&'a Error),
    /// The copy of this path lacks an attribute. Only the first ten such paths are reported; the summary
    /// counts all.
    NotKept { path: &'a str, lacks: crate::NotKept },
    /// A recursive `get` is about to overwrite this local file, which differs from its original in size or
    /// time.
    Overwriting(&'a Path),
    /// A large file continues after the `bytes` that an interrupted run has copied. Here and below, `path` is
    /// in the cluster.
    Resumed { path: &'a str, bytes: u64 },
    /// The local part of a large file is being compared with its original, which takes a while.
    CheckingPartial { path: &'a str, bytes: u64 },
    /// What an interrupted run has copied of a large file cannot be continued.
    StartedOver { path: &'a str, reason: Restart },
    /// The copy of a large file has failed or was dropped. The same call continues it after its last whole
    /// span. If the copy is `in_cluster`, that works for an hour.
    Interrupted { path: &'a str, in_cluster: bool },
    /// A [`Watch`](crate::Watch) or [`Follower`](crate::Follower) has failed for a reason that may pass, and
    /// tries again after a pause.
    Retrying(&'a Error),
    /// A dry run of a sync would change this path below the destination.
    WouldSync { change: SyncChange, path: &'a [u8], is_directory: bool },
    /// This file in the cluster has lost data, so a sync replaces it although it looks like its original.
    Damaged { path: &'a str },
    /// [`CopyOptions::salvage`](crate::CopyOptions::salvage) has written a copy of `size` bytes to `local`,
    /// with zeros in place of the `missing` ranges. [`Event::Refused`] follows.
    Salvaged { path: &'a crate::ClusterPath, local: &'a Path, size: u64, missing: &'a [Range<u64>] },
}

/// What a sync does to a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncChange {
    Add,
    /// Copies it again, or sets its attributes.
    Update,
    Remove,
}

/// Why a large file is copied from its beginning again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Restart {
    LocalFileChanged,
    /// The source of a copy within the cluster, or its attributes.
    SourceChanged,
    /// The cluster has removed what was sent.
    Expired,
    SentPartUnusable,
    PartialFileMissing,
    PartialFileUnusable,
    /// The file that was being fetched.
    Replaced,
}

impl fmt::Display for Restart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Restart::LocalFileChanged => "the local file was changed or replaced",
            Restart::SourceChanged => "the source was replaced, or its attributes have changed",
            Restart::Expired => "the unfinished copy has expired",
            Restart::SentPartUnusable => "the unfinished copy cannot be used",
            Restart::PartialFileMissing => "the partial file is missing",
            Restart::PartialFileUnusable => "the partial file cannot be used",
            Restart::Replaced => "the file in the cluster was replaced",
        })
    }
}

/// Gets the events of operations. Every `Fn(Event)` is one.
///
/// Several tasks may call it at the same time, and they wait for it.
pub trait Observer: Send + Sync + 'static {
    fn event(&self, event: Event<'_>);

    /// Once this is true, the operation ends soon with [`ErrorKind::Stopped`](crate::ErrorKind::Stopped).
    fn has_stopped(&self) -> bool {
        false
    }
}

impl<F: Fn(Event<'_>) + Send + Sync + 'static> Observer for F {
    fn event(&self, event: Event<'_>) {
        self(event);
    }
}
