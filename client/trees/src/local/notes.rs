//! Notes in the user's state directory: what the next run needs to continue a transfer that was interrupted
//! (docs/internals/formats.md).
//!
//! A process keeps its note locked (flock) while it works on the transfer. The kernel releases the lock
//! however the process ends, so a note without a lock belongs to an interrupted transfer, and two processes
//! never continue the same one. Where no notes can be written, transfers cannot be continued.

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

/// More than any note has.
const NOTE_BYTES_MAX: u64 = 64 << 10;
/// How often a note is opened when other processes replace or remove it at that moment.
const OPENED_MAX: usize = 8;

/// A transfer that was begun.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Begun {
    /// A file that is sent to a cluster, or copied within it, made from `source`. The cookie lets any process
    /// write it.
    Put { file: u64, cookie: u64, source: Identity },
    /// A file that is fetched into `partial`. `written` names the boot and mount in which that was written.
    Get { cluster: String, file: u64, partial: OsString, partial_inode: u64, written: Option<String> },
    /// A directory that `get` has made, and that does not have its permissions and time yet.
    Directory { inode: u64 },
}

/// Tells whether the source of a copy has changed. Programs can set the modification time of a local file,
/// but not the time of its last change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    inode: u64,
    size: u64,
    /// Seconds and nanoseconds.
    modified: (i64, i64),
    changed: (i64, i64),
    /// For a file in the cluster: the digest of the attributes that its copy gets.
    #[serde(skip_serializing_if = "Option::is_none")]
    attributes: Option<String>,
}

impl Identity {
    pub(crate) fn of(file: &Metadata) -> Identity {
        Identity {
            inode: file.ino(),
            size: file.len(),
            modified: (file.mtime(), file.mtime_nsec()),
            changed: (file.ctime(), file.ctime_nsec()),
            attributes: None,
        }
    }

    /// Of a file in the cluster. Its contents never change, but its attributes do, and an unfinished copy
    /// keeps those that it was begun with. Size and times are 0: an earlier `eggsctl` that finds the note
    /// takes it for that of no local file, and starts over.
    pub(crate) fn of_copy(source: InodeId, attributes: NewAttributes, xattrs: &[(Bytes, Bytes)]) -> Identity {
        let NewAttributes { mode, uid, gid, mtime } = attributes;
        let numbers = format!("{mode} {uid} {gid} {mtime:?}");
        let mut parts = vec![numbers.as_bytes()];
        parts.extend(xattrs.iter().flat_map(|(name, value)| [&name[..], &value[..]]));
        Identity { inode: source.0, attributes: Some(digest(&parts)), ..Identity::default() }
    }
}

/// A note that this process has locked. Dropping it keeps the file, unless that is empty.
#[derive(Debug)]
pub(crate) struct Note {
    path: PathBuf,
    file: File,
    stays: bool,
}

impl Note {
    /// Locks the note about a transfer, and returns what an interrupted run has written there. `None` when
    /// another process has the lock, or no notes can be written.
    pub(crate) fn take(about: &[&[u8]]) -> Option<(Note, Option<Begun>)> {
        Note::take_in(&folder()?, about)
    }

    /// The note about a file that is sent to `name` in a directory of a cluster.
    pub(crate) fn take_put(
        cluster: ClusterId,
        directory: InodeId,
        name: &[u8],
    ) -> Option<(Note, Option<Begun>)> {
        Note::take(&[b"put", &cluster.0, &directory.0.to_le_bytes(), name])
    }

    fn take_in(folder: &Path, about: &[&[u8]]) -> Option<(Note, Option<Begun>)> {
        let taken = Note::open(folder.join(digest(about)));
        // The note that was just taken is locked, so it stays.
        static TIDIED: Once = Once::new();
        TIDIED.call_once(|| remove_expired(folder, KEPT_FOR));
        taken
    }

    fn open(path: PathBuf) -> Option<(Note, Option<Begun>)> {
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
                let begun: Option<Begun> = serde_json::from_slice(&text).ok();
                return Some((Note { path, file, stays: begun.is_some() }, begun));
            }
        }
        None
    }

    /// Replaces the contents in one step.
    pub(crate) fn write(&mut self, begun: &Begun) -> io::Result<()> {
        // Only the process with the lock writes there.
        let new = self.path.with_extension("new");
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
        file.lock()?;
        file.write_all(&serde_json::to_vec(begun)?)?;
        fs::rename(&new, &self.path)?;
        (self.file, self.stays) = (file, true);
        Ok(())
    }

    /// Makes the note new again, because the transfer makes progress.
    pub(crate) fn renew(&self) {
        let _ = self.file.set_modified(SystemTime::now());
    }

    /// Removes the note: the transfer is complete, or was given up.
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

