//! `complete`: prints the names that can complete a command line. The scripts from `completions` run it as
//! the user types.
//!
//! The output comes within [`TIMEOUT`], whatever the cluster does. The first line is `only`, or `files` if
//! local files are valid completions too. Each further line is an unquoted name. Exit code 1 means that no
//! cluster name is valid at that position.

mod line;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use eggs_client::{Client, Entry, ListOptions, Result};
use eggs_proto::limits::SHARDS;
use eggs_proto::{BlockServiceId, address, pb};
use eggs_report::disks::is_on;
use eggs_trees::{ClusterPath, Moment};

use self::line::{CompletionKind, CompletionRequest, asked, words};
use crate::args::shuckle_address;
use crate::context::CommandContext;
use crate::failure::{CommandFailure, DONE, Outcome};

/// The time limit for a completion, during which the shell is blocked.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of names to print. Users do not read longer lists.
const NAMES_MAX: usize = 1000;

/// Print the names that can complete a command line
#[derive(Debug, Args)]
pub struct CompleteArgs {
    /// The line up to the cursor
    line: String,
    /// The end of the line that the shell replaces, if that is not the whole last word
    part: Option<String>,
}

impl CompleteArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let mut command = (context.command_line)();
        command.build();
        let asked = asked(&command, &self.line).ok_or(CommandFailure::Reported)?;
        let kept = self.kept();
        let shuckle = shuckle(&asked, context);
        let (kept, shuckle) = kept.zip(shuckle).ok_or(CommandFailure::Reported)?;
        let names = names(&asked, shuckle).await;
        context.out.line(if asked.files { "files" } else { "only" })?;
        let words = names.into_iter().map(|name| asked.lead.clone() + &name);
        for word in words.filter(|word| !word.contains(char::is_control)) {
            word.strip_prefix(kept.as_str()).map_or(Ok(()), |rest| context.out.line(rest))?;
        }
        context.out.flush()?;
        // Exit directly, because a normal return would wait for background work such as a host name lookup.
        std::process::exit(DONE.into())
    }

    /// Returns the beginning of the last word that the shell does not replace with the completion.
    fn kept(&self) -> Option<String> {
        match &self.part {
            Some(part) => words(self.line.strip_suffix(part.as_str())?).pop(),
            None => Some(String::new()),
        }
    }
}

/// Returns the registry addresses given on the command line being completed, or else those that other
/// commands would use.
fn shuckle(asked: &CompletionRequest, context: &CommandContext) -> Option<Vec<String>> {
    match &asked.shuckle {
        Some(typed) => typed.split(',').map(|address| shuckle_address(address).ok()).collect(),
        None => Some(context.global.shuckle()),
    }
}

/// Returns the names that begin with the typed prefix, as far as they are found before the timeout.
async fn names(asked: &CompletionRequest, shuckle: Vec<String>) -> Vec<String> {
    let mut names = Vec::new();
    let fetched = tokio::time::timeout(TIMEOUT, fetch_names(asked, shuckle, &mut names)).await;
    names.retain(|name| name.starts_with(&asked.typed));
    if !names.is_empty() && !matches!(fetched, Ok(Ok(true))) {
        // Shells insert the common prefix of all names. The list is incomplete, so add a name that limits
        // that prefix to what was typed.
        names.push(format!("{}...", asked.typed));
    }
    names
}

/// Appends the candidate names to `names`. Returns false if the list was truncated.
async fn fetch_names(
    asked: &CompletionRequest,
    shuckle: Vec<String>,
    names: &mut Vec<String>,
) -> Result<bool> {
    let connect = || Client::builder().addresses(shuckle).timeout(TIMEOUT).connect();
    match asked.kind {
        CompletionKind::Path | CompletionKind::Deleted => {
            return paths(&connect().await?, asked, names).await;
        }
        CompletionKind::Disk => names.extend(disks(&connect().await?.cluster_map().await?, &asked.typed)),
        CompletionKind::Host => {
            let map = connect().await?.cluster_map().await?;
            names.extend(map.stores.into_iter().map(|store| store.host).collect::<BTreeSet<String>>());
        }
        CompletionKind::Moment | CompletionKind::Snapshot => {
            let word = if asked.kind == CompletionKind::Moment { Moment::of_snapshot } else { str::to_owned };
            let snapshots = connect().await?.snapshots().await?;
            names.extend(snapshots.iter().map(|snapshot| word(&snapshot.name)).collect::<BTreeSet<String>>());
        }
        CompletionKind::User => {
            names.extend(connect().await?.accounts().await?.into_iter().map(|user| user.name));
        }
        CompletionKind::Group => names.extend(groups(&asked.typed)),
    }
    Ok(true)
}

