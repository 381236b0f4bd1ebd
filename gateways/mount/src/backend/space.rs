//! How much room there is, for `df`: what the registry's map says of the disks, as `eggsctl df` has it.

use std::time::{Duration, Instant};

use eggs_client::{Client, InodeId, Result, Space};
use tokio::sync::Mutex;

/// Disks report their room about as often.
const KNOWN_FOR: Duration = Duration::from_secs(2);

/// After this time, the former figure of a user's own part stays.
const OWN_PART_MAX: Duration = Duration::from_secs(1);

/// The room, and when it was asked for.
#[derive(Debug, Default)]
pub(crate) struct SpaceCache(Mutex<Option<(Instant, Space)>>);

impl SpaceCache {
    /// However many programs ask, the registry is asked once in [`KNOWN_FOR`]. For a user without a role, only what the user may read below
    /// `root` counts as used.
    pub async fn get(&self, client: &Client, root: InodeId) -> Result<Space> {
        let mut known = self.0.lock().await;
        if let Some((asked_at, space)) = *known
            && asked_at.elapsed() < KNOWN_FOR
        {
            return Ok(space);
        }
        let asked_at = Instant::now();
        // A registry that has just begun to lead has not heard of all disks.
        let mut space = client.space().await?.or(known.map(|(_, space)| space)).unwrap_or_default();
        if client.is_limited() {
            let own = tokio::time::timeout(OWN_PART_MAX, own_bytes(client, root)).await;
            space.used = own.ok().and_then(Result::ok).or(known.map(|(_, space)| space.used)).unwrap_or(0);
            space.capacity = space.used.saturating_add(space.available);
        }
        *known = Some((asked_at, space));
        Ok(space)
    }
}

/// By stored totals, since exact ones would wake all shards.
async fn own_bytes(client: &Client, root: InodeId) -> Result<u64> {
    Ok(client.census_within(Duration::ZERO).await?.visible_usage(root).await?.bytes)
}
