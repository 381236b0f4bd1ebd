//! Inputs and outputs of [`Names`](crate::Names): kernel requests and their replies, and calls to the cluster
//! and their answers. Requests about file contents ([`FileRequest`]) do not pass through it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::{Device, InodeId, InodeType, SpecialFile, Time};

use crate::attributes::{Attributes, Changes, InodeInfo, View, Xattrs};
use crate::errno::Errno;
use crate::file::WriteKind;
use crate::locks::Blocker;
use crate::numbers::NodeId;

/// Identifies a kernel request that has not been answered yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// The number by which the kernel identifies an open file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HandleId(pub u64);

/// The owner of a new file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
}

/// The permissions that a program asks for when it creates something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Creator {
    pub mode: u32,
    pub umask: u32,
    pub owner: Owner,
}

/// The permissions that a new inode gets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewPermissions {
    pub mode: u32,
    pub owner: Owner,
    pub acls: Xattrs,
}

/// The groups of the program that sets an ACL. They decide whether a setgid bit stays.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Groups {
    /// The program has `CAP_FSETID`.
    All,
    Only(Vec<u32>),
    Unknown,
}

/// A change of an ACL, and of the mode that goes with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AclChange {
    pub mode: Option<u32>,
    pub set: Option<(Bytes, Bytes)>,
    /// The name of an ACL to remove, which may already be missing.
    pub remove: Option<Bytes>,
}

/// A name in a directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NameInDir {
    pub directory: InodeId,
    pub name: Bytes,
}

#[doc(hidden)]
pub use NameInDir as Place;

/// The kind of inode to create without opening it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum New {
    Directory,
    /// An empty regular file.
    File,
    /// A symbolic link, with its target.
    Link(Bytes),
    SpecialFile(SpecialFile, Device),
}

impl New {
    pub fn kind(&self) -> InodeType {
        match self {
            New::Directory => InodeType::Directory,
            New::File | New::SpecialFile(..) => InodeType::File,
            New::Link(_) => InodeType::Symlink,
        }
    }
}

/// How a rename treats an existing entry at the new name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renaming {
    Replace,
    /// Fail if the new name exists.
    Refuse,
    Exchange,
}

/// The condition for setting an extended attribute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum When {
    Always,
    /// Only if the attribute does not exist.
    Missing,
    /// Only if the attribute exists.
    There,
}

/// Which entries of a directory the kernel wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wanted {
    /// The [offset](Named::offset) of the entry before the first wanted one, or 0 for the start.
    pub offset: u64,
    /// Maximum size of the reply, in bytes.
    pub room: u32,
    /// Whether to include attributes.
    pub plus: bool,
}

/// How a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Opening {
    pub write: bool,
    pub append: bool,
    /// O_TRUNC.
    pub empty: bool,
    /// O_EXCL.
    pub new: bool,
    /// Whether truncating the file clears the bits that [`crate::attributes::without_setid`] removes.
    pub removes_setid: bool,
    /// The id of the opening thread, as in `/proc`.
    pub thread: u32,
}

impl Opening {
    /// Returns whether the file may be changed through the handle. Even a read-only open can truncate the
    /// file.
    pub fn changes(&self) -> bool {
        self.write || self.empty
    }
}

