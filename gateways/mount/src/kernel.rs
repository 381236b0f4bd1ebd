//! Translates between the kernel's FUSE requests and replies and the mount's own. No code outside this module
//! uses the `fuser` crate.
//!
//! Every function here is called by a thread that reads requests. It hands the request on and returns (MT-7).

mod connection;
mod gate;
mod init;
mod locks;
pub(crate) mod notices;
mod reply;
mod session;
mod sync_listener;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use bytes::Bytes;
use eggs_client::file_time;
use eggs_mount_core::attributes::Changes;
use eggs_mount_core::attributes::without_setid;
use eggs_mount_core::file::WriteKind;
use eggs_mount_core::locks::Action;
use eggs_mount_core::numbers::Incarnation;
use eggs_mount_core::request::{Creator, Groups, New, Opening, Owner, Renaming, Wanted, When};
use eggs_mount_core::{Errno, Event, FileRequest, HandleId, NodeId, Reply, Request, RequestId};
use eggs_proto::acl::{SETGID, is_acl};
use eggs_proto::{Device, SpecialFile, Time};
use fuser::{
    AccessFlags, CopyFileRangeFlags, FileHandle, FileType, Filesystem, INodeNo, IoctlFlags, KernelConfig,
    LockOwner, LockType, Mode, OpenAccMode, OpenFlags, PollEvents, PollNotifier, RenameFlags, ReplyAttr,
    ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry,
    ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyPoll, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr,
    SecurityContext, SetAttr, StatxMask, TimeOrNow, Whence, WriteFlags,
};
use libc::{O_APPEND, O_EXCL, O_TRUNC, XATTR_CREATE, XATTR_REPLACE};
use tokio_util::sync::CancellationToken;

use self::locks::{KernelLockRequest, taking};
use self::reply::FuseReplySlot;
use crate::backend::errors::MountCallError;
use crate::backend::revoked::HistoryReader;
use crate::dispatch::RunningMount;
use crate::eager;
use crate::process::remount::READ_ONLY;

pub(crate) use connection::{FuseConnection, KeptSlots};
pub(crate) use gate::RequestReaderGate;
pub(crate) use init::terms;
pub(crate) use reply::Responder;
pub(crate) use session::{Notifier, Session, mount_device};
pub(crate) use sync_listener::SyncListener;

/// The most bytes that one `copy_file_range` request copies: the whole pages below 4 GiB.
const COPY_BYTES_MAX: u32 = 0xffff_f000;
/// Reads and writes longer than this are handed to the runtime, because copying their data on the
/// request-reading thread would delay the next requests.
const EAGER_BYTES_MAX: usize = 128 << 10;

/// The receiver of the kernel's FUSE requests.
pub(crate) struct Kernel {
    mount: Arc<RunningMount>,
    /// Cancelled when the kernel has released the mount.
    ended: CancellationToken,
    incarnation: Incarnation,
    offer: Arc<OnceLock<init::Offer>>,
    /// The uid of this process. That user can read everything with the mount's login anyway.
    uid: u32,
}

fn node(number: INodeNo) -> NodeId {
    NodeId(number.0)
}

fn handle(number: FileHandle) -> HandleId {
    HandleId(number.0)
}

fn bytes(name: &OsStr) -> Bytes {
    Bytes::copy_from_slice(name.as_bytes())
}

fn owner(owner: fuser::Owner) -> Owner {
    Owner { uid: owner.uid, gid: owner.gid }
}

fn creator(mode: Mode, umask: Mode, of: fuser::Owner) -> Creator {
    Creator { mode: mode.bits().into(), umask: umask.bits().into(), owner: owner(of) }
}

/// Converts a FUSE time. "Now" uses this host's clock, because programs compare the result with that clock.
fn time(time: TimeOrNow) -> Time {
    file_time(match time {
        TimeOrNow::SpecificTime(time) => time,
        TimeOrNow::Now => SystemTime::now(),
    })
}

fn opening(header: &fuser::Request, OpenFlags(flags): OpenFlags) -> Opening {
    Opening {
        write: OpenFlags(flags).acc_mode() != OpenAccMode::O_RDONLY,
        append: flags & O_APPEND != 0,
        empty: flags & O_TRUNC != 0,
        new: flags & O_EXCL != 0,
        removes_setid: false,
        thread: header.pid(),
    }
}

