//! Copies local files and directories into the cluster.
//!
//! Directories are created top-down, many concurrently. The small files in each are sent in batches, and the
//! others are streamed. A common budget limits their total memory.

pub(crate) mod files;

use std::ffi::OsStr;
use std::fmt;
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use eggs_client::{AttributeChanges, Client, Directory, Refusal, file_time};
use eggs_proto::{InodeId, SpecialFile, Time};
use tokio::io::AsyncRead;

use crate::local::partial::is_partial;
use crate::local::read::{LocalFile, LocalPage, not_kept, read_some};
use crate::local::{ShortPath, own_name, special_file};
use crate::missed_moves::OnUnexplained;
use crate::missed_moves::local::LocalMoveCheck;
use crate::overlap::{CopyEnds, Direction};
use crate::path::check_local;
use crate::run::OperationRun;
use crate::source_names::SourceNames;
use crate::transfer::destination::named_file;
use crate::transfer::{Transfer, blocking};
use crate::walk::{self, Entered, Visitor};
use crate::xattrs::{self, Xattrs};
use crate::{About, ClusterPath, Copied, CopyOptions, Error, Hint, Operation, Progress, Result, Trees};
use files::Uploader;

/// A source for [`Trees::put`]. Any path can be converted into one.
pub enum Input {
    /// A file or directory. A link is followed, and a pipe or device is read to its end.
    Path(PathBuf),
    /// A name for error messages, and a stream whose bytes become one file. The destination must not be a
    /// directory.
    Stream(String, Box<dyn AsyncRead + Unpin + Send>),
}

impl<P: Into<PathBuf>> From<P> for Input {
    fn from(path: P) -> Input {
        Input::Path(path.into())
    }
}

impl fmt::Debug for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Input::Path(path) => path.fmt(f),
            Input::Stream(name, _) => name.fmt(f),
        }
    }
}

impl Trees {
    /// Copies local files and directories into the cluster, with their permissions, owners, modification
    /// times and extended attributes.
    ///
    /// A single file is copied to `destination`, or into it if that is a directory. The contents of a single
    /// directory are copied into `destination`, which is created if it is missing. With several sources, or a
    /// `/` at the end of `destination`, every source is copied into that directory under its own name. A file
    /// appears when it is complete.
    ///
    /// Below a setgid directory, copies get that directory's group in place of this user's. Copies without an
    /// ACL get the directory's default ACL. If the cluster's user has a uid and gid, all copies are owned by
    /// them.
    pub fn put<'a>(
        &'a self,
        sources: Vec<Input>,
        destination: &'a ClusterPath,
        options: &'a CopyOptions,
    ) -> Operation<'a, Copied> {
        Box::pin(async move {
            let transfer = Transfer::new(&OperationRun::new(self));
            let uploader = Arc::new(Uploader::new(transfer, options.replace()));
            let result = put(&uploader, sources, destination, options.recursive).await;
            uploader.transfer.finish(result)
        })
    }
}

async fn put(
    uploader: &Arc<Uploader>,
    sources: Vec<Input>,
    destination: &ClusterPath,
    recursive: bool,
) -> Result {
    let Transfer { run, progress, .. } = &uploader.transfer;
    let into = sources.len() > 1 || destination.means_directory();
    let directory = find_directory(run.client(), destination, into).await?;
    let files = Vec::new();
    let trees = Vec::new();
    let names = SourceNames::default();
    let mut plan = PutPlan { uploader, destination, directory, into, recursive, names, files, trees };
    for source in sources {
        run.is_refused(match source {
            Input::Path(path) => plan.add(&path).await,
            Input::Stream(name, _) if plan.directory.is_some() => Err(Error::refused(
                destination,
                format!("is a directory; {name} needs a file name as its destination"),
            )),
            Input::Stream(name, mut input) => put_stream(uploader, &mut input, &name, destination).await,
        })?;
    }
    let _scan = scan_sizes(progress, plan.trees.iter().map(|node| node.local.clone()).collect());
    run.is_refused(plan.put_files().await)?;
    let upload = Arc::new(TreeUpload { uploader: uploader.clone(), moves: LocalMoveCheck::new() });
    walk::visit(upload.clone(), plan.trees, run).await?;
    upload.moves.finish().await?.report(run, OnUnexplained::Warn)
}

/// The sources, sorted into files and trees.
struct PutPlan<'a> {
    uploader: &'a Uploader,
    destination: &'a ClusterPath,
    /// The destination, if it is a directory.
    directory: Option<Directory>,
    /// Whether directories are copied into the destination under their own names.
    into: bool,
    recursive: bool,
    names: SourceNames,
    files: Vec<LocalFile>,
    trees: Vec<PutDirectory>,
}