/// A kernel request about names, attributes or directories, or to open a file. `Create` creates a file and
/// opens it. `Truncate` is truncate(2) by a thread, which also changes attributes. Thread ids are the ones in
/// `/proc`, and 0 means that the thread is not visible to the mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    Lookup { parent: NodeId, name: Bytes, thread: u32 },
    Attributes { node: NodeId },
    SetAttributes { node: NodeId, changes: Changes },
    ReadLink { node: NodeId },
    Make { parent: NodeId, name: Bytes, what: New, by: Creator },
    Remove { parent: NodeId, name: Bytes, is_directory: bool },
    Rename { from: (NodeId, Bytes), to: (NodeId, Bytes), how: Renaming, whiteout: Option<Owner>, thread: u32 },
    Xattr { node: NodeId, name: Bytes, room: u32 },
    Xattrs { node: NodeId, room: u32 },
    SetXattr { node: NodeId, name: Bytes, value: Bytes, when: When },
    RemoveXattr { node: NodeId, name: Bytes },
    SetAcl { node: NodeId, name: Bytes, value: Option<Bytes>, groups: Groups },
    Open { node: NodeId, how: Opening },
    Create { parent: NodeId, name: Bytes, by: Creator, how: Opening },
    CreateUnnamed { parent: NodeId, by: Creator, how: Opening },
    Link { node: NodeId, parent: NodeId, name: Bytes },
    Truncate { node: NodeId, size: u64, changes: Changes, thread: u32 },
    OpenDirectory { node: NodeId },
    List { handle: HandleId, wanted: Wanted },
    Close { handle: HandleId },
}

impl Request {
    /// Returns a human-readable name for the request, and the node and name that it is about.
    pub fn about(&self) -> (&'static str, Option<(NodeId, Option<&Bytes>)>) {
        match self {
            Request::Lookup { parent, name, .. } => ("lookup", Some((*parent, Some(name)))),
            Request::Attributes { node } => ("stat", Some((*node, None))),
            Request::SetAttributes { node, .. } => ("change of attributes", Some((*node, None))),
            Request::ReadLink { node } => ("readlink", Some((*node, None))),
            Request::Make { parent, name, .. } | Request::Create { parent, name, .. } => {
                ("creation", Some((*parent, Some(name))))
            }
            Request::Remove { parent, name, .. } => ("removal", Some((*parent, Some(name)))),
            Request::Rename { from: (parent, name), .. } => ("rename", Some((*parent, Some(name)))),
            Request::Xattr { node, .. } | Request::Xattrs { node, .. } => {
                ("read of extended attributes", Some((*node, None)))
            }
            Request::SetXattr { node, .. }
            | Request::RemoveXattr { node, .. }
            | Request::SetAcl { node, .. } => ("change of extended attributes", Some((*node, None))),
            Request::CreateUnnamed { parent, .. } => ("creation", Some((*parent, None))),
            Request::Link { parent, name, .. } => ("link", Some((*parent, Some(name)))),
            Request::Open { node, .. } => ("open", Some((*node, None))),
            Request::Truncate { node, .. } => ("truncation", Some((*node, None))),
            Request::OpenDirectory { node } => ("opendir", Some((*node, None))),
            Request::List { .. } => ("listing", None),
            Request::Close { .. } => ("close", None),
        }
    }

    /// Returns whether the request leads to writing a file's contents.
    pub fn writes(&self) -> bool {
        match self {
            Request::Open { how, .. } => how.changes(),
            Request::Create { .. } | Request::CreateUnnamed { .. } | Request::Truncate { .. } => true,
            _ => false,
        }
    }
}

/// A kernel request about the contents of an open file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileRequest {
    /// Reads from the file. Returns fewer than `length` bytes only at the end of the file.
    Read { offset: u64, length: u32 },
    /// write(2), or a page of mapped memory. If `removes_setid` is set, the write clears the bits that
    /// [`crate::attributes::without_setid`] removes.
    Write { offset: u64, data: Bytes, kind: WriteKind, removes_setid: bool },
    /// ftruncate(2). `changes` are made together with it.
    Resize { size: u64, changes: Changes },
    /// fallocate(2), with its `mode` argument.
    Allocate { offset: u64, length: u64, mode: i32 },
    /// `copy_file_range` of `length` bytes to `offset`, from offset `at` of the same or another open file.
    Copy { from: (NodeId, HandleId), at: u64, offset: u64, length: u32 },
    /// Finds the next data or the next hole.
    Seek { offset: u64, to_data: bool },
    /// close(2) of one of the descriptors of a handle.
    Flush,
    /// fsync(2). It is answered when all earlier writes are published (MT-2).
    Sync,
}

