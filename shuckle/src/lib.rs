//! The registry daemon: it knows which stores replicate and lead each group, which disks exist, and their
//! health. It also serves the dashboard.
//!
//! `eggs-shuckle-core` makes all decisions. Here [`service`] opens, runs and stops the registry, `joining`
//! finds out whether it founds a cluster or joins one, [`registry`] answers requests, [`state`] makes metrics
//! from the cluster map, and [`web`] serves that map as JSON. The page and the rest of the API are in
//! `eggs-dashboard`. `last_known` reads the data of a registry that does not run.
//!
//! Invariants:
//!
//! - **SU-1** The cluster's id is chosen once. It is in the data directory before it is in the log, and a
//!   directory whose log has another id is refused.
//! - **SU-2** Text from daemons reaches the dashboard only as text: the page never makes markup of it, and
//!   its content security policy allows only its own scripts.
//! - **SU-3** Answers to callers without the secret contain no keys and no secret. The exceptions are a host
//!   that joins with the number of an invitation (RG-26), and the secret of an access key for its admin or a
//!   gateway. Both need a local or an encrypted connection.
//! - **SU-4** Of several shuckles, one founds the cluster: the first of the list, and only if all others
//!   answer that they have no cluster. One that does not answer may have a cluster.
//! - **SU-5** A map comes from a leader that its replicas have confirmed since the request, and has
//!   everything that was reported to the leader since it was elected. Only the answer that a map is unchanged
//!   needs no confirmation.
//! - **SU-6** The port of a shuckle knows that the cluster is closed before it serves a request.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

pub mod args;
mod changes;
mod credit;
mod dashboard;
mod directories;
mod joining;
mod last_known;
mod notes;
mod purges;
pub mod registry;
mod rights;
pub mod service;
mod share_links;
pub mod state;
mod web;

pub use last_known::last_known_stores;
pub use registry::Registry;
pub use service::{Config, OpenError, SecretSource, Service};
