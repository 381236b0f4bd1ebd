//! The FUSE session in which this process answers the kernel. It lasts from mounting, or from taking over a
//! connection, to the end of the mount.

use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use eggs_mount_core::NodeId;
use eggs_mount_core::numbers::Incarnation;
use eggs_mount_point::{Mounted, SUBTYPE};
use fuser::{BackgroundSession, INodeNo, MountOption, SessionACL};
use rustix::mount::MountFlags;
use rustix::process::{getegid, geteuid};
use tokio_util::sync::CancellationToken;

use super::{FuseConnection, Kernel};
use crate::MoreOptions;
use crate::dispatch::RunningMount;
use crate::options::Options;
use crate::process::guard::is_guarded;

/// On hosts with up to two processors, one thread reads requests faster than two do.
const ONE_THREAD_UP_TO: usize = 2;
const THREADS_MAX: usize = 4;

/// An active FUSE session.
#[derive(Debug)]
pub(crate) struct Session {
    /// Never dropped while the kernel has the mount, because that would unmount whatever is at the mountpoint
    /// by then.
    session: ManuallyDrop<BackgroundSession>,
    /// Cancelled when the kernel has released the mount: it was unmounted, and no program uses it any more.
    pub ended: CancellationToken,
    pub connection: Arc<FuseConnection>,
    /// The descriptor that `fuser` uses.
    channel: RawFd,
}

impl Session {
    /// Mounts the file system and starts answering requests. Also returns whether another process can take
    /// over the connection.
    ///
    /// # Errors
    /// Returns the error from mount(2) or `fusermount3`.
    pub fn begin(
        mount: &Arc<RunningMount>,
        mountpoint: &Path,
        terms: &str,
        options: &Options,
    ) -> io::Result<(Session, bool)> {
        let kernel = Kernel::new(Arc::clone(mount), Incarnation::default());
        let ended = kernel.ended.clone();
        let offer = Arc::clone(&kernel.offer);
        let more = kernel.mount.more;
        let config = config(options, more);
        let session = if is_guarded(mountpoint)? {
            let mut flags = MountFlags::empty();
            flags.set(MountFlags::RDONLY, options.read_only);
            flags.set(MountFlags::NOEXEC, options.no_exec);
            flags.set(MountFlags::NOSUID, !more.suid);
            flags.set(MountFlags::NODEV, !more.dev);
            let device = mount_device(&options.source, mountpoint, flags, options.allow_other)?;
            fuser::Session::from_fd(kernel, device, config.acl, config)?
        } else {
            fuser::Session::new(kernel, mountpoint, &config)?
        };
        let mounted =
            Mounted::at(mountpoint)?.ok_or_else(|| io::Error::other("it was unmounted immediately"))?;
        let device = session.as_fd().try_clone_to_owned()?;
        let offer = offer.get().copied().unwrap_or_default();
        let connection = FuseConnection::new(device, offer, mounted.device(), terms)?;
        let can_be_kept = offer.has_generations() && read_from_clone(&session, &connection).is_ok();
        if !can_be_kept {
            tracing::info!("with this kernel, bind mounts will not outlive this process");
        }
        Ok((Session::run(mount, session, connection, ended)?, can_be_kept))
    }

    /// Takes over a connection that an earlier mount process has made, and starts answering its requests.
    ///
    /// # Errors
    /// Fails if the device cannot be cloned.
    pub fn resume(
        mount: &Arc<RunningMount>,
        connection: FuseConnection,
        options: &Options,
    ) -> io::Result<Session> {
        let kernel = Kernel::new(Arc::clone(mount), connection.incarnation);
        let ended = kernel.ended.clone();
        let config = config(options, kernel.mount.more);
        // `fuser` always starts with a handshake, which the kernel does not repeat. Replay it through a
        // socket instead.
        let (repeater, socket) = UnixDatagram::pair()?;
        repeater.send(&connection.offer.request())?;
        let session = fuser::Session::from_fd(kernel, socket.into(), config.acl, config)?;
        read_from_clone(&session, &connection)?;
        Session::run(mount, session, connection, ended)
    }

    fn run(
        mount: &RunningMount,
        session: fuser::Session<Kernel>,
        connection: FuseConnection,
        ended: CancellationToken,
    ) -> io::Result<Session> {
        if let Some(export) = &mount.export {
            export.resumable.begin(connection.kept_slots()?, connection.incarnation)?;
        }
        let channel = session.as_fd().as_raw_fd();
        let connection = Arc::new(connection);
        Ok(Session { session: ManuallyDrop::new(session.spawn()?), ended, connection, channel })
    }

    pub fn notifier(&self) -> Notifier {
        let connection = Arc::clone(&self.connection);
        Notifier { notifier: self.session.notifier(), connection, channel: self.channel }
    }

    /// Waits for the threads that read requests, if the kernel has released the mount. Otherwise they keep
    /// running until the process ends.
    pub fn join(self) -> io::Result<()> {
        if self.ended.is_cancelled() { ManuallyDrop::into_inner(self.session).join() } else { Ok(()) }
    }
}

/// Mounts a new connection, and returns its device. Unlike `fuser`, this does not access the mountpoint,
/// which may be a mount whose process is dead.
pub(crate) fn mount_device(
    source: &str,
    mountpoint: &Path,
    flags: MountFlags,
    allow_other: bool,
) -> io::Result<OwnedFd> {
    let device = File::options().read(true).write(true).open("/dev/fuse")?;
    let words = CString::new(format!(
        "fd={},rootmode=40000,user_id={},group_id={},subtype={SUBTYPE},default_permissions{}",
        device.as_raw_fd(),
        geteuid().as_raw(),
        getegid().as_raw(),
        if allow_other { ",allow_other" } else { "" }
    ))?;
    rustix::mount::mount(source, mountpoint, "fuse", flags, words.as_c_str())?;
    Ok(device.into())
}

