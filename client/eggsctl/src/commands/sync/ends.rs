//! The source and the destination of `sync`, local or in the cluster, read and written in the same way.

use std::ffi::OsStr;
use std::fs::ReadDir;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use eggs_client::{Client, Directory, Entry, ListOptions, Listing, View};
use eggs_proto::{InodeId, Time};

use super::Sync;
use super::state::State;
use crate::commands::cp::is_below;
use crate::commands::put::{LocalFile, read_some};
use crate::context::{attributes, failure};
use crate::failure::{Failure, Outcome};
use crate::local::{Near, NotKept};
use crate::paths::{ClusterPath, IN_CLUSTER, behind_links};
use crate::{tree, xattrs};
use eggs_trees::glob;

/// A path that was typed.
#[derive(Debug)]
pub enum End {
    Local(PathBuf),
    Cluster(ClusterPath),
}

impl End {
    pub fn typed(typed: &OsStr) -> Outcome<End> {
        match typed.as_bytes().starts_with(IN_CLUSTER.as_bytes()) {
            false if typed.is_empty() => Err(Failure::Usage("a path is empty".to_owned())),
            false => Ok(End::Local(PathBuf::from(typed))),
            true => ClusterPath::typed(typed)
                .map(End::Cluster)
                .map_err(|error| Failure::Usage(format!("'{}': {error}", typed.display()))),
        }
    }

    /// The source that a pattern stands for. Several are refused, because the destination becomes like one directory.
    pub async fn expand(self, view: &View) -> Outcome<End> {
        let path = match self {
            End::Local(_) => return Ok(self),
            End::Cluster(path) => path,
        };
        let found = glob::expand(view, std::slice::from_ref(&path)).await?;
        if let [first, second, ..] = &found[..] {
            let count = found.len();
            let why = format!("{count} paths match, such as {first} and {second}; name one directory");
            return Err(Failure::refused(path, why));
        }
        Ok(End::Cluster(found.into_iter().next().unwrap_or(path)))
    }

    /// The directory that becomes like `source`. If this end was typed with a `/` at its end, that is in it, under the name of the source.
    pub fn for_source(self, source: &End) -> Outcome<End> {
        Ok(match self {
            End::Local(path) if path.as_os_str().as_bytes().ends_with(b"/") => {
                End::Local(path.join(OsStr::from_bytes(&source.name()?)))
            }
            // A link that was named is followed.
            End::Local(path) => End::Local(path.canonicalize().unwrap_or(path)),
            End::Cluster(path) if path.means_directory() && !path.is_root() => {
                End::Cluster(path.join(&source.name()?))
            }
            End::Cluster(_) => self,
        })
    }

    fn name(&self) -> Outcome<Bytes> {
        let name = match self {
            End::Local(path) => match path.file_name() {
                Some(name) => Some(name.to_owned()),
                None => path.canonicalize().ok().and_then(|path| path.file_name().map(OsStr::to_owned)),
            }
            .map(|name| Bytes::copy_from_slice(name.as_bytes())),
            End::Cluster(path) => path.name().map(Bytes::copy_from_slice),
        };
        name.ok_or_else(|| {
            Failure::Usage("SRC has no name; name DST exactly, without a '/' at its end".to_owned())
        })
    }
}

/// A directory that is read.
#[derive(Debug, Clone)]
pub enum From {
    Local(PathBuf),
    Cluster(InodeId, ClusterPath),
}

impl From {
    pub fn below(&self, item: &Item) -> From {
        match (self, &item.source) {
            (From::Cluster(_, path), Source::Cluster(entry)) => {
                From::Cluster(entry.target, path.join(&item.name))
            }
            (From::Cluster(inode, path), Source::Local(_)) => From::Cluster(*inode, path.join(&item.name)),
            (From::Local(path), _) => From::Local(path.join(OsStr::from_bytes(&item.name))),
        }
    }
}

