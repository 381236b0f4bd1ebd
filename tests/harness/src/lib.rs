//! Support for tests and benchmarks that run real programs: the binaries, processes that never outlive a
//! test, clusters, trees of unusual files, and plain HTTP and HTTP/2.
//!
//! Tests are in `tests/`, one file per topic. They start the real binaries (built once per run, or taken from
//! `EGGS_BIN_DIR`) on reserved ports in scratch directories. Every wait has a deadline. Randomness comes from
//! a seed that is printed and can be set with `EGGS_TEST_SEED`.
//!
//! This crate is built without optimisation, so code that a benchmark times does not belong here.

mod archive;
mod backups;
mod binaries;
mod cgroup;
mod command;
mod daemons;
mod h2;
mod hosts;
mod http;
mod inspect;
mod load;
mod loop_drive;
pub mod manual;
mod mounted;
mod net;
mod other_user;
mod process;
mod seed;
mod shown;
mod shrink;
mod slow_disk;
mod stored;
mod tap;
mod tree;
mod up;
mod vandal;

pub use archive::{unpack, unpack_cluster};
pub use backups::{backup_files, default_disks, flip_file, has_backup};
pub use binaries::{binary, checkout, old_programs};
pub use cgroup::MemoryCgroup;
pub use command::{Ctl, DISK_BYTES, Outcome, Purpose, TOO_LONG, measured_program, program, run, until};
pub use daemons::Daemons;
pub use eggs_testkit::{Home, reserve_port, reserve_ports};
pub use h2::{Connection, Frame, answer_bytes, grpc_message, request_bytes};
pub use hosts::{Hosts, HostsConfig, Layout, PARTS, listening_address};
pub use http::{Page, get, json, metric, problems, send_raw};
pub use inspect::{assert_totals_are_right, blocks, now, until_hard_links_are_allowed, until_propagated};
pub use load::{Load, LoadOptions, LoadReport, Phase};
pub use loop_drive::{FileSystem, LoopDrive};
pub use mounted::{MountedDirectory, Readiness, Watchdog, is_mounted};
pub use net::{Cut, Loss, Network};
pub use other_user::OtherUser;
pub use process::{Process, forget_peak, peak_bytes};
pub use seed::{bytes, rng, seed};
pub use shown::{Shown, assert_same_shown, length_and_crc, read_trees};
pub use shrink::shrink;
pub use slow_disk::SlowDisk;
pub use stored::{StoredBlock, flip_block, stored_blocks};
pub use tap::Tap;
pub use tree::{Tree, assert_same_tree, listing, odd_names};
pub use up::Up;
pub use vandal::Vandal;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use eggs_client::Client;
use eggs_proto::limits::LEVEL;
use eggs_proto::{InodeId, InodeType, ShardId};

/// Creates a scratch directory that is removed when dropped.
///
/// # Panics
/// If it cannot be created.
pub fn scratch() -> tempfile::TempDir {
    tempfile::Builder::new().prefix("eggs-tests-").tempdir().expect("no scratch directory")
}

/// Writes a file that only its owner can read.
///
/// # Panics
/// When it cannot be written.
pub fn write_private(path: &Path, text: &str) {
    std::fs::write(path, text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o600)).expect("chmod");
}

/// Returns the number of rounds a test runs: `EGGS_TEST_ROUNDS` if it is set, and `usual` otherwise.
pub fn rounds(usual: u32) -> u32 {
    std::env::var("EGGS_TEST_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(usual)
}

/// Returns a test's size or duration from an environment variable, or `usual` if the variable is not set.
///
/// # Panics
/// If the value is not a number.
pub fn sized(variable: &str, usual: u64) -> u64 {
    match std::env::var(variable) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{variable} is a number, not '{text}'")),
        Err(_) => usual,
    }
}

/// Returns all files under a folder. Subfolders that a running program removes during the scan are skipped.
///
/// # Panics
/// If the folder cannot be read.
pub fn files_below(top: &std::path::Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut waiting = vec![top.to_owned()];
    while let Some(folder) = waiting.pop() {
        let entries = match std::fs::read_dir(&folder) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && folder != top => continue,
            entries => entries.unwrap_or_else(|error| panic!("{}: {error}", folder.display())),
        };
        for entry in entries {
            let path = entry.expect("entry").path();
            if path.is_dir() && !path.is_symlink() { waiting.push(path) } else { found.push(path) }
        }
    }
    found.sort();
    found
}

/// Removes a folder recursively, even while a program keeps writing to it.
///
/// # Panics
/// If the folder does not exist or cannot be removed.
pub fn remove_folder(folder: impl AsRef<std::path::Path>) {
    let folder = folder.as_ref();
    assert!(folder.is_dir(), "{} is no folder", folder.display());
    until(&format!("{} is removed", folder.display()), TOO_LONG, || {
        // Files written during the removal may remain, in which case the removal is retried.
        let _ = std::fs::remove_dir_all(folder);
        (!folder.exists()).then_some(())
    });
}

/// A runtime for tests that use the client library.
///
/// # Panics
/// When the system has no threads left.
pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("runtime")
}

/// Waits until every host knows that all hosts support the features added since 0.1.0. This takes a moment in
/// a new cluster.
///
/// # Panics
/// If this times out.
pub async fn until_upgraded(client: &Client) {
    until_level(client, LEVEL).await;
}

/// Like `until_upgraded`, for a cluster of an earlier release, which only reaches `level`.
///
/// # Panics
/// If this times out.
pub async fn until_level(client: &Client, level: u32) {
    let began = Instant::now();
    while client.cluster_map().await.expect("a map").level < level {
        assert!(began.elapsed() < TOO_LONG, "the cluster has not switched to level {level}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // Each leader raises its shard's level once it has the new map. Until then it refuses keep-alive
    // requests, even for a file that does not exist.
    for shard in ShardId::all() {
        while let Err(error) = client.hold_files(&[InodeId::new(InodeType::File, shard, 1 << 39)]).await {
            assert!(began.elapsed() < TOO_LONG, "shard {shard} has not switched to level {level}: {error}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}
