//! Repairs one span: places copies of blocks, reads or rebuilds the blocks, writes them, and swaps them in
//! (JA-3).

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use eggs_client::upkeep::Placement;
use eggs_client::{ClientError, Refusal, Span};
use eggs_janitor_core::rebalance::can_move;
use eggs_janitor_core::spread::step;
use eggs_janitor_core::tiers::{returns_to_disks, storage_on_return};
use eggs_janitor_core::{Disks, Need, Share, SpanKey};
use eggs_proto::limits::{BLOCKS_PER_SPAN_MAX, LEVEL_0_4_0};
use eggs_proto::{BlockId, BlockServiceId, InodeId, pb};

use crate::claims::RecentClaims;
use crate::context::JanitorContext;
use crate::refit;

/// Maximum number of attempts to place and write a block. After that the span waits for the next round.
const TRIES: usize = 3;
/// Maximum number of attempts for a span, including those that replace only some of its blocks. A janitor with an
/// outdated map would otherwise replace a block forever, if the shard places it on a disk that has come back.
const ATTEMPTS_MAX: usize = BLOCKS_PER_SPAN_MAX as usize + 2 * TRIES;
/// How long to try to read a block that a repair needs, since hosts may restart.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The read timeout for a span that has lost too many blocks. Its blocks are requested only once, since most
/// cannot be read and there may be many such spans.
const LOST_TIMEOUT: Duration = Duration::from_secs(5);
/// A host is slow if writing one block to it takes longer than this, and longer than reading all the blocks
/// from which that block was rebuilt.
const SLOW_AFTER: Duration = Duration::from_secs(3);
/// How often a long repair checks that it is still needed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Appended to the error when no disk has space for the span of an unpublished file.
const UNFINISHED: &str = "; the file is unfinished, and is removed an hour after its writer has stopped";

/// Blocks that are missing or damaged, although their disk works.
pub(crate) type BadBlockSet = BTreeSet<(BlockServiceId, BlockId)>;

/// The result of repairing a span.
#[derive(Debug, Default)]
pub(crate) struct SpanRepairResult {
    /// The replaced blocks, each with its former block service.
    pub replaced: Vec<(BlockServiceId, BlockId)>,
    /// The size of one block.
    pub block_bytes: u64,
    /// More blocks are lost than the parity replaces.
    pub lost: bool,
}

impl SpanRepairResult {
    pub fn bytes(&self) -> u64 {
        self.block_bytes * self.replaced.len() as u64
    }
}

/// Rebuilds lost blocks, and copies those that should move. Reads the span again, because it may have changed
/// since it was found.
pub(crate) async fn fix(
    context: &JanitorContext,
    key: SpanKey,
    bad: &BadBlockSet,
    claims: &RecentClaims,
) -> Result<SpanRepairResult, ClientError> {
    let may_return = context.map.get().level >= LEVEL_0_4_0;
    let mut returning = None;
    let wanted = |span: &Span, disks: &Disks| {
        let need = Need::of(span, disks, bad);
        if may_return && !need.copy.is_empty() && returns_to_disks(span, disks) {
            returning = Some((span.clone(), need.block_bytes));
            return BlockReplacementPlan::default();
        }
        BlockReplacementPlan { need, only: Vec::new() }
    };
    let fixed = match replace(context, key, wanted).await {
        Err(ClientError::Refused { kind: kind @ Refusal::NoSpace, mut reason, path }) => {
            if let Some(fixed) = refit::narrow(context, key, bad, claims).await? {
                return Ok(fixed);
            }
            // Only the spans of published files can get a narrower layout.
            if context.upkeep.attributes_of(key.file).await?.is_none() {
                reason.push_str(UNFINISHED);
            }
            return Err(ClientError::Refused { kind, reason, path });
        }
        fixed => fixed?,
    };
    let Some((span, block_bytes)) = returning else { return Ok(fixed) };
    match return_to_disks(context, key.file, &span, claims).await {
        Ok(()) => Ok(SpanRepairResult {
            replaced: [fixed.replaced, blocks_of(&span, &[0])].concat(),
            block_bytes,
            lost: false,
        }),
        Err(ClientError::DataLost { .. }) => Ok(SpanRepairResult { lost: true, ..fixed }),
        Err(error) => Err(error),
    }
}

