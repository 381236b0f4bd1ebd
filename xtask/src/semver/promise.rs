//! The API that each release promised to Rust programs.
//!
//! cargo-semver-checks has no option to select items, but it respects `#[doc(hidden)]` and
//! `#[non_exhaustive]`. This module sets and removes those attributes in rustdoc's JSON, so that the tool
//! checks exactly what was promised.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::api::{LEFT_OUT, OFFERED};

const PROTO: &str = "eggs-proto";

/// The other libraries of 0.3.0. Their documentation declares only later additions to be internal.
const INTERNAL_AFTER_0_3_0: [&str; 32] = [
    "eggs-blockd",
    "eggs-blockd-core",
    "eggs-cache",
    "eggs-chaos",
    "eggs-chaos-core",
    "eggs-client-core",
    "eggs-cloud",
    "eggs-consensus",
    "eggs-consensus-core",
    "eggs-crossdir",
    "eggs-crossdir-core",
    "eggs-daemon",
    "eggs-dashboard",
    "eggs-embedded",
    "eggs-glob",
    "eggs-janitor",
    "eggs-janitor-core",
    "eggs-machine",
    "eggs-mount",
    "eggs-mount-core",
    "eggs-mount-point",
    "eggs-replica",
    "eggs-report-core",
    "eggs-s3",
    "eggs-s3-core",
    "eggs-setup",
    "eggs-shard",
    "eggs-shard-core",
    "eggs-shuckle",
    "eggs-shuckle-core",
    "eggs-wire",
    "eggs-wire-core",
];

/// The part of one library that a release promised.
#[derive(Debug, Clone, Copy)]
pub struct Promise {
    pub package: &'static str,
    scope: PromisedScope,
}

#[derive(Debug, Clone, Copy)]
enum PromisedScope {
    /// All public items except [`LEFT_OUT`]. The remaining `#[doc(hidden)]` items are included, because they
    /// are older names that programs still use.
    Offered,
    /// All public items that are not hidden.
    Documented,
    /// Only the module `pb`.
    Messages,
}

pub fn of(release: &str) -> Vec<Promise> {
    let all = |packages: &[&'static str], scope| {
        packages.iter().map(|&package| Promise { package, scope }).collect::<Vec<_>>()
    };
    match release {
        "0.1.0" | "0.2.0" => {
            [all(&["eggs-client"], PromisedScope::Offered), all(&[PROTO], PromisedScope::Documented)].concat()
        }
        "0.3.0" => [
            all(&OFFERED, PromisedScope::Offered),
            all(&[PROTO], PromisedScope::Documented),
            all(&INTERNAL_AFTER_0_3_0, PromisedScope::Documented),
        ]
        .concat(),
        _ => [all(&OFFERED, PromisedScope::Offered), all(&[PROTO], PromisedScope::Messages)].concat(),
    }
}

impl Promise {
    /// Prepares the JSON of the release and of the current code for the comparison.
    pub fn annotate(self, old: &mut Value, new: &mut Value) {
        // Unhide all current items, because code that uses an item still compiles after the item has become
        // `#[doc(hidden)]`.
        items(new).for_each(unhide);
        match self.scope {
            PromisedScope::Offered => items(old).filter(|item| !is_left_out(item)).for_each(unhide),
            PromisedScope::Documented => {}
            PromisedScope::Messages => hide_all_but_messages(old),
        }
        if self.package == PROTO {
            let_messages_grow(old);
            let_messages_grow(new);
        }
    }
}

fn items(krate: &mut Value) -> impl Iterator<Item = &mut Value> {
    krate["index"].as_object_mut().into_iter().flat_map(|index| index.values_mut())
}

fn add_attribute(item: &mut Value, attribute: Value) {
    if let Some(attributes) = item["attrs"].as_array_mut() {
        attributes.push(attribute);
    }
}

fn hidden() -> Value {
    json!({ "other": "#[doc(hidden)]" })
}

fn unhide(item: &mut Value) {
    if let Some(attributes) = item["attrs"].as_array_mut() {
        attributes.retain(|attribute| *attribute != hidden());
    }
}

fn is_left_out(item: &Value) -> bool {
    let mut names = LEFT_OUT.iter().filter_map(|path| path.trim_end_matches("::").rsplit("::").next());
    names.any(|name| item["name"] == name)
}

fn hide_all_but_messages(krate: &mut Value) {
    let top_level = krate["index"][krate["root"].to_string()]["inner"]["module"]["items"].clone();
    let top_level = top_level.as_array().map_or(&[][..], Vec::as_slice);
    for item in items(krate).filter(|item| top_level.contains(&item["id"]) && item["name"] != "pb") {
        add_attribute(item, hidden());
    }
}

/// Allows new fields in messages, and new variants in oneofs and enums. The protocol grows this way, and
/// `docs/use/libraries.md` tells programs to use `..Default::default()`, `..` and `_`.
fn let_messages_grow(krate: &mut Value) {
    let paths = krate["paths"].as_object().into_iter().flatten();
    let in_pb = paths.filter(|(_, summary)| summary["crate_id"] == 0 && summary["path"][1] == "pb");
    let types = in_pb.filter(|(_, summary)| summary["kind"] == "struct" || summary["kind"] == "enum");
    let ids: BTreeSet<String> = types.map(|(id, _)| id.clone()).collect();
    for item in items(krate).filter(|item| ids.contains(&item["id"].to_string())) {
        add_attribute(item, json!("non_exhaustive"));
    }
}
