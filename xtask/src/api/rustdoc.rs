//! Produces rustdoc's JSON for libraries of this checkout.
//!
//! `cargo doc` would first check all dependencies again, which takes minutes. This module runs rustdoc
//! directly against the libraries of the development build, so it compiles nothing if that build is up to
//! date.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;
use serde_json::Value;

use crate::programs::{FIRST, binary};
use crate::steps::{cargo, output, root, run};

pub const WRAPPER: &str = "xtask/src/api/rustdoc.sh";
/// Flags for rustdoc. Hidden items are included because some of them are part of the stable API.
pub const FLAGS: [&str; 4] =
    ["-Zunstable-options", "--output-format=json", "--document-hidden-items", "--cap-lints=allow"];
/// The version of rustdoc's JSON that xtask reads.
pub const FORMAT: u64 = 61;

/// The items that the JSON includes.
#[derive(Debug, Clone, Copy)]
pub enum Items {
    Public,
    PublicAndPrivate,
}

impl Items {
    pub fn flags(self) -> Vec<&'static str> {
        match self {
            Items::Public => FLAGS.to_vec(),
            Items::PublicAndPrivate => [&FLAGS[..], &["--document-private-items"]].concat(),
        }
    }

    fn folder(self) -> Result<PathBuf> {
        match self {
            Items::Public => binary("api", "public"),
            Items::PublicAndPrivate => binary("api", "private"),
        }
    }
}

#[derive(Debug, Deserialize)]
struct CargoMetadata {
    packages: Vec<DocumentedPackage>,
    resolve: Resolve,
}

#[derive(Debug, Deserialize)]
struct DocumentedPackage {
    id: String,
    name: String,
    version: String,
    manifest_path: PathBuf,
}

#[derive(Debug, Deserialize)]
struct Resolve {
    nodes: Vec<ResolveNode>,
}

#[derive(Debug, Deserialize)]
struct ResolveNode {
    id: String,
    deps: Vec<ResolvedDependency>,
}

#[derive(Debug, Deserialize)]
struct ResolvedDependency {
    /// The name under which the depending crate imports this dependency.
    name: String,
    pkg: String,
    dep_kinds: Vec<DependencyKind>,
}

#[derive(Debug, Deserialize)]
struct DependencyKind {
    /// `dev`, `build`, or none for a normal dependency.
    kind: Option<String>,
}

/// A `compiler-artifact` message of `cargo build`.
#[derive(Debug, Deserialize)]
struct Artifact {
    package_id: String,
    target: ArtifactTarget,
    features: Vec<String>,
    filenames: Vec<PathBuf>,
}

#[derive(Debug, Deserialize)]
struct ArtifactTarget {
    name: String,
    kind: Vec<String>,
    src_path: PathBuf,
    edition: String,
}

impl Artifact {
    /// Returns the file that `--extern` takes.
    fn library(&self) -> Result<&Path> {
        let with_extension =
            |wanted| self.filenames.iter().find(|file| file.extension().is_some_and(|found| found == wanted));
        let library = with_extension("rlib").or_else(|| with_extension(std::env::consts::DLL_EXTENSION));
        Ok(library.with_context(|| format!("cargo built no library for {}", self.package_id))?)
    }
}

/// The libraries of the development build.
struct Build {
    metadata: CargoMetadata,
    artifacts: BTreeMap<String, Vec<Artifact>>,
}

/// Documents the libraries of `packages`, and returns the folder with their JSON files.
pub fn document(packages: &[&str], items: Items) -> Result<PathBuf> {
    let build = Build::of(packages)?;
    let folder = items.folder()?;
    for package in packages {
        build.document(package, items, &folder)?;
    }
    Ok(folder)
}

/// Returns the path of a package's JSON in `folder`.
pub fn file(folder: &Path, package: &str) -> PathBuf {
    folder.join(format!("{}.json", package.replace('-', "_")))
}

pub fn read(path: &Path) -> Result<Value> {
    let json: Value = serde_json::from_slice(&fs::read(path).with_context(|| path.display().to_string())?)?;
    let format = &json["format_version"];
    ensure!(format == FORMAT, "{} has format {format}, but xtask reads format {FORMAT}", path.display());
    Ok(json)
}

