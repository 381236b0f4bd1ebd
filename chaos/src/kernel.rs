//! The only module that uses the crate `fuser`. It mounts the filesystem, and converts each kernel message
//! into a [`KernelRequest`].

mod reply;

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use eggs_chaos_core::{FileId, Lock};
use fuser::{
    AccessFlags, FileHandle, FileType, INodeNo, InitFlags, KernelConfig, LockOwner, LockType, Mode,
    MountOption, OpenFlags, Owner, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry,
    ReplyLock, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr, Request as Header, SecurityContext, Session,
    SessionACL, SetAttr, TimeOrNow, WriteFlags,
};
pub(crate) use reply::ChaosReply;
use rustix::fs::{
    Access, FallocateFlags, OFlags, RenameFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, XattrFlags,
};

use crate::engine::SharedEngine;
use crate::mountpoints::SUBTYPE;
use crate::request::{
    KernelOperation, KernelRequest, LockCall, NewNodeKind, RequestOrigin, RequestedAttributes,
};

/// Maximum number of background FUSE requests. The kernel sends `release` requests in the background and
/// delays any beyond this limit, which would let later requests overtake them.
const BACKGROUND_MAX: u16 = 1024;

/// The FUSE file system of one chaos mount, which receives the kernel's requests.
#[derive(Debug)]
pub(crate) struct ChaosFuse {
    pub engine: Arc<SharedEngine>,
    /// The caller for all requests of this mount. Each request fills in its own `pid`.
    pub caller: RequestOrigin,
}

impl ChaosFuse {
    /// Mounts the filesystem. The returned session answers requests once it is run, on a single thread, so
    /// that they stay in order.
    pub fn mount(self, source: &str, mountpoint: &Path) -> io::Result<Session<ChaosFuse>> {
        let mut config = fuser::Config::default();
        config.mount_options =
            vec![MountOption::FSName(source.to_owned()), MountOption::CUSTOM(format!("subtype={SUBTYPE}"))];
        // A single-user mount needs no kernel permission checks, because the backing file system performs
        // them.
        if self.caller.allow_other {
            config.mount_options.push(MountOption::DefaultPermissions);
            config.acl = SessionACL::All;
        }
        Session::new(self, mountpoint, &config).map_err(|error| {
            let is_denied = error.kind() == io::ErrorKind::PermissionDenied && error.raw_os_error().is_some();
            let error = eggs_mount_point::explained(error);
            if is_denied {
                io::Error::other(format!("{error}; root can allow it with `chmod 666 /dev/fuse`"))
            } else {
                error
            }
        })
    }

    fn ask(&self, header: &Header, file: INodeNo, what: KernelOperation, reply: ChaosReply) {
        self.ask_with(header, file, what, &[], reply);
    }

    fn ask_with(
        &self,
        header: &Header,
        file: INodeNo,
        what: KernelOperation,
        bytes: &[u8],
        reply: ChaosReply,
    ) {
        let caller = RequestOrigin { pid: header.pid(), ..self.caller };
        self.engine.submit(KernelRequest { caller, file: FileId(file.0), what, bytes: bytes.into() }, reply);
    }

    fn lock(
        &self,
        handle: FileHandle,
        owner: LockOwner,
        (start, end): (u64, u64),
        kind: LockType,
        pid: u32,
    ) -> Lock {
        let client = self.caller.client;
        let owner = (self.caller.mount.0, owner.0);
        Lock { client, owner, handle: handle.0, pid, start, end, exclusive: kind == LockType::Write }
    }
}

fn make(name: &OsStr, new: NewNodeKind, mode: u32, owner: Owner) -> KernelOperation {
    KernelOperation::Make { name: name.into(), new, mode, owner: (owner.uid, owner.gid) }
}

fn locking(lock: Lock, kind: LockType, waits: bool, call: LockCall) -> KernelOperation {
    if kind == LockType::Unlock {
        KernelOperation::Unlock(lock)
    } else {
        KernelOperation::Lock { lock, waits, call }
    }
}

