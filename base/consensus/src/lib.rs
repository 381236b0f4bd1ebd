//! The I/O layer around a store's replicas. One thread owns the [`Replicas`](eggs_consensus_core::Replicas),
//! backed by log files (raft-engine), state (sled) and snapshot files. The crate also provides the streams to
//! the other stores.
//!
//! ```text
//! DIR/log/        raft-engine: the logs of all groups
//! DIR/log.written how far the log was written: shows whether its end was lost
//! DIR/state/      sled and pages: what follows from snapshots and logs; rebuilt if it was deleted
//! DIR/written.boot present unless a write failed: after a killed process the kernel's cache can be believed
//! DIR/snapshots/  GROUP.snap: the newest snapshot of each group; *.incoming: what was received of another's
//! DIR/ballast     space that the store owns, and gives up when the disk is full
//! ```
//!
//! [`spawn`] starts the thread, async code writes and reads through a [`Handle`], and [`Runner::stop`] shuts
//! the thread down cleanly. A storage error other than a full disk (CS-8) also stops the thread. Every
//! request then fails with [`ConsensusError::Stopped`], and the process should exit; [`Handle::stopped`]
//! waits for this. [`peer_streams`] creates the handler for the streams that other stores open to this one.
//!
//! The modules are layered, and `cargo xtask ci` checks this. Modules may import only from their own line and
//! the lines below it:
//!
//! ```text
//! runner, handle, new_store, survivors     what services call
//! event_loop, open                         the thread
//! transport, shared, inbox, message, views what reaches the thread
//! log_files, sled_state, snapshot_files    the three stores, which do not know each other
//! ```
//!
//! Invariants:
//! - **CS-1** A log in which acknowledged data is lost or damaged is not opened
//!   ([`ConsensusError::Damaged`]), because such a replica may have forgotten its votes. A last record that
//!   was truncated by a crash does not count as damage.
//! - **CS-2** No data from a stream between stores is used before the stream's greeting (handshake) has been
//!   checked. The check covers the version, the cluster, the secret, that the stream is meant for this store,
//!   and that its sender was not just seen at another address (the sender may be a copy of a data directory).
//! - **CS-3** A read is answered by a run that accessed only groups whose leadership was confirmed after the
//!   read was requested.
//! - **CS-4** Every queue for data from peers and clients is bounded. Data that does not fit is rejected
//!   (`Busy`), dropped (messages to peers), or not read from its stream (messages from peers).
//! - **CS-5** Once its state is written, a store whose groups have no other members sleeps until it gets a
//!   request. In other stores, a thread that was stalled skips the ticks it missed. For a while after an
//!   election or a late heartbeat, it also skips ticks at which the runtime that carries its messages is
//!   lagging.
//! - **CS-6** The log and snapshots are read from the kernel's cache only if everything that was written can
//!   still be read back. This requires the same boot, the same mount, and that no write, sync or read has
//!   failed since.
//! - **CS-7** Files are moved aside only if they are damaged or, in the case of the state, cannot be read.
//!   They stay in place if the operating system merely rejected an operation (no space, no permission, too
//!   many open files).
//! - **CS-8** A store whose disk is full, at startup or while running, releases its ballast (reserved space)
//!   and reopens. If that does not free enough space for its log, it also removes its state and rebuilds it.
//!   It stops only if that does not help either.
//! - **CS-9** A state is removed to free space only after every byte of the log and of the snapshots has been
//!   verified.
//! - **CS-10** The rows in a view of a group never change, regardless of what is applied or written after the
//!   view was taken.
//! - **CS-11** Bulk writes are proposed only while few other bulk writes are in flight, and their group's
//!   changes fit into memory. A retry is not proposed while its earlier attempt is in flight.
//! - **CS-12** While the thread pool reads, prepares or applies, the consensus thread does nothing else. All
//!   writes of a group are handled by one thread of the pool, in order, and no read runs between the
//!   preparation of a write and its proposal.
//! - **CS-13** Only the consensus thread waits for the log's sync. A stand-in thread runs the turns during a
//!   sync that is slow, for at most two seconds, so that a leader with a hung disk is still replaced.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod any_machine;
mod cause;
mod clock;
mod directories;
mod error;
mod event;
mod event_loop;
mod handle;
mod inbox;
mod labels;
mod last_run;
mod log_files;
mod message;
mod new_store;
mod open;
mod panics;
mod peer_codec;
mod reads;
mod runner;
mod shared;
mod sled_state;
mod snapshot_files;
mod space;
mod state_files;
mod survivors;
mod thread_pool;
mod transport;
mod views;
mod workers;

pub use clock::last_running;
pub use eggs_consensus_core::{Fate, GroupId, GroupStatus, Membership, Progress, Role, Survivor};
pub use error::ConsensusError;
pub use event::Event;
pub use handle::Handle;
pub use log_files::is_log_damaged;
pub use message::Applied;
pub use new_store::{AddedRows, NewStore};
pub use open::Options;
pub use runner::{Runner, spawn};
pub use survivors::{Alone, survivors};
pub use transport::{PeerHandler, peer_streams};
pub use views::{KeptView, Views};
pub use workers::set_memory;
