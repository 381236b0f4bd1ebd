//! `eggsctl cache serve`: one port on which a host serves its cache to peers, and files to programs that
//! speak HTTP (ADR 0051).
//!
//! The port is that of a closed cluster whose secret is the one of the peers. So it answers the local user
//! who runs it, and over TLS those who have the same login. `server` registers and serves, `api` has the
//! routes, and `files` those for contents.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

mod api;
mod files;
mod server;

pub use server::{Access, Config, serve};
