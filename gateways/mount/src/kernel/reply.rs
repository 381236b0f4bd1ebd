//! Replies to the kernel, and request metrics. If a reply object is dropped unsent, `fuser` answers the
//! request with EIO and logs that (MT-9).

use std::ffi::OsStr;
use std::io::IoSlice;
use std::os::unix::ffi::OsStrExt as _;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use eggs_client::system_time;
use eggs_mount_core::locks::{Blocker, Mode};
use eggs_mount_core::request::{Entry, Named, Opened, Shown};
use eggs_mount_core::{Errno, NodeId, Reply};
use eggs_proto::limits::NAME_BYTES_MAX;
use eggs_proto::{InodeType, SpecialFile, Time};
use fuser::{
    FileAttr, FileHandle, FileType, FopenFlags, Generation, INodeNo, LockType, ReplyAttr, ReplyCopyFileRange,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLock,
    ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, StatxAttr,
};
use metrics::{counter, histogram};
use tokio::sync::oneshot;
use tracing::Span;

use crate::locks::Closing;

/// Unit of the block count in stat(2).
const STAT_BLOCK: u64 = 512;
/// Unit of the block counts in statfs(2).
const BLOCK: u32 = 4096;
/// The preferred I/O size reported to programs. Each write is one request. A larger size would make small
/// reads fetch a lot of unused data.
const FILE_BLOCK: u32 = 128 << 10;

/// A handle for answering one kernel request.
#[derive(Debug)]
pub(crate) struct Responder {
    slot: FuseReplySlot,
    /// The kind of request, as libfuse calls it.
    op: &'static str,
    /// The id of the waiting thread, as in `/proc`. It is 0 if no thread waits, or if the thread is not
    /// visible to the mount.
    pub caller: u32,
    pub received_at: Instant,
    pub closing: Option<Closing>,
    /// The tracing span of the tasks that work on the request.
    pub(super) span: Span,
}

impl Responder {
    /// Creates the responder for a request that the mount makes on the kernel's behalf, and the receiver of
    /// its answer.
    pub fn internal(op: &'static str, caller: u32) -> (Responder, oneshot::Receiver<Result<Reply, Errno>>) {
        let (sender, answer) = oneshot::channel();
        let slot = FuseReplySlot::Internal(sender);
        (
            Responder { slot, op, caller, received_at: Instant::now(), closing: None, span: Span::current() },
            answer,
        )
    }

    /// Answers the request.
    pub fn send(self, mut reply: Result<Reply, Errno>) {
        // Report a timed-out `stat` as EIO. The kubelet calls `stat` before it unmounts a `subPath`, and
        // continues after EIO, but after ETIMEDOUT the pod cannot be deleted.
        let is_stat = matches!(self.slot, FuseReplySlot::Attributes(_) | FuseReplySlot::Statx(_));
        if is_stat && reply.as_ref().err() == Some(&Errno::TIMEDOUT) {
            reply = Err(Errno::IO);
        }
        let errno = if let Ok(Reply::Missing(_)) = reply {
            Some(Errno::NOENT)
        } else {
            reply.as_ref().err().copied()
        };
        self.end(errno).send(reply);
    }

    /// Answers a read with consecutive chunks, without concatenating them.
    pub fn send_chunks(self, chunks: &[Bytes]) {
        match self.end(None) {
            FuseReplySlot::Data(to) => {
                let bytes: usize = chunks.iter().map(Bytes::len).sum();
                counter!("eggs_mount_read_bytes_total").increment(bytes as u64);
                to.data_vectored(&chunks.iter().map(|chunk| IoSlice::new(chunk)).collect::<Vec<_>>());
            }
            slot => slot.send(Ok(Reply::Data(chunks.concat().into()))),
        }
    }

    /// Counts the request before it is answered, so a program that has its answer finds it in the metrics.
    fn end(self, errno: Option<Errno>) -> FuseReplySlot {
        let op = self.op;
        let took = self.received_at.elapsed();
        count(op, errno);
        histogram!("eggs_mount_request_seconds", "op" => op).record(took);
        tracing::trace!(parent: &self.span, errno = errno.map(Errno::name), ?took, "answered");
        drop(self.closing);
        self.slot
    }
}

/// Counts a request.
pub(super) fn count(op: &'static str, errno: Option<Errno>) {
    counter!("eggs_mount_requests_total", "op" => op).increment(1);
    if let Some(errno) = errno {
        counter!("eggs_mount_request_errors_total", "op" => op, "errno" => errno.name()).increment(1);
    }
}

/// The `fuser` reply object of a request.
#[derive(Debug)]
pub(super) enum FuseReplySlot {
    Entry(ReplyEntry),
    Attributes(ReplyAttr),
    Statx(ReplyStatx),
    Data(ReplyData),
    Link(ReplyData),
    Open(ReplyOpen),
    Create(ReplyCreate),
    Written(ReplyWrite),
    Copied(ReplyCopyFileRange),
    Offset(ReplyLseek),
    Done(ReplyEmpty),
    Lock(ReplyLock),
    Names(ReplyDirectory),
    NamesPlus(ReplyDirectoryPlus),
    Space(ReplyStatfs),
    Xattr(ReplyXattr),
    /// The reply goes to a task of the mount ([`Responder::internal`]).
    Internal(oneshot::Sender<Result<Reply, Errno>>),
}

