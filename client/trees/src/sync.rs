//! Syncs one directory to another by copying the differences.
//!
//! Each destination directory is listed and remembered as a set of hashes ([`compare`]). Source entries that
//! do not match are copied by the code of `put`, `get` and `copy`. Names that the source lacks are removed at
//! the end, if every copy succeeded ([`delete`]).

mod compare;
mod copier;
mod delete;
pub(crate) mod earlier;
pub(crate) mod ends;
mod lookalike;
mod moves;
pub(crate) mod options;
pub(crate) mod patterns;
mod repair;
mod rollback;
mod spellings;
mod visit;

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use eggs_client::internal::Internal;
use eggs_client::{Client, View};
use eggs_proto::Time;
use parking_lot::Mutex;

use self::ends::WriteEnd;
use crate::local::write::is_root;
use crate::missed_moves::OnUnexplained;
use crate::run::OperationRun;
use crate::transfer::Transfer;
use crate::xattrs::MirroredXattrs;
use crate::{
    About as _, ClusterPath, Copied, Error, Hint, NotKept, Operation, Result, TreePath, Trees, walk,
};
use copier::Copier;
use earlier::PreviousSync;
use ends::{Location, ReadEnd};
use moves::SourceMoveCheck;
use options::SyncOptions;
use patterns::prefixes::TopPrefixes;
use visit::{SyncDirectory, SyncTree};

/// Maximum number of additional walks for entries that were moved while the source was being read.
const CATCH_UP_WALKS_MAX: usize = 2;

/// Summary of what [`Trees::sync`] has done, or would do in a dry run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Synced {
    /// False if the source or the destination was refused before anything was compared.
    pub has_started: bool,
    pub copied: Copied,
    pub same_files: u64,
    /// Files for which only permissions, owners or extended attributes were updated. A dry run does not count
    /// them.
    pub changed_attributes: u64,
    /// Number of removed files and directories. A directory counts once, including its contents.
    pub removed: u64,
    /// True if [`SyncOptions::delete`] had no effect, because not everything could be read and copied.
    pub has_skipped_removal: bool,
}

impl Trees {
    /// Makes the directory `destination` match `source`. At least one of them must be in the cluster.
    ///
    /// Files with the same size and modification time are not copied again. Within the cluster they must also
    /// have the same checksum. Their permissions, owners, ACLs, extended attributes and S3 metadata are
    /// updated if they differ. A file in the cluster that is known to have lost data is copied again
    /// ([`Event::Damaged`](crate::Event::Damaged)).
    ///
    /// `destination` and its ancestors are created if they are missing. If it ends with `/`, the source is
    /// copied into it under its own name. If a mount of the cluster leads from one of the two into the other,
    /// nothing is copied.
    ///
    /// A local destination may treat several spellings as one name. An entry that the source has in another
    /// spelling is then renamed, and names of the source that collide are refused. Checksums are compared
    /// after such a rename, and for files whose times the destination has rounded to seconds. If entries are
    /// missed because they move within the source during the sync, the source is compared again.
    pub fn sync<'a>(
        &'a self,
        source: &'a Location,
        destination: &'a Location,
        options: &'a SyncOptions,
    ) -> Operation<'a, Synced> {
        Box::pin(async move {
            let run = OperationRun::new(self);
            let mut summary = Synced::default();
            let result = sync(&run, source, destination, options, None, &mut summary).await;
            run.finish(result, summary)
        })
    }

    /// Makes the directory `to` match the directory `from` of another cluster, as [`Trees::sync`] does within
    /// one cluster. `source` is a client of the other cluster, and is only used for reading. File contents
    /// pass through this process's memory. [`SyncOptions::at`] is an instant of the source.
    pub fn sync_from_cluster<'a>(
        &'a self,
        source: &'a Client,
        from: &'a ClusterPath,
        to: &'a ClusterPath,
        options: &'a SyncOptions,
    ) -> Operation<'a, Synced> {
        self.sync_remote(
            Remote { client: source, mirrored: MirroredXattrs::Objects, earlier: None },
            from,
            to,
            options,
        )
    }

    pub(crate) fn sync_remote<'a>(
        &'a self,
        remote: Remote<'a>,
        from: &'a ClusterPath,
        to: &'a ClusterPath,
        options: &'a SyncOptions,
    ) -> Operation<'a, Synced> {
        Box::pin(async move {
            let run = OperationRun::new(self);
            let mut summary = Synced::default();
            let source = Location::Cluster(from.clone());
            let destination = Location::Cluster(to.clone());
            let result = match check_other_cluster(remote.client, &self.client) {
                Ok(()) => sync(&run, &source, &destination, options, Some(remote), &mut summary).await,
                refused => refused,
            };
            run.finish(result, summary)
        })
    }
}

