//! `get`: copies files and directories out of the cluster.
//!
//! Each file is written under a temporary name beside its own and renamed when it is complete, so that nobody ever sees
//! half a file (GE-1). Temporary files are removed when they are dropped, except large ones, which the next run
//! continues. Until then only their owner can read them. The same holds for directories until they are filled.
//!
//! The small files of a directory are read in batches, and one thread writes a whole batch.

mod large;
mod overwritten;

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use clap::Args;
use eggs_client::{
    ClientError, Entry, FileReader, ListOptions, Metadata, ReadFile, SMALL_FILE_BYTES_MAX, View,
};
use eggs_proto::{InodeId, SpecialFile};
use tokio::task::JoinHandle;

use crate::cli::AtArg;
use crate::context::{Context, contents_failure, failure};
use crate::failure::{Failure, Operands, Outcome};
use crate::local::{Attributes, Near, NotKept, behind_links, make_link, make_special_file};
use crate::overlap::{Direction, Ends};
use crate::paths::{ClusterPath, check_local};
use crate::progress::Progress;
use crate::transfer::leftovers::{make_or_tidy, remove_leftovers};
use crate::transfer::partial::Partial;
use crate::transfer::{Budget, RESUMED_BYTES_MIN, each};
use crate::tree::{self, Entered, Visitor};
use eggs_trees::glob;
use large::{begin_to_fill, is_half_filled};
use overwritten::Overwritten;

/// The most small files in one batch …
const BATCH_FILES: usize = 128;
/// … and their bytes.
const BATCH_BYTES: usize = 4 << 20;
/// Batches that are being written at the same time.
const BATCHES_IN_FLIGHT: usize = 2;
/// The most memory that the small files of a directory take from the budget: for the windows of the library that reads
/// them, and for these batches.
const MANY_ROOM: u64 = 24 << 20;

/// Copy files and directories out of the cluster
///
/// A single file is copied to DST, or into DST if that is a directory. With -r, the contents of a single directory are
/// copied into DST, which is made if it does not exist. With several sources, or a `/` at the end of DST, DST must be a
/// directory, and every source is copied into it under its own name.
///
/// Keeps permissions, modification times and extended attributes, and with -r also pipes, sockets, and symbolic links in
/// directories; root also keeps owners and devices. A file is written under a temporary name and renamed when it is
/// complete. If DST is a device, pipe or link, the copy is written to it.
///
/// Local files with the same names are overwritten, and cannot be brought back. With -r, those that differ in size or
/// time are named, and the others are counted.
///
/// If it is interrupted, run the same command again: files of 64 MiB or more continue where they stopped.
#[derive(Debug, Args)]
pub struct Get {
    /// Copy directories and everything in them
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Refuse to replace a local file
    #[arg(short = 'n', long)]
    no_clobber: bool,
    #[command(flatten)]
    at: AtArg,
    /// Files and directories in the cluster
    #[arg(required = true, value_name = "SRC", value_parser = crate::paths::parser())]
    sources: Vec<ClusterPath>,
    /// Local file or directory
    #[arg(required = true, value_name = "DST")]
    destination: PathBuf,
}

pub struct GetTree {
    view: View,
    no_clobber: bool,
    budget: Budget,
    progress: Progress,
    not_kept: Arc<NotKept>,
    overwritten: Overwritten,
    command: &'static str,
}

/// A small file that was read and must be written.
struct Small {
    local: PathBuf,
    metadata: Metadata,
    contents: Bytes,
}

pub struct Node {
    pub path: ClusterPath,
    pub inode: InodeId,
    pub local: PathBuf,
    /// Attributes for the directory. None for an existing one that the user named.
    pub attributes: Option<Attributes>,
}

/// A file that was named, and where it goes.
struct Named {
    path: ClusterPath,
    local: PathBuf,
    /// The user named the file to write, not only its directory.
    exactly: bool,
}