impl FuseReplySlot {
    /// Creates the responder for a request that has just been read.
    pub fn of(self, op: &'static str, header: &fuser::Request) -> Responder {
        let span = tracing::debug_span!("fuse", op, id = header.request_id().0, pid = header.pid());
        Responder { slot: self, op, caller: header.pid(), received_at: Instant::now(), closing: None, span }
    }

    fn send(self, reply: Result<Reply, Errno>) {
        match (self, reply) {
            (slot, Err(errno)) => slot.refuse(errno),
            (FuseReplySlot::Internal(to), reply) => drop(to.send(reply)),
            (FuseReplySlot::Entry(to), Ok(Reply::Entry(entry))) => {
                let Entry { shown, believed } = entry;
                to.entry_with_ttls(&shown.believed, &believed, &attributes(&shown), generation(&shown));
            }
            (FuseReplySlot::Entry(to), Ok(Reply::Missing(believed))) if !believed.is_zero() => {
                // Node 0 makes the kernel cache that the name does not exist.
                let nothing = nothing(NodeId(0), InodeType::File);
                to.entry_with_ttls(&Duration::ZERO, &believed, &nothing, Generation(0));
            }
            (FuseReplySlot::Entry(to), Ok(Reply::Missing(_))) => to.error(fuser::Errno::ENOENT),
            (FuseReplySlot::Attributes(to), Ok(Reply::Attributes(shown))) => {
                to.attr(&shown.believed, &attributes(&shown));
            }
            (FuseReplySlot::Statx(to), Ok(Reply::Attributes(shown))) => {
                let btime = Some(time(shown.attributes.born_at));
                to.statx(&shown.believed, &StatxAttr { btime, ..StatxAttr::from(attributes(&shown)) });
            }
            (FuseReplySlot::Data(to), Ok(Reply::Data(data))) => {
                counter!("eggs_mount_read_bytes_total").increment(data.len() as u64);
                to.data(&data);
            }
            (FuseReplySlot::Link(to), Ok(Reply::Data(target))) => to.data(&target),
            (FuseReplySlot::Open(to), Ok(Reply::Opened(opened))) => {
                to.opened(FileHandle(opened.handle.0), flags(opened));
            }
            (FuseReplySlot::Create(to), Ok(Reply::Created(Entry { shown, believed }, opened))) => {
                let handle = FileHandle(opened.handle.0);
                let attributes = attributes(&shown);
                to.created_with_ttls(
                    &shown.believed,
                    &believed,
                    &attributes,
                    generation(&shown),
                    handle,
                    flags(opened),
                );
            }
            (FuseReplySlot::Written(to), Ok(Reply::Written(bytes))) => {
                counter!("eggs_mount_written_bytes_total").increment(bytes.into());
                to.written(bytes);
            }
            (FuseReplySlot::Copied(to), Ok(Reply::Written(bytes))) => {
                counter!("eggs_mount_written_bytes_total").increment(bytes.into());
                to.copied(bytes.into());
            }
            (FuseReplySlot::Offset(to), Ok(Reply::Offset(offset))) => to.offset(offset),
            (FuseReplySlot::Done(to), Ok(Reply::Done)) => to.ok(),
            (FuseReplySlot::Lock(to), Ok(Reply::Done)) => to.locked(0, 0, LockType::Unlock, 0),
            (FuseReplySlot::Lock(to), Ok(Reply::Blocked(Blocker { range, pid }))) => {
                let how = if range.mode == Mode::Exclusive { LockType::Write } else { LockType::Read };
                to.locked(range.first, range.last.min(i64::MAX as u64), how, pid);
            }
            (FuseReplySlot::Names(to), Ok(Reply::Names(names))) => send_names(to, &names),
            (FuseReplySlot::NamesPlus(to), Ok(Reply::Names(names))) => send_names_plus(to, &names),
            (FuseReplySlot::Space(to), Ok(Reply::Space { capacity, free, available, entries })) => {
                let blocks = |bytes: u64| bytes / u64::from(BLOCK);
                // There is no fixed inode table, so only a quota limits the number of files.
                let ((files, files_free), names) = (entries.unwrap_or_default(), NAME_BYTES_MAX as u32);
                to.statfs(
                    blocks(capacity),
                    blocks(free),
                    blocks(available),
                    files,
                    files_free,
                    BLOCK,
                    names,
                    BLOCK,
                );
            }
            (FuseReplySlot::Xattr(to), Ok(Reply::Length(length))) => to.size(length),
            (FuseReplySlot::Xattr(to), Ok(Reply::Data(data))) => to.data(&data),
            (slot, Ok(reply)) => {
                tracing::error!(?reply, ?slot, "the reply does not match the request");
                slot.refuse(Errno::IO);
            }
        }
    }

