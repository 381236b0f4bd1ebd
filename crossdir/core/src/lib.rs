//! Cross-directory transactions as deterministic state machines.
//!
//! There are two cores. The [`CrossdirMachine`] is replicated. It records which transactions were begun, for
//! which callers, and how they ended. The [`Driver`] is kept in memory and does the work: it queues
//! transactions for their locks, sends their steps to the shards, retries steps with an unknown outcome,
//! replies to the callers, and has the machine record the end. The driver can be dropped at any time and
//! rebuilt from the machine's rows.
//!
//! The lifecycle of a transaction is: `Begin` is logged → its steps run on the shards → the caller is
//! answered → `Finish` is logged (in batches) → the shards forget it (in batches) → `Retire` is logged (in
//! batches).
//!
//! The shell handles a call as follows:
//! 1. The shell calls [`Driver::admit`] and [`Room::check`], then logs the command that [`prepare`] returns,
//!    with the call's session.
//! 2. The machine replies with the transaction's ID
//!    ([`TransactionAccepted`](eggs_proto::pb::TransactionAccepted)).
//! 3. The shell registers the caller in [`Callers`]. If the driver does not know the transaction, the
//!    transaction has already ended, and [`answer`] looks up the recorded result.
//! 4. If [`WAIT_MAX`] expires first, the shell replies `InProgress`. A retry of the call finds the same
//!    transaction.
//!
//! Suggested reading order: [`machine`], `transaction/` (one file for each kind, with its steps and undo
//! described at the top), [`locks`], `moves`, [`driver`], `callers`.
//!
//! # Invariants
//!
//! - **XD-1** A shard gives the same reply to every retry of a step. It stores the outcome, even a refusal,
//!   under the transaction and the kind of step. A transaction that is run again therefore ends the same way.
//! - **XD-2** A call (session, sequence) becomes at most one transaction, and every retry of the call gets
//!   the same reply, until the session begins a newer call or is unused for `SESSION_TTL`.
//! - **XD-3** The shards are told to forget a transaction only once its reply is durable (`Finish` is
//!   applied).
//! - **XD-4** A transaction is retired only once it is finished and every shard that may remember it has
//!   acknowledged forgetting it.
//! - **XD-5** A new driver resumes the unfinished transactions before it runs newer ones. Directory moves
//!   that were already cleared go first, because the others may wait for them. The rest follow in the order
//!   they were begun.
//! - **XD-6** Two conflicting transactions never run at the same time.
//! - **XD-7** When two transactions conflict, the one begun first runs first. Every transaction runs once
//!   those begun before it are done.
//! - **XD-8** Some decisions depend on more than what the shards remember of the transaction. Currently the
//!   only one is that a move or exchange of directories creates no loop. Such a decision is recorded before
//!   the transaction acts on it, stays true until the transaction ends regardless of other transactions, and
//!   is not made again after a crash. Only decisions of the newest driver are recorded.
//! - **XD-9** A caller is answered once, when the outcome is certain and the caller cannot observe any
//!   difference from a fully completed transaction (XD-12). An uncertain outcome is never reported. The step
//!   is retried instead.
//! - **XD-10** A step of a transaction never runs after the shard has forgotten the transaction.
//!   `ForgetTransactions` carries a floor, which is the oldest unfinished transaction, and shards refuse
//!   steps below it. Transactions above the floor are forgotten only when they have been finished for longer
//!   than a message can be delayed.
//! - **XD-11** After a transaction, the namespace is as if it had run atomically or not at all, regardless of
//!   any crashes along the way.
//! - **XD-12** At every moment a moved inode has exactly one name. The old name dies at the time the new one
//!   appears, and a reader that finds the old name locked asks the coordinator for the outcome of the move.
//!   The same holds for two inodes that are exchanged, and each of the two names always points to one of
//!   them. A reader of the dead map waits until the old name has been added to it.
//! - **XD-13** A shard may remove a directory that a transaction has locked, because the shard does not know
//!   the coordinator's locks. However, the directory cannot reappear before the transaction ends: only an
//!   undelete restores it, and an undelete needs an exclusive lock on the directory. So if the directory
//!   exists when a transaction changes it, it has existed since the transaction began.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod admit;
pub mod areas;
mod callers;
pub mod driver;
pub mod locks;
pub mod machine;
mod moves;
pub mod object_lock;
mod prepare;
pub mod purges;
pub mod quota;
mod room;
mod schema;
pub mod settings;
mod transaction;

pub use admit::{Admitted, admit, operation};
pub use callers::{Awaited, Callers, WAIT_MAX, Wait};
pub use driver::{Driver, Input, MoveState, Output, Received};
pub use machine::{
    Answer, CrossdirMachine, Effect, Pending, answer, finished_not_retired, reply_of, unfinished,
};
pub use prepare::{place, prepare};
pub use room::Room;
