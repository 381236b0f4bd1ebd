//! Copies files and directory trees from one path in the cluster to another.

use std::sync::Arc;

use eggs_client::{
    AttributeChanges, Client, CreateOptions, Directory, Entry, FileReader, Metadata, MoreAttributes,
    NewAttributes, Policies, Replace, View,
};
use eggs_proto::{InodeId, InodeType, Time, policy};

use crate::error::unless_refused;
use crate::pages::{self, PageVisitor, PagedDirectory};
use crate::path::behind_links;
use crate::run::OperationRun;
use crate::transfer::Transfer;
use crate::transfer::destination::{
    INTO_ITSELF, give_more, is_below, make_or_find, make_or_update, named_file, update,
};
use crate::transfer::hard_links::{CopyName, LinkedFile};
use crate::transfer::inherit::{CopyAttributes, EmptyDestinationCache};
use crate::transfer::sending::{ClusterFileUpload, Original};
use crate::walk;
use crate::xattrs::MirroredXattrs;
use crate::{
    About, ClusterPath, Copied, CopyOptions, Error, Hint, NotKept, Operation, Result, TreePath, Trees,
    placeholders, xattrs,
};

impl Trees {
    /// Copies a file, link or directory within the cluster, including its permissions, user extended
    /// attributes and S3 metadata.
    ///
    /// The copy gets exactly the path `to`. If both are directories, the contents of `from` are added to
    /// `to`. With [`CopyOptions::at`], an old version can be copied to its own path.
    pub fn copy<'a>(
        &'a self,
        from: &'a ClusterPath,
        to: &'a ClusterPath,
        options: &'a CopyOptions,
    ) -> Operation<'a, Copied> {
        Box::pin(async move {
            let transfer = Transfer::new(&OperationRun::new(self));
            let view = self.client.at(options.at).with_whole_trees();
            let replace = options.replace();
            let exactly = options.preserve;
            let copier = Arc::new(CopyTree {
                transfer,
                view,
                replace,
                exactly,
                keeps_access_times: exactly,
                shares: !options.no_share,
                keeps_layouts: options.keeps_layouts,
                filling: EmptyDestinationCache::default(),
            });
            let result = copy(&copier, from, to, options.recursive).await;
            copier.transfer.finish(result)
        })
    }
}

/// Copies files, links and directories.
pub(crate) struct CopyTree {
    transfer: Transfer,
    /// The view from which originals are read. Copies are always written to the current state. For
    /// [`CopyTree::copy_files`] the view may belong to another cluster.
    view: View,
    replace: Replace,
    /// Whether copies keep owners, modification times and hard links. Otherwise they belong to the copying
    /// user.
    exactly: bool,
    keeps_access_times: bool,
    /// Whether copies may share stored data with their originals instead of duplicating it.
    shares: bool,
    /// Whether files are stored according to the policies of the original directories. The copied directories
    /// receive those policies afterwards.
    keeps_layouts: bool,
    filling: EmptyDestinationCache,
}

pub(crate) struct TreeCopyDestination {
    path: TreePath,
    /// The directory that will contain the copy. Once the walk enters the source directory, this is replaced
    /// by the copy itself.
    directory: Directory,
    attributes: NewAttributes,
    more: MoreAttributes,
}

async fn copy(copier: &Arc<CopyTree>, source: &ClusterPath, to: &ClusterPath, recursive: bool) -> Result {
    let view = &copier.view;
    let client = copier.view.client();
    let source = if source.means_directory() { &behind_links(view, source).await? } else { source };
    // Copying onto the source is only a problem for the current view, because writes do not change history.
    let is_now = view.time().is_unset();
    let found = view.stat(source).await.about(source)?;
    copier.report_if_later(&found, || source.into());
    if !found.is_directory() {
        let is_read = !recursive || !is_link_or_special(found.inode);
        if is_now && (source == to || is_read && is_same_file(client, source, to).await?) {
            return Err(Error::refused(source, "source and destination are the same file"));
        }
        if is_read {
            placeholders::refuse_named(view, source, &found).await?;
            return copier.copy_file(source, to).await;
        }
        let into = client.directory(to.parent()).await.about(to)?;
        return copier.copy_inode(found.inode, Some(&found), &source.into(), &to.into(), &into).await;
    }
    if !recursive {
        return Err(Error::refused(source, "is a directory").with_hint(Hint::CopyRecursively));
    }
    if is_now && to.is_within(source) {
        return Err(Error::refused(to, INTO_ITSELF));
    }
    let above = to.parent();
    let parent = client.directory(&above).await.about(&above)?;
    // The destination path may lead into the source through symlinks.
    let existing = client.directory(to).await.ok();
    let nearest = existing.as_ref().unwrap_or(&parent).inode();
    if is_now && is_below(client, nearest, found.inode).await.about(&above)? {
        return Err(Error::refused(to, INTO_ITSELF));
    }
    let destination = copier.destination(Some(&found), to.into(), parent);
    let root = PagedDirectory::root(found.inode, source.into(), destination);
    pages::visit(copier.clone(), &copier.view, vec![root], &copier.transfer.run).await
}

