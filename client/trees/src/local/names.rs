//! Decides which names of a source directory may be written to a local directory, whose file system may treat
//! several spellings as one name ([`spelling`]).
//!
//! - A name that the directory lists with the same spelling owns that entry.
//! - A name that is not listed, but that the file system finds, is a different spelling of a listed entry. It
//!   is held back until the whole source directory has been read. If the source also has the listed spelling,
//!   the two names collide. Otherwise the source's entry was renamed, and the copy is renamed too.
//! - If several new names are one name to the file system, the first is copied and the others collide.
//!
//! A name that collides is reported and left out.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::partial::is_partial;
use super::spelling::{self, is_taken, lookalike_key};
use super::{ShortPath, make_directory};
use crate::path::escape;
use crate::run::OperationRun;
use crate::{About, Error, Result};

/// An entry of the source directory. Its name must be valid for a local file.
pub(crate) trait SourceEntry {
    fn name(&self) -> &Bytes;
    fn is_directory(&self) -> bool;
}

/// The changes that a copy may make to its destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteMode {
    Replace,
    /// Existing entries keep their spelling.
    NoClobber,
    DryRun,
}

/// The names of one local directory, while one source directory is copied into it.
pub(crate) struct LocalNames<T> {
    run: OperationRun,
    directory: PathBuf,
    mode: WriteMode,
    hasher: RandomState,
    /// Hashes of the names that the directory had at the start, or `None` if it could not be listed.
    listed: Option<HashSet<u64>>,
    /// Hashes of the source's names so far.
    source: HashSet<u64>,
    /// The admitted names that the directory does not have yet, by [`lookalike_key`].
    unwritten: HashMap<String, Vec<NewName>>,
    /// Number of new names that have been written.
    written: usize,
    /// The entries whose names are different spellings of listed names.
    held: Vec<T>,
    /// Like `held`, but for names that are not copied.
    held_skipped: Vec<Bytes>,
    has_refused: bool,
}

struct NewName {
    name: Bytes,
    is_directory: bool,
}

/// An entry of the local directory, with the spelling that it was listed with.
#[derive(Clone)]
pub(crate) struct StoredEntry {
    pub(crate) name: Bytes,
    pub(crate) is_directory: bool,
}

/// The decisions that had to wait for the end of the source directory.
pub(crate) struct SettledNames<T> {
    /// The entries that can now be copied, each with the former spelling of its copy, if that was different.
    pub(crate) released: Vec<(T, Option<Bytes>)>,
    /// The local entries that skipped names refer to.
    pub(crate) skipped: Vec<StoredEntry>,
    /// Whether any name of the directory was refused. The refusals have been reported.
    pub(crate) has_refused: bool,
}

impl<T: SourceEntry> LocalNames<T> {
    /// Lists `directory`, which need not exist in a dry run.
    pub(crate) fn new(run: &OperationRun, directory: &Path, mode: WriteMode) -> LocalNames<T> {
        let hasher = RandomState::new();
        let mut listed = HashSet::new();
        let listing = for_each_name(directory, |name, _| {
            listed.insert(hasher.hash_one(&name[..]));
        });
        LocalNames {
            run: run.clone(),
            directory: directory.to_owned(),
            mode,
            hasher,
            listed: listing.is_ok().then_some(listed),
            source: HashSet::new(),
            unwritten: HashMap::new(),
            written: 0,
            held: Vec::new(),
            held_skipped: Vec::new(),
            has_refused: false,
        }
    }

    /// Records a name that the source has, but that is not copied. Its local entry is never renamed.
    pub(crate) fn skip(&mut self, name: &[u8]) {
        self.source.insert(self.hasher.hash_one(name));
        if !self.was_listed(name) && self.finds(name) {
            self.held_skipped.push(Bytes::copy_from_slice(name));
        }
    }

    /// Returns the entries of a page that can be copied now. The files of the previous page must have been
    /// copied.
    pub(crate) fn admit(&mut self, page: Vec<T>) -> Result<Vec<T>> {
        self.count_written();
        let mut admitted = Vec::with_capacity(page.len());
        let mut shared_keys = BTreeSet::new();
        for entry in page {
            let name = &entry.name()[..];
            self.source.insert(self.hasher.hash_one(name));
            if !self.was_listed(name) {
                if self.finds(name) {
                    self.held.push(entry);
                    continue;
                }
                let key = lookalike_key(name);
                if self.unwritten.contains_key(&key) {
                    shared_keys.insert(key.clone());
                }
                let new = NewName { name: Bytes::copy_from_slice(name), is_directory: entry.is_directory() };
                self.unwritten.entry(key).or_default().push(new);
            }
            admitted.push(entry);
        }
        let mut refused = HashSet::new();
        for key in shared_keys {
            refused.extend(self.refuse_repeats(key)?);
        }
        admitted.retain(|entry| !refused.contains(entry.name()));
        Ok(admitted)
    }

