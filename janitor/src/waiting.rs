//! Moves the contents of small files from the metadata, where they wait, to blocks (SH-35, ADR 0093).
//!
//! The cluster map says which shards have such contents, so an idle cluster gets no requests. Only the chosen
//! (lead) janitor moves them, because a move must wait for its backups to a bucket (BK-6).

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_client::{ClientError, Refusal};
use eggs_proto::{InodeId, ShardId, pb};
use futures_util::stream::{self, StreamExt};

use crate::context::JanitorContext;

/// The pause between rounds, in which the files for the next batch arrive.
const INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a round in which every move has failed, for example because the disks are full.
const INTERVAL_AFTER_FAILURE: Duration = Duration::from_secs(10);
const SHARDS_IN_FLIGHT: usize = 4;
/// Maximum number of pages of one shard in a round. They hold all that a shard can have waiting, and the
/// limit keeps a shard that is refilled constantly from delaying the others.
const PAGES_MAX: usize = 17;

pub(crate) async fn run(context: &JanitorContext) {
    // The map is a few seconds old, so a shard that had work in the last round is visited in any case.
    let mut busy = BTreeSet::new();
    // The shards whose last visit has failed. Each is logged once, until a visit succeeds.
    let mut stuck = BTreeSet::new();
    loop {
        let has_work = |map: &pb::ClusterMapReply| !busy.is_empty() || reported(map).next().is_some();
        context.until(|map| context.is_chosen(map) && has_work(map)).await;
        let mut shards = std::mem::take(&mut busy);
        shards.extend(reported(&context.map.get()));
        let visit = |shard| async move { (shard, move_shard(context, shard).await) };
        let mut visits = stream::iter(shards).map(visit).buffer_unordered(SHARDS_IN_FLIGHT);
        let mut has_failed = false;
        while let Some((shard, moved)) = visits.next().await {
            match moved {
                Ok(bytes) => {
                    stuck.remove(&shard);
                    if bytes > 0 {
                        busy.insert(shard);
                    }
                }
                Err(error) => {
                    if stuck.insert(shard) {
                        tracing::warn!(%shard, %error, "cannot move the contents of small files from the metadata to blocks");
                    }
                    has_failed = true;
                }
            }
        }
        tokio::time::sleep(if has_failed && busy.is_empty() { INTERVAL_AFTER_FAILURE } else { INTERVAL })
            .await;
    }
}

/// Returns the shards whose leaders have reported waiting contents.
fn reported(map: &pb::ClusterMapReply) -> impl Iterator<Item = ShardId> {
    let places = map.groups.iter().filter(|place| place.waiting_bytes > 0);
    places.filter_map(|place| ShardId::try_from(place.group).ok())
}

/// Moves the waiting contents of a shard. Returns the number of bytes moved, or an error if every move failed.
pub(crate) async fn move_shard(context: &JanitorContext, shard: ShardId) -> Result<u64, ClientError> {
    let mut after = InodeId::NULL;
    let mut moved = 0;
    let mut failure = None;
    for _ in 0..PAGES_MAX {
        let _no_cut = context.backups.restripes.read().await;
        // The lock only excludes this janitor's backups, and another janitor may have been chosen meanwhile.
        if !context.works() {
            break;
        }
        let page = context.upkeep.waiting_files(shard, after).await?;
        after = page.files.last().map_or(after, |last| InodeId(last.file));
        for result in context.upkeep.move_to_blocks(page.files).await? {
            match result {
                Ok(bytes) => {
                    metrics::counter!("eggs_janitor_moved_to_blocks_bytes_total").increment(bytes);
                    moved += bytes;
                }
                // A file of the page was purged or restriped in the meantime.
                Err(error) if matches!(error.refusal(), Some(Refusal::Changed | Refusal::NotFound)) => {}
                Err(error) => failure = Some(error),
            }
        }
        if !page.more {
            break;
        }
    }
    failure.filter(|_| moved == 0).map_or(Ok(moved), Err)
}
