//! `put`: copies local files and directories into the cluster.
//!
//! Directories are made from the top, many at once. The small files in each are sent in batches, and the others are
//! streamed. A common budget limits the memory of all of them.

use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::fs::{DirEntry, File, Metadata, ReadDir};
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use clap::Args;
use eggs_client::{
    AttributeChanges, Client, Directory, NewAttributes, Refusal, Replace, SMALL_FILE_BYTES_MAX, SmallFile,
    file_time,
};
use eggs_proto::{InodeId, SpecialFile, Time};
use tokio::io::AsyncRead;

use super::cp::make_or_find;
use crate::context::{Context, copy_failure, create_options, failure};
use crate::failure::{Failure, Operands, Outcome};
use crate::local::{Near, NotKept, special_file};
use crate::overlap::{Direction, Ends};
use crate::paths::{ClusterPath, behind_links, check_local};
use crate::progress::Progress;
use crate::transfer::notes::Identity;
use crate::transfer::partial::is_partial;
use crate::transfer::sending::{Sending, Source, WITHIN_AN_HOUR};
use crate::transfer::{Budget, each};
use crate::tree::{self, Entered, Visitor};
use crate::xattrs::{self, Xattrs};

/// The most small files in one batch …
const BATCH_FILES: usize = 512;
/// … and their bytes.
const BATCH_BYTES: u64 = 4 << 20;
/// Entries of a local directory that are read together: enough for all batches that are sent at once.
const ENTRIES_AT_ONCE: usize = 32 * BATCH_FILES;
/// Memory that a batch takes from the budget: its bytes, and three copies of each on their way.
const BATCH_ROOM: u64 = 4 * BATCH_BYTES;

/// Copy local files and directories into the cluster
///
/// A single file is copied to DST, or into DST if that is a directory. With -r, the contents of a single directory are
/// copied into DST, which is made if it does not exist. With several sources, or a `/` at the end of DST, DST must be a
/// directory, and every source is copied into it under its own name.
///
/// Keeps permissions, owners, modification times and extended attributes, and in directories also symbolic links,
/// pipes, sockets and devices. A pipe or device that is named is read to its end. A file appears when it is complete. A
/// file with the same name is replaced, and can be brought back.
///
/// If it is interrupted, run the same command again within an hour: files of 64 MiB or more continue where they
/// stopped.
#[derive(Debug, Args)]
pub struct Put {
    /// Copy directories and everything in them
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Refuse to replace a file
    #[arg(short = 'n', long)]
    no_clobber: bool,
    /// Local files and directories (`-` is standard input), and the path in the cluster to copy them to
    #[arg(required = true, num_args = 2.., value_names = ["SRC", "DST"])]
    paths: Vec<OsString>,
}

pub struct PutTree {
    client: Client,
    replace: Replace,
    budget: Budget,
    progress: Progress,
    not_kept: NotKept,
    command: &'static str,
}

pub struct Node {
    local: PathBuf,
    local_metadata: Metadata,
    xattrs: Xattrs,
    path: ClusterPath,
    place: Place,
    /// The directory that was made for it. It is not looked up again, since a tree may be deeper than paths are long.
    made: OnceLock<InodeId>,
}

pub enum Place {
    Existing(Directory),
    /// Must be made or found in this directory.
    In(Directory),
}

/// A local file to copy.
pub struct LocalFile {
    pub path: PathBuf,
    pub name: Bytes,
    pub metadata: Metadata,
    pub xattrs: Xattrs,
}