    /// Refuses the new names with this key that the file system would treat as an earlier one, and returns
    /// them.
    fn refuse_repeats(&mut self, key: String) -> Result<Vec<Bytes>> {
        let group = self.unwritten.remove(&key).unwrap_or_default();
        let names: Vec<&[u8]> = group.iter().map(|new| &new.name[..]).collect();
        let repeats = match spelling::find_repeats(&self.directory, &names) {
            // A dry run also works on a destination that it cannot write to.
            Err(_) if self.mode == WriteMode::DryRun => vec![false; names.len()],
            repeats => repeats.about(self.directory.display())?,
        };
        let mut distinct: Vec<NewName> = Vec::new();
        let mut refused = Vec::new();
        for (new, is_repeat) in group.into_iter().zip(repeats) {
            if is_repeat {
                let other = distinct.first().filter(|_| distinct.len() == 1);
                self.refuse(self.collision(&new.name, other.map(|other| &other.name[..])))?;
                refused.push(new.name);
            } else {
                distinct.push(new);
            }
        }
        self.unwritten.insert(key, distinct);
        Ok(refused)
    }

    /// Counts the new names of the previous page that now exist. Directories are created here, before the
    /// walk enters them, so that the file system can answer for them too.
    fn count_written(&mut self) {
        if self.mode == WriteMode::DryRun {
            return;
        }
        let unwritten = std::mem::take(&mut self.unwritten);
        let Ok(short) = ShortPath::to(&self.directory) else { return };
        for new in unwritten.into_values().flatten().filter(|new| !is_partial(&new.name)) {
            let path = short.path().join(OsStr::from_bytes(&new.name));
            if new.is_directory {
                // A failure is reported when the walk enters the directory.
                let _ = make_directory(&path);
            }
            self.written += usize::from(path.symlink_metadata().is_ok());
        }
    }

    /// Decides about the names that were held back, after the last page has been copied. Entries for which
    /// `is_protected` returns true are neither renamed nor written to.
    pub(crate) fn settle(mut self, is_protected: impl Fn(&StoredEntry) -> bool) -> Result<SettledNames<T>> {
        self.count_written();
        let held = std::mem::take(&mut self.held);
        let held_skipped = std::mem::take(&mut self.held_skipped);
        let mut settled =
            SettledNames { released: Vec::new(), skipped: Vec::new(), has_refused: self.has_refused };
        if self.listed.is_none() || held.is_empty() && held_skipped.is_empty() && self.written == 0 {
            return Ok(settled);
        }
        let directory = self.directory.clone();
        let short = ShortPath::to(&directory).about(directory.display())?;
        let names = held.iter().map(SourceEntry::name).chain(&held_skipped);
        let index = SpellingIndex::read(short.path(), names).about(directory.display())?;
        self.check_none_merged(index.entries)?;
        // Maps each local entry to the source name that refers to it.
        let mut owners = HashMap::new();
        for name in held_skipped {
            if let Some(stored) = index.entry_of(&name) {
                owners.insert(stored.name.clone(), name);
                settled.skipped.push(stored);
            }
        }
        for entry in held {
            match self.take_over(entry.name(), &index, &mut owners, &is_protected) {
                Ok(former) => settled.released.push((entry, former)),
                Err(error) => self.refuse(error)?,
            }
        }
        settled.has_refused = self.has_refused;
        Ok(settled)
    }

    /// Gives `name` the local entry that it refers to. Returns that entry's former spelling, if it differs.
    fn take_over(
        &self,
        name: &Bytes,
        index: &SpellingIndex<'_>,
        owners: &mut HashMap<Bytes, Bytes>,
        is_protected: impl Fn(&StoredEntry) -> bool,
    ) -> Result<Option<Bytes>> {
        let Some(stored) = index.entry_of(name) else {
            return if self.finds(name) { Err(self.collision(name, None)) } else { Ok(None) };
        };
        if let Some(owner) = owners.get(&stored.name) {
            return Err(self.collision(name, Some(owner)));
        }
        // Another program has created this name since the directory was listed.
        if stored.name == name {
            return Ok(None);
        }
        // An entry that was not listed at the start has been written by this copy, for another name.
        let is_wanted = self.source.contains(&self.hasher.hash_one(&stored.name[..]));
        if is_wanted || !self.was_listed(&stored.name) || is_protected(&stored) {
            return Err(self.collision(name, Some(&stored.name)));
        }
        if self.mode == WriteMode::Replace {
            spelling::respell(index.directory, &stored.name, name).about(self.path_of(name).display())?;
        }
        owners.insert(stored.name.clone(), name.clone());
        Ok(Some(stored.name))
    }