/// Moves a span back to the disks when the last bucket is being drained.
async fn return_to_disks(
    context: &JanitorContext,
    file: InodeId,
    span: &Span,
    claims: &RecentClaims,
) -> Result<(), ClientError> {
    let claims = claims.on(context, file, None).await?;
    let root = context.client.directory_inode(InodeId::ROOT).await?;
    let storage =
        storage_on_return(span.size, &claims, root.policies(), &context.disks()).map_err(|reason| {
            ClientError::Refused { kind: Refusal::NoSpace, reason, path: format!("inode {file}") }
        })?;
    let bytes = storage.block_bytes();
    context.repair.take(context.share().charge(bytes)).await;
    let memory = context.repair.memory(bytes).await;
    let began = Instant::now();
    Box::pin(context.upkeep.return_to_disks(file, span, storage)).await?;
    drop(memory);
    context.bytes_moved.fetch_add(bytes, Ordering::Relaxed);
    context.garbage.notify_one();
    context.repair.rest(began.elapsed()).await;
    Ok(())
}

/// Moves the span's blocks off a disk, to some of the disks in `only`.
pub(crate) async fn relieve(
    context: &JanitorContext,
    key: SpanKey,
    from: BlockServiceId,
    only: &[u64],
) -> Result<SpanRepairResult, ClientError> {
    let wanted = |span: &Span, disks: &Disks| {
        let only = only
            .iter()
            .copied()
            .filter(|&to| can_move(span, disks, from, &[BlockServiceId(to)]))
            .collect::<Vec<_>>();
        if only.is_empty() {
            BlockReplacementPlan::default()
        } else {
            BlockReplacementPlan { need: Need::to_leave(span, disks, from), only }
        }
    };
    replace(context, key, wanted).await
}

/// Moves blocks of the span to failure domains that have fewer of them, one after the other, until no move
/// helps (JA-8). Also returns the span as it is then.
pub(crate) async fn spread(
    context: &JanitorContext,
    key: SpanKey,
    bad: &BadBlockSet,
) -> Result<(SpanRepairResult, Span), ClientError> {
    let mut all = SpanRepairResult::default();
    let mut last = Span::default();
    for _ in 0..=BLOCKS_PER_SPAN_MAX {
        let wanted = |span: &Span, disks: &Disks| {
            last.clone_from(span);
            let step = step(span, disks, bad);
            step.map(|step| BlockReplacementPlan {
                need: step.need,
                only: step.to.iter().map(|id| id.0).collect(),
            })
            .unwrap_or_default()
        };
        let fixed = replace(context, key, wanted).await?;
        if fixed.replaced.is_empty() {
            break;
        }
        all.block_bytes = fixed.block_bytes;
        all.replaced.extend(fixed.replaced);
    }
    Ok((all, last))
}

/// The blocks of a span to replace, and where they may go.
#[derive(Default)]
struct BlockReplacementPlan {
    need: Need,
    /// The disks that blocks may move to. If empty, the shard chooses.
    only: Vec<u64>,
}

