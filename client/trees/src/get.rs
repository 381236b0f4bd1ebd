//! Copies files and directories out of the cluster.
//!
//! Each file is written under a temporary name in its destination directory and renamed when complete, so
//! that no program ever sees a partial file (GE-1). Temporary files are removed on drop, except large ones,
//! which the next run resumes. Only the owner can read a temporary file, or a directory that is still being
//! filled.

pub(crate) mod files;
mod large;
mod operands;
mod salvage;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use eggs_client::{Entry, Metadata, file_time};
use eggs_proto::names;

use self::operands::Operand;
use crate::local::leftovers::{make_or_tidy, remove_leftovers};
use crate::local::names::{LocalNames, SourceEntry};
use crate::local::write::LocalFileAttributes;
use crate::local::{NO_NAME, ShortPath};
use crate::overlap::{CopyEnds, Direction};
use crate::pages::{self, PageVisitor, PagedDirectory};
use crate::run::OperationRun;
use crate::transfer::Transfer;
use crate::transfer::hard_links::LinkedFile;
use crate::{
    About, ClusterPath, Copied, CopyOptions, Error, Event, Hint, Operation, Result, Trees, placeholders,
};
use files::{DownloadDirectory, Downloader};
use large::{begin_to_fill, is_half_filled};

impl Trees {
    /// Copies files and directories out of the cluster, with their permissions, modification times and
    /// extended attributes. Root also keeps owners and devices.
    ///
    /// `destination` has the same meaning as for [`Trees::put`]. If it is a device, pipe or link, the copy is
    /// written to it. A file appears when it is complete. Local files that are overwritten cannot be
    /// restored: see [`Event::Overwriting`].
    ///
    /// Names that the destination cannot tell apart are handled as in [`Trees::sync`]. An entry that is missed
    /// because it moves during the copy is reported as refused.
    pub fn get<'a>(
        &'a self,
        sources: &'a [ClusterPath],
        destination: &'a Path,
        options: &'a CopyOptions,
    ) -> Operation<'a, Copied> {
        Box::pin(async move {
            let transfer = Transfer::new(&OperationRun::new(self));
            let view = self.client.at(options.at).with_whole_trees();
            let downloader = Arc::new(Downloader {
                transfer,
                view,
                no_clobber: options.no_clobber,
                salvage: options.salvage,
            });
            let result = get(&downloader, sources, destination, options.recursive).await;
            downloader.transfer.finish(result)
        })
    }
}

async fn get(
    downloader: &Arc<Downloader>,
    sources: &[ClusterPath],
    destination: &Path,
    recursive: bool,
) -> Result {
    let Transfer { run, progress, budget, .. } = &downloader.transfer;
    let is_directory = destination.is_dir();
    let into = sources.len() > 1 || destination.as_os_str().as_bytes().ends_with(b"/");
    if into && !is_directory {
        let reason = if destination.exists() { "not a directory" } else { "no such file or directory" };
        return Err(Error::refused(destination.display(), reason));
    }
    let files = Vec::new();
    let trees = Vec::new();
    let mut plan = GetPlan { downloader, destination, is_directory, into, recursive, files, trees };
    // Look up the sources first, because settling their names may rename local entries.
    let mut operands = Vec::new();
    for source in sources {
        match plan.find(source).await {
            Ok(found) => operands.push(Operand { source, found }),
            Err(error) => run.tolerate(error)?,
        }
    }
    for operand in operands::without_collisions(downloader, operands, destination)? {
        run.is_refused(plan.add(operand).await)?;
    }
    let fetch = |(path, local): (ClusterPath, PathBuf)| async move {
        let file = downloader.view.open(&path).await.about(&path)?;
        progress.expect_bytes(file.size());
        let _room = budget.reserve(file.size()).await;
        if is_directory {
            let original = (LinkedFile::of(file.metadata()), file.size());
            let to = downloader.copy_name(local.clone());
            downloader
                .transfer
                .copy_or_link(original, to, Box::pin(downloader.fetch(&path, file, local)))
                .await
        } else {
            downloader.fetch_exactly(&path, file, local).await
        }
    };
    run.each(plan.files, fetch).await?;
    // If `into` is set, the tree is copied below an existing directory and always gets its attributes once
    // filled, so it needs no resume note to mark it as partly filled.
    let half_filled = match &plan.trees[..] {
        [root] if root.state.attributes.is_some() && !into => begin_to_fill(&root.state.local),
        _ => None,
    };
    let visited = pages::visit(downloader.clone(), &downloader.view, plan.trees, run).await;
    if let Some(note) = half_filled
        && !visited.as_ref().is_err_and(Error::is_final)
    {
        note.remove();
    }
    visited
}

