//! Makes snapshots, and finds them by the paths that their directories have or had.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use eggs_client::{Client, ListOptions, ListedSnapshot, Snapshot};
use eggs_proto::{InodeId, Time};
use futures_util::future::BoxFuture;

use crate::error::unless_refused;
use crate::options::options;
use crate::path::escape;
use crate::retention::collect_soon;
use crate::{About, ClusterPath, DirectoryPaths, Error, Result, Trees, times};

/// The most directories that a refusal names.
const NAMED_MAX: usize = 8;

options! {
    /// Options of [`Trees::create_snapshot`]. Without any, the snapshot is of this instant and stays until it
    /// is removed.
    pub struct SnapshotOptions {
        /// Keeps the directory that had the path at this instant, as it was then. It may have been deleted
        /// since.
        at: Time,
        /// The cluster removes the snapshot after this time.
        lifetime: Option<Duration>,
        /// The name that the snapshot shows as its maker, instead of the login or user id of this process.
        made_by: Option<String>,
    }
}

/// The directory of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotOf {
    /// The path that it has now, had when the snapshot was made, or was deleted under.
    Path(ClusterPath),
    Inode(InodeId),
}

impl fmt::Display for SnapshotOf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SnapshotOf::Path(path) => path.fmt(f),
            SnapshotOf::Inode(inode) => write!(f, "inode {inode}"),
        }
    }
}

impl Trees {
    /// Keeps a directory readable as it is now, with everything below it. It takes no time and no space,
    /// however large the directory is.
    pub fn create_snapshot<'a>(
        &'a self,
        name: &'a str,
        path: &'a ClusterPath,
        options: &'a SnapshotOptions,
    ) -> BoxFuture<'a, Result<Snapshot>> {
        Box::pin(async move {
            let new = self.new_snapshot(name, path, options).await?;
            self.client.create_snapshot(new).await.about(path)
        })
    }

    /// As [`Trees::create_snapshot`], and for its `lifetime`, which is required, no login can remove it or
    /// purge what it has. Needs an admin of the cluster. With the name and instant of a snapshot that exists,
    /// this locks that one, or extends its lock.
    pub fn create_locked_snapshot<'a>(
        &'a self,
        name: &'a str,
        path: &'a ClusterPath,
        options: &'a SnapshotOptions,
    ) -> BoxFuture<'a, Result<ListedSnapshot>> {
        Box::pin(async move {
            let new = self.new_snapshot(name, path, options).await?;
            self.client.sure_date().await.about(path)?;
            self.client.create_locked_snapshot(new).await.about(path)
        })
    }

    async fn new_snapshot(
        &self,
        name: &str,
        path: &ClusterPath,
        options: &SnapshotOptions,
    ) -> Result<Snapshot> {
        let client = &self.client;
        let directory = client.at(options.at).directory(path).await.about(path)?;
        if !options.at.is_unset() {
            // No snapshot brings back what was purged. The first page is refused if the directory lacks
            // names. Single names cannot lack their versions, since the collector takes nothing that died as
            // recently as the oldest instant of a new snapshot. Directories below are not checked: there may
            // be millions, and a snapshot is made at once. Operations that read them at this instant say
            // which ones are not whole.
            directory
                .list(ListOptions { page: 1, ..ListOptions::default() })
                .next_page()
                .await
                .about(path)?;
        }
        Ok(Snapshot {
            name: name.to_owned(),
            directory: directory.inode(),
            // The answer of a shard has just brought the cluster's time up to date, so a snapshot of now has
            // all earlier changes.
            instant: options.at,
            until: options.lifetime.map(|lifetime| client.date().saturating_add(lifetime)),
            made_by: match (&options.made_by, client.login()) {
                (Some(name), _) => name.clone(),
                (None, Some(login)) => login.name.clone(),
                (None, None) => format!("uid {}", rustix::process::geteuid().as_raw()),
            },
            path: escape(path.as_bytes()),
        })
    }

    /// All snapshots, or those of the directories that have or had `path`, by path and instant. Those that a
    /// policy has made get the present path of their directory, or `inode 0x…` if it was deleted.
    pub fn snapshots<'a>(&'a self, path: Option<&'a ClusterPath>) -> BoxFuture<'a, Result<Vec<Snapshot>>> {
        Box::pin(async move {
            Ok(self.listed_snapshots(path).await?.into_iter().map(|listed| listed.snapshot).collect())
        })
    }

    /// As [`Trees::snapshots`], with their locks.
    pub fn listed_snapshots<'a>(
        &'a self,
        path: Option<&'a ClusterPath>,
    ) -> BoxFuture<'a, Result<Vec<ListedSnapshot>>> {
        Box::pin(async move {
            let mut all = self.client.listed_snapshots().await.about("")?;
            if let Some(path) = path {
                let found =
                    Candidates::by(&self.client, all.iter().map(candidate).collect(), path, None).await?;
                let found = found
                    .snapshots
                    .iter()
                    .map(|(_, found)| (found.directory, &found.name))
                    .collect::<BTreeSet<_>>();
                all.retain(|listed| found.contains(&(listed.snapshot.directory, &listed.snapshot.name)));
            }
            let mut paths = DirectoryPaths::new(&self.client);
            // The janitor knows only the inode.
            for listed in all.iter_mut().filter(|listed| listed.snapshot.path.is_empty()) {
                listed.snapshot.path = escape(&paths.directory(listed.listed_at).await.about("")?);
            }
            all.sort_by(|a, b| {
                (&a.snapshot.path, a.snapshot.instant).cmp(&(&b.snapshot.path, b.snapshot.instant))
            });
            Ok(all)
        })
    }

    /// Removes a snapshot. What only this one kept is soon removed permanently, so this fails if a path could
    /// mean several directories.
    pub fn remove_snapshot<'a>(&'a self, name: &'a str, of: &'a SnapshotOf) -> BoxFuture<'a, Result> {
        Box::pin(async move {
            let directory = self.directory_of_snapshot(name, of).await?;
            self.client.remove_snapshot(directory, name).await.about(of)?;
            collect_soon(&self.client, directory, of).await
        })
    }

    /// As [`Trees::remove_snapshot`], even if it is locked. Needs the cluster secret.
    pub fn remove_locked_snapshot<'a>(&'a self, name: &'a str, of: &'a SnapshotOf) -> BoxFuture<'a, Result> {
        Box::pin(async move {
            let directory = self.directory_of_snapshot(name, of).await?;
            self.client.remove_locked_snapshot(directory, name).await.about(of)?;
            collect_soon(&self.client, directory, of).await
        })
    }

    async fn directory_of_snapshot(&self, name: &str, of: &SnapshotOf) -> Result<InodeId> {
        let mut snapshots =
            self.client.listed_snapshots().await.about("")?.iter().map(candidate).collect::<Vec<_>>();
        let candidates = match of {
            SnapshotOf::Path(path) => Candidates::by(&self.client, snapshots, path, Some(name)).await?,
            SnapshotOf::Inode(inode) => {
                snapshots.retain(|(_, snapshot)| snapshot.directory == *inode && snapshot.name == name);
                Candidates { there: None, snapshots }
            }
        };
        candidates.only_one(name).map_err(|reason| Error::refused(of, reason))
    }
}