impl Build {
    fn of(packages: &[&str]) -> Result<Build> {
        let mut build = cargo(&["build", "--quiet", "--locked", "--lib"]);
        build.arg("--message-format=json-render-diagnostics").stderr(Stdio::inherit());
        // Selecting `FIRST` gives dependencies the features that they have in the whole workspace, so its
        // build is reused.
        build.args(FIRST.iter().chain(packages).flat_map(|package| ["--package", package]));
        let mut artifacts: BTreeMap<String, Vec<Artifact>> = BTreeMap::new();
        for line in output(&mut build)?.lines() {
            let message: Value = serde_json::from_str(line).context("cargo build")?;
            if message["reason"] != "compiler-artifact" {
                continue;
            }
            let artifact = Artifact::deserialize(message).context("cargo build")?;
            if artifact.target.kind != ["custom-build"] {
                artifacts.entry(artifact.package_id.clone()).or_default().push(artifact);
            }
        }
        let mut metadata =
            cargo(&["metadata", "--locked", "--format-version=1", "--filter-platform=host-tuple"]);
        let metadata = serde_json::from_str(&output(&mut metadata)?).context("cargo metadata")?;
        Ok(Build { metadata, artifacts })
    }

    /// Returns the copy of a dependency that `user` was compiled against, or `None` if this build does not
    /// contain the dependency.
    fn dependency(&self, id: &str, user: &Artifact) -> Result<Option<&Artifact>> {
        let copies = self.artifacts.get(id).map_or(&[][..], Vec::as_slice);
        if copies.len() < 2 {
            return Ok(copies.first());
        }
        // Build scripts have their own copy of the dependency, and cargo does not say which copy is which.
        // rustc lists the one that was linked as `NAME-HASH`.
        let mut rustc = Command::new("rustc");
        let linked = output(rustc.env("RUSTC_BOOTSTRAP", "1").arg("-Zls=root").arg(user.library()?))?;
        for copy in copies {
            let stem = copy.library()?.file_stem().unwrap_or_default().to_string_lossy();
            if linked.split_whitespace().any(|word| stem.strip_prefix("lib") == Some(word)) {
                return Ok(Some(copy));
            }
        }
        bail!("{id} is built twice, and rustc lists neither copy for {}", user.target.name)
    }

    fn document(&self, name: &str, items: Items, folder: &Path) -> Result<()> {
        let package = self.metadata.packages.iter().find(|package| package.name == name);
        let package = package.with_context(|| format!("there is no package {name}"))?;
        let artifact = self.artifacts.get(&package.id).and_then(|copies| copies.first());
        let artifact = artifact.with_context(|| format!("{name} has no library"))?;
        // Cargo rewrites the library after any change of its sources or dependencies.
        let built_at = fs::metadata(artifact.library()?)?.modified()?;
        let json = file(folder, name);
        if fs::metadata(&json).and_then(|json| json.modified()).is_ok_and(|written_at| written_at > built_at)
        {
            return Ok(());
        }

        fs::create_dir_all(folder)?;
        let unfinished = tempfile::tempdir_in(folder)?;
        let mut rustdoc = Command::new(root().join(WRAPPER));
        rustdoc.current_dir(root()).args(items.flags()).arg("--out-dir").arg(unfinished.path());
        rustdoc.arg(artifact.target.src_path.strip_prefix(root()).unwrap_or(&artifact.target.src_path));
        rustdoc.args(["--crate-type=lib", "--crate-name", &artifact.target.name]);
        rustdoc.args(["--crate-version", &package.version, "--edition", &artifact.target.edition]);
        rustdoc.args(artifact.features.iter().map(|feature| format!("--cfg=feature=\"{feature}\"")));
        rustdoc.args(self.search_flags());
        rustdoc.args(self.extern_flags(package, artifact)?);
        rustdoc.env("CARGO_PKG_NAME", name).env("CARGO_PKG_VERSION", &package.version);
        rustdoc.env("CARGO_MANIFEST_DIR", package.manifest_path.with_file_name(""));
        run(rustdoc)?;
        Ok(fs::rename(file(unfinished.path(), name), json)?)
    }

    /// Returns the flags with which rustdoc finds indirect dependencies. Cargo writes each library into a
    /// folder of its own.
    fn search_flags(&self) -> BTreeSet<String> {
        let files = self.artifacts.values().flatten().flat_map(|artifact| &artifact.filenames);
        files
            .filter_map(|file| file.parent())
            .map(|folder| format!("-Ldependency={}", folder.display()))
            .collect()
    }

    fn extern_flags(&self, package: &DocumentedPackage, user: &Artifact) -> Result<Vec<String>> {
        let node = self.metadata.resolve.nodes.iter().find(|node| node.id == package.id);
        let node = node.with_context(|| format!("cargo metadata did not resolve {}", package.name))?;
        let mut flags = Vec::new();
        for dependency in &node.deps {
            let is_normal = dependency.dep_kinds.iter().any(|used| used.kind.is_none());
            if is_normal && let Some(artifact) = self.dependency(&dependency.pkg, user)? {
                flags.push(format!("--extern={}={}", dependency.name, artifact.library()?.display()));
            }
        }
        Ok(flags)
    }
}
