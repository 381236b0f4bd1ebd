//! `cargo xtask api`: the listing of the public Rust API, and the check that programs written for a release
//! still compile.
//!
//! The listing has one line for each fact that a caller can rely on. Each line of a release's
//! `tests/compat/RELEASE/api.txt` must still be in today's listing. This also rejects additions that break
//! callers, because some lines name all fields of a struct, all variants of an enum or all required items of
//! a trait.
//!
//! `client/api.txt`, which the next release copies, has only the facts that [`crate::semver`] cannot see: the
//! types of fields, parameters and results, bounds, `Default` and handwritten trait implementations, and all
//! about types from our other crates.

mod listing;
pub mod rustdoc;
mod signature;

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};

use self::listing::ApiListing;
pub use self::listing::LEFT_OUT;
use self::rustdoc::Items;
use crate::steps::root;

const LISTING: &str = "client/api.txt";
const RELEASES: &str = "tests/compat";
/// The libraries that the manual documents as public API.
pub const OFFERED: [&str; 3] = ["eggs-client", "eggs-trees", "eggs-report"];
/// The other crates whose types appear in the API of the public libraries (`OFFERED`).
const EXPOSED: [&str; 7] = [
    "eggs-proto",
    "eggs-client-core",
    "eggs-cloud",
    "eggs-glob",
    "eggs-janitor-core",
    "eggs-report-core",
    "eggs-shuckle-core",
];

/// Writes the current listing, and fails if it is incompatible with a release.
pub fn write() -> Result<()> {
    let today = today()?;
    fs::write(root().join(LISTING), &today.beyond_semver_checks).context(LISTING)?;
    keeps_promises(&today)
}

pub fn check() -> Result<()> {
    let today = today()?;
    keeps_promises(&today)?;
    let written = fs::read_to_string(root().join(LISTING)).context(LISTING)?;
    ensure!(written == today.beyond_semver_checks, "{LISTING} is out of date: run cargo xtask api");
    Ok(())
}

fn today() -> Result<ApiListing> {
    let folder = rustdoc::document(&[&OFFERED[..], &EXPOSED].concat(), Items::Public)?;
    let read = |package: &&str| rustdoc::read(&rustdoc::file(&folder, package));
    let offered = OFFERED.iter().map(read).collect::<Result<Vec<_>>>()?;
    let exposed = EXPOSED.iter().map(read).collect::<Result<Vec<_>>>()?;
    listing::of(&offered, &exposed)
}

fn keeps_promises(today: &ApiListing) -> Result<()> {
    let folders = fs::read_dir(root().join(RELEASES)).context(RELEASES)?;
    let files = folders.flatten().map(|folder| folder.path().join("api.txt"));
    let files: BTreeSet<PathBuf> = files.filter(|file| file.exists()).collect();
    ensure!(!files.is_empty(), "no release in {RELEASES} has an api.txt");
    let mut new_hidden = today.hidden.clone();
    for file in files {
        let promised = fs::read_to_string(&file)?;
        new_hidden.retain(|path| !promised.contains(&format!("{path}: ")));
        let broken = broken(&promised, &today.text);
        if !broken.is_empty() {
            bail!(
                "programs rely on these lines of {}, which are no longer true:\n{}",
                file.display(),
                broken.join("\n")
            );
        }
    }
    ensure!(
        new_hidden.is_empty(),
        "these hidden items would become part of the released API: unhide them, or move them to a module `internal`: {new_hidden:?}"
    );
    Ok(())
}

