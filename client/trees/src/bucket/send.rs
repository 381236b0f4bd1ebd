//! Syncs a cluster directory to a bucket. The bucket's current contents are taken from its listing, or from
//! an earlier view of the directory.

mod hidden;
mod markers;

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use eggs_client::{Census, Changes, Metadata, SomeNames, View};
use eggs_cloud::Upload;
use eggs_proto::InodeId;
use parking_lot::Mutex;

use self::hidden::{DeferredUpload, HiddenObjectChecks};
use super::attributes::EXPORT;
use super::left_out::{EntryPresence, LeftOutReason, LeftOutTally};
use super::merge::{self, MergeItem, MergeSide, Pair};
use super::to_object::NewObject;
use super::{BucketSyncJob, compare, folder_blobs, links};
use crate::missed_moves::{MoveCheck, OnUnexplained};
use crate::walk::{self, Entered, Visitor};
use crate::{About, ClusterPath, Error, Event, NotKept, Result, SyncChange, TreePath, placeholders};

struct Sender {
    job: Arc<BucketSyncJob>,
    view: View,
    /// The earlier view, and the census of what has changed since then.
    earlier: Option<(View, Census)>,
    export: Option<String>,
    left_out: Arc<LeftOutTally>,
    has_entries: AtomicBool,
    /// Keys that a sync removes after everything was copied.
    removals: Mutex<Vec<String>>,
    /// Set if entries of the source can be moved during the walk.
    moves: Option<MoveCheck>,
    hidden: HiddenObjectChecks,
}

struct BucketSendNode {
    now: Option<InodeId>,
    /// The destination's side of this directory, as recorded in [`MergeSide::directories`].
    known: Option<InodeId>,
    /// The key prefix, which is empty or ends with a `/`.
    key: String,
    /// The full path in the cluster. `below` is the same path relative to the source.
    path: TreePath,
    below: TreePath,
}

pub(super) async fn run(
    job: &Arc<BucketSyncJob>,
    (view, directory, path): (View, InodeId, TreePath),
    earlier: Option<View>,
    export: Option<u64>,
    left_out: Arc<LeftOutTally>,
) -> Result {
    check_whole(job, &view, directory, &path).await?;
    if earlier.is_none() {
        // Fail on wrong credentials or a missing bucket before anything is counted.
        job.bucket.list("", None).await.map_err(|error| Error::of_bucket(job.bucket.address(), &error))?;
    }
    job.summary.lock().has_started = true;
    let earlier = match earlier {
        Some(earlier) => Some((earlier, view.client().patient_census(view.time()).await.about(&path)?)),
        None => None,
    };
    let export = export.map(|id| id.to_string());
    let send = Arc::new(Sender {
        job: job.clone(),
        moves: MoveCheck::new(&view).filter(|_| !job.options.dry_run),
        view,
        earlier,
        export,
        left_out,
        has_entries: AtomicBool::new(false),
        removals: Mutex::default(),
        hidden: HiddenObjectChecks::default(),
    });
    let root = BucketSendNode {
        now: Some(directory),
        known: Some(directory),
        key: String::new(),
        path: path.clone(),
        below: TreePath::from(&ClusterPath::root()),
    };
    let copied = async {
        walk::visit(send.clone(), vec![root], &job.run).await?;
        send.report_missed_moves().await
    };
    let copied = Box::pin(copied).await;
    let removals = std::mem::take(&mut *send.removals.lock());
    job.may_remove(copied, !removals.is_empty(), send.has_entries.load(Relaxed))?;
    // A grant may have been revoked during the walk.
    check_whole(job, &send.view, directory, &path).await?;
    job.run.each(removals, |key| send.remove(key)).await?;
    Box::pin(send.check_hidden_objects()).await
}

/// Refuses a deleting sync unless the user can read the whole directory. A directory above the user's grants
/// lists only the entries that lead to them, so everything else would appear to be deleted.
async fn check_whole(job: &BucketSyncJob, view: &View, directory: InodeId, path: &TreePath) -> Result {
    if !job.options.delete || view.client().reads_all_of(directory).await.about(path)? {
        return Ok(());
    }
    let why = "permission denied: your grants cover only part of this directory, and the objects for the rest would be deleted";
    Err(Error::refused(path, why))
}

