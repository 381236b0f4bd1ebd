//! Inputs and outputs of a [`FileCore`].

use std::ops::Range;
use std::time::Duration;

#[cfg(doc)]
use super::FileCore;
use super::draft::StageId;
use super::handles::{Closer, Opener};
use super::pace::Shape;
use super::plan::Contents;
use super::publish::{Publication, Target, Version};
use crate::errno::Errno;
use crate::request::{HandleId, RequestId};

/// How a program writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteKind {
    AtOffset,
    /// The bytes go to the end of the file, wherever that is when they are published.
    Append,
    /// Writeback of memory-mapped pages. The bytes keep their offset regardless of the handle's flags.
    Page,
}

/// Where the bytes of a write go ([`FileCore::place`]).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    pub range: Range<u64>,
    pub target: Target,
    pub kind: WriteKind,
}

/// The version that a file's name points to, when it is not the expected one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Newest {
    pub version: Version,
    /// Whether this is a version of the same file rather than a different file.
    pub is_same_file: bool,
}

/// An input to the state machine. Each request is answered by one [`Output::Reply`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A program has opened the file. Read-only opens are reported too.
    Opened { handle: HandleId, opener: Opener },
    /// The bytes were written to the destination that [`FileCore::place`] returned.
    Wrote { handle: HandleId, to: Destination, shape: Shape },
    /// A range of the file now shares the data of the version in `stage`, starting at offset `at`, as
    /// [`FileCore::prepare_borrow`] allowed.
    Borrowed { handle: HandleId, range: Range<u64>, stage: StageId, at: u64 },
    /// The file was truncated or extended, as [`FileCore::prepare_resize`] allowed.
    Resized { handle: Option<HandleId>, size: u64 },
    /// The range was zeroed, as [`FileCore::prepare_hole`] allowed. A range that ends past the end of the
    /// file extends the file.
    Zeroed { handle: HandleId, range: Range<u64> },
    /// A descriptor was closed. `closer` describes the closing process, if [`FileCore::look`] asked for that.
    Flushed { request: RequestId, handle: HandleId, closer: Option<Closer> },
    /// A request to publish everything written so far.
    Synced { request: RequestId },
    /// A request to publish everything written so far, because a lock is handed to its next holder or a
    /// memory mapping has ended. Partial writes left by killed writers stay unpublished.
    HandedOver { request: RequestId },
    /// The changes so far were made under a lock that has expired. They are discarded once the publication in
    /// progress has ended.
    LockLost,
    /// A file created with [`FileCore::unnamed`] gets a name through its first publication. If the
    /// publication is refused, the file becomes unnamed again.
    Named { request: RequestId },
    /// The last descriptor of a handle is gone. This is reported once. The reply comes when the handle's
    /// remaining changes have been published or discarded.
    Released { request: RequestId, handle: HandleId },
    /// A waiting request was answered with an error because there was no progress for too long. The operation
    /// that it waited for continues.
    GaveUp { request: RequestId },
    /// The release of a handle has waited for the whole grace time without progress. If another mount has
    /// saved the file since, the publication in progress does not replace that version, unless a program is
    /// still waiting for the publication.
    Delayed,
    /// The mount has ended, so programs that still have the file open cannot finish writing it. A release of
    /// each handle follows.
    CutOff,
    /// A [`super::pace::ROUND`] has passed, so it is time to publish appended log data for other clients.
    /// `since` is the time since the last publication ended, or since writing started. `shares` is set if a
    /// version can reference the previous version's bytes.
    LogsDue { since: Duration, shares: bool },
    /// The file's name is about to change. The reply comes when no publication to that name is in progress,
    /// and none starts until [`Event::Resumed`].
    Paused { request: RequestId },
    /// The name change has finished, successfully or not. `is_named` is set if the file still has a name.
    Resumed { is_named: bool },
    /// A newer version of the same file was seen.
    Seen(Version),
    /// The publication in progress succeeded and produced this version.
    Published(Version),
    /// The publication in progress was refused because the name now points to this other version, or to
    /// nothing.
    Changed(Option<Newest>),
    /// The publication in progress was refused for another reason.
    Refused(Errno),
    /// All streamed data can now be read from this stage.
    Settled(StageId),
    /// The stream writer has failed, possibly while publishing. The data handed to it is lost.
    StreamLost(Errno),
}

/// An action for the I/O shell to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Answers a request.
    Reply { request: RequestId, result: Result<(), Errno> },
    /// Creates a version and links it under the file's name. If a streamed publication is refused, its writer
    /// is reused.
    Publish(Publication),
    /// Moves all streamed data into this stage. Completion is reported as [`Event::Settled`] or
    /// [`Event::StreamLost`].
    Settle(StageId),
    /// Removes the file's name if it points to the last published version. Used when the program that created
    /// the file was killed before it finished writing.
    Remove,
    /// Like [`Output::Settle`], in preparation for the [`Output::Bury`] that follows. Completion is not
    /// reported.
    SettleDiscarded(StageId),
    /// Saves unpublishable contents as a deleted file, so that they can be undeleted. This is best effort.
    Bury(Contents),
    /// Retains, as this stage, the version that is about to be replaced by a provisional version (preview).
    Keep(StageId),
    /// Restores the modification time that the file had before it was emptied. The next publication restores
    /// the older contents.
    Backdate,
    /// Abandons the stream writer.
    Abandon,
    /// Frees a stage whose contents are no longer needed.
    Forget(StageId),
    /// Invalidates the kernel's cache of the file's contents, because bytes have changed that were not
    /// written through this mount.
    Reread,
    /// Logs that changes will never be published. Waiting programs get a reply.
    Lost(Errno),
}
