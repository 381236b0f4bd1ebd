//! Stores on real files: one alone, and three over real connections.

mod log_reads;
mod log_space;
mod replicas;
mod thread;