impl Get {
    pub async fn run(self, context: &Context) -> Outcome {
        if self.destination.as_os_str() == "-" {
            let words =
                "get writes files: `eggsctl cat` writes to standard output, ./- is a file of that name";
            return Err(Failure::Usage(words.to_owned()));
        }
        check_local(self.destination.as_os_str())?;
        let view = self.at.view(context, &self.sources).await?;
        let (progress, _shown) = crate::progress::start();
        let getter = Arc::new(GetTree::new(&view, self.no_clobber, progress, context.command));
        let sources = glob::expand(&view, &self.sources).await?;
        let destination = &self.destination;
        let is_directory = destination.is_dir();
        let into = sources.len() > 1 || destination.as_os_str().as_bytes().ends_with(b"/");
        if into && !is_directory {
            let reason = if destination.exists() { "not a directory" } else { "no such file or directory" };
            return Err(Failure::refused(destination.display(), reason));
        }
        let mut operands = Operands::new(context.command);
        let (mut files, mut trees) = (Vec::new(), Vec::new());
        for source in &sources {
            let sorted = self.sort(&getter, source, is_directory, into, &mut files, &mut trees).await;
            operands.note(sorted)?;
        }
        let broken = each(files, context.command, |Named { path, local, exactly }| {
            let getter = &getter;
            async move {
                let file = getter.view.open(path.as_bytes()).await.map_err(|error| failure(&path, error))?;
                getter.progress.expect_bytes(file.size());
                let _room = getter.budget.room(file.size()).await?;
                match exactly {
                    true => getter.fetch_exactly(&path, file, local).await,
                    false => getter.fetch(&path, file, local).await,
                }
            }
        })
        .await?;
        if broken {
            operands.note(Err(Failure::Reported))?;
        }
        // With `into` it is below one that was there, and gets its attributes whenever it is filled.
        let half_filled = match &trees[..] {
            [Node { local, attributes: Some(_), .. }] if !into => begin_to_fill(local),
            _ => None,
        };
        let visited = tree::visit(getter.clone(), trees, context.command).await;
        getter.overwritten.say(context.command);
        getter.not_kept.say(context.command);
        if let Some(note) = half_filled
            && !visited.as_ref().is_err_and(Failure::is_final)
        {
            note.remove();
        }
        operands.note(visited)?;
        operands.finish()
    }

    /// Decides what to do with a source.
    async fn sort(
        &self,
        getter: &GetTree,
        source: &ClusterPath,
        is_directory: bool,
        into: bool,
        files: &mut Vec<Named>,
        trees: &mut Vec<Node>,
    ) -> Outcome {
        let view = &getter.view;
        let mut found = view.stat(source.as_bytes()).await.map_err(|error| failure(source, error))?;
        if found.is_symlink()
            && let Ok(directory) = view.directory(source.as_bytes()).await
        {
            let behind = view.stat_inode(directory.inode()).await;
            found = behind.map_err(|error| failure(source, error))?;
        }
        let inside = || {
            let name = source
                .name()
                .ok_or_else(|| Failure::refused(source, "has no name; name the destination exactly"))?;
            Outcome::Ok(self.destination.join(OsStr::from_bytes(name)))
        };
        if !found.is_directory() {
            if source.means_directory() {
                return Err(Failure::refused(source, "not a directory"));
            }
            let local = if is_directory { inside()? } else { self.destination.clone() };
            if self.recursive && is_directory && !self.no_clobber {
                getter.overwritten.look_at(&local, &local, Some(&found), getter.command);
            }
            if let Some(special) = found.special_file().filter(|_| self.recursive) {
                let is_made = getter.make_special(special, &found, &local)?;
                return if is_made { Ok(()) } else { Err(Failure::Reported) };
            }
            files.push(Named { path: source.clone(), local, exactly: !is_directory });
            return Ok(());
        }
        if !self.recursive {
            return Err(Failure::refused(source, "is a directory; -r copies directories"));
        }
        let local = if into { inside()? } else { self.destination.clone() };
        Ends::new(&local, source, Direction::OutOfCluster).check(view).await?;
        let is_ours = into || !is_directory || is_half_filled(&local);
        let attributes = is_ours.then(|| Attributes::of(&found));
        trees.push(Node { path: source.clone(), inode: found.inode, local, attributes });
        Ok(())
    }
}

