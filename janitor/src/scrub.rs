//! Scrub: checks every block of every file on its disk, once per period.
//!
//! Each janitor cycles through the shards, and checks the files of its share. If all blocks of a file are
//! intact, the time of the check is stored with the file. A bad block is reported in the same way as by a
//! reader, and repaired like other reported blocks. Blocks on an offline disk are checked when the disk is
//! back.

use std::time::{Duration, Instant};

use eggs_client::upkeep::BlockVerdict;
use eggs_client::{ClientError, Span};
use eggs_janitor_core::scrub::{self, Round};
use eggs_janitor_core::{Disks, Presence, Share};
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{BlockServiceId, InodeId, ShardId, Time, pb};
use futures_util::stream::{self, StreamExt};
use pb::JanitorTaskKind::JanitorTaskScrub as Scrub;

use crate::context::{JanitorContext, PAGE};
use crate::repair::scan::{FILES_IN_FLIGHT, expected};

/// Maximum number of blocks and bytes in one request, so that a host replies in time.
pub(crate) const BATCH_BLOCKS: usize = 64;
pub(crate) const BATCH_BYTES: u64 = 64 << 20;
/// The shortest and the longest pause between scrub rounds. The longest is multiplied by the number of
/// janitors that list each shard.
const ROUND_MIN: Duration = Duration::from_secs(1);
const ROUND_MAX: Duration = Duration::from_secs(3600);
/// The longest pause before the first scrub round after a janitor gets a new share of files, since a cluster
/// that starts or changes has other things to do.
const FIRST_MAX: Duration = Duration::from_secs(60);

/// A file that is being checked.
struct FileBeingScrubbed {
    id: u64,
    /// Number of the file's blocks that have not been verified yet.
    open: usize,
}

/// Blocks that are checked together.
#[derive(Default)]
struct ScrubBatch {
    files: Vec<FileBeingScrubbed>,
    /// The blocks to check, each with the index of its file.
    blocks: Vec<(usize, pb::ExpectedBlock)>,
    bytes: u64,
}

pub(crate) async fn run(context: &JanitorContext) {
    let period = context.settings.scrub_period;
    if period.is_zero() {
        std::future::pending::<()>().await;
    }
    let between = |share: Share| (period / 64).clamp(ROUND_MIN, ROUND_MAX * share.per_shard().max(1));
    let mut wait = between(Share::ALL).min(FIRST_MAX);
    let mut round = Round::default();
    let mut last = None;
    loop {
        tokio::time::sleep(wait).await;
        let share = context.until_it_shares().await;
        let began = context.now();
        let mut has_failed = false;
        let mut is_same_share = true;
        for shard in ShardId::all() {
            pace(context, period);
            if let Err(error) = shard_round(context, shard, period, &mut round).await {
                tracing::debug!(%shard, %error, "shard not scrubbed yet");
                has_failed = true;
            }
            // The scrub round continues even if this janitor's share of files changes, so that it reaches the
            // last shards however often that happens.
            is_same_share &= context.share() == share;
            tell(context, &round, u64::from(shard.0) + 1, last);
        }
        wait = match (has_failed, is_same_share) {
            (true, _) => ROUND_MIN,
            (false, false) => between(share).min(FIRST_MAX),
            (false, true) => between(share),
        };
        if is_same_share && !has_failed {
            last = Some(began);
        }
        tell(context, &round, 256, last);
        metrics::gauge!("eggs_janitor_scrub_oldest_seconds")
            .set(context.now().since(round.oldest).as_secs_f64());
        round = round.next();
    }
}

/// The number of bytes that checking an object counts as for the scrub rate. The object's bytes are not read.
const OBJECT_BYTES: u64 = 64 << 10;

fn pace(context: &JanitorContext, period: Duration) {
    let cost = |info: &pb::BlockServiceInfo| {
        if eggs_proto::flags::is_bucket(info.flags) {
            info.blocks.saturating_mul(OBJECT_BYTES)
        } else {
            info.used_bytes
        }
    };
    let stored = context.map.get().block_services.iter().map(cost).fold(0, u64::saturating_add);
    let needed = scrub::pace(stored, period);
    let most = context.settings.scrub_rate.saturating_mul(1_000_000);
    context.scrub.set_rate(if most == 0 { needed } else { needed.min(most) });
}

/// Reports the progress of the scrub round: the checked bytes, and the number of shards in the task's span
/// counters.
fn tell(context: &JanitorContext, round: &Round, shards: u64, last: Option<Time>) {
    let now = context.now();
    context.board.update(Scrub, 0, now, |task| {
        task.spans_done = shards;
        task.spans_total = 256;
        task.bytes_done = round.bytes_checked;
        task.bytes_total = 0;
        let ago = |at: Time| humantime::format_duration(Duration::from_secs(now.since(at).as_secs()));
        let oldest = if round.oldest.is_unset() {
            "there were no files at the last pass".to_owned()
        } else {
            format!("every file was checked within the last {}", ago(round.oldest))
        };
        task.state = match (shards, last) {
            (256, Some(_)) => format!("{} of {} files were due; {oldest}", round.files_checked, round.files),
            (256, None) => "the last round was incomplete".to_owned(),
            _ => format!("shard {shards} of 256, {} files due so far", round.files_checked),
        };
        if round.blocks_bad > 0 {
            task.state.push_str(&format!("; {} bad blocks found", round.blocks_bad));
        }
    });
}

