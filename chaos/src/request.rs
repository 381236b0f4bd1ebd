//! Requests from the kernel, and the replies to them. A request can be stored, because it may have to wait
//! for its turn.

use std::borrow::Cow;
use std::ffi::OsString;
use std::path::PathBuf;

use eggs_chaos_core::{Attributes, ClientId, Entry, FileId, Lock, Op, Reach};
use rustix::fs::{FallocateFlags, OFlags, RenameFlags, StatVfs, Timestamps, XattrFlags};

/// Identifies a mount of one server. Several mounts may belong to the same client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MountId(pub u64);

/// The mount, client and thread that a request comes from.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestOrigin {
    pub mount: MountId,
    pub client: ClientId,
    /// The id of the calling thread.
    pub pid: u32,
    /// Whether other users may use the mount. If so, the kernel checks their permissions, which is otherwise
    /// left to the backing file system.
    pub allow_other: bool,
}

#[derive(Debug)]
pub(crate) struct KernelRequest<'a> {
    pub caller: RequestOrigin,
    /// The target file, or the directory for an operation on a name.
    pub file: FileId,
    pub what: KernelOperation,
    /// The data to write. Borrowed from the kernel's message unless the request has to wait.
    pub bytes: Cow<'a, [u8]>,
}

#[derive(Debug)]
pub(crate) enum KernelOperation {
    /// Looks up a name.
    Lookup { name: OsString },
    /// Creates a file, directory or other node under a new name. `owner` is the user and group of the calling
    /// program.
    Make { name: OsString, new: NewNodeKind, mode: u32, owner: (u32, u32) },
    /// Creates a hard link to `target`.
    Link { name: OsString, target: FileId },
    /// unlink(2) or rmdir(2).
    Remove { name: OsString, is_directory: bool },
    /// Renames a directory entry. `to` is the directory of the new name.
    Rename { name: OsString, to: FileId, new_name: OsString, flags: RenameFlags },
    /// Lists a directory. `offset` is the number of entries to skip. At offset 0, the directory is read
    /// again.
    List { handle: u64, offset: u64 },
    /// Gets attributes. `handle` is set if the kernel asks about an open file.
    Stat { handle: Option<u64> },
    /// Sets attributes. Setting the size is a truncation.
    SetAttr { handle: Option<u64>, wanted: RequestedAttributes },
    /// access(2), which is passed through to the backing directory.
    Access(rustix::fs::Access),
    /// Reads the target of a symbolic link.
    ReadLink,
    /// Gets the space usage of the backing file system.
    StatFs,
    /// Opens a file or a directory.
    Open(OFlags),
    /// Reads from a file. Returns fewer than `size` bytes only at the end of file that the client sees.
    Read { handle: u64, offset: u64, size: usize },
    /// Writes to a file, or appends if there is no offset. `clears_set_id` is true if the writer is not root.
    Write { handle: u64, offset: Option<u64>, clears_set_id: bool },
    /// fallocate(2).
    Allocate { handle: u64, offset: u64, length: u64, flags: FallocateFlags },
    /// fsync(2), or fdatasync(2) with `only_data`.
    Sync { handle: u64, only_data: bool },
    /// Closes one descriptor of an open file.
    Close { handle: u64, owner: u64 },
    /// The last descriptor of an open file was closed.
    Release { handle: u64 },
    /// Asks whether an existing lock conflicts with the given lock, and returns that existing lock.
    TestLock(Lock),
    /// Takes a lock. On a conflict, the request waits if `waits` is set, and otherwise fails with `EAGAIN`.
    Lock { lock: Lock, waits: bool, call: LockCall },
    /// Unlocks a range for its owner.
    Unlock(Lock),
    /// Gets an extended attribute, or lists all attribute names if `name` is `None`.
    GetXattr { name: Option<OsString> },
    /// Sets an extended attribute, or removes it if `flags` is `None`.
    SetXattr { name: OsString, flags: Option<XattrFlags> },
}

/// The kind of node that a request creates.
#[derive(Debug)]
pub(crate) enum NewNodeKind {
    /// A regular file, which the same request also opens with these flags.
    File(OFlags),
    Directory,
    Symlink(PathBuf),
    /// A node created by `mknod`. The mode gives its type.
    Node {
        device: u32,
    },
}

/// The attributes that a request wants to change. `None` leaves an attribute unchanged.
#[derive(Debug, Default)]
pub(crate) struct RequestedAttributes {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub size: Option<u64>,
    pub times: Option<Timestamps>,
}

