//! How the parts of a cluster ask each other: [`connect`] makes the connections, and an [`Asker`] lends
//! [`ask`](eggs_wire_core::ask::ask) the clock of this machine.
//!
//! A process with the cluster secret or a login encrypts its connections, also within a host ([`Trust`], [`Identity`]). In a closed
//! cluster every request shows a pass ([`Channel`]). Only calls that stay [in the process](in_process) are not encrypted.
//!
//! Invariants, each with a test that shows it.
//!
//! - **WI-3** In a closed cluster, no request is read before its caller is known. Requests of unknown callers are limited in number,
//!   size and time, and their connections are closed to make room for new ones (`strangers_are_brief_and_give_way`).
//! - **WI-4** A client that sends many requests and does not read the answers loses its connection before they fill
//!   the memory (`a_client_that_asks_much_and_reads_nothing_ends`).
//! - **WI-8** Every operation has one line in the tables of `eggs_proto`, which say who may ask for it. Servers and clients read the same
//!   tables (`each_role_may_do_what_the_table_says`).
//! - **WI-9** Whether a caller may do something is decided before it is logged, or by grants that are logged with it. No replica
//!   looks at a pass or at the users that it knows
//!   (`a_closed_cluster_asks_for_a_role_and_an_open_one_for_the_secret`).
//! - **WI-10** No credential expires because of a wrong clock or an absent registry (`no_clock_makes_a_certificate_invalid`,
//!   `programs_go_on_while_the_registry_is_away`).
//! - **WI-11** A closed cluster sends no secret or pass unencrypted, and no message reopens it
//!   (`only_invited_hosts_get_in_and_only_encrypted`, `a_copy_of_the_secret_says_that_the_cluster_is_closed`).
//! - **WI-12** A cluster that was not closed answers the programs of 0.1.0 as 0.1.0 did
//!   (`other_hosts_may_speak_plain_text_until_the_cluster_is_closed`, `hosts_are_upgraded_one_by_one_under_load`).
//! - **WI-13** A caller that shows a pass has the role in it, or no role if the pass is invalid, even if it is the local user who
//!   runs the cluster (`an_invalid_pass_never_makes_its_sender_the_local_user`).
//! - **WI-14** No secret, pass, login or invitation is sent before the other end has proved that it belongs to the cluster, also within a
//!   host. The one exception is the secret to a port that answers as 0.1.0 does. A process sends it there only while it does not know its
//!   cluster to be closed or upgraded, which it remembers beside the secret, and a store also in `FORMAT`. At any address of its own host,
//!   the port must also belong to its own user, root, or the owner of the secret's file
//!   (`a_program_on_the_port_of_a_service_learns_nothing`, `plain_text_ends_when_the_cluster_is_closed_or_upgraded`,
//!   `a_process_knows_from_its_start_that_the_cluster_was_upgraded`, `another_users_port_gets_no_secret_with_0_1_0`).
//! - **WI-15** A request that a replica passes on has the role of its caller at the leader, never that of the daemon, also if the leader
//!   is of an earlier version (`a_request_that_is_passed_on_has_the_role_of_its_caller`).
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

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
pub use patience::{Patience, RequestLimits, SLOW_HOST_MAX};
pub use traffic::{Traffic, limit_unsent};
pub use trust::{Socket, Trust, is_local, open, open_within};
pub use web_certificate::BrowserCertificate;

// The name of 0.3.0.
#[doc(hidden)]
pub use in_process as inside;
