//! EggsFS as a mounted filesystem: a directory of a cluster, through FUSE.
//!
//! [`serve`] mounts the filesystem and answers the kernel. [`eggs_mount_core`] makes the decisions. This
//! crate talks to the cluster through the client library, and to the kernel through the `fuser` crate.
//!
//! The modules, in reading order:
//!
//! - `process`: a mount process from start to exit, how others find it, and how one process replaces another.
//! - `kernel`: FUSE requests in, replies out.
//! - `dispatch`: routes each request to the part that answers it, and enforces its deadline.
//! - `backend`: calls to the cluster, and the errors that programs get for them.
//! - `read`: files that are open for reading, and their read-ahead.
//! - `kept`: an in-memory cache of small files that were just written or prefetched.
//! - `write`: files that are open for writing, from staging to publication.
//! - `follow`: moves open files to versions that other hosts have published.
//! - `locks`: flock(2) and fcntl(2) across hosts.
//!
//! Metrics go to the recorder of the `metrics` crate, if the program has installed one
//! (docs/reference/metrics.md). Each request has a `fuse` span at debug level, and each written file has a
//! `file` span.
//!
//! Invariants, cited where they are maintained:
//!
//! - **MT-7** Threads that read kernel requests never wait for the cluster, a disk, a lock that is held while
//!   waiting for either, or memory. They stop permanently when the process hands its mount over to the next
//!   one.
//! - **MT-8** The kernel is notified from threads that hold no locks. Only lock calls wait for name notices,
//!   and these calls hold no directory lock.
//! - **MT-9** Every request is answered once, before its deadline. A request that is dropped is answered with
//!   EIO, and logged. A call that waits for the holder of a lock has no deadline.
//! - **MT-11** A mount process never touches a path in an EggsFS mount. For the programs that call it, it
//!   reads only `status`, `statm` and `fdinfo` in `/proc`, `stat` if they are exiting, and `syscall` if they
//!   are waiting for a lookup. Except for a first read of `statm`, this is done on threads that no reply
//!   waits for longer than a second. The one exception is `Gate::wake_readers`, just before the exit.
//! - **MT-12** Read-ahead, written bytes and publications each have a budget for all files together. When the
//!   budget is used up, a read fetches only what it needs, a write that does not fit in the staging directory
//!   is refused, and a publication waits for others.
//! - **MT-18** Requests are read only from clones of the device, and no thread that waits in the kernel for a
//!   request keeps a clone open. The death of a process therefore ends every request that it has read.
//! - **MT-21** Written bytes that cannot be published can be undeleted, whatever their size and whatever has
//!   happened to their directory, if the cluster has free space and the mount may write to a directory on
//!   their path. This excludes files that this mount has unlinked.
//! - **MT-22** Every version that an open file needs is marked as in use for as long as it is needed, so that
//!   no purge removes it.
//! - **MT-23** A user who has lost the right to read a file or a directory cannot read its history either
//!   (`backend::revoked`).
//! - **MT-24** In an exported mount, a file handle either opens the newest version of its own file below the
//!   root, or is stale (`dispatch::exported`).
//! - **MT-26** In an exported mount, a file that was open in an earlier mount process keeps working, unless it
//!   has lost a change or a lock with that process. Lock calls on it fail until it is opened again
//!   (`resumable`).
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod backend;
mod dispatch;
mod eager;
mod follow;
mod handle_locations;
mod kept;
mod kernel;
mod locks;
mod options;
mod process;
mod read;
mod resumable;
mod write;

#[doc(hidden)]
pub use eggs_mount_point::RotatingLog;
pub use eggs_mount_point::{Mounted, Unfit, full, is_dead, split_source, this_host, unmount, users};
pub use options::{MoreOptions, Options, ReadTime, Stage};
pub use process::guard::guard;
pub use process::health::Health;
pub use process::held::HeldConnection;
pub use process::manager::{ServiceManager, receive, send};
pub use process::mountpoint::{outside_mounts, prepare};
pub use process::pending::PendingMount;
pub use process::record::{LoginRejection, Progress, Running};
pub use process::remount::remount;
pub use process::supervisor::{LOST, keep_mounted, keep_running, stay_alive, supervise, terminate};
pub use process::umount::{UmountError, umount};
pub use process::user::{default_cache, default_log, only_owner};
pub use process::{ServeError, serve, serve_at};
