//! The cores of a mount, without a kernel and without a cluster.

mod closes;
mod file;
mod locks;
mod names;