impl Put {
    pub async fn run(self, context: &Context) -> Outcome {
        let (destination, sources) = match self.paths.split_last() {
            Some((destination, sources)) if !sources.is_empty() => (destination, sources),
            _ => return Err(Failure::Usage("a source and a destination are needed".to_owned())),
        };
        let destination = ClusterPath::typed(destination)
            .map_err(|error| Failure::Usage(format!("destination '{}': {error}", destination.display())))?;
        let client = context.client().await?;
        let (progress, shown) = crate::progress::start();
        let replace = if self.no_clobber { Replace::Refuse } else { Replace::File };
        let sender = Arc::new(PutTree::new(client, replace, progress.clone(), context.command));
        let found = find_directory(client, &destination).await?;
        let into = sources.len() > 1 || destination.means_directory();
        if into && found.is_none() {
            let there = client.stat(destination.as_bytes()).await;
            there.map_err(|error| failure(&destination, error))?;
            return Err(Failure::refused(&destination, "not a directory"));
        }
        let mut operands = Operands::new(context.command);
        let (mut files, mut trees) = (Vec::new(), Vec::new());
        for source in sources {
            let sorted = if source.as_bytes() == b"-" {
                sender.put_stdin(&destination, found.is_some()).await
            } else {
                self.sort(
                    &sender,
                    Path::new(source),
                    &destination,
                    found.as_ref(),
                    into,
                    &mut files,
                    &mut trees,
                )
                .await
            };
            operands.note(sorted)?;
        }
        shown.scan(trees.iter().map(|node: &Node| node.local.clone()).collect());
        operands.note(sender.put_operands(files, &destination, found.as_ref()).await)?;
        operands.note(tree::visit(sender.clone(), trees, context.command).await)?;
        sender.say_what_is_not_kept();
        operands.finish()
    }

    /// Decides what to do with a source.
    #[allow(clippy::too_many_arguments)]
    async fn sort(
        &self,
        sender: &PutTree,
        source: &Path,
        destination: &ClusterPath,
        found: Option<&Directory>,
        into: bool,
        files: &mut Vec<LocalFile>,
        trees: &mut Vec<Node>,
    ) -> Outcome {
        check_local(source.as_os_str())?;
        let metadata = std::fs::metadata(source).map_err(|error| Failure::io(source.display(), &error))?;
        let is_socket = special_file(&metadata).is_some_and(|(special, _)| special == SpecialFile::Socket);
        // Nothing can be read from a socket, so with -r it is copied as in a directory.
        let is_kept = self.recursive && is_socket;
        if !metadata.is_dir() && !metadata.is_file() && !is_kept {
            if is_socket {
                let reason = "a socket has no contents; -r copies the socket itself";
                return Err(Failure::refused(source.display(), reason));
            }
            // A pipe or device that was named is read to its end, as by `cat`.
            let to = match found {
                Some(_) => destination.join(own_name(source)?.as_bytes()),
                None => destination.clone(),
            };
            let input = tokio::fs::File::open(source).await;
            let input = input.map_err(|error| Failure::io(source.display(), &error))?;
            return sender.put_stream(input, source.display(), &to).await;
        }
        // A link that was named is followed. An open file that was deleted has no path.
        let real = source.canonicalize().unwrap_or_else(|_| source.to_owned());
        let (xattrs, all) = xattrs::of_local(&real);
        if !metadata.is_dir() {
            let name = Bytes::copy_from_slice(own_name(source)?.as_bytes());
            sender.not_kept.look_at(&metadata, all);
            sender.progress.expect_bytes(metadata.len());
            files.push(LocalFile { path: source.to_owned(), name, metadata, xattrs });
            return Ok(());
        }
        if !self.recursive {
            return Err(Failure::refused(source.display(), "is a directory; -r copies directories"));
        }
        let (path, place) = match found {
            Some(directory) if into => {
                (destination.join(own_name(source)?.as_bytes()), Place::In(directory.clone()))
            }
            Some(directory) => (destination.clone(), Place::Existing(directory.clone())),
            None => {
                let above = destination.parent();
                let parent = sender.client.directory(above.as_bytes()).await;
                (destination.clone(), Place::In(parent.map_err(|error| failure(&above, error))?))
            }
        };
        Ends::new(source, &path, Direction::IntoCluster).check(&sender.client.at(Time::ZERO)).await?;
        trees.push(Node {
            local: source.to_owned(),
            local_metadata: metadata,
            xattrs,
            path,
            place,
            made: OnceLock::new(),
        });
        Ok(())
    }
}

/// Returns `None` if there is no directory yet.
async fn find_directory(client: &Client, path: &ClusterPath) -> Outcome<Option<Directory>> {
    match client.directory(path.as_bytes()).await {
        Ok(directory) => Ok(Some(directory)),
        Err(error) => match error.refusal() {
            Some(Refusal::NotFound | Refusal::NotDirectory) => Ok(None),
            _ => Err(failure(path, error)),
        },
    }
}

