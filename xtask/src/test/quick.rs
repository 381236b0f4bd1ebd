//! The quick tier: the default members of the workspace, which a plain `cargo test` tests.

use anyhow::Result;
use serde::Deserialize;

use crate::steps::{cargo, output};

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
    workspace_default_members: Vec<String>,
}

#[derive(Deserialize)]
struct Package {
    id: String,
    name: String,
}

/// Returns the names of the packages in the quick tier.
pub fn packages() -> Result<Vec<String>> {
    let json = output(&mut cargo(&["metadata", "--locked", "--no-deps", "--format-version", "1"]))?;
    let metadata: Metadata = serde_json::from_str(&json)?;
    let is_default = |package: &Package| metadata.workspace_default_members.contains(&package.id);
    Ok(metadata.packages.into_iter().filter(is_default).map(|package| package.name).collect())
}
