//! Synchronizes a directory of the cluster with a bucket.

mod object;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use eggs_client::{AttributeChanges, Directory, MoreAttributes, Refusal, Replace};
use eggs_proto::{InodeId, Time, names};
use eggs_s3_core::key;
use eggs_s3_core::record::IMPLIED;
use parking_lot::Mutex;

use super::merge::{self, MergeItem, MergeSide, Pair};
use super::{BucketSyncJob, folder_blobs};
use crate::error::unless_missing;
use crate::transfer::destination::make_or_find;
use crate::walk::{self, Entered, Visitor};
use crate::{About, ClusterPath, Error, Result, SyncChange, TreePath};

struct BucketImport {
    job: Arc<BucketSyncJob>,
    has_entries: AtomicBool,
    /// The entries to remove after everything was copied. A directory comes after its contents.
    removals: Mutex<Vec<ImportRemoval>>,
    /// Whether name conflicts may be deferred to a second pass. Until the removals are done, a file may have
    /// the name of a directory in the bucket, or the reverse.
    may_wait: bool,
    is_waiting: AtomicBool,
}

struct ImportRemoval {
    directory: Directory,
    name: Bytes,
    target: InodeId,
    key: String,
    /// Whether the object `key` exists, but is only a directory marker.
    has_folder_blob: bool,
}

struct ImportDirectoryNode {
    /// The directory in the cluster, or `None` if a dry run has not created it.
    directory: Option<Directory>,
    /// The parent directory and the name in it, used to look up or create this directory.
    above: Option<(Directory, Bytes)>,
    exists: bool,
    is_in_bucket: bool,
    /// Whether the directory's marker object has no trailing `/`.
    has_folder_blob: bool,
    /// The directory's key prefix, which is empty or ends with a `/`.
    key: String,
    path: TreePath,
    below: TreePath,
}

/// Reports what the bucket has that an import does not copy. This is skipped if the run copied nothing, so
/// that such a run requests nothing but the listing.
pub(super) async fn report_extras(job: &BucketSyncJob) -> Result {
    let has_copied = job.summary.lock().copied.files > 0;
    let extras = if has_copied { job.bucket.extras().await } else { Vec::new() };
    if extras.is_empty() {
        return Ok(());
    }
    let why = format!("not copied: {}", extras.join(", "));
    job.run.report(crate::Event::Skipped(&Error::refused(job.bucket.address(), why)))
}

pub(super) async fn run(job: &Arc<BucketSyncJob>, destination: &ClusterPath) -> Result {
    let client = job.run.client();
    let address = job.bucket.address();
    if !job.options.at.is_unset() {
        return Err(Error::invalid("an earlier time can only be read from a source in the cluster"));
    }
    let first = job.bucket.list("", None).await.map_err(|error| Error::of_bucket(address, &error))?;
    let is_empty = first.objects.is_empty() && first.directories.is_empty() && first.next.is_none();
    // An empty prefix is usually a typo. With a mistyped bucket name, the listing would already have failed.
    if is_empty && address.has_prefix() {
        return Err(Error::refused(address, "there are no objects under this prefix"));
    }
    let path = top(&job.bucket, destination);
    let mut directory = unless_missing(client.directory(&path).await).about(&path)?;
    if directory.is_none() && !job.options.dry_run {
        client.mkdir_all_with(&path, Some(client.own_attributes(0o755))).await.about(&path)?;
        directory = Some(client.directory(&path).await.about(&path)?);
    }
    job.summary.lock().has_started = true;
    for may_wait in [job.options.delete, false] {
        let (has_entries, is_waiting) = Default::default();
        let fetch = Arc::new(BucketImport {
            job: job.clone(),
            has_entries,
            removals: Mutex::default(),
            may_wait,
            is_waiting,
        });
        let path = TreePath::from(&path);
        let below = TreePath::from(&ClusterPath::root());
        let root = ImportDirectoryNode {
            directory: directory.clone(),
            above: None,
            exists: true,
            is_in_bucket: true,
            has_folder_blob: false,
            key: String::new(),
            path,
            below,
        };
        let copied = walk::visit(fetch.clone(), vec![root], &job.run).await;
        let removals = std::mem::take(&mut *fetch.removals.lock());
        job.may_remove(copied, !removals.is_empty(), fetch.has_entries.load(Relaxed))?;
        let (directories, files): (Vec<_>, Vec<_>) =
            removals.into_iter().partition(|removal| removal.target.is_directory());
        job.run.each(files, |removal| fetch.remove_file(removal)).await?;
        for ImportRemoval { directory, name, key, .. } in
            directories.into_iter().filter(|_| !job.options.dry_run)
        {
            // Excluded entries are kept, so their directory may not be empty and is then kept too.
            let removed = directory.rmdir(name).await.map(drop).or_else(|error| {
                if error.refusal() == Some(Refusal::NotEmpty) { Ok(()) } else { Err(error) }
            });
            job.run.is_refused(removed.about(key))?;
        }
        if !fetch.is_waiting.load(Relaxed) {
            break;
        }
        job.summary.lock().same_files = 0;
    }
    Ok(())
}

