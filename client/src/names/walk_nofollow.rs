//! A walk that follows no links, and says where it has stopped. The S3 gateway finds keys with it.

use bytes::Bytes;
use eggs_client_core::versions::KeyVersion;
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::BoxFuture;

use crate::Directory;
use crate::error::{ClientError, Result};
use crate::names::path::Path;
use crate::names::view::DirectoryView;
use crate::names::walk::{Walked, Want};
use crate::types::Metadata;

/// Where [`DirectoryView::reach`] has ended.
#[doc(hidden)]
#[derive(Debug)]
#[non_exhaustive]
pub struct Reached {
    /// How many of the names are directories, and the last of those.
    pub depth: usize,
    pub directory: Directory,
    /// That directory, or what the next name leads to.
    pub inode: InodeId,
    /// Since when the names lead there.
    pub named_at: Time,
    /// Of `inode`. It may be missing for a symbolic link.
    pub metadata: Option<Metadata>,
    pub areas: Vec<u64>,
    /// The last edge, if it leads to a file. For a hard link, its target is the link.
    pub entry: Option<pb::Entry>,
    /// Of the last edge.
    pub(crate) key_state: pb::KeyState,
    /// The spans of `inode`, if they were asked for.
    pub(crate) opened: Option<(pb::Opened, String)>,
}

impl Reached {
    /// The file as the living version of its key. It means nothing after a walk of the past.
    pub fn version(&self) -> Option<KeyVersion> {
        let entry = self.entry.clone()?;
        Some(KeyVersion::of(self.directory.versioned().as_ref(), self.directory.inode, entry))
    }
}

impl DirectoryView {
    /// Follows names until one is missing or no directory. It takes one request for each host on the way.
    #[doc(hidden)]
    pub fn reach(&self, names: Vec<Bytes>, opens: bool) -> BoxFuture<'_, Result<Reached>> {
        Box::pin(async move {
            let Directory { client, inode: start, .. } = &self.directory;
            let what = self.directory.what(&names.join(&b'/'));
            let want = Want {
                at: self.at,
                attributes: true,
                spans: opens,
                as_far: true,
                stops: true,
                ..Want::default()
            };
            let (mut walked, consumed) = client
                .walk_to_link(&self.directory.start(), &Path { names: names.clone() }, want, &what, None)
                .await?;
            let Walked { inode, directory, named_at, .. } = walked;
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
