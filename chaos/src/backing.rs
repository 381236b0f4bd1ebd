//! The backing directory: assigns ids to its files, and manages their descriptors.
//!
//! Every file is opened relative to its directory's descriptor, by a single name and without following
//! symlinks. So no link can lead out of the backing, however programs change it meanwhile. System calls that
//! accept no such descriptor use its link in `/proc`, which leads to exactly that file.

use std::collections::{HashMap, VecDeque};
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use eggs_chaos_core::{Attributes, ClientId, Entry, FileId, Listing};
use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Uid};
use rustix::io::{Errno, Result};
use rustix::process::{Resource, geteuid, getrlimit};

use crate::error::errno_of;
use crate::request::{NewNodeKind, RequestedAttributes, writes};

/// Maximum number of descriptors that are kept open only to avoid a path walk.
const CACHED_MAX: usize = 128;
/// How long a file stays reachable after it was unlinked, because the kernel may have looked it up just
/// before.
const UNNAMED_FOR: Duration = Duration::from_secs(5);
/// Maximum disk space that removed files may keep in use. Beyond this limit the oldest files are released
/// early.
const UNNAMED_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of parent directories to follow, because external changes can make the recorded parents
/// form a loop.
const DEPTH_MAX: usize = 10_000;

/// Human-readable explanation of why every operation fails with `ENOTCONN`.
pub(crate) const DEAD: &str = "the process that mounted the backing directory has died; run `eggsctl chaos umount` on all its mounts first";

const SET_GID: u32 = 0o2000;
const SET_ID: u32 = 0o6000;

#[derive(Debug)]
struct BackingNode {
    /// Device and inode number.
    identity: (u64, u64),
    kind: u32,
    /// The directory and name under which the file was last seen.
    place: (FileId, OsString),
    /// The file's descriptor, opened with `O_PATH`.
    descriptor: Option<Arc<File>>,
    /// The time at which the file was unlinked. From then on it is reachable only through its descriptor.
    unnamed: Option<Duration>,
    opens: usize,
    /// This file's share of [`Backing::unnamed_bytes`].
    kept_bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Backing {
    nodes: HashMap<FileId, BackingNode>,
    by_identity: HashMap<(u64, u64), FileId>,
    /// Files whose descriptors may be closed, oldest first.
    cached: VecDeque<FileId>,
    unnamed: VecDeque<(Duration, FileId)>,
    /// Maximum number of unlinked files in `unnamed`. Each keeps a descriptor open, so this is a quarter of
    /// the descriptor limit.
    unnamed_max: usize,
    /// The disk space of unlinked files that stays allocated only because `unnamed` keeps their descriptors
    /// open.
    unnamed_bytes: u64,
    made: HashMap<u16, u32>,
}

/// Opens the root of the backing directory.
pub(crate) fn open_root(path: &Path) -> Result<File> {
    fs::open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).map(File::from)
}

impl Backing {
    pub fn new(root: File) -> Result<Backing> {
        let metadata = root.metadata().map_err(errno_of)?;
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let unnamed_max = descriptors.min(1 << 20) as usize / 4;
        let mut backing = Backing { unnamed_max, ..Backing::default() };
        backing.add(FileId::ROOT, &metadata, FileId::ROOT, OsStr::new(""));
        let node = backing.node(FileId::ROOT)?;
        (node.descriptor, node.opens) = (Some(Arc::new(root)), 1);
        Ok(backing)
    }

    fn node(&mut self, file: FileId) -> Result<&mut BackingNode> {
        self.nodes.get_mut(&file).ok_or(Errno::STALE)
    }

    fn add(&mut self, file: FileId, metadata: &Metadata, directory: FileId, name: &OsStr) {
        let identity = identity(metadata);
        let kind = attributes(metadata).kind();
        let place = (directory, name.to_owned());
        self.nodes.insert(
            file,
            BackingNode { identity, kind, place, descriptor: None, unnamed: None, opens: 0, kept_bytes: 0 },
        );
        // If another file is registered with this inode number, that file was removed externally and its
        // number has been reused, so forget that file.
        if let Some(former) = self.by_identity.insert(identity, file) {
            self.unnamed_bytes -= self.nodes.remove(&former).map_or(0, |node| node.kept_bytes);
        }
    }

