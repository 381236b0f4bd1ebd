//! Tests against real clusters, run by `cargo test`.
//!
//! These tests need only `eggsctl` and bash with the basic commands, and pass as any user. They run as
//! threads of one process, so no test may change the environment, the working directory or the umask. Each
//! test takes seconds.

mod compat;
mod dashboard;
mod failures;
mod isolation;
mod json_forms;
mod lifecycle;
mod manual;
mod past;
mod restore;
mod s3;
mod three_hosts;
mod tour;

eggs_testkit::isolate_process!();
