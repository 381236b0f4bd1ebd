//! The programs under test: in `EGGS_BIN_DIR`, else built once per run beside the tests' own binaries.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

const PACKAGES: [&str; 6] =
    ["eggsctl", "eggs-shuckle", "eggs-shard", "eggs-crossdir", "eggs-blockd", "eggs-janitor"];

/// The path of a program.
///
/// # Panics
/// When it cannot be built.
pub fn binary(name: &str) -> PathBuf {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    let path = FOLDER.get_or_init(folder).join(name);
    assert!(path.is_file(), "{} is missing", path.display());
    path
}

/// The folder with the programs of a release, where `cargo xtask old` puts them. If they are not there, the test is skipped.
///
/// A test that calls this is in `upgrade`, or its name ends like `_with_0_2_0`. CI runs these after it has built the releases.
pub fn old_programs(release: &str) -> Option<PathBuf> {
    let folder = profile_folder().with_file_name("old").join(release).join("release");
    if let Some(missing) = PACKAGES.iter().find(|program| !folder.join(program).is_file()) {
        eggs_testkit::skip(format_args!("{} has no {missing}: cargo xtask old {release}", folder.display()));
        return None;
    }
    Some(folder)
}

/// `TARGET/PROFILE`. This program is `TARGET/PROFILE/deps/cluster-0123456789abcdef`.
fn profile_folder() -> PathBuf {
    let test = std::env::current_exe().expect("path of this program");
    test.parent().and_then(Path::parent).expect("tests are in TARGET/PROFILE/deps").to_owned()
}

fn folder() -> PathBuf {
    if let Some(folder) = std::env::var_os("EGGS_BIN_DIR").filter(|folder| !folder.is_empty()) {
        return std::path::absolute(folder).expect("EGGS_BIN_DIR");
    }
    let folder = profile_folder();
    build_once(&folder);
    folder
}

/// With nextest every test is a process of its own: the first one builds, the others of the run wait.
fn build_once(folder: &Path) {
    let stamp = folder.join(".eggs-tests-built");
    let open = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&stamp);
    let mut lock: File = open.unwrap_or_else(|error| panic!("{}: {error}", stamp.display()));
    lock.lock().expect("lock of the build");
    let run = std::env::var("NEXTEST_RUN_ID").unwrap_or_default();
    let mut built = String::new();
    lock.read_to_string(&mut built).expect("stamp of the build");
    if !run.is_empty() && built == run {
        return;
    }
    build(folder);
    lock.set_len(0)
        .and_then(|()| lock.rewind())
        .and_then(|()| lock.write_all(run.as_bytes()))
        .expect("stamp");
}

fn build(folder: &Path) {
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let profile = match name(folder).as_str() {
        "debug" => "dev".to_owned(),
        other => other.to_owned(),
    };
    let target = folder.parent().expect("target directory");
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.arg("build").arg("--quiet").arg("--profile").arg(profile).arg("--target-dir").arg(target);
    cargo.args(PACKAGES.iter().chain(&["eggs-embedded", "eggs-s3"]).flat_map(|package| ["-p", package]));
    cargo.current_dir(checkout());
    // The runner sets these for the package of the tests. `ring` is built again when they change, and so is everything above it.
    let variables = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    for name in variables.filter(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_"))
    {
        cargo.env_remove(name);
    }
    let status = cargo.stdin(Stdio::null()).status().expect("cargo");
    assert!(status.success(), "the programs under test do not build: {status}");
}

/// The top of the checkout. The runner of the tests says where it is: a target folder used by several checkouts may
/// hold tests another one built.
pub fn checkout() -> PathBuf {
    let manifest =
        std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    Path::new(&manifest).ancestors().nth(2).expect("a directory above tests").to_owned()
}
