//! `eggsctl cache serve`: one port on which a host serves its cache to peers, and files to HTTP clients (ADR
//! 0051).
//!
//! The port behaves like a closed cluster's port, with the peers' secret as the cluster secret. It therefore
//! serves the local user who runs it and, over TLS, anyone with the same login. `server` registers and
//! serves, `api` has the routes, and `files` has the routes for file contents.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod api;
mod files;
mod server;

pub use server::{Access, Config, serve};
