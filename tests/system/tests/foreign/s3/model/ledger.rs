//! The reference model: the contents of each path after each step, and the versions that S3 has listed.
//! Contents are identified by their size.

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::Time;

/// The size of each file, by its path.
pub type Tree = BTreeMap<String, u64>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    pub path: String,
    /// Timestamp in S3's format, which sorts chronologically.
    pub time: String,
    /// Size in bytes, or `None` for a delete marker.
    pub size: Option<u64>,
    pub id: String,
}

pub struct Moment {
    pub at: Time,
    /// Time of the newest version at that moment.
    pub newest: String,
    pub tree: Tree,
}

#[derive(Default)]
pub struct Ledger {
    pub moments: Vec<Moment>,
    pub versions: BTreeSet<Version>,
    /// Locked versions, with their metadata.
    pub locked: BTreeMap<Version, String>,
    /// Paths that have lost versions on purpose, so that S3 cannot restore them.
    pub thinned: BTreeSet<String>,
    /// Contents that a purged path has had. These contents may disappear from all their keys.
    pub purged: BTreeSet<u64>,
    /// The contents that each path has had.
    pub had: BTreeSet<(String, u64)>,
}

/// Returns the text of every element with this name.
pub fn elements<'a>(xml: &'a str, name: &str) -> Vec<&'a str> {
    let end = format!("</{name}>");
    xml.split(&format!("<{name}>")).skip(1).filter_map(|rest| rest.split(&end).next()).collect()
}

/// Parses a page of a listing into versions, each with a flag that says whether it is the latest.
pub fn parse(bucket: &str, xml: &str) -> Vec<(Version, bool)> {
    let version = |xml: &str| {
        let field = |name| elements(xml, name).concat();
        let path = format!("{bucket}/{}", field("Key"));
        (
            Version {
                path,
                time: field("LastModified"),
                size: field("Size").parse().ok(),
                id: field("VersionId"),
            },
            field("IsLatest") == "true",
        )
    };
    let all = elements(xml, "Version").into_iter().chain(elements(xml, "DeleteMarker")).map(version);
    all.filter(|(version, _)| !version.path.ends_with('/')).collect()
}

impl Ledger {
    /// Checks rules 1 and 2 against the versions that are `listed` now. The step was allowed to remove
    /// versions for which `ends` returns true.
    pub fn check_kept(
        &mut self,
        listed: BTreeSet<Version>,
        ends: impl Fn(&Version) -> bool,
    ) -> Result<(), String> {
        let ends =
            |version: &Version| ends(version) || version.size.is_some_and(|size| self.purged.contains(&size));
        for lost in self.versions.difference(&listed) {
            if lost.size.is_some() && (!ends(lost) || self.locked.contains_key(lost)) {
                return Err(format!("{lost:?} is lost; now there are {:#?}", of_path(&listed, &lost.path)));
            }
            self.thinned.extend(ends(lost).then(|| lost.path.clone()));
        }
        self.had.extend(listed.iter().filter_map(|version| Some((version.path.clone(), version.size?))));
        self.versions = listed;
        Ok(())
    }

    /// Checks rule 1: a restore based on version times, as rclone does it, reproduces the tree of each
    /// moment.
    pub fn check_restores(&self, is_versioned: impl Fn(&str) -> bool) -> Result<(), String> {
        for (step, Moment { newest, tree, .. }) in self.moments.iter().enumerate() {
            let paths = self.versions.iter().map(|version| &version.path).chain(tree.keys());
            for path in paths
                .filter(|path| is_versioned(path) && !self.thinned.contains(*path))
                .collect::<BTreeSet<_>>()
            {
                let mut then = of_path(&self.versions, path);
                then.retain(|version| version.time <= *newest);
                // Within a millisecond, the order is not known.
                let last =
                    then.iter().filter(|version| then.last().is_some_and(|last| last.time == version.time));
                let mut sizes = last.map(|version| version.size).chain(then.is_empty().then_some(None));
                if !sizes.any(|size| size.as_ref() == tree.get(path)) {
                    return Err(format!(
                        "after step {step}, {path} had {:?}; a restore sees {then:#?}",
                        tree.get(path)
                    ));
                }
            }
        }
        Ok(())
    }
}

fn of_path<'a>(versions: &'a BTreeSet<Version>, path: &str) -> Vec<&'a Version> {
    versions.iter().filter(|version| version.path == path).collect()
}
