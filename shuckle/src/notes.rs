//! Adds paths to the audit notes from shards and the coordinator, which know only inodes (ADR 0078).

use std::time::Duration;

use eggs_client::upkeep::Upkeep;
use eggs_proto::names::mount_text;
use eggs_proto::{InodeId, pb};

use crate::registry::Registry;

/// Timeout for resolving a path. If a shard above the directory is offline, the entry names an inode instead.
const PATH_TIMEOUT: Duration = Duration::from_secs(2);

impl Registry {
    /// Prepends the path to the object of a note that a daemon sent on behalf of a user.
    pub(crate) async fn add_path(&self, note: &mut pb::NoteChange) {
        let directory = InodeId(note.directory);
        if note.user.is_empty() || directory.is_null() {
            return;
        }
        let mut path =
            self.path_for_note(directory).await.unwrap_or_else(|| format!("inode {directory}").into_bytes());
        if !note.name.is_empty() && directory != InodeId::ROOT {
            path.push(b'/');
        }
        note.object = mount_text(&[&path[..], &note.name[..], note.object.as_bytes()].concat());
    }

    async fn path_for_note(&self, directory: InodeId) -> Option<Vec<u8>> {
        // A replica that does not lead will refuse the note anyway.
        if !self.leads() {
            return None;
        }
        let climb = async {
            let client = self.inner.directories.client().await.ok()?;
            Upkeep::new(client).path_by(directory, &self.inner.directories.deleted).await.ok()
        };
        tokio::time::timeout(PATH_TIMEOUT, climb).await.ok()?
    }
}