impl GetTree {
    pub fn new(view: &View, no_clobber: bool, progress: Progress, command: &'static str) -> GetTree {
        let (view, budget, not_kept) = (view.clone(), Budget::new(), Arc::default());
        GetTree { view, no_clobber, budget, progress, not_kept, overwritten: Overwritten::default(), command }
    }

    /// Attributes of the originals that the copies do not have.
    pub fn not_kept(&self) -> &NotKept {
        &self.not_kept
    }

    /// Copies files and links of a directory. Returns true if some were refused.
    pub async fn get_files(&self, node: &Node, local: &Path, entries: Vec<Entry>) -> Outcome<bool> {
        let size = |entry: &Entry| entry.metadata.as_ref().map(|found| found.size);
        self.progress.expect_bytes(entries.iter().filter_map(size).sum());
        let is_small = |entry: &Entry| {
            entry.target.is_file() && size(entry).is_some_and(|size| size <= SMALL_FILE_BYTES_MAX)
        };
        let (small, others): (Vec<_>, Vec<_>) = entries.into_iter().partition(is_small);
        let mut broken = !small.is_empty() && self.get_small(node, local, small).await?;
        broken |= each(others, self.command, |entry| self.get_entry(node, local, entry)).await?;
        Ok(broken)
    }

    /// `local` is the directory for the copy.
    async fn get_entry(&self, node: &Node, local: &Path, entry: Entry) -> Outcome {
        let path = node.path.join(&entry.name);
        let local = local.join(OsStr::from_bytes(&entry.name));
        if entry.target.is_symlink() {
            let target = self.view.client().read_link_inode(entry.target).await;
            let target = target.map_err(|error| failure(&path, error))?;
            make_link(&local, &target, entry.metadata.as_ref(), self.no_clobber)
                .map_err(|error| Failure::io(local.display(), &error))?;
            self.progress.files(1);
            return Ok(());
        }
        if let Some(special) = entry.target.special_file() {
            let found = match entry.metadata {
                Some(found) => found,
                None => self.view.stat_inode(entry.target).await.map_err(|error| failure(&path, error))?,
            };
            // As with owners, it is no failure that others than root go without devices.
            self.make_special(special, &found, &local)?;
            return Ok(());
        }
        let size = entry.metadata.as_ref().map_or(0, |found| found.size);
        let _room = self.budget.room(size).await?;
        self.fetch_listed(node, &entry, local).await
    }

    async fn fetch_listed(&self, node: &Node, entry: &Entry, local: PathBuf) -> Outcome {
        let path = &node.path.join(&entry.name);
        let opened = tree::open_listed(&self.view, node.inode, entry).await;
        let Some(file) = opened.map_err(|error| failure(path, error))? else { return Ok(()) };
        self.fetch(path, file, local).await
    }

    /// Returns false, and says why, if it is a device that this user may not make.
    fn make_special(&self, special: SpecialFile, found: &Metadata, local: &Path) -> Outcome<bool> {
        let is_made = make_special_file(local, special, found, self.no_clobber)
            .map_err(|error| Failure::io(local.display(), &error))?;
        match is_made {
            true => self.progress.files(1),
            false => {
                let reason = format!("only root can make a {special}");
                Failure::refused(local.display(), reason).print(self.command);
            }
        }
        Ok(is_made)
    }

