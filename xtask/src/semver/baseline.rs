//! Builds rustdoc's JSON of a release, and caches it.
//!
//! ```text
//! target/semver/COMMIT-FORMAT/eggs_client.json …    the cached results, for each version of the JSON format
//! target/semver/source/                             the sources of the release that is being documented
//! target/semver/target/                             checked dependencies, shared by all releases
//! ```

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::api::rustdoc::{self, Items};
use crate::old::Release;
use crate::programs::{FIRST, binary};
use crate::steps::{cargo_without_lints, git, root, run};

/// Documents the libraries of `packages` unless they are cached, and returns the folder with their JSON
/// files.
pub fn document(release: &Release, packages: &[&str]) -> Result<PathBuf> {
    let cache = binary("semver", &format!("{}-{}", release.commit, rustdoc::FORMAT))?;
    let is_cached = || packages.iter().all(|package| rustdoc::file(&cache, package).exists());
    fs::create_dir_all(&cache)?;
    // All releases use the same two folders, so only one may be documented at a time.
    let lock = fs::File::create(binary("semver", "lock")?)?;
    lock.lock()?;
    if is_cached() {
        return Ok(cache);
    }

    let source = binary("semver", "source")?;
    let target = binary("semver", "target")?;
    unpack(release, &source)?;
    let mut doc = cargo_without_lints(&["doc", "--quiet", "--locked", "--no-deps", "--lib"]);
    // Selecting `FIRST` gives dependencies nearly the same features in every release, so few are checked
    // twice.
    doc.args(FIRST.iter().chain(packages).flat_map(|package| ["--package", package]));
    doc.current_dir(&source).env("CARGO_TARGET_DIR", &target);
    doc.env("CARGO_INCREMENTAL", "0").env("CARGO_PROFILE_DEV_DEBUG", "0");
    doc.env("RUSTDOC", root().join(rustdoc::WRAPPER));
    doc.env("RUSTDOCFLAGS", Items::PublicAndPrivate.flags().join(" "));
    run(doc)?;
    for package in packages {
        fs::rename(rustdoc::file(&target.join("doc"), package), rustdoc::file(&cache, package))?;
    }
    fs::remove_dir_all(&source)?;
    Ok(cache)
}

fn unpack(release: &Release, source: &Path) -> Result<()> {
    if source.exists() {
        fs::remove_dir_all(source)?;
    }
    fs::create_dir_all(source)?;
    let archive = source.join("source.tar");
    git(&["archive", "--output", &archive.to_string_lossy(), &release.commit])
        .with_context(|| format!("cannot get the sources of {}: is this clone shallow?", release.name))?;
    let mut tar = Command::new("tar");
    // The option `-m` makes all files newer than the previous release's build, so cargo cannot mistake that
    // build for this release's.
    tar.arg("-xmf").arg(archive).current_dir(source);
    run(tar)?;

    // The profiles are at the end of the manifest. They differ between releases, and would make cargo check
    // dependencies again.
    let manifest = source.join("Cargo.toml");
    let text = fs::read_to_string(&manifest)?;
    let (without_profiles, _) = text.split_once("\n[profile.").unwrap_or((&text, ""));
    Ok(fs::write(&manifest, without_profiles)?)
}
