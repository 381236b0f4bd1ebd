//! `cp`: copies within the cluster.

use std::fmt::Display;
use std::sync::{Arc, OnceLock};

use clap::Args;
use eggs_client::{
    AttributeChanges, Client, CreateOptions, Directory, Entry, FileReader, ListOptions, Metadata,
    MoreAttributes, NewAttributes, Replace, View,
};
use eggs_proto::{InodeId, SpecialFile, Time};

use super::mv::{inside, into_directory, split};
use crate::cli::AtArg;
use crate::context::{Context, attributes, failure};
use crate::failure::{Failure, Operands, Outcome};
use crate::paths::{ClusterPath, behind_links};
use crate::progress::Progress;
use crate::transfer::sending::{Sending, Source, WITHIN_AN_HOUR};
use crate::transfer::{Budget, each};
use crate::tree::{self, Entered, Visitor};
use crate::xattrs;
use eggs_trees::TreePath;
use eggs_trees::glob;

/// Copy files, links and (with -r) directories within the cluster
///
/// Copies into DST if that is a directory, else to exactly DST. Keeps permissions and the extended attributes of users,
/// and with -p also times and owners. With --at, an old version can be copied to its own name.
///
/// If it is interrupted, run the same command again within an hour: files of 64 MiB or more continue where they
/// stopped. If it has made the directory DST, add -T, because SRC would be copied into DST the second time.
#[derive(Debug, Args)]
pub struct Cp {
    /// Copy directories and everything in them
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Keep modification times, access times, owners and groups
    #[arg(short, long)]
    preserve: bool,
    /// Refuse to replace a file
    #[arg(short = 'n', long)]
    no_clobber: bool,
    /// Copy to exactly DST, even if it is a directory: then the contents of SRC are added to it
    #[arg(short = 'T', long)]
    no_target_directory: bool,
    #[command(flatten)]
    at: AtArg,
    /// What to copy, and where to
    #[arg(required = true, num_args = 2.., value_names = ["SRC", "DST"], value_parser = crate::paths::parser())]
    paths: Vec<ClusterPath>,
}

/// Copies files, links and directories.
pub struct CopyTree {
    /// Where the originals are. Copies are made in the present.
    view: View,
    replace: Replace,
    /// Copies keep owners and modification times. Otherwise they belong to the user who copies.
    exactly: bool,
    keeps_access_times: bool,
    /// See [`Sending::again`].
    again: &'static str,
    budget: Budget,
    progress: Progress,
    command: &'static str,
}

pub struct Node {
    from: TreePath,
    /// What `from` leads to. Below the operands nothing is looked up by its path: a tree may be deeper than paths are long.
    source: InodeId,
    to: TreePath,
    /// Where `to` is; its own name is made there.
    parent: Directory,
    attributes: NewAttributes,
    more: MoreAttributes,
    /// The copy.
    made: OnceLock<InodeId>,
}

impl Cp {
    pub async fn run(self, context: &Context) -> Outcome {
        let (sources, destination) = split(&self.paths)?;
        let view = self.at.view(context, sources).await?;
        let sources = glob::expand(&view, sources).await?;
        let into =
            into_directory(view.client(), sources.len(), destination, self.no_target_directory).await?;
        let (progress, _shown) = crate::progress::start();
        let replace = if self.no_clobber { Replace::Refuse } else { Replace::File };
        let mut copier = CopyTree::new(&view, replace, progress, context.command);
        if self.recursive && !into && !self.no_target_directory {
            // The next run would find the directory that this one makes, and copy into it.
            copier.again = " with -T within an hour";
        }
        let copier = Arc::new(if self.preserve { copier.exactly().with_access_times() } else { copier });
        let mut operands = Operands::new(context.command);
        for source in &sources {
            let to = if into { inside(source, destination)? } else { destination.clone() };
            operands.note(self.copy(&copier, source, to).await)?;
        }
        operands.finish()
    }

