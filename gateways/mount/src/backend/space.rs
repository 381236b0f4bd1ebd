//! Free space for `df`, taken from the registry's map of disks, as in `eggsctl df`.

use std::time::{Duration, Instant};

use eggs_client::{Client, InodeId, Policies, Result, Room, Space};
use tokio::sync::Mutex;

/// How long free space is cached. Disks report theirs about this often.
const SPACE_TTL: Duration = Duration::from_secs(2);

/// Timeout for fetching a user's own usage. After it, the previous figure is kept.
const OWN_USAGE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct SpaceCache(Mutex<CachedSpace>);

#[derive(Debug, Default)]
struct CachedSpace {
    asked_at: Option<Instant>,
    room: Room,
    own_bytes: u64,
}

impl SpaceCache {
    /// Returns the space for files with these policies. However many programs ask, the registry is asked once
    /// per [`SPACE_TTL`]. For a user without a cluster-wide role, only what the user may read below `root`
    /// counts as used.
    pub async fn get(&self, client: &Client, root: InodeId, policies: &Policies) -> Result<Space> {
        let mut known = self.0.lock().await;
        if known.asked_at.is_none_or(|asked_at| asked_at.elapsed() >= SPACE_TTL) {
            let asked_at = Instant::now();
            // A registry that has just become leader does not have reports from all disks yet.
            if let Some(room) = client.room().await? {
                known.room = room;
            }
            if client.is_limited()
                && let Ok(Ok(bytes)) = tokio::time::timeout(OWN_USAGE_TIMEOUT, own_bytes(client, root)).await
            {
                known.own_bytes = bytes;
            }
            known.asked_at = Some(asked_at);
        }
        let mut space = known.room.space_for(policies);
        if client.is_limited() {
            space.used = known.own_bytes;
            space.capacity = space.used.saturating_add(space.available);
        }
        Ok(space)
    }
}

/// Returns the bytes that the user can see below `root`. This uses stored totals, since exact ones would wake
/// all shards.
async fn own_bytes(client: &Client, root: InodeId) -> Result<u64> {
    Ok(client.census_within(Duration::ZERO).await?.visible_usage(root).await?.bytes)
}
