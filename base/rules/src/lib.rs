//! Rules that several services and the client must apply in the same way.
//!
//! - [`hardware`] decides which layouts the drives allow, and how much they can store.
//! - [`clock`] protects a store's time from jumps of its host's clock.
//! - [`doubt`] decides which destructive work waits while the cluster's state is in doubt.
//!
//! This crate is pure: it uses no clock, sockets or storage. All of it is internal.

pub mod clock;
pub mod doubt;
pub mod hardware;
