//! The core over stores in memory: one host, and several with a network between them.

mod host;
mod replicas;
mod space;
