//! Turns rustdoc's JSON into sorted lines, each of which is one fact that a caller can rely on.
//!
//! The listing contains everything that the public (offered) crates export, and the types of our other crates
//! that appear in those exports. Items are named by their public paths, so moving one to another file changes
//! nothing. Facts that cargo-semver-checks also verifies are marked, so that `client/api.txt` can omit them.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use serde_json::Value;

use super::signature::{Signatures, list, tagged, text};

/// Paths that are left out of the listing. The first two are for our own programs, and the last two for the
/// dashboard. The messages in the third may gain fields and variants, and `proto/tests/promised.rs` checks
/// them for other changes.
pub const LEFT_OUT: [&str; 5] = [
    "eggs_client::internal::",
    "eggs_client::upkeep::",
    "eggs_proto::pb::",
    "eggs_client::Client::trust",
    "eggs_client::ClientBuilder::connect_showing",
];
/// Traits that the compiler implements and that programs do not depend on.
const UNINTERESTING: [&str; 6] =
    ["Freeze", "RefUnwindSafe", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin", "UnwindSafe"];
/// The traits whose loss cargo-semver-checks reports. It does not know others of the standard library, not
/// even `Default`.
const COMPARED_BY_SEMVER_CHECKS: [&str; 11] =
    ["Clone", "Copy", "Debug", "Eq", "Hash", "Ord", "PartialEq", "PartialOrd", "Send", "Sync", "Unpin"];

/// An item, with the JSON of its crate.
#[derive(Clone, Copy)]
struct RustdocItem<'a> {
    krate: &'a Value,
    json: &'a Value,
}

impl<'a> RustdocItem<'a> {
    fn root(krate: &'a Value) -> RustdocItem<'a> {
        RustdocItem { krate, json: &krate["index"][krate["root"].to_string()] }
    }

    fn name(self) -> &'a str {
        text(&self.json["name"])
    }

    /// Returns the public items among those with the given IDs.
    fn children(self, ids: &'a Value) -> impl Iterator<Item = RustdocItem<'a>> {
        let found = list(ids).iter().filter_map(move |id| self.krate["index"].get(id.to_string()));
        found.map(move |json| RustdocItem { json, ..self })
    }
}

struct ApiListingBuilder<'a> {
    /// All items of the crates, by the path at which they are defined.
    defined: BTreeMap<String, RustdocItem<'a>>,
    /// Definition paths of the types that the lines mention.
    exposed: Vec<String>,
    /// The names of the crates that are documented as public API.
    offered: Vec<&'a str>,
    lines: BTreeSet<String>,
    /// The lines whose facts cargo-semver-checks verifies.
    redundant: BTreeSet<String>,
    hidden: BTreeSet<String>,
}

pub struct ApiListing {
    /// All lines. The listings of releases up to 0.5.0 are complete, so they are compared with this text.
    pub text: String,
    /// Only the lines whose facts cargo-semver-checks cannot see.
    pub beyond_semver_checks: String,
    /// The paths of the listed items that are `#[doc(hidden)]`.
    pub hidden: BTreeSet<String>,
}

