//! How much room there is, for `df`: what the registry's map says of the disks, as `eggsctl df` has it.

use std::time::{Duration, Instant};

use eggs_client::{Client, Result, Space};
use tokio::sync::Mutex;

/// Disks report their room about as often.
const KNOWN_FOR: Duration = Duration::from_secs(2);

/// The room, and when it was asked for.
#[derive(Debug, Default)]
pub(crate) struct SpaceCache(Mutex<Option<(Instant, Space)>>);

impl SpaceCache {
    /// However many programs ask, the registry is asked once in [`KNOWN_FOR`].
    pub async fn get(&self, client: &Client) -> Result<Space> {
        let mut known = self.0.lock().await;
        if let Some((asked_at, space)) = *known
            && asked_at.elapsed() < KNOWN_FOR
        {
            return Ok(space);
        }
        let asked_at = Instant::now();
        // A registry that has just begun to lead has not heard of all disks.
        let space = client.space().await?.or(known.map(|(_, space)| space)).unwrap_or_default();
        *known = Some((asked_at, space));
        Ok(space)
    }
}