/// Returns the bits that a mode has for a type of file.
fn type_bits(kind: FileType) -> u32 {
    use rustix::fs::FileType as Kind;
    let kind = match kind {
        FileType::NamedPipe => Kind::Fifo,
        FileType::CharDevice => Kind::CharacterDevice,
        FileType::BlockDevice => Kind::BlockDevice,
        FileType::Directory => Kind::Directory,
        FileType::RegularFile => Kind::RegularFile,
        FileType::Symlink => Kind::Symlink,
        FileType::Socket => Kind::Socket,
    };
    kind.as_raw_mode()
}

fn open_flags(flags: i32) -> OFlags {
    OFlags::from_bits_retain(flags.cast_unsigned())
}

fn timespec(time: Option<TimeOrNow>) -> Timespec {
    let special = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
    let exact = match time {
        None => return special(UTIME_OMIT),
        Some(TimeOrNow::Now) => return special(UTIME_NOW),
        Some(TimeOrNow::SpecificTime(time)) => match time.duration_since(SystemTime::UNIX_EPOCH) {
            Ok(after) => Timespec::try_from(after).ok(),
            Err(before) => {
                Timespec::try_from(before.duration()).ok().and_then(|before| special(0).checked_sub(before))
            }
        },
    };
    exact.unwrap_or(special(UTIME_OMIT))
}

impl fuser::Filesystem for ChaosFuse {
    /// FUSE interrupts are not supported, because the engine polls the calling processes for pending signals
    /// itself.
    fn interrupt(&self, _: &fuser::Request, _: fuser::RequestId) -> Result<(), fuser::Errno> {
        Err(fuser::Errno::ENOSYS)
    }

    fn init(&mut self, _: &Header, config: &mut KernelConfig) -> io::Result<()> {
        let locks = InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS;
        // Older kernels lack some of these capabilities. Shared `mmap` needs Linux 6.6.
        for wanted in [locks, InitFlags::FUSE_PARALLEL_DIROPS, InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP] {
            let _ = config.add_capabilities(wanted);
        }
        // The parts of a direct write must arrive in order, and the backing file system clears setgid bits.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO | InitFlags::FUSE_SETXATTR_EXT);
        let _ = config.set_max_background(BACKGROUND_MAX);
        Ok(())
    }

    fn lookup(&self, header: &Header, file: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.ask(header, file, KernelOperation::Lookup { name: name.into() }, ChaosReply::Entry(reply));
    }

    fn getattr(&self, header: &Header, file: INodeNo, handle: Option<FileHandle>, reply: ReplyAttr) {
        self.ask(
            header,
            file,
            KernelOperation::Stat { handle: handle.map(|handle| handle.0) },
            ChaosReply::Attr(reply),
        );
    }

    fn setattr(
        &self,
        header: &Header,
        file: INodeNo,
        changes: SetAttr,
        handle: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let SetAttr { mode, uid, gid, size, atime: accessed, mtime: modified, .. } = changes;
        let mode = mode.map(|mode| mode.bits().into());
        let times = Timestamps { last_access: timespec(accessed), last_modification: timespec(modified) };
        // Ignore the times that come with a truncation, because the truncation updates them by itself, even
        // for a user who may not set them explicitly.
        let times = (size.is_none() && accessed.or(modified).is_some()).then_some(times);
        let wanted = RequestedAttributes { mode, uid, gid, size, times };
        let what = KernelOperation::SetAttr { handle: handle.map(|handle| handle.0), wanted };
        self.ask(header, file, what, ChaosReply::Attr(reply));
    }

    fn readlink(&self, header: &Header, file: INodeNo, reply: ReplyData) {
        self.ask(header, file, KernelOperation::ReadLink, ChaosReply::Data(reply));
    }

