//! Sends the files of one directory: small ones in batches, the others as streams.

use std::fs::{File, Metadata};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;

use bytes::Bytes;
use eggs_client::{
    CreateOptions, Directory, MoreAttributes, NewAttributes, Replace, SMALL_FILE_BYTES_MAX, SmallFile,
    file_time,
};
use eggs_proto::properties::{Permissions, Xattrs};
use eggs_proto::{InodeType, acl};
use futures_util::FutureExt as _;

use crate::local::read::{LocalFile, read_small};
use crate::local::special_file;
use crate::transfer::destination::{find_instead, give_more};
use crate::transfer::hard_links::{CopyName, LinkedFile};
use crate::transfer::inherit::{CopyAttributes, owned_by};
use crate::transfer::sending::{ClusterFileUpload, Original, span_bytes_max};
use crate::transfer::{Transfer, blocking};
use crate::{About, ClusterPath, Error, Result, xattrs};

/// Maximum number of small files in one batch.
const BATCH_FILES: usize = 512;
/// Maximum number of bytes in one batch.
const BATCH_BYTES: u64 = 4 << 20;
/// Memory that a batch takes from the budget: its bytes, plus three copies in flight.
const BATCH_MEMORY_MAX: u64 = 4 * BATCH_BYTES;

/// Copies local files into directories of the cluster.
pub(crate) struct Uploader {
    pub(crate) transfer: Transfer,
    pub(crate) replace: Replace,
    /// The permissions that copies inherit from their directory. `None` for exact copies.
    above: Option<Permissions>,
}

impl Uploader {
    pub(crate) fn new(transfer: Transfer, replace: Replace) -> Uploader {
        Uploader { transfer, replace, above: None }
    }

    fn below(&self, directory: Permissions) -> Uploader {
        Uploader { transfer: self.transfer.clone(), replace: self.replace, above: Some(directory) }
    }

    /// Returns an uploader for copies in an existing directory.
    pub(crate) async fn inheriting_from(&self, directory: &Directory) -> eggs_client::Result<Uploader> {
        let found = self.transfer.client().stat_inode(directory.inode()).await?;
        Ok(self.below(found.permissions()))
    }

    /// Creates or finds the copy of a directory, and returns it with the uploader for its entries.
    pub(crate) async fn put_directory(
        &self,
        parent: &Directory,
        name: &[u8],
        local: &Metadata,
        xattrs: &Xattrs,
    ) -> eggs_client::Result<(Directory, Uploader)> {
        let CopyAttributes { attributes, more } = self.carried(local, xattrs);
        let NewAttributes { mode, uid, gid, .. } = attributes;
        let mut passed_on = Permissions { mode, uid, gid, xattrs: more.xattrs.clone() };
        // Do not let the copied entries inherit the original directory's own setgid bit and default ACL,
        // which already took effect at the source. Applying them again would grant access to files that have
        // since been restricted.
        passed_on.xattrs.retain(|xattr| xattr.0 == acl::DEFAULT && !xattrs.contains(xattr));
        passed_on.mode &= self.above.as_ref().map_or(0, |above| above.mode & acl::SETGID);
        match parent.mkdir_with(name, Some(attributes), more).await {
            Ok(made) => Ok((made, self.below(passed_on))),
            Err(error) => {
                let found = find_instead(parent, name, error).await?;
                let uploader = self.inheriting_from(&found).await?;
                Ok((found, uploader))
            }
        }
    }

    fn carried(&self, local: &Metadata, xattrs: &Xattrs) -> CopyAttributes {
        let client = self.transfer.client();
        let attributes = owned_by(client.owner(), attributes_of(local), local.is_dir());
        let exact = CopyAttributes { attributes, more: xattrs::more(xattrs) };
        match &self.above {
            Some(above) if local.is_dir() => exact.below(client, above, InodeType::Directory),
            Some(above) if local.is_symlink() => exact.below(client, above, InodeType::Symlink),
            Some(above) => exact.below(client, above, InodeType::File),
            None => exact,
        }
    }

    /// Copies files of one directory. Returns true if some were refused.
    pub(crate) async fn put_files(
        &self,
        directory: &Directory,
        path: &ClusterPath,
        files: Vec<LocalFile>,
    ) -> Result<bool> {
        // A file in a batch must fit into one span.
        let run = &self.transfer.run;
        let limit = span_bytes_max(directory).min(SMALL_FILE_BYTES_MAX);
        let is_linked = |file: &LocalFile| LinkedFile::of_local(&file.metadata).is_some();
        let is_plain =
            |file: &LocalFile| file.metadata.is_file() && !(is_linked(file) && directory.allows_hard_links());
        let (files, others): (Vec<_>, Vec<_>) = files.into_iter().partition(is_plain);
        self.transfer.summary().not_kept.hard_links +=
            files.iter().filter(|file| is_linked(file)).count() as u64;
        let (small, large): (Vec<_>, Vec<_>) =
            files.into_iter().partition(|file| file.metadata.len() <= limit);
        let mut broken =
            run.each(batches(small), |batch| self.put_batch(directory, path, batch, limit)).await?;
        broken |= run.each(others, |other| self.put_or_link(directory, path, other)).await?;
        broken |= run.each(large, |file| self.put_large(directory, path, file)).await?;
        Ok(broken)
    }

