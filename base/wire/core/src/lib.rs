//! The logic for sending a request to a replicated group: which replica to try, how long to wait, and what to
//! do when it does not reply.
//!
//! This crate is pure: it has no sockets, clock or randomness. [`ask`](ask::ask) is its only async function.
//! It needs no runtime, because a [`Link`](ask::Link) provides the clock and the caller provides a future for
//! each attempt. The same function therefore runs over the network (`base/wire/`) and in the simulation.
//!
//! Invariants, cited in asserts, checkers and tests:
//!
//! - **CL-10** Every retry of a write carries the same session and sequence. A new sequence is used only
//!   after the previous write has been answered.
//! - **CL-11** Within one round of a search, no replica is asked twice, unless it replied that it is busy or
//!   is now asked to forward the request. If replicas are asked one by one, a replica that others name as the
//!   leader is asked again, at most [`search::NAMED_AGAIN_MAX`] times per round. Leader hints add at most
//!   [`search::STRANGERS_MAX`] addresses that are not in the map. There is a pause between rounds.
//! - **CL-12** While a host that was asked is unresponsive, the other replicas are asked. An offline host
//!   therefore delays a request, but does not make it miss its deadline.
//! - **CL-17** If a replica names the leader, the leader is asked next. The exceptions are a leader that was
//!   already asked, that was unreachable, or that is not in the map.
//! - **CL-18** A client that can reach one follower of a leader gets the leader's replies, because the
//!   follower forwards the requests, by at most one hop. The client asks for forwarding only after an attempt
//!   has failed, and only until a probe reaches that address again. In the meantime, no request waits for
//!   that address before the other replicas have been asked.
//! - **CL-35** A leader that reports overload is asked again, and no other replica is tried. Unless the
//!   request has a hard deadline, its time limit restarts with each such reply. Overload therefore slows a
//!   writer down but does not make it fail.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

pub mod ask;
pub mod lanes;
pub mod leaders;
pub mod relay;
pub mod replies;
pub mod retry;
pub mod search;
