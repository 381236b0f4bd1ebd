//! Finds directories below `/` with policies that the disks cannot meet.
//!
//! No service lists the storage policies, so this searches the directories nearest to `/`, where users
//! usually set them. The search has a time limit, because a large tree would take hours.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_client::upkeep::walk_levels;
use eggs_client::{Client, ListOptions};
use eggs_proto::pb::{BlockServiceInfo, Policies};
use eggs_proto::{InodeId, InodeType, policy};
use eggs_shuckle_core::Kind;
use eggs_shuckle_core::findings::{Finding, Severity};
use eggs_trees::path::escape;
use eggs_trees::policy::shortages;

use super::finding::{named, note, problem};

/// How long the search may take.
const SEARCH_MAX: Duration = Duration::from_secs(3);
/// Timeout for listing one directory, so that a directory whose shard is offline does not use up the whole
/// search time.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of directories that are searched.
const DIRECTORIES_MAX: usize = 1000;
/// Maximum number of names that are read from each directory.
const NAMES_MAX: u32 = 1000;

#[derive(Debug, Clone)]
pub struct PolicyDirectory {
    pub directory: InodeId,
    /// The directory's path without a trailing slash, so it is empty for `/`.
    path: Vec<u8>,
    /// The effective policies of the directory.
    pub policies: Policies,
    /// Whether the directory sets a storage policy of its own.
    has_own: bool,
}

impl PolicyDirectory {
    pub fn root(policies: &Policies) -> PolicyDirectory {
        PolicyDirectory {
            directory: InodeId::ROOT,
            path: Vec::new(),
            policies: policies.clone(),
            has_own: false,
        }
    }

    /// Returns the directory's human-readable path.
    pub fn shown(&self) -> String {
        if self.path.is_empty() { "/".to_owned() } else { escape(&self.path) }
    }
}

/// Returns the directories below `/` that set storage policies of their own. `root` holds the policies of
/// `/`.
pub async fn search(client: &Client, root: &Policies) -> Vec<PolicyDirectory> {
    let enter = |place| async move {
        let below = directories_in(client, place).await;
        Ok((below.iter().filter(|place| place.has_own).cloned().collect::<Vec<_>>(), below))
    };
    let top = vec![PolicyDirectory::root(root)];
    let mut found = Vec::new();
    let walk = walk_levels(top, DIRECTORIES_MAX, enter, |_, with_own| found.extend(with_own));
    // On a timeout, return what has been found so far.
    let _ = tokio::time::timeout(SEARCH_MAX, walk).await;
    found
}

/// Returns the subdirectories of `above`. Returns none if it cannot be read, since other findings report the
/// cause.
async fn directories_in(client: &Client, above: PolicyDirectory) -> Vec<PolicyDirectory> {
    let options = ListOptions { attributes: true, page: NAMES_MAX, ..ListOptions::default() };
    let mut listing = client.list_inode(above.directory, options);
    let Ok(Ok(Some(entries))) = tokio::time::timeout(LIST_TIMEOUT, listing.next_page()).await else {
        return Vec::new();
    };
    let directories = entries.into_iter().filter(|entry| entry.kind() == InodeType::Directory);
    let places = directories.filter_map(|entry| {
        let own = entry.metadata?.policies?;
        Some(PolicyDirectory {
            directory: entry.target,
            path: [&above.path[..], &b"/"[..], &entry.name[..]].concat(),
            has_own: own.span.is_some() || own.block.is_some(),
            policies: policy::inherit(own, &above.policies),
        })
    });
    places.collect()
}

/// Returns findings for policies of these directories that the disks cannot meet. Shortages that also affect
/// `/` are left out.
pub fn find(places: &[PolicyDirectory], root: &Policies, disks: &[BlockServiceInfo]) -> Vec<Finding> {
    let said = shortages(root, disks);
    let mut lacking: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for place in places {
        for shortage in shortages(&place.policies, disks) {
            if shortage.prevents_writes && !said.contains(&shortage) {
                lacking.entry(shortage.to_string()).or_default().push(place.shown());
            }
        }
    }
    let found = lacking.into_iter().map(|(shortage, paths)| {
        let what = format!("{}: {shortage}", named(paths.iter().map(String::as_str)));
        problem(
            Kind::TooFewDisks,
            what,
            "add disks, or set another policy there: `eggsctl policy set --help`",
        )
    });
    found.collect()
}

/// Returns findings for policies of `/` that the disks cannot meet.
pub fn find_at_root(root: &Policies, disks: &[BlockServiceInfo]) -> Vec<Finding> {
    let found = shortages(root, disks).into_iter().map(|shortage| {
        let text = shortage.to_string();
        if !shortage.prevents_writes {
            let advice = "files are as safe as the current hosts allow; add hosts to make them safer";
            return note(Kind::TooFewDomains, text, advice);
        }
        let command = "eggsctl policy set --help";
        let advice = format!("add disks, or set another span policy: `{command}`");
        Finding::new(Kind::TooFewDisks, Severity::Critical, text, advice).with_command(command)
    });
    found.collect()
}

#[cfg(test)]
mod tests {
    use eggs_proto::limits::{BLOCK_BYTES_MAX, CLASS_FLASH, CLASS_HDD};
    use eggs_proto::pb::{BlockPolicy, BlockRule};

    use super::*;

    #[test]
    fn unsatisfiable_policy_is_reported_with_its_directory() {
        let root = policy::defaults();
        let disk = |id: u64| BlockServiceInfo {
            id,
            storage_class: u32::from(CLASS_FLASH),
            failure_domain: format!("d{id}"),
            ..BlockServiceInfo::default()
        };
        let disks: Vec<BlockServiceInfo> = (0..6).map(disk).collect();
        let place = |path: &str, class: u8| {
            let rule = BlockRule { max_size: BLOCK_BYTES_MAX, storage_class: u32::from(class) };
            let own = Policies { block: Some(BlockPolicy { rules: vec![rule] }), ..Policies::default() };
            let policies = policy::inherit(own, &root);
            PolicyDirectory { directory: InodeId::ROOT, path: path.into(), policies, has_own: true }
        };
        assert!(find(&[place("/f", CLASS_FLASH)], &root, &disks).is_empty());
        let found = find(&[place("/w/h", CLASS_HDD), place("/v", CLASS_HDD)], &root, &disks);
        let what: Vec<&str> = found.iter().map(|finding| finding.text.as_str()).collect();
        assert!(what.len() == 2 && what[0].starts_with("/v, /w/h: 4+2 needs 6 HDD disks"), "{what:?}");
        // The policies of `/` have the same shortage, which is already reported for `/`.
        assert!(find(&[place("/f", CLASS_FLASH)], &root, &disks[..1]).is_empty());
    }
}
