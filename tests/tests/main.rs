//! Tests of the whole cluster, by subject. They are one program: each would have the client's code
//! built into it again.
//!
//! `cargo nextest run -p eggs-tests durability` runs those of `durability.rs`.

mod access;
mod addresses;
mod chaos;
mod clocks;
mod collect;
mod compat;
mod completion;
mod copies;
mod crash;
mod daemons;
mod dashboard;
mod dead;
mod deep;
mod disks;
mod doctor;
mod durability;
mod encrypted;
mod exactly_once;
mod exchange;
mod fsck;
mod full_disk;
mod heavy_crash;
mod hostile;
mod interrupt;
mod json_forms;
mod lifecycle;
mod limits;
mod month;
mod mount;
mod mounts;
mod moves;
mod partition;
mod past;
mod placeholders;
mod publish;
mod rebuild;
mod recover;
mod reference;
mod repair;
mod replicas;
mod resume;
mod settings;
mod spread;
mod starting;
mod steps;
mod supervised;
mod sync;
mod together;
mod tour;
mod upgrade;
mod verify;
mod writers;
mod xattrs;
