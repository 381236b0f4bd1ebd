//! Checks that imports within a crate go in one direction: its top-level modules must not form a cycle, and
//! no `eggsctl` command may import another command.
//!
//! The check scans the text without parsing it. It considers every path that begins with `crate::` or
//! `super::`, outside of comments and tests.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::Result;

use crate::steps::root;

const CHECKED: [&str; 4] = ["base/consensus/src", "client/src", "client/trees/src", "client/eggsctl/src"];

/// The source text of each file, keyed by module path, such as `commands::ls`. The key of the crate root is
/// the empty string.
type Sources = BTreeMap<String, String>;
/// The imports of each top-level module.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// Returns one message for each import cycle, and for each command that imports another command.
pub fn wrong() -> Result<Vec<String>> {
    let mut wrong = Vec::new();
    for folder in CHECKED {
        let mut sources = Sources::new();
        read(&root().join(folder), "", &mut sources)?;
        wrong.extend(violations_in(&sources).iter().map(|line| format!("{folder}: {line}")));
    }
    Ok(wrong)
}

fn read(folder: &Path, module: &str, sources: &mut Sources) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let module = match &*path.file_stem().unwrap_or_default().to_string_lossy() {
            "tests" => continue,
            "lib" | "main" | "mod" => module.to_owned(),
            name => format!("{module}::{name}").trim_start_matches(':').to_owned(),
        };
        if path.is_dir() {
            read(&path, &module, sources)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            sources.insert(module, fs::read_to_string(&path)?);
        }
    }
    Ok(())
}

fn violations_in(sources: &Sources) -> BTreeSet<String> {
    // `crate::Name` counts as an import of the module from which the crate root re-exports that name.
    let exports = sources.get("").map(|text| paths(text)).unwrap_or_default();
    let home = |name: &str| {
        let exported = exports.iter().find(|path| path.len() > 1 && path[path.len() - 1] == name);
        let homes = [name].into_iter().chain(exported.into_iter().flatten().map(String::as_str));
        homes.map(str::to_owned).find(|home| sources.contains_key(home))
    };
    let mut graph = Graph::new();
    let mut wrong = BTreeSet::new();
    for (module, text) in sources.iter().filter(|(module, _)| !module.is_empty()) {
        let from: Vec<&str> = module.split("::").collect();
        for path in paths(text) {
            let supers = path.iter().take_while(|part| *part == "super").count();
            let kept = if path[0] == "crate" {
                0
            } else if supers > 0 {
                from.len().saturating_sub(supers)
            } else {
                continue;
            };
            let to: Vec<&str> = from[..kept]
                .iter()
                .copied()
                .chain(path[supers.max(1)..].iter().map(String::as_str))
                .collect();
            if let (["commands", one, ..], ["commands", other, ..]) = (&from[..], &to[..])
                && one != other
            {
                wrong.insert(format!("the command {one} imports the command {other}"));
            }
            let imported = to.first().and_then(|name| home(name)).filter(|home| home != from[0]);
            graph.entry(from[0].to_owned()).or_default().extend(imported);
        }
    }
    for (module, imports) in &graph {
        let back = imports.iter().filter(|import| reaches(&graph, import, module, &mut BTreeSet::new()));
        wrong.extend(back.map(|import| format!("{module} imports {import}, which leads back to {module}")));
    }
    wrong
}

fn reaches<'a>(graph: &'a Graph, from: &'a str, to: &str, seen: &mut BTreeSet<&'a str>) -> bool {
    from == to
        || seen.insert(from)
            && graph.get(from).into_iter().flatten().any(|next| reaches(graph, next, to, seen))
}

/// Returns all paths in the code of a file, split into segments. `a::{b, c}` counts as two paths.
fn paths(text: &str) -> Vec<Vec<String>> {
    let lines = text.lines().take_while(|line| !matches!(*line, "mod tests {" | "pub(crate) mod tests {"));
    let code: Vec<&str> = lines.filter(|line| !line.trim_start().starts_with("//")).collect();
    let code = code.join("\n") + "\n";
    // `open` holds the path prefix in front of each brace that is still open.
    let mut found = Vec::new();
    let mut path = String::new();
    let mut open = Vec::<String>::new();
    for letter in code.chars() {
        if letter.is_alphanumeric() || matches!(letter, '_' | ':') {
            path.push(letter);
            continue;
        }
        let whole = open.concat() + &path;
        if letter == '{' && path.ends_with("::") {
            open.push(path.clone());
        } else if !path.is_empty() && whole.contains("::") {
            found.push(whole.split("::").map(str::to_owned).collect());
        }
        if letter == '}' {
            open.pop();
        }
        path.clear();
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wrong(files: &[(&str, &str)]) -> Vec<String> {
        let sources = files.iter().map(|&(module, text)| (module.to_owned(), text.to_owned()));
        violations_in(&sources.collect()).into_iter().collect()
    }

    #[test]
    fn cycles_are_found_in_every_import_syntax() {
        let with = |text| {
            wrong(&[("", "pub use a::{One, Two};"), ("a", "use crate::b::B;"), ("b", ""), ("b::inner", text)])
        };
        for text in ["use crate::{b::B, a::{x, y}};", "super::super::a::f()", "use crate::Two;"] {
            assert_eq!(
                with(text),
                ["a imports b, which leads back to a", "b imports a, which leads back to b"],
                "{text}"
            );
        }
        for text in ["use super::a;", "/// See [`crate::a`].", "mod tests {\n use crate::a;\n}"] {
            assert!(with(text).is_empty(), "{text}");
        }
    }

    #[test]
    fn a_command_may_not_import_another_command() {
        let files = [("commands::ls", "use super::cp::f;"), ("commands::cp::part", "use super::g;")];
        assert_eq!(wrong(&files), ["the command ls imports the command cp"]);
    }
}
