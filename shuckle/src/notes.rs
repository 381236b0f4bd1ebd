//! Gives paths to what shards and the coordinator report for the audit log. They know only inodes (ADR 0078).

use std::time::Duration;

use eggs_client::upkeep::Upkeep;
use eggs_proto::names::mount_text;
use eggs_proto::{InodeId, pb};

use crate::registry::Registry;

/// While a shard above the directory is away, the entry names an inode.
const PATH_TIMEOUT: Duration = Duration::from_secs(2);

impl Registry {
    /// Puts the path before the object of a note that a daemon has sent for a user.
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
        // Another replica refuses the note anyway.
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