impl FileRequest {
    /// Returns a human-readable name for the request.
    pub fn about(&self) -> &'static str {
        match self {
            FileRequest::Read { .. } => "read",
            FileRequest::Write { .. } => "write",
            FileRequest::Resize { .. } => "truncation",
            FileRequest::Allocate { .. } => "fallocate",
            FileRequest::Copy { .. } => "copy",
            FileRequest::Seek { .. } => "lseek",
            FileRequest::Flush => "close",
            FileRequest::Sync => "fsync",
        }
    }

    /// Returns whether a program takes a successful reply as a promise that its writes are stored.
    pub fn stores(&self) -> bool {
        matches!(self, FileRequest::Flush | FileRequest::Sync)
    }
}

/// A file that is open for writing. This state lasts from the first open for writing until all handles are
/// closed, including read-only ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Writable {
    pub node: NodeId,
    /// The handle that started this period of writing. It distinguishes the period from earlier ones of the
    /// same file.
    pub first: HandleId,
    /// The file's name, or `None` if it no longer has one.
    pub place: Option<NameInDir>,
    /// The file's initial metadata, if the period of writing starts now.
    pub found: InodeInfo,
}

/// A request to the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Call {
    /// Looks up a name. Answers `Found`. If a handle is given and the file can be opened under it, the answer
    /// is `Opened`.
    Lookup { view: View, place: NameInDir, open: Option<HandleId> },
    /// Resolves the root of the mount at a time that a user has typed, or in the snapshot of this name.
    /// Answers `Root`.
    Root { time: Bytes },
    /// Resolves the root of the mount in a snapshot. Answers `Root`.
    Snapshot { name: Bytes },
    /// Lists the snapshots. Answers `Snapshots`.
    Snapshots,
    /// Looks up the directory that has the mounted path now. Answers `Found`, or ESTALE if no directory has
    /// that path.
    Mounted,
    /// Checks whether a directory is still in use. `names` is its last path from the root of the mount, if
    /// known. Answers `Done` if that path still leads to it or if it was only moved, and `Gone` if it was
    /// removed or is being removed.
    CheckPath { names: Option<Vec<Bytes>>, directory: InodeId },
    /// Fetches an inode's metadata. Answers `Found`.
    Stat { view: View, inode: InodeId },
    /// Opens the file at `place`, or `inode` itself if `place` is `None`, and associates it with the handle.
    /// Answers `Found`.
    Open { view: View, place: Option<NameInDir>, inode: InodeId, handle: HandleId },
    /// Opens a file for writing with the given handle. [`Call::Open`] has already opened the file with that
    /// handle, unless `is_new` says that the file was just created. Answers `Done`.
    Write { file: Writable, handle: HandleId, how: Opening, is_new: bool },
    /// Opens a file for writing under the handle, gives it this size, and publishes it. Answers `Done`.
    Truncate { file: Writable, handle: HandleId, size: u64, thread: u32 },
    /// Switches a file that is open for writing here from the version `from` to the version `to`, which
    /// another mount has published, unless the file has local changes. Answers `Done`. `place` and `handle`
    /// come from the [`Call::Open`] that found the version.
    Follow { node: NodeId, from: InodeId, to: InodeInfo, place: Option<NameInDir>, handle: HandleId },
    /// Checks in `/proc` whether a thread is waiting in rename(2). `entry` is the result of its lookup.
    /// Answers `IsRenaming`.
    IsRenaming { thread: u32, entry: Entry },
    /// Reserves an identity for a file that the cluster does not know yet. Answers `Number`.
    Number,
    /// Publishes an unnamed file under a name that must not exist yet. Answers `Done`.
    GiveName { node: NodeId, place: NameInDir },
    /// Reads the target of a symbolic link. Answers `Target`.
    ReadLink { inode: InodeId },
    /// Lists a directory's names after `after`. The first of them gets the entry number `first`. Answers
    /// `Page`.
    List { view: View, directory: InodeId, after: Bytes, first: u64, plus: bool },
    /// Lists the first page of a directory, with attributes, and prefetches listings for a tree walk that
    /// descends into the directory and then continues with `next`. Answers `Pages`.
    ListAhead { directory: InodeId, next: Vec<InodeId> },
    /// Looks up the name of a file whose attributes are about to be changed. For a `stat` of an open file,
    /// finds that file instead, wherever it has moved from `place`. Answers `Found`.
    Named { place: NameInDir },
    /// Makes a real `.eggs` for a request that needs one. Answers `Made`.
    MakeEggs { place: NameInDir, permissions: NewPermissions },
    /// Creates an inode under a new name. Answers `Made`.
    Make { place: NameInDir, what: New, permissions: NewPermissions },
    /// Gives the file at `from` another name. `known` is its version and identity. Answers `Linked`, or
    /// `Changed` for a [closed plain file](crate::Names::is_closed_plain_file).
    Link { node: NodeId, from: NameInDir, known: (InodeId, u64), to: NameInDir },
    /// Removes a name. Answers `Changed`.
    Remove { place: NameInDir, is_directory: bool },
    /// Renames `from` to `to`. `known` is the inode at the old name, as far as this mount knows. Answers
    /// `Changed`.
    Rename { from: NameInDir, known: Option<InodeId>, to: NameInDir, how: Renaming },
    /// Changes an inode's attributes. Answers `Done`.
    SetAttributes { inode: InodeId, changes: Changes },
    /// Sets an extended attribute. Answers `Done`, or refuses if the condition `when` is not met.
    SetXattr { inode: InodeId, name: Bytes, value: Bytes, when: When },
    /// Removes an extended attribute. Answers `Done`, or ENODATA if the inode has no such attribute.
    RemoveXattr { inode: InodeId, name: Bytes },
    /// Sets or removes an ACL. Answers `Done`.
    SetAcl { inode: InodeId, change: AclChange },
    /// Creates the device 0:0 at the old name of a rename, which overlayfs uses to hide that name in its
    /// lower layers. Answers `Changed`.
    Whiteout { place: NameInDir, owner: Owner },
}

