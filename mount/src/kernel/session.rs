//! The connection with the kernel: from mounting to the end of the mount.

use std::ffi::OsStr;
use std::io;
use std::mem::ManuallyDrop;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;

use eggs_mount_core::Notice;
use eggs_mount_point::SUBTYPE;
use fuser::{BackgroundSession, INodeNo, MountOption, Notifier, SessionACL};
use tokio_util::sync::CancellationToken;

use super::Kernel;
use crate::options::Options;
use crate::turn::Mount;

/// On hosts with up to two processors, one thread reads requests faster than two do.
const ONE_THREAD_UP_TO: usize = 2;
const THREADS_MAX: usize = 4;

/// A mount that the kernel knows.
#[derive(Debug)]
pub(crate) struct Session {
    /// Never dropped while the kernel has the mount: that would unmount whatever is at its place by then.
    session: ManuallyDrop<BackgroundSession>,
    /// Cancelled when the kernel has let go of the mount: it was unmounted, and nobody uses it any more.
    pub ended: CancellationToken,
}

impl Session {
    /// Mounts, and answers requests from now on. Waits for the kernel, so this is no call for a thread with tasks.
    ///
    /// # Errors
    /// What mount(2) or `fusermount3` says.
    pub fn begin(mount: Arc<Mount>, mountpoint: &Path, options: &Options) -> io::Result<Session> {
        let ended = CancellationToken::new();
        let kernel = Kernel { mount, ended: ended.clone() };
        let session = fuser::Session::new(kernel, mountpoint, &config(options))?.spawn()?;
        Ok(Session { session: ManuallyDrop::new(session), ended })
    }

    pub fn teller(&self) -> Teller {
        Teller(self.session.notifier())
    }

    /// Waits for the threads that read requests, if the kernel has let go of the mount. Otherwise they go on until the process ends.
    pub fn join(self) -> io::Result<()> {
        if self.ended.is_cancelled() { ManuallyDrop::into_inner(self.session).join() } else { Ok(()) }
    }
}

fn config(options: &Options) -> fuser::Config {
    let mut config = fuser::Config::default();
    config.mount_options = vec![
        MountOption::FSName(options.source.clone()),
        // As an option of the kernel: `MountOption::Subtype` is for fusermount3 only.
        MountOption::CUSTOM(format!("subtype={SUBTYPE}")),
        MountOption::DefaultPermissions,
    ];
    let flags = [(options.read_only, MountOption::RO), (options.no_exec, MountOption::NoExec)];
    config.mount_options.extend(flags.into_iter().filter_map(|(is_set, option)| is_set.then_some(option)));
    config.acl = if options.allow_other { SessionACL::All } else { SessionACL::Owner };
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = if processors <= ONE_THREAD_UP_TO { 1 } else { processors.min(THREADS_MAX) };
    (config.n_threads, config.clone_fd) = (Some(threads), threads > 1);
    config
}

/// Tells the kernel what it has not asked for.
#[derive(Debug)]
pub(crate) struct Teller(Notifier);

impl Teller {
    pub fn tell(&self, notice: &Notice) -> io::Result<()> {
        match notice {
            Notice::Forget { parent, name } => self.0.inval_entry(INodeNo(parent.0), OsStr::from_bytes(name)),
            Notice::Reread { node } => self.0.inval_inode(INodeNo(node.0), 0, 0),
        }
    }
}
