//! What is set on a directory, and its one life (ADR 0058). [`Setting`](eggs_proto::settings::Setting) is the list.
//!
//! A setting belongs to the inode of its directory, so a move or an undelete needs nothing from here. `publish` and a move to another
//! area put another inode in that place. Both make a [`handover`], which [`request`] runs here or leaves to the janitor. Code that removes
//! directories of its own accord asks [`find`] first.

pub(crate) mod expiry;
pub(crate) mod find;
pub(crate) mod handover;
mod keys;
pub(crate) mod lifetimes;
mod policies;
pub(crate) mod request;
mod rights;