async fn paths(client: &Client, asked: &CompletionRequest, names: &mut Vec<String>) -> Result<bool> {
    let typed = &asked.typed;
    let (above, begun) = typed.split_at(typed.rfind('/').map_or(0, |slash| slash + 1));
    let above = if typed.is_empty() { "/" } else { above };
    // Relative paths and paths with `..` are not completed.
    let Ok(directory) = ClusterPath::parse(above.as_bytes()) else { return Ok(true) };
    let wants_deleted = asked.kind == CompletionKind::Deleted;
    let maps: &[bool] = if wants_deleted { &[true, false] } else { &[false] };
    for &dead in maps {
        let prefix = begun.as_bytes().to_vec().into();
        let options = ListOptions { dead, prefix, ..ListOptions::default() };
        let mut listing = client.list(directory.as_bytes(), options).await?;
        while let Some(page) = listing.next_page().await? {
            for entry in page.into_iter().filter(|entry| !wants_deleted || leads_to_deleted(entry)) {
                // A shell could not show names that are not UTF-8.
                let Ok(name) = std::str::from_utf8(&entry.name) else { continue };
                // Deleted directories cannot be listed, so nothing can follow their names.
                let end = if entry.target.is_directory() && !dead { "/" } else { "" };
                let name = format!("{above}{name}{end}");
                // One name may have been deleted many times.
                if names.last() == Some(&name) {
                    continue;
                }
                if names.len() == NAMES_MAX {
                    return Ok(false);
                }
                names.push(name);
            }
        }
    }
    Ok(true)
}

/// Returns whether an entry was deleted rather than moved away, or is a directory that may contain such
/// entries.
fn leads_to_deleted(entry: &Entry) -> bool {
    if entry.died_at.is_some() { entry.owned } else { entry.target.is_directory() }
}

/// Returns the names of the replication groups. Shard numbers are offered only once something was typed,
/// because there are many.
fn groups(typed: &str) -> Vec<String> {
    let words = ["all", "crossdir", "shuckle"].map(str::to_owned).into_iter();
    let numbers = (0..SHARDS).map(|number| number.to_string()).filter(|_| !typed.is_empty());
    words.chain(numbers).collect()
}

/// Returns, for each disk, the first of its names that begins with `typed`. The names are its folder (if no
/// other disk has the same one), `HOST:/FOLDER`, and its id.
fn disks(map: &pb::ClusterMapReply, typed: &str) -> Vec<String> {
    let mut folders = BTreeMap::<&str, usize>::new();
    for disk in &map.block_services {
        *folders.entry(&disk.path).or_default() += 1;
    }
    let name = |disk: &pb::BlockServiceInfo| {
        let mut hosts = map.stores.iter().map(|store| store.host.as_str());
        let host = hosts.find(|host| is_on(disk, host)).unwrap_or_else(|| address::host(&disk.address));
        let folder = Some(disk.path.clone()).filter(|path| folders[path.as_str()] == 1);
        let names =
            [folder, Some(format!("{host}:{}", disk.path)), Some(BlockServiceId(disk.id).to_string())];
        names.into_iter().flatten().find(|name| name.starts_with(typed))
    };
    map.block_services.iter().filter_map(name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_complete_to_the_name_form_being_typed() {
        let disk = |id, host: &str, path: &str| pb::BlockServiceInfo {
            id,
            failure_domain: host.to_owned(),
            address: format!("10.0.0.{id}:5003"),
            path: path.to_owned(),
            ..pb::BlockServiceInfo::default()
        };
        let store = |host: &str| pb::StoreInfo { host: host.to_owned(), ..pb::StoreInfo::default() };
        let map = pb::ClusterMapReply {
            stores: vec![store("a"), store("b")],
            block_services: vec![disk(1, "a", "/d/0"), disk(2, "b", "/d/0"), disk(3, "rack", "/d/1")],
            ..pb::ClusterMapReply::default()
        };
        assert_eq!(disks(&map, ""), ["a:/d/0", "b:/d/0", "/d/1"]);
        assert_eq!(disks(&map, "/"), ["/d/1"]);
        assert_eq!(disks(&map, "b:"), ["b:/d/0"]);
        assert_eq!(disks(&map, "10."), ["10.0.0.3:/d/1"]);
        assert_eq!(disks(&map, "0x0000000000000002"), ["0x0000000000000002"]);
    }

    #[test]
    fn completion_omits_the_prefix_that_the_shell_keeps() {
        let kept = |line: &str, part: Option<&str>| {
            CompleteArgs { line: line.to_owned(), part: part.map(str::to_owned) }.kept()
        };
        assert_eq!(kept("eggsctl sync . eggs:/d", None).as_deref(), Some(""));
        assert_eq!(kept("eggsctl sync . eggs:/d", Some("/d")).as_deref(), Some("eggs:"));
        assert_eq!(kept("eggsctl ls \"/a b", Some("/a b")).as_deref(), Some(""));
        assert_eq!(kept("eggsctl ls /a\"b c", Some("b c")).as_deref(), Some("/a"));
        assert_eq!(kept("eggsctl ls /a", Some("/b")), None);
    }
}
