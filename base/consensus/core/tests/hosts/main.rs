//! Tests of the consensus core on in-memory stores, with a single host and with several hosts on a simulated
//! network.

mod host;
mod replicas;
mod space;
