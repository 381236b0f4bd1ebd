//! Tests that need root: for mounts, network namespaces, loop devices or a second user.

mod access;
mod chaos;
mod containers;
mod copies;
mod csi_node;
mod cuts;
mod drives;
pub mod encrypted;
mod file_systems;
mod full_disk;
mod heavy_crash;
mod idle_drives;
mod limits;
mod links;
mod manual;
mod monitoring;
pub mod mount;
mod mounts;
mod partition;
mod pid_namespace;
mod quotas;
mod settings;
mod setup;
mod sync;