/// Returns whether the inode is a link, pipe, socket or device.
fn is_link_or_special(inode: InodeId) -> bool {
    inode.is_symlink() || inode.special_file().is_some()
}

/// Returns whether both paths resolve to the same file.
async fn is_same_file(client: &Client, one: &ClusterPath, other: &ClusterPath) -> Result<bool> {
    let Some(other) = unless_refused(client.open(other).await).about(other)? else { return Ok(false) };
    Ok(client.open(one).await.about(one)?.inode() == other.inode())
}

impl CopyTree {
    /// Creates a copier that keeps owners and modification times.
    pub(crate) fn exact(transfer: Transfer, view: &View, replace: Replace) -> CopyTree {
        CopyTree {
            transfer,
            view: view.clone(),
            replace,
            exactly: true,
            keeps_access_times: false,
            shares: true,
            keeps_layouts: false,
            filling: EmptyDestinationCache::default(),
        }
    }

    /// Recursively copies a historical entry into a directory, under its own name. `path` is the path of the
    /// entry.
    pub(crate) async fn copy_into(self: &Arc<Self>, into: Directory, entry: Entry, path: TreePath) -> Result {
        if !entry.target.is_directory() {
            return self.copy_entry(InodeId::NULL, path.clone(), path, &into, entry).await;
        }
        let destination = self.destination(entry.metadata.as_ref(), path.clone(), into);
        let root = PagedDirectory::root(entry.target, path, destination);
        pages::visit(self.clone(), &self.view, vec![root], &self.transfer.run).await
    }

    fn destination(
        &self,
        found: Option<&Metadata>,
        path: TreePath,
        parent: Directory,
    ) -> TreeCopyDestination {
        TreeCopyDestination {
            path,
            directory: parent,
            attributes: self.attributes(found, 0o755),
            more: self.more(found),
        }
    }

    /// Creates the destination directory, or opens it if it exists.
    async fn create_or_open_destination(&self, to: &TreeCopyDestination) -> eggs_client::Result<Directory> {
        let client = self.view.client();
        let more = to.more.clone();
        match to.path.name() {
            Some(name) if self.exactly => {
                make_or_update(client, &to.directory, name, to.attributes, more, MirroredXattrs::Objects)
                    .await
            }
            Some(name) => {
                let own = CopyAttributes { attributes: to.attributes, more };
                let new = self
                    .filling
                    .inherit(client, own, InodeType::Directory, &to.directory, name, Replace::Refuse)
                    .await?;
                let directory = make_or_find(&to.directory, name, new.attributes, new.more).await?;
                self.filling.enter(client, directory.inode()).await?;
                Ok(directory)
            }
            None if self.exactly => {
                let root = client.stat_inode(to.directory.inode()).await?;
                update(client, &root, to.attributes, &more.xattrs, MirroredXattrs::Objects).await?;
                Ok(to.directory.clone())
            }
            None => Ok(to.directory.clone()),
        }
    }

    /// Reports a file or directory that is copied from history if its attributes date from after the instant
    /// being copied.
    fn report_if_later(&self, found: &Metadata, path: impl FnOnce() -> TreePath) {
        if self.exactly && found.is_later {
            self.transfer.note_not_kept(path(), NotKept { former_attributes: 1, ..NotKept::default() });
        }
    }

    /// Returns the attributes for a copy of `of`.
    fn attributes(&self, of: Option<&Metadata>, usual_mode: u32) -> NewAttributes {
        match of {
            Some(of) if self.exactly => {
                let mtime = (!of.mtime.is_unset()).then_some(of.mtime.0);
                NewAttributes { mode: of.mode, uid: of.uid, gid: of.gid, mtime }
            }
            Some(of) => own_copy(self.view.client(), of),
            None => self.view.client().own_attributes(usual_mode),
        }
    }

