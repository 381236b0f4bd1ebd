//! Finishes a file without giving it a name, so that its writer can read it and share its data with other
//! files.

use bytes::Bytes;
use eggs_proto::pb::write_op;
use eggs_proto::{InodeId, pb};

use super::EdenFile;
use crate::contents::span_writer::eden_reply;
use crate::contents::unpublished::Unpublished;
use crate::error::{ClientError, Result, if_found};
use crate::types::Replace;

/// A finished file that is not in any directory. The file exists until this value is dropped, and afterwards
/// for as long as other files share its data.
#[doc(hidden)]
#[derive(Debug)]
pub struct Parked {
    pub inode: InodeId,
    /// An unfinished (eden) file that keeps the unnamed file alive by sharing all of its data.
    _keeper: Unpublished,
}

impl EdenFile {
    /// Finishes the file without a name. The call can be retried after an error.
    pub async fn park(&mut self) -> Result<Parked> {
        let link = self.linking(&Bytes::new(), Replace::Refuse, 0).await?;
        let inode = InodeId(link.file);
        let op = write_op::Op::LinkEden(pb::LinkEden { parks: true, ..link });
        let may_be_parked = std::mem::replace(&mut self.may_be_linked, true);
        let (mut results, keeper) = Unpublished::begin(&self.client.shared, inode.shard(), vec![op]).await?;
        let result = results.pop().ok_or_else(|| ClientError::other_reply("write"))?;
        // If the reply to an earlier request was lost, this client does not know the keep-alive file (keeper)
        // that the request created. That file remains until its deadline.
        if let Err(error) = eden_reply(result, &self.what)
            && (!may_be_parked || if_found(self.client.stat_inode(inode).await)?.is_none())
        {
            self.may_be_linked = false;
            return Err(error);
        }
        self.mark_published(inode);
        Ok(Parked { inode, _keeper: keeper })
    }
}
