//! The transport between the parts of a cluster. [`connect`] creates the connections, and an [`Asker`]
//! provides [`ask`](eggs_wire_core::ask::ask) with this machine's clock.
//!
//! A process with the cluster secret or a login encrypts its connections, even within a host ([`Trust`],
//! [`Identity`]). In a closed cluster every request presents a pass ([`Channel`]). Only calls that stay [in
//! the process](in_process) are not encrypted.
//!
//! Invariants, each with a test that checks it:
//!
//! - **WI-3** In a closed cluster, no request is read before its caller is known. Requests of unknown callers
//!   are limited in number, size and time, and their connections are closed when new connections need the
//!   slots (`unauthenticated_clients_are_limited_and_evicted`).
//! - **WI-4** A client that sends many requests and does not read the replies is disconnected before the
//!   replies fill the memory (`client_that_never_reads_responses_is_disconnected`).
//! - **WI-8** Every operation has one line in the tables of `eggs_proto` that define who may request it.
//!   Servers and clients read the same tables (`each_role_may_call_only_its_permitted_operations`).
//! - **WI-9** An operation is authorized before it is logged, or by grants that are logged with it. No
//!   replica consults a pass or its list of users
//!   (`closed_cluster_requires_role_and_open_cluster_requires_secret`).
//! - **WI-10** No credential expires because of a wrong clock or an unreachable registry
//!   (`certificate_is_accepted_regardless_of_the_clock`, `clients_keep_working_while_registry_is_offline`).
//! - **WI-11** A closed cluster sends no secret or pass unencrypted, and no message reopens it
//!   (`closed_cluster_admits_only_invited_hosts_over_tls`, `copied_secret_records_that_the_cluster_is_closed`).
//! - **WI-12** A cluster that has not been closed answers 0.1.0 programs as 0.1.0 did
//!   (`remote_plain_text_is_allowed_until_cluster_is_closed`, `hosts_are_upgraded_one_by_one_under_load`).
//! - **WI-13** A caller that presents a pass has the role in that pass, or no role if the pass is invalid,
//!   even if the caller is the local user who runs the cluster
//!   (`invalid_access_token_never_makes_its_sender_the_local_user`).
//! - **WI-14** No secret, pass, login or invitation is sent before the other end has proved that it belongs
//!   to the cluster, even within a host. The only exception is that the secret may be sent to a port that
//!   behaves like 0.1.0. A process does that only while it does not know that its cluster is closed or
//!   upgraded. It records those facts next to the secret, and a store also records them in `FORMAT`. If the
//!   port is at any address of the process's own host, it must also belong to the process's own user, root,
//!   or the owner of the secret file (`impostor_on_a_service_port_receives_no_credentials`,
//!   `plain_text_ends_when_the_cluster_is_closed_or_upgraded`,
//!   `process_knows_at_startup_that_cluster_was_upgraded`,
//!   `secret_is_not_sent_to_a_port_of_another_user_with_0_1_0`).
//! - **WI-15** A request that a replica forwards reaches the leader with its caller's role, never with the
//!   daemon's role, even if the leader runs an earlier version
//!   (`forwarded_request_keeps_the_callers_role`).
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod asker;
mod buffered;
pub mod bulk;
mod calls;
mod channel;
mod clocks;
mod connection;
mod identity;
pub mod in_process;
pub mod memory;
mod patience;
mod port_owner;
mod traffic;
mod trust;
mod web_certificate;

pub use asker::{Asker, entropy, has_other_secret, reason};
pub use buffered::Buffered;
pub use calls::Calls;
pub use channel::Channel;
pub use clocks::{boot_time, is_clock_synchronized};
pub use connection::{AddressError, Purpose, connect, connect_patiently};
pub use identity::{Identity, authority_certificate};
pub use patience::{AdaptiveHedging, RequestLimits, SLOW_HOST_MAX};
pub use traffic::{Traffic, limit_unsent};
pub use trust::{Socket, Trust, is_local, open, open_within};
pub use web_certificate::BrowserCertificate;

// The name that this module had in 0.3.0.
#[doc(hidden)]
pub use in_process as inside;
