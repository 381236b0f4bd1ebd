//! Tests of the parts that all daemons share: settings, the port, and the registry client.

mod config;
mod registry;
mod server;
