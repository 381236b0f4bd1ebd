//! Re-encodes one span that has an automatically chosen (fitted) layout (JA-17): in a better layout for
//! `spread`, and in one with fewer blocks for `repair`.

use std::sync::atomic::Ordering;
use std::time::Instant;

use eggs_client::{ClientError, Span};
use eggs_janitor_core::{Need, SpanKey, refit};
use eggs_proto::{BlockId, BlockServiceId, InodeId, pb};

use crate::claims::RecentClaims;
use crate::context::JanitorContext;
use crate::repair::span::{BadBlockSet, SpanRepairResult};

/// Re-encodes a span in a better layout. Returns `None` if there is no better layout now.
pub(crate) async fn improve(
    context: &JanitorContext,
    key: SpanKey,
    bad: &BadBlockSet,
    claims: &RecentClaims,
) -> Result<Option<SpanRepairResult>, ClientError> {
    let Some(span) = published_span(context, key).await? else { return Ok(None) };
    let disks = context.disks();
    let can_wait = disks.shape(&span).is_some_and(|shape| !refit::is_urgent(&shape, &disks));
    if can_wait && !context.may_tidy() {
        return Ok(None);
    }
    let Some(layout) = refit::better(&span, &disks, bad, 0) else { return Ok(None) };
    let parity_min = parity_min(context, key.file, &span, layout, claims).await?;
    let Some(layout) = refit::better(&span, &disks, bad, parity_min) else { return Ok(None) };
    store(context, key.file, &span, layout).await.map(Some)
}

/// Re-encodes a span in a layout with fewer blocks. Returns `None` if the span's layout is fixed or the span
/// is unreadable, or if no layout fits.
pub(crate) async fn narrow(
    context: &JanitorContext,
    key: SpanKey,
    bad: &BadBlockSet,
    claims: &RecentClaims,
) -> Result<Option<SpanRepairResult>, ClientError> {
    let Some(span) = published_span(context, key).await? else { return Ok(None) };
    let disks = context.disks();
    let need = Need::of(&span, &disks, bad);
    let Some(layout) = refit::narrower(&span, &disks, 0).filter(|_| need.any() && !need.lost()) else {
        return Ok(None);
    };
    let parity_min = parity_min(context, key.file, &span, layout, claims).await?;
    let Some(layout) = refit::narrower(&span, &disks, parity_min) else { return Ok(None) };
    store(context, key.file, &span, layout).await.map(Some)
}

async fn published_span(context: &JanitorContext, key: SpanKey) -> Result<Option<Span>, ClientError> {
    match context.upkeep.attributes_of(key.file).await? {
        Some(_) => context.upkeep.span_of(key.file, key.offset).await,
        None => Ok(None),
    }
}

async fn parity_min(
    context: &JanitorContext,
    file: InodeId,
    span: &Span,
    layout: pb::SpanLayout,
    claims: &RecentClaims,
) -> Result<u32, ClientError> {
    if !refit::lowers_parity(span, layout) {
        return Ok(0);
    }
    Ok(refit::parity_min(span, &claims.on(context, file, None).await?, &context.disks()))
}

async fn store(
    context: &JanitorContext,
    file: InodeId,
    span: &Span,
    layout: pb::SpanLayout,
) -> Result<SpanRepairResult, ClientError> {
    let bytes = u64::from(span.size.div_ceil(layout.data)) * u64::from(layout.blocks());
    context.repair.take(context.share().charge(bytes)).await;
    let memory = context.repair.memory(bytes).await;
    let began = Instant::now();
    Box::pin(context.upkeep.refit(file, span, layout)).await?;
    drop(memory);
    context.bytes_moved.fetch_add(bytes, Ordering::Relaxed);
    metrics::counter!("eggs_janitor_restriped_bytes_total").increment(span.size.into());
    context.made_garbage();
    context.repair.rest(began.elapsed()).await;
    let old = span.blocks.iter().flat_map(|blocks| &blocks.blocks);
    Ok(SpanRepairResult {
        replaced: old.map(|block| (BlockServiceId(block.block_service), BlockId(block.block))).collect(),
        block_bytes: span.sized_blocks().next().map_or(0, |(_, size)| size.into()),
        lost: false,
    })
}