/// The own name of a source. For `.` and `..` it is the name of the directory there.
fn own_name(source: &Path) -> Outcome<OsString> {
    if let Some(name) = source.file_name() {
        return Ok(name.to_owned());
    }
    let real = source.canonicalize().map_err(|error| Failure::io(source.display(), &error))?;
    real.file_name()
        .map(OsStr::to_owned)
        .ok_or_else(|| Failure::refused(source.display(), "has no name; name the destination exactly"))
}

impl PutTree {
    pub fn new(client: &Client, replace: Replace, progress: Progress, command: &'static str) -> PutTree {
        let (client, budget, not_kept) = (client.clone(), Budget::new(), NotKept::default());
        PutTree { client, replace, budget, progress, not_kept, command }
    }

    pub fn note_not_kept(&self, of: &NotKept) {
        self.not_kept.add(of);
    }

    /// Prints which attributes the copies do not have, once all are copied.
    pub fn say_what_is_not_kept(&self) {
        self.not_kept.say(self.command);
    }

    async fn put_stdin(&self, destination: &ClusterPath, is_directory: bool) -> Outcome {
        if is_directory {
            return Err(Failure::refused(
                destination,
                "is a directory; standard input needs the name of a file",
            ));
        }
        self.put_stream(tokio::io::stdin(), "standard input", destination).await
    }

    /// `source` is what the input is, for messages.
    async fn put_stream(
        &self,
        mut input: impl AsyncRead + Unpin + Send,
        source: impl Display,
        to: &ClusterPath,
    ) -> Outcome {
        let to = &self.behind_links(to).await?;
        let options = create_options(0o644, None, self.replace);
        let mut count = self.progress.counter();
        let put = self.client.put(to.as_bytes(), &mut input, &options, &mut count).await;
        put.map_err(|error| copy_failure(source, to, error))?;
        self.progress.files(1);
        Ok(())
    }

    /// Files named one by one.
    async fn put_operands(
        &self,
        files: Vec<LocalFile>,
        destination: &ClusterPath,
        found: Option<&Directory>,
    ) -> Outcome {
        if let Some(directory) = found {
            let broken = self.put_files(directory, destination, files).await?;
            return if broken { Err(Failure::Reported) } else { Ok(()) };
        }
        // Without a directory there is only one source.
        let Some(file) = files.into_iter().next() else { return Ok(()) };
        let destination = self.behind_links(destination).await?;
        let Some(name) = destination.name() else {
            return Err(Failure::refused(&destination, "is a directory"));
        };
        let (above, name) = (destination.parent(), Bytes::copy_from_slice(name));
        let parent = self.client.directory(above.as_bytes()).await;
        let parent = parent.map_err(|error| failure(&destination, error))?;
        let file = LocalFile { name, ..file };
        match file.metadata.is_file() {
            true => self.put_large(&parent, &above, file).await,
            false => self.put_other(&parent, &above, file).await,
        }
    }

    /// The destination of a file whose whole path was named.
    async fn behind_links(&self, to: &ClusterPath) -> Outcome<ClusterPath> {
        match self.replace {
            Replace::Refuse => Ok(to.clone()),
            Replace::File => Ok(behind_links(&self.client.at(Time::ZERO), to).await?),
        }
    }

    /// Copies files of one directory. Returns true if some were refused.
    pub async fn put_files(
        &self,
        directory: &Directory,
        path: &ClusterPath,
        files: Vec<LocalFile>,
    ) -> Outcome<bool> {
        let limit = small_bytes(directory);
        let (files, others): (Vec<_>, Vec<_>) = files.into_iter().partition(|file| file.metadata.is_file());
        let (small, large): (Vec<_>, Vec<_>) =
            files.into_iter().partition(|file| file.metadata.len() <= limit);
        let mut broken =
            each(batches(small), self.command, |batch| self.put_batch(directory, path, batch, limit)).await?;
        broken |= each(others, self.command, |other| self.put_other(directory, path, other)).await?;
        broken |= each(large, self.command, |file| self.put_large(directory, path, file)).await?;
        Ok(broken)
    }

