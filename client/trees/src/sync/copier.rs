//! Reads and changes the source and the destination of a sync, whichever of them is in the cluster.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use bytes::Bytes;
use eggs_client::{Metadata, NewAttributes, Refusal, Replace, View};
use eggs_proto::{InodeId, Time};

use super::compare::{Fingerprints, SyncDifference, SyncEntryState, crc_of};
use super::ends::{PageReader, ReadEnd, SyncItem, SyncItemOrigin, WriteEnd};
use crate::copy::CopyTree;
use crate::damage::DamageCheck;
use crate::error::unless_missing;
use crate::get::files::{DownloadDirectory, Downloader};
use crate::local::ShortPath;
use crate::local::leftovers::{make_or_tidy, remove_unused};
use crate::local::write::LocalFileAttributes;
use crate::put::files::Uploader;
use crate::remove::remove_tree;
use crate::transfer::destination::{make_or_find, update};
use crate::transfer::hard_links::{CopyName, LinkedFile};
use crate::transfer::inherit::owned_by;
use crate::transfer::{Transfer, blocking};
use crate::xattrs::MirroredXattrs;
use crate::{About, ClusterPath, Error, Removed, Result, xattrs};

/// Copies entries using the code of `put`, `get` and `copy`.
pub(crate) struct Copier {
    pub(crate) transfer: Transfer,
    /// Checks whether the files of a destination in the cluster have lost data.
    pub(crate) damage: DamageCheck,
    put: Uploader,
    /// The downloader, whose view is also used to read any source in the cluster.
    get: Downloader,
    copy: CopyTree,
    keeps_owners: bool,
    /// The uid and gid that all copies get, regardless of their originals.
    owner: Option<(u32, u32)>,
    checksum: bool,
    mirrored: MirroredXattrs,
}

impl Copier {
    pub(crate) fn new(
        transfer: &Transfer,
        view: &View,
        keeps_owners: bool,
        checksum: bool,
        mirrored: MirroredXattrs,
    ) -> Copier {
        Copier {
            transfer: transfer.clone(),
            damage: DamageCheck::new(transfer.client(), checksum),
            put: Uploader::new(transfer.clone(), Replace::File),
            get: Downloader {
                transfer: transfer.clone(),
                view: view.clone(),
                no_clobber: false,
                salvage: false,
            },
            copy: CopyTree::exact(transfer.clone(), view, Replace::File),
            keeps_owners,
            owner: None,
            checksum,
            mirrored,
        }
    }

    /// Configures the copier for a local source. If the cluster's user has a uid and gid, copies get those,
    /// and a different owner does not count as a difference.
    pub(crate) fn uploading(self) -> Copier {
        let owner = self.transfer.client().owner();
        Copier { owner, keeps_owners: self.keeps_owners && owner.is_none(), ..self }
    }

    pub(crate) fn source_client(&self) -> &eggs_client::Client {
        self.get.view.client()
    }

    /// Resolves a destination directory. If `make` is set, the directory is created with those attributes.
    /// Otherwise it may turn out not to exist.
    pub(crate) async fn open_destination(
        &self,
        to: &WriteEnd,
        make: Option<&SyncEntryState>,
    ) -> Result<WriteEnd> {
        Ok(match (to, make) {
            (WriteEnd::Nothing | WriteEnd::Cluster(..), _) => to.clone(),
            (WriteEnd::Local(path), Some(_)) => {
                ShortPath::to(path).and_then(|short| make_or_tidy(short.path())).about(path.display())?;
                to.clone()
            }
            (WriteEnd::Local(path), None) => {
                let found = ShortPath::to(path).about(path.display())?.path().symlink_metadata();
                if found.is_ok_and(|found| found.is_dir()) { to.clone() } else { WriteEnd::Nothing }
            }
            (WriteEnd::Named(parent, path), Some(state @ &SyncEntryState { mode, uid, gid, .. })) => {
                let name = path.name().unwrap_or_default();
                let more = xattrs::more(&state.xattrs);
                let attributes = owned_by(self.owner, NewAttributes { mode, uid, gid, mtime: None }, true);
                let made = make_or_find(parent, name, attributes, more);
                WriteEnd::Cluster(made.await.about(path)?, path.clone())
            }
            (WriteEnd::Named(parent, path), None) => {
                let name = path.name().unwrap_or_default();
                let found = unless_missing(parent.lookup(name).await).about(path)?;
                if found.is_some_and(|found| found.inode.is_directory()) {
                    WriteEnd::Cluster(parent.directory(name).await.about(path)?, path.clone())
                } else {
                    WriteEnd::Nothing
                }
            }
        })
    }