    async fn copy(&self, copier: &Arc<CopyTree>, source: &ClusterPath, to: ClusterPath) -> Outcome {
        let (view, client) = (&copier.view, copier.view.client());
        let source = match source.means_directory() {
            true => &behind_links(view, source).await?,
            false => source,
        };
        // Writing now does not change the past.
        let is_now = view.time().is_unset();
        let found = view.stat(source.as_bytes()).await.map_err(|error| failure(source, error))?;
        if !found.is_directory() {
            let is_link = found.is_symlink() && self.recursive;
            let special = found.special_file().filter(|_| self.recursive);
            let is_read = !is_link && special.is_none();
            if is_now && (source == &to || is_read && is_same_file(client, source, &to).await?) {
                return Err(Failure::refused(source, "source and destination are the same file"));
            }
            return match special {
                Some(special) => copier.copy_special(special, &found, &to).await,
                None if is_link => copier.copy_link(source, &found, &to).await,
                None => copier.copy_file(source, &to).await,
            };
        }
        if !self.recursive {
            return Err(Failure::refused(source, "is a directory; -r copies directories"));
        }
        if is_now && to.is_within(source) {
            return Err(Failure::refused(&to, "cannot copy a directory into itself"));
        }
        let above = to.parent();
        let parent = client.directory(above.as_bytes()).await.map_err(|error| failure(&above, error))?;
        // Its path may lead there through links.
        let existing = client.directory(to.as_bytes()).await.ok();
        let place = existing.as_ref().unwrap_or(&parent).inode();
        if is_now && is_below(client, place, found.inode).await.map_err(|error| failure(&above, error))? {
            return Err(Failure::refused(&to, "cannot copy a directory into itself"));
        }
        let (attributes, more) = (copier.attributes(Some(&found), 0o755), copier.more(Some(&found)));
        let (from, to) = (source.into(), (&to).into());
        let node = Node { from, source: found.inode, to, parent, attributes, more, made: OnceLock::new() };
        tree::visit(copier.clone(), vec![node], copier.command).await
    }
}

/// Whether both lead to one file.
async fn is_same_file(client: &Client, one: &ClusterPath, other: &ClusterPath) -> Outcome<bool> {
    let other = match client.open(other.as_bytes()).await {
        Ok(other) => other.inode(),
        // Nothing there, or no file.
        Err(error) if error.refusal().is_some() => return Ok(false),
        Err(error) => return Err(failure(other, error)),
    };
    let one = client.open(one.as_bytes()).await.map_err(|error| failure(one, error))?;
    Ok(one.inode() == other)
}

/// Whether `directory` is `above`, or somewhere in it.
pub async fn is_below(client: &Client, directory: InodeId, above: InodeId) -> eggs_client::Result<bool> {
    let mut at = Some(directory);
    while let Some(inode) = at.filter(|&inode| inode != above) {
        let parent = client.stat_inode(inode).await?.parent;
        at = parent.filter(|&parent| parent != inode);
    }
    Ok(at.is_some())
}

impl CopyTree {
    pub fn new(view: &View, replace: Replace, progress: Progress, command: &'static str) -> CopyTree {
        let (view, budget) = (view.clone(), Budget::new());
        let (exactly, keeps_access_times, again) = (false, false, WITHIN_AN_HOUR);
        CopyTree { view, replace, exactly, keeps_access_times, again, budget, progress, command }
    }

    #[must_use]
    pub fn exactly(self) -> CopyTree {
        CopyTree { exactly: true, ..self }
    }

    #[must_use]
    fn with_access_times(self) -> CopyTree {
        CopyTree { keeps_access_times: true, ..self }
    }

    /// Copies an entry of the past, with everything in it, into a directory under its own name. `path` is the path of the entry.
    pub async fn copy_into(self: &Arc<Self>, into: Directory, entry: Entry, path: TreePath) -> Outcome {
        if !entry.target.is_directory() {
            return self.copy_entry(InodeId::NULL, path.clone(), path, &into, entry).await;
        }
        let found = entry.metadata.as_ref();
        let (attributes, more) = (self.attributes(found, 0o755), self.more(found));
        let (from, source) = (path.clone(), entry.target);
        let node = Node { from, source, to: path, parent: into, attributes, more, made: OnceLock::new() };
        tree::visit(self.clone(), vec![node], self.command).await
    }

    /// The attributes of a copy.
    fn attributes(&self, of: Option<&Metadata>, usual_mode: u32) -> NewAttributes {
        match of {
            Some(of) if self.exactly => {
                let mtime = Some(of.mtime.0).filter(|_| !of.mtime.is_unset());
                NewAttributes { mode: of.mode, uid: of.uid, gid: of.gid, mtime }
            }
            Some(of) => own_copy(of),
            None => attributes(usual_mode, None),
        }
    }

    /// Access lists and attributes of the system go only with exact copies.
    fn more(&self, of: Option<&Metadata>) -> MoreAttributes {
        let mut xattrs = of.map(xattrs::of).unwrap_or_default();
        xattrs.retain(|(name, _)| self.exactly || xattrs::is_of_user(name));
        MoreAttributes { atime: self.access_time(of), ..xattrs::more(&xattrs) }
    }