/// Replaces the blocks that `wanted` selects. Each attempt asks it again, with the current span and disks.
async fn replace(
    context: &JanitorContext,
    key: SpanKey,
    mut wanted: impl FnMut(&Span, &Disks) -> BlockReplacementPlan,
) -> Result<SpanRepairResult, ClientError> {
    // Services to which a write has failed. The shard knows which other services to avoid.
    let mut avoid: BTreeSet<u64> = BTreeSet::new();
    let mut cannot_be_read = false;
    let mut replaced = Vec::new();
    for attempt in 1..=ATTEMPTS_MAX {
        let Some(span) = context.upkeep.span_of(key.file, key.offset).await? else {
            return Ok(SpanRepairResult::default());
        };
        let BlockReplacementPlan { need, only } = wanted(&span, &context.disks());
        let lost = need.lost();
        // Cloud providers charge for every attempt, and an object cannot be rebuilt.
        if span.is_object() && !need.rebuild.is_empty() {
            return Ok(SpanRepairResult { replaced, block_bytes: need.block_bytes, lost: true });
        }
        if let Some(changed) = change_copy(context, key.file, &span, &need, cannot_be_read).await? {
            context.made_garbage();
            replaced.extend(changed);
            cannot_be_read = false;
            continue;
        }
        // Even a span that has lost more blocks than its parity covers is tried, because a disk that should
        // not be read may still return its blocks. Blocks that can be read are moved even if the others
        // cannot be rebuilt.
        let steps = need.steps(cannot_be_read);
        let Some(most) = steps.first().map(Vec::len) else {
            return Ok(SpanRepairResult { replaced, block_bytes: need.block_bytes, lost: cannot_be_read });
        };
        let charge = context.share().charge(need.block_bytes);
        context.repair.take(charge.saturating_mul(most as u64)).await;
        let began = Instant::now();
        // Only lost blocks are urgent enough to avoid a slow host. Spreading moves them to that host later,
        // if they belong there.
        let hurries = !need.rebuild.is_empty() && !lost;
        let slow = if hurries { context.upkeep.slow_disks(&span) } else { Vec::new() };
        let around = Box::pin(place_around(context, key.file, &span, &steps[0], &avoid, &slow)).await;
        let needs_slow = !slow.is_empty() && around.is_none();
        let placed = match around {
            Some(placed) => Ok(placed),
            None => place(context, key.file, &span, steps, &avoid, &only).await,
        };
        // Blocks for which there is no space must not delay the others.
        let moving = placed.as_ref().map_or(0, |(moved, _)| moved.len());
        context.repair.give_back(charge.saturating_mul((most - moving) as u64));
        let (moved, placement) = placed?;
        let all = moved.len() == most;
        let may_leave = hurries && attempt == 1 && !needs_slow;
        let written = tokio::select! {
            written = write_all(context, key.file, &span, &placement, &need, may_leave) => written,
            () = until_changed(context, key, &span), if attempt < TRIES => Err(BlockReplacementFailure::Left),
            () = until_relieved(context) => Err(BlockReplacementFailure::Relieved),
        };
        let swapped = match written {
            Ok(proofs) => {
                let swap = pb::SwapBlocks { eden: placement.file, cookie: placement.cookie, proofs };
                let swapped = context.upkeep.swap_blocks(key.file.shard(), vec![swap]).await?;
                swapped.into_iter().next().unwrap_or(Ok(())).map_err(BlockReplacementFailure::Span)
            }
            Err(failed) => Err(failed),
        };
        context.repair.rest(began.elapsed()).await;
        match swapped {
            Ok(()) => {
                context.garbage.notify_one();
                replaced.extend(moved);
                // If some blocks had no space, loop to try them again. If there is still no space, that error
                // is the result for the span.
                if all {
                    return Ok(SpanRepairResult {
                        replaced,
                        block_bytes: need.block_bytes,
                        lost: cannot_be_read,
                    });
                }
            }
            Err(failed) => {
                abandon(context, &placement, key.file).await;
                match failed {
                    BlockReplacementFailure::Left => {}
                    BlockReplacementFailure::Relieved => {
                        return Err(ClientError::Invalid(
                            "other janitors are taking over this repair".to_owned(),
                        ));
                    }
                    BlockReplacementFailure::Span(_)
                        if attempt < TRIES && has_changed(context, key, &span).await => {}
                    BlockReplacementFailure::Block(service, why) if attempt < TRIES => {
                        tracing::warn!(file = %key.file, block_service = %BlockServiceId(service), why, "copy not written; placing it elsewhere");
                        avoid.insert(service);
                        context.upkeep.note_slow(&span, BlockServiceId(service));
                    }
                    BlockReplacementFailure::Block(service, why) => {
                        let what = format!("{}: {why}", BlockServiceId(service));
                        return Err(ClientError::WriteFailed { path: format!("inode {}", key.file), what });
                    }
                    BlockReplacementFailure::Span(error)
                        if !cannot_be_read && is_unreadable(&error, lost) =>
                    {
                        cannot_be_read = true;
                    }
                    BlockReplacementFailure::Span(error) => return Err(error),
                }
            }
        }
    }
    Err(ClientError::Invalid(format!("the span still needs repair after {ATTEMPTS_MAX} attempts")))
}

