//! EggsFS as a mounted filesystem: a directory of a cluster, through FUSE.
//!
//! [`serve`] mounts and answers the kernel. [`eggs_mount_core`] decides; this crate asks the cluster through
//! the client library, and talks with the kernel through the crate `fuser`.
//!
//! The modules, in reading order:
//!
//! - `process`: a mount process from start to exit, how others find it, and how one process replaces another.
//! - `kernel`: FUSE requests in, replies out.
//! - `dispatch`: takes each request to the part that answers it, and enforces its deadline.
//! - `backend`: calls to the cluster, and the errors that programs get for them.
//! - `read`: files that are open for reading, and their read-ahead.
//! - `kept`: small files that were just written or are fetched ahead, in memory.
//! - `write`: files that are open for writing, from staging to publication.
//! - `follow`: open files move on to the versions of other hosts.
//! - `locks`: flock(2) and fcntl(2) across hosts.
//!
//! Metrics go to the recorder of the crate `metrics`, if the program has installed one
//! (docs/reference/metrics.md). Each request has a `fuse` span at the level debug, and each written file a
//! `file` span.
//!
//! Invariants, cited where they are kept:
//!
//! - **MT-7** Threads that read requests of the kernel never wait: not for the cluster, a disk, a lock that
//!   is held over either, or memory. They stop for good when the process leaves its mount to the next one.
//! - **MT-8** The kernel is notified from threads that hold nothing. Only calls for locks wait for notices
//!   about names, and these calls hold no directory.
//! - **MT-9** Every request is answered once, before its deadline. One that is dropped is answered EIO, and
//!   logged. A call that waits for the holder of a lock has no deadline.
//! - **MT-11** A mount process never touches a path in a mount of ours. Of the programs that call it, it
//!   reads only `status`, `statm` and `fdinfo` in /proc, `stat` if they are exiting, and `syscall` if they
//!   wait for a look-up. Except for a first look at `statm`, this is done on threads that no answer waits for
//!   longer than a second. The one exception is `Gate::wake_readers`, just before the exit.
//! - **MT-12** Read-ahead, written bytes and publications have a budget each, for all files together. When
//!   the budget is used up, a read fetches only what it needs, a write that does not fit the staging
//!   directory is refused, and a publication waits for others.
//! - **MT-18** Requests are read only from clones of the device, and no thread that waits in the kernel for a
//!   request keeps a clone open. So the death of a process ends every request that it has read.
//! - **MT-21** Written bytes that cannot be published can be undeleted, whatever their size and whatever has
//!   happened to their directory, if the cluster has room and the mount may write to a directory on their
//!   path. That excludes a file which this mount has unlinked.
//! - **MT-22** Every version that an open file needs is marked as in use until that need ends, so no purge
//!   takes it.
//! - **MT-23** A user who has lost the right to read a file or a directory cannot read its past either
//!   (`backend::revoked`).
//! - **MT-24** In an exported mount, a file handle opens the newest version of its own file below the root,
//!   or is stale (`dispatch::exported`).
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

mod backend;
mod dispatch;
mod eager;
mod follow;
mod kept;
mod kernel;
mod locks;
mod options;
mod process;
mod read;
mod sightings;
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
