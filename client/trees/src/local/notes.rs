//! Resume notes: files in the user's state directory that let the next run continue an interrupted transfer
//! (docs/internals/formats.md).
//!
//! A process keeps its note locked (flock) while it works on the transfer. The kernel releases the lock
//! however the process exits, so an unlocked note belongs to an interrupted transfer, and two processes never
//! resume the same one. If notes cannot be written, transfers cannot be resumed.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, Metadata, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use eggs_client::NewAttributes;
use eggs_proto::{ClusterId, InodeId};
use serde::{Deserialize, Serialize};

use super::leftovers::KEPT_FOR;

/// Maximum number of bytes read from a resume note. This is larger than any valid note.
const NOTE_BYTES_MAX: u64 = 64 << 10;
/// Maximum number of attempts to open a resume note that other processes concurrently replace or remove.
const OPENED_MAX: usize = 8;

/// The saved state of a transfer in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ResumeState {
    /// A file that is being uploaded to a cluster, or copied within it, from `source`. The cookie lets any
    /// process continue writing it.
    Put { file: u64, cookie: u64, source: SourceFingerprint },
    /// A file that is being downloaded into `partial`. `written` identifies the boot and mount in which the
    /// partial file was written.
    Get { cluster: String, file: u64, partial: OsString, partial_inode: u64, written: Option<String> },
    /// A directory that `get` has created, but whose permissions and time are not set yet.
    Directory { inode: u64 },
}

/// A fingerprint that detects whether the source of a copy has changed. It includes the ctime, because
/// programs can set a local file's modification time but not its ctime.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SourceFingerprint {
    inode: u64,
    size: u64,
    /// The modification time, as seconds and nanoseconds.
    modified: (i64, i64),
    changed: (i64, i64),
    /// Digest of the attributes that the copy gets. Set only for a source in the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    attributes: Option<String>,
}

impl SourceFingerprint {
    pub(crate) fn of(file: &Metadata) -> SourceFingerprint {
        SourceFingerprint {
            inode: file.ino(),
            size: file.len(),
            modified: (file.mtime(), file.mtime_nsec()),
            changed: (file.ctime(), file.ctime_nsec()),
            attributes: None,
        }
    }

    /// Returns the fingerprint of a file in the cluster. The file's contents never change, but its attributes
    /// can, and an unfinished copy keeps the attributes that it started with. Size and times are 0, so that
    /// an older `eggsctl` that reads this fingerprint from a resume note matches it to no local file and
    /// starts over.
    pub(crate) fn of_copy(
        source: InodeId,
        attributes: NewAttributes,
        xattrs: &[(Bytes, Bytes)],
    ) -> SourceFingerprint {
        let NewAttributes { mode, uid, gid, mtime } = attributes;
        let numbers = format!("{mode} {uid} {gid} {mtime:?}");
        let mut parts = vec![numbers.as_bytes()];
        parts.extend(xattrs.iter().flat_map(|(name, value)| [&name[..], &value[..]]));
        SourceFingerprint {
            inode: source.0,
            attributes: Some(digest(&parts)),
            ..SourceFingerprint::default()
        }
    }
}

/// A resume note (the file that records a transfer's state) that this process has locked. Dropping this value
/// leaves the file in place, unless the file is empty.
#[derive(Debug)]
pub(crate) struct Note {
    path: PathBuf,
    file: File,
    stays: bool,
}

impl Note {
    /// Locks the resume note for a transfer, and returns it with any state that an interrupted run saved
    /// there. Returns `None` if another process holds the lock or notes cannot be written.
    pub(crate) fn take(about: &[&[u8]]) -> Option<(Note, Option<ResumeState>)> {
        Note::take_in(&folder()?, about)
    }

    /// Locks the resume note for a file that is uploaded to `name` in a cluster directory.
    pub(crate) fn take_put(
        cluster: ClusterId,
        directory: InodeId,
        name: &[u8],
    ) -> Option<(Note, Option<ResumeState>)> {
        Note::take(&[b"put", &cluster.0, &directory.0.to_le_bytes(), name])
    }

