//! What the clients of a network filesystem see late, and why. The shell, `chaos/`, has the files and talks
//! with the kernel.
//!
//! The *backing* is a plain folder. It has the truth, and every change goes there at once. This core
//! remembers what each change replaced, and shows that to the other clients for a while. It is pure: each
//! method of [`World`] takes a request, what the backing has and the time, and returns the answer.
//! [`World::reasons`] then says why the answer is not that of a disk.
//!
//! Reading order: `knobs` and `faults` (what can be asked for), `file` (what is seen), `past` (what changes
//! replaced, and who has seen them), `world` (the rules), `dice` (chance), `locks`, then `trace`, `schedule`
//! (replay) and `shrink`.
//!
//! Invariants, cited in tests:
//!
//! - **CH-1** The backing is what the successful changes make it, but for failures injected after the effect.
//! - **CH-2** A client sees its own changes at once. What it sees of others was true once, and is current
//!   after the delay and the TTL.
//! - **CH-3** Every answer that differs from the backing has a reason in the trace.
//! - **CH-4** Former bytes take at most 256 MiB. Beyond that, the oldest changes become visible early, and
//!   the trace says so.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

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
