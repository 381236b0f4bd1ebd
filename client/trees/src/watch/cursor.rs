//! The file in which a watch stores its cursor (docs/internals/formats.md).
//!
//! The file is replaced atomically, and is locked with flock(2) while a watch uses it. A new file is locked
//! before it is renamed into place.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use eggs_proto::{ClusterId, Time};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::path::escape_exactly;
use crate::transfer::blocking;
use crate::{About, ClusterPath, Error, Hint, Result};

/// Read limit, larger than any valid cursor file.
const FILE_BYTES_MAX: u64 = 64 << 10;
const IN_USE: &str = "another watch is using this cursor file";

#[derive(Debug, Clone, Copy)]
pub(super) struct WatchCursor {
    /// All changes up to this instant are committed.
    pub(super) at: Time,
    /// The end time of the batch of changes that has been returned but not yet committed.
    pub(super) next: Option<Time>,
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredWatchCursor {
    cluster: String,
    path: String,
    at_ns: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_ns: Option<u64>,
}

#[derive(Debug)]
pub(super) struct CursorFile {
    /// The file's path with links resolved, so that replacing the file does not overwrite a link to it.
    place: PathBuf,
    locked: Arc<Mutex<File>>,
    cluster: String,
    watched: String,
}

impl CursorFile {
    /// Locks the file and returns the cursor in it. A missing or empty file has no cursor.
    pub(super) async fn take(
        place: &Path,
        cluster: ClusterId,
        watched: &ClusterPath,
    ) -> Result<(CursorFile, Option<WatchCursor>)> {
        let typed = place.to_owned();
        let (real, locked, text) = blocking(move || lock_and_read(&typed)).await?.about(place.display())?;
        let file = CursorFile {
            place: real,
            locked: Arc::new(Mutex::new(locked)),
            cluster: cluster.to_string(),
            watched: escape_exactly(watched.as_bytes()),
        };
        if text.is_empty() {
            return Ok((file, None));
        }
        let refused = |why: &str| Error::refused(place.display(), why);
        let stored = serde_json::from_slice::<StoredWatchCursor>(&text).ok();
        let stored =
            stored.filter(|stored| stored.at_ns > 0 && stored.next_ns.is_none_or(|next| next > stored.at_ns));
        let stored = stored.ok_or_else(|| refused("it is not a valid watch cursor file"))?;
        if stored.path != file.watched {
            return Err(refused(&format!("this cursor file belongs to a watch of {}", stored.path)));
        }
        // A cluster that was restored from a backup may lack changes that were reported.
        if stored.cluster != file.cluster {
            let why = "this cursor file is from another cluster, or from before this cluster was restored";
            return Err(refused(why).with_hint(Hint::WatchAfresh));
        }
        Ok((file, Some(WatchCursor { at: Time(stored.at_ns), next: stored.next_ns.map(Time) })))
    }

    /// Saves the cursor and syncs it to disk.
    pub(super) async fn save(&self, cursor: WatchCursor) -> Result {
        let stored = StoredWatchCursor {
            cluster: self.cluster.clone(),
            path: self.watched.clone(),
            at_ns: cursor.at.0,
            next_ns: cursor.next.map(|next| next.0),
        };
        let place = self.place.clone();
        let locked = self.locked.clone();
        blocking(move || replace(&place, &mut locked.lock(), &stored)).await?.about(self.place.display())
    }
}

/// Returns the path with links resolved, the locked file, and its contents.
fn lock_and_read(place: &Path) -> io::Result<(PathBuf, File, Vec<u8>)> {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(place)?;
    let opened = file.metadata()?;
    if !opened.is_file() {
        return Err(io::Error::other("a cursor file must be a regular file"));
    }
    file.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => io::Error::other(IN_USE),
        TryLockError::Error(error) => error,
    })?;
    let real = place.canonicalize()?;
    let there = real.metadata()?;
    // Another watch has just replaced the file.
    if (there.dev(), there.ino()) != (opened.dev(), opened.ino()) {
        return Err(io::Error::other(IN_USE));
    }
    let mut text = Vec::new();
    (&file).take(FILE_BYTES_MAX).read_to_end(&mut text)?;
    Ok((real, file, text))
}

fn replace(place: &Path, locked: &mut File, stored: &StoredWatchCursor) -> io::Result<()> {
    let mut temporary = place.as_os_str().to_owned();
    temporary.push(".eggsctl-new");
    // A killed watch may have left the temporary file behind.
    let _ = fs::remove_file(&temporary);
    let mut file = File::create_new(&temporary)?;
    file.lock()?;
    // Ignore errors, because some file systems do not support permissions.
    let _ = file.set_permissions(locked.metadata()?.permissions());
    let mut line = serde_json::to_vec(stored)?;
    line.push(b'\n');
    file.write_all(&line)?;
    file.sync_all()?;
    fs::rename(&temporary, place)?;
    *locked = file;
    File::open(place.parent().unwrap_or(place))?.sync_all()
}
