//! The state and decision logic of a mount. The I/O shell, `gateways/mount/`, talks to the cluster and the
//! kernel.
//!
//! This crate is pure: it has no clock, threads or I/O, and time is an argument. [`Names`] is stepped with
//! the kernel's requests and the cluster's replies, and says what to do next. Each file that is open for
//! writing has its own core, [`file::FileCore`].
//!
//! Reading order: [`attributes`], [`request`] (inputs and outputs), [`numbers`] (how the kernel and programs
//! identify a file), [`names`], [`ahead`] (read-ahead), [`file`] (files that are open for writing),
//! [`policies`] (how those files are stored), [`locks`], [`kept`] (an LRU cache).
//!
//! Invariants, cited in tests:
//!
//! - **MT-1** Data that a program wrote is published however the program ends, but a killed writer does not
//!   destroy older contents that it was replacing ([`file::handles`]), unless its output has kept growing
//!   ([`file::pace`]).
//! - **MT-2** fsync returns only after the cluster has published everything written before the call.
//! - **MT-4** A file has at most one publication in flight.
//! - **MT-5** A publication changes only the ranges that were written, and the size if it was set.
//! - **MT-6** A file that was unlinked, or whose name now points to another file, is never published under
//!   that name again.
//! - **MT-10** The kernel's cached pages of a node come from a single version, plus what programs on this
//!   host have written on top of it.
//! - **MT-13** A node is forgotten only when the kernel has released all its lookups, no handle is open, and
//!   none of its changes wait to be published.
//! - **MT-14** The holder of a lock reads everything that was previously written under that lock: to the file
//!   and its family, and to every file that was closed or synced by then and is opened afterwards.
//! - **MT-17** A file that is open only for reading changes only by growing, or when a lock is taken. Once
//!   programs on the same host open it for writing, readers see what those programs see.
//! - **MT-19** A number or handle that an earlier mount process gave the kernel resolves to the same
//!   directory, or to an error.
//! - **MT-20** A name is reported missing, or a directory's current contents are listed, only if the
//!   directory was at its path, or not in any tree that is being removed, less than `PUBLISH_PAUSE` before
//!   the reply or after it.
//! - **MT-25** A listing that resumes at an offset continues after the name for which that offset was
//!   returned, or fails. In an exported mount, this also holds for another handle and another mount process.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

pub mod attributes;
mod errno;
pub mod file;
pub mod kept;
pub mod locks;
pub mod names;
pub mod numbers;
pub mod policies;
pub mod request;

#[doc(hidden)]
pub use attributes::Found;
pub use attributes::{Attributes, InodeInfo, View};
pub use eggs_client_core::ahead;
pub use errno::Errno;
pub use names::{Names, Settings};
pub use numbers::NodeId;
pub use request::{
    Answer, Call, Event, FileRequest, HandleId, Notice, Output, Question, Reply, Request, RequestId,
};
