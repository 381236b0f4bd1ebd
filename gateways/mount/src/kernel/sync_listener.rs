//! Makes sync(2) wait for a mount on kernels that do not forward the call to it (ADR 0091).
//!
//! Linux 6.18 to 7.3 send `FUSE_SYNCFS` only to file systems on block devices. The mount therefore keeps a
//! second, empty file system on an empty loop device. That file system is not attached to any directory, and
//! disappears with the process. sync(2) visits every file system, so it also reaches this one.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;

use fuser::{BackgroundSession, Filesystem, INodeNo, ReplyEmpty, SessionACL};
use rustix::fs::MemfdFlags;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount, fsopen,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::reply::FuseReplySlot;
use crate::dispatch::RunningMount;

const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4c82;
const LOOP_CONFIGURE: libc::Ioctl = 0x4c0a;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
/// Maximum number of attempts to get a loop device. Another program may take a free one first.
const LOOP_TRIES_MAX: usize = 16;

/// The empty file system. Dropping it answers every sync(2) immediately, and blocks until the kernel has
/// the replies.
#[derive(Debug)]
pub(crate) struct SyncListener {
    /// Declared first, because closing the mount sends one more request, which must not wait for the cluster.
    _ended: DropGuard,
    /// Declared before the session, because the kernel waits for its reply when this is closed.
    _detached_mount: OwnedFd,
    _session: BackgroundSession,
}

struct SyncRequests {
    mount: Arc<RunningMount>,
    ended: CancellationToken,
}

impl Filesystem for SyncRequests {
    fn syncfs(&self, header: &fuser::Request, _: INodeNo, reply: ReplyEmpty) {
        self.mount.ask_sync_all(FuseReplySlot::Done(reply).of("syncfs", header), self.ended.clone());
    }
}

impl SyncListener {
    /// # Errors
    /// Fails without `CAP_SYS_ADMIN` on the host, or without access to loop devices.
    pub fn start(mount: Arc<RunningMount>) -> io::Result<SyncListener> {
        let context = fsopen("fuseblk", FsOpenFlags::FSOPEN_CLOEXEC)?;
        let (source, _loop_device) = empty_loop_device()?;
        let device = File::options().read(true).write(true).open("/dev/fuse")?;
        let descriptor = device.as_raw_fd().to_string();
        let options = [
            ("source", &source[..]),
            ("fd", &descriptor),
            ("rootmode", "40000"),
            ("user_id", "0"),
            ("group_id", "0"),
        ];
        for (name, value) in options {
            fsconfig_set_string(&context, name, value)?;
        }
        fsconfig_create(&context)?;
        let detached_mount = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
        // Keep only the mount. When a process is killed, the kernel ends its detached mounts after it has
        // closed all its descriptors, so it never waits for a reply from the dead session.
        drop(context);
        let ended = CancellationToken::new();
        let session = fuser::Session::from_fd(
            SyncRequests { mount, ended: ended.clone() },
            device.into(),
            SessionACL::All,
            fuser::Config::default(),
        )?;
        Ok(SyncListener {
            _ended: ended.drop_guard(),
            _session: session.spawn()?,
            _detached_mount: detached_mount,
        })
    }
}

/// A `struct loop_config`.
#[repr(C)]
struct LoopConfig {
    descriptor: u32,
    block_size: u32,
    before_flags: [u32; 13],
    flags: u32,
    after_flags: [u64; 30],
}

const _: () = assert!(size_of::<LoopConfig>() == 304);

/// Returns the path and a descriptor of a loop device of size 0, which the kernel frees after its last use.
fn empty_loop_device() -> io::Result<(String, File)> {
    let contents = rustix::fs::memfd_create("eggsfs-sync", MemfdFlags::CLOEXEC)?;
    let config = LoopConfig {
        descriptor: contents.as_raw_fd().cast_unsigned(),
        block_size: 0,
        before_flags: [0; 13],
        flags: LO_FLAGS_AUTOCLEAR,
        after_flags: [0; 30],
    };
    let control = File::open("/dev/loop-control")?;
    for _ in 0..LOOP_TRIES_MAX {
        // SAFETY: this request has no argument.
        let number = unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) };
        if number < 0 {
            return Err(io::Error::last_os_error());
        }
        let path = format!("/dev/loop{number}");
        let device = File::options().read(true).write(true).open(&path)?;
        // SAFETY: this request reads one `struct loop_config`.
        if unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, &raw const config) } == 0 {
            return Ok((path, device));
        }
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::ResourceBusy {
            return Err(error);
        }
    }
    Err(io::ErrorKind::ResourceBusy.into())
}
