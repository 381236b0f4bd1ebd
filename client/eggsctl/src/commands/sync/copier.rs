//! Copies from one end of `sync` to the other, by the code of `put`, `get` and `cp`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use bytes::Bytes;
use eggs_client::{AttributeChanges, Client, NewAttributes, Refusal, Replace, View};
use eggs_proto::{InodeId, Time};

use super::ends::{End, From, Item, Page, Reader, Source, To};
use super::state::{Difference, State, There, crc_of};
use crate::commands::cp::{CopyTree, make_or_find};
use crate::commands::get::{self, GetTree};
use crate::commands::put::PutTree;
use crate::commands::rm::remove_tree;
use crate::context::failure;
use crate::failure::{Failure, Outcome};
use crate::local::{Attributes, Near};
use crate::paths::ClusterPath;
use crate::progress::Progress;
use crate::transfer::each;
use crate::transfer::leftovers::{make_or_tidy, remove_unused};
use crate::xattrs;
use eggs_trees::TreePath;

/// Copies with the code of `put`, `get` and `cp`.
pub struct Copier {
    client: Client,
    /// The tree in which a source in the cluster is.
    view: View,
    put: PutTree,
    get: GetTree,
    copy: CopyTree,
    keeps_owners: bool,
    checksum: bool,
    command: &'static str,
}

impl Copier {
    pub fn new(
        view: &View,
        source: &End,
        destination: &End,
        checksum: bool,
        progress: Progress,
        command: &'static str,
    ) -> Outcome<Copier> {
        let keeps_owners = match (source, destination) {
            (End::Local(_), End::Local(_)) => {
                let words = "one of the two has to be in the cluster, as in eggs:/path";
                return Err(Failure::Usage(words.to_owned()));
            }
            (_, End::Local(_)) => rustix::process::geteuid().is_root(),
            (_, End::Cluster(_)) => true,
        };
        let client = view.client();
        Ok(Copier {
            client: client.clone(),
            view: view.clone(),
            put: PutTree::new(client, Replace::File, progress.clone(), command),
            get: GetTree::new(view, false, progress.clone(), command),
            copy: CopyTree::new(view, Replace::File, progress, command).exactly(),
            keeps_owners,
            checksum,
            command,
        })
    }

    pub fn note_not_kept(&self, page: &Page) {
        self.put.note_not_kept(&page.not_kept);
    }

    pub fn say_what_is_not_kept(&self) {
        self.put.note_not_kept(self.get.not_kept());
        self.put.say_what_is_not_kept();
    }

    /// The directory itself. With `make` it is made, with these attributes; otherwise it may not exist.
    pub async fn arrive(&self, to: &To, make: Option<&State>) -> Outcome<To> {
        match to {
            To::Nothing | To::Cluster(..) => Ok(to.clone()),
            To::Local(path) => {
                let near = Near::to(path).map_err(|error| Failure::io(path.display(), &error))?;
                match make {
                    Some(_) => {
                        make_or_tidy(near.path()).map_err(|error| Failure::io(path.display(), &error))?;
                        Ok(to.clone())
                    }
                    None if near.path().symlink_metadata().is_ok_and(|found| found.is_dir()) => {
                        Ok(to.clone())
                    }
                    None => Ok(To::Nothing),
                }
            }
            To::Named(parent, path) => {
                let name = path.name().unwrap_or_default();
                if let Some(state) = make {
                    let made =
                        make_or_find(parent, name, attributes(state), xattrs::more(&state.xattrs)).await;
                    return Ok(To::Cluster(made.map_err(|error| failure(path, error))?, path.clone()));
                }
                match parent.lookup(name).await {
                    Ok(found) if found.inode.is_directory() => {
                        let found = parent.directory(name).await.map_err(|error| failure(path, error))?;
                        Ok(To::Cluster(found, path.clone()))
                    }
                    Ok(_) => Ok(To::Nothing),
                    Err(error) if error.refusal() == Some(Refusal::NotFound) => Ok(To::Nothing),
                    Err(error) => Err(failure(path, error)),
                }
            }
        }
    }

    /// Whether the directory exists with these attributes.
    pub async fn has(&self, to: &To, state: &State) -> bool {
        let found = match to {
            To::Nothing => None,
            To::Local(path) => {
                path.metadata().ok().map(|found| State::local(&found, xattrs::of_local(path).0))
            }
            To::Cluster(_, path) | To::Named(_, path) => {
                self.client.stat(path.as_bytes()).await.ok().map(|found| State::of(&found))
            }
        };
        let mut there = There::new(self.keeps_owners, self.checksum);
        found.inspect(|found| there.add(b"", found));
        there.difference(b"", state, None) == Difference::None
    }