/// A directory that is written.
#[derive(Debug, Clone)]
pub enum To {
    /// It does not exist, and a dry run does not make it.
    Nothing,
    Local(PathBuf),
    Cluster(Directory, ClusterPath),
    /// The directory with this name in another one, whether it exists or not.
    Named(Directory, ClusterPath),
}

impl To {
    /// The same directory, to be read. `None` if it does not exist.
    pub fn as_read(&self) -> Option<From> {
        match self {
            To::Nothing | To::Named(..) => None,
            To::Local(path) => Some(From::Local(path.clone())),
            To::Cluster(directory, path) => Some(From::Cluster(directory.inode(), path.clone())),
        }
    }

    /// `self` must come from [`super::copier::Copier::arrive`].
    pub fn below(&self, name: &[u8]) -> To {
        match self {
            To::Local(path) => To::Local(path.join(OsStr::from_bytes(name))),
            To::Cluster(directory, path) => To::Named(directory.clone(), path.join(name)),
            To::Nothing | To::Named(..) => To::Nothing,
        }
    }
}

/// Something in a directory that is read.
pub struct Item {
    pub name: Bytes,
    pub state: State,
    pub source: Source,
}

pub enum Source {
    Local(LocalFile),
    Cluster(Entry),
}

pub async fn source(view: &View, end: &End) -> Outcome<(From, State)> {
    match end {
        End::Local(path) => {
            let on_local = |error: std::io::Error| Failure::io(path.display(), &error);
            let found = std::fs::metadata(path).map_err(on_local)?;
            if !found.is_dir() {
                return Err(Failure::refused(
                    path.display(),
                    "is not a directory; `eggsctl put` copies files",
                ));
            }
            let real = path.canonicalize().map_err(on_local)?;
            Ok((From::Local(path.clone()), State::local(&found, xattrs::of_local(&real).0)))
        }
        End::Cluster(path) => {
            let real = behind_links(view, path).await?;
            let found = view.stat(real.as_bytes()).await.map_err(|error| failure(path, error))?;
            if !found.is_directory() {
                return Err(Failure::refused(path, "is not a directory; `eggsctl get` and `cp` copy files"));
            }
            Ok((From::Cluster(found.inode, path.clone()), State::of(&found)))
        }
    }
}

/// Checks the destination, and makes the directories above it.
pub async fn destination(view: &View, end: &End, from: &From, sync: &Sync) -> Outcome<To> {
    let path = match end {
        End::Local(path) => {
            if let Some(above) = path.parent().filter(|_| !sync.dry_run) {
                make_local(above).map_err(|error| Failure::io(above.display(), &error))?;
            }
            return Ok(To::Local(path.clone()));
        }
        End::Cluster(path) => path,
    };
    let client = view.client();
    // Writing now does not change the past.
    if let From::Cluster(source, _) = from
        && view.time().is_unset()
    {
        let (nearest, exists) = nearest_directory(client, path).await?;
        let is_below =
            async |one, other| is_below(client, one, other).await.map_err(|error| failure(path, error));
        if is_below(nearest, *source).await? {
            return Err(Failure::refused(path, "cannot copy a directory into itself"));
        }
        if sync.delete && exists && is_below(*source, nearest).await? {
            return Err(Failure::refused(path, "SRC is in DST, and --delete would remove it"));
        }
    }
    let above = path.parent();
    if !nearest_directory(client, &above).await?.1 {
        if sync.dry_run {
            return Ok(To::Nothing);
        }
        let made = client.mkdir_all_with(above.as_bytes(), Some(attributes(0o755, None))).await;
        made.map_err(|error| failure(&above, error))?;
    }
    let path = behind_links(&client.at(Time::ZERO), path).await?;
    let above = path.parent();
    let parent = client.directory(above.as_bytes()).await.map_err(|error| failure(&above, error))?;
    Ok(if path.is_root() { To::Cluster(parent, path) } else { To::Named(parent, path) })
}

fn make_local(directory: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(directory).map_err(|error| match error.kind() {
        std::io::ErrorKind::AlreadyExists => rustix::io::Errno::NOTDIR.into(),
        _ => error,
    })
}

