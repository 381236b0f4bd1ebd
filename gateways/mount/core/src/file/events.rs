//! All that goes into a [`FileCore`] and comes out.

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
    /// They were changed in mapped memory, and stay where they are, whatever the flags of the handle say.
    Page,
}

/// Where the bytes of a write go ([`FileCore::place`]).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    pub range: Range<u64>,
    pub target: Target,
    pub kind: WriteKind,
}

/// What the name of a file leads to, if that is not what was expected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Newest {
    pub version: Version,
    /// It is a version of the same file, and not another file.
    pub is_same_file: bool,
}

/// What has happened. Requests are answered by an [`Output::Reply`] each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A program has the file open, for reading too.
    Opened { handle: HandleId, opener: Opener },
    /// The bytes are where [`FileCore::place`] said.
    Wrote { handle: HandleId, to: Destination, shape: Shape },
    /// These bytes are those of the version in `stage` from `at` on, as [`FileCore::prepare_borrow`] allowed.
    Borrowed { handle: HandleId, range: Range<u64>, stage: StageId, at: u64 },
    /// The file was cut or made longer, as [`FileCore::prepare_resize`] allowed.
    Resized { handle: Option<HandleId>, size: u64 },
    /// These bytes are zeros now, as [`FileCore::prepare_hole`] allowed. A range that goes beyond its end
    /// makes the file longer.
    Zeroed { handle: HandleId, range: Range<u64> },
    /// A descriptor was closed. `closer` is what was found out, if [`FileCore::look`] asked for it.
    Flushed { request: RequestId, handle: HandleId, closer: Option<Closer> },
    /// Somebody asks for what was written so far to be published.
    Synced { request: RequestId },
    /// The same for the next holder of a lock, or at the end of a mapping. What killed writers have left
    /// half-way stays unpublished.
    HandedOver { request: RequestId },
    /// The changes so far were made under a lock that has lapsed. They are given up when the publication
    /// under way has ended.
    LockLost,
    /// A file of [`FileCore::unnamed`] gets a name by its first publication. If that is refused, it has none
    /// again.
    Named { request: RequestId },
    /// The last descriptor of a handle is gone, which is reported once. The answer comes when what it left is
    /// published, or was given up.
    Released { request: RequestId, handle: HandleId },
    /// A request that waits was answered with an error, because nothing has moved for too long. What it waits
    /// for goes on.
    GaveUp { request: RequestId },
    /// While a release waits, nothing has moved for the whole grace time. If another mount has saved the file
    /// since, the publication under way does not replace that, unless a program still waits for it.
    Delayed,
    /// The mount has ended. Programs that have not closed the file yet cannot finish it. A release of each
    /// handle follows.
    CutOff,
    /// A [`super::pace::ROUND`] has passed, so it is time to show others how logs have grown. `since`: the
    /// end of the last publication, or the beginning. `shares`: a version can borrow from the one before.
    LogsDue { since: Duration, shares: bool },
    /// The name is about to be changed. The answer comes when nothing is on its way to it. Nothing will be
    /// until [`Event::Resumed`].
    Paused { request: RequestId },
    /// The name was changed, or was not. `is_named`: the file still has one.
    Resumed { is_named: bool },
    /// A newer version of the same file was seen.
    Seen(Version),
    /// The publication under way has ended with this version.
    Published(Version),
    /// The publication under way was refused, as the name leads to something else: to nothing, or to this.
    Changed(Option<Newest>),
    /// The publication under way was refused for another reason.
    Refused(Errno),
    /// All that was streamed is in this stage.
    Settled(StageId),
    /// The writer of the stream has failed, perhaps while it published. What it had is gone.
    StreamLost(Errno),
}

/// What the shell does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Answers a request.
    Reply { request: RequestId, result: Result<(), Errno> },
    /// Makes a version and gives it the name. The writer of a stream that is refused is used again.
    Publish(Publication),
    /// Puts all that was streamed into this stage. Its end is [`Event::Settled`] or [`Event::StreamLost`].
    Settle(StageId),
    /// Removes the name, if it leads to the last published version. The program that made the file was killed
    /// before it had written it.
    Remove,
    /// As [`Output::Settle`], for the [`Output::Bury`] that follows. Its end is not reported.
    SettleDiscarded(StageId),
    /// Puts what will not be published where it can be undeleted, if that works.
    Bury(Contents),
    /// Makes this stage of the version that a preview replaces.
    Keep(StageId),
    /// Gives the file back the time that it had before it was emptied. The next publication has the older
    /// contents.
    Backdate,
    /// Gives up the writer of the stream.
    Abandon,
    /// Frees a stage: nothing in it is needed any more.
    Forget(StageId),
    /// Makes the kernel forget the file's contents: other bytes have changed than those that were written
    /// here.
    Reread,
    /// Logs that changes will never be published. Programs that wait are answered.
    Lost(Errno),
}
