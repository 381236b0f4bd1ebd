//! Finds grants and access keys whose directories were removed, as well as stopped followers, and reports
//! them in the heartbeat.
//!
//! The registry has their rows, but only the shards know the directories. Exports and mounts notice such a
//! loss themselves.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_client::ClientError;
use eggs_proto::limits::LEVEL_AREAS;
use eggs_proto::{InodeId, pb};
use eggs_trees::Trees;
use tokio::time::sleep;

use crate::context::JanitorContext;

const INTERVAL: Duration = Duration::from_secs(10);
/// The pause after each directory, so that thousands of keys put no load on the shards.
const PAUSE: Duration = Duration::from_millis(20);

pub(crate) async fn run(context: &JanitorContext) {
    loop {
        sleep(INTERVAL).await;
        context.until_next_round(|map| context.is_chosen(map) && map.level >= LEVEL_AREAS).await;
        match round(context).await {
            Ok(lost) => *context.lost_directories.lock() = lost,
            Err(error) => tracing::debug!(%error, "cannot check the directories of grants and access keys"),
        }
    }
}

async fn round(context: &JanitorContext) -> Result<pb::LostDirectories, ClientError> {
    let granted = context.client.areas().await?.into_iter().filter(|area| area.grants > 0);
    let granted = granted.map(|area| (InodeId(area.directory), area.path.to_vec())).collect();
    let of_grants = removed(context, granted).await?;
    let keys = context.client.access_keys(None).await?;
    let roots = keys.into_iter().map(|key| (key.root, key.root_path)).collect();
    let of_access_keys = removed(context, roots).await?;
    let stopped = Trees::new(&context.client).stopped_followers().await?;
    let of_followers = pb::CountedPaths::of(stopped.into_iter().map(String::into_bytes));
    Ok(pb::LostDirectories { of_grants, of_access_keys, of_followers })
}

/// Returns the stored paths of the directories that were removed, each with the inode that `undelete` needs.
async fn removed(
    context: &JanitorContext,
    mut directories: BTreeMap<InodeId, Vec<u8>>,
) -> Result<Option<pb::CountedPaths>, ClientError> {
    directories.remove(&InodeId::ROOT);
    let mut paths = Vec::new();
    for (directory, path) in directories {
        let parent = match context.client.stat_inode(directory).await {
            Err(error) if error.is_not_found() => None,
            found => found?.parent,
        };
        if parent.is_none_or(InodeId::is_null) {
            paths.push([path, format!(" (inode {directory})").into_bytes()].concat());
        }
        sleep(PAUSE).await;
    }
    Ok(pb::CountedPaths::of(paths))
}
