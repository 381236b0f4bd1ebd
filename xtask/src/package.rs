//! Checks that the files which the Debian package takes from this checkout exist. They are listed in
//! `client/eggsctl/Cargo.toml`. Without this check, a moved file would go unnoticed until someone builds the
//! package.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use serde::Deserialize;

use crate::steps::cargo;

/// The crate whose `Cargo.toml` lists the packaged files.
const CRATE: &str = "eggsctl";
const BUILT: &str = "target/release";
/// The subdirectory of `BUILT` that `deploy/debian/build.sh` generates.
const GENERATED_DIR: &str = "package";

#[derive(Deserialize)]
struct Workspace {
    packages: Vec<CargoPackage>,
}

#[derive(Deserialize)]
struct CargoPackage {
    name: String,
    manifest_path: PathBuf,
    targets: Vec<CargoTarget>,
    metadata: Option<CargoPackageMetadata>,
}

#[derive(Deserialize)]
struct CargoTarget {
    name: String,
    kind: Vec<String>,
}

#[derive(Deserialize)]
struct CargoPackageMetadata {
    deb: Option<Deb>,
}

#[derive(Deserialize)]
struct Deb {
    /// The packaged files, each as source, destination and mode.
    assets: Vec<[String; 3]>,
}

pub fn check() -> Result<()> {
    let output =
        crate::steps::output(&mut cargo(&["metadata", "--locked", "--no-deps", "--format-version", "1"]))?;
    let workspace: Workspace = serde_json::from_str(&output).context("cargo metadata")?;
    let missing = missing(&workspace)?;
    if !missing.is_empty() {
        bail!(
            "the Debian package lists files that do not exist (client/eggsctl/Cargo.toml): {}",
            missing.join(", ")
        );
    }
    Ok(())
}

fn missing(workspace: &Workspace) -> Result<Vec<&str>> {
    let package =
        workspace.packages.iter().find(|package| package.name == CRATE).context("no crate eggsctl")?;
    let folder = package.manifest_path.parent().context("a folder above")?;
    let deb = package.metadata.as_ref().and_then(|metadata| metadata.deb.as_ref());
    let deb = deb.context("eggsctl has no package.metadata.deb")?;
    let sources = deb.assets.iter().map(|[source, _, _]| source.as_str());
    Ok(sources.filter(|source| !exists(workspace, folder, source)).collect())
}

fn exists(workspace: &Workspace, folder: &Path, source: &str) -> bool {
    let Ok(built) = Path::new(source).strip_prefix(BUILT) else {
        return matches_a_file(&folder.join(source));
    };
    let mut programs = workspace.packages.iter().flat_map(|package| &package.targets);
    built.starts_with(GENERATED_DIR)
        || programs
            .any(|target| target.kind.iter().any(|kind| kind == "bin") && built == Path::new(&target.name))
}

/// Returns whether a file matches `pattern`, whose file name may begin with `*`.
fn matches_a_file(pattern: &Path) -> bool {
    let Some(suffix) = pattern.file_name().and_then(|name| name.to_str()?.strip_prefix('*')) else {
        return pattern.is_file();
    };
    let Ok(entries) = pattern.with_file_name("").read_dir() else { return false };
    entries.flatten().any(|entry| entry.file_name().to_string_lossy().ends_with(suffix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_packaged_files_exist_in_this_checkout() {
        check().unwrap();
    }

    /// Checks only the user documentation, because the pages in `docs/internals` also link to the source
    /// code.
    #[test]
    fn packaged_docs_link_only_to_packaged_pages() {
        let root = crate::steps::root().canonicalize().unwrap();
        let manifest = std::fs::read_to_string(root.join("client/eggsctl/Cargo.toml")).unwrap();
        let is_packaged = |file: &Path| {
            let file = file.strip_prefix(&root).unwrap();
            let pattern = file.with_file_name("*").with_extension(file.extension().unwrap());
            [file, pattern.as_path()]
                .iter()
                .any(|source| manifest.contains(&format!("[\"../../{}\"", source.display())))
        };
        let folders = ["docs", "docs/start", "docs/use", "docs/operate", "docs/reference"];
        let files = folders.iter().flat_map(|folder| root.join(folder).read_dir().unwrap());
        let pages = files
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.extension().is_some_and(|kind| kind == "md"));
        for page in pages {
            let text = std::fs::read_to_string(&page).unwrap();
            let links = text.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next());
            let targets = links.filter_map(|link| page.with_file_name(link).canonicalize().ok());
            for target in
                targets.filter(|target| target.extension().is_some_and(|kind| kind == "md" || kind == "png"))
            {
                assert!(is_packaged(&target), "{} links to {}", page.display(), target.display());
            }
        }
    }

    #[test]
    fn missing_assets_are_reported() {
        let workspace = r#"{"packages": [{
            "name": "eggsctl",
            "manifest_path": "/nowhere/Cargo.toml",
            "targets": [{"name": "eggsctl", "kind": ["bin"]}, {"name": "first", "kind": ["example"]}],
            "metadata": {"deb": {"assets": [
                ["target/release/eggsctl", "usr/bin/", "755"],
                ["target/release/package/man/*.gz", "usr/share/man/man1/", "644"],
                ["target/release/first", "usr/bin/", "755"],
                ["*.md", "usr/share/doc/", "644"],
                ["settings.toml", "etc/", "644"]
            ]}}
        }]}"#;
        let workspace: Workspace = serde_json::from_str(workspace).unwrap();
        assert_eq!(missing(&workspace).unwrap(), ["target/release/first", "*.md", "settings.toml"]);
    }
}
