//! Looks up the access areas (trees with grants) that a directory belongs to (ADR 0055).

use std::time::{Duration, Instant};

use eggs_proto::{InodeId, pb};

use crate::Client;
use crate::error::Result;

/// How long a directory's access areas are cached. For this long after a grant creates an area, a running
/// program may still create files in it that share data from outside the area.
const AREAS_KEPT: Duration = Duration::from_secs(5);
/// The cache is cleared when it contains the access areas of this many directories.
const DIRECTORIES_MAX: usize = 1024;

impl Client {
    /// Returns the access areas of a directory from a short-lived cache, so that saving a file repeatedly
    /// does not cost a request each time.
    pub(crate) async fn recent_areas_of(&self, directory: InodeId) -> Result<Vec<u64>> {
        let known = self.shared.areas.lock().get(&directory).cloned();
        if let Some((_, areas)) = known.filter(|(at, _)| at.elapsed() < AREAS_KEPT) {
            return Ok(areas);
        }
        let at = Instant::now();
        let areas = self.areas_of(directory).await?;
        let mut kept = self.shared.areas.lock();
        if kept.len() == DIRECTORIES_MAX {
            kept.clear();
        }
        kept.insert(directory, (at, areas.clone()));
        Ok(areas)
    }

    /// Returns the access areas that a directory is in. An open cluster has no access areas, so no request is
    /// sent to it.
    #[doc(hidden)]
    pub async fn areas_of(&self, directory: InodeId) -> Result<Vec<u64>> {
        if !self.shared.map().is_closed {
            return Ok(Vec::new());
        }
        self.shared.forget_attributes(directory);
        let stat = self.shared.ask_about(directory, pb::Stat { inode: directory.0, at: 0 }).await?;
        Ok(stat.attributes.unwrap_or_default().areas)
    }
}