impl Kernel {
    fn new(mount: Arc<RunningMount>, incarnation: Incarnation) -> Kernel {
        Kernel {
            mount,
            ended: CancellationToken::new(),
            incarnation,
            offer: Arc::default(),
            uid: rustix::process::geteuid().as_raw(),
        }
    }

    fn ask(&self, request: Request, responder: Responder) {
        let _span = responder.span.clone().entered();
        eager::scope(|| match (&self.mount.export, self.incarnation) {
            (Some(export), _) => self.mount.ask_exported(Arc::clone(export), request, responder),
            (None, Incarnation(0)) => self.mount.ask(request, responder),
            _ => self.mount.ask_after_others(request, responder),
        });
        self.pass_gate();
    }

    /// Like [`Kernel::ask`], for a request that reads a node. To read a historical file, a user other than
    /// the one who runs the mount must also have permission to read it now.
    fn ask_to_read(&self, header: &fuser::Request, ino: INodeNo, request: Request, responder: Responder) {
        let is_other = |uid: u32| uid != 0 && uid != self.uid;
        let past =
            header.uid().is_none_or(is_other).then(|| self.mount.names().way_in_past(node(ino))).flatten();
        let Some((at, way)) = past else { return self.ask(request, responder) };
        // Requests carry no user id if the mount supports id mapping.
        let named = || Some(HistoryReader { uid: header.uid()?, groups: Vec::from_iter(header.gid()) });
        let reader = self.mount.writable.shared.closers.reader(header.pid()).or_else(named);
        let Some(reader) = reader.filter(|reader| is_other(reader.uid)) else {
            return self.ask(request, responder);
        };
        let mount = Arc::clone(&self.mount);
        self.mount.spawn(async move {
            match Box::pin(mount.is_revoked(&reader, at, &way)).await {
                Ok(false) => mount.ask(request, responder),
                Ok(true) => responder.send(Err(Errno::ACCESS)),
                Err(error) => responder.send(Err(MountCallError::from(error).errno())),
            }
        });
    }

    /// Returns the mode that a file gets when a caller outside its group changes it. Such a change also
    /// clears a setgid bit that has no effect on execution.
    fn mode_after_non_member_change(&self, header: &fuser::Request, node: NodeId) -> Option<u32> {
        let mode = without_setid(self.mount.names().mode(node));
        if mode & SETGID == 0 || !self.mount.names().version(node)?.is_file() {
            return None;
        }
        let gid = self.mount.names().gid(node)?;
        let groups = self.mount.writable.shared.closers.groups(header.pid());
        matches!(groups, Groups::Only(groups) if !groups.contains(&gid)).then_some(mode & !SETGID)
    }

    fn pass_gate(&self) {
        self.mount.gate.pass(|| self.mount.is_unused());
    }

    fn ask_file(&self, (ino, fh): (INodeNo, FileHandle), request: FileRequest, responder: Responder) {
        let _span = responder.span.clone().entered();
        if self.incarnation.is_after(handle(fh)) {
            self.mount.ask_inherited_file((node(ino), handle(fh)), request, responder);
            return self.pass_gate();
        }
        let bytes = match &request {
            FileRequest::Read { length, .. } => *length as usize,
            FileRequest::Write { data, .. } => data.len(),
            _ => 0,
        };
        let ask = || self.mount.ask_file((node(ino), handle(fh)), request, responder);
        if bytes <= EAGER_BYTES_MAX {
            eager::scope(ask);
        } else {
            ask();
        }
        self.pass_gate();
    }

    fn list(&self, fh: FileHandle, wanted: Wanted, responder: Responder) {
        if self.incarnation.is_after(handle(fh)) {
            return responder.send(Err(Errno::STALE));
        }
        self.ask(Request::List { handle: handle(fh), wanted }, responder);
    }
}

/// Counts a request of a kind that is always refused.
fn refused(op: &'static str, errno: Errno) -> fuser::Errno {
    reply::count(op, Some(errno));
    fuser::Errno::from_i32(errno.0)
}

