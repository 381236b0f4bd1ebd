//! The registry behind its real port: alone, and with three replicas.

mod replicas;
mod service;
mod support;