    fn mknod(
        &self,
        header: &Header,
        file: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        _: Mode,
        device: u32,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let mode = type_bits(kind) | u32::from(mode.bits());
        self.ask(
            header,
            file,
            make(name, NewNodeKind::Node { device }, mode, owner),
            ChaosReply::Entry(reply),
        );
    }

    fn mkdir(
        &self,
        header: &Header,
        file: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.ask(
            header,
            file,
            make(name, NewNodeKind::Directory, mode.bits().into(), owner),
            ChaosReply::Entry(reply),
        );
    }

    fn symlink(
        &self,
        header: &Header,
        file: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.ask(
            header,
            file,
            make(name, NewNodeKind::Symlink(target.into()), 0, owner),
            ChaosReply::Entry(reply),
        );
    }

    fn create(
        &self,
        header: &Header,
        file: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        flags: OpenFlags,
        _: bool,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        self.ask(
            header,
            file,
            make(name, NewNodeKind::File(open_flags(flags.0)), mode.bits().into(), owner),
            ChaosReply::Create(reply),
        );
    }

    fn unlink(&self, header: &Header, file: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.ask(
            header,
            file,
            KernelOperation::Remove { name: name.into(), is_directory: false },
            ChaosReply::Empty(reply),
        );
    }

    fn rmdir(&self, header: &Header, file: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.ask(
            header,
            file,
            KernelOperation::Remove { name: name.into(), is_directory: true },
            ChaosReply::Empty(reply),
        );
    }

    fn rename(
        &self,
        header: &Header,
        file: INodeNo,
        name: &OsStr,
        to: INodeNo,
        new_name: &OsStr,
        flags: fuser::RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let flags = RenameFlags::from_bits_retain(flags.bits());
        let what =
            KernelOperation::Rename { name: name.into(), to: FileId(to.0), new_name: new_name.into(), flags };
        self.ask(header, file, what, ChaosReply::Empty(reply));
    }

    fn link(&self, header: &Header, target: INodeNo, file: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let what = KernelOperation::Link { name: name.into(), target: FileId(target.0) };
        self.ask(header, file, what, ChaosReply::Entry(reply));
    }

    fn open(&self, header: &Header, file: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        self.ask(header, file, KernelOperation::Open(open_flags(flags.0)), ChaosReply::Open(reply));
    }

    fn read(
        &self,
        header: &Header,
        file: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let what = KernelOperation::Read { handle: handle.0, offset, size: size as usize };
        self.ask(header, file, what, ChaosReply::Data(reply));
    }

    fn write(
        &self,
        header: &Header,
        file: INodeNo,
        handle: FileHandle,
        offset: u64,
        bytes: &[u8],
        how: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        // Ignore the kernel's offset for an append, because the kernel does not know where the file ends for
        // this client. Pages of a memory mapping keep their offset.
        let appends =
            open_flags(flags.0).contains(OFlags::APPEND) && !how.contains(WriteFlags::FUSE_WRITE_CACHE);
        let clears_set_id = how.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        let what =
            KernelOperation::Write { handle: handle.0, offset: (!appends).then_some(offset), clears_set_id };
        self.ask_with(header, file, what, bytes, ChaosReply::Write(reply));
    }

    fn fallocate(
        &self,
        header: &Header,
        file: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: fuser::FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let flags = FallocateFlags::from_bits_retain(mode.bits().cast_unsigned());
        let what = KernelOperation::Allocate { handle: handle.0, offset, length, flags };
        self.ask(header, file, what, ChaosReply::Empty(reply));
    }

    fn flush(&self, header: &Header, file: INodeNo, handle: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        self.ask(
            header,
            file,
            KernelOperation::Close { handle: handle.0, owner: owner.0 },
            ChaosReply::Empty(reply),
        );
    }

    fn release(
        &self,
        header: &Header,
        file: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.ask(header, file, KernelOperation::Release { handle: handle.0 }, ChaosReply::Empty(reply));
    }