    /// Copies the small files of a directory, many at once. Returns true if some were refused.
    async fn get_small(&self, node: &Node, directory: &Path, entries: Vec<Entry>) -> Outcome<bool> {
        let bytes: u64 =
            entries.iter().filter_map(|entry| entry.metadata.as_ref()).map(|found| found.size).sum();
        let _room = self.budget.room(bytes.min(MANY_ROOM)).await?;
        let mut operands = Operands::new(self.command);
        let mut reader = self.view.client().read_many(entries.iter().map(|entry| entry.target));
        let (mut batch, mut held) = (Vec::new(), 0);
        let mut writing = VecDeque::new();
        for entry in entries {
            let Some(read) = reader.next().await else { break };
            let path = node.path.join(&entry.name);
            let local = directory.join(OsStr::from_bytes(&entry.name));
            match read {
                Ok(ReadFile { file, contents: Some(contents) }) => {
                    held += contents.len();
                    // The open file has its present attributes; those of the listing may be older.
                    let metadata = entry.metadata.unwrap_or_else(|| file.metadata().clone());
                    batch.push(Small { local, metadata, contents });
                }
                // The name leads to another, long file by now.
                Ok(ReadFile { file, contents: None }) => {
                    operands.note(self.fetch(&path, file, local).await)?;
                }
                Err(error) if error.is_not_found() && self.view.time().is_unset() => {
                    operands.note(self.fetch_listed(node, &entry, local).await)?;
                }
                Err(error) => {
                    let failure = contents_failure(self.view.client(), entry.target, &path, error).await;
                    operands.note(Err(failure))?;
                }
            }
            if batch.len() >= BATCH_FILES || held >= BATCH_BYTES {
                if writing.len() >= BATCHES_IN_FLIGHT {
                    self.written(writing.pop_front(), &mut operands).await?;
                }
                writing.push_back(self.write_batch(std::mem::take(&mut batch)));
                held = 0;
            }
        }
        writing.push_back(self.write_batch(batch));
        while let Some(batch) = writing.pop_front() {
            self.written(Some(batch), &mut operands).await?;
        }
        Ok(operands.finish().is_err())
    }

    fn write_batch(&self, batch: Vec<Small>) -> JoinHandle<Vec<Outcome<usize>>> {
        let (no_clobber, not_kept) = (self.no_clobber, self.not_kept.clone());
        tokio::task::spawn_blocking(move || {
            batch.into_iter().map(|file| file.write(no_clobber, &not_kept)).collect()
        })
    }

    async fn written(
        &self,
        batch: Option<JoinHandle<Vec<Outcome<usize>>>>,
        operands: &mut Operands,
    ) -> Outcome {
        let Some(batch) = batch else { return Ok(()) };
        let outcomes =
            batch.await.map_err(|error| Failure::refused("", format!("a task ended early: {error}")))?;
        for outcome in outcomes {
            let outcome = outcome.map(|bytes| {
                self.progress.bytes(bytes as u64);
                self.progress.copied(bytes as u64);
            });
            operands.note(outcome)?;
        }
        Ok(())
    }

    /// Copies to a destination that was named. A device or pipe is written to, and of a link the target is replaced.
    async fn fetch_exactly(&self, path: &ClusterPath, file: FileReader, local: PathBuf) -> Outcome {
        let on_local = |error: std::io::Error| Failure::io(local.display(), &error);
        if self.no_clobber && local.symlink_metadata().is_ok() {
            return Err(Failure::refused(local.display(), "file exists"));
        }
        match std::fs::metadata(&local) {
            Ok(found) if !found.is_file() && !found.is_dir() => {
                let output = tokio::fs::OpenOptions::new().write(true).open(&local).await;
                let mut output = output.map_err(on_local)?;
                if let Err(error) = file.copy_to(&mut output, &mut self.progress.counter()).await {
                    return Err(self.fetch_failure(path, &file, &local, error).await);
                }
                self.progress.files(1);
                Ok(())
            }
            _ => self.fetch(path, file, behind_links(local.clone()).map_err(on_local)?).await,
        }
    }

    /// Names the file that could not be read, or the local one that could not be written.
    async fn fetch_failure(
        &self,
        path: &ClusterPath,
        file: &FileReader,
        local: &Path,
        error: ClientError,
    ) -> Failure {
        match error {
            ClientError::Local { error, .. } => Failure::io(local.display(), &error),
            error => contents_failure(self.view.client(), file.inode(), path, error).await,
        }
    }

