//! Fetches files into a local directory. Small files are read in batches, and one thread writes a whole
//! batch.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use eggs_client::{Entry, FileReader, Metadata, ReadFile, Replace, SMALL_FILE_BYTES_MAX, View};
use eggs_proto::{InodeId, SpecialFile};
use tokio::task::JoinHandle;

use super::large::{fetch_error, fetch_resumable};
use crate::local::behind_links;
use crate::local::names::WriteMode;
use crate::local::partial::Partial;
use crate::local::write::{LocalFileAttributes, check_replaceable, make_link, make_special_file};
use crate::transfer::hard_links::{CopyName, LinkedFile};
use crate::transfer::{RESUMED_BYTES_MIN, Transfer};
use crate::{About, ClusterPath, Error, Event, NotKept, Result, walk, xattrs};

/// Maximum number of small files in one batch.
const BATCH_FILES: usize = 128;
/// Maximum number of bytes in one batch.
const BATCH_BYTES: usize = 4 << 20;
/// Maximum number of batches being written concurrently.
const BATCHES_IN_FLIGHT: usize = 2;
/// Maximum memory that a directory's small files take from the budget. This covers the client library's read
/// windows and the batches being written.
const SMALL_FILES_MEMORY_MAX: u64 = 24 << 20;

/// Copies files of the cluster into local directories.
pub(crate) struct Downloader {
    pub(crate) transfer: Transfer,
    pub(crate) view: View,
    pub(crate) no_clobber: bool,
    /// See [`CopyOptions::salvage`](crate::CopyOptions::salvage).
    pub(crate) salvage: bool,
}

/// The cluster directory in which files were listed, and the local directory for their copies.
#[derive(Clone, Copy)]
pub(crate) struct DownloadDirectory<'a> {
    pub(crate) path: &'a ClusterPath,
    pub(crate) inode: InodeId,
    pub(crate) local: &'a Path,
}

/// A small file that was read and must be written.
struct SmallDownload {
    local: PathBuf,
    metadata: Metadata,
    contents: Bytes,
}

/// The task that writes a batch of small files, which yields the result of [`SmallDownload::write`] for each
/// file.
type Writing = JoinHandle<Vec<Result<(PathBuf, u64)>>>;

impl Downloader {
    /// Copies files and links of a directory. Returns true if some were refused.
    pub(crate) async fn get_files(&self, listed: DownloadDirectory<'_>, entries: Vec<Entry>) -> Result<bool> {
        let size = |entry: &Entry| entry.metadata.as_ref().map(|found| found.size);
        self.transfer.progress.expect_bytes(entries.iter().filter_map(size).sum());
        let is_small = |entry: &Entry| {
            entry.target.is_file()
                && LinkedFile::of_entry(entry).is_none()
                && size(entry).is_some_and(|size| size <= SMALL_FILE_BYTES_MAX)
        };
        let (small, others): (Vec<_>, Vec<_>) = entries.into_iter().partition(is_small);
        let mut broken = !small.is_empty() && self.get_small(listed, small).await?;
        let get = |entry: Entry| {
            let original = (LinkedFile::of_entry(&entry), size(&entry).unwrap_or(0));
            let to = self.copy_name(listed.local.join(OsStr::from_bytes(&entry.name)));
            self.transfer.copy_or_link(original, to, Box::pin(self.get_entry(listed, entry)))
        };
        broken |= self.transfer.run.each(others, get).await?;
        Ok(broken)
    }

    pub(crate) fn write_mode(&self) -> WriteMode {
        if self.no_clobber { WriteMode::NoClobber } else { WriteMode::Replace }
    }

    pub(crate) fn copy_name(&self, local: PathBuf) -> (CopyName, Replace) {
        (CopyName::Local(local), if self.no_clobber { Replace::Refuse } else { Replace::File })
    }