    /// Returns whether the directory exists with these attributes.
    pub(crate) async fn has(&self, to: &WriteEnd, state: &SyncEntryState) -> bool {
        let found = match to {
            WriteEnd::Nothing => None,
            WriteEnd::Local(path) => {
                path.metadata().ok().map(|found| SyncEntryState::local(&found, xattrs::of_local(path).0))
            }
            WriteEnd::Cluster(_, path) | WriteEnd::Named(_, path) => self
                .transfer
                .client()
                .stat(path.as_bytes())
                .await
                .ok()
                .map(|found| SyncEntryState::of(&found)),
        };
        let mut there = Fingerprints::new(self.keeps_owners, self.checksum).mirroring(self.mirrored);
        found.inspect(|found| there.add(b"", found));
        there.difference(b"", state, None) == SyncDifference::None
    }

    /// Lists a destination directory and returns the fingerprints of its entries.
    pub(crate) async fn list(&self, to: &WriteEnd) -> Result<Fingerprints> {
        let mut there = Fingerprints::new(self.keeps_owners, self.checksum).mirroring(self.mirrored);
        let Some(mut reader) = self.read(to) else { return Ok(there) };
        while let Some(page) = reader.next().await? {
            page.items.iter().for_each(|item| there.add(&item.name, &item.state));
            if matches!(to, WriteEnd::Cluster(..)) && !page.items.is_empty() && self.damage.is_needed().await
            {
                page.items.iter().for_each(|item| there.add_version(&item.name, &item.state));
            }
        }
        Ok(there)
    }

    /// Compares the contents of a file or link with the destination entry that has the same name and size.
    pub(crate) async fn same_contents(
        &self,
        to: &WriteEnd,
        there: &Fingerprints,
        item: &SyncItem,
    ) -> Result<bool> {
        let (local, crc) = match (&item.source, to) {
            (SyncItemOrigin::Local(file), _) => (file.path.clone(), None),
            (SyncItemOrigin::Cluster(_), WriteEnd::Local(path)) => {
                (path.join(OsStr::from_bytes(&item.name)), item.state.crc)
            }
            (SyncItemOrigin::Cluster(_), _) => {
                return Ok(item.state.crc.is_some_and(|crc| there.has_crc(&item.name, &item.state, crc)));
            }
        };
        let path = local.clone();
        let is_link = item.state.is_link();
        let read = blocking(move || crc_of(ShortPath::to(&path)?.path(), is_link)).await?;
        let read = read.about(local.display())?;
        Ok(crc.map_or_else(|| there.has_crc(&item.name, &item.state, read), |crc| crc == read))
    }

    /// Returns whether a file that already has the contents of `item` must be replaced, in order to create or
    /// break a hard link.
    ///
    /// Hard links to names outside the copy are kept, such as those between backups made with `cp -al`.
    /// However, a file with a single name in the source is separated from such links if its new attributes
    /// would affect them, or if a historical state is being restored within the cluster.
    pub(crate) async fn has_wrong_links(
        &self,
        to: &WriteEnd,
        there: &Fingerprints,
        item: &SyncItem,
        difference: SyncDifference,
    ) -> bool {
        let original = match &item.source {
            SyncItemOrigin::Local(file) => LinkedFile::of_local(&file.metadata),
            SyncItemOrigin::Cluster(entry) => LinkedFile::of_entry(entry),
        };
        if let Some(existing) = there.linked(&item.name) {
            let restores = !self.get.view.time().is_unset() && matches!(to, WriteEnd::Cluster(..));
            let must_be_alone = original.is_none() && (restores || difference == SyncDifference::Attributes);
            if must_be_alone || !self.transfer.claim(existing, item.state.file) {
                return true;
            }
        }
        let Some(original) = original else { return false };
        let name = match to {
            WriteEnd::Local(path) => CopyName::Local(path.join(OsStr::from_bytes(&item.name))),
            WriteEnd::Cluster(directory, path) => {
                CopyName::in_cluster(directory, &item.name, path.join(&item.name))
            }
            WriteEnd::Nothing | WriteEnd::Named(..) => return false,
        };
        self.transfer.lacks_link(original, name).await
    }

