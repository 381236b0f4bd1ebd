//! Models which changes the clients of a network filesystem see late, and why. The shell, `chaos/`, accesses
//! the files and talks to the kernel.
//!
//! The *backing* is a plain directory. It is the source of truth, and every change is written to it
//! immediately. This core remembers what each change replaced, and shows the old data to the other clients
//! for a while. The core is pure: each method of [`World`] takes a request, the backing's data and the time,
//! and returns the answer. [`World::reasons`] then explains why the answer differs from what a local disk
//! would return.
//!
//! Reading order: `knobs` and `faults` (configuration), `file` (what clients see), `past` (what changes
//! replaced, and which clients have seen them), `world` (the rules), `dice` (randomness), `locks`, then
//! `trace`, `schedule` (replay) and `shrink`.
//!
//! Invariants, cited in tests:
//!
//! - **CH-1** The backing reflects exactly the successful changes, plus those whose failure was injected
//!   after the effect.
//! - **CH-2** A client sees its own changes immediately. Its view of other clients' changes was true at some
//!   point, and is current after the delay and the TTL.
//! - **CH-3** Every answer that differs from the backing has a reason in the trace.
//! - **CH-4** Overwritten bytes take at most 256 MiB. Beyond that, the oldest changes become visible early,
//!   and the trace says so.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod dice;
mod faults;
mod file;
mod knobs;
mod locks;
mod past;
mod schedule;
mod shrink;
mod trace;
mod world;

pub use faults::{Fault, Glob, Op};
pub use file::{Attributes, ClientId, Entry, FileId, Listing};
pub use knobs::{Knobs, Preset, Settings, parse_chance, parse_time};
pub use locks::Lock;
pub use past::Overwritten;
pub use schedule::Schedule;
pub use shrink::shrink;
pub use trace::{Asked, Cause, Line, Plan, Reason, Record};
pub use world::{Call, FORMER_BYTES_MAX, Injected, NameChange, Reach, World};