/// The sources, sorted into files and trees.
struct GetPlan<'a> {
    downloader: &'a Downloader,
    destination: &'a Path,
    is_directory: bool,
    /// Whether directories are copied into the destination under their own names.
    into: bool,
    recursive: bool,
    /// The source files, each with the path of its copy.
    files: Vec<(ClusterPath, PathBuf)>,
    trees: Vec<PagedDirectory<Download>>,
}

pub(crate) struct Download {
    source: ClusterPath,
    local: PathBuf,
    /// Attributes to set on the directory. `None` for an existing directory that the caller named.
    attributes: Option<LocalFileAttributes>,
    /// Whether the local directory already existed when it was entered, and its files may be replaced.
    may_overwrite: bool,
    /// Set while the directory is being filled.
    names: Option<Box<LocalNames<Entry>>>,
}

impl SourceEntry for Entry {
    fn name(&self) -> &Bytes {
        &self.name
    }

    fn is_directory(&self) -> bool {
        self.target.is_directory()
    }
}

impl GetPlan<'_> {
    /// Looks up a source. Fails if it is missing, or of a kind that this `get` does not copy.
    async fn find(&self, source: &ClusterPath) -> Result<Metadata> {
        let view = &self.downloader.view;
        let mut found = view.stat(source).await.about(source)?;
        if found.is_symlink()
            && let Ok(directory) = view.directory(source).await
        {
            found = view.stat_inode(directory.inode()).await.about(source)?;
        }
        if !found.is_directory() && source.means_directory() {
            return Err(Error::refused(source, "not a directory"));
        }
        if found.is_directory() && !self.recursive {
            return Err(Error::refused(source, "is a directory").with_hint(Hint::CopyRecursively));
        }
        placeholders::refuse_named(view, source, &found).await?;
        Ok(found)
    }

    /// Adds a source to the plan. A pipe, socket or device is created immediately.
    async fn add(&mut self, Operand { source, found }: Operand<'_>) -> Result {
        let Downloader { transfer, view, no_clobber, .. } = self.downloader;
        let local = |is_inside: bool| match source.name() {
            _ if !is_inside => Ok(self.destination.to_owned()),
            Some(name) => Ok(self.destination.join(OsStr::from_bytes(name))),
            None => Err(Error::refused(source, NO_NAME)),
        };
        if !found.is_directory() {
            let local = local(self.is_directory)?;
            if self.recursive && self.is_directory && !no_clobber {
                report_overwriting(transfer, &local, &local, Some(&found))?;
            }
            if let Some(special) = found.special_file().filter(|_| self.recursive) {
                return self.downloader.make_special(special, &found, &local)?.map_or(Ok(()), Err);
            }
            self.files.push((source.clone(), local));
            return Ok(());
        }
        let local = local(self.into)?;
        CopyEnds::new(&local, source, Direction::OutOfCluster).check(view).await?;
        let is_ours = self.into || !self.is_directory || is_half_filled(&local);
        let attributes = is_ours.then(|| LocalFileAttributes::of(&found));
        let download =
            Download { source: source.clone(), local, attributes, may_overwrite: false, names: None };
        self.trees.push(PagedDirectory::root(found.inode, source.into(), download));
        Ok(())
    }
}

