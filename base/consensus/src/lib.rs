//! The shell of a store's replicas: one thread that owns [`Replicas`](eggs_consensus_core::Replicas) on log files
//! (raft-engine), state (sled) and snapshot files, and the streams to the other stores.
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
//! [`spawn`] starts the thread, async code writes and reads through a [`Handle`], and [`Runner::stop`] ends
//! the thread in order. A storage error stops it too, unless it is a full disk (CS-8). Every request then gets [`ConsensusError::Stopped`],
//! and the process should exit: [`Handle::stopped`] tells when. [`peer_streams`] is what a port serves to the
//! other stores.
//!
//! Imports go one way, and `cargo xtask ci` checks that. Each line uses only itself and those below it:
//!
//! ```text
//! runner, handle, new_store, survivors     what services call
//! event_loop, open                         the thread
//! transport, shared, inbox, message, views what reaches the thread
//! log_files, sled_state, snapshot_files    the three stores, which do not know each other
//! ```
//!
//! Invariants:
//! - **CS-1** A log that has lost or damaged what was acknowledged is not opened
//!   ([`ConsensusError::Damaged`]), because such a replica may have forgotten its votes. A last record that
//!   was cut by a crash is not damage.
//! - **CS-2** Nothing of a stream between stores is used before its greeting was checked: version, cluster,
//!   secret, that it is meant for this store, and that its sender has not just spoken from another address
//!   (the sender may be a copy of a data directory).
//! - **CS-3** A read is answered by a run that saw only groups that were confirmed after the read was
//!   requested.
//! - **CS-4** What peers and clients send is bounded where it waits. What does not fit is refused (`Busy`),
//!   dropped (messages to peers), or not read from its stream (messages from peers).
//! - **CS-5** A store whose groups have no other members sleeps until it gets a request, once its state is
//!   written. In other stores, a thread that was stalled skips the ticks it missed.
//!   For a while after an election or a late heartbeat, it also skips those at which the runtime that carries its messages is behind.
//! - **CS-6** Log and snapshots are read from the kernel's cache only if everything that was written can still
//!   be read back: same boot, same mount, and no write, sync or read that failed since.
//! - **CS-7** Files are put aside only if they are damaged or, in the case of the state, cannot be read. They
//!   stay if the system only refused something (no space, no rights, too many open files).
//! - **CS-8** A store that meets a full disk, at a start or while it runs, gives up its ballast and opens again. If that leaves no
//!   room for its log, it also removes its state and rebuilds it. It ends only if that does not help.
//! - **CS-9** A state is removed to make room only after every byte of the log and of the snapshots was verified.
//! - **CS-10** A view of a group keeps its rows, whatever is applied or written after it was taken.
//! - **CS-11** Bulk writes are proposed only while few others are on their way, and their group's changes fit into memory.
//! - **CS-12** While the crew reads, prepares or applies, the consensus thread does nothing else. Only one thread of the crew has the
//!   writes of a group, in their order, and no read runs between the preparing of a write and its proposal.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

mod any_machine;
mod cause;
mod clock;
mod crew;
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
pub use views::{Kept, Views};
pub use workers::set_memory;