    /// A link, pipe, socket or device.
    async fn put_other(&self, directory: &Directory, path: &ClusterPath, file: LocalFile) -> Outcome {
        let options = options_of(&file, self.replace);
        let made = match special_file(&file.metadata) {
            Some((special, device)) => directory.mknod(&file.name, special, device, &options).await.map(drop),
            None => {
                let target = std::fs::read_link(&file.path);
                let target = target.map_err(|error| Failure::io(file.path.display(), &error))?;
                directory.symlink(&file.name, target.as_os_str().as_bytes(), &options).await.map(drop)
            }
        };
        made.map_err(|error| failure(path.join(&file.name), error))?;
        self.progress.files(1);
        Ok(())
    }

    async fn put_large(&self, directory: &Directory, path: &ClusterPath, file: LocalFile) -> Outcome {
        let _room = self.budget.room(file.metadata.len()).await?;
        let file = file.looked_at_again()?;
        let opened = File::open(&file.path).map_err(|error| Failure::io(file.path.display(), &error))?;
        let to = path.join(&file.name);
        let stored = (file.metadata.blocks() * 512) as f64 / file.metadata.len().max(1) as f64;
        let sending = Sending {
            client: &self.client,
            progress: &self.progress,
            command: self.command,
            source: Source::Local(&file, opened),
            directory,
            name: &file.name,
            to: &to,
            options: options_of(&file, self.replace),
            more: xattrs::more(&file.xattrs),
            share: stored.min(1.0),
            again: WITHIN_AN_HOUR,
        };
        sending.run().await?;
        self.progress.copied(file.metadata.len());
        Ok(())
    }

    async fn put_batch(
        &self,
        directory: &Directory,
        path: &ClusterPath,
        batch: Vec<LocalFile>,
        limit: u64,
    ) -> Outcome {
        let bytes: u64 = batch.iter().map(|file| file.metadata.len()).sum();
        let room = self.budget.room((4 * bytes).min(BATCH_ROOM)).await?;
        let (batch, contents) = tokio::task::spawn_blocking(move || {
            let contents: Vec<_> = batch.iter().map(|file| read_small(&file.path, limit)).collect();
            (batch, contents)
        })
        .await
        .map_err(|error| Failure::refused(path, format!("a task ended early: {error}")))?;
        let (mut ready, mut grown) = (Vec::new(), Vec::new());
        let mut refused = false;
        for (file, contents) in batch.into_iter().zip(contents) {
            match contents {
                Ok(Some(contents)) => {
                    let attributes = options_of(&file, self.replace).attributes;
                    let (name, more) = (file.name.clone(), xattrs::more(&file.xattrs));
                    ready.push((SmallFile { name, contents, attributes, replace: self.replace }, more));
                }
                Ok(None) => grown.push(file),
                Err(error) => {
                    Failure::io(file.path.display(), &error).print(self.command);
                    refused = true;
                }
            }
        }
        let sent: Vec<(Bytes, u64)> =
            ready.iter().map(|(file, _)| (file.name.clone(), file.contents.len() as u64)).collect();
        let answers = directory.put_many_with(ready).await;
        drop(room);
        for ((name, bytes), answer) in sent.into_iter().zip(answers) {
            match answer.map_err(|error| failure(path.join(&name), error)) {
                Ok(_) => {
                    self.progress.copied(bytes);
                    self.progress.bytes(bytes);
                }
                Err(error) if error.is_final() => return Err(error),
                Err(error) => {
                    error.print(self.command);
                    refused = true;
                }
            }
        }
        for file in grown {
            if let Err(failure) = self.put_large(directory, path, file).await {
                if failure.is_final() {
                    return Err(failure);
                }
                failure.print(self.command);
                refused = true;
            }
        }
        if refused { Err(Failure::Reported) } else { Ok(()) }
    }
}

impl Visitor for PutTree {
    type Node = Node;

