//! Finds mirrored directories in a cluster that no follower keeps up to date. They are located through the
//! snapshots that sync rounds leave.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_client::{Client, Result};
use eggs_proto::InodeId;
use eggs_proto::settings::{FOLLOWER_KEY, is_follower_snapshot};
use eggs_proto::text::utc_minute;
use futures_util::future::BoxFuture;

use super::record::StoredFollowState;
use super::replica::HOLDER_KEY;
use crate::Trees;
use crate::error::unless_missing;

/// Time without a sync round after which a follower counts as stopped. An idle follower completes a round
/// every minute, and one that waits for a shrinking source does so within an hour.
const LATE_AFTER: Duration = Duration::from_secs(2 * 3600);

impl Trees {
    /// Returns a human-readable line for each copy that no [`Follower`](super::Follower) keeps up to date,
    /// with its path and the reason.
    pub fn stopped_followers(&self) -> BoxFuture<'_, Result<Vec<String>>> {
        Box::pin(async move {
            let snapshots = self.client.snapshots().await?.into_iter();
            let of_rounds = snapshots.filter(|snapshot| is_follower_snapshot(&snapshot.name));
            let mut stopped = Vec::new();
            for (copy, path) in
                of_rounds.map(|snapshot| (snapshot.directory, snapshot.path)).collect::<BTreeMap<_, _>>()
            {
                let problem = unless_missing(problem(&self.client, copy).await)?.flatten();
                stopped.extend(problem.map(|problem| format!("{path} ({problem})")));
            }
            Ok(stopped)
        })
    }
}

async fn problem(client: &Client, copy: InodeId) -> Result<Option<String>> {
    let directory = client.directory_inode(copy).await?;
    let record = directory.key(FOLLOWER_KEY)?.get().await?;
    let Some(stored) = record.and_then(|key| serde_json::from_slice::<StoredFollowState>(&key.value).ok())
    else {
        return Ok(None);
    };
    if !stored.problem.is_empty() {
        return Ok(Some(stored.problem));
    }
    if directory.key(HOLDER_KEY)?.get().await?.is_none() {
        return Ok(Some("its follower is not running".to_owned()));
    }
    let last = eggs_proto::Time(stored.own_until_ns);
    Ok((client.now().since(last) > LATE_AFTER)
        .then(|| format!("not synced since {}", utc_minute(client.date_of(last)))))
}
