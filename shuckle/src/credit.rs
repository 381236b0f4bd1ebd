//! Handles `TakeCredit`, the request for quota credit: reads directory locations and sizes from the shards,
//! and runs the usage counts that [`eggs_shuckle_core::credit`] requests.

use std::collections::HashMap;
use std::time::Duration;

use eggs_client::ClientError;
use eggs_consensus::Views;
use eggs_machine::Table;
use eggs_proto::lineage::Lineage;
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::{InodeId, Message, RegistryError, ServiceError, SessionId, Time, pb};
use eggs_shuckle_core::credit::{QuotaKeeper, first_quota};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::registry::{Registry, decode, encode, storage};
use crate::service::GROUP;

/// How long a request waits for usage counts, and for other callers' quota credit to expire. After that, the
/// sender retries.
const WAIT_MAX: Duration = Duration::from_millis(300);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Timeout for counting a tree's usage. While a shard is offline, a count reads the whole tree, which can
/// take long.
const COUNT_MAX: Duration = Duration::from_secs(600);
/// Maximum length of each list in a request. This is more than the client library ever needs for one write.
const LISTED_MAX: usize = 16_384;
const READS_AT_ONCE: usize = 16;
/// Maximum number of cached parents. When it is reached, the whole cache is cleared, since entries are only
/// useful for a second.
const PARENTS_MAX: usize = 65_536;

#[derive(Debug, Clone, Copy)]
struct CachedParent {
    /// The parent, or `None` if the directory is the root or is gone.
    directory: Option<InodeId>,
    own_quota: Option<pb::Quota>,
    read_at: Time,
}

#[derive(Debug, Default)]
pub(crate) struct QuotaCreditState {
    /// A cache of each directory's parent and quota. Without it, the shards of directories near the root
    /// would serve one read for each directory below them.
    parents: Mutex<HashMap<InodeId, CachedParent>>,
    counted: Notify,
}

fn failed(error: &ClientError) -> pb::Error {
    tracing::debug!(%error, "cannot read the data needed to check a quota");
    RegistryError::Busy.with("a shard is not responding")
}

impl Registry {
    pub(crate) async fn take_credit(&self, op: pb::TakeCredit) -> Result<pb::Credits, pb::Error> {
        if op.directories.len().max(op.measures.len()).max(op.wanted.len()) > LISTED_MAX {
            return Err(RegistryError::Malformed.with("too many quota queries in one request"));
        }
        self.inner.shell.consensus.observe(Time(op.now));
        if op.notes_quotas {
            self.note_quotas().await?;
        }
        let places = op
            .directories
            .iter()
            .map(|&id| self.quotas_above(InodeId(id), Time(op.since)))
            .collect::<Vec<_>>();
        let above = stream::iter(places).buffered(READS_AT_ONCE).try_collect().await?;
        let measures = op.measures.iter().map(|measure| self.measure(measure)).collect::<Vec<_>>();
        let measured = stream::iter(measures).buffered(READS_AT_ONCE).try_collect().await?;
        let needs_keeper = !op.wanted.is_empty() || op.ended_lease != 0;
        let credits = if needs_keeper { self.grant(&op).await? } else { pb::Credits::default() };
        Ok(pb::Credits { above, measured, ..credits })
    }

    async fn note_quotas(&self) -> Result<(), pb::Error> {
        let prepare = |view: &dyn Table, _: Time| match first_quota(view) {
            Ok(Some(command)) => Ok(command.encode_to_vec().into()),
            Ok(None) => Err(encode(Answer::Registered(pb::Registered::default()))),
            Err(error) => Err(encode(Answer::Error(storage(&error)))),
        };
        let shell = &self.inner.shell;
        let written = shell.consensus.write(GROUP, SessionId(0), 0, prepare);
        match decode(shell.agreed(GROUP, written).await?)? {
            Answer::Error(error) => Err(error),
            _ => Ok(()),
        }
    }

    async fn quotas_above(&self, directory: InodeId, since: Time) -> Result<pb::QuotasAbove, pb::Error> {
        let mut quotas = Vec::new();
        let mut lineage = Lineage::of(directory);
        while let Some(here) = lineage.missing() {
            let parent = self.parent_of(here, since).await?;
            if !parent.own_quota.is_none_or(|quota| quotas.contains(&quota)) {
                quotas.extend(parent.own_quota);
            }
            match parent.directory {
                Some(next) => lineage.add(next),
                None => return Ok(pb::QuotasAbove { quotas }),
            }
        }
        Err(RegistryError::Busy.with("a directory is being moved"))
    }

    async fn parent_of(&self, directory: InodeId, since: Time) -> Result<CachedParent, pb::Error> {
        let known = self.inner.credit.parents.lock().get(&directory).copied();
        if let Some(known) = known.filter(|known| known.read_at >= since) {
            return Ok(known);
        }
        let read_at = self.inner.shell.consensus.now();
        let client = self.inner.directories.client().await?;
        let (above, own_quota) = client.parent_and_quota(directory).await.map_err(|error| failed(&error))?;
        let parent = CachedParent { directory: above, own_quota, read_at };
        let mut parents = self.inner.credit.parents.lock();
        if parents.len() >= PARENTS_MAX {
            parents.clear();
        }
        parents.insert(directory, parent);
        Ok(parent)
    }

    async fn measure(&self, measure: &pb::Measure) -> Result<pb::Amount, pb::Error> {
        self.inner.directories.client().await?.measure(measure).await.map_err(|error| failed(&error))
    }

    fn with_keeper<R>(&self, with: impl FnOnce(&mut QuotaKeeper, Time) -> R) -> R {
        let now = self.inner.shell.consensus.now();
        with(self.inner.health.lock().keeper(self.inner.stopwatch.now(), now), now)
    }

    async fn grant(&self, op: &pb::TakeCredit) -> Result<pb::Credits, pb::Error> {
        let consensus = &self.inner.shell.consensus;
        let confirmed = consensus.now();
        // Confirm leadership first. A deposed leader must not grant quota credit, because the new leader
        // would not wait for that credit to expire (QU-3).
        let leads = |views: &Views<'_>, _: Time| views.get(GROUP).map(|_| Ok(()));
        self.as_leader(consensus.read(vec![GROUP], leads)).await?;
        if op.ended_lease != 0 {
            self.with_keeper(|keeper, now| keeper.end_lease(op.ended_lease, now));
        }
        let give_up_at = Instant::now() + WAIT_MAX;
        loop {
            let counted = self.inner.credit.counted.notified();
            let answer = self.with_keeper(|keeper, now| keeper.ask(op, confirmed, now));
            while let Some((directory, began)) =
                self.with_keeper(|keeper, now| Some((keeper.begin_count(op, now)?, now)))
            {
                tokio::spawn(self.clone().count(directory, began));
            }
            if answer.is_some() || Instant::now() >= give_up_at {
                return Ok(answer.unwrap_or_default());
            }
            let _ = timeout(LOOK_EVERY, counted).await;
        }
    }

    async fn count(self, directory: InodeId, began: Time) {
        let count = async {
            let client = self.inner.directories.client().await?;
            client.count_for_quota(directory, began).await.map_err(|error| failed(&error))
        };
        let found = timeout(COUNT_MAX, count).await.ok().and_then(Result::ok);
        if found.is_none() {
            tokio::time::sleep(LOOK_EVERY).await;
        }
        self.with_keeper(|keeper, _| keeper.end_count(directory, began, found));
        self.inner.credit.counted.notify_waiters();
    }
}