/// The directory at a path and true, or else the one in which its missing part would be made and false.
async fn nearest_directory(client: &Client, path: &ClusterPath) -> Outcome<(InodeId, bool)> {
    // A link at the end may lead to a directory that is still to be made.
    let mut nearest = match behind_links(&client.at(Time::ZERO), path).await {
        Err(failure) if !failure.is_final() => path.clone(),
        real => real?,
    };
    let mut exists = true;
    loop {
        match client.directory(nearest.as_bytes()).await {
            Err(error) if error.is_not_found() && !nearest.is_root() => {
                (nearest, exists) = (nearest.parent(), false);
            }
            found => return Ok((found.map_err(|error| failure(&nearest, error))?.inode(), exists)),
        }
    }
}

/// A directory that is read, page by page.
pub struct Reader {
    at: At,
    is_past: bool,
    ended: bool,
    command: &'static str,
}

enum At {
    Local(PathBuf, Option<ReadDir>),
    Cluster(Box<Listing>, ClusterPath),
}

pub struct Page {
    pub items: Vec<Item>,
    /// Something could not be read, and that was printed.
    pub broken: bool,
    pub not_kept: NotKept,
}

impl Reader {
    pub fn new(view: &View, from: &From, command: &'static str) -> Reader {
        let at = match from {
            From::Local(path) => At::Local(path.clone(), None),
            From::Cluster(inode, path) => {
                let options = ListOptions { attributes: true, ..ListOptions::default() };
                At::Cluster(Box::new(view.list_inode(*inode, options)), path.clone())
            }
        };
        Reader { at, is_past: !view.time().is_unset(), ended: false, command }
    }

    pub async fn next(&mut self) -> Outcome<Option<Page>> {
        if self.ended {
            return Ok(None);
        }
        match &mut self.at {
            At::Cluster(listing, path) => {
                let (mut items, mut broken) = (Vec::new(), false);
                let page = tree::next_page(listing, &*path, self.command, &mut broken).await?;
                if page.is_none() && !broken {
                    return Ok(None);
                }
                for entry in page.into_iter().flatten() {
                    let Some(found) = &entry.metadata else {
                        // Now it was removed since it was listed. In the past it was there, and was purged after it
                        // had been moved: --delete must not take it for missing.
                        if self.is_past {
                            let reason = "what was there then is not kept any more";
                            Failure::refused(path.join(&entry.name), reason).print(self.command);
                            broken = true;
                        }
                        continue;
                    };
                    // Its name may not be valid for a local file.
                    if eggs_proto::names::validate(&entry.name).is_ok() {
                        let state = State::of(found);
                        items.push(Item { name: entry.name.clone(), state, source: Source::Cluster(entry) });
                    }
                }
                Ok(Some(Page { items, broken, not_kept: NotKept::default() }))
            }
            At::Local(path, rest) => {
                let (directory, taken) = (path.clone(), rest.take());
                let read = tokio::task::spawn_blocking(move || read_local(&directory, taken)).await;
                let read = read.map_err(|error| Failure::refused(path.display(), error))?;
                let (items, refused, not_kept, left) =
                    read.map_err(|error| Failure::io(path.display(), &error))?;
                refused.iter().for_each(|failure| failure.print(self.command));
                self.ended = left.is_none();
                *rest = left;
                Ok(Some(Page { items, broken: !refused.is_empty(), not_kept }))
            }
        }
    }
}

type Read = (Vec<Item>, Vec<Failure>, NotKept, Option<ReadDir>);

fn read_local(directory: &Path, rest: Option<ReadDir>) -> std::io::Result<Read> {
    let near = Near::to(directory)?;
    let contents = read_some(near.path(), rest)?;
    let refused =
        contents.unreadable.iter().map(|(path, error)| Failure::io(path.display(), error)).collect();
    let items = contents.found.into_iter().map(|file| Item {
        name: file.name.clone(),
        state: State::local(&file.metadata, file.xattrs.clone()),
        source: Source::Local(file),
    });
    Ok((items.collect(), refused, contents.not_kept, contents.rest))
}
