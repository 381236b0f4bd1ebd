//! What operations report while they run.

use eggs_client::{Entry, Metadata, Verified};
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
    /// An entry of [`Trees::walk`](crate::Trees::walk). `has_more` has one item for each directory from the top down to the entry's
    /// own: whether more of its entries follow.
    Walked { path: &'a TreePath, entry: &'a Entry, has_more: &'a [bool] },
    /// An entry meets the conditions of [`Trees::find`](crate::Trees::find).
    Matched { path: &'a TreePath, metadata: &'a Metadata },
    /// [`Trees::totals`](crate::Trees::totals) has added up everything below a path.
    Summed { path: &'a TreePath, totals: Totals },
    /// [`Trees::verify`](crate::Trees::verify) has read a file, with or without faults.
    Verified { path: &'a TreePath, verified: &'a Verified },
    /// [`Trees::verify`](crate::Trees::verify) could not verify this path. [`Event::Refused`] follows, whose subject may be above it.
    NotVerified { path: &'a TreePath, error: &'a Error },
    /// The collector would remove this deleted name. `size` is that of the file, if the file goes with the name.
    Collectable { path: &'a TreePath, inode: InodeId, died_at: Time, size: u64 },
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
