//! How one process asks another: which replica, how long, and what to do when it does not answer.
//!
//! This crate is pure: it has no sockets, clock or randomness. [`ask`](ask::ask) is its one async function. It needs no
//! runtime: a [`Link`](ask::Link) lends it a clock, and each attempt is a future of the caller. So the same function runs over
//! the network (`base/wire/`) and in the simulation.
//!
//! Invariants, cited in asserts, checkers and tests:
//!
//! - **CL-10** Every retry of a write carries the same session and sequence. A new sequence is used only
//!   after the answer to the one before.
//! - **CL-11** In a round of a search, no replica is asked twice unless it answered that it is busy, or is now asked to
//!   pass the request on. If replicas are asked one by one, a replica that others name as the leader is asked again, at most [`search::NAMED_AGAIN_MAX`] times in a
//!   round. Hints lead to at most [`search::STRANGERS_MAX`] addresses that the map does not name. Between rounds
//!   there is a pause.
//! - **CL-12** While a host that was asked is silent, the other replicas are asked. So a host that is away
//!   delays a request, but does not make it miss its deadline.
//! - **CL-17** If a replica names the leader, that one is asked next. The exceptions are a leader that was asked before, that was
//!   unreachable, or that the map does not name.
//! - **CL-18** An asker that reaches one follower of a leader gets the leader's answers: the follower passes the requests on, by one hop
//!   at most. The asker wishes that only after an attempt has failed, and until a probe reaches that address again. Meanwhile no
//!   request waits for the address before the other replicas were asked.
//! - **CL-35** A leader that says that it is overloaded is asked again, and no other replica. Unless the request has a hard deadline, its
//!   time limit begins again with each such answer. So overload slows a writer and does not make it fail.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

pub mod ask;
pub mod lanes;
pub mod leaders;
pub mod relay;
pub mod replies;
pub mod retry;
pub mod search;