    /// Makes a local directory writable by its owner. [`Copier::finish`] restores its permissions.
    pub(crate) fn make_writable(&self, to: &WriteEnd) -> Result {
        let WriteEnd::Local(path) = to else { return Ok(()) };
        let open = || -> std::io::Result<()> {
            let short = ShortPath::to(path)?;
            let mut permissions = short.path().metadata()?.permissions();
            if permissions.mode() & 0o700 != 0o700 {
                permissions.set_mode(permissions.mode() | 0o700);
                std::fs::set_permissions(short.path(), permissions)?;
            }
            Ok(())
        };
        open().about(path.display())
    }

    /// Starts reading a destination directory. Returns `None` if it does not exist.
    pub(crate) fn read(&self, to: &WriteEnd) -> Option<PageReader> {
        let from = match to {
            WriteEnd::Nothing | WriteEnd::Named(..) => return None,
            WriteEnd::Local(path) => ReadEnd::Local(path.clone()),
            WriteEnd::Cluster(directory, path) => ReadEnd::Cluster(directory.inode(), path.clone()),
        };
        Some(PageReader::new(&self.transfer.client().at(Time::ZERO), &from, &self.transfer.run))
    }

    pub(crate) fn read_source(&self, from: &ReadEnd) -> PageReader {
        PageReader::new(&self.get.view, from, &self.transfer.run)
    }

    /// Returns the attributes of a source directory in the cluster.
    pub(crate) async fn source_state(
        &self,
        directory: InodeId,
        path: &ClusterPath,
    ) -> Result<SyncEntryState> {
        Ok(SyncEntryState::of(&self.get.view.stat_inode(directory).await.about(path)?))
    }

    /// Copies files and links. Returns true if some were refused.
    pub(crate) async fn copy(&self, from: &ReadEnd, to: &WriteEnd, items: Vec<SyncItem>) -> Result<bool> {
        let mut files = Vec::new();
        let mut entries = Vec::new();
        for item in items {
            match item.source {
                SyncItemOrigin::Local(file) => files.push(file),
                SyncItemOrigin::Cluster(entry) => entries.push(entry),
            }
        }
        match (from, to) {
            (_, WriteEnd::Cluster(directory, path)) if !files.is_empty() => {
                self.put.put_files(directory, path, files).await
            }
            (ReadEnd::Cluster(inode, path), WriteEnd::Local(local)) => {
                let short = ShortPath::to(local).about(local.display())?;
                for entry in &entries {
                    let there = short.path().join(OsStr::from_bytes(&entry.name));
                    // `get` replaces a link to a file atomically, but refuses to replace a link to a
                    // directory, so remove that first.
                    if there.is_symlink() && there.is_dir() {
                        std::fs::remove_file(&there).about(there.display())?;
                    }
                }
                self.get
                    .get_files(DownloadDirectory { path, inode: *inode, local: short.path() }, entries)
                    .await
            }
            (ReadEnd::Cluster(inode, path), WriteEnd::Cluster(directory, to)) => {
                self.copy.copy_files(*inode, &path.into(), &to.into(), directory, entries).await
            }
            _ => Ok(false),
        }
    }

    /// Updates only the attributes of the destination's copy of `item`. Returns false if that changed
    /// nothing, as on disks that do not store the attributes.
    pub(crate) async fn give(&self, to: &WriteEnd, item: &SyncItem) -> Result<bool> {
        match to {
            WriteEnd::Local(path) => {
                let path = path.join(OsStr::from_bytes(&item.name));
                let read = || {
                    let short = ShortPath::to(&path).ok()?;
                    let found = short.path().symlink_metadata().ok()?;
                    Some((found.mode(), found.uid(), found.gid(), xattrs::of_local(short.path()).0))
                };
                let before = read();
                self.give_to(&path, &item.state).map(|()| read() != before)
            }
            WriteEnd::Cluster(directory, path) => {
                let path = path.join(&item.name);
                let found = directory.lookup(&item.name).await.about(&path)?;
                self.set(&found.metadata, &path, &item.state, None).await.map(|()| true)
            }
            WriteEnd::Nothing | WriteEnd::Named(..) => Ok(false),
        }
    }

