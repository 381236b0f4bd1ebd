//! Tests for buckets and peer caches, against real servers behind a proxy that injects delays and failures.

mod attributes;
mod backups;
mod compat;
mod copies;
mod credentials;
mod encrypted;
mod export;
mod holds;
mod janitors;
mod large;
mod mishaps;
mod needs;
mod others;
mod peers;
mod reach;
mod rest;
mod sync;
mod tiers;
mod versions;

use std::fs;
use std::path::{Path, PathBuf};

use eggs_testkit::{BucketServer, Fault, Proxy, Software};
use eggs_tests::{Ctl, Outcome, Process, TOO_LONG, Up, bytes, rng, run, scratch};
use rand::RngExt as _;

const MIB: usize = 1 << 20;
/// Options that make the janitor and the collector run frequently.
const QUICK: [&str; 4] =
    ["--tier-interval=200ms", "--export-interval=300ms", "--collect-interval=200ms", "--garbage-interval=1s"];

/// A bucket, and a scratch directory for the test's files.
struct Cloud {
    server: BucketServer,
    proxy: Proxy,
    folder: tempfile::TempDir,
}

impl Cloud {
    fn start(software: Software) -> Cloud {
        let folder = scratch();
        let server = BucketServer::start(software, &folder.path().join("server"));
        Cloud { proxy: Proxy::start(server.address()), server, folder }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn variables(&self) -> Vec<(&'static str, String)> {
        self.server.variables(self.proxy.address())
    }

    /// Returns the option that adds a prefix of the bucket as a disk.
    fn disk(&self) -> String {
        format!("--disk={}:CLOUD", self.server.url("flat"))
    }

    /// Starts the cluster, or starts it again.
    fn spawn_up(&self, options: &[&str], variables: &[(&'static str, String)]) -> Process {
        let mut command = Up::command(&self.path("data"), &[&QUICK, options].concat());
        Process::spawn(
            "up",
            command
                .envs(self.variables())
                .envs(variables.iter().cloned())
                .env("EGGS_TEST_GRACE_SECONDS", "2"),
        )
    }

    fn up_with(&self, options: &[&str], variables: &[(&'static str, String)]) -> (Up, Ctl) {
        let up = Up::ready(self.spawn_up(options, variables), &self.path("data"));
        let ctl = self.ctl(&up.ctl().with_secret(up.data().join("secret")));
        (up, ctl)
    }

    /// Starts a cluster that uses the bucket as a disk.
    fn up(&self) -> (Up, Ctl) {
        self.up_with(&[&self.disk()], &[])
    }

    /// Returns `ctl` with the bucket's credentials, isolated from the cache of the user who runs the tests.
    fn ctl(&self, ctl: &Ctl) -> Ctl {
        let no_cache = [("EGGS_CACHE_DIR", self.path("no-cache").display().to_string())];
        ctl.in_folder(self.folder.path()).with_variables(&self.variables()).with_variables(&no_cache)
    }

    /// Runs rclone directly against the server, bypassing the proxy. An argument that starts with `:` is a
    /// path in the bucket.
    fn rclone(&self, words: &str) -> Outcome {
        let words = words
            .split(' ')
            .map(|word| word.strip_prefix(':').map_or_else(|| word.to_owned(), BucketServer::remote));
        run(self.server.rclone().current_dir(self.folder.path()).args(words), b"", TOO_LONG)
    }

    /// Returns the keys below a prefix, sorted.
    fn keys(&self, prefix: &str) -> Vec<String> {
        let mut keys = self
            .rclone(&format!("lsf -R --files-only :{prefix}"))
            .text()
            .lines()
            .map(str::to_owned)
            .collect::<Vec<_>>();
        keys.sort();
        keys
    }

    /// Asserts that a prefix matches a local directory byte for byte.
    fn assert_has(&self, prefix: &str, folder: &str) {
        drop(self.rclone(&format!("check --download {folder} :{prefix}")).code(0));
    }

    /// Makes the proxy inject a fault into 30% of requests.
    fn misbehave(&self) {
        let mut rng = rng("faults");
        let late = Fault::Late(std::time::Duration::from_millis(300));
        let faults =
            [Fault::Status(503), Fault::Status(429), Fault::Dropped, Fault::Unanswered, Fault::Cut, late];
        self.proxy.set_rule(move |_| faults.get(rng.random_range(0..20)).copied().unwrap_or(Fault::None));
    }

    fn behave(&self) {
        self.proxy.set_rule(|_| Fault::None);
    }
}

/// Writes a file, creating its parent directories.
fn write(path: &Path, contents: impl AsRef<[u8]>) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, contents).unwrap();
}

/// Creates empty, inline, mirrored, erasure-coded and multipart files.
fn make_files(folder: &Path) {
    for (n, size) in [0, 1, 4097, 300_000, 2 * MIB, 17 * MIB + 5].into_iter().enumerate() {
        write(&folder.join(format!("d{}/size-{size}", n % 2)), bytes(size, n as u64));
    }
}

fn assert_no_secret(text: &str) {
    assert!(!text.contains(&BucketServer::SECRET[..24]), "{text}");
}