/// The system call that requests a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockCall {
    /// flock(2), which gives up the caller's present lock if it cannot be converted immediately.
    Flock,
    /// fcntl(2), which keeps the caller's locks while it waits, and fails if that would be a deadlock.
    Fcntl,
}

impl KernelOperation {
    pub fn op(&self) -> Op {
        match self {
            KernelOperation::Lookup { .. } => Op::Lookup,
            KernelOperation::Make { new: NewNodeKind::File(_), .. } => Op::Create,
            KernelOperation::Make { new: NewNodeKind::Directory, .. } => Op::Mkdir,
            KernelOperation::Make { new: NewNodeKind::Symlink(_), .. } => Op::Symlink,
            KernelOperation::Make { new: NewNodeKind::Node { .. }, .. } => Op::Mknod,
            KernelOperation::Link { .. } => Op::Link,
            KernelOperation::Remove { is_directory: true, .. } => Op::Rmdir,
            KernelOperation::Remove { .. } => Op::Unlink,
            KernelOperation::Rename { .. } => Op::Rename,
            KernelOperation::List { .. } => Op::List,
            KernelOperation::Stat { .. } => Op::Stat,
            KernelOperation::SetAttr { wanted: RequestedAttributes { size: Some(_), .. }, .. } => {
                Op::Truncate
            }
            KernelOperation::SetAttr { .. } => Op::SetAttr,
            KernelOperation::Access(_) => Op::Access,
            KernelOperation::ReadLink => Op::ReadLink,
            KernelOperation::StatFs => Op::StatFs,
            KernelOperation::Open(_) => Op::Open,
            KernelOperation::Read { .. } => Op::Read,
            KernelOperation::Write { .. } => Op::Write,
            KernelOperation::Allocate { .. } => Op::Allocate,
            KernelOperation::Sync { .. } => Op::Sync,
            KernelOperation::Close { .. } => Op::Close,
            KernelOperation::Release { .. } => Op::Release,
            KernelOperation::TestLock(_) | KernelOperation::Lock { .. } => Op::Lock,
            KernelOperation::Unlock(_) => Op::Unlock,
            KernelOperation::GetXattr { .. } => Op::GetXattr,
            KernelOperation::SetXattr { .. } => Op::SetXattr,
        }
    }

    /// Returns the name of the directory entry that the operation refers to, if there is one.
    pub fn name(&self) -> Option<&OsString> {
        match self {
            KernelOperation::Lookup { name }
            | KernelOperation::Make { name, .. }
            | KernelOperation::Link { name, .. }
            | KernelOperation::Remove { name, .. }
            | KernelOperation::Rename { name, .. } => Some(name),
            _ => None,
        }
    }

    /// Returns how the operation refers to its file, or `None` if it succeeds even when the file is gone.
    pub fn reach(&self) -> Option<Reach> {
        match self {
            KernelOperation::Close { .. }
            | KernelOperation::Release { .. }
            | KernelOperation::Unlock(_)
            | KernelOperation::Sync { .. } => None,
            KernelOperation::Stat { handle: Some(_) } | KernelOperation::SetAttr { handle: Some(_), .. } => {
                Some(Reach::Handle)
            }
            KernelOperation::List { .. }
            | KernelOperation::Read { .. }
            | KernelOperation::Write { .. }
            | KernelOperation::Allocate { .. } => Some(Reach::Handle),
            KernelOperation::TestLock(_) | KernelOperation::Lock { .. } => Some(Reach::Handle),
            KernelOperation::Open(flags) if writes(*flags) => Some(Reach::PathToChange),
            other if other.op().is_change() => Some(Reach::PathToChange),
            _ => Some(Reach::Path),
        }
    }
}

/// Whether a file is opened for writing.
pub(crate) fn writes(flags: OFlags) -> bool {
    flags.intersects(OFlags::WRONLY | OFlags::RDWR)
}

pub(crate) enum KernelReply {
    Done,
    Attributes(FileId, Attributes),
    Created(FileId, Attributes, u64),
    Opened(u64),
    Bytes(Vec<u8>),
    Written(usize),
    /// The offset in a directory listing, and the entries from that offset on.
    Names(u64, Vec<(OsString, Entry)>),
    Space(StatVfs),
    /// The conflicting lock, if any.
    Conflict(Option<Lock>),
    /// The reply is delayed until another lock is released.
    Waits,
}