fn room(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

impl Filesystem for Kernel {
    fn init(&mut self, _: &fuser::Request, config: &mut KernelConfig) -> std::io::Result<()> {
        self.offer.get_or_init(|| init::negotiate(config, self.mount.locks().is_on, self.mount.more));
        Ok(())
    }

    fn interrupt(&self, _: &fuser::Request, id: fuser::RequestId) -> Result<(), fuser::Errno> {
        self.mount.interrupt(RequestId(id.0));
        Ok(())
    }

    fn destroy(&self) {
        self.ended.cancel();
    }

    fn lookup(&self, header: &fuser::Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let request = Request::Lookup { parent: node(parent), name: bytes(name), thread: header.pid() };
        self.ask(request, FuseReplySlot::Entry(reply).of("lookup", header));
    }

    fn forget(&self, _: &fuser::Request, ino: INodeNo, count: u64) {
        reply::count("forget", None);
        self.mount.report(Event::Forgotten { node: node(ino), count });
    }

    fn getattr(&self, header: &fuser::Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        self.ask(
            Request::Attributes { node: node(ino) },
            FuseReplySlot::Attributes(reply).of("getattr", header),
        );
    }

    fn statx(
        &self,
        header: &fuser::Request,
        ino: INodeNo,
        _: Option<FileHandle>,
        _: StatxMask,
        reply: ReplyStatx,
    ) {
        self.ask(Request::Attributes { node: node(ino) }, FuseReplySlot::Statx(reply).of("statx", header));
    }

    fn setattr(
        &self,
        header: &fuser::Request,
        ino: INodeNo,
        wanted: SetAttr,
        fh: Option<FileHandle>,
        removes_setid: bool,
        reply: ReplyAttr,
    ) {
        let SetAttr { mode, uid, gid, size, atime, mtime, .. } = wanted;
        let mode = mode.map(|mode| mode.bits().into());
        let mtime = mtime.map(time);
        let atime = atime.map(time);
        let changes = Changes { mode, uid, gid, mtime, atime, removes_setid };
        // Before fallocate(2), the kernel sends an empty change, which means that the setid bits must be
        // cleared.
        let is_empty = size.is_none() && changes == Changes::default();
        let mut changes = Changes { removes_setid: removes_setid || is_empty, ..changes };
        if changes.removes_setid && mode.is_none() {
            changes.mode = self.mode_after_non_member_change(header, node(ino));
        }
        let node = node(ino);
        let responder = FuseReplySlot::Attributes(reply).of("setattr", header);
        let Some(size) = size else {
            return self.ask(Request::SetAttributes { node, changes }, responder);
        };
        // Truncating a file already sets its modification time.
        let changes = Changes { mtime: None, ..changes };
        match fh {
            Some(fh) => self.ask_file((ino, fh), FileRequest::Resize { size, changes }, responder),
            None => {
                let thread = header.pid();
                self.ask(Request::Truncate { node, size, changes, thread }, responder);
            }
        }
    }

    fn readlink(&self, header: &fuser::Request, ino: INodeNo, reply: ReplyData) {
        self.ask_to_read(
            header,
            ino,
            Request::ReadLink { node: node(ino) },
            FuseReplySlot::Link(reply).of("readlink", header),
        );
    }

    fn mknod(
        &self,
        header: &fuser::Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        device: u32,
        of: fuser::Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        // The kernel uses mknod only for special files and regular files.
        let special = match kind {
            FileType::NamedPipe => Some(SpecialFile::Fifo),
            FileType::Socket => Some(SpecialFile::Socket),
            FileType::CharDevice => Some(SpecialFile::CharacterDevice),
            FileType::BlockDevice => Some(SpecialFile::BlockDevice),
            _ => None,
        };
        let what = special.map_or(New::File, |special| New::SpecialFile(special, Device(device)));
        let request =
            Request::Make { parent: node(parent), name: bytes(name), what, by: creator(mode, umask, of) };
        self.ask(request, FuseReplySlot::Entry(reply).of("mknod", header));
    }

    fn mkdir(
        &self,
        header: &fuser::Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        of: fuser::Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let what = New::Directory;
        let request =
            Request::Make { parent: node(parent), name: bytes(name), what, by: creator(mode, umask, of) };
        self.ask(request, FuseReplySlot::Entry(reply).of("mkdir", header));
    }

    fn unlink(&self, header: &fuser::Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let request = Request::Remove { parent: node(parent), name: bytes(name), is_directory: false };
        self.ask(request, FuseReplySlot::Done(reply).of("unlink", header));
    }

    fn rmdir(&self, header: &fuser::Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let request = Request::Remove { parent: node(parent), name: bytes(name), is_directory: true };
        self.ask(request, FuseReplySlot::Done(reply).of("rmdir", header));
    }

    fn symlink(
        &self,
        header: &fuser::Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        of: fuser::Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let what = New::Link(bytes(target.as_os_str()));
        let request = Request::Make {
            parent: node(parent),
            name: bytes(name),
            what,
            by: creator(Mode::from_bits_retain(0o777), Mode::empty(), of),
        };
        self.ask(request, FuseReplySlot::Entry(reply).of("symlink", header));
    }

    fn rename(
        &self,
        header: &fuser::Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        of: Option<fuser::Owner>,
        reply: ReplyEmpty,
    ) {
        let responder = FuseReplySlot::Done(reply).of("rename", header);
        let whiteout = of.filter(|_| flags.contains(RenameFlags::RENAME_WHITEOUT)).map(owner);
        let flags = if whiteout.is_some() { flags - RenameFlags::RENAME_WHITEOUT } else { flags };
        let known = [
            (RenameFlags::empty(), Renaming::Replace),
            (RenameFlags::RENAME_NOREPLACE, Renaming::Refuse),
            (RenameFlags::RENAME_EXCHANGE, Renaming::Exchange),
        ];
        let Some((_, how)) = known.into_iter().find(|(known, _)| *known == flags) else {
            return responder.send(Err(Errno::INVAL));
        };
        let from = (node(parent), bytes(name));
        let to = (node(new_parent), bytes(new_name));
        self.ask(Request::Rename { from, to, how, whiteout, thread: header.pid() }, responder);
    }

    fn link(&self, header: &fuser::Request, ino: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let request = Request::Link { node: node(ino), parent: node(parent), name: bytes(name) };
        self.ask(request, FuseReplySlot::Entry(reply).of("link", header));
    }

    fn open(
        &self,
        header: &fuser::Request,
        ino: INodeNo,
        flags: OpenFlags,
        removes_setid: bool,
        reply: ReplyOpen,
    ) {
        let how = Opening { removes_setid, ..opening(header, flags) };
        self.ask_to_read(
            header,
            ino,
            Request::Open { node: node(ino), how },
            FuseReplySlot::Open(reply).of("open", header),
        );
    }

    fn read(
        &self,
        header: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let request = FileRequest::Read { offset, length: size };
        self.ask_file((ino, fh), request, FuseReplySlot::Data(reply).of("read", header));
    }

    fn write(
        &self,
        header: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        flags: WriteFlags,
        open_flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let kind = match (flags.contains(WriteFlags::FUSE_WRITE_CACHE), open_flags.0 & O_APPEND != 0) {
            (true, _) => WriteKind::Page,
            (false, true) => WriteKind::Append,
            (false, false) => WriteKind::AtOffset,
        };
        let request = FileRequest::Write {
            offset,
            data: Bytes::copy_from_slice(data),
            kind,
            removes_setid: flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID),
        };
        self.ask_file((ino, fh), request, FuseReplySlot::Written(reply).of("write", header));
    }

    fn flush(
        &self,
        header: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        let responder = FuseReplySlot::Done(reply).of("flush", header);
        if self.incarnation.is_after(handle(fh)) {
            return self.ask_file((ino, fh), FileRequest::Flush, responder);
        }
        let _span = responder.span.clone().entered();
        let owner = eggs_mount_core::locks::LockOwner(owner.0);
        eager::scope(|| self.mount.flush((node(ino), handle(fh)), owner, responder));
    }

    fn getlk(
        &self,
        header: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        how: LockType,
        reply: ReplyLock,
    ) {
        let lock = KernelLockRequest { open: (ino, fh), owner, bytes: Some((first, last)), how, pid: 0 };
        self.lock(header, lock, Action::Test, FuseReplySlot::Lock(reply).of("getlk", header));
    }

    fn setlk(
        &self,
        header: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        how: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let lock = KernelLockRequest { open: (ino, fh), owner, bytes: Some((first, last)), how, pid };
        self.lock(header, lock, taking(waits), FuseReplySlot::Done(reply).of("setlk", header));
    }

    fn flock(
        &self,
        header: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        how: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let lock = KernelLockRequest { open: (ino, fh), owner, bytes: None, how, pid };
        self.lock(header, lock, taking(waits), FuseReplySlot::Done(reply).of("flock", header));
    }

    fn release(
        &self,
        header: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.mount.release_locks(node(ino), handle(fh));
        if let Some(export) = &self.mount.export {
            self.mount.release_exported(export, handle(fh), self.incarnation.is_after(handle(fh)));
        }
        self.ask(Request::Close { handle: handle(fh) }, FuseReplySlot::Done(reply).of("release", header));
    }

    fn fsync(&self, header: &fuser::Request, ino: INodeNo, fh: FileHandle, _: bool, reply: ReplyEmpty) {
        self.ask_file((ino, fh), FileRequest::Sync, FuseReplySlot::Done(reply).of("fsync", header));
    }

    fn opendir(&self, header: &fuser::Request, ino: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        self.ask_to_read(
            header,
            ino,
            Request::OpenDirectory { node: node(ino) },
            FuseReplySlot::Open(reply).of("opendir", header),
        );
    }

    fn readdir(
        &self,
        header: &fuser::Request,
        _: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectory,
    ) {
        let wanted = Wanted { offset, room: room(reply.remaining_capacity()), plus: false };
        self.list(fh, wanted, FuseReplySlot::Names(reply).of("readdir", header));
    }

    fn readdirplus(
        &self,
        header: &fuser::Request,
        _: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let wanted = Wanted { offset, room: room(reply.remaining_capacity()), plus: true };
        self.list(fh, wanted, FuseReplySlot::NamesPlus(reply).of("readdirplus", header));
    }

    fn releasedir(
        &self,
        header: &fuser::Request,
        _: INodeNo,
        fh: FileHandle,
        _: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.ask(Request::Close { handle: handle(fh) }, FuseReplySlot::Done(reply).of("releasedir", header));
    }

    fn fsyncdir(&self, header: &fuser::Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        eager::scope(|| self.mount.ask_sync(node(ino), FuseReplySlot::Done(reply).of("fsyncdir", header)));
    }

    fn syncfs(&self, header: &fuser::Request, _: INodeNo, reply: ReplyEmpty) {
        self.mount.ask_sync_all(FuseReplySlot::Done(reply).of("syncfs", header), CancellationToken::new());
    }

    fn statfs(&self, header: &fuser::Request, ino: INodeNo, reply: ReplyStatfs) {
        let responder = FuseReplySlot::Space(reply).of("statfs", header);
        responder.span.clone().in_scope(|| self.mount.ask_space(node(ino), responder));
    }

    fn setxattr(
        &self,
        header: &fuser::Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: fuser::XattrFlags,
        _: u32,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let when = match flags.bits() & (XATTR_CREATE | XATTR_REPLACE) {
            XATTR_CREATE => When::Missing,
            XATTR_REPLACE => When::There,
            _ => When::Always,
        };
        let node = node(ino);
        let name = bytes(name);
        let value = Bytes::copy_from_slice(value);
        let request = if is_acl(&name) {
            // Look up the caller's groups only if the setgid bit is set, because they matter only for that
            // bit and `cp -a` sets an ACL on every file.
            let has_setgid = self.mount.names().mode(node) & SETGID != 0;
            let closers = &self.mount.writable.shared.closers;
            let groups = if has_setgid { closers.groups(header.pid()) } else { Groups::Unknown };
            Request::SetAcl { node, name, value: Some(value), groups }
        } else {
            Request::SetXattr { node, name, value, when }
        };
        self.ask(request, FuseReplySlot::Done(reply).of("setxattr", header));
    }

    fn getxattr(&self, header: &fuser::Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        if name == gate::WAKE {
            reply.error(fuser::Errno::from_i32(libc::ENODATA));
            return self.pass_gate();
        }
        if name == READ_ONLY && self.mount.names().is_read_only() {
            return if size == 0 { reply.size(0) } else { reply.data(&[]) };
        }
        let request = Request::Xattr { node: node(ino), name: bytes(name), room: size };
        let responder = FuseReplySlot::Xattr(reply).of("getxattr", header);
        if name.as_bytes().starts_with(b"user.") {
            self.ask_to_read(header, ino, request, responder);
        } else {
            self.ask(request, responder);
        }
    }

    fn listxattr(&self, header: &fuser::Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        self.ask(
            Request::Xattrs { node: node(ino), room: size },
            FuseReplySlot::Xattr(reply).of("listxattr", header),
        );
    }

    fn removexattr(&self, header: &fuser::Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = bytes(name);
        let request = if is_acl(&name) {
            Request::SetAcl { node: node(ino), name, value: None, groups: Groups::Unknown }
        } else {
            Request::RemoveXattr { node: node(ino), name }
        };
        self.ask(request, FuseReplySlot::Done(reply).of("removexattr", header));
    }

    /// Always succeeds, because the kernel checks permissions itself.
    fn access(&self, header: &fuser::Request, _: INodeNo, _: AccessFlags, reply: ReplyEmpty) {
        FuseReplySlot::Done(reply).of("access", header).send(Ok(Reply::Done));
    }

    fn create(
        &self,
        header: &fuser::Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _: bool,
        of: fuser::Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let how = opening(header, flags);
        let request =
            Request::Create { parent: node(parent), name: bytes(name), by: creator(mode, umask, of), how };
        self.ask(request, FuseReplySlot::Create(reply).of("create", header));
    }

    /// Always refuses, because no file is a terminal or supports any other ioctl.
    fn ioctl(
        &self,
        _: &fuser::Request,
        _: INodeNo,
        _: FileHandle,
        _: IoctlFlags,
        _: u32,
        _: &[u8],
        _: u32,
        reply: ReplyIoctl,
    ) {
        reply.error(refused("ioctl", Errno::NOTTY));
    }

    /// Refuses poll requests as unsupported, because files are always ready.
    fn poll(
        &self,
        _: &fuser::Request,
        _: INodeNo,
        _: FileHandle,
        _: PollEvents,
        _: Option<PollNotifier>,
        reply: ReplyPoll,
    ) {
        reply.error(refused("poll", Errno::NOSYS));
    }

    fn fallocate(
        &self,
        header: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: fuser::FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let request = FileRequest::Allocate { offset, length, mode: mode.bits() };
        self.ask_file((ino, fh), request, FuseReplySlot::Done(reply).of("fallocate", header));
    }

    /// Handles `SEEK_DATA` and `SEEK_HOLE`, the only seeks that the kernel forwards.
    fn lseek(
        &self,
        header: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let request = FileRequest::Seek { offset, to_data: whence == Whence::Data };
        self.ask_file((ino, fh), request, FuseReplySlot::Offset(reply).of("lseek", header));
    }

    fn copy_file_range(
        &self,
        header: &fuser::Request,
        from_ino: INodeNo,
        from_fh: FileHandle,
        at: u64,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        _: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        let from = (node(from_ino), handle(from_fh));
        // The program asks again for the rest of a longer range.
        let length = u32::try_from(length).unwrap_or(COPY_BYTES_MAX).min(COPY_BYTES_MAX);
        let request = FileRequest::Copy { from, at, offset, length };
        self.ask_file((ino, fh), request, FuseReplySlot::Copied(reply).of("copy_file_range", header));
    }

    fn tmpfile(
        &self,
        header: &fuser::Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _: bool,
        of: fuser::Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let how = opening(header, flags);
        let request = Request::CreateUnnamed { parent: node(parent), by: creator(mode, umask, of), how };
        self.ask(request, FuseReplySlot::Create(reply).of("tmpfile", header));
    }
}