    fn take_in(folder: &Path, about: &[&[u8]]) -> Option<(Note, Option<ResumeState>)> {
        let taken = Note::open(folder.join(digest(about)));
        // The resume note that was just opened is locked, so this cleanup does not remove it.
        static TIDIED: Once = Once::new();
        TIDIED.call_once(|| remove_expired(folder, KEPT_FOR));
        taken
    }

    fn open(path: PathBuf) -> Option<(Note, Option<ResumeState>)> {
        for _ in 0..OPENED_MAX {
            let mut options = OpenOptions::new();
            options.read(true).write(true).create(true).truncate(false).mode(0o600);
            let file = options.open(&path).ok()?;
            file.try_lock().ok()?;
            let opened = file.metadata().ok()?;
            let there = fs::symlink_metadata(&path);
            if there.is_ok_and(|there| (there.dev(), there.ino()) == (opened.dev(), opened.ino())) {
                let mut text = Vec::new();
                (&file).take(NOTE_BYTES_MAX).read_to_end(&mut text).ok()?;
                let begun: Option<ResumeState> = serde_json::from_slice(&text).ok();
                return Some((Note { path, file, stays: begun.is_some() }, begun));
            }
        }
        None
    }

    /// Replaces the resume note's contents atomically.
    pub(crate) fn write(&mut self, begun: &ResumeState) -> io::Result<()> {
        // Only the process that holds the lock writes to this temporary path.
        let new = self.path.with_extension("new");
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
        file.lock()?;
        file.write_all(&serde_json::to_vec(begun)?)?;
        fs::rename(&new, &self.path)?;
        (self.file, self.stays) = (file, true);
        Ok(())
    }

    /// Refreshes the resume note's modification time, so that the note does not expire while the transfer
    /// makes progress.
    pub(crate) fn renew(&self) {
        let _ = self.file.set_modified(SystemTime::now());
    }

    /// Removes the resume note, once the transfer is complete or abandoned.
    pub(crate) fn remove(mut self) {
        self.stays = false;
    }
}