    async fn enter(&self, node: &Node) -> Outcome<Entered<Node>> {
        let directory = match (&node.place, node.path.name()) {
            (Place::Existing(directory), _) => directory.clone(),
            (Place::In(parent), Some(name)) => {
                let (attributes, more) = (attributes_of(&node.local_metadata), xattrs::more(&node.xattrs));
                let made = make_or_find(parent, name, attributes, more).await;
                made.map_err(|error| failure(&node.path, error))?
            }
            (Place::In(parent), None) => parent.clone(),
        };
        let _ = node.made.set(directory.inode());
        let on_local = |error: std::io::Error| Failure::io(node.local.display(), &error);
        let near = Near::to(&node.local).map_err(on_local)?;
        let mut entered = Entered { children: Vec::new(), broken: false };
        let mut entries = None;
        loop {
            let local = near.path().to_owned();
            let found = tokio::task::spawn_blocking(move || read_some(&local, entries)).await;
            let found = found.map_err(|error| Failure::refused(node.local.display(), error))?;
            let Contents { found, unreadable, not_kept, rest } = found.map_err(on_local)?;
            for (path, error) in &unreadable {
                Failure::io(path.display(), error).print(self.command);
            }
            self.not_kept.add(&not_kept);
            let (below, files): (Vec<_>, Vec<_>) = found.into_iter().partition(|file| file.metadata.is_dir());
            entered.children.extend(below.into_iter().map(|found| Node {
                path: node.path.join(&found.name),
                local: node.local.join(OsStr::from_bytes(&found.name)),
                local_metadata: found.metadata,
                xattrs: found.xattrs,
                place: Place::In(directory.clone()),
                made: OnceLock::new(),
            }));
            entered.broken |= self.put_files(&directory, &node.path, files).await? | !unreadable.is_empty();
            if rest.is_none() {
                return Ok(entered);
            }
            entries = rest;
        }
    }

    /// Sets the modification time last, because adding files changes it.
    async fn leave(&self, node: &Node, _: bool) -> Outcome {
        let (Place::In(_), Some(&made)) = (&node.place, node.made.get()) else { return Ok(()) };
        let Ok(modified) = node.local_metadata.modified() else { return Ok(()) };
        let changes = AttributeChanges { mtime: Some(file_time(modified)), ..AttributeChanges::default() };
        let set = self.client.set_attributes_inode(made, changes).await;
        set.map_err(|error| failure(&node.path, error))
    }
}

/// Some entries of a local directory.
pub struct Contents {
    /// By name.
    pub found: Vec<LocalFile>,
    pub unreadable: Vec<(PathBuf, std::io::Error)>,
    pub not_kept: NotKept,
    /// The entries that are not read yet.
    pub rest: Option<ReadDir>,
}

/// Reads the next entries of a directory; `rest` comes from the call before. Partial files are left out: another run
/// writes them, or has left them.
pub fn read_some(local: &Path, rest: Option<ReadDir>) -> std::io::Result<Contents> {
    let mut entries = rest.map_or_else(|| std::fs::read_dir(local), Ok)?;
    let (mut found, mut unreadable, not_kept) = (Vec::new(), Vec::new(), NotKept::default());
    let is_copied = |entry: &std::io::Result<DirEntry>| {
        !entry.as_ref().is_ok_and(|entry| is_partial(entry.file_name().as_bytes()))
    };
    for entry in entries.by_ref().filter(is_copied).take(ENTRIES_AT_ONCE) {
        let entry = entry?;
        match entry.metadata() {
            Ok(metadata) => {
                let (path, name) = (entry.path(), Bytes::copy_from_slice(entry.file_name().as_bytes()));
                let (xattrs, all) = xattrs::of_local(&path);
                // Copies of links, pipes, sockets and devices have no extended attributes.
                let has_own = metadata.is_file() || metadata.is_dir();
                not_kept.look_at(&metadata, all && (xattrs.is_empty() || has_own));
                found.push(LocalFile { path, name, metadata, xattrs });
            }
            Err(error) => unreadable.push((entry.path(), error)),
        }
    }
    found.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    let more = found.len() + unreadable.len() == ENTRIES_AT_ONCE;
    Ok(Contents { found, unreadable, not_kept, rest: Some(entries).filter(|_| more) })
}