    async fn get_entry(&self, listed: DownloadDirectory<'_>, entry: Entry) -> Result {
        let path = listed.path.join(&entry.name);
        let local = listed.local.join(OsStr::from_bytes(&entry.name));
        if entry.target.is_symlink() {
            let target = self.view.client().read_link_inode(entry.target).await.about(&path)?;
            make_link(&local, &target, entry.metadata.as_ref(), self.no_clobber).about(local.display())?;
            let has_xattrs = entry
                .metadata
                .iter()
                .flat_map(xattrs::of)
                .any(|(name, _)| !xattrs::is_location_specific(&name));
            self.transfer.note_not_kept(&path, NotKept { xattrs: has_xattrs.into(), ..NotKept::default() });
            self.transfer.copied(local.display(), 0);
            return Ok(());
        }
        if let Some(special) = entry.target.special_file() {
            let found = match entry.metadata {
                Some(found) => found,
                None => self.view.stat_inode(entry.target).await.about(&path)?,
            };
            // A non-root user cannot create devices. As with owners, this is not treated as a failure.
            let skipped = self.make_special(special, &found, &local)?;
            return skipped.map_or(Ok(()), |why| self.transfer.run.report(Event::Skipped(&why)));
        }
        let size = entry.metadata.as_ref().map_or(0, |found| found.size);
        let _room = self.transfer.budget.reserve(size).await;
        self.fetch_listed(listed, &entry, local).await
    }

    async fn fetch_listed(&self, listed: DownloadDirectory<'_>, entry: &Entry, local: PathBuf) -> Result {
        let path = &listed.path.join(&entry.name);
        let opened = walk::open_listed(&self.view, listed.inode, entry).await;
        let Some(file) = opened.about(path)? else { return Ok(()) };
        self.fetch(path, file, local).await
    }

    /// Creates a local special file. If it is a device that this user may not create, returns the reason for
    /// skipping it.
    pub(crate) fn make_special(
        &self,
        special: SpecialFile,
        found: &Metadata,
        local: &Path,
    ) -> Result<Option<Error>> {
        let made = make_special_file(local, special, found, self.no_clobber);
        let Some(not_kept) = made.about(local.display())? else {
            return Ok(Some(Error::refused(local.display(), format!("only root can create a {special}"))));
        };
        self.transfer.note_not_kept(local.display(), not_kept);
        self.transfer.copied(local.display(), 0);
        Ok(None)
    }

    /// Copies the small files of a directory in batches. Returns true if some were refused.
    async fn get_small(&self, listed: DownloadDirectory<'_>, entries: Vec<Entry>) -> Result<bool> {
        let bytes: u64 =
            entries.iter().filter_map(|entry| entry.metadata.as_ref()).map(|found| found.size).sum();
        let _room = self.transfer.budget.reserve(bytes.min(SMALL_FILES_MEMORY_MAX)).await;
        let run = &self.transfer.run;
        let mut broken = false;
        let mut reader = self.view.client().read_many(entries.iter().map(|entry| entry.target));
        let mut batch = Vec::new();
        let mut held = 0;
        let mut writing = VecDeque::new();
        for entry in entries {
            let Some(read) = reader.next().await else { break };
            let path = listed.path.join(&entry.name);
            let local = listed.local.join(OsStr::from_bytes(&entry.name));
            match read {
                Ok(ReadFile { file, contents: Some(contents) }) => {
                    held += contents.len();
                    // Prefer the listing's attributes, which may be older. The open file has the current
                    // ones.
                    let metadata = entry.metadata.unwrap_or_else(|| file.metadata().clone());
                    batch.push(SmallDownload { local, metadata, contents });
                }
                // The name now points to a different, large file.
                Ok(ReadFile { file, contents: None }) => {
                    broken |= run.is_refused(self.fetch(&path, file, local).await)?;
                }
                Err(error) if self.salvage || error.is_not_found() && self.view.time().is_unset() => {
                    broken |= run.is_refused(self.fetch_listed(listed, &entry, local).await)?;
                }
                Err(error) => {
                    let error = Error::of_contents(self.view.client(), entry.target, &path, error).await;
                    broken |= run.is_refused(Err(error))?;
                }
            }
            if batch.len() >= BATCH_FILES || held >= BATCH_BYTES {
                if writing.len() >= BATCHES_IN_FLIGHT
                    && let Some(oldest) = writing.pop_front()
                {
                    broken |= self.written(oldest).await?;
                }
                writing.push_back(self.write_batch(std::mem::take(&mut batch)));
                held = 0;
            }
        }
        writing.push_back(self.write_batch(batch));
        for batch in writing {
            broken |= self.written(batch).await?;
        }
        Ok(broken)
    }

