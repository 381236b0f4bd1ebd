//! All that goes into [`Names`](crate::Names) and comes out: requests of the kernel and their replies, calls
//! to the cluster and their answers. Requests about contents ([`FileRequest`]) do not pass through it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::{Device, InodeId, InodeType, SpecialFile, Time};

use crate::attributes::{Attributes, Changes, InodeInfo, View, Xattrs};
use crate::errno::Errno;
use crate::file::WriteKind;
use crate::locks::Blocker;
use crate::numbers::NodeId;

/// A request of the kernel that is not answered yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// An open file or directory, as the kernel calls it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HandleId(pub u64);

/// Who gets a new file.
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
    /// It has `CAP_FSETID`.
    All,
    Only(Vec<u32>),
    Unknown,
}

/// A change of an ACL, and of the mode that goes with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AclChange {
    pub mode: Option<u32>,
    pub set: Option<(Bytes, Bytes)>,
    /// It may be missing already.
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

/// What is made without being opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum New {
    Directory,
    /// An empty one.
    File,
    /// With what it says.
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

/// What a rename does with the new name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renaming {
    Replace,
    /// Refuse if it is taken.
    Refuse,
    Exchange,
}

/// When an extended attribute is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum When {
    Always,
    /// Only if it is not there.
    Missing,
    /// Only if it is there.
    There,
}

/// Which entries of a directory the kernel wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wanted {
    /// From this number on. `.` is number 0.
    pub offset: u64,
    /// Bytes of the reply.
    pub room: u32,
    /// With attributes.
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
    /// To empty the file takes away what [`crate::attributes::without_setid`] says.
    pub removes_setid: bool,
    /// The thread that opens it, as /proc calls it.
    pub thread: u32,
}

impl Opening {
    /// Whether the file may be changed through the handle. Even a file that is opened for reading may be
    /// emptied by that.
    pub fn changes(&self) -> bool {
        self.write || self.empty
    }
}

/// What the kernel asks about names, attributes and directories, and to open files. `Create` makes a file and
/// opens it. `Truncate` is truncate(2) by a thread, which changes attributes too. Threads are named as /proc
/// does; 0 cannot be seen from here.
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
    /// What it is, for people, and what it is about.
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

    /// Whether contents will be written.
    pub fn writes(&self) -> bool {
        match self {
            Request::Open { how, .. } => how.changes(),
            Request::Create { .. } | Request::CreateUnnamed { .. } | Request::Truncate { .. } => true,
            _ => false,
        }
    }
}

/// What the kernel asks about the contents of an open file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileRequest {
    /// Gets fewer than `length` bytes only at the end of the file.
    Read { offset: u64, length: u32 },
    /// write(2), or a page of mapped memory. `removes_setid`: this takes away what
    /// [`crate::attributes::without_setid`] says.
    Write { offset: u64, data: Bytes, kind: WriteKind, removes_setid: bool },
    /// ftruncate(2). `changes` are made together with it.
    Resize { size: u64, changes: Changes },
    /// `mode`: that of fallocate(2).
    Allocate { offset: u64, length: u64, mode: i32 },
    /// `copy_file_range` of `length` bytes at `at` of another open file, or of the same, to `offset`.
    Copy { from: (NodeId, HandleId), at: u64, offset: u64, length: u32 },
    /// Where the next data are, or the next hole.
    Seek { offset: u64, to_data: bool },
    /// close(2) of one of the descriptors of a handle.
    Flush,
    /// fsync(2). It is answered when all earlier writes are published (MT-2).
    Sync,
}

impl FileRequest {
    /// What it is, for people.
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

    /// Whether a program takes the answer as a promise that what it has written is stored.
    pub fn stores(&self) -> bool {
        matches!(self, FileRequest::Flush | FileRequest::Sync)
    }
}

/// A file that is open for writing: from the first open for writing until nobody has it open any more, not
/// even for reading.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Writable {
    pub node: NodeId,
    /// The handle that it began with. It tells this time from earlier ones at which the same file was open
    /// for writing.
    pub first: HandleId,
    /// `None`: it has no name any more.
    pub place: Option<NameInDir>,
    /// As it was when it began, if it begins now.
    pub found: InodeInfo,
}