    fn fsync(&self, header: &Header, file: INodeNo, handle: FileHandle, only_data: bool, reply: ReplyEmpty) {
        self.ask(
            header,
            file,
            KernelOperation::Sync { handle: handle.0, only_data },
            ChaosReply::Empty(reply),
        );
    }

    fn opendir(&self, header: &Header, file: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        self.ask(header, file, KernelOperation::Open(OFlags::RDONLY), ChaosReply::OpenDirectory(reply));
    }

    fn readdir(
        &self,
        header: &Header,
        file: INodeNo,
        handle: FileHandle,
        offset: u64,
        reply: ReplyDirectory,
    ) {
        self.ask(
            header,
            file,
            KernelOperation::List { handle: handle.0, offset },
            ChaosReply::Directory(reply),
        );
    }

    fn releasedir(
        &self,
        header: &Header,
        file: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.ask(header, file, KernelOperation::Release { handle: handle.0 }, ChaosReply::Empty(reply));
    }

    fn fsyncdir(
        &self,
        header: &Header,
        file: INodeNo,
        handle: FileHandle,
        only_data: bool,
        reply: ReplyEmpty,
    ) {
        self.ask(
            header,
            file,
            KernelOperation::Sync { handle: handle.0, only_data },
            ChaosReply::Empty(reply),
        );
    }

    fn statfs(&self, header: &Header, file: INodeNo, reply: ReplyStatfs) {
        self.ask(header, file, KernelOperation::StatFs, ChaosReply::StatFs(reply));
    }

    fn access(&self, header: &Header, file: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        let what = KernelOperation::Access(Access::from_bits_retain(mask.bits().cast_unsigned()));
        self.ask(header, file, what, ChaosReply::Empty(reply));
    }

    fn getxattr(&self, header: &Header, file: INodeNo, name: &OsStr, buffer_size: u32, reply: ReplyXattr) {
        self.ask(
            header,
            file,
            KernelOperation::GetXattr { name: Some(name.into()) },
            ChaosReply::Xattr(reply, buffer_size),
        );
    }

    fn listxattr(&self, header: &Header, file: INodeNo, buffer_size: u32, reply: ReplyXattr) {
        self.ask(
            header,
            file,
            KernelOperation::GetXattr { name: None },
            ChaosReply::Xattr(reply, buffer_size),
        );
    }

    fn setxattr(
        &self,
        header: &Header,
        file: INodeNo,
        name: &OsStr,
        bytes: &[u8],
        flags: fuser::XattrFlags,
        _: u32,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let flags = Some(XattrFlags::from_bits_retain(flags.bits().cast_unsigned()));
        self.ask_with(
            header,
            file,
            KernelOperation::SetXattr { name: name.into(), flags },
            bytes,
            ChaosReply::Empty(reply),
        );
    }

    fn removexattr(&self, header: &Header, file: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.ask(
            header,
            file,
            KernelOperation::SetXattr { name: name.into(), flags: None },
            ChaosReply::Empty(reply),
        );
    }

    fn getlk(
        &self,
        header: &Header,
        file: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        reply: ReplyLock,
    ) {
        let lock = self.lock(handle, owner, (start, end), kind, 0);
        self.ask(header, file, KernelOperation::TestLock(lock), ChaosReply::Lock(reply));
    }

    fn setlk(
        &self,
        header: &Header,
        file: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let lock = self.lock(handle, owner, (start, end), kind, pid);
        self.ask(header, file, locking(lock, kind, waits, LockCall::Fcntl), ChaosReply::Empty(reply));
    }

    fn flock(
        &self,
        header: &Header,
        file: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let lock = self.lock(handle, owner, (0, i64::MAX as u64), kind, pid);
        self.ask(header, file, locking(lock, kind, waits, LockCall::Flock), ChaosReply::Empty(reply));
    }
}
