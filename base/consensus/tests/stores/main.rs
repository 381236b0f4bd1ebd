//! Tests of stores on real files: a single store, and three stores with real network connections.

mod log_reads;
mod log_space;
mod replicas;
mod thread;
