//! Rollbacks, which sync a directory from its own history. A rollback changes contents, but never removes a
//! directory's settings (ADR 0058).

use std::fmt::Display;

use eggs_client::{Client, Death, Directory, Metadata, Refusal, Replace};
use eggs_proto::settings::Setting;
use eggs_proto::{InodeId, Time, pb, retention, totals};
use tokio::sync::Mutex;

use super::ends::{Location, ReadEnd, WriteEnd};
use super::options::SyncOptions;
use crate::error::{unless_missing, unless_refused};
use crate::run::OperationRun;
use crate::{About, ClusterPath, DirectoryPaths, Error, Event, Result, TreePath};

/// Serializes moving directories back, because a move changes the paths of the directories below it.
static MOVING: Mutex<()> = Mutex::const_new(());

pub(super) fn is_rollback(source: &Location, destination: &Location, at: Time) -> bool {
    let (Location::Cluster(source), Location::Cluster(destination)) = (source, destination) else {
        return false;
    };
    !at.is_unset() && source.as_bytes() == destination.as_bytes()
}

/// Restores a source directory to its old name, so that its settings come back with it. Reports settings that
/// cannot be restored. `below` is the directory's path relative to the top of the rollback.
pub(super) async fn bring_back(
    run: &OperationRun,
    options: &SyncOptions,
    from: &ReadEnd,
    to: &WriteEnd,
    below: &TreePath,
) -> Result {
    let (ReadEnd::Cluster(original, source), WriteEnd::Named(parent, path)) = (from, to) else {
        return Ok(());
    };
    let client = run.client();
    let there = unless_missing(parent.lookup(path.name().unwrap_or_default()).await).about(path)?;
    let there = there.map(|there| there.inode);
    if there.is_some_and(|there| there == *original || !there.is_directory()) {
        return Ok(());
    }
    // The user may have no grant for the directory's current location, so ignore a refusal.
    let successor = unless_refused(client.successor_of(*original).await).about(path)?;
    let inode = successor.flatten().unwrap_or(*original);
    if there == Some(inode) {
        return Ok(());
    }
    let Some(found) = unless_refused(client.stat_inode(inode).await).about(path)? else { return Ok(()) };
    let depth = below.to_bytes().split(|&byte| byte == b'/').filter(|name| !name.is_empty()).count();
    let absent = DisplacedDirectory { run, options, found, source, parent, path, depth };
    match there {
        Some(other) => absent.report_replaced(other).await,
        None if absent.is_deleted() => absent.undelete().await,
        None => absent.move_back().await,
    }
}

/// A directory that a rollback restores and that is no longer at its old path. This is the source directory
/// itself, or the successor to which its settings were transferred.
struct DisplacedDirectory<'a> {
    run: &'a OperationRun,
    options: &'a SyncOptions,
    found: Metadata,
    /// The directory's path in the source.
    source: &'a ClusterPath,
    /// The parent that the directory belongs in.
    parent: &'a Directory,
    path: &'a ClusterPath,
    /// The depth of `path` below the root of the tree that is rolled back.
    depth: usize,
}

