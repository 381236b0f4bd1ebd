//! Monitors quotas: reports the nearly full ones in the heartbeat, and enforces history limits. Also reports
//! the directories that store files without parity, and what to do when the disks fill up.
//!
//! Only the chosen janitor does this, and only after a shard has logged something, so an idle cluster stays
//! asleep.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use eggs_client::{ClientError, HistoryRange, Usage};
use eggs_janitor_core::limits::nearly_full;
use eggs_proto::limits::{LEVEL_0_4_0, LEVEL_TOTALS, SHARDS};
use eggs_proto::{InodeId, ShardId, Time, pb};
use eggs_trees::{ClusterPath, TreePath, Trees, is_space_short};

use crate::collect::limit;
use crate::context::JanitorContext;

const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// A pause is this many times as long as the round before it.
const PAUSE_FACTOR: u32 = 4;
/// History that stays above its limit is recounted this many times per grace period, because entries become
/// removable as their grace period ends and as snapshots expire.
const COUNTS_PER_GRACE: u64 = 4;
/// The search for policies without parity queries all shards, so it runs at most once in this many rounds.
const ROUNDS_PER_SEARCH: u32 = 6;
/// The janitor warns this long before the disks will be full.
const WARNING_TIME: Duration = Duration::from_hours(7 * 24);
/// Interval for reading the forecast, which changes slowly.
const FORECAST_INTERVAL: Duration = Duration::from_mins(10);

