//! Removes the former attributes of inodes from history. The shards decide which ones to remove, and need
//! only the instants of the snapshots to do so (SH-20).

use std::time::Instant;

use eggs_proto::{ShardId, pb};

use super::round::CollectionRound;

/// Removes all former attributes that were due when the round began. A shard that fails is left to the next
/// round.
pub(super) async fn collect(round: &CollectionRound<'_>, shards: Vec<u32>) {
    let pinned = round.pinned.clone();
    let removal = pb::Removal { pinned, pins_read_at: round.now.0, ..pb::Removal::default() };
    for shard in shards.into_iter().filter_map(|shard| u8::try_from(shard).ok()).map(ShardId) {
        while !round.is_stopped() {
            let began = Instant::now();
            match round.context.upkeep.collect_attributes(shard, removal.clone()).await {
                // Leave the shards to clients for at least half of the time.
                Ok(true) => tokio::time::sleep(began.elapsed()).await,
                Ok(false) => break,
                Err(error) => {
                    tracing::debug!(%error, %shard, "attributes not collected yet");
                    break;
                }
            }
        }
    }
}
