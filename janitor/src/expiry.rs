//! Deletes the files that are older than the `expire` policy allows (ADR 0082). They stay in history, like
//! any deleted file.
//!
//! The walk in `aging` only finds candidates. `directory` checks them again just before it unlinks them
//! (JA-16), `prune` removes the directories that S3 created for them, and `uploads` aborts multipart uploads.
//!
//! Only the chosen janitor does this, and only when a file is due or a shard has logged something, so an idle
//! cluster stays asleep.

mod directory;
mod prune;
mod uploads;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use eggs_client::{Census, ClientError};
use eggs_janitor_core::expiry::EffectiveExpiry;
use eggs_janitor_core::places::Places;
use eggs_janitor_core::tiers::RoundPacer;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::retention::ALL_TIME;
use eggs_proto::{InodeId, ShardId, Time, pb};
use eggs_rules::doubt::DestructiveWork;
use eggs_s3_core::key::UPLOADS;
use futures_util::{StreamExt as _, stream};

use crate::aging::{self, AgingScanResult, AgingWalk, AgingWalkState, is_gone};
use crate::context::JanitorContext;

const PAUSE_MIN: Duration = Duration::from_millis(100);
const SHARDS_IN_FLIGHT: usize = 16;

pub(crate) async fn run(context: &JanitorContext) {
    let mut known = ExpiryState::default();
    let mut pace = RoundPacer::default();
    let mut pause = context.settings.tier_interval;
    loop {
        tokio::time::sleep(pause.max(PAUSE_MIN)).await;
        context.until_next_round(|map| may_delete(context, map)).await;
        let began = Instant::now();
        let mut round = ExpiryRound { context, places: Places::default(), next_at: Time::MAX, deleted: 0 };
        if let Err(error) = known.update(&mut round).await {
            round.failed(&error);
        }
        known.next_at = round.next_at;
        if round.deleted > 0 {
            tracing::info!(names = round.deleted, "deleted expired files");
        }
        let idle_for = if round.deleted == 0 { began.elapsed() } else { Duration::ZERO };
        pause = pace.pause_after(idle_for, context.settings.tier_interval);
    }
}

fn may_delete(context: &JanitorContext, map: &pb::ClusterMapReply) -> bool {
    context.is_chosen(map) && map.level >= LEVEL_0_4_0 && !DestructiveWork::Collection.waits(map)
}

/// Whether a directory has its own `expire` policy, or had one recently.
fn is_top(place: &pb::DirectoryPlaces) -> bool {
    let Some(own) = place.retention.as_ref().filter(|_| place.owner != 0) else { return false };
    let former = own.before.iter().filter_map(|former| former.kept);
    former.chain(own.kept).any(|kept| kept.expire_ns.is_some())
}

/// Returns the expiry age in force in a directory. Fetches the ancestors that `places` lacks.
async fn expiry_of(
    context: &JanitorContext,
    places: &mut Places,
    directory: InodeId,
) -> Result<EffectiveExpiry, ClientError> {
    loop {
        let missing = places.missing(directory);
        if missing.is_empty() {
            return Ok(EffectiveExpiry::of(places, directory, context.now()));
        }
        places.learn(&missing, context.upkeep.places(&missing).await?);
    }
}

/// State carried over from the last round.
#[derive(Default)]
struct ExpiryState {
    /// For each shard, the directories with their own `expire` policy (tops), and the shard's log index from
    /// before they were listed.
    shards: BTreeMap<ShardId, (u64, Vec<InodeId>)>,
    trees: BTreeMap<InodeId, ExpiringTree>,
    /// The time at which a round is needed, even if no shard logs anything.
    next_at: Time,
}

struct ExpiringTree {
    age_ns: u64,
    /// The state from the last walk, or `None` if the next round must walk the whole tree.
    walked: Option<AgingWalkState>,
}

impl ExpiryState {
    async fn update(&mut self, round: &mut ExpiryRound<'_>) -> Result<(), ClientError> {
        let context = round.context;
        // The janitor's own map is not renewed when only the log indexes change.
        let map = context.client.cluster_map().await?;
        if !may_delete(context, &map) {
            round.again_at(Time::ZERO);
            return Ok(());
        }
        if !self.find_tops(context, &map).await? && context.now() < self.next_at {
            round.again_at(self.next_at);
            return Ok(());
        }
        let with_policy = self.shards.values().flat_map(|(_, tops)| tops).copied().collect::<BTreeSet<_>>();
        // A tree whose own `expire` policy was removed is still tracked while it inherits one, because the
        // walk of the enclosing tree has skipped it.
        let tops = with_policy.iter().chain(self.trees.keys()).copied().collect::<BTreeSet<_>>();
        if tops.is_empty() {
            return Ok(());
        }
        let at = context.now();
        let census = context.client.census_after(at).await?;
        for &top in &tops {
            match self.top(round, top, &tops, (&census, at)).await {
                Err(error) if !is_gone(&error) => round.failed(&error),
                _ => {}
            }
        }
        self.trees.retain(|top, tree| tree.age_ns != ALL_TIME || with_policy.contains(top));
        Ok(())
    }