impl Visitor for Sender {
    type Node = BucketSendNode;

    async fn enter(&self, node: &mut BucketSendNode, entered: &mut Entered<BucketSendNode>) -> Result {
        let job = &*self.job;
        let node = &*node;
        let changes = match (&self.earlier, node.now.filter(|_| node.now == node.known)) {
            (Some((earlier, census)), Some(same)) if !self.left_out.needs_whole_tree() => {
                census.changes(same, earlier.time()).await.about(&node.path)?
            }
            _ => None,
        };
        let is_listed = changes.as_ref().is_none_or(|changes| changes.is_changed);
        let only = self.changed_names(node, changes.as_ref()).await?;
        let mut now =
            MergeSide::in_cluster(&self.view, node.now.filter(|_| is_listed), &node.path).only(only.clone());
        let mut known = match &self.earlier {
            Some((earlier, _)) => {
                MergeSide::in_cluster(earlier, node.known.filter(|_| is_listed), &node.path).only(only)
            }
            None => MergeSide::in_bucket(node.known.map(|_| &node.key[..])),
        };
        if is_listed {
            let listed = known.marker(job).await?;
            entered.broken |= job.run.is_refused(self.update_marker(node, listed).await)?;
        }
        let mut unchanged = HashSet::new();
        for child in changes.into_iter().flat_map(|changes| changes.directories) {
            if !child.has_changes {
                unchanged.insert(child.inode);
            } else if !is_listed && !child.is_deleted {
                now.directories.insert(child.name.clone(), child.inode);
                known.directories.insert(child.name, child.inode);
            }
        }
        while let pairs = merge::next_pairs(job, &mut now, &mut known).await?
            && !pairs.is_empty()
        {
            if let Some(moves) = &self.moves {
                moves.note_entries(pairs.iter().filter_map(|(_, item, _)| item.as_ref()?.target()));
            }
            entered.broken |=
                job.progress.copying(job.run.each(pairs, |pair| self.file(node, pair, &now, &known))).await?;
        }
        if let (Some(moves), Some(directory)) = (&self.moves, node.now) {
            moves.note_directory(directory, &node.path);
            moves.note_entries(now.directories.values().copied());
        }
        let may_remove = job.options.delete && !now.is_broken;
        entered.broken |= now.is_broken || known.is_broken;
        for (name, now, known) in merge::directories(now, known) {
            // Treat the upload directory as absent, because exports by version 0.3.0 also sent the parts of
            // multipart uploads.
            let has_parts =
                placeholders::is_uploads(&name, true) && self.export.is_some() && self.earlier.is_none();
            let now = now.filter(|_| !has_parts);
            let is_unchanged = now == known && now.is_some_and(|same| unchanged.contains(&same));
            if (now.is_some() || may_remove && !job.options.protects(&node.below, &name, true))
                && !is_unchanged
                && (has_parts || !job.options.leaves_out(&node.below, &name, true))
                && let Some(key) =
                    self.key(node, &name, EntryPresence { now: now.is_some(), before: known.is_some() })?
            {
                self.has_entries.fetch_or(now.is_some(), Relaxed);
                entered.children.push(BucketSendNode {
                    now,
                    known,
                    key: key + "/",
                    path: node.path.join(&name),
                    below: node.below.join(&name),
                });
            }
        }
        Ok(())
    }
}

fn is_regular(file: &Metadata) -> bool {
    file.is_file() && file.special_file().is_none()
}

/// Returns whether the item is a symlink or a special file.
fn is_link(item: &MergeItem) -> bool {
    matches!(item, MergeItem::File(_, file) if !is_regular(file))
}

impl Sender {
    /// Fails if the walk has missed an entry because it was moved. Removing the object under its old name
    /// would leave the bucket without the file.
    async fn report_missed_moves(&self) -> Result {
        let Some(moves) = &self.moves else { return Ok(()) };
        let missed = moves.finish(&self.job.run).await?;
        let unexplained =
            if self.removals.lock().is_empty() { OnUnexplained::Warn } else { OnUnexplained::Fail };
        missed.report(&self.job.run, unexplained)
    }