/// A source in another cluster.
pub(crate) struct Remote<'a> {
    pub(crate) client: &'a Client,
    pub(crate) mirrored: MirroredXattrs,
    pub(crate) earlier: Option<PreviousSync>,
}

/// Fails if both clients have the same cluster id. If the user forgot the source's address, a directory would
/// otherwise be overwritten with its own history. Also, a cluster that holds a copy of another cluster's data
/// has the same id but different inodes.
pub(crate) fn check_other_cluster(source: &Client, destination: &Client) -> Result {
    if source.cluster_id() == destination.cluster_id() {
        Err(Error::invalid("the source's login is for the same cluster as the destination"))
    } else {
        Ok(())
    }
}

async fn sync(
    run: &OperationRun,
    source: &Location,
    destination: &Location,
    options: &SyncOptions,
    remote: Option<Remote<'_>>,
    summary: &mut Synced,
) -> Result {
    let invalid = |why| Err(Error::invalid(why).with_hint(Hint::NameClusterPath));
    let keeps_owners = match (source, destination) {
        (Location::Local(_), _) if !options.at.is_unset() => {
            return invalid("an earlier time can only be read from a source in the cluster");
        }
        (Location::Local(_), Location::Local(_)) => {
            return invalid("the source or the destination must be in the cluster");
        }
        (_, Location::Local(_)) => is_root(),
        (_, Location::Cluster(_)) => true,
    };
    let mut transfer = Transfer::new(run);
    if let Some(rate) = options.bytes_per_second {
        transfer.progress = transfer.progress.limited(rate.max(SyncOptions::BYTES_PER_SECOND_MIN));
    }
    transfer.remote = remote.as_ref().map(|remote| remote.client.clone());
    let view = transfer.remote.as_ref().unwrap_or(run.client()).at(options.at).with_whole_trees();
    let (from, state) = ends::source(&view, source).await?;
    if options.delete {
        from.check_whole(view.client()).await?;
    }
    let options = &Box::pin(prepare_patterns(run, &view, source, destination, options)).await?;
    let destination = destination.for_source(source)?;
    options.check_includes(run)?;
    let is_rollback = remote.is_none() && rollback::is_rollback(source, &destination, options.at);
    let mirrored = match (&remote, source) {
        (Some(remote), _) => remote.mirrored,
        (None, Location::Local(_)) => MirroredXattrs::Acls,
        (None, Location::Cluster(_)) if is_rollback => MirroredXattrs::All,
        (None, Location::Cluster(_)) => MirroredXattrs::Objects,
    };
    let copier = Copier::new(&transfer, &view, keeps_owners, options.checksum, mirrored);
    let copier = if matches!(source, Location::Local(_)) { copier.uploading() } else { copier };
    let device = ends::check_mounts(&view, source, &destination, options).await?;
    let to = match remote {
        Some(_) => ends::destination(&run.client().at(Time::ZERO), &destination, None, options).await?,
        None => ends::destination(&view, &destination, Some(&from), options).await?,
    };
    let is_same = copier.has(&to, &state).await;
    let path = TreePath::from(&ClusterPath::root());
    let root = SyncDirectory { from, to, path, state, is_same, copy: None, is_respelled: false };
    let syncer = Arc::new(SyncTree {
        options: options.clone(),
        copier,
        device,
        local_destination: if let Location::Local(path) = destination { Some(path) } else { None },
        ignores_permissions: OnceLock::new(),
        moves: SourceMoveCheck::new(&view, &root.from).filter(|_| !options.dry_run),
        is_rollback,
        earlier: remote.and_then(|remote| remote.earlier),
        summary: Mutex::new(Synced { has_started: true, ..Synced::default() }),
        has_entries: AtomicBool::new(false),
        removals: Mutex::default(),
        in_the_way: AtomicBool::new(false),
        has_removed: AtomicBool::new(false),
        is_planning_removals: AtomicBool::new(false),
    });
    let result = copy_and_remove(&syncer, root).await;
    let (counted, copied) = (*syncer.summary.lock(), *transfer.summary());
    let Copied { files, bytes, .. } = if options.dry_run { counted.copied } else { copied };
    *summary = Synced { copied: Copied { files, bytes, ..copied }, ..counted };
    result.and_then(|()| options.report_unmatched(run))
}