async fn until_changed(context: &JanitorContext, key: SpanKey, span: &Span) {
    loop {
        tokio::time::sleep(RECHECK_INTERVAL).await;
        if has_changed(context, key, span).await {
            return;
        }
    }
}

async fn until_relieved(context: &JanitorContext) {
    let is_slow = || context.headway.lock().is_slow(context.now());
    context.until(|map| Share::of(map, context.boot) == Share::NONE && is_slow()).await;
}

/// Returns whether the span has changed, for example because another janitor repaired it first.
async fn has_changed(context: &JanitorContext, key: SpanKey, span: &Span) -> bool {
    let now = context.upkeep.span_of(key.file, key.offset).await;
    now.is_ok_and(|now| now.is_none_or(|now| now.blocks != span.blocks))
}

/// Switches a span that is lost on the disks to its copy in a bucket, or drops a bad copy. Returns the blocks
/// that were removed from the span.
async fn change_copy(
    context: &JanitorContext,
    file: InodeId,
    span: &Span,
    need: &Need,
    cannot_be_read: bool,
) -> Result<Option<Vec<(BlockServiceId, BlockId)>>, ClientError> {
    let Some(object) = span.copy_block() else { return Ok(None) };
    let id = |block: &pb::Block| (BlockServiceId(block.block_service), BlockId(block.block));
    if cannot_be_read {
        let _memory = context.repair.memory(span.size.into()).await;
        return match context.upkeep.fall_back_on_copy(file, span).await {
            Err(ClientError::DataLost { .. }) => Ok(None),
            kept => kept.map(|_| Some(span.all_blocks().filter(|block| *block != object).map(id).collect())),
        };
    }
    // Even a doubtful copy is kept while the span cannot be read from the disks.
    if need.drops_copy && !need.lost() {
        context.upkeep.drop_copy(file, span, need.rebuild.len() + need.away.len()).await?;
        return Ok(Some(vec![id(object)]));
    }
    Ok(None)
}

enum BlockReplacementFailure {
    /// The copies were abandoned, because their host is slow or the span has changed.
    Left,
    /// This janitor is too slow, and its share of the work was given to others.
    Relieved,
    /// A block service does not accept its copy.
    Block(u64, String),
    Span(ClientError),
}

/// Returns whether an error means that too few blocks of a span can be read. If the span was already known to
/// be `lost`, unreachable hosts count too.
fn is_unreadable(error: &ClientError, lost: bool) -> bool {
    match error {
        // More blocks are damaged than were reported.
        ClientError::DataLost { .. } => true,
        ClientError::Unreachable { .. } => lost,
        _ => false,
    }
}

/// Places copies for the first of `steps` for which there is space. Also returns the blocks that the copies
/// replace.
async fn place(
    context: &JanitorContext,
    file: InodeId,
    span: &Span,
    steps: Vec<Vec<u32>>,
    avoid: &BTreeSet<u64>,
    only: &[u64],
) -> Result<(Vec<(BlockServiceId, BlockId)>, Placement), ClientError> {
    let mut steps = steps.into_iter().peekable();
    while let Some(indexes) = steps.next() {
        let replaced = blocks_of(span, &indexes);
        let placing = pb::PlaceReplacements {
            file: file.0,
            offset: span.offset,
            indexes,
            blocks: replaced.iter().map(|(_, block)| block.0).collect(),
            avoid: avoid.iter().copied().collect(),
            only: only.to_vec(),
        };
        let placed = context.upkeep.place_replacements(file.shard(), vec![placing]).await?;
        match placed.into_iter().next() {
            Some(Err(error)) if error.refusal() == Some(Refusal::NoSpace) && steps.peek().is_some() => {}
            Some(placed) => return Ok((replaced, placed?)),
            None => break,
        }
    }
    Err(ClientError::Invalid("nothing was placed".to_owned()))
}

/// Places copies away from the disks of a slow host. Returns `None` if there is no slow host, or if the span
/// is only safe with that host.
async fn place_around(
    context: &JanitorContext,
    file: InodeId,
    span: &Span,
    indexes: &[u32],
    avoid: &BTreeSet<u64>,
    slow: &[u64],
) -> Option<(Vec<(BlockServiceId, BlockId)>, Placement)> {
    if slow.is_empty() {
        return None;
    }
    let avoid = avoid.iter().chain(slow).copied().collect();
    let (replaced, placement) = place(context, file, span, vec![indexes.to_vec()], &avoid, &[]).await.ok()?;
    if !context.disks().keeps_apart(span, &placement.blocks) {
        abandon(context, &placement, file).await;
        return None;
    }
    Some((replaced, placement))
}