/// Returns the directory that receives the objects. A trailing `/` makes `destination` its parent.
pub(super) fn top(source: &eggs_cloud::Bucket, destination: &ClusterPath) -> ClusterPath {
    let is_into = destination.means_directory() && !destination.is_root();
    if is_into { destination.join(source.address().name().as_bytes()) } else { destination.clone() }
}

impl Visitor for BucketImport {
    type Node = ImportDirectoryNode;

    async fn enter(
        &self,
        node: &mut ImportDirectoryNode,
        entered: &mut Entered<ImportDirectoryNode>,
    ) -> Result {
        let job = &*self.job;
        let mut objects = MergeSide::in_bucket(node.is_in_bucket.then_some(&node.key));
        let marker = match objects.marker(job).await? {
            Some(_) => Some(node.key.clone()),
            None => node.has_folder_blob.then(|| node.key.trim_end_matches('/').to_owned()),
        };
        if let Some((above, name)) = node.above.as_ref().filter(|_| node.exists || !job.options.dry_run) {
            let found = if node.exists {
                above.directory(name).await
            } else {
                let xattrs = Vec::from_iter(marker.is_none().then(|| (IMPLIED.into(), Bytes::new())));
                make_or_find(
                    above,
                    name,
                    job.run.client().own_attributes(0o755),
                    MoreAttributes { xattrs, ..Default::default() },
                )
                .await
            };
            let Some(directory) = self.unless_in_the_way(found.about(&node.path))? else { return Ok(()) };
            node.directory = Some(directory);
        }
        let node = &*node;
        if let Some((key, directory)) = marker.zip(node.directory.as_ref()) {
            let is_refused =
                job.run.is_refused(object::apply_marker(job, &key, directory, &node.path).await)?;
            entered.broken |= is_refused;
            if is_refused && !node.exists {
                // The attributes of the directory's marker object could not be applied. Make the new
                // directory private, because the original may be private.
                let changes = AttributeChanges { mode: Some(0o700), ..AttributeChanges::default() };
                job.run.client().set_attributes_inode(directory.inode(), changes).await.about(&node.path)?;
            }
        }
        let inode = node.directory.as_ref().filter(|_| node.exists).map(Directory::inode);
        let mut files = MergeSide::in_cluster(&job.run.client().at(Time::ZERO), inode, &node.path);
        while let mut pairs = merge::next_pairs(job, &mut objects, &mut files).await?
            && !pairs.is_empty()
        {
            for pair in &pairs {
                entered.broken |= job.run.is_refused(self.check_not_hidden(node, pair, &objects))?;
            }
            folder_blobs::take(job, &node.key, &mut objects, &mut pairs).await?;
            entered.broken |= job
                .progress
                .copying(job.run.each(pairs, |pair| self.file(node, pair, &objects, &files)))
                .await?;
        }
        let folder_blobs = std::mem::take(&mut objects.folder_blobs);
        for (name, in_bucket, inode) in merge::directories(objects, files) {
            let is_in_bucket = in_bucket.is_some();
            let key = format!("{}{}/", node.key, String::from_utf8_lossy(&name));
            self.has_entries.fetch_or(is_in_bucket, Relaxed);
            let may_remove = || job.options.delete && !job.options.protects(&node.below, &name, true);
            if !is_in_bucket && !may_remove() || job.options.leaves_out(&node.below, &name, true) {
                continue;
            }
            if is_in_bucket && job.run.is_refused(self.check(&name, &key))? {
                entered.broken = true;
                continue;
            }
            let path = node.path.join(&name);
            let below = node.below.join(&name);
            let has_folder_blob = folder_blobs.contains(&name);
            let above = node.directory.clone().map(|directory| (directory, name));
            entered.children.push(ImportDirectoryNode {
                directory: None,
                above,
                exists: inode.is_some(),
                is_in_bucket,
                has_folder_blob,
                key,
                path,
                below,
            });
        }
        Ok(())
    }

    async fn leave(&self, node: &ImportDirectoryNode, _: bool) -> Result {
        if let (false, Some((directory, name)), Some(target)) =
            (node.is_in_bucket, node.above.clone(), &node.directory)
        {
            self.removals.lock().push(ImportRemoval {
                directory,
                name,
                target: target.inode(),
                has_folder_blob: false,
                key: node.key.clone(),
            });
        }
        Ok(())
    }
}

impl BucketImport {
    fn check(&self, name: &[u8], key: &str) -> Result {
        let is_valid = names::validate(name).is_ok()
            && self.job.bucket.address().is_valid_path(key.strip_suffix('/').unwrap_or(key));
        if is_valid {
            Ok(())
        } else {
            Err(Error::refused(self.job.name(key), "skipped: its key is not a valid path"))
        }
    }

