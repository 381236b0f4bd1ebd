//! Checks that messages, oneofs and enums keep the traits that they derived in each release.
//!
//! prost chooses the traits from a message's fields, so a new field can silently remove one.
//! `tests/compat/RELEASE/traits.txt` has a line for each type. With `EGGS_COMPAT_RECORD=RELEASE`, the test
//! writes that file for a new release.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const CODE: &str = include_str!("../src/generated/eggs.v1.rs");

/// These messages lost `Copy` in 0.4.0, when they gained a list. Programs written for 0.4.0 use those fields,
/// so no version can offer both. Do not extend this list: put a new list or string into a message that is not
/// `Copy`.
const LOST_COPY_IN_0_4_0: [&str; 3] = ["FinishArea", "RaiseEpoch", "Receipt"];

fn releases() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/compat")
}

/// Returns the derived traits of each type in the generated code, by its path within `pb`.
fn derived_traits(code: &str) -> BTreeMap<String, Vec<&str>> {
    let mut types = BTreeMap::new();
    let mut modules = Vec::new();
    let mut traits = Vec::new();
    for line in code.lines() {
        let item = line.trim_start();
        let depth = (line.len() - item.len()) / 4;
        if let Some(list) = item.strip_prefix("#[derive(") {
            traits = list.trim_end_matches(")]").split(", ").collect();
            continue;
        }
        let mut words = item.split([' ', '<']);
        match (words.next(), words.next(), words.next()) {
            (Some("pub"), Some("mod"), Some(name)) => {
                modules.truncate(depth);
                modules.push(format!("{name}::"));
            }
            (Some("pub"), Some("struct" | "enum"), Some(name)) => {
                types.insert(modules[..depth].concat() + name, std::mem::take(&mut traits));
            }
            _ => {}
        }
    }
    types
}

/// Returns `TYPE: TRAIT` for each trait in a release's file that `code` does not derive.
fn lost_traits(recorded: &str, code: &str) -> Vec<String> {
    let today = derived_traits(code);
    let mut lost = Vec::new();
    for line in recorded.lines() {
        let (name, traits) = line.split_once(": ").unwrap();
        for derived in traits.split(' ') {
            let is_kept = today.get(name).is_some_and(|traits| traits.contains(&derived));
            let is_known = derived == "Copy" && LOST_COPY_IN_0_4_0.contains(&name);
            if !is_kept && !is_known {
                lost.push(format!("{name}: {derived}"));
            }
        }
    }
    lost
}

fn listing(code: &str) -> String {
    derived_traits(code).iter().map(|(name, traits)| format!("{name}: {}\n", traits.join(" "))).collect()
}

#[test]
fn messages_keep_their_traits() {
    if let Ok(release) = std::env::var("EGGS_COMPAT_RECORD") {
        std::fs::write(releases().join(release).join("traits.txt"), listing(CODE)).unwrap();
    }
    let folders = std::fs::read_dir(releases()).unwrap().map(|entry| entry.unwrap().path());
    // Rust programs are supported from 0.2.0 on, and each of those releases has an API listing.
    let folders: Vec<PathBuf> = folders.filter(|folder| folder.join("api.txt").exists()).collect();
    assert!(!folders.is_empty());
    for folder in folders {
        let file = folder.join("traits.txt");
        let recorded =
            std::fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        assert!(recorded.lines().count() > 300, "{} is incomplete", file.display());
        let lost = lost_traits(&recorded, CODE);
        assert!(lost.is_empty(), "these traits of {} are lost:\n{}", file.display(), lost.join("\n"));
    }
}

#[test]
fn a_lost_trait_is_reported() {
    let released = "\
#[derive(Clone, Copy, Eq)]
pub struct Request {}
pub mod request {
    #[derive(Clone, Eq)]
    pub enum Body {}
}";
    let lost_after = |from, to| lost_traits(&listing(released), &released.replace(from, to));
    assert_eq!(lost_after(", Eq", ""), ["Request: Eq", "request::Body: Eq"]);
    assert_eq!(lost_after(", Copy", ""), ["Request: Copy"]);
    assert_eq!(lost_after(", Eq", ", Eq, Hash"), [""; 0]);
}
