//! The registry daemon, which tracks which stores replicate and lead each group, which disks exist, and their
//! health. It also serves the dashboard.
//!
//! `eggs-shuckle-core` makes all decisions. In this crate, [`service`] opens, runs and stops the registry,
//! `joining` decides whether to create a cluster or join one, [`registry`] handles requests, [`state`]
//! derives metrics from the cluster map, and [`web`] serves that map as JSON. The page and the rest of the
//! API are in `eggs-dashboard`. `last_known` reads the data of a registry that is not running.
//!
//! Invariants:
//!
//! - **SU-1** The cluster's id is chosen once. It is written to the data directory before the log, and a
//!   directory whose log has a different id is refused.
//! - **SU-2** Text from daemons reaches the dashboard only as text. The page never interprets it as markup,
//!   and its content security policy allows only its own scripts.
//! - **SU-3** Replies to callers without the secret contain no keys and no secret. The exceptions are a host
//!   that joins with an invitation number (RG-26), and the secret of an access key for its admin or a
//!   gateway. Both require a local or an encrypted connection.
//! - **SU-4** Only one of several shuckles creates the cluster: the first in the list, and only if all others
//!   reply that they have no cluster. A peer that does not reply may have a cluster.
//! - **SU-5** A map comes from a leader that its replicas have confirmed since the request, and includes
//!   everything reported to that leader since its election. Only the reply that a map is unchanged needs no
//!   confirmation.
//! - **SU-6** A shuckle's port knows that the cluster is closed before it serves any request.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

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
