//! Who gets in: a closed cluster answers those that it knows, and refuses strangers.
//!
//! For most of these tests the stranger is another user of this machine: that user runs either some of the
//! programs, or the cluster. This needs root.

mod areas;
mod closing;
mod foreign;
mod forger;
mod invited;
mod languages;
mod lenders;
mod local_ports;
mod local_user;
mod locked;
mod members;
mod needs;
mod object_locks;
mod operations;
mod passes;
mod plain;
mod python;
mod revoke;
mod rights;
mod slow;
mod ways;
mod web_pages;

/// What a person reads who is not let in, and what to type then.
const NOT_LET_IN: [&str; 2] = ["closed", "eggsctl login"];