/// The cluster's answer to a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Found(InodeInfo),
    Opened(InodeInfo),
    /// A historical root, and the current cluster time.
    Root(Past, Time),
    Snapshots(BTreeMap<Bytes, Past>),
    /// The directory was removed or is being removed. Carries the current cluster time.
    Gone(Time),
    /// A reserved file identity (the number that all versions of a file share), and this host's current time.
    Number(u64, Time),
    IsRenaming(bool),
    Target(Bytes),
    Page(Page),
    /// The requested page, and complete listings of the directories that a walk enters next.
    Pages(Page, Vec<(InodeId, Page)>),
    /// The new inode. If `is_exact` is set, all its times are `at`. Otherwise `at` is approximate.
    Made {
        inode: InodeId,
        at: Time,
        is_exact: bool,
    },
    /// The file that was given another name, and the time of the change.
    Linked(InodeInfo, Option<Time>),
    /// Names were removed or renamed. Carries the exact time at which their directories changed, if known.
    Changed(Option<Time>),
    /// The call succeeded, at approximately this time.
    Done(Time),
}

/// The root of the mount as it was at an instant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Past {
    pub at: Time,
    pub root: InodeInfo,
}

/// A page of a directory listing, sorted by name.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Page {
    pub entries: Vec<Listed>,
    /// Whether this is the last page. A page without entries is always the last.
    pub ended: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    pub name: Bytes,
    pub inode: InodeId,
    /// The inode's metadata, or `None` if it was not requested or the inode is gone.
    pub found: Option<InodeInfo>,
}

/// A call to the cluster, together with the kernel request that it serves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    pub request: Request,
    pub call: Call,
    /// The mount's change counter when the call was made. The answer may predate later changes.
    pub(crate) asked: u64,
    pub(crate) asked_at: Duration,
    /// An earlier answer that waits for the result of [`Call::Mounted`] or [`Call::CheckPath`].
    pub(crate) held: Option<Box<DeferredAnswer>>,
}