struct PutDirectory {
    local: PathBuf,
    metadata: Metadata,
    xattrs: Xattrs,
    path: ClusterPath,
    /// The parent in which the copy is created or found. If `is_destination` is set, this is instead the
    /// existing directory that receives the contents.
    directory: Directory,
    is_destination: bool,
    /// An uploader that applies the permissions inherited from `directory`.
    uploader: Arc<Uploader>,
    /// The inode of the created copy. It is not looked up again, because a deep tree may exceed the maximum
    /// path length.
    made: Option<InodeId>,
}

impl PutPlan<'_> {
    /// Adds a source to the plan. A pipe or device is copied immediately.
    async fn add(&mut self, source: &Path) -> Result {
        let transfer = &self.uploader.transfer;
        let destination = self.destination;
        check_local(source)?;
        let metadata = std::fs::metadata(source).about(source.display())?;
        // A socket cannot be read, so a recursive copy recreates it, as it does for sockets inside a
        // directory.
        let is_socket = special_file(&metadata).is_some_and(|(special, _)| special == SpecialFile::Socket);
        if is_socket && !self.recursive {
            return Err(Error::refused(source.display(), "a socket has no contents")
                .with_hint(Hint::CopySocketItself));
        }
        if !metadata.is_dir() && !metadata.is_file() && !is_socket {
            let to = match self.directory {
                Some(_) => destination.join(&own_name(source)?),
                None => destination.clone(),
            };
            let mut input = tokio::fs::File::open(source).await.about(source.display())?;
            return put_stream(self.uploader, &mut input, &source.display().to_string(), &to).await;
        }
        // Follow an explicitly named link. Fall back to the given path, because an open file that was deleted
        // has no real path.
        let real = source.canonicalize().unwrap_or_else(|_| source.to_owned());
        let (xattrs, all) = xattrs::of_local(&real);
        transfer.note_not_kept(source.display(), not_kept(&metadata, all));
        if !metadata.is_dir() {
            let name = own_name(source)?;
            self.names.claim(&name, source.display())?;
            transfer.progress.expect_bytes(metadata.len());
            self.files.push(LocalFile { path: source.to_owned(), name, metadata, xattrs });
            return Ok(());
        }
        if !self.recursive {
            return Err(Error::refused(source.display(), "is a directory").with_hint(Hint::CopyRecursively));
        }
        let above = destination.parent();
        let (path, directory, is_destination) = match self.directory.clone() {
            Some(directory) if self.into => (destination.join(&own_name(source)?), directory, false),
            Some(directory) => (destination.clone(), directory, true),
            None => (destination.clone(), transfer.client().directory(&above).await.about(&above)?, false),
        };
        CopyEnds::new(source, &path, Direction::IntoCluster).check(&transfer.client().at(Time::ZERO)).await?;
        let uploader = Arc::new(self.uploader.inheriting_from(&directory).await.about(&path)?);
        let local = source.to_owned();
        self.trees.push(PutDirectory {
            local,
            metadata,
            xattrs,
            path,
            directory,
            is_destination,
            uploader,
            made: None,
        });
        Ok(())
    }

    /// Copies the files that the caller named individually.
    async fn put_files(&mut self) -> Result {
        let uploader = self.uploader;
        let mut files = std::mem::take(&mut self.files);
        if let Some(directory) = self.directory.as_ref().filter(|_| !files.is_empty()) {
            let uploader = uploader.inheriting_from(directory).await.about(self.destination)?;
            return uploader.put_files(directory, self.destination, files).await.map(drop);
        }
        // If the destination is not a directory, there is only one source.
        let Some(file) = files.pop() else { return Ok(()) };
        let client = uploader.transfer.client();
        let to = named_file(client, self.destination, uploader.replace).await?;
        let name = to.name().ok_or_else(|| Error::refused(&to, "is a directory"))?;
        let above = to.parent();
        let file = LocalFile { name: Bytes::copy_from_slice(name), ..file };
        let parent = client.directory(&above).await.about(&to)?;
        let uploader = uploader.inheriting_from(&parent).await.about(&to)?;
        if file.metadata.is_file() {
            uploader.put_large(&parent, &above, file).await
        } else {
            uploader.put_other(&parent, &above, file).await
        }
    }
}

