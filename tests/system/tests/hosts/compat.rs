//! Checks that the commands, options and defaults of every release still exist.
//!
//! `tests/compat/RELEASE/programs.txt` has a line for each of them. A line that no longer holds is a
//! compatibility break, so do not update the file. `EGGS_COMPAT_RECORD` writes the file for the next release.

mod facts;
mod help;

use std::path::PathBuf;

use eggs_tests::checkout;

use self::facts::Facts;
use super::reference::{PROGRAMS, help_of};

/// Releases whose compatibility promises are checked.
const RELEASES: [&str; 5] = ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0"];

fn promised_by(release: &str) -> PathBuf {
    checkout().join("tests/compat").join(release).join("programs.txt")
}

/// Collects the facts from `--help` of every program and command.
fn offered() -> Facts {
    let mut offered = Facts::default();
    let mut waiting: Vec<String> = PROGRAMS.map(str::to_owned).into();
    while let Some(command) = waiting.pop() {
        let facts = help::facts(&help_of(&command));
        let below =
            facts.iter().filter_map(|fact| fact.strip_prefix("command ")).filter(|name| *name != "help");
        waiting.extend(below.map(|name| format!("{command} {name}")));
        offered.add(command, facts);
    }
    offered
}

#[test]
fn released_commands_options_and_defaults_still_exist() {
    if let Ok(release) = std::env::var("EGGS_COMPAT_RECORD") {
        offered().write(&promised_by(&release));
    }
    let offered = offered();
    for release in RELEASES {
        let mut broken = Facts::read(&promised_by(release)).broken_by(&offered);
        if release == "0.1.0" {
            // The only exception: since 0.2.0, `-h` selects human-readable sizes, and help is at `--help`.
            broken.retain(|fact| !["eggsctl ls: -h", "eggsctl df: -h"].contains(&fact.as_str()));
        }
        assert!(broken.is_empty(), "scripts written for {release} rely on:\n{}", broken.join("\n"));
    }
}
