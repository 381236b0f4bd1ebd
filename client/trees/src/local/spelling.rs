//! Asks a local file system which spellings it treats as one name, and changes the spelling of an entry.
//!
//! File systems differ in whether they ignore case, Unicode normalization, or trailing dots and spaces, and
//! each has its own tables. [`lookalike_key`] therefore only selects the names to ask about.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, StatxFlags, Timespec, Timestamps};
use rustix::io::Errno;
use unicode_normalization::UnicodeNormalization as _;

use super::{ShortPath, make_directory};

/// Serializes [`leaving_attributes`], because the tasks of a dry run may probe in the same directory.
static CHANGING: Mutex<()> = Mutex::new(());

/// Returns a key that is equal for all spellings that a known file system treats as one name.
pub(crate) fn lookalike_key(name: &[u8]) -> String {
    let text = String::from_utf8_lossy(name);
    let folded = if text.is_ascii() {
        text.to_ascii_lowercase()
    } else {
        let lower = text.nfkd().flat_map(char::to_lowercase);
        let folded = lower.flat_map(char::to_uppercase).flat_map(char::to_lowercase);
        folded.nfkd().filter(|&letter| !is_invisible(letter)).collect()
    };
    folded.trim_end_matches(['.', ' ']).replace(may_be_replaced, "_")
}

/// Returns whether HFS+ or a case-insensitive ext4 directory may ignore this character.
fn is_invisible(letter: char) -> bool {
    matches!(
        letter,
        '\u{ad}'
            | '\u{200b}'..='\u{200f}'
            | '\u{202a}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{fe00}'..='\u{fe0f}'
            | '\u{feff}'
    )
}

/// Returns whether a file system may store a substitute for this character, because Windows forbids it.
fn may_be_replaced(letter: char) -> bool {
    letter.is_control() || "\"*:<>?\\|\u{fffd}".contains(letter)
}

/// Returns whether the file system finds an entry at `path`, without following a link. This bypasses the
/// kernel's cache, in which a FUSE file system keeps each spelling for a while after the entry is gone.
pub(crate) fn is_taken(path: &Path) -> bool {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_FORCE_SYNC;
    path.symlink_metadata().is_ok()
        && !matches!(rustix::fs::statx(CWD, path, flags, StatxFlags::TYPE), Err(Errno::NOENT | Errno::STALE))
}

/// Returns, for each name, whether `directory` would treat it as one of the names before it. The names are
/// tried in a temporary subdirectory. If `directory` does not exist, its nearest ancestor is used.
pub(crate) fn find_repeats(directory: &Path, names: &[&[u8]]) -> io::Result<Vec<bool>> {
    probe(directory, |probe| {
        let is_repeat = |name: &&[u8]| {
            let created = File::create_new(probe.join(OsStr::from_bytes(name)));
            created.is_err_and(|error| error.kind() == io::ErrorKind::AlreadyExists)
        };
        names.iter().map(is_repeat).collect()
    })
}

/// Calls `test` with a temporary subdirectory of `directory`, or of its nearest ancestor that exists.
pub(super) fn probe<T>(directory: &Path, test: impl FnOnce(&Path) -> T) -> io::Result<T> {
    let mut ancestors = directory.ancestors().filter_map(|path| ShortPath::to(path).ok());
    let nearest = ancestors.find(|short| short.path().is_dir());
    let directory = nearest.as_ref().map_or(Path::new("."), ShortPath::path);
    leaving_attributes(directory, || {
        let probe = temporary_name(directory);
        make_directory(&probe)?;
        let result = test(&probe);
        fs::remove_dir_all(&probe)?;
        Ok(result)
    })
}

/// Returns whether `directory` treats any of the usual variants of a name as the same name.
pub(crate) fn merges_spellings(directory: &Path) -> bool {
    let names = ["a", "A", "a.", "a ", "a_", "a?", "\u{e9}", "e\u{301}"].map(str::as_bytes);
    find_repeats(directory, &names).is_ok_and(|repeats| repeats.contains(&true))
}

/// Renames the entry `stored` to `wanted`, which is another spelling of the same name. The entry passes
/// through a temporary name, because the kernel ignores a rename of an entry to itself.
pub(crate) fn respell(directory: &Path, stored: &[u8], wanted: &[u8]) -> io::Result<()> {
    let stored = directory.join(OsStr::from_bytes(stored));
    let wanted = directory.join(OsStr::from_bytes(wanted));
    leaving_attributes(directory, || {
        let aside = temporary_name(directory);
        fs::rename(&stored, &aside)?;
        // If the wanted name is still taken, it belongs to a different entry, which must not be replaced.
        let renamed = if is_taken(&wanted) { Err(Errno::EXIST.into()) } else { fs::rename(&aside, &wanted) };
        if renamed.is_err() {
            fs::rename(&aside, &stored)?;
        }
        renamed
    })
}

/// Returns a name that is not a partial file's, so that a sync with deletion removes it after a crash.
fn temporary_name(directory: &Path) -> PathBuf {
    directory.join(format!(".eggsctl-{:016x}.name", RandomState::new().hash_one(())))
}

/// Runs `change` while the directory's owner may write to it, and then restores its mode and times. Only the
/// owner can do either, so those steps may fail.
fn leaving_attributes<T>(directory: &Path, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let _changing = CHANGING.lock();
    let before = directory.metadata()?;
    let is_read_only = before.mode() & 0o700 != 0o700;
    if is_read_only {
        let _ = fs::set_permissions(directory, Permissions::from_mode(before.mode() | 0o700));
    }
    let result = change();
    if is_read_only {
        let _ = fs::set_permissions(directory, before.permissions());
    }
    let times = Timestamps {
        last_access: Timespec { tv_sec: before.atime(), tv_nsec: before.atime_nsec() },
        last_modification: Timespec { tv_sec: before.mtime(), tv_nsec: before.mtime_nsec() },
    };
    let _ = rustix::fs::utimensat(CWD, directory, &times, AtFlags::empty());
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_name_have_the_same_key() {
        let groups: [&[&str]; 6] = [
            &["Holiday", "holiday", "HOLIDAY. .", "holi\u{200d}day"],
            &["\u{e9}", "\u{c9}", "e\u{301}", "E\u{301}."],
            &["\u{df}", "\u{1e9e}", "SS"],
            &["\u{3c3}", "\u{3c2}", "\u{3a3}"],
            &["\u{d55c}", "\u{1112}\u{1161}\u{11ab}"],
            &["a:b", "a?b", "a_b"],
        ];
        let key = |name: &str| lookalike_key(name.as_bytes());
        for group in groups {
            assert!(group.iter().all(|name| key(name) == key(group[0])), "{group:?}");
        }
        assert_ne!(key("e"), key("\u{e9}"));
    }

    #[test]
    fn probing_leaves_no_trace() {
        let directory = tempfile::tempdir().unwrap();
        let modified = || directory.path().metadata().unwrap().modified().unwrap();
        let before = modified();
        let repeats = find_repeats(&directory.path().join("not/yet"), &[b"a", b"b", b"a"]).unwrap();
        assert_eq!(repeats, [false, false, true]);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
        assert_eq!(modified(), before);
    }

    #[test]
    fn respelling_never_replaces_a_different_entry() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["a", "b"] {
            fs::write(directory.path().join(name), name).unwrap();
        }
        assert!(respell(directory.path(), b"a", b"b").is_err());
        for name in ["a", "b"] {
            assert_eq!(fs::read_to_string(directory.path().join(name)).unwrap(), name);
        }
    }
}
