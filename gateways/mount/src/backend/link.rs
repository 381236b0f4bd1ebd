//! link(2).

use eggs_client::Replace;
use eggs_client::internal::Internal;
use eggs_mount_core::request::NameInDir;
use eggs_mount_core::{Answer, Errno, NodeId};
use eggs_proto::InodeId;

use crate::backend::errors::MountCallError;
use crate::backend::found;
use crate::dispatch::RunningMount;

impl RunningMount {
    /// Returns whether a file may have hard links. This asks the cluster, since another host may have linked
    /// the file after it was opened here.
    pub async fn may_have_links(&self, node: NodeId) -> bool {
        let Some(version) = self.names().unlinked_version(node) else { return true };
        match self.cluster.client.stat_inode(version).await {
            Ok(file) => {
                let Some(links) = found(file).attributes.links else { return false };
                self.names().move_to_anchor(node, links);
                true
            }
            // Assume hard links unless the cluster refused the request. The next publication finds out.
            Err(error) => error.refusal().is_none(),
        }
    }

    /// Makes sure that the mount knows a file's hard links. Call this before a file that is being written
    /// loses a name. Otherwise a link that is still queued and the removal would be merged into a move, and
    /// the writer would consider the file removed.
    pub async fn settle_links(&self, node: Option<NodeId>) {
        let Some(node) = node.filter(|_| Internal(&self.cluster.client).defers()) else { return };
        let may_be_linked = self.names().is_open_with_unseen_link(node);
        if may_be_linked {
            self.may_have_links(node).await;
        }
    }

    /// Creates a hard link, for a [`Call::Link`](eggs_mount_core::Call::Link).
    pub(super) async fn hard_link(
        &self,
        node: NodeId,
        from: &NameInDir,
        known: (InodeId, u64),
        to: &NameInDir,
    ) -> Result<Answer, MountCallError> {
        let new = self.writable.shared.directory(to.directory).await?;
        let old = if from.directory.is_anchor() {
            self.cluster.directory(from.directory)?
        } else {
            self.writable.shared.directory(from.directory).await?
        };
        if !old.allows_hard_links() || !new.allows_hard_links() {
            return Err(Errno::PERM.into());
        }
        // Many programs commit a file by linking it, so everything that was written must be visible under the
        // new name.
        let _pause = match self.writable.get(node) {
            Some(file) => {
                file.sync().await?;
                Some(file.pause().await?)
            }
            None => None,
        };
        // Most closed files that get their first hard link lose the old name next, so do not fetch the link's
        // hidden directory (anchor).
        let is_plain = self.names().is_closed_plain_file(node);
        if is_plain && let Some(at) = old.queue_link((&from.name, known.0), &new, &to.name).await? {
            return Ok(Answer::Changed(Some(at)));
        }
        let made = old.link_to((&from.name, Some(known)), &new, &to.name, Replace::Refuse).await?;
        if self.names().is_closed_plain_file(node) {
            return Ok(Answer::Changed(made.at));
        }
        Ok(Answer::Linked(found(self.cluster.client.stat_inode(made.inode).await?), made.at))
    }
}