/// Returns the options with patterns that know the paths of this sync. `view` shows the source.
async fn prepare_patterns(
    run: &OperationRun,
    view: &View,
    source: &Location,
    typed_destination: &Location,
    options: &SyncOptions,
) -> Result<SyncOptions> {
    let destination = &typed_destination.for_source(source)?;
    let mut prefixes = TopPrefixes::default().source(source).destination(destination);
    if !typed_destination.is_parent() {
        prefixes = prefixes.destination(typed_destination);
    }
    let present = &run.client().at(Time::ZERO);
    let either_has = |path: String| async move {
        Ok(source.has(view, &path).await? || destination.has(present, &path).await?)
    };
    options.prepared(&prefixes, either_has).await
}

async fn copy_and_remove(syncer: &Arc<SyncTree>, root: SyncDirectory) -> Result {
    let options = &syncer.options;
    if let Err(error) = copy_or_plan_removals(syncer, &root).await {
        syncer.summary.lock().has_skipped_removal = options.delete && !error.is_final();
        return Err(error);
    }
    let removals = std::mem::take(&mut *syncer.removals.lock());
    let may_remove = options.allow_empty_source || syncer.has_entries.load(Relaxed);
    if !removals.is_empty() && !may_remove && !has_expired(syncer, &root).await? {
        return Err(
            Error::refused("", "the source is empty, so nothing is removed").with_hint(Hint::RemoveInstead)
        );
    }
    if options.dry_run {
        return delete::plan(syncer, &removals).await;
    }
    // Entries that wait for a name must be copied or reported even if there is nothing to remove. For
    // example, a rollback may have freed the name by moving a directory back to its old path.
    let has_waiting = syncer.in_the_way.load(Relaxed);
    let lacks_room = syncer.is_planning_removals.swap(false, Relaxed);
    if removals.is_empty() && !has_waiting && !lacks_room {
        return Ok(());
    }
    // Check again that the whole source is readable. If a grant was revoked during the walk, the source may
    // have listed only the entries that lead to another grant.
    root.from.check_whole(syncer.copier.source_client()).await?;
    delete::remove(syncer, removals).await?;
    syncer.has_removed.store(true, Relaxed);
    // Copy the entries that had to wait for the removals.
    if lacks_room {
        syncer.summary.lock().same_files = 0;
        copy(syncer, &root).await?;
    } else if has_waiting {
        visit_again(syncer, root.clone()).await?;
        catch_up(syncer, &root).await?;
    }
    Ok(())
}

/// Copies the differences. A rollback or a follower must not fail if its final result fits the quota, so if
/// the copies do not fit before the removals, this only determines what to remove.
async fn copy_or_plan_removals(syncer: &Arc<SyncTree>, root: &SyncDirectory) -> Result {
    let transfer = &syncer.copier.transfer;
    let mirrors = syncer.options.delete && (syncer.is_rollback || transfer.remote.is_some());
    if !mirrors {
        return copy(syncer, root).await;
    }
    if transfer.run.fits(Box::pin(copy(syncer, root))).await? {
        return Ok(());
    }
    syncer.removals.lock().clear();
    if !Box::pin(may_fit(syncer, root)).await.about("")? {
        // Copy again to report the files that do not fit.
        return copy(syncer, root).await;
    }
    syncer.is_planning_removals.store(true, Relaxed);
    visit_again(syncer, root.clone()).await
}

