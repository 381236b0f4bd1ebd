//! Tests of `eggsctl` that need no cluster.
//!
//! `cargo test` builds a package's binary only if the package has a test in this directory, and `tests/quick`
//! runs that binary.

use std::process::{Command, Output};

fn eggsctl(argument: &str) -> Output {
    Command::new(env!("CARGO_BIN_EXE_eggsctl")).env_clear().arg(argument).output().unwrap()
}

#[test]
fn version_is_printed_with_empty_environment() {
    let output = eggsctl("--version");
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains(env!("CARGO_PKG_VERSION")), "{output:?}");
}

#[test]
fn mistyped_command_gets_a_suggestion() {
    let output = eggsctl("undelte");
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("undelete"), "{output:?}");
}