/// What the cluster is asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Call {
    /// Answers `Found`. With a handle, a file is opened under it if that works, and the answer is `Opened`.
    Lookup { view: View, place: NameInDir, open: Option<HandleId> },
    /// The root of the mount at a time that people have typed, or in the snapshot of this name. Answers
    /// `Root`.
    Root { time: Bytes },
    /// The root of the mount in a snapshot. Answers `Root`.
    Snapshot { name: Bytes },
    /// Answers `Snapshots`.
    Snapshots,
    /// The directory that has the mounted path now. Answers `Found`, or ESTALE if no directory has that path.
    Mounted,
    /// Whether a directory is still in use. `names` led to it from the root of the mount, if they are known.
    /// Answers `Done` if they still do, or if it was only moved, and `Gone` if it was removed or is being
    /// removed.
    CheckPath { names: Option<Vec<Bytes>>, directory: InodeId },
    /// Answers `Found`.
    Stat { view: View, inode: InodeId },
    /// Opens what has the place, or without one the inode itself, and keeps it under the handle. Answers
    /// `Found`.
    Open { view: View, place: Option<NameInDir>, inode: InodeId, handle: HandleId },
    /// Opens a file for writing under the handle. It was opened under it by [`Call::Open`], unless `is_new`:
    /// then it was made just now. Answers `Done`.
    Write { file: Writable, handle: HandleId, how: Opening, is_new: bool },
    /// Opens a file for writing under the handle, gives it this size, and publishes it. Answers `Done`.
    Truncate { file: Writable, handle: HandleId, size: u64, thread: u32 },
    /// Another mount has published the version `to` over the version `from` of a file that is open for
    /// writing here. It moves on if nothing was changed here. Answers `Done`. Place and handle are those of
    /// the [`Call::Open`] that has found the version.
    Follow { node: NodeId, from: InodeId, to: InodeInfo, place: Option<NameInDir>, handle: HandleId },
    /// Whether a thread waits in rename(2), as /proc says. Its look-up has found `entry`. Answers
    /// `IsRenaming`.
    IsRenaming { thread: u32, entry: Entry },
    /// An identity for a file that the cluster does not know yet. Answers `Number`.
    Number,
    /// Publishes a file that was made without a name under one that is free. Answers `Done`.
    GiveName { node: NodeId, place: NameInDir },
    /// Answers `Target`.
    ReadLink { inode: InodeId },
    /// Names after `after`, of which the first is number `first`. Answers `Page`.
    List { view: View, directory: InodeId, after: Bytes, first: u64, plus: bool },
    /// Names after `after`, with the attributes that the directory's own shard has. `asked_at` is now.
    /// Answers `Page`.
    Nearby { directory: InodeId, after: Bytes, asked_at: Duration },
    /// The first page of a directory, with attributes, for a walk that goes on below it and then with `next`.
    /// Answers `Pages`.
    ListAhead { directory: InodeId, next: Vec<InodeId> },
    /// What has the name of a file whose attributes are to be changed. Answers `Found`.
    Named { place: NameInDir },
    /// Makes a real `.eggs` for a request that needs one. Answers `Made`.
    MakeEggs { place: NameInDir, permissions: NewPermissions },
    /// Answers `Made`.
    Make { place: NameInDir, what: New, permissions: NewPermissions },
    /// Gives the file at `from` another name. `known`: its version and identity. Answers `Linked`, or
    /// `Changed` for a [closed plain file](crate::Names::is_closed_plain_file).
    Link { node: NodeId, from: NameInDir, known: (InodeId, u64), to: NameInDir },
    /// Answers `Changed`.
    Remove { place: NameInDir, is_directory: bool },
    /// `known`: what has the old name, as far as is known here. Answers `Changed`.
    Rename { from: NameInDir, known: Option<InodeId>, to: NameInDir, how: Renaming },
    /// Answers `Done`.
    SetAttributes { inode: InodeId, changes: Changes },
    /// Answers `Done`, or refuses if `when` does not hold.
    SetXattr { inode: InodeId, name: Bytes, value: Bytes, when: When },
    /// Answers `Done`, or ENODATA if the inode has no such attribute.
    RemoveXattr { inode: InodeId, name: Bytes },
    /// Answers `Done`.
    SetAcl { inode: InodeId, change: AclChange },
    /// Puts the device 0:0 at the old name of a rename, by which overlayfs hides that name of its lower
    /// layers. Answers `Changed`.
    Whiteout { place: NameInDir, owner: Owner },
}

/// What the cluster answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Found(InodeInfo),
    Opened(InodeInfo),
    /// With the time of the cluster.
    Root(Past, Time),
    Snapshots(BTreeMap<Bytes, Past>),
    /// With the time of the cluster.
    Gone(Time),
    /// With the time of this host.
    Number(u64, Time),
    IsRenaming(bool),
    Target(Bytes),
    Page(Page),
    /// With whole directories that a walk enters next.
    Pages(Page, Vec<(InodeId, Page)>),
    /// The new inode. `is_exact`: all its times are `at`. Otherwise it was made about then.
    Made {
        inode: InodeId,
        at: Time,
        is_exact: bool,
    },
    /// The file that has got another name, and when.
    Linked(InodeInfo, Option<Time>),
    /// Names were removed or renamed. When exactly their directories changed, if that is known.
    Changed(Option<Time>),
    /// About when it was done.
    Done(Time),
}