pub fn of(offered: &[Value], exposed: &[Value]) -> Result<ApiListing> {
    let crates = offered.iter().chain(exposed);
    let mut listing = ApiListingBuilder {
        defined: BTreeMap::new(),
        exposed: Vec::new(),
        offered: offered.iter().map(|krate| RustdocItem::root(krate).name()).collect(),
        lines: BTreeSet::new(),
        redundant: BTreeSet::new(),
        hidden: BTreeSet::new(),
    };
    for krate in crates.clone() {
        let items = krate["index"].as_object().context("no index")?.values();
        let defined =
            items.filter_map(|json| Some((definition(krate, &json["id"])?, RustdocItem { krate, json })));
        listing.defined.extend(defined);
    }
    let roots: Vec<RustdocItem<'_>> = crates.map(RustdocItem::root).collect();
    let exports = roots.iter().map(|root| listing.exports(root.name(), *root)).collect::<Result<Vec<_>>>()?;
    for (path, item) in exports[..offered.len()].iter().flatten() {
        listing.describe(path, *item);
    }
    let mut seen = BTreeSet::new();
    while let Some(definition) = listing.exposed.pop() {
        let (krate, _) = definition.split_once("::").unwrap_or_default();
        let is_ours = krate.starts_with("eggs_") || krate == roots[0].name();
        if !is_ours || !seen.insert(definition.clone()) {
            continue;
        }
        let item = listing.find(&definition)?;
        let paths = exports.iter().flatten().filter(|(_, other)| std::ptr::eq(other.json, item.json));
        let paths = paths.map(|(path, _)| path).filter(|path| path.starts_with(&format!("{krate}::")));
        // List the type under a placeholder path if it has no public one, because callers can use a type that
        // they cannot name.
        let unnamed = format!("{krate}::?::{}", item.name());
        listing.describe(paths.min_by_key(|path| path.len()).unwrap_or(&unnamed), item);
    }
    let text = listing.lines.iter().map(|line| format!("{line}\n")).collect();
    let beyond_semver_checks =
        listing.lines.difference(&listing.redundant).map(|line| format!("{line}\n")).collect();
    Ok(ApiListing { text, beyond_semver_checks, hidden: listing.hidden })
}

/// Returns the path at which an item is defined. Unlike IDs, this path is the same in the JSON of every
/// crate.
fn definition(krate: &Value, id: &Value) -> Option<String> {
    let path = krate["paths"][id.to_string()]["path"].as_array()?;
    Some(path.iter().map(text).collect::<Vec<_>>().join("::"))
}

