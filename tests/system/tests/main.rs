//! Tests of whole clusters, grouped by what they need. They are one program, so the client is linked once.
//!
//! A test fails if the machine lacks what it needs. `cargo xtask test` leaves such tests out, by the table in
//! `xtask/src/test/needs.rs`. The few that `cargo test` runs are in `tests/quick`.

mod csi;
mod foreign;
mod hosts;
mod root;
mod up;
mod upgrade;

eggs_testkit::isolate_process!();
