//! `cargo xtask old VERSION`: builds the binaries of an earlier version next to the current ones, for upgrade
//! tests and comparisons.
//!
//! ```text
//! target/old/0.2.0/release/eggsctl …    the binaries; nothing else is kept
//! target/old/0.2.0/debug/eggsctl …      the binaries for the tests of a development build
//! target/old/0.2.0.build/source/        the sources, only during the build
//! target/old/0.2.0.build/target/
//! ```
//!
//! Each earlier version has its own target directory. Cargo does not distinguish the crates of two checkouts
//! of one workspace, so in a shared directory it would silently reuse the current artifacts for the old
//! sources. Cargo does distinguish external dependencies by version, features and settings, so their
//! artifacts are copied from the current build, and the earlier version is built with the current profiles.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;

use crate::programs::binary;
use crate::steps::{cargo_without_lints, git, root, run};
use crate::test::Profile;

/// Workspace members whose binaries are developer tools.
const TOOLS: [&str; 4] = ["xtask", "eggs-bench", "eggs-simulation", "eggs-tests"];

#[derive(Debug, Args)]
pub struct Old {
    /// The version: a release such as 0.2.0, or a commit, tag or branch
    #[arg(value_name = "VERSION")]
    version: String,
}

impl Old {
    pub fn run(&self) -> Result<()> {
        let mut releases = releases()?.into_iter();
        let release = match releases.clone().find(|release| release.name == self.version) {
            Some(release) => release,
            None => {
                let commit = resolve(&self.version)?;
                let name = git(&["rev-parse", "--short=7", &commit])?;
                releases
                    .find(|release| commit.starts_with(&release.commit))
                    .unwrap_or(Release { name, commit })
            }
        };
        release.build(Profile::RELEASE)?;
        println!("{}", release.folder(Profile::RELEASE)?.display());
        Ok(())
    }
}

/// An earlier version. An unreleased version is named after its commit.
#[derive(Debug, Clone)]
pub struct Release {
    pub name: String,
    pub commit: String,
}

/// Returns the releases listed in the changelog's table, newest first.
pub fn releases() -> Result<Vec<Release>> {
    let changelog = std::fs::read_to_string(root().join("CHANGELOG.md")).context("CHANGELOG.md")?;
    let releases = changelog.lines().filter_map(|line| {
        let mut cells = line.strip_prefix('|')?.split('|').map(|cell| cell.trim().to_owned());
        let name = cells.next()?;
        let commit = cells.next()?;
        (commit.len() >= 7 && commit.bytes().all(|byte| byte.is_ascii_hexdigit()))
            .then_some(Release { name, commit })
    });
    let releases: Vec<_> = releases.collect();
    ensure!(!releases.is_empty(), "CHANGELOG.md has no table of releases and their commits");
    Ok(releases)
}

impl Release {
    /// Returns the folder that contains this release's binaries once they are built.
    pub fn folder(&self, profile: Profile) -> Result<PathBuf> {
        Ok(binary("old", &self.name)?.join(profile.folder()))
    }

    /// Builds this release's binaries, unless they already exist.
    pub fn build(&self, profile: Profile) -> Result<()> {
        let place = self.folder(profile)?;
        if place.exists() {
            return Ok(());
        }
        build(&resolve(&self.commit)?, profile, &binary("old", &format!("{}.build", self.name))?, &place)
    }
}

/// Returns the full hash of a commit.
fn resolve(commit: &str) -> Result<String> {
    let found =
        git(&["rev-parse", "--verify", "--quiet", "--end-of-options", &format!("{commit}^{{commit}}")]);
    found.or_else(|_| {
        if git(&["rev-parse", "--is-shallow-repository"])? == "true" {
            bail!("{commit} is not in this clone, which is shallow: git fetch --unshallow --tags");
        }
        bail!("commit {commit} is not in this clone: git fetch --all --tags fetches missing commits");
    })
}

fn build(commit: &str, profile: Profile, folder: &Path, place: &Path) -> Result<()> {
    let source = folder.join("source");
    let target = folder.join("target");
    std::fs::create_dir_all(folder)?;
    // An interrupted build resumes with the dependencies that it has already compiled.
    let archive = folder.join("source.tar");
    git(&["archive", "--prefix=source/", "--output", &archive.to_string_lossy(), commit])?;
    let mut unpack = Command::new("tar");
    unpack.arg("-xmf").arg(archive).current_dir(folder);
    run(unpack)?;
    copy_profiles(&source.join("Cargo.toml"))?;
    let at_source = |arguments: &[&str]| {
        let mut cargo = cargo_without_lints(arguments);
        cargo.args(profile.option()).current_dir(&source);
        cargo.env("CARGO_TARGET_DIR", &target).env("CARGO_INCREMENTAL", "0");
        cargo
    };
    let built = target.join(profile.folder());
    if !built.exists() {
        copy_dependencies(&binary(profile.folder(), "")?, &built)?;
        run(at_source(&["clean", "--quiet", "--workspace"]))?;
    }
    let tools = TOOLS.iter().flat_map(|tool| ["--exclude", tool]);
    let arguments = ["build", "--locked", "--bins", "--workspace"].into_iter().chain(tools);
    run(at_source(&arguments.collect::<Vec<_>>()))?;

    let ready = folder.join("ready");
    std::fs::create_dir_all(&ready)?;
    for program in programs(&built)? {
        let name = program.file_name().context("a program has no file name")?;
        std::fs::rename(&program, ready.join(name))?;
    }
    std::fs::create_dir_all(place.parent().context("a folder above")?)?;
    std::fs::rename(&ready, place)?;
    std::fs::remove_dir_all(folder).with_context(|| format!("cannot remove {}", folder.display()))
}

/// Replaces the profiles in a manifest with the current ones. In every version, the profiles are at the end
/// of the manifest.
fn copy_profiles(manifest: &Path) -> Result<()> {
    const BEGIN: &str = "\n[profile.";
    let earlier = std::fs::read_to_string(manifest)?;
    let today = std::fs::read_to_string(root().join("Cargo.toml"))?;
    let (packages, _) = earlier.split_once(BEGIN).context("the earlier Cargo.toml has no profile")?;
    let (_, profiles) = today.split_once(BEGIN).context("Cargo.toml has no profile")?;
    Ok(std::fs::write(manifest, [packages, BEGIN, profiles].concat())?)
}

/// Copies the compiled dependencies. Preserves their modification times, which cargo uses to decide what to
/// rebuild.
fn copy_dependencies(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to)?;
    for part in [".fingerprint", "build", "deps"].map(|part| from.join(part)) {
        if part.exists() {
            let mut copy = Command::new("cp");
            copy.args(["--archive", "--reflink=auto"]).arg(part).arg(to);
            run(copy)?;
        }
    }
    Ok(())
}

fn programs(folder: &Path) -> Result<Vec<PathBuf>> {
    use std::os::unix::fs::PermissionsExt as _;
    let mut programs = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_file() && path.metadata()?.permissions().mode() & 0o100 != 0 {
            programs.push(path);
        }
    }
    Ok(programs)
}