    /// The contents of a directory that is written.
    pub async fn list(&self, to: &To) -> Outcome<There> {
        let mut there = There::new(self.keeps_owners, self.checksum);
        let Some(from) = to.as_read() else { return Ok(there) };
        let mut reader = self.read(&from);
        while let Some(page) = reader.next().await? {
            page.items.iter().for_each(|item| there.add(&item.name, &item.state));
        }
        Ok(there)
    }

    /// Compares the contents of a file or link with those of the one at the other end that has its name and size.
    pub async fn same_contents(&self, to: &To, there: &There, item: &Item) -> Outcome<bool> {
        let (local, crc) = match (&item.source, to) {
            (Source::Local(file), _) => (file.path.clone(), None),
            (Source::Cluster(_), To::Local(path)) => {
                (path.join(OsStr::from_bytes(&item.name)), item.state.crc)
            }
            (Source::Cluster(_), _) => {
                return Ok(item.state.crc.is_some_and(|crc| there.has_crc(&item.name, &item.state, crc)));
            }
        };
        let (path, is_link) = (local.clone(), item.state.is_link());
        let read = tokio::task::spawn_blocking(move || crc_of(Near::to(&path)?.path(), is_link)).await;
        let read = read.map_err(|error| Failure::refused(local.display(), error))?;
        let read = read.map_err(|error| Failure::io(local.display(), &error))?;
        Ok(crc.map_or_else(|| there.has_crc(&item.name, &item.state, read), |crc| crc == read))
    }

    /// Lets its owner write into a local directory; [`Copier::finish`] gives it its permissions back.
    pub fn open_up(&self, to: &To) -> Outcome {
        let To::Local(path) = to else { return Ok(()) };
        let open = || {
            let near = Near::to(path)?;
            let mut permissions = near.path().metadata()?.permissions();
            if permissions.mode() & 0o700 != 0o700 {
                permissions.set_mode(permissions.mode() | 0o700);
                std::fs::set_permissions(near.path(), permissions)?;
            }
            Ok(())
        };
        open().map_err(|error: std::io::Error| Failure::io(path.display(), &error))
    }

    /// Reads a directory of the destination.
    pub fn read(&self, from: &From) -> Reader {
        Reader::new(&self.client.at(Time::ZERO), from, self.command)
    }

    pub fn read_source(&self, from: &From) -> Reader {
        Reader::new(&self.view, from, self.command)
    }

    /// Copies files and links. Returns true if some were refused.
    pub async fn copy(&self, from: &From, to: &To, items: Vec<Item>) -> Outcome<bool> {
        let (mut files, mut entries) = (Vec::new(), Vec::new());
        for item in items {
            match item.source {
                Source::Local(file) => files.push(file),
                Source::Cluster(entry) => entries.push(entry),
            }
        }
        match (from, to) {
            (_, To::Cluster(directory, path)) if !files.is_empty() => {
                self.put.put_files(directory, path, files).await
            }
            (From::Cluster(inode, path), To::Local(local)) => {
                let near = Near::to(local).map_err(|error| Failure::io(local.display(), &error))?;
                for entry in &entries {
                    let there = near.path().join(OsStr::from_bytes(&entry.name));
                    // `get` refuses to replace a link to a directory; one to a file it replaces in one step.
                    if there.is_symlink() && there.is_dir() {
                        std::fs::remove_file(&there).map_err(|error| Failure::io(there.display(), &error))?;
                    }
                }
                let node =
                    get::Node { path: path.clone(), inode: *inode, local: local.clone(), attributes: None };
                self.get.get_files(&node, near.path(), entries).await
            }
            (From::Cluster(inode, path), To::Cluster(directory, to)) => {
                let (path, to) = (TreePath::from(path), TreePath::from(to));
                each(entries, self.command, |entry| {
                    self.copy.copy_entry(
                        *inode,
                        path.join(&entry.name),
                        to.join(&entry.name),
                        directory,
                        entry,
                    )
                })
                .await
            }
            _ => Ok(false),
        }
    }