async fn abandon(context: &JanitorContext, placement: &Placement, file: InodeId) {
    let ours = [(placement.file, placement.cookie)];
    if let Err(error) = context.upkeep.abandon_placements(file.shard(), &ours).await {
        tracing::debug!(%error, "cannot abandon the copies; they will expire at their deadline");
    }
}

fn blocks_of(span: &Span, indexes: &[u32]) -> Vec<(BlockServiceId, BlockId)> {
    let blocks = span.blocks.as_ref().map_or(&[][..], |blocks| &blocks.blocks);
    let at = |&index: &u32| blocks.get(index as usize);
    indexes
        .iter()
        .filter_map(at)
        .map(|block| (BlockServiceId(block.block_service), BlockId(block.block)))
        .collect()
}

/// Writes the blocks one at a time, so that a span never has more than one in memory, however many it has
/// lost. If `may_leave` is set, the write is abandoned when a host is slow.
async fn write_all(
    context: &JanitorContext,
    file: InodeId,
    span: &Span,
    placement: &Placement,
    need: &Need,
    may_leave: bool,
) -> Result<Vec<bytes::Bytes>, BlockReplacementFailure> {
    let block_bytes = need.block_bytes;
    let patience = if need.lost() { Duration::ZERO } else { TIMEOUT };
    let mut proofs = Vec::with_capacity(placement.blocks.len());
    for placed in &placement.blocks {
        let _memory = context.repair.memory(block_bytes).await;
        let began = Instant::now();
        let reading = context.upkeep.read_block(file, span, placed.index as usize, patience);
        let pieces = if need.lost() { within(LOST_TIMEOUT, reading).await } else { reading.await };
        let pieces = pieces.map_err(BlockReplacementFailure::Span)?;
        let read = began.elapsed();
        let is_slow = async {
            tokio::time::sleep(read.max(SLOW_AFTER)).await;
            context.upkeep.note_slow(span, BlockServiceId(placed.block_service))
        };
        let written = tokio::select! {
            written = context.upkeep.write_placed(placed, pieces) => written,
            true = is_slow, if may_leave => return Err(BlockReplacementFailure::Left),
        };
        proofs.push(written.map_err(|why| BlockReplacementFailure::Block(placed.block_service, why))?);
        context.bytes_moved.fetch_add(block_bytes, Ordering::Relaxed);
        record(block_bytes, read, began.elapsed());
    }
    Ok(proofs)
}

/// Runs a read, and treats the block services as unreachable if it takes longer than `time`.
async fn within<T>(
    time: Duration,
    reading: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    let silent = |_| Err(ClientError::Unreachable { tried: "block services".to_owned(), after: time });
    tokio::time::timeout(time, reading).await.unwrap_or_else(silent)
}

fn record(bytes: u64, read: Duration, all: Duration) {
    metrics::counter!("eggs_janitor_repaired_blocks_total").increment(1);
    metrics::counter!("eggs_janitor_repaired_bytes_total").increment(bytes);
    metrics::histogram!("eggs_janitor_read_seconds").record(read.as_secs_f64());
    metrics::histogram!("eggs_janitor_repair_seconds").record(all.as_secs_f64());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn timeout_means_unreadable_only_for_a_lost_span() {
        let moment = Duration::from_millis(1);
        let silent = within(moment, std::future::pending::<Result<(), ClientError>>()).await;
        let lost = ClientError::DataLost {
            file: InodeId(1),
            path: String::new(),
            offset: 0,
            missing: String::new(),
        };
        let silent = silent.unwrap_err();
        assert!(is_unreadable(&silent, true) && !is_unreadable(&silent, false), "its hosts may be back");
        assert!(is_unreadable(&lost, true) && is_unreadable(&lost, false));
        assert!(!is_unreadable(&ClientError::Invalid(String::new()), true));
    }
}
