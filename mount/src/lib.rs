//! EggsFS as a mounted filesystem: a directory of a cluster, through FUSE.
//!
//! [`serve`] mounts and answers the kernel. [`eggs_mount_core`] decides; this crate asks the cluster through the client library, and
//! talks with the kernel through the crate `fuser`.
//!
//! Reading order: `serve` (the life of a mount), `kernel` (requests in, replies out), `turn` (what becomes of a request), `cluster`
//! (calls to the cluster), `contents` and `read` (what files say), `writable` (which files are being written), `open_file` (one of them),
//! `staging` and `writing` (where its bytes wait), `closer` (whether a writer is done), `waiting` and `watch` (deadlines), `record` and
//! `heartbeat` (what others hear of the mount), [`life`](prepare) (mountpoints), `site`, `keeper`, `supervise` and `former` (how one
//! process follows another).
//!
//! Invariants, cited where they are kept:
//!
//! - **MT-7** Threads that read requests of the kernel never wait: not for the cluster, a disk, a lock that is held over either, or
//!   memory.
//! - **MT-8** The kernel is notified from a thread that holds nothing, and for which no request waits.
//! - **MT-9** Every request is answered once, before its deadline. One that is dropped is answered EIO, and logged.
//! - **MT-11** A mount process never touches a path in a mount of ours. Of the programs that call it, it reads only `status`, `statm` and
//!   `fdinfo` in /proc, and `stat` if they are exiting. Except for a first look at `statm`, this is done on threads that no answer
//!   waits for longer than a second.
//! - **MT-12** Read-ahead, written bytes and publications have a budget each, for all files together. When the budget is used up, a read
//!   fetches only what it needs, a write that does not fit the staging directory is refused, and a publication waits for others.
//! - **MT-18** Requests are read only from clones of the device, and no thread that waits in the kernel for a request keeps a clone open.
//!   So the death of a process ends every request that it has read.

mod closer;
mod cluster;
mod contents;
mod dead;
mod errors;
mod former;
mod heartbeat;
mod holes;
mod keeper;
mod kernel;
mod life;
mod notices;
mod open_file;
mod options;
mod past;
mod read;
mod record;
mod serve;
mod site;
mod space;
mod staging;
mod supervise;
mod trouble;
mod turn;
mod user;
mod waiting;
mod watch;
mod writable;
mod writing;

pub use eggs_mount_point::{Mounted, Unfit, full, is_dead, unmount, users};
pub use keeper::Keeper;
pub use life::{outside_mounts, prepare};
pub use options::{MoreOptions, Options, ReadTime, Stage};
pub use record::{Progress, Running};
pub use serve::{ServeError, serve, serve_at};
pub use site::Site;
pub use supervise::{LOST, keep_running, stay_alive, supervise, terminate};
pub use user::{is_root_of, only_owner};