impl<'a> ApiListingBuilder<'a> {
    fn find(&self, definition: &str) -> Result<RustdocItem<'a>> {
        let missing = || {
            format!("the API exposes {definition}: hide it, or add its crate to EXPOSED in xtask/src/api.rs")
        };
        self.defined.get(definition).copied().with_context(missing)
    }

    /// Returns all public paths below a module.
    fn exports(&self, path: &str, module: RustdocItem<'a>) -> Result<Vec<(String, RustdocItem<'a>)>> {
        let mut found = Vec::new();
        for mut item in module.children(&module.json["inner"]["module"]["items"]) {
            let mut path_of_item = format!("{path}::{}", item.name());
            if let ("use", used) = tagged(&item.json["inner"]) {
                let definition = definition(item.krate, &used["id"]).unwrap_or_default();
                // An item of a foreign crate is listed as its `use` declaration.
                if let Some(json) = item.krate["index"].get(used["id"].to_string()) {
                    item.json = json;
                } else if definition.starts_with("eggs_") {
                    item = self.find(&definition)?;
                }
                path_of_item = if used["is_glob"] == true {
                    path.to_owned()
                } else {
                    format!("{path}::{}", text(&used["name"]))
                };
            }
            match tagged(&item.json["inner"]) {
                ("module", _) => found.extend(self.exports(&path_of_item, item)?),
                _ => found.push((path_of_item, item)),
            }
        }
        Ok(found)
    }

    /// Adds a line with a fact that cargo-semver-checks verifies if it can see the item. The tool sees only
    /// items that a public (offered) crate defines itself, and that have a public path in that crate.
    fn add_shape(&mut self, path: &str, item: RustdocItem<'a>, line: String) {
        let krate = RustdocItem::root(item.krate).name();
        let is_defined_there = path.split("::").next() == Some(krate);
        if self.offered.contains(&krate) && is_defined_there && !path.contains("::?::") {
            self.redundant.insert(line.clone());
        }
        self.lines.insert(line);
    }

    fn describe(&mut self, path: &str, item: RustdocItem<'a>) {
        if LEFT_OUT.iter().any(|&left| path == left || left.ends_with("::") && path.starts_with(left)) {
            return;
        }
        let is_hidden = item.json["attrs"].to_string().contains("doc(hidden)");
        if is_hidden {
            self.hidden.insert(path.to_owned());
        }
        let (kind, inner) = tagged(&item.json["inner"]);
        let mut signatures = Signatures::new(item.krate);
        let signature = signatures.item(kind, inner);
        let line = format!("{path}: {signature}");
        // A bare kind, such as `struct`, only says that the item exists. A hidden item keeps its line, to
        // record that it is part of the stable API.
        if signature == kind && !is_hidden {
            self.add_shape(path, item, line);
        } else {
            self.lines.insert(line);
        }
        self.exposed.extend(signatures.named.iter().filter_map(|id| definition(item.krate, id)));
        match (kind, tagged(&inner["kind"])) {
            ("struct" | "variant", ("tuple", fields)) => {
                self.members(path, ".", item, fields, list(fields).contains(&Value::Null));
            }
            ("struct" | "variant", (_, body)) => {
                self.members(path, ".", item, &body["fields"], body["has_stripped_fields"] == true);
            }
            ("enum", _) => {
                self.members(path, "::", item, &inner["variants"], inner["has_stripped_variants"] == true);
            }
            ("trait", _) => self.trait_items(path, item, &inner["items"]),
            _ => {}
        }
        for block in item.children(&inner["impls"]) {
            self.implementation(path, block);
        }
    }

    /// Lists fields or variants. If callers can name all of them in a literal or a pattern, one line has all
    /// their names.
    fn members(
        &mut self,
        path: &str,
        separator: &str,
        item: RustdocItem<'a>,
        ids: &'a Value,
        has_private: bool,
    ) {
        for member in item.children(ids) {
            self.describe(&format!("{path}{separator}{}", member.name()), member);
        }
        let is_open = has_private || list(&item.json["attrs"]).iter().any(|name| name == "non_exhaustive");
        let is_plain_variant = item.json["inner"]["variant"]["kind"] == "plain";
        if !is_open && !is_plain_variant {
            self.add_shape(path, item, format!("{path}: has only {}", names(item.children(ids))));
        }
    }

    fn trait_items(&mut self, path: &str, item: RustdocItem<'a>, ids: &'a Value) {
        for member in item.children(ids) {
            self.describe(&format!("{path}::{}", member.name()), member);
        }
        let required = item.children(ids).filter(|member| match tagged(&member.json["inner"]) {
            ("function", function) => function["has_body"] == false,
            ("assoc_const", constant) => constant["value"].is_null(),
            (_, associated) => associated["type"].is_null(),
        });
        self.add_shape(path, item, format!("{path}: requires only {}", names(required)));
    }

    fn implementation(&mut self, path: &str, block: RustdocItem<'a>) {
        let inner = &block.json["inner"]["impl"];
        if inner["trait"].is_null() {
            for member in block.children(&inner["items"]) {
                self.describe(&format!("{path}::{}", member.name()), member);
            }
            return;
        }
        let is_uninteresting = UNINTERESTING.iter().any(|name| text(&inner["trait"]["path"]) == *name);
        if is_uninteresting || inner["is_negative"] == true || !inner["blanket_impl"].is_null() {
            return;
        }
        let mut signatures = Signatures::new(block.krate);
        let mut line = format!("{path}: {}", signatures.item("impl", inner));
        for member in block.children(&inner["items"]) {
            if let ("assoc_type", associated) = tagged(&member.json["inner"]) {
                line += &format!(", {} = {}", member.name(), signatures.of_type(&associated["type"]));
            }
        }
        // Conversions from types of our internal crates are not part of the public API.
        let mut named = signatures.named.iter().filter_map(|id| definition(block.krate, id));
        if !named.all(|name| !name.starts_with("eggs_") || self.defined.contains_key(&name)) {
            return;
        }
        // cargo-semver-checks ignores handwritten implementations, and the bounds of generic ones.
        let is_derived = list(&block.json["attrs"]).iter().any(|name| name == "automatically_derived");
        let is_compared = COMPARED_BY_SEMVER_CHECKS.contains(&text(&inner["trait"]["path"]));
        let is_generic = !list(&inner["generics"]["params"]).is_empty();
        if (is_derived || inner["is_synthetic"] == true) && is_compared && !is_generic {
            self.add_shape(path, block, line);
        } else {
            self.lines.insert(line);
        }
    }
}

fn names<'a>(items: impl Iterator<Item = RustdocItem<'a>>) -> String {
    let mut names: Vec<&str> = items.map(RustdocItem::name).collect();
    names.sort_unstable();
    if names.is_empty() { "nothing".to_owned() } else { names.join(", ") }
}
