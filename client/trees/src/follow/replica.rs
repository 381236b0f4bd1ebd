//! The destination of a follower: exclusive access, checks before it is replaced, and its snapshots.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use eggs_client::{Client, Directory, Guard, ListOptions, MoreAttributes, Refusal, Snapshot};
use eggs_proto::settings::{follower_snapshot, is_follower_snapshot};
use eggs_proto::{InodeId, Time};

use super::record::FollowRecord;
use crate::error::unless_missing;
use crate::path::{behind_links, escape};
use crate::transfer::destination::make_or_find;
use crate::{
    About, ClusterPath, Error, Event, Hint, Location, Observer, Result, SnapshotOptions, TreePath, Trees,
};

/// The key that the active follower holds as a lock.
pub(super) const HOLDER_KEY: &str = ".follower";
const MADE_BY: &str = "sync --follow";
/// Lifetime of the snapshot that preserves the destination's old contents when the user confirms that they
/// may be replaced.
const FORMER_STATE_KEPT: Duration = Duration::from_secs(30 * 24 * 3600);

/// Returns the destination directory for `from`, and its path with links resolved. Creates the directory,
/// unless an earlier sync round has `found` it.
pub(super) async fn find(
    client: &Client,
    from: &ClusterPath,
    to: &ClusterPath,
    found: Option<InodeId>,
) -> Result<(ClusterPath, Directory)> {
    let to = match Location::Cluster(to.clone()).for_source(&Location::Cluster(from.clone()))? {
        Location::Cluster(named) => named,
        Location::Local(_) => to.clone(),
    };
    let directory = match (unless_missing(client.directory(&to).await).about(&to)?, found) {
        (Some(directory), None) => directory,
        (Some(directory), Some(found)) if directory.inode() == found => directory,
        (_, Some(_)) => {
            return Err(Error::refused(&to, "the copy was moved or removed").with_hint(Hint::FollowAfresh));
        }
        (None, None) => make(client, &to).await.about(&to)?,
    };
    Ok((behind_links(&client.at(Time::ZERO), &to).await?, directory))
}

/// Creates the destination directory. The directory stays private until the first sync round gives it the
/// source's attributes.
async fn make(client: &Client, path: &ClusterPath) -> eggs_client::Result<Directory> {
    let above = path.parent();
    if unless_missing(client.directory(&above).await)?.is_none() {
        client.mkdir_all_with(&above, Some(client.own_attributes(0o755))).await?;
    }
    let parent = client.directory(&above).await?;
    let private = client.own_attributes(0o700);
    make_or_find(&parent, path.name().unwrap_or_default(), private, MoreAttributes::default()).await
}

/// A destination to which this follower has exclusive write access.
#[derive(Debug)]
pub(super) struct FollowDestination {
    trees: Trees,
    pub(super) path: ClusterPath,
    directory: Directory,
    guard: Guard,
}

impl FollowDestination {
    /// Acquires exclusive access to the destination. Fails while another follower holds the lock. The lock
    /// key of a follower that has died expires.
    pub(super) async fn take(
        trees: &Trees,
        path: ClusterPath,
        directory: Directory,
    ) -> Result<FollowDestination> {
        // Check for permission to remove snapshots, which would otherwise pile up. The probe is harmless,
        // because no sync round names its snapshot after the instant zero.
        if let Err(error) =
            trees.client.remove_snapshot(directory.inode(), &follower_snapshot(Time::ZERO)).await
            && error.refusal() == Some(Refusal::PermissionDenied)
        {
            return Err(Error::of(&path, error));
        }
        let key = directory.key(HOLDER_KEY).about(&path)?.if_absent();
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let guard = match key.hold(format!("process {} on {}", std::process::id(), host.trim())).await {
            Err(error) if error.is_exists() => {
                let holder = key.get().await.about(&path)?.map(|holder| escape(&holder.value));
                let why = format!("another follower is running: {}", holder.unwrap_or_default());
                return Err(Error::refused(&path, why));
            }
            guard => guard.about(&path)?,
        };
        Ok(FollowDestination { trees: trees.clone(), path, directory, guard })
    }

    pub(super) fn directory(&self) -> &Directory {
        &self.directory
    }

    pub(super) fn inode(&self) -> InodeId {
        self.directory.inode()
    }

    /// Completes when work must stop, because another follower may soon take over.
    pub(super) async fn at_risk(&self) -> Error {
        self.guard.at_risk().await;
        Error::refused(&self.path, format!("the lease on the key {HOLDER_KEY} could not be renewed"))
    }