    /// Returns the additional attributes for a copy of `of`. Only exact copies keep ACLs and system
    /// attributes.
    fn more(&self, of: Option<&Metadata>) -> MoreAttributes {
        let mut xattrs = of.map(xattrs::of).unwrap_or_default();
        xattrs.retain(|(name, _)| self.exactly || xattrs::is_of_plain_copy(name));
        MoreAttributes { atime: self.access_time(of), ..xattrs::more(&xattrs) }
    }

    fn access_time(&self, of: Option<&Metadata>) -> Option<Time> {
        of.map(|of| of.atime).filter(|atime| self.keeps_access_times && !atime.is_unset())
    }

    /// Adds the attributes that the copy of `original` inherits at `to`, which is in the directory `into`.
    async fn with_inherited(
        &self,
        own: CopyAttributes,
        original: InodeId,
        to: &TreePath,
        into: &Directory,
    ) -> Result<CopyAttributes> {
        if self.exactly {
            return Ok(own);
        }
        let kind = original.kind().unwrap_or(InodeType::File);
        let replace = if original.is_file() { self.replace } else { Replace::Refuse };
        let name = to.name().unwrap_or_default();
        self.filling.inherit(self.view.client(), own, kind, into, name, replace).await.about(to)
    }

    fn options(&self, attributes: NewAttributes, size_hint: Option<u64>) -> CreateOptions {
        CreateOptions { attributes: Some(attributes), replace: self.replace, size_hint }
    }

    /// Copies an open file, with the attributes in `found`. `to` is in the directory `into`.
    async fn send(
        &self,
        file: &FileReader,
        found: Option<&Metadata>,
        from: &TreePath,
        to: &TreePath,
        into: &Directory,
    ) -> Result {
        let own = CopyAttributes {
            attributes: self.attributes(found, 0o644),
            more: self.more(Some(file.metadata())),
        };
        let CopyAttributes { attributes, more } = self.with_inherited(own, file.inode(), to, into).await?;
        let sending = ClusterFileUpload {
            transfer: &self.transfer,
            source: Original::Cluster(file, from),
            directory: into,
            name: to.name().unwrap_or_default(),
            to,
            options: self.options(attributes, Some(file.size())),
            more,
            share: 1.0,
        };
        if self.shares && into.would_share(file).await.about(from)? {
            sending.borrow(file).await?;
        } else {
            sending.run().await?;
        }
        self.transfer.copied(to, file.size());
        Ok(())
    }

    /// Copies a file that the caller named explicitly. Links are followed for both source and destination.
    async fn copy_file(&self, from: &ClusterPath, to: &ClusterPath) -> Result {
        let client = self.view.client();
        let to = &named_file(client, to, self.replace).await?;
        let file = self.view.open(from).await.about(from)?;
        self.transfer.progress.expect_bytes(file.size());
        let into = client.directory(to.parent()).await.about(to)?;
        self.send(&file, Some(file.metadata()), &from.into(), &to.into(), &into).await
    }

    /// Copies a link, pipe, socket or device. `to` is in the directory `into`.
    async fn copy_inode(
        &self,
        inode: InodeId,
        found: Option<&Metadata>,
        from: &TreePath,
        to: &TreePath,
        into: &Directory,
    ) -> Result {
        let name = to.name().unwrap_or_default();
        let own = CopyAttributes { attributes: self.attributes(found, 0o644), more: self.more(found) };
        let CopyAttributes { attributes, more } = self.with_inherited(own, inode, to, into).await?;
        let options = self.options(attributes, None);
        let made = match inode.special_file() {
            Some(special) => {
                let device = match found {
                    Some(found) => found.device,
                    None => self.view.stat_inode(inode).await.about(from)?.device,
                };
                into.mknod(name, special, device, &options).await.about(to)?.inode
            }
            None => {
                let target = self.view.client().read_link_inode(inode).await.about(from)?;
                into.symlink(name, &target, &options).await.about(to)?
            }
        };
        give_more(self.transfer.client(), made, more).await.about(to)?;
        self.transfer.copied(to, 0);
        Ok(())
    }