/// A snapshot, after the directory at which it is listed.
type Listed = (InodeId, Snapshot);

fn candidate(listed: &ListedSnapshot) -> Listed {
    (listed.listed_at, listed.snapshot.clone())
}

/// The snapshots that a path stands for.
struct Candidates {
    /// The directory that has the path now.
    there: Option<InodeId>,
    snapshots: Vec<Listed>,
}

impl Candidates {
    /// Finds the snapshots of the directory that has the path now, and of others that had it: a directory may
    /// have been moved or deleted since, and its snapshots still take space. With a name, finds only those
    /// that can be removed by it.
    async fn by(
        client: &Client,
        mut all: Vec<Listed>,
        path: &ClusterPath,
        name: Option<&str>,
    ) -> Result<Candidates> {
        let directory = match client.directory(path.as_bytes()).await {
            // It is not known what is there.
            Err(error) if error.refusal().is_none() => return Err(Error::of(path, error)),
            directory => directory.map(|directory| directory.inode()),
        };
        let there = directory.as_ref().ok().copied();
        all.retain(|(_, snapshot)| name.is_none_or(|name| snapshot.name == name));
        let (mut snapshots, others) = by_path(all, there, &escape(path.as_bytes()));
        // A removal takes what is listed with this path, if there is any. Deleted directories whose snapshots
        // have no path are listed by their inodes.
        if snapshots.is_empty() || name.is_none() {
            snapshots.extend(of_deleted(client, path, others).await?);
        }
        match directory {
            Err(error) if snapshots.is_empty() && error.is_not_found() => {
                let which = name.map(|name| format!(" {name}")).unwrap_or_default();
                let why = format!(
                    "no such file or directory, and no deleted directory of that name has a snapshot{which}"
                );
                Err(Error::refused(path, why))
            }
            Err(error) if snapshots.is_empty() => Err(Error::of(path, error)),
            _ => Ok(Candidates { there, snapshots }),
        }
    }