fn broken<'a>(promised: &'a str, today: &str) -> Vec<&'a str> {
    let today: BTreeSet<&str> = today.lines().collect();
    promised.lines().filter(|line| !today.contains(line)).collect()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::steps::run;

    const RELEASED: &str = "
        mod types {
            #[derive(Clone)] pub struct Metadata { pub size: u64, /*metadata*/ }
            #[derive(Default)] #[non_exhaustive] pub struct Space { pub free: u64, /*space*/ }
            pub enum Refusal { Busy { tries: u8, /*busy*/ }, /*refusal*/ }
            #[non_exhaustive] pub enum Role { Reader, /*role*/ }
        }
        mod inner { pub struct Unnamed(pub i8); }
        pub use types::*;
        pub trait Observer { fn seen(&self); /*observer*/ }
        pub struct Client { id: u16, /*client*/ }
        impl Client {
            pub async fn stat(&self, path: impl AsRef<[u8]>) -> Option<Metadata> { None }
            #[doc(hidden)] pub fn hidden<T: Copy>(value: T) -> inner::Unnamed { inner::Unnamed(0) }
            /*methods*/
        }";

    fn listing(source: &str) -> String {
        listed(source).text
    }

    fn listed(source: &str) -> ApiListing {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("library.rs"), source).unwrap();
        let mut command = Command::new(root().join(rustdoc::WRAPPER));
        command.args(rustdoc::FLAGS).args(["--edition=2024", "library.rs"]).current_dir(&folder);
        run(command).unwrap();
        let json = rustdoc::read(&folder.path().join("doc/library.json")).unwrap();
        listing::of(&[json], &[]).unwrap()
    }

    #[test]
    fn breaking_changes_are_rejected() {
        let promised = listing(RELEASED);
        for (from, to, line) in [
            ("/*metadata*/", "pub links: u32", "library::Metadata: has only size"),
            ("/*metadata*/", "links: u32", "library::Metadata: has only size"),
            ("#[derive(Clone)]", "#[derive(Clone)] #[non_exhaustive]", "library::Metadata: has only size"),
            ("#[derive(Clone)]", "", "library::Metadata: impl Clone for Metadata"),
            ("size: u64", "size: u32", "library::Metadata.size: u64"),
            ("/*refusal*/", "Full", "library::Refusal: has only Busy"),
            ("/*busy*/", "why: u8", "library::Refusal::Busy: has only tries"),
            ("/*observer*/", "fn done(&self);", "library::Observer: requires only seen"),
            ("/*client*/", "cell: std::cell::Cell<u8>", "library::Client: impl Sync for Client"),
            (
                "pub async fn",
                "async fn",
                "library::Client::stat: async fn(&Self, impl AsRef<[u8]>) -> Option<Metadata>",
            ),
            ("T: Copy", "T: Copy + Ord", "library::Client::hidden: fn<T: Copy>(T) -> Unnamed"),
            ("pub i8", "pub i16", "library::?::Unnamed.0: i8"),
        ] {
            assert_eq!(broken(&promised, &listing(&RELEASED.replace(from, to))), [line], "{from} to {to}");
        }
    }

    #[test]
    fn listing_covers_breaking_changes_that_semver_checks_misses() {
        let written = listed(RELEASED).beyond_semver_checks;
        let (unnamed, named): (Vec<&str>, Vec<&str>) =
            written.lines().partition(|line| line.contains("::?::"));
        assert!(unnamed.contains(&"library::?::Unnamed: has only 0"), "{unnamed:?}");
        let expected = [
            "library::Client::hidden: fn<T: Copy>(T) -> Unnamed",
            "library::Client::stat: async fn(&Self, impl AsRef<[u8]>) -> Option<Metadata>",
            "library::Metadata.size: u64",
            "library::Observer::seen: fn(&Self)",
            "library::Refusal::Busy.tries: u8",
            "library::Space.free: u64",
            "library::Space: impl Default for Space",
        ];
        assert_eq!(named, expected);
    }

    #[test]
    fn compatible_additions_and_moves_are_accepted() {
        let changes = [
            ("/*space*/", "pub used: u64"),
            ("/*role*/", "Writer"),
            ("/*observer*/", "fn done(&self) {}"),
            ("/*client*/", "pub name: String"),
            ("/*methods*/", "pub fn new() {}"),
            ("types", "moved"),
            ("path:", "name:"),
        ];
        let source = changes.iter().fold(RELEASED.to_owned(), |source, (from, to)| source.replace(from, to));
        let promised = listing(RELEASED);
        let today = listing(&source);
        assert_eq!(broken(&promised, &today), [""; 0]);
        assert_eq!(today.lines().count(), promised.lines().count() + 5, "{today}");
    }
}
