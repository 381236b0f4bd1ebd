//! Tests that need root: for mounts, network namespaces, loop devices or a second user.

mod access;
mod chaos;
mod containers;
mod cuts;
mod encrypted;
mod full_disk;
mod heavy_crash;
mod limits;
mod monitoring;
mod mount;
mod mounts;
mod partition;
mod setup;
mod sync;
