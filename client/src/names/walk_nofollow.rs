//! A path walk that does not follow symbolic links, and reports where it stopped. The S3 gateway uses it to
//! look up keys.

use bytes::Bytes;
use eggs_client_core::versions::KeyVersion;
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::BoxFuture;

use crate::Directory;
use crate::error::{ClientError, Result};
use crate::names::path::ParsedPath;
use crate::names::view::DirectoryView;
use crate::names::walk::{PathWalkOptions, WalkOutcome};
use crate::types::Metadata;

/// The point at which [`DirectoryView::reach`] stopped.
#[doc(hidden)]
#[derive(Debug)]
#[non_exhaustive]
pub struct Reached {
    /// Number of leading names that are directories. `directory` is the last of these directories.
    pub depth: usize,
    pub directory: Directory,
    /// The inode of `directory`, or the target of the next name if that is not a directory.
    pub inode: InodeId,
    /// The time since which the names have resolved to `inode`.
    pub named_at: Time,
    /// The attributes of `inode`. They may be missing for a symbolic link.
    pub metadata: Option<Metadata>,
    pub areas: Vec<u64>,
    /// The last edge (directory entry), if it points to a file. For a hard link, its target is the link.
    pub entry: Option<pb::Entry>,
    /// How the inode of the last directory entry arrived at its S3 key.
    pub(crate) key_state: pb::KeyState,
    /// The spans of `inode`, if they were requested.
    pub(crate) opened: Option<(pb::Opened, String)>,
}

impl Reached {
    /// Returns the file as the current version of its S3 key. The result is meaningless after a historical
    /// walk.
    pub fn version(&self) -> Option<KeyVersion> {
        let entry = self.entry.clone()?;
        Some(KeyVersion::of(self.directory.versioned().as_ref(), self.directory.inode, entry))
    }
}

impl DirectoryView {
    /// Resolves `names` until a name is missing or is not a directory. Takes one request for each host along
    /// the path.
    #[doc(hidden)]
    pub fn reach(&self, names: Vec<Bytes>, opens: bool) -> BoxFuture<'_, Result<Reached>> {
        Box::pin(async move {
            let Directory { client, inode: start, .. } = &self.directory;
            let what = self.directory.what(&names.join(&b'/'));
            let want = PathWalkOptions {
                at: self.at,
                attributes: true,
                spans: opens,
                allow_missing: true,
                stop_at_file: true,
                ..PathWalkOptions::default()
            };
            let (mut walked, consumed) = client
                .walk_to_link(
                    &self.directory.start(),
                    &ParsedPath { names: names.clone() },
                    want,
                    &what,
                    None,
                )
                .await?;
            let WalkOutcome { inode, directory, named_at, .. } = walked;
            let (depth, last) = if inode.is_directory() {
                (consumed, inode)
            } else {
                (consumed.checked_sub(1).ok_or_else(|| ClientError::other_reply("walk"))?, directory)
            };
            let text = if last == *start {
                self.directory.text.to_string()
            } else {
                self.directory.what(&names[..depth].join(&b'/'))
            };
            let directory = client.directory_with(last, std::mem::take(&mut walked.policies), text)?;
            let areas =
                walked.attributes.as_ref().map(|attributes| attributes.areas.clone()).unwrap_or_default();
            let metadata = walked
                .attributes
                .clone()
                .map(|attributes| Metadata::from_wire(inode, attributes))
                .transpose()?;
            let entry = names.get(depth).filter(|_| inode.is_file()).map(|name| pb::Entry {
                name: name.clone(),
                target: walked.target().0,
                created_at: walked.created_at.0,
                version: walked.version,
                key_state: walked.key_state,
                ..pb::Entry::default()
            });
            let key_state = walked.key_state.unwrap_or_default();
            let opened = (opens && inode.is_file() && metadata.is_some()).then(|| (walked.opened(), what));
            Ok(Reached { depth, directory, inode, named_at, metadata, areas, entry, key_state, opened })
        })
    }
}