/// Returns whether the whole source fits the quotas of a follower's destination. Always true for a rollback,
/// which must simply attempt the copy because usage totals are not available for history.
async fn may_fit(syncer: &SyncTree, root: &SyncDirectory) -> eggs_client::Result<bool> {
    let transfer = &syncer.copier.transfer;
    let (Some(source), ReadEnd::Cluster(top, _), WriteEnd::Cluster(copy, _)) =
        (&transfer.remote, &root.from, &root.to)
    else {
        return Ok(true);
    };
    let wanted = source.census().await?.usage(*top).await?;
    let used = transfer.run.client().census().await?.usage(copy.inode()).await?;
    let room = copy.headroom().await;
    let fits = |room: Option<(u64, u64)>, wanted: u64, used: u64| {
        room.is_none_or(|(_, left)| wanted.saturating_sub(used) <= left)
    };
    Ok(fits(room.bytes, wanted.bytes, used.bytes) && fits(room.entries, wanted.entries(), used.entries()))
}

/// Returns whether a follower's source is empty because its files have expired, in which case the empty
/// source does not indicate an accident.
async fn has_expired(syncer: &SyncTree, root: &SyncDirectory) -> Result<bool> {
    let (Some(earlier), ReadEnd::Cluster(top, path)) = (&syncer.earlier, &root.from) else {
        return Ok(false);
    };
    Internal(syncer.copier.source_client()).has_expired(*top, earlier.source_time()).await.about(path)
}

/// Walks the tree to copy the differences, and repeats the walk while the creation of some hard links is
/// still deferred.
async fn copy(syncer: &Arc<SyncTree>, root: &SyncDirectory) -> Result {
    let transfer = &syncer.copier.transfer;
    walk::visit(syncer.clone(), vec![root.clone()], &transfer.run).await?;
    while syncer.earlier.as_ref().is_some_and(|earlier| earlier.next_pass(transfer)) {
        // Clear the list of removals, because each walk of the tree builds it again.
        syncer.removals.lock().clear();
        visit_again(syncer, SyncDirectory { is_same: false, ..root.clone() }).await?;
    }
    catch_up(syncer, root).await
}

/// Repeats the walk if it has missed entries because they were moved. Their old names would otherwise be
/// removed from the destination, and their new names would not be copied.
async fn catch_up(syncer: &Arc<SyncTree>, root: &SyncDirectory) -> Result {
    let Some(moves) = &syncer.moves else { return Ok(()) };
    let run = &syncer.copier.transfer.run;
    let mut missed = moves.finish(run).await?;
    for _ in 0..CATCH_UP_WALKS_MAX {
        if missed.is_empty() {
            break;
        }
        syncer.removals.lock().clear();
        visit_again(syncer, SyncDirectory { is_same: false, ..root.clone() }).await?;
        missed = moves.finish(run).await?;
    }
    // Removing an old name could destroy the only copy of an entry that may have been moved.
    let will_remove = !syncer.has_removed.load(Relaxed) && !syncer.removals.lock().is_empty();
    let unexplained = if will_remove { OnUnexplained::Fail } else { OnUnexplained::Warn };
    missed.report(run, unexplained)
}

async fn visit_again(syncer: &Arc<SyncTree>, root: SyncDirectory) -> Result {
    let transfer = &syncer.copier.transfer;
    let copied = transfer.summary().files;
    syncer.summary.lock().same_files = 0;
    // Reset the counts of attributes that were not preserved, because the repeated walk counts them again.
    match root.from {
        ReadEnd::Local(_) => transfer.summary().not_kept = NotKept::default(),
        ReadEnd::Cluster(..) => {
            let not_kept = &mut transfer.summary().not_kept;
            not_kept.hard_links = 0;
            not_kept.former_attributes = 0;
        }
    }
    walk::visit(syncer.clone(), vec![root], &transfer.run).await?;
    // Subtract the files copied by the earlier walk, which this walk counted as unchanged.
    let mut summary = syncer.summary.lock();
    summary.same_files = summary.same_files.saturating_sub(copied);
    Ok(())
}