impl Drop for Note {
    fn drop(&mut self) {
        if !self.stays {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Returns the first 32 hexadecimal digits of the BLAKE3 hash of `parts`.
fn digest(parts: &[&[u8]]) -> String {
    let mut digest = blake3::Hasher::new();
    for part in parts {
        digest.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
    digest.finalize().to_hex()[..32].to_owned()
}

/// Returns the directory for resume notes, creating it if necessary. This is
/// `$XDG_STATE_HOME/eggsfs/transfers`, with `~/.local/state` as the fallback base.
fn folder() -> Option<PathBuf> {
    let set = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let state = set("XDG_STATE_HOME").or_else(|| Some(set("HOME")?.join(".local/state")))?;
    let folder = state.join("eggsfs/transfers");
    DirBuilder::new().recursive(true).mode(0o700).create(&folder).ok()?;
    Some(folder)
}

/// Removes old resume notes, and the partly downloaded files that they refer to.
fn remove_expired(folder: &Path, kept_for: Duration) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let modified = entry.metadata().and_then(|found| found.modified());
        let age = modified.ok().and_then(|modified| modified.elapsed().ok());
        if age.is_none_or(|age| age < kept_for) {
            continue;
        }
        if let Some((note, begun)) = Note::open(entry.path()) {
            if let Some(ResumeState::Get { partial, .. }) = begun {
                let _ = fs::remove_file(partial);
            }
            note.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt as _;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn names(folder: &Path) -> Vec<OsString> {
        fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name()).collect()
    }

    #[test]
    fn resume_record_persists_across_runs_and_is_used_by_one_at_a_time() {
        let folder = tempfile::tempdir().unwrap();
        let take = |about: &[&[u8]]| Note::take_in(folder.path(), about);
        let (note, begun) = take(&[b"put", b"a"]).unwrap();
        assert_eq!(begun, None);
        drop(note);
        assert_eq!(names(folder.path()), [""; 0], "it said nothing");

        let partial = OsString::from_vec(b"/no text\xff".to_vec());
        let file = u64::MAX;
        let partial_inode = 7;
        let said = ResumeState::Get { cluster: "c".into(), file, partial, partial_inode, written: None };
        let (mut note, _) = take(&[b"put", b"a"]).unwrap();
        note.write(&ResumeState::Directory { inode: 1 }).unwrap();
        note.write(&said).unwrap();
        assert!(take(&[b"put", b"a"]).is_none(), "it is locked");
        assert!(take(&[b"pu", b"ta"]).is_some(), "that is about something else");
        let [name] = &names(folder.path())[..] else { panic!("one note") };
        let mode = folder.path().join(name).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        drop(note);
        let (note, begun) = take(&[b"put", b"a"]).unwrap();
        assert_eq!(begun, Some(said));
        note.remove();
        assert_eq!(names(folder.path()), [""; 0]);
    }

    #[test]
    fn expired_resume_records_are_removed_with_their_partial_files() {
        let folder = tempfile::tempdir().unwrap();
        let partial = folder.path().join("partial");
        fs::write(&partial, "half").unwrap();
        let notes = folder.path().join("notes");
        fs::create_dir(&notes).unwrap();
        let begun = ResumeState::Get {
            cluster: "c".into(),
            file: 1,
            partial: partial.clone().into_os_string(),
            partial_inode: 2,
            written: None,
        };
        let (mut note, _) = Note::open(notes.join("a")).unwrap();
        note.write(&begun).unwrap();
        remove_expired(&notes, Duration::ZERO);
        assert!(partial.exists(), "who has the note is at work");
        drop(note);
        remove_expired(&notes, Duration::from_secs(60));
        assert!(partial.exists(), "it is new");
        remove_expired(&notes, Duration::ZERO);
        assert!(!partial.exists() && names(&notes).is_empty());
    }

    #[test]
    fn resume_record_format_for_local_files_is_stable() {
        let source = r#"{"inode":3,"size":4,"modified":[5,6],"changed":[7,8]}"#;
        let note = format!(r#"{{"put":{{"file":1,"cookie":2,"source":{source}}}}}"#);
        let begun: ResumeState = serde_json::from_str(&note).unwrap();
        assert_eq!(serde_json::to_string(&begun).unwrap(), note);
    }

    #[test]
    fn copy_fingerprint_covers_inode_and_all_attributes() {
        let attributes = NewAttributes { mode: 0o644, uid: 1, gid: 2, mtime: None };
        let xattrs = [(Bytes::from("user.a"), Bytes::from("b"))];
        let first = SourceFingerprint::of_copy(InodeId(1), attributes, &xattrs);
        assert_eq!(first, SourceFingerprint::of_copy(InodeId(1), attributes, &xattrs));
        let others = [
            NewAttributes { mtime: Some(0), ..attributes },
            NewAttributes { mode: 0o600, ..attributes },
            NewAttributes { uid: 2, ..attributes },
            NewAttributes { gid: 1, ..attributes },
        ];
        for other in others {
            assert_ne!(first, SourceFingerprint::of_copy(InodeId(1), other, &xattrs), "{other:?}");
        }
        assert_ne!(first, SourceFingerprint::of_copy(InodeId(2), attributes, &xattrs));
        assert_ne!(first, SourceFingerprint::of_copy(InodeId(1), attributes, &[]));
    }

    #[test]
    fn malformed_resume_record_is_ignored() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("a"), "{\"put\":{}}").unwrap();
        let (_, begun) = Note::open(folder.path().join("a")).unwrap();
        assert_eq!(begun, None);
    }
}