/// 32 hexadecimal digits of BLAKE3.
fn digest(parts: &[&[u8]]) -> String {
    let mut digest = blake3::Hasher::new();
    for part in parts {
        digest.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
    digest.finalize().to_hex()[..32].to_owned()
}

/// `$XDG_STATE_HOME/eggsfs/transfers`, else below `~/.local/state`; made when it is not there.
fn folder() -> Option<PathBuf> {
    let set = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let state = set("XDG_STATE_HOME").or_else(|| Some(set("HOME")?.join(".local/state")))?;
    let folder = state.join("eggsfs/transfers");
    DirBuilder::new().recursive(true).mode(0o700).create(&folder).ok()?;
    Some(folder)
}

/// Removes old notes, and the partial files that they name.
fn remove_expired(folder: &Path, kept_for: Duration) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let modified = entry.metadata().and_then(|found| found.modified());
        let age = modified.ok().and_then(|modified| modified.elapsed().ok());
        if age.is_none_or(|age| age < kept_for) {
            continue;
        }
        if let Some((note, begun)) = Note::open(entry.path()) {
            if let Some(Begun::Get { partial, .. }) = begun {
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
    fn a_note_is_for_the_next_run_and_for_one_at_a_time() {
        let folder = tempfile::tempdir().unwrap();
        let take = |about: &[&[u8]]| Note::take_in(folder.path(), about);
        let (note, begun) = take(&[b"put", b"a"]).unwrap();
        assert_eq!(begun, None);
        drop(note);
        assert_eq!(names(folder.path()), [""; 0], "it said nothing");

        let partial = OsString::from_vec(b"/no text\xff".to_vec());
        let file = u64::MAX;
        let partial_inode = 7;
        let said = Begun::Get { cluster: "c".into(), file, partial, partial_inode, written: None };
        let (mut note, _) = take(&[b"put", b"a"]).unwrap();
        note.write(&Begun::Directory { inode: 1 }).unwrap();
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
    fn notes_that_nobody_comes_back_for_go_with_their_files() {
        let folder = tempfile::tempdir().unwrap();
        let partial = folder.path().join("partial");
        fs::write(&partial, "half").unwrap();
        let notes = folder.path().join("notes");
        fs::create_dir(&notes).unwrap();
        let begun = Begun::Get {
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
    fn notes_of_local_files_stay_as_they_were() {
        let source = r#"{"inode":3,"size":4,"modified":[5,6],"changed":[7,8]}"#;
        let note = format!(r#"{{"put":{{"file":1,"cookie":2,"source":{source}}}}}"#);
        let begun: Begun = serde_json::from_str(&note).unwrap();
        assert_eq!(serde_json::to_string(&begun).unwrap(), note);
    }

    #[test]
    fn a_copy_is_of_one_file_with_all_its_attributes() {
        let attributes = NewAttributes { mode: 0o644, uid: 1, gid: 2, mtime: None };
        let xattrs = [(Bytes::from("user.a"), Bytes::from("b"))];
        let first = Identity::of_copy(InodeId(1), attributes, &xattrs);
        assert_eq!(first, Identity::of_copy(InodeId(1), attributes, &xattrs));
        let others = [
            NewAttributes { mtime: Some(0), ..attributes },
            NewAttributes { mode: 0o600, ..attributes },
            NewAttributes { uid: 2, ..attributes },
            NewAttributes { gid: 1, ..attributes },
        ];
        for other in others {
            assert_ne!(first, Identity::of_copy(InodeId(1), other, &xattrs), "{other:?}");
        }
        assert_ne!(first, Identity::of_copy(InodeId(2), attributes, &xattrs));
        assert_ne!(first, Identity::of_copy(InodeId(1), attributes, &[]));
    }

    #[test]
    fn what_is_no_note_says_nothing() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("a"), "{\"put\":{}}").unwrap();
        let (_, begun) = Note::open(folder.path().join("a")).unwrap();
        assert_eq!(begun, None);
    }
}
