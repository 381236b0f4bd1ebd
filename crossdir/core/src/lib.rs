//! Cross-directory transactions as deterministic state machines.
//!
//! There are two cores. The [`CrossdirMachine`] is replicated. It remembers which transactions were begun,
//! for which callers, and how they ended. The [`Driver`] is kept in memory and acts: it queues transactions
//! for their locks, sends their steps to the shards, repeats steps with an unknown outcome, answers the
//! callers, and has the machine record the end. It can be thrown away at any time and made again from the
//! machine's rows.
//!
//! A transaction's life: `Begin` is logged → its steps run on the shards → the caller is answered → `Finish`
//! is logged (in batches) → the shards forget it (in batches) → `Retire` is logged (in batches).
//!
//! What the shell does for a call:
//! 1. It asks [`Driver::admit`] and [`Room::check`], then logs the command that [`prepare`] returns, with the
//!    call's session.
//! 2. The machine replies with the transaction's id
//!    ([`TransactionAccepted`](eggs_proto::pb::TransactionAccepted)).
//! 3. It lets the caller wait in [`Callers`]. If the driver does not know the transaction, it is over, and
//!    [`answer`] finds what was recorded.
//! 4. If [`WAIT_MAX`] runs out first, it replies `InProgress`. The same call finds the same transaction
//!    again.
//!
//! Reading order: [`machine`], `transaction/` (one file for each kind, steps and undo at the top), [`locks`],
//! `moves`, [`driver`], `callers`.
//!
//! # Invariants
//!
//! - **XD-1** A shard gives every repetition of a step the answer it gave first. It keeps the outcome, also a
//!   refusal, under the transaction and the kind of step. So a transaction that is run again has the same
//!   end.
//! - **XD-2** A call (session, sequence) becomes at most one transaction, and every repetition of the call
//!   gets the same answer, until the session begins a newer call or is unused for `SESSION_TTL`.
//! - **XD-3** The shards are told to forget a transaction only once its answer is durable (`Finish` is
//!   applied).
//! - **XD-4** A transaction is retired only once it is finished and every shard that may remember it has
//!   acknowledged forgetting it.
//! - **XD-5** A new driver continues the unfinished transactions before it runs newer ones: first the moves
//!   of directories that were already cleared, because the others may wait for them, then the rest in the
//!   order they were begun.
//! - **XD-6** Two transactions that conflict never run at the same time.
//! - **XD-7** Of two transactions that conflict, the one begun first runs first. Every transaction runs once
//!   those begun before it are done.
//! - **XD-8** Some decisions depend on more than what the shards remember of the transaction: today, that a
//!   move or an exchange of directories makes no loop. Such a decision is recorded before the transaction
//!   acts on it, stays true until the transaction is over, whatever others do, and is not made again after a
//!   crash. Only decisions of the newest driver are recorded.
//! - **XD-9** A caller is answered once: when the outcome is certain and the caller can see no difference
//!   from a transaction that is completely done (XD-12). An uncertain outcome is never answered; the step is
//!   repeated.
//! - **XD-10** A step of a transaction never runs after the shard forgot the transaction.
//!   `ForgetTransactions` carries a floor, the oldest unfinished transaction, and shards refuse steps below
//!   it. Transactions above the floor are forgotten only when they have been finished for longer than a
//!   message can be delayed.
//! - **XD-11** After a transaction, whatever crashed on the way, the namespace is as if it had run in one
//!   step, or not at all.
//! - **XD-12** At every moment a moved inode has exactly one name. The old name dies at the time the new one
//!   appears, and a reader that finds the old name locked asks the coordinator what became of the move. The
//!   same holds for two inodes that are exchanged, and each of the two names always leads to one of them. A
//!   reader of the dead map waits until the old name has arrived there.
//! - **XD-13** A shard may remove a directory that a transaction holds, as it does not know the coordinator's
//!   locks. But the directory does not come back before the transaction is over: only an undelete brings it
//!   back, and that needs the directory for itself. So if the directory exists when a transaction changes it,
//!   it has existed since the transaction began.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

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
