//! Locates the programs under test: in `EGGS_BIN_DIR` if it is set, and otherwise in the build that the test
//! belongs to.
//!
//! This module builds nothing. `cargo test` builds `eggsctl`, and `cargo xtask test` builds all programs.

use std::path::{Path, PathBuf};

/// The path of a program.
///
/// # Panics
/// When it is not built.
pub fn binary(name: &str) -> PathBuf {
    let folder = match std::env::var_os("EGGS_BIN_DIR").filter(|folder| !folder.is_empty()) {
        Some(folder) => std::path::absolute(folder).expect("EGGS_BIN_DIR"),
        None => profile_folder(),
    };
    let path = folder.join(name);
    assert!(path.is_file(), "{} is missing: `cargo xtask test` builds it", path.display());
    path
}

/// Returns the folder with the programs of a release, as built by xtask in this test's profile, or else in
/// the release profile.
///
/// A test that calls this must be in `upgrade`, or have a name that ends like `_with_0_2_0`, so that xtask
/// can find it.
///
/// # Panics
/// If the programs are not built.
pub fn old_programs(release: &str) -> PathBuf {
    let today = profile_folder();
    let builds = today.with_file_name("old").join(release);
    let same_profile = builds.join(today.file_name().expect("a profile has a name"));
    let folder = if same_profile.is_dir() { same_profile } else { builds.join("release") };
    assert!(folder.is_dir(), "{} is missing: `cargo xtask old {release}` builds it", folder.display());
    folder
}

/// Returns `TARGET/PROFILE`, given that this program is `TARGET/PROFILE/build/PACKAGE/HASH/out/NAME`.
fn profile_folder() -> PathBuf {
    let test = std::env::current_exe().expect("path of this program");
    test.ancestors().nth(5).expect("tests are below TARGET/PROFILE/build").to_owned()
}

/// Returns the root of the checkout. The path from the test runner takes precedence, because a target folder
/// shared by several checkouts may contain tests that another checkout built.
pub fn checkout() -> PathBuf {
    let manifest =
        std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    Path::new(&manifest).ancestors().nth(2).expect("a directory above tests").to_owned()
}