async fn shard_round(
    context: &JanitorContext,
    shard: ShardId,
    period: Duration,
    round: &mut Round,
) -> Result<(), ClientError> {
    let mut after = InodeId::NULL;
    while context.share().meets(shard) {
        let page = context.upkeep.files_of_shard(shard, after, PAGE).await?;
        let Some(last) = page.files.last() else { break };
        after = InodeId(last.file);
        let share = context.share();
        let now = context.now();
        let due = page.files.iter().filter(|file| round.checks(file, share, period, now));
        let due = due.map(|file| InodeId(file.file)).collect();
        look(context, shard, due, round).await?;
        if !page.more {
            break;
        }
    }
    Ok(())
}

/// Scrubs these files of a shard, several at a time.
async fn look(
    context: &JanitorContext,
    shard: ShardId,
    files: Vec<InodeId>,
    round: &mut Round,
) -> Result<(), ClientError> {
    let disks = context.disks();
    let spans = stream::iter(files).map(|file| async move { (file, context.client.spans(file).await) });
    let mut spans = spans.buffered(FILES_IN_FLIGHT);
    let mut batch = ScrubBatch::default();
    while let Some((file, spans)) = spans.next().await {
        match spans {
            Ok(spans) => batch.add(file, &spans, &disks),
            // The file was purged in the meantime, or cannot be read now. The next round checks it again.
            Err(error) => tracing::debug!(%file, %error, "file not scrubbed yet"),
        }
        if batch.blocks.len() >= BATCH_BLOCKS || batch.bytes >= BATCH_BYTES {
            batch.look(context, shard, round).await?;
        }
    }
    batch.look(context, shard, round).await
}

impl ScrubBatch {
    fn add(&mut self, file: InodeId, spans: &[Span], disks: &Disks) {
        let mut open = 0;
        for span in spans {
            for block in span.all_blocks() {
                open += 1;
                if disks.presence(BlockServiceId(block.block_service)) == Presence::Here {
                    let expected = expected(span, block);
                    self.bytes += u64::from(expected.size);
                    self.blocks.push((self.files.len(), expected));
                }
            }
        }
        self.files.push(FileBeingScrubbed { id: file.0, open });
    }

    async fn look(
        &mut self,
        context: &JanitorContext,
        shard: ShardId,
        round: &mut Round,
    ) -> Result<(), ClientError> {
        let ScrubBatch { mut files, blocks, bytes } = std::mem::take(self);
        let mut bad = Vec::new();
        let mut blocks = blocks.into_iter().peekable();
        let began = Instant::now();
        let disks = context.disks();
        let cost = |block: &pb::ExpectedBlock| {
            if disks.is_bucket(BlockServiceId(block.block_service)) {
                OBJECT_BYTES
            } else {
                block.size.into()
            }
        };
        // A long file may need more than one request.
        while blocks.peek().is_some() {
            let part: Vec<(usize, pb::ExpectedBlock)> = blocks.by_ref().take(BATCH_BLOCKS).collect();
            let size = part.iter().map(|(_, block)| cost(block)).sum();
            context.scrub.take(context.share().charge(size)).await;
            let verdicts = context.upkeep.check_blocks(part.iter().map(|(_, block)| *block).collect()).await;
            for ((file, block), verdict) in part.into_iter().zip(verdicts) {
                let kind = match verdict {
                    BlockVerdict::Right => {
                        files[file].open -= 1;
                        continue;
                    }
                    BlockVerdict::Missing => pb::BadBlockKind::BadBlockMissing,
                    BlockVerdict::Corrupt => pb::BadBlockKind::BadBlockCorrupt,
                    BlockVerdict::Refused(_) | BlockVerdict::Unknown(_) => continue,
                };
                bad.push(pb::BadBlock {
                    block_service: block.block_service,
                    block: block.block,
                    file: files[file].id,
                    kind: kind.into(),
                });
            }
        }
        context.scrub.rest(began.elapsed()).await;
        round.files_checked += files.len() as u64;
        round.bytes_checked += bytes;
        round.blocks_bad += bad.len() as u64;
        metrics::counter!("eggs_janitor_scrubbed_bytes_total").increment(bytes);
        if !bad.is_empty() {
            report(context, bad).await;
        }
        let right: Vec<u64> = files.iter().filter(|file| file.open == 0).map(|file| file.id).collect();
        let now = context.now();
        right.iter().for_each(|_| round.pass(now));
        context.upkeep.record_scrub(shard, right).await
    }
}

/// Logs and counts bad blocks that a scrub has found.
pub(crate) fn note_bad(blocks: &[pb::BadBlock]) {
    for block in blocks {
        let id = eggs_proto::BlockId(block.block);
        let service = BlockServiceId(block.block_service);
        tracing::warn!(block = %id, block_service = %service, file = %InodeId(block.file), "scrub found a bad block");
    }
    metrics::counter!("eggs_janitor_bad_blocks_total").increment(blocks.len() as u64);
}

async fn report(context: &JanitorContext, blocks: Vec<pb::BadBlock>) {
    note_bad(&blocks);
    match context.registry.call(Op::ReportBlocks(pb::ReportBlocks { blocks })).await {
        Ok(_) => context.damage.notify_one(),
        // The affected files were not recorded as scrubbed, so the next round finds the blocks again.
        Err(error) => tracing::warn!(%error, "bad blocks that scrub found could not be reported yet"),
    }
}
