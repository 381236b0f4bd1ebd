//! Converts answers into replies to the kernel. The kernel is not allowed to cache any reply, because the
//! simulation could neither control how stale a kernel-cached answer is nor explain it.

use std::time::{Duration, SystemTime};

use eggs_chaos_core::{Attributes, FileId};
use fuser::{FileAttr, FileHandle, FileType, FopenFlags, Generation, INodeNo, LockType};
use rustix::io::{Errno, Result};

use crate::request::KernelReply;

/// The size of reads and writes that `stat` suggests to programs.
const BLOCK_BYTES: u32 = 128 << 10;

/// The destination for a request's answer. If it is dropped, the request fails with `EIO`.
#[derive(Debug)]
pub(crate) enum ChaosReply {
    Empty(fuser::ReplyEmpty),
    Entry(fuser::ReplyEntry),
    Attr(fuser::ReplyAttr),
    Create(fuser::ReplyCreate),
    Open(fuser::ReplyOpen),
    OpenDirectory(fuser::ReplyOpen),
    Data(fuser::ReplyData),
    Write(fuser::ReplyWrite),
    Directory(fuser::ReplyDirectory),
    StatFs(fuser::ReplyStatfs),
    Lock(fuser::ReplyLock),
    /// A reply about an extended attribute, and the size of the program's buffer. A size of 0 asks for the
    /// size of the value.
    Xattr(fuser::ReplyXattr, u32),
}

impl ChaosReply {
    pub fn send(self, answer: Result<KernelReply>) {
        let never = &Duration::ZERO;
        let direct = FopenFlags::FOPEN_DIRECT_IO;
        let answer = match answer {
            Ok(answer) => answer,
            Err(errno) => return self.fail(errno),
        };
        match (self, answer) {
            (ChaosReply::Empty(reply), KernelReply::Done) => reply.ok(),
            (ChaosReply::Entry(reply), KernelReply::Attributes(file, found)) => {
                reply.entry(never, &attr(file, &found), Generation(0));
            }
            (ChaosReply::Attr(reply), KernelReply::Attributes(file, found)) => {
                reply.attr(never, &attr(file, &found));
            }
            (ChaosReply::Create(reply), KernelReply::Created(file, found, handle)) => {
                reply.created(never, &attr(file, &found), Generation(0), FileHandle(handle), direct);
            }
            (ChaosReply::Open(reply), KernelReply::Opened(handle)) => {
                reply.opened(FileHandle(handle), direct);
            }
            (ChaosReply::OpenDirectory(reply), KernelReply::Opened(handle)) => {
                reply.opened(FileHandle(handle), FopenFlags::empty());
            }
            (ChaosReply::Data(reply), KernelReply::Bytes(bytes)) => reply.data(&bytes),
            (ChaosReply::Write(reply), KernelReply::Written(size)) => reply.written(size as u32),
            (ChaosReply::Directory(mut reply), KernelReply::Names(offset, names)) => {
                for ((name, entry), next) in names.iter().zip(offset.saturating_add(1)..) {
                    if reply.add(INodeNo(entry.file.0), next, kind(entry.kind), name) {
                        break;
                    }
                }
                reply.ok();
            }
            (ChaosReply::StatFs(reply), KernelReply::Space(space)) => {
                let [block, name, fragment] =
                    [space.f_bsize, space.f_namemax, space.f_frsize].map(|size| size as u32);
                reply.statfs(
                    space.f_blocks,
                    space.f_bfree,
                    space.f_bavail,
                    space.f_files,
                    space.f_ffree,
                    block,
                    name,
                    fragment,
                );
            }
            (ChaosReply::Lock(reply), KernelReply::Conflict(None)) => reply.locked(0, 0, LockType::Unlock, 0),
            (ChaosReply::Lock(reply), KernelReply::Conflict(Some(lock))) => {
                reply.locked(
                    lock.start,
                    lock.end,
                    if lock.exclusive { LockType::Write } else { LockType::Read },
                    lock.pid,
                );
            }
            (ChaosReply::Xattr(reply, 0), KernelReply::Bytes(bytes)) => reply.size(bytes.len() as u32),
            (ChaosReply::Xattr(reply, buffer_size), KernelReply::Bytes(bytes))
                if bytes.len() <= buffer_size as usize =>
            {
                reply.data(&bytes);
            }
            (reply @ ChaosReply::Xattr(..), _) => reply.fail(Errno::RANGE),
            (reply, _) => reply.fail(Errno::IO),
        }
    }

    pub fn fail(self, errno: Errno) {
        let errno = fuser::Errno::from_i32(errno.raw_os_error());
        match self {
            ChaosReply::Empty(reply) => reply.error(errno),
            ChaosReply::Entry(reply) => reply.error(errno),
            ChaosReply::Attr(reply) => reply.error(errno),
            ChaosReply::Create(reply) => reply.error(errno),
            ChaosReply::Open(reply) | ChaosReply::OpenDirectory(reply) => reply.error(errno),
            ChaosReply::Data(reply) => reply.error(errno),
            ChaosReply::Write(reply) => reply.error(errno),
            ChaosReply::Directory(reply) => reply.error(errno),
            ChaosReply::StatFs(reply) => reply.error(errno),
            ChaosReply::Lock(reply) => reply.error(errno),
            ChaosReply::Xattr(reply, _) => reply.error(errno),
        }
    }
}

fn kind(mode: u32) -> FileType {
    use rustix::fs::FileType as Kind;
    match Kind::from_raw_mode(mode) {
        Kind::Directory => FileType::Directory,
        Kind::Symlink => FileType::Symlink,
        Kind::Fifo => FileType::NamedPipe,
        Kind::Socket => FileType::Socket,
        Kind::CharacterDevice => FileType::CharDevice,
        Kind::BlockDevice => FileType::BlockDevice,
        Kind::RegularFile | Kind::Unknown => FileType::RegularFile,
    }
}

fn attr(file: FileId, found: &Attributes) -> FileAttr {
    FileAttr {
        ino: INodeNo(file.0),
        size: found.size,
        blocks: found.blocks,
        atime: found.accessed,
        mtime: found.modified,
        ctime: found.changed,
        crtime: SystemTime::UNIX_EPOCH,
        kind: kind(found.mode),
        perm: (found.mode & 0o7777) as u16,
        nlink: found.links,
        uid: found.uid,
        gid: found.gid,
        rdev: found.device,
        blksize: BLOCK_BYTES,
        flags: 0,
    }
}