pub(crate) async fn run(context: &JanitorContext) {
    let mut watch = QuotaMonitor::default();
    let mut pause = PAUSE_MIN;
    loop {
        tokio::time::sleep(pause.max(context.collect_interval())).await;
        context.until_next_round(|map| context.is_chosen(map) && map.level >= LEVEL_TOTALS).await;
        let began = Instant::now();
        if let Err(error) = watch.round(context).await {
            tracing::debug!(%error, "cannot check the quotas");
        }
        pause = began.elapsed().saturating_mul(PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
    }
}

/// The last count of a history that exceeds its limit.
#[derive(Debug, Clone, Copy)]
struct LastHistoryCount {
    past_bytes: u64,
    limit: u64,
    /// Bytes of history that cannot be removed to meet the limit.
    fixed_bytes: u64,
    again_at: Time,
}

#[derive(Default)]
struct QuotaMonitor {
    /// The sum of the shards' log indexes before the last complete check of the quotas.
    logged: Option<u64>,
    histories: BTreeMap<InodeId, LastHistoryCount>,
    /// The sum of the shards' log indexes before the last search for policies without parity.
    searched: Option<u64>,
    rounds_until_search: u32,
    forecast_read_at: Option<Instant>,
    /// The sum of the shards' log indexes before the last advice on free space.
    advised: Option<u64>,
}

impl QuotaMonitor {
    async fn round(&mut self, context: &JanitorContext) -> eggs_trees::Result {
        // Fetch a fresh map, because the janitor's own map is not renewed when only the shards' log indexes
        // change.
        let map = context.client.cluster_map().await.map_err(about_cluster)?;
        let shards = map.groups.iter().filter(|place| place.group < u32::from(SHARDS));
        let logged = shards.map(|place| place.applied_index).fold(0, u64::wrapping_add);
        let now = context.now();
        if let Err(error) = self.look_at_space(context, &map, logged).await {
            tracing::debug!(%error, "cannot find out what uses the space");
        }
        let is_due = context.collects() && self.histories.values().any(|counted| counted.again_at <= now);
        if is_due || self.logged != Some(logged) {
            self.logged = self.look_at_quotas(context).await?.then_some(logged);
        }
        self.look_at_parity(context, &map, logged).await.map_err(about_cluster)
    }

    /// Reports when the disks will be full, and how to free space while it is short.
    async fn look_at_space(
        &mut self,
        context: &JanitorContext,
        map: &pb::ClusterMapReply,
        logged: u64,
    ) -> eggs_trees::Result {
        if self.forecast_read_at.is_none_or(|at| at.elapsed() >= FORECAST_INTERVAL) {
            self.forecast_read_at = Some(Instant::now());
            let history = context.client.cluster_history(HistoryRange::Month).await.map_err(about_cluster)?;
            let full_in =
                history.forecast.and_then(|forecast| forecast.full_in).filter(|&time| time < WARNING_TIME);
            context.limits.lock().full_in_seconds = full_in.map(|time| time.as_secs());
        }
        if !is_space_short(map) && context.limits.lock().full_in_seconds.is_none() {
            self.advised = None;
            context.limits.lock().space_advice = None;
        } else if self.advised != Some(logged) {
            let advice = Trees::new(&context.client).space_advice(&ClusterPath::root()).await?;
            context.limits.lock().space_advice = advice;
            self.advised = Some(logged);
        }
        Ok(())
    }

    /// Checks the quotas. Returns whether all history limits were handled.
    async fn look_at_quotas(&mut self, context: &JanitorContext) -> eggs_trees::Result<bool> {
        let root = context.upkeep.stored_totals(InodeId::ROOT).await.map_err(about_cluster)?;
        let has_quotas = root.and_then(|report| report.totals).is_some_and(|totals| totals.quotas > 0);
        let quotas = if has_quotas {
            Trees::new(&context.client).quotas_with_inodes(&ClusterPath::root()).await?
        } else {
            Vec::new()
        };
        let exceeded = quotas
            .iter()
            .filter_map(|(_, directory, usage)| {
                let limit = usage.limits.history_bytes.filter(|&limit| usage.past_bytes > limit)?;
                Some((*directory, (usage.past_bytes, limit)))
            })
            .collect::<BTreeMap<_, _>>();
        self.histories.retain(|directory, _| exceeded.contains_key(directory));
        // Report first, because removing history may take a long time.
        self.report(context, &quotas);
        let mut is_whole = true;
        for (directory, (past_bytes, limit)) in exceeded {
            is_whole &= self.enforce_history_limit(context, directory, past_bytes, limit).await;
        }
        self.report(context, &quotas);
        Ok(is_whole)
    }

    /// Enforces the history limit of one directory. Returns false if this must be retried.
    async fn enforce_history_limit(
        &mut self,
        context: &JanitorContext,
        top: InodeId,
        past_bytes: u64,
        limit: u64,
    ) -> bool {
        if !context.collects() || context.map.get().level < LEVEL_0_4_0 {
            return false;
        }
        let is_same = |last: &LastHistoryCount| last.past_bytes == past_bytes && last.limit == limit;
        if self.histories.get(&top).is_some_and(|last| is_same(last) && context.now() < last.again_at) {
            return true;
        }
        match limit::enforce(context, top, limit).await {
            Ok(fixed_bytes) => {
                let again_at = Time(context.now().0.saturating_add(context.grace_ns() / COUNTS_PER_GRACE));
                self.histories.insert(top, LastHistoryCount { past_bytes, limit, fixed_bytes, again_at });
                true
            }
            Err(error) => {
                tracing::debug!(%error, directory = %top, "cannot enforce a history limit");
                false
            }
        }
    }

    /// Reports the nearly full quotas. History that fills its limit is normal, so only the history that
    /// cannot be removed counts towards that limit here.
    fn report(&self, context: &JanitorContext, quotas: &[(TreePath, InodeId, Usage)]) {
        let described = quotas.iter().filter_map(|(path, directory, usage)| {
            let fixed_bytes = self.histories.get(directory).map_or(0, |counted| counted.fixed_bytes);
            let uses = [
                (nearly_full(usage.bytes, usage.limits.bytes), "bytes"),
                (nearly_full(usage.entries(), usage.limits.files), "files"),
                (nearly_full(fixed_bytes, usage.limits.history_bytes), "history"),
            ];
            let (percent, what) = uses.into_iter().max()?;
            Some(format!("{path} ({} % of its {what})", percent?))
        });
        context.limits.lock().nearly_full = pb::CountedPaths::of(described);
    }

    async fn look_at_parity(
        &mut self,
        context: &JanitorContext,
        map: &pb::ClusterMapReply,
        logged: u64,
    ) -> Result<(), ClientError> {
        self.rounds_until_search = self.rounds_until_search.saturating_sub(1);
        let mut counts = map.spans.iter().flat_map(|spans| &spans.counts).flat_map(|counts| &counts.shapes);
        let has_such = counts
            .any(|count| count.spans > 0 && count.shape.as_ref().is_some_and(|shape| shape.parity == 0));
        if !has_such {
            self.searched = None;
            context.limits.lock().without_parity = None;
        } else if self.searched != Some(logged) && self.rounds_until_search == 0 {
            self.rounds_until_search = ROUNDS_PER_SEARCH;
            let found = without_parity(context).await?;
            context.limits.lock().without_parity = Some(found);
            self.searched = Some(logged);
        }
        Ok(())
    }
}

/// Returns the live or deleted directories whose own policies ask for spans without parity.
async fn without_parity(context: &JanitorContext) -> Result<pb::CountedPaths, ClientError> {
    let mut found = pb::CountedPaths::default();
    for shard in ShardId::all() {
        let mut after = InodeId::NULL;
        loop {
            let page = context.upkeep.directories_of_shard(shard, after, false).await?;
            for place in page.directories.iter().filter(|place| place.lacks_parity) {
                if found.paths.len() < pb::CountedPaths::PATHS_MAX {
                    found.insert(&context.upkeep.path_of(InodeId(place.directory)).await?);
                } else {
                    found.count += 1;
                }
            }
            after = InodeId(page.looked_at);
            if after.is_null() {
                break;
            }
        }
    }
    Ok(found)
}

fn about_cluster(error: ClientError) -> eggs_trees::Error {
    eggs_trees::Error::of("", error)
}
