//! Events that operations report while they run.

use std::fmt;
use std::ops::Range;
use std::path::Path;

use eggs_client::{Cached, Entry, Metadata, Verified};
use eggs_proto::{InodeId, Time};

use crate::{Error, ListedEntry, Totals, TreePath};

/// An event reported by an operation.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Event<'a> {
    /// One path has failed. The operation continues with the others.
    Refused(&'a Error),
    /// [`Trees::list`](crate::Trees::list) or [`Trees::walk`](crate::Trees::walk) begins with this directory.
    Listing(&'a TreePath),
    /// A non-empty page of entries from [`Trees::list`](crate::Trees::list).
    Listed(&'a [ListedEntry]),
    /// An entry visited by [`Trees::walk`](crate::Trees::walk). `has_more` has one flag for each directory
    /// from the root of the walk down to the entry's parent, which says whether more entries of that
    /// directory follow.
    Walked { path: &'a TreePath, entry: &'a Entry, has_more: &'a [bool] },
    /// An entry meets the conditions of [`Trees::find`](crate::Trees::find).
    Matched { path: &'a TreePath, metadata: &'a Metadata },
    /// Like `Matched`, but for a name that was deleted at `died_at`.
    MatchedDeleted { path: &'a TreePath, metadata: &'a Metadata, died_at: Time },
    /// [`Trees::totals`](crate::Trees::totals) has added up everything below a path.
    Summed { path: &'a TreePath, totals: Totals },
    /// [`Trees::diff`](crate::Trees::diff) has found a difference.
    Differs(&'a crate::Difference),
    /// [`Trees::verify`](crate::Trees::verify) has read a file, whether or not it found damage.
    Verified { path: &'a TreePath, verified: &'a Verified },
    /// Like `Verified`, but for a file in history, which had this path until `died_at`.
    VerifiedVersion { path: &'a TreePath, died_at: Time, verified: &'a Verified },
    /// [`Trees::verify`](crate::Trees::verify) could not verify this path. An [`Event::Refused`] follows,
    /// which may name an ancestor directory instead of this path.
    NotVerified { path: &'a TreePath, error: &'a Error },
    /// [`Trees::cache`](crate::Trees::cache) has inspected or warmed a file.
    Cached { path: &'a TreePath, cached: Cached },
    /// An entry, or a copy of it, was restored to its path.
    Undeleted { path: &'a TreePath, inode: InodeId },
    /// The entry at this path is deleted, so that `inode` can be undeleted there.
    Displaced { path: &'a TreePath, inode: InodeId },
    /// An entry is not undeleted, because it was moved and still exists under the path `now`.
    StaysElsewhere { path: &'a TreePath, inode: InodeId, now: &'a TreePath },
    /// The garbage collector would permanently remove this deleted name. `size` is the file's size if the
    /// file is removed along with the name.
    Collectable { path: &'a TreePath, inode: InodeId, died_at: Time, size: u64 },
    /// An entry was skipped, such as a link that a bucket cannot store, or a new file that a mount is still
    /// writing. This is not a failure.
    Skipped(&'a Error),
    /// The copy of this path lacks an attribute. Only the first ten such paths are reported; the summary
    /// counts all.
    NotKept { path: &'a str, lacks: crate::NotKept },
    /// A recursive `get` is about to overwrite this local file, which differs from its original in size or
    /// time.
    Overwriting(&'a Path),
    /// The copy of a large file resumes after the `bytes` that an interrupted run has copied. In this and the
    /// following events, `path` is a path in the cluster.
    Resumed { path: &'a str, bytes: u64 },
    /// The already downloaded part of a large file is being compared with its original, which takes a while.
    CheckingPartial { path: &'a str, bytes: u64 },
    /// An interrupted copy of a large file cannot be resumed, and starts from the beginning.
    StartedOver { path: &'a str, reason: Restart },
    /// The copy of a large file has failed or was dropped. Repeating the call resumes it after its last
    /// complete span. If the copy is `in_cluster`, resuming is possible for an hour.
    Interrupted { path: &'a str, in_cluster: bool },
    /// A [`Watch`](crate::Watch) or [`Follower`](crate::Follower) has hit an error that may be temporary, and
    /// retries after a pause.
    Retrying(&'a Error),
    /// A dry run of a sync would change this path below the destination.
    WouldSync { change: SyncChange, path: &'a [u8], is_directory: bool },
    /// A sync is about to change this path below the destination.
    Syncing { change: SyncChange, path: &'a [u8], is_directory: bool },
    /// The copy of a file or link is complete, and has this path.
    Copied { path: &'a str },
    /// [`Trees::remove`](crate::Trees::remove) has removed this entry.
    Removed { path: &'a TreePath },
    /// This file in the cluster has lost data, so a sync replaces it although it looks like its original.
    Damaged { path: &'a str },
    /// [`CopyOptions::salvage`](crate::CopyOptions::salvage) has written a copy of `size` bytes to `local`,
    /// with zeros in place of the `missing` ranges. [`Event::Refused`] follows.
    Salvaged { path: &'a crate::ClusterPath, local: &'a Path, size: u64, missing: &'a [Range<u64>] },
    /// The arguments probably do not have the intended effect, for example because a pattern matched nothing.
    /// This is not a failure.
    Warning(&'a Error),
}

/// The change that a sync makes to a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncChange {
    Add,
    /// The entry is copied again, or its attributes are set.
    Update,
    Remove,
}

impl SyncChange {
    /// Returns the event that reports this change.
    pub(crate) fn event(self, is_dry_run: bool, path: &[u8], is_directory: bool) -> Event<'_> {
        if is_dry_run {
            Event::WouldSync { change: self, path, is_directory }
        } else {
            Event::Syncing { change: self, path, is_directory }
        }
    }
}

/// The reason why the copy of a large file starts over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Restart {
    LocalFileChanged,
    /// The source of a copy within the cluster was replaced, or its attributes have changed.
    SourceChanged,
    /// The cluster has removed the data that was already uploaded.
    Expired,
    SentPartUnusable,
    PartialFileMissing,
    PartialFileUnusable,
    /// The file that was being downloaded has been replaced in the cluster.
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

/// Receives the events of operations. Implemented for every `Fn(Event)`.
///
/// Several tasks may call the observer concurrently, and each blocks until it returns.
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
