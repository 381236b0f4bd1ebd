//! Runs many raft groups in one deterministic loop, without reading a clock.
//!
//! [`Replicas`] owns a [`raft::RawNode`] per group. Each [`Replicas::turn`] serves all groups together. It
//! collects every group's `Ready`, applies and answers the previously committed entries of the groups that it
//! leads, writes all logs with **one** write and **one** fsync, and then applies and answers the rest. Group
//! commit is fundamental to the design, not an optimisation. `Replicas` has no threads, clock or sockets: the
//! I/O layer (`eggs-consensus`) and the simulation drive it through the traits in [`storage`].
//!
//! While the fsync runs, [`Replicas::interim_turn`] keeps answering heartbeats, confirming reads and applying
//! entries.
//!
//! The snapshot files and the log are the source of truth. The state store holds only data derived from them.
//!
//! Invariants:
//! - **CO-1** A reply is sent only after its entry is durable on a quorum and applied. A vote or an
//!   acknowledgement is sent only after what it promises is durable locally.
//! - **CO-2** A group's state rows, applied index, members and state hash change atomically: after a crash, a
//!   change is either fully present or absent.
//! - **CO-3** A group's log is truncated only up to a durable snapshot whose rows were verified against the
//!   expected state hash. If the hash differs, the host reopens its store, which rebuilds the rows.
//! - **CO-4** After a start, a group's rows are used only after they have been verified against the stored
//!   state hash. The state is used only if the log continues from it. Otherwise it is rebuilt from the
//!   snapshot and the log.
//! - **CO-5** Idle groups cost nothing: the cost of a turn depends on the groups with work, not on all
//!   groups. Idle stores send each other one heartbeat, not one per group. Every ten seconds, each group's
//!   leader is compared with its preferred leader.
//! - **CO-6** The commands of a group are applied in log order, each exactly once.
//! - **CO-7** A read is answered from the leader's state as of some moment after the read arrived. Either a
//!   quorum has confirmed the leader since the read arrived, or a lease guarantees that no other store can be
//!   the leader yet.
//! - **CO-8** A store that has lost something that it promised (an empty disk, a damaged log) never
//!   participates again under the same id. A replica that was removed keeps its votes.
//! - **CO-9** Members change one at a time, and additions come before removals. No change leaves a group
//!   whose live and caught-up voters are not a quorum.
//! - **CO-10** A group sleeps only while all of its responsive members have the same log, applied to the same
//!   state hash. It wakes when it gets a request or any message other than a late acknowledgement, and when a
//!   store that it depends on becomes unresponsive or restarts. A follower is not woken by a candidate that
//!   has nothing newer than the follower, since that candidate may merely be partitioned from the leader.
//! - **CO-11** A snapshot from another store is used only after every byte of it has been verified and is
//!   durable locally.
//! - **CO-12** A host whose clock is off by more than the limit accepts no proposals that another store could
//!   accept, and does not stand for election. The exception is a group that has had no leader for a long
//!   time: the host may have entries that no other log has, so it stands for election, and transfers
//!   leadership once it is elected.
//! - **CO-13** A store holds its ballast, and adds data, only while its disk has enough free space. Once
//!   enough data has been removed from a full disk, the store regains free space: no threshold causes
//!   unneeded data to be kept, and no step is repeated without effect ([`space`]).
//! - **CO-14** While a host is serving, it deletes and replaces a group's state incrementally: a turn deletes
//!   a bounded number of rows, and stores at most one page of a snapshot. A state that a crash left between
//!   two such steps is never used after a start.
//! - **CO-15** A leader keeps the entries after the cursor of any reader that has sent a request in the last
//!   two minutes, even if a snapshot covers them. These entries are bounded in size, are the first to be
//!   removed when the disk is nearly full, and never trigger a snapshot.
//! - **CO-16** A log read returns only applied entries, which continue from the reader's cursor. If it
//!   reaches the last applied entry, it includes everything that was committed before the read arrived.
//! - **CO-17** A turn applies a bounded number of bytes. Longer runs of entries become jobs, which run on the
//!   state that precedes their entries. A job's result is used only if the replica still has that state. In a
//!   turn with many entries, the short runs also become jobs, and the turn waits for them.
//! - **CO-18** A group serves as soon as its own rows are checked. Until then its replica does not vote, and
//!   does not count as missing.
//! - **CO-19** Leadership is never transferred to a store that lags in applying entries. While all other
//!   voters of a group lag, its bulk writes are throttled.
//! - **CO-20** Turns run during a log write only if that write just appends entries. They write nothing, and
//!   leave out groups with a pending change of term, vote, members or snapshot. An entry is applied only
//!   after it is durable locally, and election timers do not advance during a write.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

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
mod unsynced;
mod wanted;

pub use jobs::{ApplyJob, ApplyPool, FinishedJob};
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
