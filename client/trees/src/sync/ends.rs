//! A uniform interface to the source and the destination of a sync, whether local or in the cluster.

use std::ffi::OsStr;
use std::fs::ReadDir;
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use bytes::Bytes;
use eggs_client::{Client, Directory, Entry, Listing, View};
use eggs_proto::{InodeId, Time};

use super::compare::SyncEntryState;
use super::options::SyncOptions;
use crate::deleted_path::is_absent;
use crate::local::read::{LocalFile, read_some};
use crate::local::{self, ShortPath};
use crate::overlap::{CopyEnds, Direction, SOURCE_INSIDE};
use crate::path::{IN_CLUSTER, behind_links, stat_behind_links};
use crate::run::OperationRun;
use crate::transfer::blocking;
use crate::transfer::destination::{INTO_ITSELF, is_below};
use crate::{About, ClusterPath, Error, Hint, NotKept, Result, walk, xattrs};

/// A directory on this host or in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    Local(PathBuf),
    Cluster(ClusterPath),
}

impl FromStr for Location {
    type Err = Error;

    fn from_str(text: &str) -> Result<Location> {
        Location::typed(text.as_ref())
    }
}

impl Location {
    /// Parses a location. `eggs:/path` is in the cluster, and every other path is local.
    pub fn typed(typed: &OsStr) -> Result<Location> {
        if typed.as_bytes().starts_with(IN_CLUSTER.as_bytes()) {
            ClusterPath::typed(typed)
                .map(Location::Cluster)
                .map_err(|error| Error::invalid(format!("'{}': {error}", typed.display())))
        } else if typed.is_empty() {
            Err(Error::invalid("a path is empty"))
        } else {
            Ok(Location::Local(PathBuf::from(typed)))
        }
    }

    /// Returns whether this location was typed with a trailing `/`, and so is the parent of the destination.
    pub(crate) fn is_parent(&self) -> bool {
        match self {
            Location::Local(path) => path.as_os_str().as_bytes().ends_with(b"/"),
            Location::Cluster(path) => path.means_directory() && !path.is_root(),
        }
    }

    /// Returns the destination directory for `source`. If this location was typed with a trailing `/`, the
    /// result is its subdirectory with the source's name.
    pub(crate) fn for_source(&self, source: &Location) -> Result<Location> {
        Ok(match self {
            Location::Local(path) if self.is_parent() => {
                Location::Local(path.join(OsStr::from_bytes(&source.name()?)))
            }
            // Follow an explicitly named link.
            Location::Local(path) => Location::Local(path.canonicalize().unwrap_or_else(|_| path.clone())),
            Location::Cluster(path) if self.is_parent() => Location::Cluster(path.join(&source.name()?)),
            Location::Cluster(_) => self.clone(),
        })
    }

    /// Returns whether this directory exists and has an entry at this relative path.
    pub(crate) async fn has(&self, view: &View, below: &str) -> Result<bool> {
        match self {
            Location::Local(directory) => {
                let path = directory.join(below);
                match path.symlink_metadata() {
                    Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(false),
                    found => found.map(|_| true).about(path.display()),
                }
            }
            Location::Cluster(directory) => {
                let path = directory.join(below.as_bytes());
                match view.stat(&path).await {
                    Err(error) if is_absent(error.refusal()) => Ok(false),
                    found => found.map(|_| true).about(&path),
                }
            }
        }
    }

    pub(crate) fn name(&self) -> Result<Bytes> {
        let name = match self {
            Location::Local(path) => local::own_name(path).ok(),
            Location::Cluster(path) => path.name().map(Bytes::copy_from_slice),
        };
        name.ok_or_else(|| {
            Error::invalid(
                "the source has no name; give the full path of the destination, without a trailing '/'",
            )
        })
    }
}

/// A directory that is read.
#[derive(Debug, Clone)]
pub(crate) enum ReadEnd {
    Local(PathBuf),
    Cluster(InodeId, ClusterPath),
}

impl ReadEnd {
    /// Fails for an ancestor of the directories granted to the user. Such a directory lists only the entries
    /// that lead to the granted directories, so everything else would appear to be deleted.
    pub(crate) async fn check_whole(&self, client: &Client) -> Result {
        let ReadEnd::Cluster(inode, path) = self else { return Ok(()) };
        if client.reads_all_of(*inode).await.about(path)? {
            return Ok(());
        }
        Err(Error::refused(
            path,
            "permission denied: deleting files that are missing from the source requires a grant for the whole source",
        ))
    }

    pub(crate) fn below(&self, item: &SyncItem) -> ReadEnd {
        match (self, &item.source) {
            (ReadEnd::Cluster(_, path), SyncItemOrigin::Cluster(entry)) => {
                ReadEnd::Cluster(entry.target, path.join(&item.name))
            }
            (ReadEnd::Cluster(inode, path), SyncItemOrigin::Local(_)) => {
                ReadEnd::Cluster(*inode, path.join(&item.name))
            }
            (ReadEnd::Local(path), _) => ReadEnd::Local(path.join(OsStr::from_bytes(&item.name))),
        }
    }
}