/// Returns the number of threads that read requests.
pub(super) fn threads() -> usize {
    static THREADS: OnceLock<usize> = OnceLock::new();
    *THREADS.get_or_init(|| {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        if processors <= ONE_THREAD_UP_TO { 1 } else { processors.min(THREADS_MAX) }
    })
}

/// Replaces the session's descriptor with a clone of the device (MT-18).
fn read_from_clone(session: &fuser::Session<Kernel>, connection: &FuseConnection) -> io::Result<()> {
    replace(session.as_fd().as_raw_fd(), connection.clone_device(0)?.as_fd())
}

/// Makes `channel` refer to the same file as `by`. `channel` must belong to a live session.
fn replace(channel: RawFd, by: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: `channel` stays open and keeps its owner, which only reads requests from it and writes replies.
    match unsafe { libc::dup3(by.as_raw_fd(), channel, libc::O_CLOEXEC) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

fn config(options: &Options, more: MoreOptions) -> fuser::Config {
    let mut config = fuser::Config::default();
    config.mount_options = vec![
        MountOption::FSName(options.source.clone()),
        // Pass the subtype as a kernel option, because `MountOption::Subtype` only works with fusermount3.
        MountOption::CUSTOM(format!("subtype={SUBTYPE}")),
        MountOption::DefaultPermissions,
    ];
    let flags = [
        (options.read_only, MountOption::RO),
        (options.no_exec, MountOption::NoExec),
        (more.suid, MountOption::Suid),
        (more.dev, MountOption::Dev),
    ];
    config.mount_options.extend(flags.into_iter().filter_map(|(is_set, option)| is_set.then_some(option)));
    config.acl = if options.allow_other { SessionACL::All } else { SessionACL::Owner };
    (config.n_threads, config.clone_fd) = (Some(threads()), threads() > 1);
    config
}

const NOTIFY_STORE: i32 = 4;

/// A `fuse_out_header` and a `fuse_notify_store_out`.
#[derive(Default)]
#[repr(C)]
struct StoreNotice {
    length: u32,
    code: i32,
    request: u64,
    node: u64,
    offset: u64,
    size: u32,
    padding: u32,
}

/// Sends unsolicited notifications to the kernel.
#[derive(Debug)]
pub(crate) struct Notifier {
    notifier: fuser::Notifier,
    connection: Arc<FuseConnection>,
    channel: RawFd,
}

impl Notifier {
    /// Closes all of the calling thread's descriptors except the FUSE device itself. A notice may wait for a
    /// request that this process has read, and in older kernels SIGKILL does not end that wait. If the thread
    /// then kept the clones of the device open, the request would never end (MT-18).
    ///
    /// # Safety
    /// The thread must do nothing afterwards but notify the kernel. It must not even log, or drop the
    /// notifier.
    pub unsafe fn isolate_thread(&self) {
        let close = |first: u32, last: u32| {
            // SAFETY: the thread gets its own descriptor table, so other threads keep their descriptors. The
            // caller does not use any descriptor that is closed here.
            unsafe { libc::syscall(libc::SYS_close_range, first, last, libc::CLOSE_RANGE_UNSHARE) == 0 }
        };
        let channel = self.channel.cast_unsigned();
        // The first call closes nothing. It fails before Linux 5.9.
        if close(u32::MAX, u32::MAX) && replace(self.channel, self.connection.descriptors()[0]).is_ok() {
            close(0, channel - 1);
            close(channel + 1, u32::MAX);
        }
    }

    pub fn forget(&self, parent: NodeId, name: &[u8]) -> io::Result<()> {
        self.notifier.inval_entry(INodeNo(parent.0), OsStr::from_bytes(name))
    }

    /// Makes the kernel look a name up again at its next use. This fails unless the kernel has
    /// `FUSE_HAS_EXPIRE_ONLY`.
    pub fn expire(&self, parent: NodeId, name: &[u8]) -> io::Result<()> {
        self.notifier.expire_entry(INodeNo(parent.0), OsStr::from_bytes(name))
    }

    /// Raises the file size that the kernel has cached to at least `size`, and drops the other cached
    /// attributes.
    ///
    /// Only a notice that stores bytes can raise the size, but storing the file's real last byte could
    /// overwrite what a program is changing. So this notice takes its byte from the null address: the kernel
    /// raises the size first, and then fails with `EFAULT` before it changes a page (ADR 0046).
    pub fn raise_size(&self, node: NodeId, size: u64) -> io::Result<()> {
        if let Some(offset) = size.checked_sub(1) {
            let length = size_of::<StoreNotice>();
            let mut notice = StoreNotice {
                length: length as u32 + 1,
                code: NOTIFY_STORE,
                node: node.0,
                offset,
                size: 1,
                ..StoreNotice::default()
            };
            let parts = [
                libc::iovec { iov_base: (&raw mut notice).cast(), iov_len: length },
                libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 1 },
            ];
            // SAFETY: the kernel only reads the parts, and checks their addresses. `notifier` keeps the
            // channel open.
            unsafe { libc::writev(self.channel, parts.as_ptr(), 2) };
        }
        self.drop_pages(node, None)
    }

    /// Drops the attributes of a node, and its pages from an offset on.
    pub fn drop_pages(&self, node: NodeId, from: Option<u64>) -> io::Result<()> {
        self.notifier.inval_inode(INodeNo(node.0), from.map_or(-1, u64::cast_signed), 0)
    }
}