    /// Returns the reason, if any, why a sync round might replace data that exists only at the destination.
    pub(super) async fn reason_to_confirm(&self, record: &FollowRecord, now: Time) -> Result<Option<String>> {
        let Some(stored) = &record.stored else {
            let mut listing = self.directory.list(ListOptions { page: 1, ..ListOptions::default() });
            let first = listing.next().await.about(&self.path)?;
            return Ok(
                first.map(|_| "it is not empty, and is not known to be a copy of the source".to_owned())
            );
        };
        let former = &stored.source;
        let source = &record.source;
        if former.cluster != source.cluster {
            return Ok(Some(format!(
                "it is a copy from cluster {}, but the source is cluster {}. If the source was restored from a backup, the copy may be newer",
                former.cluster, source.cluster
            )));
        }
        if former.went_back_at_ns != source.went_back_at_ns {
            return Ok(Some("the source has lost changes through `recover` or a rollback to an older copy of its data, so the copy may be newer".to_owned()));
        }
        if former.path != source.path {
            return Ok(Some(format!("it is a copy of {}, not of {}", former.path, source.path)));
        }
        self.foreign_change(Time(stored.own_until_ns), now).await
    }

    async fn foreign_change(&self, own_until: Time, now: Time) -> Result<Option<String>> {
        if own_until >= now {
            return Ok(None);
        }
        let first = FirstDifference::default();
        let trees = Trees::new(&self.trees.client).observer(first.clone());
        let compared = trees.diff(&self.path, own_until, now).await.map_err(Error::from);
        match (first.0.get(), compared) {
            (Some(path), _) => {
                Ok(Some(format!("it has been modified since the last sync, for example at {path}")))
            }
            (None, Ok(_)) => Ok(None),
            (None, Err(error)) if error.is_transient() => Err(error),
            (None, Err(error)) => {
                Ok(Some(format!("it may have been modified since the last sync ({error})")))
            }
        }
    }

    /// Takes a snapshot of the destination's contents before a sync round replaces them with the user's
    /// confirmation.
    pub(super) async fn keep_former_state(&self, now: Time) -> Result {
        let options =
            SnapshotOptions::new().lifetime(Some(FORMER_STATE_KEPT)).made_by(Some(MADE_BY.to_owned()));
        self.trees.create_snapshot(&format!("before-follow-{}", now.0), &self.path, &options).await.map(drop)
    }

    /// Returns the name of a snapshot of the current state, and whether it was newly created. `at` is the
    /// instant of the source.
    pub(super) async fn keep_state(&self, at: Time) -> Result<(String, bool)> {
        let client = &self.trees.client;
        // Remove older snapshots first, so that sync rounds that are killed early do not each leave a
        // snapshot behind.
        if let Some(newest) = self.remove_older_snapshots().await? {
            let census = client.census_after(client.now()).await.about(&self.path)?;
            if census.usage(self.inode()).await.about(&self.path)?.changed_at <= newest.instant {
                return Ok((newest.name, false));
            }
        }
        let options = SnapshotOptions::new().made_by(Some(MADE_BY.to_owned()));
        let made = self.trees.create_snapshot(&follower_snapshot(at), &self.path, &options).await?;
        Ok((made.name, true))
    }

    /// Removes the snapshots of earlier sync rounds, except locked ones and the newest, which is returned.
    pub(super) async fn remove_older_snapshots(&self) -> Result<Option<Snapshot>> {
        let client = &self.trees.client;
        let mut own = client.listed_snapshots().await.about(&self.path)?;
        own.retain(|listed| listed.snapshot.directory == self.inode() && listed.snapshot.made_by == MADE_BY);
        own.retain(|listed| is_follower_snapshot(&listed.snapshot.name));
        own.sort_by_key(|listed| listed.snapshot.instant);
        let newest = own.pop().map(|listed| listed.snapshot);
        for older in own.iter().filter(|older| older.locked_until.is_none()) {
            unless_missing(client.remove_snapshot(self.inode(), &older.snapshot.name).await)
                .about(&self.path)?;
        }
        Ok(newest)
    }
}

/// Stops a `diff` at its first difference.
#[derive(Clone, Default)]
struct FirstDifference(Arc<OnceLock<TreePath>>);

impl Observer for FirstDifference {
    fn event(&self, event: Event<'_>) {
        if let Event::Differs(difference) = event {
            self.0.get_or_init(|| difference.path.clone());
        }
    }

    fn has_stopped(&self) -> bool {
        self.0.get().is_some()
    }
}
