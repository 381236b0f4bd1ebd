//! Balances how full disks are: moves blocks from the fullest disk to disks that are emptier than the average
//! (JA-7).

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_client::ClientError;
use eggs_janitor_core::rebalance::{Choice, Cursor, Plan, plan};
use eggs_janitor_core::{Share, SpanKey};
use eggs_proto::{BlockServiceId, InodeId, ShardId, pb};
use futures_util::stream::{self, StreamExt};
use pb::JanitorTaskKind::JanitorTaskRebalance as Rebalance;

use crate::context::{JanitorContext, PAGE};
use crate::repair::scan::{FILES_IN_FLIGHT, ShardFailures, present};
use crate::repair::span;

/// The pause between plans. Meanwhile the registry learns how full the disks are after the last moves.
const PLAN_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) async fn run(context: &JanitorContext) {
    if context.settings.no_rebalance {
        std::future::pending::<()>().await;
    }
    let mut cursors: BTreeMap<BlockServiceId, Cursor> = BTreeMap::new();
    loop {
        tokio::time::sleep(PLAN_INTERVAL).await;
        let share = context.until_it_shares().await;
        let disks = context.disks();
        cursors.retain(|&id, _| disks.knows(id));
        // Repair comes first: it needs the disks, and changes how full they are.
        let Some(plan) = plan(&disks).filter(|_| !context.is_repairing() && context.may_tidy()) else {
            context.board.retain(Rebalance, |_| false);
            continue;
        };
        context.board.retain(Rebalance, |about| about == plan.from.0);
        if let Err(error) = carry_out(context, &plan, share, cursors.entry(plan.from).or_default()).await {
            tracing::debug!(%error, "balancing continues later");
            context.board.say(Rebalance, plan.from.0, context.now(), error);
        }
    }
}

async fn carry_out(
    context: &JanitorContext,
    plan: &Plan,
    share: Share,
    cursor: &mut Cursor,
) -> Result<(), ClientError> {
    let mut choice = Choice::new(plan, share, cursor, context.now());
    let mut unanswered = ShardFailures::default();
    while let Some((shard, after)) = choice.next_page() {
        let listed = choose_in_page(context, plan.from, shard, after, &mut choice).await;
        if unanswered.note(shard, listed).is_none() {
            choice.skip_shard();
        }
    }
    let Choice { spans, bytes, .. } = choice;
    context.board.update(Rebalance, plan.from.0, context.now(), |task| {
        task.spans_total = task.spans_done + spans.len() as u64;
        task.bytes_total = task.bytes_done + bytes;
        task.state.clear();
    });
    // All janitors read the same disk, so they divide one janitor's concurrency limit among themselves.
    let in_flight = share.part_of(context.settings.repairs_in_flight.into()) as usize;
    stream::iter(spans).for_each_concurrent(in_flight, |key| relieve(context, plan, share, key)).await;
    unanswered.result()
}

async fn choose_in_page(
    context: &JanitorContext,
    from: BlockServiceId,
    shard: ShardId,
    after: InodeId,
    choice: &mut Choice<'_>,
) -> Result<(), ClientError> {
    let page = context.upkeep.files_of_service(shard, from.0, after, PAGE).await?;
    let disks = context.disks();
    let files: Vec<pb::ServiceFile> = page.files.iter().filter(|file| choice.reads(file)).copied().collect();
    let spans =
        stream::iter(files).map(|file| async move { (file, context.client.spans(InodeId(file.file)).await) });
    let mut spans = spans.buffered(FILES_IN_FLIGHT);
    while let Some((file, spans)) = spans.next().await {
        choice.offer(&file, &present(spans)?, &disks);
        if choice.is_made() {
            return Ok(());
        }
    }
    choice.end_of_page(&page);
    Ok(())
}

/// Moves a span's block off the source disk of a rebalancing plan, unless the plan is out of date.
async fn relieve(context: &JanitorContext, plan: &Plan, share: Share, key: SpanKey) {
    let only: Vec<u64> = plan.takers(&context.disks()).iter().map(|id| id.0).collect();
    if only.is_empty() || context.share() != share || context.is_repairing() {
        return;
    }
    match span::relieve(context, key, plan.from, &only).await {
        Ok(fixed) => context.board.update(Rebalance, plan.from.0, context.now(), |task| {
            task.spans_done += 1;
            task.bytes_done += fixed.bytes();
        }),
        // For example, no disk has space for the block.
        Err(error) => tracing::debug!(file = %key.file, %error, "span not moved"),
    }
}
