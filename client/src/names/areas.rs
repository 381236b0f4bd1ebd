//! In which areas a directory is (ADR 0055).

use std::time::{Duration, Instant};

use eggs_proto::{InodeId, pb};

use crate::Client;
use crate::error::{ClientError, Refusal, Result};

/// For this long after a grant, a running program may still borrow into the area from outside.
const AREAS_KEPT: Duration = Duration::from_secs(5);
/// When the areas of this many directories are kept, all are forgotten.
const DIRECTORIES_MAX: usize = 1024;

impl Client {
    /// The areas of a directory. A file that is saved again and again does not ask each time.
    pub(crate) async fn recent_areas_of(&self, directory: InodeId) -> Result<Vec<u64>> {
        let known = self.shared.areas.lock().get(&directory).cloned();
        if let Some((_, areas)) = known.filter(|(at, _)| at.elapsed() < AREAS_KEPT) {
            return Ok(areas);
        }
        let (at, (areas, _)) = (Instant::now(), self.areas_of(directory).await?);
        let mut kept = self.shared.areas.lock();
        if kept.len() == DIRECTORIES_MAX {
            kept.clear();
        }
        kept.insert(directory, (at, areas.clone()));
        Ok(areas)
    }

    /// The areas of a directory, and its parent. An open cluster has no areas, and is not asked.
    async fn areas_of(&self, directory: InodeId) -> Result<(Vec<u64>, InodeId)> {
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
