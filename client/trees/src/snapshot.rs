//! Creates snapshots, and finds them by the current or former paths of their directories.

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

/// Maximum number of directories listed in an error message.
const NAMED_MAX: usize = 8;

options! {
    /// Options of [`Trees::create_snapshot`]. By default, the snapshot captures the current instant and is
    /// kept until it is removed.
    pub struct SnapshotOptions {
        /// Captures the directory that had the path at this instant, as it was then. The directory may have
        /// been deleted since.
        at: Time,
        /// The cluster removes the snapshot after this time.
        lifetime: Option<Duration>,
        /// The creator name to record in the snapshot, instead of the login or user id of this process.
        made_by: Option<String>,
    }
}

/// The directory of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotOf {
    /// The directory's current path, its path when the snapshot was taken, or the path under which it was
    /// deleted.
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
    /// Creates a snapshot, which keeps a directory and everything below it readable in its current state.
    /// Creating it takes no time and no space, however large the directory is.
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

    /// Like [`Trees::create_snapshot`], but no login can remove the snapshot or purge its contents during its
    /// `lifetime`, which is required. Needs a cluster admin. Given the name and instant of an existing
    /// snapshot, this locks that snapshot or extends its lock.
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
            // A snapshot cannot restore purged entries, so read the directory's first page, which is refused
            // if entries are missing from its history. Versions of individual names cannot be missing,
            // because the garbage collector removes nothing that was deleted as recently as the oldest
            // instant allowed for a new snapshot. Subdirectories are not checked, because there may be
            // millions and creating a snapshot must be immediate. Operations that read the subdirectories at
            // this instant report the incomplete ones.
            directory
                .list(ListOptions { page: 1, ..ListOptions::default() })
                .next_page()
                .await
                .about(path)?;
        }
        Ok(Snapshot {
            name: name.to_owned(),
            directory: directory.inode(),
            // A shard's reply has just updated the client's view of the cluster's time, so a snapshot of
            // "now" includes all earlier changes.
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

    /// Returns all snapshots, sorted by path and instant. If `path` is given, only directories that have or
    /// had that path are included. Snapshots created by a policy show the current path of their directory, or
    /// `inode 0x…` if it was deleted.
    pub fn snapshots<'a>(&'a self, path: Option<&'a ClusterPath>) -> BoxFuture<'a, Result<Vec<Snapshot>>> {
        Box::pin(async move {
            Ok(self.listed_snapshots(path).await?.into_iter().map(|listed| listed.snapshot).collect())
        })
    }

    /// Like [`Trees::snapshots`], but includes each snapshot's lock.
    pub fn listed_snapshots<'a>(
        &'a self,
        path: Option<&'a ClusterPath>,
    ) -> BoxFuture<'a, Result<Vec<ListedSnapshot>>> {
        Box::pin(async move {
            let mut all = self.client.listed_snapshots().await.about("")?;
            if let Some(path) = path {
                let found =
                    SnapshotCandidates::by(&self.client, all.iter().map(candidate).collect(), path, None)
                        .await?;
                let found = found
                    .snapshots
                    .iter()
                    .map(|(_, found)| (found.directory, &found.name))
                    .collect::<BTreeSet<_>>();
                all.retain(|listed| found.contains(&(listed.snapshot.directory, &listed.snapshot.name)));
            }
            let mut paths = DirectoryPaths::new(&self.client);
            // Snapshots created by the janitor have no path, because the janitor knows only the directory's
            // inode.
            for listed in all.iter_mut().filter(|listed| listed.snapshot.path.is_empty()) {
                listed.snapshot.path = escape(&paths.directory(listed.listed_at).await.about("")?);
            }
            all.sort_by(|a, b| {
                (&a.snapshot.path, a.snapshot.instant).cmp(&(&b.snapshot.path, b.snapshot.instant))
            });
            Ok(all)
        })
    }

    /// Removes a snapshot. Data that only this snapshot retained is soon removed permanently, so this fails
    /// if the path could refer to several directories.
    pub fn remove_snapshot<'a>(&'a self, name: &'a str, of: &'a SnapshotOf) -> BoxFuture<'a, Result> {
        Box::pin(async move {
            let directory = self.directory_of_snapshot(name, of).await?;
            self.client.remove_snapshot(directory, name).await.about(of)?;
            collect_soon(&self.client, directory, of).await
        })
    }

    /// Like [`Trees::remove_snapshot`], but also removes a locked snapshot. Needs the cluster secret.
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
            SnapshotOf::Path(path) => {
                SnapshotCandidates::by(&self.client, snapshots, path, Some(name)).await?
            }
            SnapshotOf::Inode(inode) => {
                snapshots.retain(|(_, snapshot)| snapshot.directory == *inode && snapshot.name == name);
                SnapshotCandidates { there: None, snapshots }
            }
        };
        candidates.only_one(name).map_err(|reason| Error::refused(of, reason))
    }
}