    /// Sets the attributes of a directory whose contents are complete.
    pub(crate) async fn finish(&self, to: &WriteEnd, state: &SyncEntryState) -> Result {
        let (found, path) = match to {
            WriteEnd::Nothing | WriteEnd::Local(_) => {
                let WriteEnd::Local(path) = self.open_destination(to, None).await? else { return Ok(()) };
                return self.give_to(&path, state);
            }
            WriteEnd::Cluster(directory, path) => {
                (self.transfer.client().stat_inode(directory.inode()).await, path)
            }
            WriteEnd::Named(parent, path) => {
                (parent.lookup(path.name().unwrap_or_default()).await.map(|found| found.metadata), path)
            }
        };
        let Some(found) = unless_missing(found).about(path)?.filter(Metadata::is_directory) else {
            return Ok(());
        };
        self.set(&found, path, state, Some(state.mtime).filter(|mtime| !mtime.is_unset())).await
    }

    async fn set(
        &self,
        found: &Metadata,
        path: &ClusterPath,
        state: &SyncEntryState,
        mtime: Option<Time>,
    ) -> Result {
        let &SyncEntryState { mode, uid, gid, .. } = state;
        let attributes = NewAttributes { mode, uid, gid, mtime: mtime.map(|time| time.0) };
        let attributes = owned_by(self.owner, attributes, found.is_directory());
        update(self.transfer.client(), found, attributes, &state.xattrs, self.mirrored).await.about(path)
    }

    fn give_to(&self, path: &Path, state: &SyncEntryState) -> Result {
        let &SyncEntryState { mode, uid, gid, mtime, .. } = state;
        let attributes = LocalFileAttributes { mode, uid, gid, mtime, xattrs: state.xattrs.clone() };
        self.transfer.note_not_kept(path.display(), attributes.give_to_path(path).about(path.display())?);
        Ok(())
    }

    /// Removes files and links. Returns true if some were refused.
    pub(crate) async fn remove_files(&self, to: &WriteEnd, names: Vec<Bytes>) -> Result<bool> {
        let run = &self.transfer.run;
        let mut refused = false;
        match to {
            WriteEnd::Local(path) => {
                for name in names {
                    let path = path.join(OsStr::from_bytes(&name));
                    let removed = ShortPath::to(&path).and_then(|short| std::fs::remove_file(short.path()));
                    refused |= run.is_refused(removed.about(path.display()))?;
                }
            }
            WriteEnd::Cluster(directory, path) => {
                for (name, removed) in names.iter().zip(directory.unlink_many(names.clone()).await) {
                    refused |= run.is_refused(removed.map_err(|error| Error::of(path.join(name), error)))?;
                }
            }
            WriteEnd::Nothing | WriteEnd::Named(..) => {}
        }
        Ok(refused)
    }

    /// Removes a cluster directory recursively. Returns false if the directory is not in the cluster and must
    /// be removed entry by entry.
    pub(crate) async fn remove_whole(&self, to: &WriteEnd, name: &[u8]) -> Result<bool> {
        let WriteEnd::Cluster(parent, path) = to else { return Ok(false) };
        let tree = (&path.join(name)).into();
        remove_tree(&self.transfer.run, parent.clone(), tree, true, &mut Removed::default()).await?;
        Ok(true)
    }

    /// Removes a directory if it is empty except for partial files of interrupted runs.
    pub(crate) async fn remove_empty(&self, to: &WriteEnd, name: &[u8]) -> Result {
        match to {
            WriteEnd::Local(path) => {
                let path = path.join(OsStr::from_bytes(name));
                let remove = |short: ShortPath<'_>| {
                    remove_unused(short.path());
                    std::fs::remove_dir(short.path())
                };
                match ShortPath::to(&path).and_then(remove) {
                    Err(error) if error.kind() == std::io::ErrorKind::DirectoryNotEmpty => Ok(()),
                    removed => removed.about(path.display()),
                }
            }
            WriteEnd::Cluster(directory, path) => match directory.rmdir(name).await {
                Err(error) if error.refusal() == Some(Refusal::NotEmpty) => Ok(()),
                removed => removed.map(drop).map_err(|error| Error::of(path.join(name), error)),
            },
            WriteEnd::Nothing | WriteEnd::Named(..) => Ok(()),
        }
    }
}