    /// Returns the file and its ancestor directories, excluding the root.
    fn upwards(&self, file: FileId) -> impl Iterator<Item = (FileId, &BackingNode)> {
        let with_node = |file| Some((file, self.nodes.get(&file).filter(|_| file != FileId::ROOT)?));
        std::iter::successors(with_node(file), move |(_, node)| with_node(node.place.0)).take(DEPTH_MAX)
    }

    /// Returns the path at which the file was last seen, relative to the root.
    pub fn path(&self, file: FileId) -> PathBuf {
        let names: Vec<&OsString> = self.upwards(file).map(|(_, node)| &node.place.1).collect();
        names.into_iter().rev().collect()
    }

    pub fn parent(&self, file: FileId) -> FileId {
        self.nodes.get(&file).map_or(file, |node| node.place.0)
    }

    pub fn descriptor(&mut self, file: FileId) -> Result<Arc<File>> {
        let closed = self.upwards(file).take_while(|(_, node)| node.descriptor.is_none());
        let closed: Vec<FileId> = closed.map(|(file, _)| file).collect();
        let start = closed.last().map_or(file, |&highest| self.parent(highest));
        let mut descriptor = self.node(start)?.descriptor.clone().ok_or(Errno::STALE)?;
        for &below in closed.iter().rev() {
            let node = self.node(below)?;
            descriptor = match open_name(&descriptor, &node.place.1) {
                Ok((opened, metadata)) if identity(&metadata) == node.identity => Arc::new(opened),
                Ok(_) | Err(Errno::NOENT) => return Err(Errno::STALE),
                Err(errno) => return Err(errno),
            };
        }
        if !closed.is_empty() {
            self.node(file)?.descriptor = Some(Arc::clone(&descriptor));
            self.cached.push_back(file);
        }
        Ok(descriptor)
    }

    /// Calls `call` with a path that leads to exactly this file.
    pub fn by_path<T>(&mut self, file: FileId, call: impl FnOnce(&str) -> Result<T>) -> Result<T> {
        let descriptor = self.descriptor(file)?;
        call(&link_in_proc(&descriptor))
    }

    pub fn stat(&mut self, file: FileId) -> Result<Attributes> {
        Ok(attributes(&self.descriptor(file)?.metadata().map_err(errno_of)?))
    }

    /// Returns whether the backing directory is in a mount whose process has died. Uses `statfs`, which the
    /// kernel never caches.
    pub fn is_dead(&mut self) -> bool {
        matches!(self.descriptor(FileId::ROOT).and_then(fs::fstatvfs), Err(Errno::NOTCONN))
    }

    /// Looks up a name in a directory.
    pub fn find(&mut self, directory: FileId, name: &OsStr) -> Result<Option<(Entry, Attributes)>> {
        let metadata = match open_name(&*self.descriptor(directory)?, name) {
            Err(Errno::NOENT) => return Ok(None),
            opened => opened?.1,
        };
        let found = attributes(&metadata);
        let known = self.by_identity.get(&identity(&metadata)).copied();
        let file = match known.and_then(|file| Some((file, self.nodes.get_mut(&file)?))) {
            Some((file, node)) if node.kind == found.kind() => {
                node.place = (directory, name.to_owned());
                self.cached.extend(node.unnamed.take().map(|_| file));
                file
            }
            _ => {
                let mut file = FileId::found(directory, name.as_bytes());
                while self.nodes.contains_key(&file) {
                    file = FileId::found(file, name.as_bytes());
                }
                self.add(file, &metadata, directory, name);
                file
            }
        };
        Ok(Some((Entry { file, kind: found.kind() }, found)))
    }

    /// Lists a directory that is open for reading.
    pub fn list(&mut self, directory: FileId, opened: &File) -> Result<Listing> {
        let mut listing = Listing::new();
        for entry in fs::Dir::read_from(opened)? {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name != "." && name != ".." {
                // A directory may be readable but not searchable, in which case lookups fail.
                let unseen = || Entry {
                    file: FileId::found(directory, name.as_bytes()),
                    kind: entry.file_type().as_raw_mode(),
                };
                let found =
                    self.find(directory, name).map_or_else(|_| Some(unseen()), |found| Some(found?.0));
                listing.extend(found.map(|found| (name.to_owned(), found)));
            }
        }
        Ok(listing)
    }

