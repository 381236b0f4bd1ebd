//! Tests of the mount's state machines, without a kernel or a cluster.

mod closes;
mod file;
mod locks;
mod names;
