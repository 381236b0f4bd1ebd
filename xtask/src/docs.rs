//! `cargo xtask docs`: collects the invariants from the crates that maintain them into
//! `docs/internals/invariants.md`.
//!
//! A crate lists its invariants at the top of its `lib.rs`, one item each: `- **SH-1** what always holds`.
//! The generated list is placed between two markers, and `ci` fails if it does not match the crates.

use std::fmt::Write as _;

use anyhow::{Context, Result, bail};
use clap::Args;

use crate::steps::root;

const DOCUMENT: &str = "docs/internals/invariants.md";
const BEGIN: &str = "<!-- invariants: cargo xtask docs -->\n";
const END: &str = "<!-- end of invariants -->\n";

/// Documentation pages, each with the example file that it embeds. The examples are compiled with the rest of
/// the workspace.
const EXAMPLES: &[(&str, &str)] = &[("docs/use/libraries.md", "client/examples/first.rs")];

/// The crates to collect invariants from, in reading order.
const CRATES: &[&str] = &[
    "base/consensus/machine",
    "base/consensus/core",
    "base/consensus",
    "base/consensus/service",
    "shard/core",
    "shard",
    "crossdir/core",
    "crossdir",
    "shuckle/core",
    "shuckle",
    "blockd/core",
    "blockd",
    "base/wire/core",
    "base/wire",
    "client/core",
    "janitor/core",
    "backup/core",
    "client",
    "gateways/mount/core",
    "gateways/mount",
    "chaos/core",
    "base/daemon",
    "gateways/dashboard",
    "gateways/s3",
    "deploy/embedded",
    "tests/simulation",
];

#[derive(Debug, Args)]
pub struct Docs {
    /// Only check whether the document is up to date
    #[arg(long)]
    check: bool,
}

impl Docs {
    pub fn run(&self) -> Result<()> {
        if self.check { check() } else { write() }
    }
}

pub fn check() -> Result<()> {
    let (old, new) = documents()?;
    if old != new {
        bail!("{DOCUMENT} does not match the invariants in the crates: run cargo xtask docs");
    }
    for (page, example) in EXAMPLES {
        let read = |path: &str| std::fs::read_to_string(root().join(path)).with_context(|| path.to_owned());
        if !read(page)?.contains(&format!("```rust\n{}```", read(example)?)) {
            bail!("{page} does not contain the current text of {example}");
        }
    }
    Ok(())
}

fn write() -> Result<()> {
    let (old, new) = documents()?;
    if old != new {
        std::fs::write(root().join(DOCUMENT), new)?;
        eprintln!("{DOCUMENT} written");
    }
    Ok(())
}

/// Returns the current and the expected contents of the document.
fn documents() -> Result<(String, String)> {
    let old = std::fs::read_to_string(root().join(DOCUMENT)).context(DOCUMENT)?;
    let (before, rest) = old.split_once(BEGIN).with_context(|| format!("{DOCUMENT}: no {BEGIN}"))?;
    let (_, after) = rest.split_once(END).with_context(|| format!("{DOCUMENT}: no {END}"))?;
    let mut list = String::new();
    for name in CRATES {
        let path = root().join(name).join("src/lib.rs");
        let source = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        section(&mut list, name, &invariants(&source));
    }
    let new = format!("{before}{BEGIN}{list}\n{END}{after}");
    Ok((old, new))
}

fn section(list: &mut String, name: &str, invariants: &[String]) {
    if invariants.is_empty() {
        return;
    }
    // Links are relative to `docs/internals/`.
    let _ = writeln!(list, "\n**[{name}](../../{name}/src/lib.rs)**\n");
    for invariant in invariants {
        let _ = writeln!(list, "- {invariant}");
    }
}

/// Returns the list items in a file's top comment that begin with a bold label such as `**SH-1**`.
fn invariants(source: &str) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    let mut open = false;
    for line in source.lines().map_while(|line| line.strip_prefix("//!")) {
        let item = line.trim_start().strip_prefix("- ");
        if let Some(item) = item {
            open = is_label(item);
            if open {
                found.push(plain(item));
            }
        } else if line.trim().is_empty() || !line.starts_with("  ") {
            open = false;
        } else if let (true, Some(last)) = (open, found.last_mut()) {
            last.push(' ');
            last.push_str(&plain(line.trim()));
        }
    }
    found
}

fn is_label(item: &str) -> bool {
    let label = item.strip_prefix("**").and_then(|rest| rest.split_once("**")).map(|(label, _)| label);
    let parts = label.and_then(|label| label.split_once('-'));
    parts.is_some_and(|(letters, number)| {
        letters.len() == 2 && letters.bytes().all(|b| b.is_ascii_uppercase()) && number.parse::<u32>().is_ok()
    })
}

/// Strips links to Rust items, which do not work in Markdown documents: [`Host::turn`] becomes `Host::turn`.
fn plain(text: &str) -> String {
    text.trim().replace("[`", "`").replace("`]", "`")
}

/// Returns the crates that have invariants but are missing from `CRATES`.
#[cfg(test)]
fn unlisted(root: &std::path::Path) -> Result<Vec<String>> {
    let mut unlisted = Vec::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory)? {
            let path = entry?.path();
            let name = path.strip_prefix(root)?.to_string_lossy().into_owned();
            let has_crates = ["base", "gateways", "deploy", "tests"].contains(&name.as_str());
            if !has_crates && !path.join("Cargo.toml").exists() {
                continue;
            }
            let source = std::fs::read_to_string(path.join("src/lib.rs")).unwrap_or_default();
            if !invariants(&source).is_empty() && !CRATES.contains(&name.as_str()) {
                unlisted.push(name);
            }
            directories.push(path);
        }
    }
    Ok(unlisted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invariants_are_extracted_from_crate_docs_with_their_continuation_lines() {
        let source = "//! A crate.\n//!\n//! - not one\n//! - **SH-1** Rows have a\n//!   known [`Tag`].\n//! - **SH-2** More.\n\
                      //!\n//!   after\n//! - **bold** not one\n//!   either\nmod x;\n//! - **SH-3** too late\n";
        assert_eq!(invariants(source), ["**SH-1** Rows have a known `Tag`.", "**SH-2** More."]);
    }

    #[test]
    fn every_crate_with_invariants_is_listed() {
        assert_eq!(unlisted(&root()).unwrap(), Vec::<String>::new());
    }
}