    /// Creates an entry under a name that does not exist yet. For a regular file, also returns the open file.
    pub fn make(
        &mut self,
        client: ClientId,
        (directory, name): (FileId, &OsStr),
        new: &NewNodeKind,
        mode: u32,
        owner: (u32, u32),
    ) -> Result<Option<File>> {
        // Create the file without its set-id bits. They are added only after the calling program's user has
        // been made the owner.
        let permissions = Mode::from_raw_mode(mode & !SET_ID);
        let above = self.descriptor(directory)?;
        let mut opened = None;
        match new {
            NewNodeKind::File(flags) => {
                let flags = open_flags(*flags) | OFlags::CREATE | OFlags::EXCL;
                opened = Some(fs::openat(&above, name, flags, permissions)?.into());
            }
            NewNodeKind::Directory => fs::mkdirat(&above, name, permissions)?,
            NewNodeKind::Symlink(target) => fs::symlinkat(target, &above, name)?,
            NewNodeKind::Node { device } => {
                fs::mknodat(&above, name, FileType::from_raw_mode(mode), permissions, (*device).into())?;
            }
        }
        let (_, metadata) = open_name(&above, name)?;
        let count = self.made.entry(client.0).or_default();
        *count = count.wrapping_add(1);
        let file = FileId::made(client, *count);
        self.add(file, &metadata, directory, name);
        // The file was created with this process's owner and umask, but should have the calling program's
        // owner and mode.
        let mut wanted = RequestedAttributes::default();
        if geteuid().is_root() && (metadata.uid(), metadata.gid()) != owner {
            let inherits_group = self.stat(directory)?.mode & SET_GID != 0;
            (wanted.uid, wanted.gid) = (Some(owner.0), (!inherits_group).then_some(owner.1));
        }
        // `set` does not change the mode if the chown fails.
        let set_id = if wanted.uid.is_some() || metadata.uid() == owner.0 { mode & SET_ID } else { 0 };
        let mode = metadata.mode() & 0o7000 | set_id | mode & 0o777;
        if !metadata.is_symlink() && (wanted.uid.is_some() || metadata.mode() & 0o7777 != mode) {
            wanted.mode = Some(mode);
        }
        // Ignore errors: the entry exists, so the call has succeeded (CH-1), even if the backing file system
        // does not support modes or owners.
        let _ = self.set(file, &wanted);
        Ok(opened)
    }

    /// Opens a file or directory. A file that is opened for writing is also opened for reading if permitted,
    /// so that its previous contents can be saved.
    pub fn open(&mut self, file: FileId, flags: OFlags) -> Result<File> {
        let kind = FileType::from_raw_mode(self.node(file)?.kind);
        if !matches!(kind, FileType::RegularFile | FileType::Directory) {
            return Err(Errno::INVAL);
        }
        let open = |path: &str, flags| fs::open(path, flags, Mode::empty()).map(File::from);
        self.by_path(file, |path| match open(path, open_flags(flags)) {
            Err(Errno::ACCESS) if flags.contains(OFlags::WRONLY) => {
                open(path, (open_flags(flags) - OFlags::RDWR) | OFlags::WRONLY)
            }
            opened => opened,
        })
    }

    /// Sets all requested attributes except the size.
    pub fn set(&mut self, file: FileId, wanted: &RequestedAttributes) -> Result<()> {
        self.by_path(file, |path| {
            if wanted.uid.is_some() || wanted.gid.is_some() {
                fs::chown(
                    path,
                    wanted.uid.map(Uid::from_raw_unchecked),
                    wanted.gid.map(Gid::from_raw_unchecked),
                )?;
            }
            wanted.mode.map_or(Ok(()), |mode| fs::chmod(path, Mode::from_raw_mode(mode)))?;
            wanted
                .times
                .as_ref()
                .map_or(Ok(()), |times| fs::utimensat(fs::CWD, path, times, AtFlags::empty()))
        })
    }

    /// Records that a program has opened the file, which stays reachable until [`Backing::closed`].
    pub fn opened(&mut self, file: FileId) -> Result<()> {
        self.descriptor(file)?;
        self.node(file).map(|node| node.opens += 1)
    }

    pub fn closed(&mut self, file: FileId) {
        if let Ok(node) = self.node(file) {
            node.opens = node.opens.saturating_sub(1);
            let unnamed = node.unnamed.filter(|_| node.opens == 0);
            unnamed.into_iter().for_each(|since| self.unname(file, since));
            self.cached.push_back(file);
        }
    }