/// An answer that is held back until it is known whether its directory is being removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DeferredAnswer {
    pub question: Question,
    pub answer: Result<Answer, Errno>,
}

/// An input to the namespace state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The kernel has sent a request.
    Asked { id: RequestId, request: Request },
    /// The call of an [`Output::Ask`] has ended.
    Answered { id: RequestId, question: Box<Question>, answer: Result<Answer, Errno> },
    /// The kernel has forgotten `count` lookups.
    Forgotten { node: NodeId, count: u64 },
    /// The kernel did not get this reply, since its request had been answered before.
    Undelivered(Reply),
    /// A file that is open for writing has changed. `found` is the metadata that programs on this host see,
    /// with the last published version as its inode.
    Written {
        node: NodeId,
        /// The handle that first opened the file for writing ([`Writable::first`]).
        first: HandleId,
        found: InodeInfo,
        is_named: bool,
        /// Whether bytes have changed that programs did not write through the kernel.
        must_reread: bool,
    },
    /// The data written through a handle has been published or discarded ([`Output::Release`]).
    Released { node: NodeId },
    /// The kernel has released the mount and everything that was open in it.
    Unmounted,
}

/// An action for the I/O shell to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Answers a request of the kernel.
    Reply { id: RequestId, reply: Result<Reply, Errno> },
    /// Makes a call to the cluster. Ends with [`Event::Answered`].
    Ask { id: RequestId, question: Box<Question> },
    /// Closes the file that was opened for reading under this handle.
    Close(HandleId),
    /// Reports that a writable handle was closed. Completion is reported as [`Event::Released`].
    Release { node: NodeId, handle: HandleId },
    /// The last handle of a file that was open for writing has been closed.
    Ended {
        node: NodeId,
        /// The handle that first opened the file for writing ([`Writable::first`]).
        first: HandleId,
    },
    /// Switches an open file to its newest version, if the file has only grown.
    Follow { node: NodeId },
    /// Makes the kernel drop something that it has cached.
    Notice(Notice),
}

/// An unsolicited notification to the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// Asks the kernel to look the name up again, and to forget the node that it pointed to.
    Forget { parent: NodeId, name: Bytes },
    /// Asks the kernel to fetch the size and contents again.
    Reread { node: NodeId },
}

/// The answer to a request of the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    Done,
    Entry(Entry),
    /// The name does not exist. The kernel may cache that for this long.
    Missing(Duration),
    Attributes(Shown),
    Opened(Opened),
    Created(Entry, Opened),
    Data(Bytes),
    /// The length of the requested data, without the data itself.
    Length(u32),
    Written(u32),
    Offset(u64),
    Names(Vec<Named>),
    /// The conflicting lock that `F_GETLK` has found.
    Blocked(Blocker),
    /// Space on all disks, in bytes.
    Space {
        capacity: u64,
        free: u64,
        available: u64,
        /// The limit of a file count quota, and the number of files still available.
        entries: Option<(u64, u64)>,
    },
}

/// Attributes as programs see them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shown {
    pub node: NodeId,
    /// Distinguishes the node from one that had the same number in an earlier mount process.
    pub generation: u16,
    pub attributes: Attributes,
    /// The link count.
    pub links: u32,
    /// How long the kernel may cache the attributes.
    pub believed: Duration,
}

/// The target of a name. Each entry that the kernel receives counts as a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    pub shown: Shown,
    /// How long the kernel may cache the name.
    pub believed: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Opened {
    pub handle: HandleId,
    /// Whether the kernel's cached pages of the node belong to the version that was opened (MT-10).
    pub keep_pages: bool,
    /// Whether the mount must be notified of each close(2).
    pub flushes: bool,
}

/// An entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Named {
    pub name: Bytes,
    pub node: NodeId,
    pub kind: InodeType,
    pub special_file: Option<SpecialFile>,
    /// The offset at which a listing continues after this entry.
    pub offset: u64,
    /// The full entry. Present in listings with attributes, except for `.` and `..`.
    pub entry: Option<Entry>,
}