    /// Reports a directory that has fewer entries than it was given. This detects collisions between new
    /// names that [`lookalike_key`] did not foresee. If the file system distinguishes the usual spellings,
    /// the missing entries were removed by another program.
    fn check_none_merged(&mut self, entries: usize) -> Result {
        let expected = self.listed.as_ref().map_or(0, HashSet::len) + self.written;
        if entries < expected && spelling::merges_spellings(&self.directory) {
            let why = "some files are missing, because the destination treats several of their names as one";
            self.refuse(Error::refused(self.directory.display(), why))?;
        }
        Ok(())
    }

    fn was_listed(&self, name: &[u8]) -> bool {
        self.listed.as_ref().is_some_and(|listed| listed.contains(&self.hasher.hash_one(name)))
    }

    /// Returns whether the file system finds an entry under this name, in a directory that can be listed.
    fn finds(&self, name: &[u8]) -> bool {
        self.listed.is_some() && ShortPath::to(&self.path_of(name)).is_ok_and(|short| is_taken(short.path()))
    }

    fn path_of(&self, name: &[u8]) -> PathBuf {
        self.directory.join(OsStr::from_bytes(name))
    }

    fn collision(&self, name: &[u8], other: Option<&[u8]>) -> Error {
        let other = other.map_or_else(|| "another name".to_owned(), |other| format!("'{}'", escape(other)));
        let why = format!(
            "not copied: the destination cannot tell this name from {other}, because it ignores differences \
             in case or spelling; rename or exclude one of the two"
        );
        Error::refused(self.path_of(name).display(), why)
    }

    fn refuse(&mut self, error: Error) -> Result {
        self.has_refused = true;
        self.run.tolerate(error)
    }
}

/// The entries of a directory that some names may be different spellings of.
struct SpellingIndex<'a> {
    directory: &'a Path,
    /// Number of entries in the whole directory.
    entries: usize,
    by_key: HashMap<String, Vec<Bytes>>,
    /// Finds spellings that do not look alike, such as FAT's short names. This is only the second choice,
    /// because FUSE file systems may give each spelling its own inode number.
    by_inode: HashMap<u64, Vec<Bytes>>,
}

impl<'a> SpellingIndex<'a> {
    fn read<'n>(directory: &'a Path, names: impl Iterator<Item = &'n Bytes>) -> io::Result<Self> {
        let mut index =
            SpellingIndex { directory, entries: 0, by_key: HashMap::new(), by_inode: HashMap::new() };
        for name in names {
            index.by_key.insert(lookalike_key(name), Vec::new());
            if let Ok(found) = index.metadata(name) {
                index.by_inode.insert(found.ino(), Vec::new());
            }
        }
        for_each_name(directory, |name, inode| {
            index.entries += 1;
            if index.by_key.is_empty() {
                return;
            }
            let groups = [index.by_key.get_mut(&lookalike_key(&name)), index.by_inode.get_mut(&inode)];
            groups.into_iter().flatten().for_each(|group| group.push(name.clone()));
        })?;
        Ok(index)
    }

    fn metadata(&self, name: &[u8]) -> io::Result<std::fs::Metadata> {
        self.directory.join(OsStr::from_bytes(name)).symlink_metadata()
    }

    /// Returns the entry that the file system finds under `name`, if it can be identified.
    fn entry_of(&self, name: &Bytes) -> Option<StoredEntry> {
        let found = self.metadata(name).ok()?;
        let is_same_name = |other: &&Bytes| {
            spelling::find_repeats(self.directory, &[other, name]).is_ok_and(|repeats| repeats[1])
        };
        let stored = match &self.by_key.get(&lookalike_key(name))?[..] {
            [] => self.by_inode.get(&found.ino()).filter(|names| names.len() == 1)?.first()?,
            [only] => only,
            several if several.contains(name) => name,
            several => several.iter().find(is_same_name)?,
        };
        let is_directory = self.metadata(stored).map_or(found.is_dir(), |stored| stored.is_dir());
        Some(StoredEntry { name: stored.clone(), is_directory })
    }
}

/// Calls `visit` with the name and the inode number of each entry, except for partial files.
fn for_each_name(directory: &Path, mut visit: impl FnMut(Bytes, u64)) -> io::Result<()> {
    for entry in std::fs::read_dir(ShortPath::to(directory)?.path())? {
        let entry = entry?;
        let name = Bytes::from(entry.file_name().into_vec());
        if !is_partial(&name) {
            visit(name, entry.ino());
        }
    }
    Ok(())
}