/// A directory that is written.
#[derive(Debug, Clone)]
pub(crate) enum WriteEnd {
    /// The directory does not exist, and a dry run does not create it.
    Nothing,
    Local(PathBuf),
    Cluster(Directory, ClusterPath),
    /// A directory identified by its parent and its path, which may not exist.
    Named(Directory, ClusterPath),
}

impl WriteEnd {
    /// Returns the subdirectory `name`. `self` must come from [`super::copier::Copier::open_destination`].
    pub(crate) fn below(&self, name: &[u8]) -> WriteEnd {
        match self {
            WriteEnd::Local(path) => WriteEnd::Local(path.join(OsStr::from_bytes(name))),
            WriteEnd::Cluster(directory, path) => WriteEnd::Named(directory.clone(), path.join(name)),
            WriteEnd::Nothing | WriteEnd::Named(..) => WriteEnd::Nothing,
        }
    }
}

/// An entry of a directory that is being read.
pub(crate) struct SyncItem {
    pub(crate) name: Bytes,
    pub(crate) state: SyncEntryState,
    pub(crate) source: SyncItemOrigin,
    pub(crate) is_placeholder: bool,
}

impl SyncItem {
    /// Returns the inode of an entry in the cluster.
    pub(crate) fn inode(&self) -> Option<InodeId> {
        match &self.source {
            SyncItemOrigin::Local(_) => None,
            SyncItemOrigin::Cluster(entry) => Some(entry.target),
        }
    }
}

#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation for each file of a sync")]
pub(crate) enum SyncItemOrigin {
    Local(LocalFile),
    Cluster(Entry),
}

pub(crate) async fn source(view: &View, end: &Location) -> Result<(ReadEnd, SyncEntryState)> {
    match end {
        Location::Local(path) => {
            let found = std::fs::metadata(path).about(path.display())?;
            if !found.is_dir() {
                return Err(Error::refused(path.display(), "is not a directory").with_hint(Hint::CopyFile));
            }
            let real = path.canonicalize().about(path.display())?;
            Ok((ReadEnd::Local(path.clone()), SyncEntryState::local(&found, xattrs::of_local(&real).0)))
        }
        Location::Cluster(path) => {
            let found = stat_behind_links(view, path).await?;
            if !found.is_directory() {
                return Err(Error::refused(path, "is not a directory").with_hint(Hint::CopyFile));
            }
            Ok((ReadEnd::Cluster(found.inode, path.clone()), SyncEntryState::of(&found)))
        }
    }
}

/// Fails if a mount makes the source and the destination overlap. Returns the local file system to which the
/// copy is confined, if any.
pub(crate) async fn check_mounts(
    view: &View,
    source: &Location,
    destination: &Location,
    options: &SyncOptions,
) -> Result<Option<u64>> {
    let (local, cluster, direction) = match (source, destination) {
        (Location::Local(local), Location::Cluster(cluster)) => (local, cluster, Direction::IntoCluster),
        (Location::Cluster(cluster), Location::Local(local)) => (local, cluster, Direction::OutOfCluster),
        _ => return Ok(None),
    };
    let removes = options.delete;
    let one_file_system = options.one_file_system;
    let leaves_out = &|path: &Path| options.leaves_out_path(path);
    CopyEnds { local, cluster, direction, removes, one_file_system, leaves_out }.check(view).await?;
    Ok(one_file_system.then(|| local::device(&local::real_path(local))).flatten())
}

/// Validates the destination and creates its ancestors. `from` is the source, unless the source is in another
/// cluster.
pub(crate) async fn destination(
    view: &View,
    end: &Location,
    from: Option<&ReadEnd>,
    options: &SyncOptions,
) -> Result<WriteEnd> {
    let path = match end {
        Location::Local(path) => {
            if let Some(above) = path.parent().filter(|_| !options.dry_run) {
                make_local(above).about(above.display())?;
            }
            return Ok(WriteEnd::Local(path.clone()));
        }
        Location::Cluster(path) => path,
    };
    let client = view.client();
    // Overlap with the source is only a problem for the current view, because writes do not change history.
    if let Some(ReadEnd::Cluster(source, _)) = from
        && view.time().is_unset()
    {
        let (nearest, exists) = nearest_directory(client, path).await?;
        if is_below(client, nearest, *source).await.about(path)? {
            return Err(Error::refused(path, INTO_ITSELF));
        }
        if options.delete && exists && is_below(client, *source, nearest).await.about(path)? {
            return Err(
                Error::refused(path, SOURCE_INSIDE).with_hint(Hint::DoNotDelete { or_skip_mounts: false })
            );
        }
    }
    let above = path.parent();
    if !nearest_directory(client, &above).await?.1 {
        if options.dry_run {
            return Ok(WriteEnd::Nothing);
        }
        client.mkdir_all_with(above.as_bytes(), Some(client.own_attributes(0o755))).await.about(&above)?;
    }
    let path = behind_links(&client.at(Time::ZERO), path).await?;
    let above = path.parent();
    let parent = client.directory(above.as_bytes()).await.about(&above)?;
    Ok(if path.is_root() { WriteEnd::Cluster(parent, path) } else { WriteEnd::Named(parent, path) })
}