    /// Returns the names in a large directory that an export must compare, or `None` to compare all. A sync
    /// always compares all names, because it must detect an empty source.
    async fn changed_names(
        &self,
        node: &BucketSendNode,
        changes: Option<&Changes>,
    ) -> Result<Option<SomeNames>> {
        let earlier = self.earlier.as_ref().filter(|_| self.export.is_some());
        let (Some((earlier, census)), Some(directory), Some(changes)) = (earlier, node.now, changes) else {
            return Ok(None);
        };
        let names = census.changed_names(directory, earlier.time(), changes).await.about(&node.path)?;
        Ok(names.and_then(merge::with_second_names))
    }

    /// Returns the object key for `name`, or `None` if no object can have this name. An unusable name is
    /// reported if it exists in the source.
    fn key(&self, node: &BucketSendNode, name: &Bytes, presence: EntryPresence) -> Result<Option<String>> {
        let key = std::str::from_utf8(name).ok().map(|name| format!("{}{name}", node.key));
        let key = key.filter(|key| self.job.bucket.address().keeps_path(key));
        if key.is_none() {
            self.left_out.note(LeftOutReason::Name, &node.below, name, presence);
        }
        if key.is_none() && presence.now {
            let why = match merge::own_name(name) {
                Some(_) => "skipped: its object would hide the file or directory of the same name",
                None => {
                    "skipped: its path is too long for a key, or contains a character that the bucket cannot store"
                }
            };
            match self.export {
                // An export records skipped names in its state.
                Some(_) => self.skip(node, name, why)?,
                None => self.job.run.tolerate(Error::refused(node.path.join(name), why))?,
            }
        }
        Ok(key)
    }

    fn skip(&self, node: &BucketSendNode, name: &[u8], why: &str) -> Result {
        self.job.run.report(Event::Skipped(&Error::refused(node.path.join(name), why)))
    }

    async fn file(
        &self,
        node: &BucketSendNode,
        (name, now, known): Pair,
        source: &MergeSide,
        destination: &MergeSide,
    ) -> Result {
        let job = &self.job;
        self.has_entries.fetch_or(now.is_some(), Relaxed);
        if job.options.leaves_out(&node.below, &name, false)
            || now.is_none() && job.options.protects(&node.below, &name, false)
        {
            return Ok(());
        }
        if source.placeholders.contains(&name) {
            return placeholders::report_left_out(&job.run, node.path.join(&name));
        }
        let presence = EntryPresence { now: now.is_some(), before: known.is_some() };
        let Some(key) = self.key(node, &name, presence)? else { return Ok(()) };
        let as_link = EntryPresence {
            now: now.as_ref().is_some_and(is_link),
            before: known.as_ref().is_some_and(is_link),
        };
        self.left_out.note(LeftOutReason::Link, &node.below, &name, as_link);
        job.progress.comparing(|| key.clone());
        let known = known.filter(|known| !is_link(known));
        self.note_dropped_attributes(node, &name, &key, [now.as_ref(), known.as_ref()]);
        let is_stored_by_others = match (&now, &known) {
            (None, Some(MergeItem::Object(listed)))
                if job.options.delete && source.directories.contains_key(&name) =>
            {
                folder_blobs::is_marked(job, &key, listed).await?
            }
            (Some(MergeItem::File(_, link)), Some(MergeItem::Object(listed))) if self.export.is_none() => {
                links::are_same(job, &key, link, listed).await?
            }
            _ => false,
        };
        if is_stored_by_others {
            return Ok(());
        }
        let (target, file) = match now {
            Some(MergeItem::File(target, file)) if is_regular(&file) => (target, file),
            other => {
                if other.is_some() && self.export.is_none() {
                    self.skip(node, &name, "skipped: a bucket cannot store links or special files")?;
                }
                return if known.is_some() && !source.is_broken && job.options.delete {
                    self.handle_missing_source(key).await
                } else {
                    Ok(())
                };
            }
        };
        let is_same = match &known {
            Some(MergeItem::File(_, earlier)) => compare::is_unchanged(earlier, &file),
            Some(MergeItem::Object(listed)) => compare::is_sent(job, &key, &file, listed).await?,
            None => false,
        };
        if is_same {
            job.note_success();
            job.summary.lock().same_files += 1;
            return Ok(());
        }
        job.progress.expect_bytes(file.size);
        if !job.is_planned(if known.is_some() { SyncChange::Update } else { SyncChange::Add }, &key)? {
            let path = node.path.join(&name);
            if known.is_none() && job.objects_hide_directories().await? {
                self.hidden.note_new_object(&key);
            }
            if known.is_none()
                && destination.objects_hide_directories
                && destination.directories.contains_key(&name)
            {
                self.hidden.defer(DeferredUpload { inode: target, size: file.size, key, path });
                return Ok(());
            }
            self.upload(target, &key, &path).await?;
        }
        if file.links() > 1 && self.export.is_none() {
            job.report_not_kept(&node.path.join(&name), NotKept { hard_links: 1, ..NotKept::default() });
        }
        job.copied(file.size);
        Ok(())
    }

