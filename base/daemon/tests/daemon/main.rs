//! What all daemons have: settings, a port, and their place in the registry.

mod config;
mod registry;
mod server;
