//! Many raft groups in one deterministic loop without a clock.
//!
//! [`Replicas`] owns a [`raft::RawNode`] per group. Each [`Replicas::turn`] serves all groups together: it collects
//! every group's `Ready`, applies and answers what was committed before in the groups it leads, writes all
//! logs with **one** write and **one** fsync, and then applies and answers the rest. Group commit is the
//! design, not an optimisation. `Replicas` has no threads, clock or sockets: the shell (`eggs-consensus`) and
//! the simulation drive it over the traits of [`storage`].
//!
//! The snapshot files and the log are the truth; the state store holds only what follows from them.
//!
//! Invariants:
//! - **CO-1** An answer leaves only after its entry is durable on a quorum and applied. A vote or an
//!   acknowledgement leaves only after what it promises is durable here.
//! - **CO-2** State rows, applied index, members and state hash of a group change together: after a crash, a
//!   change is there as a whole or not at all.
//! - **CO-3** A group's log is truncated only up to a durable snapshot whose rows were found to have the
//!   expected state hash. Rows with another hash make the host open its store again, which rebuilds them.
//! - **CO-4** After a start, a group's rows are used only after they were found to have the stored state
//!   hash. State is used only if the log continues it; otherwise it is rebuilt from
//!   snapshot and log.
//! - **CO-5** Idle groups cost nothing: the cost of a turn depends on the groups with work, not on all
//!   groups. Idle stores send each other one heartbeat, not one for each group. Every ten seconds, the leader
//!   of each group is compared with the preferred one.
//! - **CO-6** The commands of a group are applied in log order, each exactly once.
//! - **CO-7** A read is answered from the leader's state, as of a moment after the read came in: since then a
//!   quorum has confirmed the leader, or a lease guarantees that no other store can lead yet.
//! - **CO-8** A store that has lost something it promised (an empty disk, a damaged log) never takes part
//!   again under the same id. A replica that was removed keeps its votes.
//! - **CO-9** Members change one at a time, and additions come before removals. No change leaves a group
//!   whose live and caught-up voters are not a quorum.
//! - **CO-10** A group sleeps only while every member that is not silent has the same log, applied to the
//!   same state hash. It wakes when it gets a request, or a message other than a late acknowledgement, and
//!   when a store it depends on falls silent or restarts. A follower is not woken by a candidate that knows
//!   nothing newer than it does, since that one may only be cut from the leader.
//! - **CO-11** A snapshot from another store is used only after every byte of it was verified and is durable
//!   here.
//! - **CO-12** A host whose clock is off by more than the limit takes no proposals that another store could
//!   take, and does not stand for election. The exception is a group that has long been without a leader: the
//!   host may have entries that no other log has, so it stands, and hands leadership over once it is elected.
//! - **CO-13** A store holds its ballast only while its disk has room, and adds data only then. Once enough was removed from a
//!   full disk, it gets room again: no threshold keeps what is not needed, and no step is repeated in vain ([`space`]).
//! - **CO-14** While a host serves, it deletes and replaces the state of a group in steps: a turn deletes a bounded
//!   number of rows, and stores at most one page of a snapshot. No start uses a state that a crash left between two steps.
//! - **CO-15** A leader keeps the entries after the cursor of a reader that has asked within two minutes, also if a snapshot covers them.
//!   They are bounded, go first when the disk is tight, and cause no snapshot.
//! - **CO-16** A read of a log has only applied entries, which continue the reader's cursor. If it reaches their end, it has all that was
//!   committed before it came in.
//! - **CO-17** A turn applies a bounded number of bytes. Longer runs are jobs, which see the state that their entries follow. A job's result
//!   counts only if the replica still has that state. The short runs of a crowded turn are jobs too, and the turn waits for them.
//! - **CO-18** A group serves as soon as its own rows are checked. Until then its replica does not vote, and does not count as missing.
//! - **CO-19** No group is handed over to a store that lags in applying. While all other voters of a group lag, its bulk writes trickle.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

mod applying;
mod group_log;
pub mod held_logs;
mod jobs;
pub mod log_loss;
pub mod log_reads;
mod membership;
pub mod memory;
mod network;
mod open;
mod peer;
mod peers;
mod queue;
pub mod reads;
mod replica;
mod replicas;
mod restoring;
mod snapshot_reads;
mod snapshots;
pub mod space;
mod starting;
pub mod storage;
mod survivor;
pub mod taking;
mod ticks;
mod transfers;
mod turn;
mod wanted;

pub use jobs::{Crew, FinishedJob, Job};
pub use membership::Membership;
pub use peer::{Now, PeerBatch, PeerMessage};
pub use raft::eraftpb;
pub use replicas::{
    Answer, Grant, GroupError, GroupStatus, Progress, Proposal, ProposalId, ProposeError, ReadTicket,
    Replicas, ReplicasOptions, Role, TICK, Turn,
};
pub use storage::{
    AppliedRow, GroupCommit, GroupId, LogChange, LogState, LogStore, LogWrite, Piece, SnapshotMeta,
    SnapshotStore, StateStore, StorageError,
};
pub use survivor::{Fate, Survivor, go_on_alone};
pub use ticks::Ticks;
pub use turn::BegunTurn;
pub use wanted::Wanted;