    fn access_time(&self, of: Option<&Metadata>) -> Option<Time> {
        of.map(|of| of.atime).filter(|atime| self.keeps_access_times && !atime.is_unset())
    }

    /// Links, pipes, sockets and devices do not get their access times when they are made.
    async fn give_access_time(&self, copy: InodeId, of: &Metadata) -> eggs_client::Result<()> {
        let Some(atime) = self.access_time(Some(of)) else { return Ok(()) };
        let changes = AttributeChanges { atime: Some(atime), ..AttributeChanges::default() };
        self.view.client().set_attributes_inode(copy, changes).await
    }

    /// Copies an open file with its extended attributes. `from` and `to` are the whole paths, for people.
    async fn put(
        &self,
        into: &Directory,
        name: &[u8],
        file: &FileReader,
        options: CreateOptions,
        from: &(dyn Display + Sync),
        to: &(dyn Display + Sync),
    ) -> Outcome {
        let sending = Sending {
            client: self.view.client(),
            progress: &self.progress,
            command: self.command,
            source: Source::Cluster(file, from),
            directory: into,
            name,
            to,
            options: CreateOptions { size_hint: Some(file.size()), ..options },
            more: self.more(Some(file.metadata())),
            share: 1.0,
            again: self.again,
        };
        sending.run().await
    }

    /// Copies a file that was named. Links are followed at both ends.
    async fn copy_file(&self, from: &ClusterPath, to: &ClusterPath) -> Outcome {
        let to = match self.replace {
            Replace::Refuse => to.clone(),
            Replace::File => behind_links(&self.view.client().at(Time::ZERO), to).await?,
        };
        let file = self.view.open(from.as_bytes()).await.map_err(|error| failure(from, error))?;
        let options = CreateOptions {
            attributes: Some(self.attributes(Some(file.metadata()), 0o644)),
            replace: self.replace,
            size_hint: None,
        };
        let _room = self.budget.room(file.size()).await?;
        self.progress.expect_bytes(file.size());
        let above = to.parent();
        let into =
            self.view.client().directory(above.as_bytes()).await.map_err(|error| failure(&to, error))?;
        let name = to.name().unwrap_or_default();
        self.put(&into, name, &file, options, from, &to).await?;
        self.progress.files(1);
        Ok(())
    }

    async fn copy_link(&self, from: &ClusterPath, found: &Metadata, to: &ClusterPath) -> Outcome {
        let attributes = Some(self.attributes(Some(found), 0o777));
        let options = CreateOptions { attributes, replace: self.replace, size_hint: None };
        let target = self.view.read_link(from.as_bytes()).await.map_err(|error| failure(from, error))?;
        let made = self.view.client().symlink(to.as_bytes(), &target, &options).await;
        let made = made.map_err(|error| failure(to, error))?;
        self.give_access_time(made, found).await.map_err(|error| failure(to, error))?;
        self.progress.files(1);
        Ok(())
    }

    async fn copy_special(&self, special: SpecialFile, found: &Metadata, to: &ClusterPath) -> Outcome {
        let above = to.parent();
        let into =
            self.view.client().directory(above.as_bytes()).await.map_err(|error| failure(to, error))?;
        let attributes = Some(self.attributes(Some(found), 0o644));
        let options = CreateOptions { attributes, replace: self.replace, size_hint: None };
        let made = into.mknod(to.name().unwrap_or_default(), special, found.device, &options).await;
        let made = made.map_err(|error| failure(to, error))?;
        self.give_access_time(made.inode, found).await.map_err(|error| failure(to, error))?;
        self.progress.files(1);
        Ok(())
    }

