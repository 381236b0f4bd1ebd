//! Tests of access control: a closed cluster serves known users and refuses strangers.
//!
//! In most of these tests the stranger is another user of this machine, who runs either some of the programs
//! or the cluster. This needs root.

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

/// Expected parts of the message for a user who is refused: the reason, and the command to run next.
const NOT_LET_IN: [&str; 2] = ["closed", "eggsctl login"];
