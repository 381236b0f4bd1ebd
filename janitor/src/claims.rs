//! Finds the redundancy that is required of a file version (its claims), using recently read snapshots and
//! policies (JA-14).

use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_client::upkeep::{ClaimFinder, RedundancyClaim};
use eggs_client::{ClientError, Entry};
use eggs_proto::InodeId;
use eggs_proto::limits::LEVEL_PAST;
use tokio::sync::Mutex;

use crate::context::JanitorContext;

/// The janitor's tasks notice changed policies after this time at the latest.
pub(crate) const POLICIES_FRESH: Duration = Duration::from_secs(10);

/// A short-lived cache for finding the redundancy that is required of files. Each job and each round has its
/// own, so it reflects all changes made before that job or round began.
#[derive(Debug, Default)]
pub(crate) struct RecentClaims(Mutex<Option<(Instant, Arc<ClaimFinder>)>>);

impl RecentClaims {
    /// Returns the redundancy requirements (claims) that apply to a file version, like [`ClaimFinder::on`].
    pub async fn on(
        &self,
        context: &JanitorContext,
        version: InodeId,
        listed: Option<(InodeId, &Entry)>,
    ) -> Result<Vec<RedundancyClaim>, ClientError> {
        // Hosts running 0.1.0 have no snapshots, former names, links or shared references.
        if context.map.get().level < LEVEL_PAST {
            return Ok(Vec::new());
        }
        self.search(context).await?.on(version, listed).await
    }

    async fn search(&self, context: &JanitorContext) -> Result<Arc<ClaimFinder>, ClientError> {
        let mut recent = self.0.lock().await;
        if let Some((_, search)) = recent.as_ref().filter(|(since, _)| since.elapsed() < POLICIES_FRESH) {
            return Ok(Arc::clone(search));
        }
        let level = context.map.get().level;
        let search = Arc::new(context.upkeep.claims(level).await?);
        *recent = Some((Instant::now(), Arc::clone(&search)));
        Ok(search)
    }
}
