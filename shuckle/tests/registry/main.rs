//! The registry behind its real port: alone, and with three replicas.

mod repeats;
mod replicas;
mod service;
mod support;