/// Returns `None` if the file is not small any more, or is being written.
fn read_small(path: &Path, limit: u64) -> std::io::Result<Option<Bytes>> {
    let file = File::open(path)?;
    let before = file.metadata()?;
    let mut contents = Vec::new();
    let read = (&file).take(limit + 1).read_to_end(&mut contents)?;
    let whole = read as u64 <= limit && !is_changed(&before, &file.metadata()?);
    Ok(whole.then(|| contents.into()))
}

const CHANGED: &str = "it changed while it was read; nothing was replaced";
const RENAMED: &str = "it was renamed or removed while it was read; nothing was replaced";

fn is_changed(before: &Metadata, after: &Metadata) -> bool {
    Identity::of(before) != Identity::of(after)
}

/// The longest file that is sent to this directory in a batch: one span.
fn small_bytes(directory: &Directory) -> u64 {
    let rules = directory.policies().span.as_ref().map_or(&[][..], |span| &span.rules);
    let span = rules.last().map_or(0, |rule| u64::from(rule.max_size));
    span.min(SMALL_FILE_BYTES_MAX)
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

/// The copy has the same owner and permissions.
pub fn attributes_of(local: &Metadata) -> NewAttributes {
    NewAttributes { mode: local.mode() & 0o7777, uid: local.uid(), gid: local.gid(), mtime: None }
}

impl LocalFile {
    /// Reads the metadata again, since the file may have waited for its turn.
    fn looked_at_again(self) -> Outcome<LocalFile> {
        let found = std::fs::metadata(&self.path);
        let metadata = found.map_err(|error| Failure::io(self.path.display(), &error))?;
        Ok(LocalFile { metadata, ..self })
    }

    /// Refuses a file that changed while it was read, since the copy would mix old and new contents. Called before the
    /// copy gets its name.
    pub fn check_unchanged(&self) -> Outcome {
        match std::fs::metadata(&self.path) {
            Ok(now) if !is_changed(&self.metadata, &now) => Ok(()),
            Ok(_) => Err(Failure::refused(self.path.display(), CHANGED)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                Err(Failure::refused(self.path.display(), RENAMED))
            }
            Err(error) => Err(Failure::io(self.path.display(), &error)),
        }
    }
}

fn options_of(file: &LocalFile, replace: Replace) -> eggs_client::CreateOptions {
    let mtime = file.metadata.modified().ok().map(file_time);
    let attributes = NewAttributes { mtime: mtime.map(|time| time.0), ..attributes_of(&file.metadata) };
    let size_hint = file.metadata.is_file().then_some(file.metadata.len());
    eggs_client::CreateOptions { attributes: Some(attributes), replace, size_hint }
}

#[cfg(test)]
mod tests {
    use std::fs::FileTimes;
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn partial_files_are_not_read_from_a_directory() {
        let directory = tempfile::tempdir().unwrap();
        let names =
            [".eggsctl-4711-0.partial", ".eggsctl-0123456789abcdef.partial", ".eggsctl.partial", "file"];
        for name in names {
            std::fs::write(directory.path().join(name), "half").unwrap();
        }
        let contents = read_some(directory.path(), None).unwrap();
        let found: Vec<&[u8]> = contents.found.iter().map(|file| &file.name[..]).collect();
        assert_eq!(found, [&b".eggsctl.partial"[..], b"file"]);
    }

    /// Some programs keep the modification time of files that they change.
    #[test]
    fn a_change_shows_when_its_time_was_set_back() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        std::fs::write(&path, "before").unwrap();
        let before = std::fs::metadata(&path).unwrap();
        assert!(!is_changed(&before, &std::fs::metadata(&path).unwrap()));
        let times = FileTimes::new().set_modified(before.modified().unwrap());
        let started = Instant::now();
        loop {
            // The clock of a file system may stand still for some milliseconds.
            std::thread::sleep(Duration::from_millis(5));
            std::fs::write(&path, "behind").unwrap();
            File::options().write(true).open(&path).unwrap().set_times(times).unwrap();
            let after = std::fs::metadata(&path).unwrap();
            assert_eq!(before.modified().unwrap(), after.modified().unwrap());
            if is_changed(&before, &after) {
                break;
            }
            assert!(started.elapsed() < Duration::from_secs(10));
        }
    }
}