    fn refuse(self, refusal: Errno) {
        let errno = fuser::Errno::from_i32(refusal.0);
        match self {
            FuseReplySlot::Internal(to) => drop(to.send(Err(refusal))),
            FuseReplySlot::Entry(to) => to.error(errno),
            FuseReplySlot::Attributes(to) => to.error(errno),
            FuseReplySlot::Statx(to) => to.error(errno),
            FuseReplySlot::Data(to) | FuseReplySlot::Link(to) => to.error(errno),
            FuseReplySlot::Open(to) => to.error(errno),
            FuseReplySlot::Create(to) => to.error(errno),
            FuseReplySlot::Written(to) => to.error(errno),
            FuseReplySlot::Copied(to) => to.error(errno),
            FuseReplySlot::Offset(to) => to.error(errno),
            FuseReplySlot::Lock(to) => to.error(errno),
            FuseReplySlot::Done(to) => to.error(errno),
            FuseReplySlot::Names(to) => to.error(errno),
            FuseReplySlot::NamesPlus(to) => to.error(errno),
            FuseReplySlot::Space(to) => to.error(errno),
            FuseReplySlot::Xattr(to) => to.error(errno),
        }
    }
}

fn generation(shown: &Shown) -> Generation {
    Generation(shown.generation.into())
}

fn flags(opened: Opened) -> FopenFlags {
    let mut flags = FopenFlags::empty();
    flags.set(FopenFlags::FOPEN_KEEP_CACHE, opened.keep_pages);
    flags.set(FopenFlags::FOPEN_NOFLUSH, !opened.flushes);
    flags
}

fn send_names(mut to: ReplyDirectory, names: &[Named]) {
    for Named { name, node, kind, special_file, offset, .. } in names {
        if to.add(INodeNo(node.0), *offset, file_type(*kind, *special_file), OsStr::from_bytes(name)) {
            tracing::error!("a page of directory entries does not fit in the reply buffer");
            break;
        }
    }
    to.ok();
}

fn send_names_plus(mut to: ReplyDirectoryPlus, names: &[Named]) {
    for Named { name, node, kind, offset, entry, .. } in names {
        // The kernel ignores the attributes of `.` and `..`.
        let (attributes, believed) = match entry {
            Some(Entry { shown, believed }) => (attributes(shown), *believed.min(&shown.believed)),
            None => (nothing(*node, *kind), Duration::ZERO),
        };
        let name = OsStr::from_bytes(name);
        let generation = entry.as_ref().map_or(Generation(0), |entry| generation(&entry.shown));
        if to.add(*offset, name, &believed, &attributes, generation) {
            tracing::error!("a page of directory entries does not fit in the reply buffer");
            break;
        }
    }
    to.ok();
}

fn file_type(kind: InodeType, special_file: Option<SpecialFile>) -> FileType {
    match (special_file, kind) {
        (Some(SpecialFile::Fifo), _) => FileType::NamedPipe,
        (Some(SpecialFile::Socket), _) => FileType::Socket,
        (Some(SpecialFile::CharacterDevice), _) => FileType::CharDevice,
        (Some(SpecialFile::BlockDevice), _) => FileType::BlockDevice,
        (None, InodeType::Directory) => FileType::Directory,
        (None, InodeType::File) => FileType::RegularFile,
        (None, InodeType::Symlink) => FileType::Symlink,
    }
}

fn time(time: Time) -> SystemTime {
    system_time(time).unwrap_or(SystemTime::UNIX_EPOCH)
}

/// Returns attributes in which only the node number and the file type are meaningful.
fn nothing(node: NodeId, kind: InodeType) -> FileAttr {
    let epoch = SystemTime::UNIX_EPOCH;
    FileAttr {
        ino: INodeNo(node.0),
        size: 0,
        blocks: 0,
        atime: epoch,
        mtime: epoch,
        ctime: epoch,
        crtime: epoch,
        kind: file_type(kind, None),
        perm: 0,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: BLOCK,
        flags: 0,
    }
}

fn attributes(shown: &Shown) -> FileAttr {
    let attributes = &shown.attributes;
    FileAttr {
        size: attributes.size,
        blocks: attributes.data_bytes.div_ceil(STAT_BLOCK),
        atime: time(attributes.atime),
        mtime: time(attributes.mtime),
        ctime: time(attributes.changed_at),
        crtime: time(attributes.born_at),
        kind: file_type(attributes.kind, attributes.inode.special_file()),
        rdev: attributes.device.0,
        perm: (attributes.mode & 0o7777) as u16,
        nlink: shown.links,
        uid: attributes.uid,
        gid: attributes.gid,
        blksize: if attributes.is_file() { FILE_BLOCK } else { BLOCK },
        ..nothing(shown.node, attributes.kind)
    }
}