/// The root of the mount as it was at an instant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Past {
    pub at: Time,
    pub root: InodeInfo,
}

/// Part of a directory, in the order of the names.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Page {
    pub entries: Vec<Listed>,
    /// No names follow. A page without entries is always the last.
    pub ended: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    pub name: Bytes,
    pub inode: InodeId,
    /// `None`: not asked for, or the inode is gone.
    pub found: Option<InodeInfo>,
}

/// A call to the cluster with what it is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    pub request: Request,
    pub call: Call,
    /// How many changes had been made through this mount. An answer may be older than those that were made
    /// since.
    pub(crate) asked: u64,
    pub(crate) asked_at: Duration,
    /// What waits for the answer to [`Call::Mounted`] or [`Call::CheckPath`].
    pub(crate) held: Option<Box<Held>>,
}

/// An answer that is not used before it is known whether its directory is being removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Held {
    pub question: Question,
    pub answer: Result<Answer, Errno>,
}

/// What has happened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The kernel has sent a request.
    Asked { id: RequestId, request: Request },
    /// The call of an [`Output::Ask`] has ended.
    Answered { id: RequestId, question: Box<Question>, answer: Result<Answer, Errno> },
    /// The kernel has let go of so many look-ups.
    Forgotten { node: NodeId, count: u64 },
    /// The kernel did not get this reply, since its request had been answered before.
    Undelivered(Reply),
    /// A file that is open for writing has changed. `found` is what programs of this host see, with the last
    /// published version.
    Written {
        node: NodeId,
        /// [`Writable::first`]
        first: HandleId,
        found: InodeInfo,
        is_named: bool,
        /// Other bytes have changed than those that programs have written through the kernel.
        must_reread: bool,
    },
    /// What was written through a handle is published, or was given up ([`Output::Release`]).
    Released { node: NodeId },
    /// The kernel has let go of the mount, and of everything that is open in it.
    Unmounted,
}

/// What is to be done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Answers a request of the kernel.
    Reply { id: RequestId, reply: Result<Reply, Errno> },
    /// Makes a call to the cluster. Ends with [`Event::Answered`].
    Ask { id: RequestId, question: Box<Question> },
    /// What was opened under this handle for reading is not needed any more.
    Close(HandleId),
    /// A handle for writing is closed. Ends with [`Event::Released`].
    Release { node: NodeId, handle: HandleId },
    /// Nobody has a file open any more that was open for writing.
    Ended {
        node: NodeId,
        /// [`Writable::first`]
        first: HandleId,
    },
    /// Moves an open file on to its newest version, if that has only grown.
    Follow { node: NodeId },
    /// Makes the kernel drop something that it has cached.
    Notice(Notice),
}

/// What the kernel is told without having asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// To look the name up again, and to let go of what it led to.
    Forget { parent: NodeId, name: Bytes },
    /// To ask for size and contents again.
    Reread { node: NodeId },
}

/// The answer to a request of the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    Done,
    Entry(Entry),
    /// There is no such name, which may be believed for this long.
    Missing(Duration),
    Attributes(Shown),
    Opened(Opened),
    Created(Entry, Opened),
    Data(Bytes),
    /// How long the data would be.
    Length(u32),
    Written(u32),
    Offset(u64),
    Names(Vec<Named>),
    /// What `F_GETLK` has found.
    Blocked(Blocker),
    /// Bytes of all disks.
    Space {
        capacity: u64,
        free: u64,
        available: u64,
        /// The limit of a quota on files, and what is left of it.
        entries: Option<(u64, u64)>,
    },
}

/// Attributes as programs see them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shown {
    pub node: NodeId,
    /// Tells the node from one that a former process has given the same number.
    pub generation: u16,
    pub attributes: Attributes,
    /// Names that lead to it.
    pub links: u32,
    /// How long they may be believed.
    pub believed: Duration,
}

/// Where a name leads. Each one that the kernel gets counts as a look-up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    pub shown: Shown,
    /// How long the name may be believed to lead there.
    pub believed: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Opened {
    pub handle: HandleId,
    /// The pages that the kernel has of the node are of the version that was opened (MT-10).
    pub keep_pages: bool,
    /// The mount must hear of each close(2).
    pub flushes: bool,
}

/// An entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Named {
    pub name: Bytes,
    pub node: NodeId,
    pub kind: InodeType,
    pub special_file: Option<SpecialFile>,
    /// Where a listing goes on after it.
    pub offset: u64,
    /// In listings with attributes, but for `.` and `..`.
    pub entry: Option<Entry>,
}