    /// Records that the file has been unlinked. The caller must have requested the file's descriptor before
    /// unlinking it.
    pub fn unname(&mut self, file: FileId, now: Duration) {
        let Some(node) = self.nodes.get_mut(&file) else { return };
        let metadata = node.descriptor.as_ref().and_then(|descriptor| descriptor.metadata().ok());
        let kept = metadata.filter(|metadata| node.opens == 0 && metadata.nlink() == 0);
        self.unnamed_bytes -= node.kept_bytes;
        (node.unnamed, node.kept_bytes) = (Some(now), kept.map_or(0, |metadata| metadata.blocks() * 512));
        self.unnamed_bytes += node.kept_bytes;
        self.unnamed.push_back((now, file));
    }

    /// Closes the descriptors that are no longer needed, and returns the files that were dropped. `oldest` is
    /// the earliest time whose state clients may still see.
    pub fn trim(&mut self, now: Duration, oldest: Option<Duration>) -> Vec<FileId> {
        for file in self.cached.drain(..self.cached.len().saturating_sub(CACHED_MAX)) {
            if let Some(node) =
                self.nodes.get_mut(&file).filter(|node| node.opens == 0 && node.unnamed.is_none())
            {
                node.descriptor = None;
            }
        }
        let mut gone = Vec::new();
        let is_over =
            |since: Duration| since + UNNAMED_FOR < now && oldest.is_none_or(|oldest| since < oldest);
        while let Some(&(since, file)) = self.unnamed.front()
            && (is_over(since)
                || self.unnamed.len() > self.unnamed_max
                || self.unnamed_bytes > UNNAMED_BYTES_MAX)
        {
            self.unnamed.pop_front();
            let Some(node) = self.nodes.get_mut(&file) else { continue };
            self.unnamed_bytes -= std::mem::take(&mut node.kept_bytes);
            if node.opens > 0 || node.unnamed != Some(since) {
                continue;
            }
            // A file that still has another name keeps its id.
            let metadata = node.descriptor.take().and_then(|descriptor| descriptor.metadata().ok());
            node.unnamed = None;
            if metadata.is_none_or(|metadata| metadata.is_dir() || metadata.nlink() == 0) {
                self.by_identity.remove(&node.identity);
                self.nodes.remove(&file);
                gone.push(file);
            }
        }
        gone
    }
}

fn open_name(directory: &File, name: &OsStr) -> Result<(File, Metadata)> {
    if name == ".." || name.as_bytes().contains(&b'/') {
        return Err(Errno::INVAL);
    }
    let opened = File::from(fs::openat(
        directory,
        name,
        OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    )?);
    let metadata = opened.metadata().map_err(errno_of)?;
    Ok((opened, metadata))
}

/// Returns the flags with which to open a backing file. The append and truncate flags are dropped, because
/// this process implements appends and truncation itself.
fn open_flags(asked: OFlags) -> OFlags {
    let access = if writes(asked) { OFlags::RDWR } else { OFlags::RDONLY };
    access | asked & OFlags::SYNC | OFlags::CLOEXEC
}

fn link_in_proc(descriptor: &File) -> String {
    format!("/proc/self/fd/{}", descriptor.as_raw_fd())
}

