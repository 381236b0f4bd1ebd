//! `eggsctl cache serve`: one port on which a host serves its cache to peers, and files to HTTP clients (ADR
//! 0051).
//!
//! The port authenticates callers like the port of a cluster that requires logins, with the peers' secret as
//! the cluster secret. It therefore serves the local user who runs it and, over TLS, anyone with the same
//! login. `server` registers the cache and serves the port, `api` has the routes, and `files` has the routes
//! for file contents.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod api;
mod files;
mod server;

pub use server::{Access, Config, serve};
