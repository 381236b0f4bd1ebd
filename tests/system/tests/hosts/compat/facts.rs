//! Sets of facts grouped by subject, stored in a human-readable file with one line per fact, indented below
//! its subject.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

#[derive(Debug, Default)]
pub struct Facts(BTreeMap<String, BTreeSet<String>>);

impl Facts {
    pub fn add(&mut self, subject: String, facts: BTreeSet<String>) {
        self.0.insert(subject, facts);
    }

    pub fn read(path: &Path) -> Facts {
        let text =
            std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let mut facts = Facts::default();
        let mut subject = String::new();
        for line in text.lines() {
            match line.strip_prefix("  ") {
                Some(fact) => drop(facts.0.entry(subject.clone()).or_default().insert(fact.to_owned())),
                None => line.clone_into(&mut subject),
            }
        }
        facts
    }

    pub fn write(&self, path: &Path) {
        let subject = |(subject, facts): (&String, &BTreeSet<String>)| {
            let facts: String = facts.iter().map(|fact| format!("  {fact}\n")).collect();
            format!("{subject}\n{facts}")
        };
        let text: String = self.0.iter().map(subject).collect();
        std::fs::write(path, text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    }

    /// Returns the facts that no longer hold in `now`. New features may be added, but new requirements
    /// (`needs …`) may not. Requirements may only be dropped.
    pub fn broken_by(&self, now: &Facts) -> Vec<String> {
        let mut broken = Vec::new();
        for (subject, facts) in &self.0 {
            let Some(now) = now.0.get(subject) else {
                broken.push(format!("{subject}: is gone"));
                continue;
            };
            let is_need = |fact: &&String| fact.starts_with("needs ");
            let gone = facts.difference(now).filter(|fact| !is_need(fact));
            broken.extend(gone.map(|fact| format!("{subject}: {fact}")));
            let needs = now.difference(facts).filter_map(|fact| fact.strip_prefix("needs "));
            broken.extend(needs.map(|needed| format!("{subject}: {needed} is required now")));
        }
        broken
    }
}

#[test]
fn removed_option_or_new_requirement_breaks_compatibility() {
    let facts = |facts: &[&str]| {
        let mut all = Facts::default();
        all.add("ls".to_owned(), facts.iter().map(|fact| (*fact).to_owned()).collect());
        all
    };
    let promised = facts(&["--long", "needs argument 1"]);
    assert!(promised.broken_by(&facts(&["--long", "--new"])).is_empty());
    assert_eq!(promised.broken_by(&facts(&["--new"])), ["ls: --long"]);
    assert_eq!(promised.broken_by(&facts(&["--long", "needs argument 2"])).len(), 1);
    assert_eq!(promised.broken_by(&Facts::default()), ["ls: is gone"]);
}