/// Reports that copying to `local` is about to overwrite a file. `shown` is the human-readable form of that
/// path. A file with the size and time of its original is counted but not reported, because a repeated `get`
/// would otherwise report everything that the first run copied.
fn report_overwriting(
    transfer: &Transfer,
    local: &Path,
    shown: &Path,
    original: Option<&Metadata>,
) -> Result {
    // A directory is not overwritten.
    let Some(found) = local.symlink_metadata().ok().filter(|found| !found.is_dir()) else { return Ok(()) };
    if original.is_none_or(|original| !looks_like(&found, original)) {
        return transfer.run.report(Event::Overwriting(shown));
    }
    transfer.summary().overwritten_same += 1;
    Ok(())
}

/// Returns whether a local file has the size and modification time of a file in the cluster.
fn looks_like(local: &std::fs::Metadata, original: &Metadata) -> bool {
    local.len() == original.size && local.modified().ok().map(file_time) == Some(original.mtime)
}

impl PageVisitor for Downloader {
    type State = Download;
    const NEEDS_EVERY_DIRECTORY: bool = true;
    const LEAVES_OUT_PLACEHOLDERS: bool = true;
    const REPORTS_MISSED_MOVES: bool = true;

    async fn enter(&self, node: &mut PagedDirectory<Download>) -> Result {
        let Download { local, attributes, may_overwrite, names, .. } = &mut node.state;
        let short = ShortPath::to(local).about(local.display())?;
        *may_overwrite = !self.no_clobber && short.path().is_dir();
        match attributes {
            Some(_) => make_or_tidy(short.path()).about(local.display())?,
            None => remove_leftovers(short.path()),
        }
        *names = Some(Box::new(LocalNames::new(&self.transfer.run, local, self.write_mode())));
        Ok(())
    }

    fn admit(&self, node: &mut PagedDirectory<Download>, page: Vec<Entry>) -> Result<Vec<Entry>> {
        let mut valid = Vec::with_capacity(page.len());
        for entry in page {
            // Names become local paths, so an invalid one could escape the destination.
            match names::validate(&entry.name) {
                Ok(()) => valid.push(entry),
                Err(error) => {
                    self.transfer.run.tolerate(Error::refused(node.state.source.join(&entry.name), error))?;
                }
            }
        }
        let Some(names) = &mut node.state.names else { return Ok(valid) };
        names.admit(valid)
    }

    fn release(&self, node: &mut PagedDirectory<Download>) -> Result<Vec<Entry>> {
        let Some(names) = node.state.names.take() else { return Ok(Vec::new()) };
        Ok(names.settle(|_| false)?.released.into_iter().map(|(entry, _)| entry).collect())
    }

    fn below(&self, node: &PagedDirectory<Download>, entry: &Entry) -> Option<Download> {
        Some(Download {
            source: node.state.source.join(&entry.name),
            local: node.state.local.join(OsStr::from_bytes(&entry.name)),
            attributes: Some(
                entry.metadata.as_ref().map_or_else(LocalFileAttributes::usual, LocalFileAttributes::of),
            ),
            may_overwrite: false,
            names: None,
        })
    }

    async fn page(&self, node: &PagedDirectory<Download>, entries: Vec<Entry>) -> Result<bool> {
        let Download { source, local, may_overwrite, .. } = &node.state;
        let short = ShortPath::to(local).about(local.display())?;
        let mut files = Vec::with_capacity(entries.len());
        for entry in entries.into_iter().filter(|entry| !entry.target.is_directory()) {
            if *may_overwrite {
                let name = OsStr::from_bytes(&entry.name);
                let file = short.path().join(name);
                report_overwriting(&self.transfer, &file, &local.join(name), entry.metadata.as_ref())?;
            }
            files.push(entry);
        }
        let listed = DownloadDirectory { path: source, inode: node.inode, local: short.path() };
        self.get_files(listed, files).await
    }

    /// Sets the directory's attributes after it has been filled, because its mode may forbid writing, and
    /// filling it changes its modification time.
    async fn leave(&self, node: &PagedDirectory<Download>) -> Result {
        let Some(attributes) = &node.state.attributes else { return Ok(()) };
        let given = attributes.give_to_path(&node.state.local);
        self.transfer.note_not_kept(&node.path, given.about(node.state.local.display())?);
        Ok(())
    }
}