fn make_local(directory: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(directory).map_err(|error| match error.kind() {
        std::io::ErrorKind::AlreadyExists => rustix::io::Errno::NOTDIR.into(),
        _ => error,
    })
}

/// Returns the directory at `path` and true, or its nearest existing ancestor and false.
async fn nearest_directory(client: &Client, path: &ClusterPath) -> Result<(InodeId, bool)> {
    // The last component of the path may be a link to a directory that has yet to be created.
    let mut nearest = match behind_links(&client.at(Time::ZERO), path).await {
        Err(error) if !error.is_final() => path.clone(),
        real => real?,
    };
    let mut exists = true;
    loop {
        match client.directory(nearest.as_bytes()).await {
            Err(error) if error.is_not_found() && !nearest.is_root() => {
                (nearest, exists) = (nearest.parent(), false);
            }
            found => return Ok((found.about(&nearest)?.inode(), exists)),
        }
    }
}

/// Reads a directory page by page.
pub(crate) struct PageReader {
    cursor: SyncListingCursor,
    is_past: bool,
    ended: bool,
    run: OperationRun,
}

enum SyncListingCursor {
    /// A local directory. In a deep tree, the paths of its files go through the open directory
    /// ([`ShortPath`]).
    Local(PathBuf, Option<ReadDir>, Option<OwnedFd>),
    Cluster(Box<Listing>, ClusterPath),
}

pub(crate) struct SyncPage {
    pub(crate) items: Vec<SyncItem>,
    /// Whether some entry could not be read. The error has already been reported.
    pub(crate) broken: bool,
    pub(crate) not_kept: Vec<(String, NotKept)>,
}

impl PageReader {
    pub(crate) fn new(view: &View, from: &ReadEnd, run: &OperationRun) -> PageReader {
        let cursor = match from {
            ReadEnd::Local(path) => SyncListingCursor::Local(path.clone(), None, None),
            ReadEnd::Cluster(inode, path) => SyncListingCursor::Cluster(
                Box::new(view.list_inode(*inode, walk::with_attributes())),
                path.clone(),
            ),
        };
        PageReader { cursor, is_past: !view.time().is_unset(), ended: false, run: run.clone() }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<SyncPage>> {
        if self.ended {
            return Ok(None);
        }
        match &mut self.cursor {
            SyncListingCursor::Cluster(listing, path) => {
                let mut items = Vec::new();
                let mut broken = false;
                let page = self.run.next_page(listing, &*path, &mut broken).await?;
                if page.is_none() && !broken {
                    return Ok(None);
                }
                let mut not_kept = Vec::new();
                for entry in page.into_iter().flatten() {
                    let Some(found) = &entry.metadata else {
                        // The listed entry has no metadata. In the current view, it was simply removed after
                        // the listing. In a historical view, it did exist but was later moved and purged, so
                        // it must not be removed from the destination.
                        if self.is_past {
                            let reason = "that version is not kept any more";
                            self.run.tolerate(Error::refused(path.join(&entry.name), reason))?;
                            broken = true;
                        }
                        continue;
                    };
                    if found.is_later {
                        let lacks = NotKept { former_attributes: 1, ..NotKept::default() };
                        not_kept.push((path.join(&entry.name).to_string(), lacks));
                    }
                    // Skip names that are not valid for a local file.
                    if eggs_proto::names::validate(&entry.name).is_ok() {
                        let state = SyncEntryState::of(found);
                        let is_placeholder = listing.is_placeholder(entry.target);
                        items.push(SyncItem {
                            name: entry.name.clone(),
                            state,
                            source: SyncItemOrigin::Cluster(entry),
                            is_placeholder,
                        });
                    }
                }
                Ok(Some(SyncPage { items, broken, not_kept }))
            }
            SyncListingCursor::Local(path, rest, open) => {
                let directory = path.clone();
                let taken = rest.take();
                let read = blocking(move || {
                    let short = ShortPath::to(&directory)?;
                    read_some(short.path(), taken).map(|page| (page, short.into_directory()))
                })
                .await?;
                let (page, opened) = read.about(path.display())?;
                // Keep the directory opened for the first page, because the paths of all pages go through it.
                *open = open.take().or(opened);
                let broken = !page.unreadable.is_empty();
                page.unreadable.into_iter().try_for_each(|error| self.run.tolerate(error))?;
                (self.ended, *rest) = (page.rest.is_none(), page.rest);
                let items = page.found.into_iter().map(|file| SyncItem {
                    name: file.name.clone(),
                    state: SyncEntryState::local(&file.metadata, file.xattrs.clone()),
                    source: SyncItemOrigin::Local(file),
                    is_placeholder: false,
                });
                Ok(Some(SyncPage { items: items.collect(), broken, not_kept: page.not_kept }))
            }
        }
    }
}