    /// Copies a non-directory entry, or hard-links it if another of its names has already been copied.
    async fn put_or_link(&self, directory: &Directory, path: &ClusterPath, file: LocalFile) -> Result {
        let original = (LinkedFile::of_local(&file.metadata), file.metadata.len());
        let to = (CopyName::in_cluster(directory, &file.name, path.join(&file.name)), self.replace);
        let copy = if file.metadata.is_file() {
            self.put_large(directory, path, file).boxed()
        } else {
            self.put_other(directory, path, file).boxed()
        };
        self.transfer.copy_or_link(original, to, copy).await
    }

    /// Copies a link, pipe, socket or device.
    pub(crate) async fn put_other(
        &self,
        directory: &Directory,
        path: &ClusterPath,
        file: LocalFile,
    ) -> Result {
        let (options, more) = self.options(&file);
        let made = match special_file(&file.metadata) {
            Some((special, device)) => {
                directory.mknod(&file.name, special, device, &options).await.map(|made| made.inode)
            }
            None => {
                let target = std::fs::read_link(&file.path).about(file.path.display())?;
                directory.symlink(&file.name, target.as_os_str().as_bytes(), &options).await
            }
        };
        let path = path.join(&file.name);
        give_more(self.transfer.client(), made.about(&path)?, more).await.about(&path)?;
        self.transfer.copied(&path, 0);
        Ok(())
    }

    pub(crate) async fn put_large(
        &self,
        directory: &Directory,
        path: &ClusterPath,
        file: LocalFile,
    ) -> Result {
        let _room = self.transfer.budget.reserve(file.metadata.len()).await;
        let file = file.refreshed()?;
        let opened = File::open(&file.path).about(file.path.display())?;
        let to = path.join(&file.name);
        let stored = (file.metadata.blocks() * 512) as f64 / file.metadata.len().max(1) as f64;
        let (options, more) = self.options(&file);
        let sending = ClusterFileUpload {
            transfer: &self.transfer,
            source: Original::Local(&file, opened),
            directory,
            name: &file.name,
            to: &to,
            options,
            more,
            share: stored.min(1.0),
        };
        sending.run().await?;
        self.transfer.copied(&to, file.metadata.len());
        Ok(())
    }

    async fn put_batch(
        &self,
        directory: &Directory,
        path: &ClusterPath,
        batch: Vec<LocalFile>,
        limit: u64,
    ) -> Result {
        let Transfer { run, progress, budget, .. } = &self.transfer;
        let bytes: u64 = batch.iter().map(|file| file.metadata.len()).sum();
        let room = budget.reserve((4 * bytes).min(BATCH_MEMORY_MAX)).await;
        let read = move |file: LocalFile| (read_small(&file.path, limit), file);
        let batch: Vec<_> = blocking(move || batch.into_iter().map(read).collect()).await?;
        let mut ready = Vec::new();
        let mut grown = Vec::new();
        let mut refused = false;
        for (contents, file) in batch {
            match contents {
                Ok(Some(contents)) => {
                    let (CreateOptions { attributes, .. }, more) = self.options(&file);
                    ready.push((
                        SmallFile { name: file.name, contents, attributes, replace: self.replace },
                        more,
                    ));
                }
                Ok(None) => grown.push(file),
                Err(error) => refused |= run.is_refused(Err(Error::io(file.path.display(), &error)))?,
            }
        }
        let sent: Vec<(Bytes, u64)> =
            ready.iter().map(|(file, _)| (file.name.clone(), file.contents.len() as u64)).collect();
        let answers = directory.put_many_with(ready).await;
        drop(room);
        for ((name, bytes), answer) in sent.into_iter().zip(answers) {
            let counted = answer.map(|_| {
                self.transfer.copied(path.join(&name), bytes);
                progress.bytes(bytes);
            });
            refused |= run.is_refused(counted.map_err(|error| Error::of(path.join(&name), error)))?;
        }
        for file in grown {
            refused |= run.is_refused(self.put_large(directory, path, file).await)?;
        }
        if refused { Err(Error::incomplete()) } else { Ok(()) }
    }

    fn options(&self, file: &LocalFile) -> (CreateOptions, MoreAttributes) {
        let CopyAttributes { attributes, more } = self.carried(&file.metadata, &file.xattrs);
        let mtime = file.metadata.modified().ok().map(file_time);
        let attributes = NewAttributes { mtime: mtime.map(|time| time.0), ..attributes };
        let size_hint = file.metadata.is_file().then_some(file.metadata.len());
        (CreateOptions { attributes: Some(attributes), replace: self.replace, size_hint }, more)
    }
}

fn batches(files: Vec<LocalFile>) -> Vec<Vec<LocalFile>> {
    let mut batches: Vec<Vec<LocalFile>> = Vec::new();
    let mut bytes = u64::MAX;
    for file in files {
        let length = file.metadata.len();
        match batches.last_mut() {
            Some(batch) if batch.len() < BATCH_FILES && bytes.saturating_add(length) <= BATCH_BYTES => {
                bytes += length;
                batch.push(file);
            }
            _ => {
                bytes = length;
                batches.push(vec![file]);
            }
        }
    }
    batches
}

/// Returns the owner and permissions of the original.
fn attributes_of(local: &Metadata) -> NewAttributes {
    NewAttributes { mode: local.mode() & 0o7777, uid: local.uid(), gid: local.gid(), mtime: None }
}