    /// Fetches the directories with their own `expire` policy (tops) from the shards that have logged
    /// something since the last request. Returns whether there were any such shards.
    async fn find_tops(
        &mut self,
        context: &JanitorContext,
        map: &pb::ClusterMapReply,
    ) -> Result<bool, ClientError> {
        let indexes = map
            .groups
            .iter()
            .filter_map(|group| Some((ShardId::try_from(group.group).ok()?, group.applied_index)));
        let logged =
            indexes.filter(|(shard, index)| self.shards.get(shard).is_none_or(|(known, _)| known != index));
        let ask =
            |(shard, index)| async move { (shard, index, aging::tops_of(context, shard, is_top).await) };
        let questions = logged.map(ask).collect::<Vec<_>>();
        let has_logged = !questions.is_empty();
        let mut answers = stream::iter(questions).buffer_unordered(SHARDS_IN_FLIGHT);
        while let Some((shard, index, tops)) = answers.next().await {
            self.shards.insert(shard, (index, tops?));
        }
        Ok(has_logged)
    }

    async fn top(
        &mut self,
        round: &mut ExpiryRound<'_>,
        top: InodeId,
        tops: &BTreeSet<InodeId>,
        census: (&Census, Time),
    ) -> Result<(), ClientError> {
        let context = round.context;
        let EffectiveExpiry { age_ns, changes_at } = expiry_of(context, &mut round.places, top).await?;
        round.again_at(changes_at);
        let before = self.trees.insert(top, ExpiringTree { age_ns, walked: None });
        if age_ns == ALL_TIME {
            return Ok(());
        }
        let entry = context.upkeep.entry_of_directory(top).await?;
        // The directory was removed, or is being moved. The end of a move is logged, which starts another
        // round.
        if entry.is_none() && top != InodeId::ROOT {
            self.trees.insert(top, ExpiringTree { age_ns: ALL_TIME, walked: None });
            return Ok(());
        }
        if let Some(uploads) = entry.filter(|entry| entry.name == UPLOADS) {
            return round.uploads(&uploads, age_ns).await;
        }
        let before = before.filter(|tree| tree.age_ns == age_ns).and_then(|tree| tree.walked);
        let walked = round.tree(AgingWalk::new(context, top, tops, census, before), age_ns).await?;
        round.again_at(walked.as_ref().map_or(Time::ZERO, AgingWalkState::next_at));
        self.trees.insert(top, ExpiringTree { age_ns, walked });
        Ok(())
    }
}

struct ExpiryRound<'a> {
    context: &'a JanitorContext,
    /// The parents and policies of the directories with their own `expire` policy. These may be as old as the
    /// round, so no file is deleted based on them alone.
    places: Places,
    next_at: Time,
    /// Number of files and uploads deleted.
    deleted: u64,
}

impl ExpiryRound<'_> {
    /// Walks a tree and deletes its expired files. Returns `None` if the walk was incomplete.
    async fn tree(
        &mut self,
        mut walk: AgingWalk<'_>,
        age_ns: u64,
    ) -> Result<Option<AgingWalkState>, ClientError> {
        let mut is_complete = true;
        while let Some((stop, glance)) = walk.next().await? {
            match self.directory(stop.directory, age_ns, glance).await {
                Ok(found) => walk.note(stop, found),
                Err(error) if is_gone(&error) => walk.note(stop, AgingScanResult::default()),
                Err(error) if error.is_unreachable() => return Err(error),
                Err(error) => {
                    self.failed(&error);
                    is_complete = false;
                }
            }
            if !self.goes_on() {
                return Ok(None);
            }
        }
        Ok(is_complete.then(|| walk.end()))
    }

    fn goes_on(&self) -> bool {
        may_delete(self.context, &self.context.map.get())
    }

    fn again_at(&mut self, time: Time) {
        self.next_at = self.next_at.min(time);
    }

    /// Records a failure, so that the next round tries again. Only the first failure of a round is logged.
    fn failed(&mut self, error: &ClientError) {
        metrics::counter!("eggs_janitor_expiry_failures_total").increment(1);
        if !self.next_at.is_unset() {
            tracing::warn!(%error, "cannot delete some expired files yet");
        }
        self.again_at(Time::ZERO);
    }
}
