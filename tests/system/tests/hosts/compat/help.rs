//! Extracts comparable facts from a `--help` text. The wording may change between releases, but the facts may
//! not.

use std::collections::BTreeSet;

/// An option or argument that is being parsed.
#[derive(Default)]
struct Item {
    /// The item's first line, such as `--listen <ADDR:PORT>` or `<PATH>...`.
    head: String,
    /// The description lines below the head.
    about: Vec<String>,
}

/// Returns the commands, options, aliases, defaults and values in a help text. A `needs …` fact marks a
/// required option or argument.
pub fn facts(help: &str) -> BTreeSet<String> {
    let mut facts = BTreeSet::new();
    let mut items: Vec<Item> = Vec::new();
    let mut heading = "";
    for line in help.lines() {
        let text = line.trim();
        let indent = line.len() - line.trim_start().len();
        if let Some(usage) = text.strip_prefix("Usage: ") {
            let needed = usage.split_whitespace().filter(|word| word.starts_with("--"));
            facts.extend(needed.map(|option| format!("needs {option}")));
        } else if indent == 0 && !text.is_empty() {
            heading = text;
        } else if heading == "Commands:" && indent == 2 {
            let (name, about) = text.split_once("  ").unwrap_or((text, ""));
            items.push(Item { head: format!("command {name}"), about: vec![about.trim().to_owned()] });
        } else if matches!(indent, 2 | 6) && text.starts_with(['-', '<', '[']) {
            items.push(Item { head: text.to_owned(), about: Vec::new() });
        } else if let Some(item) = items.last_mut().filter(|_| indent > 2) {
            item.about.push(text.to_owned());
        }
    }
    let mut arguments = 0;
    for item in &items {
        facts.extend(item.facts(&mut arguments));
    }
    facts
}

impl Item {
    fn facts(&self, arguments: &mut usize) -> Vec<String> {
        let about = self.about.join(" ");
        let names = if self.head.starts_with(['<', '[']) {
            let first = *arguments + 1;
            *arguments += self.head.split_whitespace().count();
            (first..=*arguments).map(|n| format!("argument {n}")).collect()
        } else {
            self.names(&about)
        };
        let needed = if self.head.starts_with('<') { &names[..] } else { &[] };
        let value = if self.head.contains('<') && self.head.starts_with('-') { " VALUE" } else { "" };
        let mut facts: Vec<String> = names.iter().map(|name| format!("{name}{value}")).collect();
        facts.extend(needed.iter().map(|name| format!("needs {name}")));
        if self.head.ends_with("...") {
            facts.extend(names.last().map(|name| format!("{name} may be repeated")));
        }
        let name = names.iter().find(|name| name.starts_with("--")).or(names.first()).cloned();
        let name = name.unwrap_or_default();
        for default in noted(&about, "default: ") {
            facts.push(format!("{name} is by default {}", figures(default)).trim_end().to_owned());
        }
        for variable in noted(&about, "env: ") {
            facts.push(format!("{name} is read from {}", variable.trim_end_matches('=')));
        }
        facts.extend(self.values(&about).iter().map(|value| format!("{name} takes {value}")));
        facts
    }

    /// Returns the item's names, including aliases.
    fn names(&self, about: &str) -> Vec<String> {
        let head = self.head.split(['<', '[']).next().unwrap_or_default();
        let kind = if head.starts_with("command ") { "command " } else { "" };
        let own = head.trim_end_matches("...").split(',').map(|name| name.trim().to_owned());
        let others = ["alias: ", "aliases: "].into_iter().flat_map(|note| noted(about, note));
        let others = others.flat_map(|names| names.split(", ")).map(|name| format!("{kind}{name}"));
        own.chain(others).collect()
    }

    /// Returns the item's possible values.
    fn values(&self, about: &str) -> Vec<String> {
        let inline = noted(about, "possible values: ").into_iter().flat_map(|values| values.split(", "));
        let listed = self.about.iter().skip_while(|line| *line != "Possible values:");
        let listed = listed.filter_map(|line| line.strip_prefix("- ")?.split(':').next());
        inline.chain(listed).map(str::to_owned).collect()
    }
}

/// Returns the rest of each bracketed annotation in `about` that starts with `note`.
fn noted<'a>(about: &'a str, note: &str) -> Vec<&'a str> {
    let after = about.split('[').filter_map(|part| part.strip_prefix(note));
    after.filter_map(|part| part.split(']').next()).collect()
}

/// Strips the plain words from a default that is described in prose. The wording may change, but numbers,
/// paths and options may not.
fn figures(default: &str) -> String {
    if !default.contains(' ') {
        return default.to_owned();
    }
    let words = default.split_whitespace().map(|word| word.trim_matches([',', '`']));
    let is_plain = |word: &str| word.chars().all(|letter| letter.is_ascii_lowercase() || letter == '\'');
    words.filter(|word| !is_plain(word)).collect::<Vec<_>>().join(" ")
}

#[test]
fn options_parsed_from_help_text_do_not_depend_on_its_wording() {
    let help = "Does it\n\nUsage: x y [OPTIONS] --data <DIR> <PATH>\n\nCommands:\n  ls    List [alias: list]\n  long  Words that\n        go on\n\n\
                Arguments:\n  <PATH>\n          What\n\nOptions:\n      --data <DIR>\n          Where [default: 8 in a new\n          directory, else none] [env: D=]\n\n\
                \x20 -r, --recursive\n          All\n          \n          [alias: -R]\n\n      --color <WHEN>\n          When\n\n          Possible values:\n          \
                - auto: On a terminal\n          - never\n          \n          [default: auto]\n";
    let expected = [
        "--color VALUE",
        "--color is by default auto",
        "--color takes auto",
        "--color takes never",
        "--data VALUE",
        "--data is by default 8",
        "--data is read from D",
        "--recursive",
        "-R",
        "-r",
        "argument 1",
        "command list",
        "command long",
        "command ls",
        "needs --data",
        "needs argument 1",
    ];
    assert_eq!(facts(help).into_iter().collect::<Vec<_>>(), expected);
}