    /// A file, link, pipe, socket or device of a directory that is copied. `listed_in` is that directory; the past does not need it.
    pub async fn copy_entry(
        &self,
        listed_in: InodeId,
        from: TreePath,
        to: TreePath,
        into: &Directory,
        entry: Entry,
    ) -> Outcome {
        let size = entry.metadata.as_ref().map_or(0, |found| found.size);
        let attributes = Some(self.attributes(entry.metadata.as_ref(), 0o644));
        let options = CreateOptions { attributes, replace: self.replace, size_hint: None };
        if entry.target.is_symlink() {
            let target = self.view.client().read_link_inode(entry.target).await;
            let target = target.map_err(|error| failure(&from, error))?;
            let made = into.symlink(&entry.name, &target, &options).await;
            let made = made.map_err(|error| failure(&to, error))?;
            if let Some(found) = &entry.metadata {
                self.give_access_time(made, found).await.map_err(|error| failure(&to, error))?;
            }
        } else if let Some(special) = entry.target.special_file() {
            let found = match entry.metadata {
                Some(found) => found,
                None => self.view.stat_inode(entry.target).await.map_err(|error| failure(&from, error))?,
            };
            let made = into.mknod(&entry.name, special, found.device, &options).await;
            let made = made.map_err(|error| failure(&to, error))?;
            self.give_access_time(made.inode, &found).await.map_err(|error| failure(&to, error))?;
        } else {
            let _room = self.budget.room(size).await?;
            self.progress.expect_bytes(size);
            let opened = tree::open_listed(&self.view, listed_in, &entry).await;
            let Some(file) = opened.map_err(|error| failure(&from, error))? else { return Ok(()) };
            // The file may have replaced the one that was listed.
            let options = match file.inode() == entry.target {
                true => options,
                false => CreateOptions {
                    attributes: Some(self.attributes(Some(file.metadata()), 0o644)),
                    ..options
                },
            };
            self.put(into, &entry.name, &file, options, &from, &to).await?;
        }
        self.progress.copied(if entry.target.is_symlink() { 0 } else { size });
        Ok(())
    }
}

impl Visitor for CopyTree {
    type Node = Node;

    async fn enter(&self, node: &Node) -> Outcome<Entered<Node>> {
        let directory = match node.to.name() {
            Some(name) => make_or_find(&node.parent, name, node.attributes, node.more.clone()).await,
            None => Ok(node.parent.clone()),
        };
        let directory = directory.map_err(|error| failure(&node.to, error))?;
        let _ = node.made.set(directory.inode());
        let mut entered = Entered { children: Vec::new(), broken: false };
        let options = ListOptions { attributes: true, ..ListOptions::default() };
        let mut listing = self.view.list_inode(node.source, options);
        while let Some(page) =
            tree::next_page(&mut listing, &node.from, self.command, &mut entered.broken).await?
        {
            let (below, files): (Vec<Entry>, Vec<Entry>) =
                page.into_iter().partition(|entry| entry.target.is_directory());
            entered.children.extend(below.into_iter().map(|entry| Node {
                from: node.from.join(&entry.name),
                source: entry.target,
                to: node.to.join(&entry.name),
                parent: directory.clone(),
                attributes: self.attributes(entry.metadata.as_ref(), 0o755),
                more: self.more(entry.metadata.as_ref()),
                made: OnceLock::new(),
            }));
            let copy = |entry: Entry| {
                let (from, to) = (node.from.join(&entry.name), node.to.join(&entry.name));
                self.copy_entry(node.source, from, to, &directory, entry)
            };
            entered.broken |= each(files, self.command, copy).await?;
        }
        Ok(entered)
    }

    /// Sets the times last, because adding files changes them. A directory that existed before also gets the permissions and the owner.
    async fn leave(&self, node: &Node, _: bool) -> Outcome {
        let Some(&made) = node.made.get().filter(|_| self.exactly) else { return Ok(()) };
        let NewAttributes { mode, uid, gid, mtime } = node.attributes;
        let changes = AttributeChanges {
            mode: Some(mode),
            uid: Some(uid),
            gid: Some(gid),
            mtime: mtime.map(Time),
            atime: node.more.atime,
            ..AttributeChanges::default()
        };
        let set = self.view.client().set_attributes_inode(made, changes).await;
        set.map_err(|error| failure(&node.to, error))
    }
}

/// Attributes of a copy that belongs to this user. A program that runs as its owner must not run as another user.
fn own_copy(of: &Metadata) -> NewAttributes {
    let mut copy = attributes(of.mode, None);
    if copy.uid != of.uid {
        copy.mode &= !0o4000;
    }
    if copy.gid != of.gid {
        copy.mode &= !0o2000;
    }
    copy
}

/// The directory `name` in `parent`, made when it is not there.
pub async fn make_or_find(
    parent: &Directory,
    name: &[u8],
    attributes: NewAttributes,
    more: MoreAttributes,
) -> eggs_client::Result<Directory> {
    match parent.mkdir_with(name, Some(attributes), more).await {
        // A link is not followed, because its target is elsewhere.
        Err(error) if error.is_exists() => match parent.lookup(name).await?.inode.is_symlink() {
            true => Err(error),
            false => parent.directory(name).await,
        },
        made => made,
    }
}