    /// Copies a file, link, pipe, socket or device found in a directory listing. `listed_in` is that
    /// directory, and is not needed when reading history.
    async fn copy_entry(
        &self,
        listed_in: InodeId,
        from: TreePath,
        to: TreePath,
        into: &Directory,
        entry: Entry,
    ) -> Result {
        let listed = entry.metadata.as_ref();
        if is_link_or_special(entry.target) {
            return self.copy_inode(entry.target, listed, &from, &to, into).await;
        }
        let size = listed.map_or(0, |found| found.size);
        let _room = self.transfer.budget.reserve(size).await;
        self.transfer.progress.expect_bytes(size);
        let opened = walk::open_listed(&self.view, listed_in, &entry).await;
        let Some(file) = opened.about(&from)? else { return Ok(()) };
        // The file may have replaced the one that was listed.
        let found = if file.inode() == entry.target { listed } else { Some(file.metadata()) };
        self.send(&file, found, &from, &to, into).await
    }

    /// Copies the non-directory `entries` of the directory `source`, whose path is `from`, into the directory
    /// at `to`. Returns true if some entries were refused.
    pub(crate) async fn copy_files(
        &self,
        source: InodeId,
        from: &TreePath,
        to: &TreePath,
        into: &Directory,
        entries: Vec<Entry>,
    ) -> Result<bool> {
        let copy = |entry: Entry| {
            let original = LinkedFile::of_entry(&entry).filter(|_| self.exactly);
            let name = (CopyName::in_cluster(into, &entry.name, to.join(&entry.name)), self.replace);
            let copy = self.copy_entry(source, from.join(&entry.name), to.join(&entry.name), into, entry);
            self.transfer.copy_or_link((original, 0), name, Box::pin(copy))
        };
        self.transfer.run.each(entries, copy).await
    }
}

impl PageVisitor for CopyTree {
    type State = TreeCopyDestination;
    const NEEDS_EVERY_DIRECTORY: bool = true;
    const LEAVES_OUT_PLACEHOLDERS: bool = true;
    const REPORTS_MISSED_MOVES: bool = true;

    async fn enter(&self, node: &mut PagedDirectory<TreeCopyDestination>) -> Result {
        let to = &mut node.state;
        to.directory = self.create_or_open_destination(to).await.about(&to.path)?;
        if self.keeps_layouts
            && let Some(own) = self.view.stat_inode(node.inode).await.about(&node.path)?.policies
        {
            let layout = Policies { snapshot: None, retention: None, ..own };
            let policies = policy::inherit(layout, to.directory.policies());
            let directory =
                self.view.client().directory_with(to.directory.inode(), policies, to.path.to_string());
            to.directory = directory.about(&to.path)?;
        }
        Ok(())
    }

    fn below(
        &self,
        node: &PagedDirectory<TreeCopyDestination>,
        entry: &Entry,
    ) -> Option<TreeCopyDestination> {
        let to = &node.state;
        Some(self.destination(entry.metadata.as_ref(), to.path.join(&entry.name), to.directory.clone()))
    }

    async fn page(
        &self,
        node: &PagedDirectory<TreeCopyDestination>,
        mut entries: Vec<Entry>,
    ) -> Result<bool> {
        for entry in &entries {
            if let Some(found) = &entry.metadata {
                self.report_if_later(found, || node.path.join(&entry.name));
            }
        }
        entries.retain(|entry| !entry.target.is_directory());
        self.copy_files(node.inode, &node.path, &node.state.path, &node.state.directory, entries).await
    }

    /// Sets the timestamps of a copied directory. This is done last, because adding files changes them.
    async fn leave(&self, node: &PagedDirectory<TreeCopyDestination>) -> Result {
        if !self.exactly {
            self.filling.leave(node.state.directory.inode());
            return Ok(());
        }
        let to = &node.state;
        let changes = AttributeChanges {
            mtime: to.attributes.mtime.map(Time),
            atime: to.more.atime,
            ..AttributeChanges::default()
        };
        self.view.client().set_attributes_inode(to.directory.inode(), changes).await.about(&to.path)
    }
}

/// Returns the attributes for a copy that belongs to this user. Clears setuid or setgid if the owner or group
/// changes, so that the program does not run as a different user.
fn own_copy(client: &Client, of: &Metadata) -> NewAttributes {
    let mut copy = client.own_attributes(xattrs::mode_without_acl(&of.xattrs, of.mode));
    if copy.uid != of.uid {
        copy.mode &= !0o4000;
    }
    if copy.gid != of.gid {
        copy.mode &= !0o2000;
    }
    copy
}