fn identity(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

fn attributes(metadata: &Metadata) -> Attributes {
    let since_1970 = Duration::new(metadata.ctime().max(0).unsigned_abs(), metadata.ctime_nsec() as u32);
    Attributes {
        mode: metadata.mode(),
        links: u32::try_from(metadata.nlink()).unwrap_or(u32::MAX),
        uid: metadata.uid(),
        gid: metadata.gid(),
        device: metadata.rdev() as u32,
        size: metadata.size(),
        blocks: metadata.blocks(),
        accessed: metadata.accessed().unwrap_or(SystemTime::UNIX_EPOCH),
        modified: metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH),
        changed: SystemTime::UNIX_EPOCH.checked_add(since_1970).unwrap_or(SystemTime::UNIX_EPOCH),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn find(backing: &mut Backing, directory: FileId, name: &str) -> Result<FileId> {
        Ok(backing.find(directory, OsStr::new(name))?.ok_or(Errno::NOENT)?.0.file)
    }

    #[test]
    fn symlinks_cannot_escape_the_backing() {
        let folder = tempfile::tempdir().unwrap();
        let [inside, outside] = ["inside", "outside"].map(|name| folder.path().join(name));
        std::fs::create_dir_all(inside.join("d")).unwrap();
        std::fs::create_dir(&outside).unwrap();
        std::fs::write(outside.join("f"), "kept").unwrap();
        symlink(outside.join("f"), inside.join("link")).unwrap();
        let before = attributes(&outside.join("f").metadata().unwrap());
        let mut backing = Backing::new(open_root(&inside).unwrap()).unwrap();

        assert_eq!(find(&mut backing, FileId::ROOT, ".."), Err(Errno::INVAL));
        let link = find(&mut backing, FileId::ROOT, "link").unwrap();
        assert!(backing.open(link, OFlags::RDWR).is_err());
        let _ =
            backing.set(link, &RequestedAttributes { mode: Some(0o777), ..RequestedAttributes::default() });
        let create = NewNodeKind::File(OFlags::RDWR);
        let made = backing.make(ClientId(0), (FileId::ROOT, OsStr::new("link")), &create, 0o644, (0, 0));
        assert_eq!(made.err(), Some(Errno::EXIST));

        // Replace a known directory with a symlink.
        let directory = find(&mut backing, FileId::ROOT, "d").unwrap();
        std::fs::rename(inside.join("d"), inside.join("moved")).unwrap();
        symlink(&outside, inside.join("d")).unwrap();
        assert_eq!(find(&mut backing, directory, "f"), Err(Errno::STALE));
        assert_eq!(attributes(&outside.join("f").metadata().unwrap()), before);
    }

    #[test]
    fn few_descriptors_serve_many_files() {
        let folder = tempfile::tempdir().unwrap();
        let mut backing = Backing::new(open_root(folder.path()).unwrap()).unwrap();
        let mut files = Vec::new();
        for size in 0..3 * CACHED_MAX {
            std::fs::write(folder.path().join(size.to_string()), vec![0; size]).unwrap();
            files.push(find(&mut backing, FileId::ROOT, &size.to_string()).unwrap());
        }
        for (size, &file) in files.iter().enumerate().chain(files.iter().enumerate()) {
            assert_eq!(backing.stat(file).unwrap().size, size as u64);
            backing.trim(Duration::ZERO, None);
        }
        assert_eq!(backing.nodes.values().filter(|node| node.descriptor.is_some()).count(), CACHED_MAX + 1);
    }

    #[test]
    fn new_file_keeps_setuid_only_if_owned_by_its_creator() {
        let folder = tempfile::tempdir().unwrap();
        let mut backing = Backing::new(open_root(folder.path()).unwrap()).unwrap();
        // Only root can change a file's owner.
        for uid in [geteuid().as_raw(), 54_321] {
            let name = uid.to_string();
            let owner = (uid, rustix::process::getegid().as_raw());
            let place = (FileId::ROOT, OsStr::new(&name));
            backing.make(ClientId(0), place, &NewNodeKind::File(OFlags::RDWR), 0o4755, owner).unwrap();
            let made = folder.path().join(name).metadata().unwrap();
            assert_eq!(made.mode() & 0o7777, if made.uid() == uid { 0o4755 } else { 0o755 });
        }
    }

    #[test]
    fn removed_files_keep_a_bounded_space() {
        let folder = tempfile::tempdir().unwrap();
        let mut backing = Backing::new(open_root(folder.path()).unwrap()).unwrap();
        // Pretend that other removed files have nearly used up the limit.
        backing.unnamed_bytes = UNNAMED_BYTES_MAX - (96 << 10);
        let files = ["old", "new"].map(|name| {
            let bytes = (0..8192).flat_map(|_| crate::random_seed().to_le_bytes());
            std::fs::write(folder.path().join(name), bytes.collect::<Vec<u8>>()).unwrap();
            let file = find(&mut backing, FileId::ROOT, name).unwrap();
            backing.descriptor(file).unwrap();
            std::fs::remove_file(folder.path().join(name)).unwrap();
            backing.unname(file, Duration::ZERO);
            file
        });
        // A client with a stale name reads the removed file, which must still be counted only once.
        backing.opened(files[1]).unwrap();
        backing.closed(files[1]);
        assert_eq!(backing.trim(Duration::ZERO, None), files[..1]);
    }
}
