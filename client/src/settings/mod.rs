//! Directory settings and their common lifecycle (ADR 0058). [`Setting`](eggs_proto::settings::Setting) lists
//! them.
//!
//! A setting belongs to the inode of its directory, so a move or an undelete needs no special handling.
//! `publish` and a move to another access area put a different inode at the path. Both transfer the settings
//! in a [`handover`], which [`request`] runs in this client or delegates to the janitor. Code that removes
//! directories on its own initiative consults [`find`] first.

pub(crate) mod expiry;
pub(crate) mod find;
pub(crate) mod handover;
mod keys;
pub(crate) mod lifetimes;
mod policies;
pub(crate) mod request;
mod rights;