impl DisplacedDirectory<'_> {
    fn is_deleted(&self) -> bool {
        self.found.parent.is_none_or(InodeId::is_null)
    }

    /// Undeletes the directory without its contents. This is done whether or not the directory has settings,
    /// because they cannot all be read while it is deleted.
    async fn undelete(&self) -> Result {
        let undelete = async {
            let death = self.death().await?;
            if !self.died_in_place(&death).await? {
                return Ok(false);
            }
            self.run.client().undelete(&death, self.parent.inode(), &death.name).await.map(|_| true)
        };
        match undelete.await {
            Ok(true) => Ok(()),
            Ok(false) => self.report(&self.settings().await?, "was deleted elsewhere"),
            Err(error) if error.refusal().is_none() => Err(Error::of(self.path, error)),
            // If undeleting is refused, report that. The directory is then created or found as in any other
            // sync.
            Err(error) => self.report(&self.settings().await?, format!("cannot be undeleted ({error})")),
        }
    }

    /// Returns whether the directory was deleted at this path, allowing for a parent that `publish` has since
    /// replaced. A directory that was deleted elsewhere belongs to the history of that other location.
    async fn died_in_place(&self, death: &Death) -> eggs_client::Result<bool> {
        if death.name != self.path.name().unwrap_or_default() {
            return Ok(false);
        }
        if death.directory == self.parent.inode() {
            return Ok(true);
        }
        let then = self.run.client().at(self.options.at).lookup(self.source).await?;
        Ok(death.directory == then.directory)
    }

    /// Finds the directory's deletion. Tries the original path first, because most directories are deleted in
    /// place and that lookup is faster.
    async fn death(&self) -> eggs_client::Result<Death> {
        let client = self.run.client();
        let death = unless_refused(client.death_of(self.source, self.options.at).await)?;
        match death.filter(|death| death.target == self.found.inode) {
            Some(death) => Ok(death),
            None => client.last_death(self.found.inode).await,
        }
    }

    /// Moves a directory back if it has settings and the rollback would otherwise empty it.
    async fn move_back(&self) -> Result {
        let client = self.run.client();
        let settings = self.settings().await?;
        if settings.is_empty() {
            return Ok(());
        }
        let _moving = MOVING.lock().await;
        let Some(now) = self.present_path().await? else { return self.report(&settings, "was moved away") };
        if !self.would_empty(&now).await? {
            return self.report(&settings, format!("stays at {now}"));
        }
        match client.rename(&now, self.path, Replace::Refuse).await {
            Ok(_) => Ok(()),
            Err(error) if error.refusal().is_none() => Err(Error::of(self.path, error)),
            Err(error) => self.report(&settings, format!("stays at {now} ({error})")),
        }
    }

    async fn present_path(&self) -> Result<Option<ClusterPath>> {
        let paths = DirectoryPaths::new(self.run.client());
        let found = paths.check(self.found.inode, self.path.as_bytes().to_vec()).await.about(self.path)?;
        Ok(found.and_then(|found| ClusterPath::parse(&found).ok()))
    }

    /// Returns whether the rollback removes everything at the directory's current path, `now`. In that case
    /// the rollback's walk does not enter that directory either.
    async fn would_empty(&self, now: &ClusterPath) -> Result<bool> {
        let top_of = |path: &ClusterPath| (0..self.depth).fold(path.clone(), |path, _| path.parent());
        let top = top_of(self.path);
        if !self.options.delete || !self.options.exclude.is_empty() || !now.is_within(&top) {
            return Ok(false);
        }
        let below = now.components().skip(top.components().count());
        let in_source = below.fold(top_of(self.source), |path, name| path.join(name));
        match self.run.client().at(self.options.at).resolve(&in_source).await {
            Ok(then) => Ok(!then.is_directory()),
            Err(error) if error.refusal().is_none() => Err(Error::of(&in_source, error)),
            Err(error) => Ok(matches!(error.refusal(), Some(Refusal::NotFound | Refusal::NotDirectory))),
        }
    }

    /// Reports the displaced directory's settings that `other`, which now has its path, lacks. A `publish`
    /// may have copied the remaining settings to `other`.
    async fn report_replaced(&self, other: InodeId) -> Result {
        let mut settings = self.settings().await?;
        if settings.is_empty() {
            return Ok(());
        }
        let own = unless_refused(self.run.client().settings_of(other).await).about(self.path)?;
        let own = own.unwrap_or_default();
        settings.retain(|setting| !own.contains(setting));
        self.report(&settings, "was replaced by another one")
    }

    /// Returns the directory's settings. For a deleted directory, only the quota and the retention can be
    /// found, while its grants, exports and access keys are reported by `doctor`.
    async fn settings(&self) -> Result<Vec<Setting>> {
        if !self.is_deleted() {
            let settings = self.run.client().settings_of(self.found.inode).await;
            return Ok(unless_refused(settings).about(self.path)?.unwrap_or_default());
        }
        let own = self.found.policies.clone().unwrap_or_default();
        let kept = retention::own(&own).and_then(|own| own.kept).unwrap_or_default();
        let quota = (!totals::quotas(&own).is_empty()).then_some(Setting::Quota);
        let has_policies = kept != pb::Kept::default() || pb::Versioning::of(&own).is_some();
        let policies = has_policies.then_some(Setting::Policies);
        Ok(quota.into_iter().chain(policies).collect())
    }

    fn report(&self, settings: &[Setting], fate: impl Display) -> Result {
        // Snapshots and mounts are not lost, because they are still found by path.
        let lost = settings.iter().filter(|setting| !matches!(setting, Setting::Snapshots | Setting::Mount));
        let names = lost.map(|setting| setting.name()).collect::<Vec<_>>();
        if names.is_empty() {
            return Ok(());
        }
        let why = format!("its {} could not be restored: the former directory {fate}", names.join(" and "));
        self.run.report(Event::Skipped(&Error::refused(self.path, why)))
    }
}

/// Returns whether a directory that the source lacks must be kept because it has settings, and reports it if
/// so.
pub(super) async fn keeps_directory(run: &OperationRun, to: &WriteEnd) -> Result<bool> {
    let WriteEnd::Cluster(directory, path) = to else { return Ok(false) };
    let settings = unless_missing(run.client().settings_of(directory.inode()).await).about(path)?;
    let names = settings.into_iter().flatten().map(Setting::name).collect::<Vec<_>>();
    if !names.is_empty() {
        let why = format!("emptied, but not removed, because of its {}", names.join(" and "));
        run.report(Event::Skipped(&Error::refused(path, why)))?;
    }
    Ok(!names.is_empty())
}

/// Returns whether a name that was marked for removal is gone, for example because [`bring_back`] has moved
/// its directory.
pub(super) async fn is_gone(above: &WriteEnd, name: &[u8]) -> Result<bool> {
    let WriteEnd::Cluster(parent, path) = above else { return Ok(false) };
    Ok(unless_missing(parent.lookup(name).await).about(path.join(name))?.is_none())
}

/// Returns whether any directory in the tree with this name has a setting.
pub(super) async fn has_settings(client: &Client, above: &WriteEnd, name: &[u8]) -> Result<bool> {
    let WriteEnd::Cluster(parent, path) = above else { return Ok(false) };
    let path = path.join(name);
    let Some(top) = unless_missing(parent.lookup(name).await).about(&path)? else { return Ok(false) };
    Ok(!client.settings_in_tree(top.inode).await.about(&path)?.is_empty())
}
