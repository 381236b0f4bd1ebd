//! Tests of `eggsctl chaos`, with real mounts over a scratch folder.
//!
//! When a test needs a stale reply, it sets the delay to an hour and ends it with `chaos settle`. This keeps
//! the tests independent of the machine's speed.

mod hunts;
mod mounts;
mod suites;
mod views;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use eggs_tests::{Outcome, TOO_LONG, Watchdog, program, run, scratch};
use tempfile::TempDir;

/// Options under which no change becomes visible on its own.
const LATE: &str = "--meta-ttl 1h --write-delay 1h --rename-delay 1h";

/// A scratch folder with a `backing` directory. Commands run in the folder, and all their mounts there are
/// removed along with it.
struct ChaosFixture {
    folder: TempDir,
    watchdogs: Vec<Watchdog>,
}

impl ChaosFixture {
    fn new() -> ChaosFixture {
        let scene = ChaosFixture { folder: scratch(), watchdogs: Vec::new() };
        scene.directory("backing");
        scene
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().canonicalize().unwrap().join(name)
    }

    fn directory(&self, name: &str) -> PathBuf {
        fs::create_dir_all(self.path(name)).unwrap();
        self.path(name)
    }

    /// Builds an `eggsctl chaos` command from space-separated arguments.
    fn command(&self, words: &str) -> Command {
        let mut command = program("eggsctl");
        command.arg("chaos").args(words.split_whitespace());
        self.prepare(&mut command);
        command
    }

    /// Makes a command run in this folder, without the chaos settings from the test runner's environment.
    fn prepare(&self, command: &mut Command) {
        let variables = std::env::vars_os()
            .map(|(name, _)| name)
            .filter(|name| name.to_string_lossy().starts_with("CHAOS"));
        variables.for_each(|name| _ = command.env_remove(name));
        command
            .env_remove("LOG_DIR")
            .env_remove("MOUNT_BASE")
            .env("TMPDIR", self.path(""))
            .current_dir(self.path(""));
    }

    fn chaos(&self, words: &str) -> Outcome {
        finish(&mut self.command(words))
    }

    /// Mounts the backing at `m/CLIENT`, with a log in `logs`.
    fn mount(&mut self, client: &str, options: &str) -> PathBuf {
        self.mount_from("backing", client, options).0
    }

    /// Returns the mountpoint, and the process that serves it.
    fn mount_from(&mut self, backing: &str, client: &str, options: &str) -> (PathBuf, i32) {
        let mountpoint = self.directory(&format!("m/{client}"));
        let said = self
            .chaos(&format!(
                "mount {backing} m/{client} --client-id {client} --background --log-dir logs {options}"
            ))
            .ok()
            .text();
        self.watch(&mountpoint);
        (mountpoint, server_in(&said).unwrap())
    }

    fn watch(&mut self, mountpoint: &Path) {
        self.watchdogs.push(Watchdog::over(mountpoint));
    }

    fn log(&self, client: &str) -> String {
        read(self.path(&format!("logs/{client}.log")))
    }

    /// Returns whether anything is mounted inside the folder.
    fn has_mounts(&self) -> bool {
        read("/proc/self/mountinfo").contains(self.path("").to_str().unwrap())
    }
}

impl Drop for ChaosFixture {
    fn drop(&mut self) {
        let _ = self.command("umount --mount-base .").output();
    }
}

fn finish(command: &mut Command) -> Outcome {
    run(command, b"", TOO_LONG)
}

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.as_ref().display()))
}

/// Extracts the id of the server process from the output of `mount`.
fn server_in(said: &str) -> Option<i32> {
    said.lines().next()?.split_once("by process ")?.1.parse().ok()
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "no '{part}' in:\n{text}");
}