/// Looks up a directory. If `path` is not a directory, returns `None`, or an error if `is_needed` is set.
async fn find_directory(client: &Client, path: &ClusterPath, is_needed: bool) -> Result<Option<Directory>> {
    match client.directory(path).await {
        Ok(directory) => Ok(Some(directory)),
        Err(error) if !matches!(error.refusal(), Some(Refusal::NotFound | Refusal::NotDirectory)) => {
            Err(Error::of(path, error))
        }
        Err(_) if is_needed => {
            client.stat(path).await.about(path)?;
            Err(Error::refused(path, "not a directory"))
        }
        Err(_) => Ok(None),
    }
}

/// Uploads a stream as one file. `name` identifies the input in error messages.
async fn put_stream(
    uploader: &Uploader,
    input: &mut (dyn AsyncRead + Unpin + Send),
    name: &str,
    to: &ClusterPath,
) -> Result {
    let Uploader { transfer, replace, .. } = uploader;
    let to = named_file(transfer.client(), to, *replace).await?;
    let own = transfer.client().own_attributes(0);
    let new = transfer.client().make(&to).owner(own.uid, own.gid).replace(*replace).inherit();
    let put = new.progress(transfer.progress.counter(0, 1.0)).file_from_stream(input).await;
    transfer.copied(&to, put.map_err(|error| Error::of_copy(name, &to, error))?.size);
    Ok(())
}

/// Adds up the sizes of local trees in the background, if a caller is reading the progress counters. The scan
/// stops when the returned value is dropped.
fn scan_sizes(progress: &Progress, trees: Vec<PathBuf>) -> Arc<Progress> {
    let scan = Arc::new(progress.clone());
    if trees.is_empty() || !progress.is_read() {
        return scan;
    }
    let progress = Arc::downgrade(&scan);
    // This task is not joined: it only makes the progress more accurate.
    tokio::task::spawn_blocking(move || {
        for found in trees.iter().flat_map(|tree| walkdir::WalkDir::new(tree).min_depth(1)) {
            let Some(progress) = progress.upgrade() else { return };
            let found = found.ok().filter(|found| !is_partial(found.file_name().as_bytes()));
            if let Some(file) =
                found.and_then(|found| found.metadata().ok()).filter(walkdir::Metadata::is_file)
            {
                progress.expect_bytes(file.len());
            }
        }
    });
    scan
}

/// Copies local trees, and records what it has listed.
struct TreeUpload {
    uploader: Arc<Uploader>,
    moves: LocalMoveCheck,
}

impl Visitor for TreeUpload {
    type Node = PutDirectory;

    async fn enter(&self, node: &mut PutDirectory, entered: &mut Entered<PutDirectory>) -> Result {
        let (directory, uploader) = match node.path.name().filter(|_| !node.is_destination) {
            Some(name) => {
                let put = node.uploader.put_directory(&node.directory, name, &node.metadata, &node.xattrs);
                let (directory, uploader) = put.await.about(&node.path)?;
                (directory, Arc::new(uploader))
            }
            None => (node.directory.clone(), node.uploader.clone()),
        };
        node.made = Some(directory.inode());
        let short = ShortPath::to(&node.local).about(node.local.display())?;
        self.moves.note_directory(&node.local);
        let mut entries = None;
        loop {
            let local = short.path().to_owned();
            let page = blocking(move || read_some(&local, entries)).await?;
            let LocalPage { found, unreadable, not_kept, rest } = page.about(node.local.display())?;
            self.moves.note_entries(found.iter());
            for error in unreadable {
                entered.broken |= self.uploader.transfer.run.is_refused(Err(error))?;
            }
            for (path, lacks) in not_kept {
                self.uploader.transfer.note_not_kept(path, lacks);
            }
            let (below, files): (Vec<_>, Vec<_>) = found.into_iter().partition(|file| file.metadata.is_dir());
            entered.children.extend(below.into_iter().map(|found| PutDirectory {
                path: node.path.join(&found.name),
                local: node.local.join(OsStr::from_bytes(&found.name)),
                metadata: found.metadata,
                xattrs: found.xattrs,
                directory: directory.clone(),
                is_destination: false,
                uploader: uploader.clone(),
                made: None,
            }));
            entered.broken |= uploader.put_files(&directory, &node.path, files).await?;
            if rest.is_none() {
                return Ok(());
            }
            entries = rest;
        }
    }

    /// Sets the modification time last, because adding files changes it.
    async fn leave(&self, node: &PutDirectory, _: bool) -> Result {
        let Some(made) = node.made.filter(|_| !node.is_destination) else { return Ok(()) };
        let Ok(modified) = node.metadata.modified() else { return Ok(()) };
        let changes = AttributeChanges { mtime: Some(file_time(modified)), ..AttributeChanges::default() };
        self.uploader.transfer.client().set_attributes_inode(made, changes).await.about(&node.path)
    }
}