    /// The directory whose snapshot `name` is removed. If several directories have one, the user must say
    /// which, because nothing brings back what only a snapshot has kept.
    fn only_one(mut self, name: &str) -> Result<InodeId, String> {
        match &self.snapshots[..] {
            [] => return Err(format!("the directory has no snapshot {name}")),
            [(listed_at, snapshot)]
                if self.there.is_none_or(|there| [*listed_at, snapshot.directory].contains(&there)) =>
            {
                return Ok(snapshot.directory);
            }
            _ => self.snapshots.sort_by_key(|(_, snapshot)| Reverse(snapshot.instant)),
        }
        let words = |(_, snapshot): &Listed| {
            let there = if self.there == Some(snapshot.directory) { "there now, " } else { "" };
            let at = times::local(snapshot.instant, &jiff::tz::TimeZone::system());
            format!("{} ({there}snapshot of {at})", snapshot.directory)
        };
        let named = self.snapshots.iter().take(NAMED_MAX).map(words).collect::<Vec<_>>().join(", ");
        let which = match self.snapshots.len() {
            1 => "another directory".to_owned(),
            count => format!("{count} directories"),
        };
        Err(format!("{which} with snapshot {name} had this path; name one by its inode instead: {named}"))
    }
}

/// Separates the snapshots of the directory that has a path now, and those that were made under the path,
/// from all others.
fn by_path(snapshots: Vec<Listed>, there: Option<InodeId>, path: &str) -> (Vec<Listed>, Vec<Listed>) {
    snapshots.into_iter().partition(|(listed_at, snapshot)| {
        there == Some(*listed_at) || there == Some(snapshot.directory) || snapshot.path == path
    })
}

/// Those of the snapshots whose directories were deleted under a path.
async fn of_deleted(client: &Client, path: &ClusterPath, mut snapshots: Vec<Listed>) -> Result<Vec<Listed>> {
    let mut missing: BTreeSet<InodeId> = snapshots.iter().map(|(listed_at, _)| *listed_at).collect();
    // The directories above may have been deleted, too. They were there at the instant of the snapshot. All
    // snapshots together have at most `PINS_MAX` instants.
    let instants: BTreeSet<Time> =
        snapshots.iter().map(|(_, snapshot)| snapshot.instant).chain([Time::ZERO]).collect();
    let mut looked_at = BTreeSet::new();
    for at in instants {
        if missing.is_empty() {
            break;
        }
        let mut deaths = match client.list_deaths(path.as_bytes(), at).await {
            // There was no such directory then.
            Err(error) if error.refusal().is_some() => continue,
            deaths => deaths.about(path)?,
        };
        if !looked_at.insert(deaths.directory()) {
            continue;
        }
        while !missing.is_empty()
            && let Some(death) = unless_refused(deaths.next().await).about(path)?.flatten()
        {
            if death.owned {
                missing.remove(&death.target);
            }
        }
    }
    snapshots.retain(|(listed_at, _)| !missing.contains(listed_at));
    Ok(snapshots)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(name: &str, directory: u64, path: &str) -> Listed {
        let directory = InodeId(directory);
        (
            directory,
            Snapshot { name: name.to_owned(), directory, path: path.to_owned(), ..Snapshot::default() },
        )
    }

    #[test]
    fn snapshots_of_directories_that_are_gone_are_found_by_their_path() {
        let all = vec![
            snapshot("old", 7, "/d"),
            snapshot("other", 8, "/e"),
            snapshot("moved", 9, "/f"),
            snapshot("new", 9, "/d"),
            snapshot("daily", 10, ""),
        ];
        let names = |directory: Option<u64>| -> Vec<String> {
            let (found, others) = by_path(all.clone(), directory.map(InodeId), "/d");
            assert_eq!(found.len() + others.len(), all.len());
            found.into_iter().map(|(_, snapshot)| snapshot.name).collect()
        };
        assert_eq!(names(None), ["old", "new"]);
        assert_eq!(names(Some(9)), ["old", "moved", "new"]);
    }

    /// Both are listed with the same path.
    #[test]
    fn of_several_directories_with_a_path_one_must_be_named() {
        let found = |directories: &[u64]| Candidates {
            there: Some(InodeId(8)),
            snapshots: directories.iter().map(|&directory| snapshot("before", directory, "/d")).collect(),
        };
        assert_eq!(found(&[8]).only_one("before"), Ok(InodeId(8)));
        let asked = found(&[7]).only_one("before").unwrap_err();
        assert!(
            asked.contains(&InodeId(7).to_string()),
            "typed twice, it removes no other directory's: {asked}"
        );
        assert!(found(&[]).only_one("before").unwrap_err().contains("no snapshot before"));
        let asked = found(&[7, 8]).only_one("before").unwrap_err();
        let there = format!("{} (there now, ", InodeId(8));
        assert!(
            asked.contains(&there) && asked.contains(&format!("{} (snapshot of ", InodeId(7))),
            "{asked}"
        );
    }
}
