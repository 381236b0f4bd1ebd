//! In which areas a directory is (ADR 0055).

use eggs_proto::{InodeId, pb};

use crate::Client;
use crate::error::{ClientError, Refusal, Result};

impl Client {
    /// The areas of a directory, and its parent. An open cluster has no areas, and is not asked.
    pub(crate) async fn areas_of(&self, directory: InodeId) -> Result<(Vec<u64>, InodeId)> {
        if !self.shared.map().is_closed {
            return Ok((Vec::new(), InodeId::NULL));
        }
        let stat = self.shared.ask_about(directory, pb::Stat { inode: directory.0, at: 0 }).await?;
        let pb::Attributes { areas, parent, .. } = stat.attributes.unwrap_or_default();
        Ok((areas, InodeId(parent.unwrap_or_default())))
    }

    /// Refuses to let another directory take the place of one that has grants. They belong to the directory and not to its path, so they
    /// would end.
    #[doc(hidden)]
    pub async fn check_not_granted(&self, inode: InodeId, path: &str) -> Result<()> {
        if !inode.is_directory() {
            return Ok(());
        }
        let (areas, parent) = self.areas_of(inode).await?;
        if areas.is_empty() || parent.is_null() || self.areas_of(parent).await?.0 == areas {
            return Ok(());
        }
        let reason = "its grants would end with it; grant the directory above, or revoke them first";
        Err(ClientError::refused(Refusal::Other, reason, path))
    }
}
