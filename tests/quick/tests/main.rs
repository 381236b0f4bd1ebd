//! The tests of real clusters that `cargo test --release` runs.
//!
//! They need only `eggsctl` and a POSIX shell with its basic commands, and pass as any user. They are threads of one
//! process, so none may change the environment, the working directory or the umask. Each takes seconds.

mod access;
mod compat;
mod copies;
mod dashboard;
mod dead;
mod everyday;
mod exchange;
mod expiry;
mod failures;
mod fsck;
mod handovers;
mod held;
mod held_tree;
mod isolation;
mod json_forms;
mod late_queue;
mod lifecycle;
mod limits;
mod links;
mod manual;
mod past;
mod placeholders;
mod publish;
mod quotas;
mod real_disks;
mod restore;
mod s3;
mod shared_holds;
mod snapshots;
mod sync;
mod together;
mod totals;
mod tour;
mod verify;
mod watch;

eggs_testkit::isolate_process!();
