//! `cargo xtask semver [RELEASE]`: compares the public Rust API with that of a release, using cargo-semver-checks.

use anyhow::{Result, bail};

use crate::old::Release;

pub fn check(release: &Release) -> Result<()> {
    bail!("the comparison with {} is not implemented yet", release.name)
}