    fn new_object(&self, file: &Metadata, key: &str) -> NewObject {
        NewObject::of(file, key, self.job.bucket.address().provider(), self.export.as_deref())
    }

    /// Reports and counts a file whose attributes do not all fit into its object's metadata.
    fn note_dropped_attributes(
        &self,
        node: &BucketSendNode,
        name: &[u8],
        key: &str,
        now_and_before: [Option<&MergeItem>; 2],
    ) {
        let [now, before] = now_and_before.map(|item| match item {
            Some(MergeItem::File(_, file)) if is_regular(file) && !file.xattrs.is_empty() => {
                !self.new_object(file, key).is_whole
            }
            _ => false,
        });
        self.left_out.note(LeftOutReason::Attributes, &node.below, name, EntryPresence { now, before });
        if now {
            self.job.report_not_kept(&node.path.join(name), NotKept { xattrs: 1, ..NotKept::default() });
        }
    }

    async fn upload(&self, target: InodeId, key: &str, path: &TreePath) -> Result {
        let job = &self.job;
        let failed = |error| self.job.failure(key, &error);
        let reader = self.view.open_inode(target).await.about(path)?;
        let _room = job.reserve_memory(2 * Upload::memory(reader.size())).await;
        let description = self.new_object(reader.metadata(), key).description;
        let mut upload = job.bucket.upload_described(key, reader.size(), description).map_err(failed)?;
        let mut stream = reader.stream(0);
        loop {
            job.run.check_not_stopped()?;
            match stream.next().await {
                Ok(Some(bytes)) => {
                    job.progress.bytes(bytes.len() as u64);
                    upload.write(bytes).await.map_err(failed)?;
                }
                Ok(None) => return upload.finish().await.map_err(failed),
                Err(error) => {
                    return Err(Error::of_contents(job.run.client(), reader.inode(), path, error).await);
                }
            }
        }
    }

    /// Handles an object that does not exist in the source. A sync defers the removal to the end. An export
    /// reads a snapshot, so it can remove the object immediately.
    async fn handle_missing_source(&self, key: String) -> Result {
        let Some(id) = &self.export else {
            self.removals.lock().push(key);
            return Ok(());
        };
        if self.earlier.is_none() {
            let found =
                self.job.bucket.head(&key).await.map_err(|error| self.job.read_failure(&key, &error))?;
            if found.is_none_or(|found| found.metadata.get(EXPORT) != Some(id)) {
                return Ok(());
            }
        }
        self.remove(key).await
    }

    async fn remove(&self, key: String) -> Result {
        self.job.run.check_not_stopped()?;
        if !self.job.is_planned(SyncChange::Remove, &key)? {
            let _room = self.job.reserve_memory(0).await;
            self.job.bucket.delete(&key).await.map_err(|error| self.job.failure(&key, &error))?;
        }
        self.job.note_success();
        self.job.summary.lock().removed += u64::from(!key.ends_with('/'));
        Ok(())
    }
}
