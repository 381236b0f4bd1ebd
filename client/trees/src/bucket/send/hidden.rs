//! Keeps a copy from hiding objects in MinIO, which lists nothing below `a/` while it has an object `a`, or
//! any old version of one.

use std::collections::BTreeSet;

use eggs_proto::InodeId;
use parking_lot::Mutex;

use super::Sender;
use crate::{Error, Result, TreePath};

/// The checks that wait until the removals are done, because a removal may resolve their conflicts.
#[derive(Default)]
pub(super) struct HiddenObjectChecks {
    /// The keys of the folders that have received new objects, directly or further down.
    grown_folders: Mutex<BTreeSet<String>>,
    deferred: Mutex<Vec<DeferredUpload>>,
}

/// A file whose object would hide a folder of the bucket.
pub(super) struct DeferredUpload {
    pub inode: InodeId,
    pub size: u64,
    pub key: String,
    pub path: TreePath,
}

impl HiddenObjectChecks {
    pub(super) fn note_new_object(&self, key: &str) {
        let mut folders = self.grown_folders.lock();
        for (slash, _) in key.rmatch_indices('/') {
            if !folders.insert(key[..=slash].to_owned()) {
                break;
            }
        }
    }

    pub(super) fn defer(&self, upload: DeferredUpload) {
        self.deferred.lock().push(upload);
    }
}

impl Sender {
    /// Sends the deferred files whose folders are gone, and reports every conflict that remains.
    pub(super) async fn check_hidden_objects(&self) -> Result {
        let run = &self.job.run;
        let deferred = std::mem::take(&mut *self.hidden.deferred.lock());
        run.each(deferred, |upload| self.upload_deferred(upload)).await?;
        let folders = std::mem::take(&mut *self.hidden.grown_folders.lock());
        run.each(Vec::from_iter(folders), |folder| self.check_visible(folder)).await.map(drop)
    }

    async fn upload_deferred(&self, DeferredUpload { inode, size, key, path }: DeferredUpload) -> Result {
        if self.lists_contents(&format!("{key}/")).await? {
            let why = "not copied: in MinIO, its object would hide the folder of the same name";
            return Err(Error::refused(path, why));
        }
        self.upload(inode, &key, &path).await?;
        self.job.copied(size);
        Ok(())
    }

    async fn check_visible(&self, folder: String) -> Result {
        if self.lists_contents(&folder).await? {
            return Ok(());
        }
        let why = "MinIO does not list the objects in this folder, because an object has or had the same \
                   name. Delete that object and all its versions";
        Err(Error::refused(self.job.name(&folder), why))
    }

    /// Returns whether the bucket lists anything in a folder, apart from the folder's marker.
    async fn lists_contents(&self, folder: &str) -> Result<bool> {
        let page =
            self.job.bucket.list(folder, None).await.map_err(|error| self.job.failure(folder, &error))?;
        Ok(!page.directories.is_empty() || page.objects.iter().any(|object| !object.name.is_empty()))
    }
}