    async fn fetch(&self, path: &ClusterPath, file: FileReader, local: PathBuf) -> Outcome {
        let on_local = |error: std::io::Error| Failure::io(local.display(), &error);
        if local.is_dir() {
            return Err(Failure::refused(local.display(), "is a directory"));
        }
        if self.no_clobber && local.symlink_metadata().is_ok() {
            return Err(Failure::refused(local.display(), "file exists"));
        }
        if file.size() >= RESUMED_BYTES_MIN && self.fetch_resumable(path, &file, &local).await? {
            return Ok(());
        }
        let metadata = file.metadata().clone();
        let (partial, output) = Partial::create(&local).map_err(on_local)?;
        let twin = output.try_clone().map_err(on_local)?;
        if let Err(error) = file.copy_to_file(twin, &mut self.progress.counter()).await {
            return Err(self.fetch_failure(path, &file, &local, error).await);
        }
        Attributes::of(&metadata).give_to(&output, &self.not_kept).map_err(on_local)?;
        partial.rename(&local, self.no_clobber).map_err(on_local)?;
        self.progress.copied(file.size());
        Ok(())
    }
}

impl Visitor for GetTree {
    type Node = Node;

    async fn enter(&self, node: &Node) -> Outcome<Entered<Node>> {
        let on_local = |error: std::io::Error| Failure::io(node.local.display(), &error);
        let near = Near::to(&node.local).map_err(on_local)?;
        let may_overwrite = !self.no_clobber && near.path().is_dir();
        match node.attributes {
            Some(_) => make_or_tidy(near.path()).map_err(on_local)?,
            None => remove_leftovers(near.path()),
        }
        let mut entered = Entered { children: Vec::new(), broken: false };
        let options = ListOptions { attributes: true, ..ListOptions::default() };
        let mut listing = self.view.list_inode(node.inode, options);
        while let Some(page) =
            tree::next_page(&mut listing, &node.path, self.command, &mut entered.broken).await?
        {
            let mut files = Vec::with_capacity(page.len());
            for entry in page {
                // Names become local paths, and an invalid one could lead elsewhere.
                if let Err(error) = eggs_proto::names::validate(&entry.name) {
                    Failure::refused(node.path.join(&entry.name), error).print(self.command);
                    entered.broken = true;
                } else if entry.target.is_directory() {
                    let attributes = entry.metadata.as_ref().map_or_else(Attributes::usual, Attributes::of);
                    entered.children.push(Node {
                        path: node.path.join(&entry.name),
                        inode: entry.target,
                        local: node.local.join(OsStr::from_bytes(&entry.name)),
                        attributes: Some(attributes),
                    });
                } else {
                    if may_overwrite {
                        let name = OsStr::from_bytes(&entry.name);
                        let (local, shown) = (near.path().join(name), node.local.join(name));
                        self.overwritten.look_at(&local, &shown, entry.metadata.as_ref(), self.command);
                    }
                    files.push(entry);
                }
            }
            entered.broken |= self.get_files(node, near.path(), files).await?;
        }
        Ok(entered)
    }

    /// Sets the attributes after the directory was filled. It may have no write permission, and filling it changes its
    /// modification time.
    async fn leave(&self, node: &Node, _: bool) -> Outcome {
        let Some(attributes) = &node.attributes else { return Ok(()) };
        let given = attributes.give_to_path(&node.local, &self.not_kept);
        given.map_err(|error| Failure::io(node.local.display(), &error))
    }
}

impl Small {
    /// Writes the file, and returns its size.
    fn write(self, no_clobber: bool, not_kept: &NotKept) -> Outcome<usize> {
        let Small { local, metadata, contents } = self;
        let write = || {
            let found = local.symlink_metadata();
            if found.is_ok() && no_clobber {
                return Err(std::io::Error::from(rustix::io::Errno::EXIST));
            }
            // This includes links to directories.
            if found.is_ok() && local.is_dir() {
                return Err(std::io::Error::from(rustix::io::Errno::ISDIR));
            }
            let (partial, mut output) = Partial::create(&local)?;
            output.write_all(&contents)?;
            Attributes::of(&metadata).give_to(&output, not_kept)?;
            partial.rename(&local, no_clobber)
        };
        write().map(|()| contents.len()).map_err(|error| Failure::io(local.display(), &error))
    }
}