    /// Sets only permissions and owners. Returns false if that changes nothing, as on disks that keep neither.
    pub async fn give(&self, to: &To, item: &Item) -> Outcome<bool> {
        match to {
            To::Local(path) => {
                let path = path.join(OsStr::from_bytes(&item.name));
                let read = || {
                    let near = Near::to(&path).ok()?;
                    let found = near.path().symlink_metadata().ok()?;
                    Some((found.mode(), found.uid(), found.gid(), xattrs::of_local(near.path()).0))
                };
                let before = read();
                self.give_to(&path, &item.state).map(|()| read() != before)
            }
            To::Cluster(directory, path) => {
                let path = path.join(&item.name);
                let found = directory.lookup(&item.name).await.map_err(|error| failure(&path, error))?;
                self.set(found.inode, &path, &item.state, None).await.map(|()| true)
            }
            To::Nothing | To::Named(..) => Ok(false),
        }
    }

    /// Sets the attributes of a directory whose contents are complete.
    pub async fn finish(&self, to: &To, state: &State) -> Outcome {
        match self.arrive(to, None).await? {
            To::Local(path) => self.give_to(&path, state),
            To::Cluster(directory, path) => {
                let mtime = Some(state.mtime).filter(|mtime| !mtime.is_unset());
                self.set(directory.inode(), &path, state, mtime).await
            }
            To::Nothing | To::Named(..) => Ok(()),
        }
    }

    async fn set(&self, inode: InodeId, path: &ClusterPath, state: &State, mtime: Option<Time>) -> Outcome {
        let changes = AttributeChanges {
            mode: Some(state.mode),
            uid: Some(state.uid),
            gid: Some(state.gid),
            mtime,
            set_xattrs: state.xattrs.clone(),
            ..AttributeChanges::default()
        };
        self.client.set_attributes_inode(inode, changes).await.map_err(|error| failure(path, error))
    }

    fn give_to(&self, path: &Path, state: &State) -> Outcome {
        let &State { mode, uid, gid, mtime, .. } = state;
        let attributes = Attributes { mode, uid, gid, mtime, xattrs: state.xattrs.clone() };
        let given = attributes.give_to_path(path, self.get.not_kept());
        given.map_err(|error| Failure::io(path.display(), &error))
    }

    /// Removes files and links. Returns true if some were refused.
    pub async fn remove_files(&self, to: &To, names: Vec<Bytes>) -> Outcome<bool> {
        let mut refused = false;
        match to {
            To::Local(path) => {
                for name in names {
                    let path = path.join(OsStr::from_bytes(&name));
                    if let Err(error) = Near::to(&path).and_then(|near| std::fs::remove_file(near.path())) {
                        Failure::io(path.display(), &error).print(self.command);
                        refused = true;
                    }
                }
            }
            To::Cluster(directory, path) => {
                for (name, removed) in names.iter().zip(directory.unlink_many(names.clone()).await) {
                    match removed.map_err(|error| failure(path.join(name), error)) {
                        Ok(()) => {}
                        Err(failure) if failure.is_final() => return Err(failure),
                        Err(failure) => {
                            failure.print(self.command);
                            refused = true;
                        }
                    }
                }
            }
            To::Nothing | To::Named(..) => {}
        }
        Ok(refused)
    }

    /// Removes a directory of the cluster with everything in it. Returns false if it must be removed piece by piece.
    pub async fn remove_whole(&self, to: &To, name: &[u8]) -> Outcome<bool> {
        let To::Cluster(_, path) = to else { return Ok(false) };
        let tree = TreePath::from(&path.join(name));
        remove_tree(&self.client, tree, self.command).await?;
        Ok(true)
    }

    /// Removes a directory if it is empty except for partial files of interrupted runs. Returns false if it is not.
    pub async fn remove_empty(&self, to: &To, name: &[u8]) -> Outcome<bool> {
        match to {
            To::Local(path) => {
                let path = path.join(OsStr::from_bytes(name));
                let remove = |near: Near<'_>| {
                    remove_unused(near.path());
                    std::fs::remove_dir(near.path())
                };
                match Near::to(&path).and_then(remove) {
                    Err(error) if error.kind() == std::io::ErrorKind::DirectoryNotEmpty => Ok(false),
                    removed => removed.map(|()| true).map_err(|error| Failure::io(path.display(), &error)),
                }
            }
            To::Cluster(directory, path) => match directory.rmdir(name).await {
                Err(error) if error.refusal() == Some(Refusal::NotEmpty) => Ok(false),
                removed => removed.map(|_| true).map_err(|error| failure(path.join(name), error)),
            },
            To::Nothing | To::Named(..) => Ok(true),
        }
    }
}

fn attributes(state: &State) -> NewAttributes {
    NewAttributes { mode: state.mode, uid: state.uid, gid: state.gid, mtime: None }
}