    fn write_batch(&self, batch: Vec<SmallDownload>) -> Writing {
        let no_clobber = self.no_clobber;
        let transfer = self.transfer.clone();
        tokio::task::spawn_blocking(move || {
            batch.into_iter().map(|file| file.write(&transfer, no_clobber)).collect()
        })
    }

    /// Waits until a batch of small files has been written. Returns true if some of the files were refused.
    async fn written(&self, batch: Writing) -> Result<bool> {
        let mut broken = false;
        for file in batch.await.map_err(Error::of_task)? {
            broken |= self.transfer.run.is_refused(file.map(|(local, bytes)| {
                self.transfer.progress.bytes(bytes);
                self.transfer.copied(local.display(), bytes);
            }))?;
        }
        Ok(broken)
    }

    /// Copies to an explicitly named destination. A device or pipe is written to. For a symlink, its target
    /// is replaced.
    pub(crate) async fn fetch_exactly(&self, path: &ClusterPath, file: FileReader, local: PathBuf) -> Result {
        if self.no_clobber && local.symlink_metadata().is_ok() {
            return Err(Error::refused(local.display(), "file exists"));
        }
        match std::fs::metadata(&local) {
            Ok(found) if !found.is_file() && !found.is_dir() => {
                let output = tokio::fs::OpenOptions::new().write(true).open(&local).await;
                let mut output = output.about(local.display())?;
                if self.salvage {
                    return self.salvage_to_device(path, &file, &local, output.into_std().await).await;
                }
                if let Err(error) =
                    file.copy_to(&mut output, &mut self.transfer.progress.counter(0, 1.0)).await
                {
                    return Err(fetch_error(&self.transfer, path, &file, &local, error).await);
                }
                self.transfer.copied(local.display(), file.size());
                Ok(())
            }
            _ => self.fetch(path, file, behind_links(local.clone()).about(local.display())?).await,
        }
    }

    pub(crate) async fn fetch(&self, path: &ClusterPath, file: FileReader, local: PathBuf) -> Result {
        check_replaceable(&local, self.no_clobber).about(local.display())?;
        if self.salvage {
            return self.salvage_to_file(path, &file, &local).await;
        }
        if file.size() >= RESUMED_BYTES_MIN
            && fetch_resumable(&self.transfer, path, &file, &local, self.no_clobber).await?
        {
            return Ok(());
        }
        let (partial, output) = Partial::create(&local).about(local.display())?;
        let twin = output.try_clone().about(local.display())?;
        if let Err(error) = file.copy_to_file(twin, &mut self.transfer.progress.counter(0, 1.0)).await {
            return Err(fetch_error(&self.transfer, path, &file, &local, error).await);
        }
        self.transfer.note_not_kept(
            path,
            LocalFileAttributes::of(file.metadata()).give_to(&output).about(local.display())?,
        );
        partial.rename(&local, self.no_clobber).about(local.display())?;
        self.transfer.copied(local.display(), file.size());
        Ok(())
    }
}

impl SmallDownload {
    /// Writes the file. Returns its size.
    fn write(self, transfer: &Transfer, no_clobber: bool) -> Result<(PathBuf, u64)> {
        let SmallDownload { local, metadata, contents } = self;
        let write = || {
            if no_clobber && local.symlink_metadata().is_ok() {
                return Err(rustix::io::Errno::EXIST.into());
            }
            check_replaceable(&local, no_clobber)?;
            let (partial, mut output) = Partial::create(&local)?;
            output.write_all(&contents)?;
            let not_kept = LocalFileAttributes::of(&metadata).give_to(&output)?;
            partial.rename(&local, no_clobber).map(|()| not_kept)
        };
        transfer.note_not_kept(local.display(), write().about(local.display())?);
        Ok((local, contents.len() as u64))
    }
}