/// A snapshot, paired with the directory at which it is listed.
type SnapshotCandidate = (InodeId, Snapshot);

fn candidate(listed: &ListedSnapshot) -> SnapshotCandidate {
    (listed.listed_at, listed.snapshot.clone())
}

/// The snapshots that a path may refer to.
struct SnapshotCandidates {
    /// The directory that has the path now.
    there: Option<InodeId>,
    snapshots: Vec<SnapshotCandidate>,
}

impl SnapshotCandidates {
    /// Finds the snapshots of the directory that has the path now, and of directories that had it before.
    /// Those may have been moved or deleted since, but their snapshots still take space. If `name` is given,
    /// finds only the snapshots that can be removed by that name.
    async fn by(
        client: &Client,
        mut all: Vec<SnapshotCandidate>,
        path: &ClusterPath,
        name: Option<&str>,
    ) -> Result<SnapshotCandidates> {
        let directory = match client.directory(path.as_bytes()).await {
            // The lookup failed without a refusal, so it is unknown what is at the path.
            Err(error) if error.refusal().is_none() => return Err(Error::of(path, error)),
            directory => directory.map(|directory| directory.inode()),
        };
        let there = directory.as_ref().ok().copied();
        all.retain(|(_, snapshot)| name.is_none_or(|name| snapshot.name == name));
        let (mut snapshots, others) = by_path(all, there, &escape(path.as_bytes()));
        // When removing a snapshot, search deleted directories only if no snapshot is listed with this path.
        // Deleted directories whose snapshots have no path are listed by their inodes.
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
            _ => Ok(SnapshotCandidates { there, snapshots }),
        }
    }

    /// Returns the directory whose snapshot `name` should be removed. If several directories have one, the
    /// user must choose, because data that only a snapshot kept cannot be recovered.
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
        let words = |(_, snapshot): &SnapshotCandidate| {
            let there = if self.there == Some(snapshot.directory) { "there now, " } else { "" };
            let at = times::local(snapshot.instant, &jiff::tz::TimeZone::system());
            format!("{} ({there}snapshot of {at})", snapshot.directory)
        };
        let named = self.snapshots.iter().take(NAMED_MAX).map(words).collect::<Vec<_>>().join(", ");
        let which = match self.snapshots.len() {
            1 => "another directory".to_owned(),
            count => format!("{count} directories"),
        };
        Err(format!(
            "{which} with snapshot {name} previously had this path; specify one by its inode instead: {named}"
        ))
    }
}

/// Partitions the snapshots. The first group has the snapshots of the directory that is at the path now, and
/// the snapshots that were created under the path. The second has all others.
fn by_path(
    snapshots: Vec<SnapshotCandidate>,
    there: Option<InodeId>,
    path: &str,
) -> (Vec<SnapshotCandidate>, Vec<SnapshotCandidate>) {
    snapshots.into_iter().partition(|(listed_at, snapshot)| {
        there == Some(*listed_at) || there == Some(snapshot.directory) || snapshot.path == path
    })
}

/// Returns the snapshots whose directories were deleted under `path`.
async fn of_deleted(
    client: &Client,
    path: &ClusterPath,
    mut snapshots: Vec<SnapshotCandidate>,
) -> Result<Vec<SnapshotCandidate>> {
    let mut missing: BTreeSet<InodeId> = snapshots.iter().map(|(listed_at, _)| *listed_at).collect();
    // The ancestor directories may have been deleted too, but they existed at the snapshot's instant. All
    // snapshots together have at most `PINS_MAX` distinct instants.
    let instants: BTreeSet<Time> =
        snapshots.iter().map(|(_, snapshot)| snapshot.instant).chain([Time::ZERO]).collect();
    let mut looked_at = BTreeSet::new();
    for at in instants {
        if missing.is_empty() {
            break;
        }
        let mut deaths = match client.list_deaths(path.as_bytes(), at).await {
            // The parent directory did not exist at that instant.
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

    fn snapshot(name: &str, directory: u64, path: &str) -> SnapshotCandidate {
        let directory = InodeId(directory);
        (
            directory,
            Snapshot { name: name.to_owned(), directory, path: path.to_owned(), ..Snapshot::default() },
        )
    }

    #[test]
    fn snapshots_of_deleted_directories_are_found_by_path() {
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

    /// Both snapshots are listed with the same path.
    #[test]
    fn ambiguous_snapshot_path_requires_an_inode() {
        let found = |directories: &[u64]| SnapshotCandidates {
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