    /// Fails if an object in MinIO hides a directory with its name. MinIO lists such a directory only if it
    /// has a marker. No S3 request reveals a hidden directory without one.
    fn check_not_hidden(
        &self,
        node: &ImportDirectoryNode,
        (name, object, _): &Pair,
        objects: &MergeSide,
    ) -> Result {
        let is_hidden = objects.objects_hide_directories
            && object.is_some()
            && objects.directories.contains_key(name)
            && !self.job.options.leaves_out(&node.below, name, true);
        if !is_hidden {
            return Ok(());
        }
        let key = format!("{}{}/", node.key, String::from_utf8_lossy(name));
        let reason = "skipped: MinIO does not list the objects in this folder, because an object has the same \
                      name. Rename that object in MinIO";
        Err(Error::refused(self.job.name(&key), reason))
    }

    /// Passes `made` through, but returns `None` if the name is taken by an entry of the other kind (file or
    /// directory), which will be removed first.
    fn unless_in_the_way<T>(&self, made: Result<T>) -> Result<Option<T>> {
        match made {
            Err(error)
                if self.may_wait
                    && matches!(
                        error.refusal(),
                        Some(Refusal::Exists | Refusal::IsDirectory | Refusal::NotDirectory)
                    ) =>
            {
                self.is_waiting.store(true, Relaxed);
                Ok(None)
            }
            made => made.map(Some),
        }
    }

    async fn file(
        &self,
        node: &ImportDirectoryNode,
        (name, object, file): Pair,
        objects: &MergeSide,
        files: &MergeSide,
    ) -> Result {
        let job = &self.job;
        let key = format!("{}{}", node.key, String::from_utf8_lossy(&name));
        self.has_entries.fetch_or(object.is_some(), Relaxed);
        if job.options.leaves_out(&node.below, &name, false) {
            return Ok(());
        }
        let stored_name =
            |is_beside: bool| key::beside(&name).filter(|_| is_beside).unwrap_or_else(|| name.clone());
        let was_beside = files.beside.contains(&name);
        let old_name = stored_name(was_beside);
        let Some(MergeItem::Object(listed)) = object else {
            if let (true, Some(MergeItem::File(target, _)), Some(directory)) =
                (job.options.delete, file, node.directory.clone())
                && !job.options.protects(&node.below, &name, false)
            {
                let has_folder_blob = objects.folder_blobs.contains(&name);
                self.removals.lock().push(ImportRemoval {
                    directory,
                    name: old_name,
                    target,
                    key,
                    has_folder_blob,
                });
            }
            return Ok(());
        };
        self.check(&name, &key)?;
        job.progress.comparing(|| key.clone());
        let name = stored_name(
            objects.directories.contains_key(&name) || was_beside && files.directories.contains_key(&name),
        );
        let path = node.path.join(&name);
        if let (Some(MergeItem::File(_, file)), Some(directory)) = (&file, &node.directory) {
            if name != old_name && !job.options.dry_run {
                directory.rename_to(&old_name, directory, &name, Replace::Refuse).await.about(&path)?;
            }
            let shown = &path.to_string();
            let is_comparable = file.is_file() && file.size > 0 && file.size == listed.size;
            if is_comparable && job.damage.is_damaged(&job.run, file.inode, shown).await? {
                job.run.report(crate::Event::Damaged { path: shown })?;
            } else if object::update_in_place(job, &key, &listed, file, &path).await? {
                job.note_success();
                return Ok(());
            }
        }
        job.progress.expect_bytes(listed.size);
        let is_planned =
            job.is_planned(if file.is_some() { SyncChange::Update } else { SyncChange::Add }, &key)?;
        let size = match &node.directory {
            Some(directory) if !is_planned => self
                .unless_in_the_way(object::download(job, &key, &listed, directory, &path).await)?
                .flatten(),
            _ => Some(listed.size),
        };
        size.into_iter().for_each(|size| job.copied(size));
        Ok(())
    }

    /// Removes a file that the bucket listing lacks. A listing may lag, so this first checks that the object
    /// really does not exist.
    async fn remove_file(&self, removal: ImportRemoval) -> Result {
        let ImportRemoval { directory, name, target, key, has_folder_blob } = removal;
        let job = &self.job;
        if !has_folder_blob
            && job.bucket.address().is_valid_path(&key)
            && job.bucket.head(&key).await.map_err(|error| job.failure(&key, &error))?.is_some()
        {
            return Ok(());
        }
        if !job.is_planned(SyncChange::Remove, &key)? {
            unless_missing(directory.unlink_expected(name, target).await).about(&key)?;
        }
        job.note_success();
        job.summary.lock().removed += 1;
        Ok(())
    }
}
