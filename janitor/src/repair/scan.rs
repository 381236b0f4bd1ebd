//! Finds what needs repair: spans with blocks on some disks, and spans with blocks that were reported as bad.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_client::upkeep::BlockVerdict;
use eggs_client::{ClientError, Span};
use eggs_janitor_core::share::Search;
use eggs_janitor_core::{Disk, Disks, Presence, SpanKey};
use eggs_proto::limits::EDEN_DEADLINE;
use eggs_proto::{BlockId, BlockServiceId, InodeId, ShardId, Time, pb};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};

use crate::context::{JanitorContext, PAGE};
use crate::repair::span::BadBlockSet;

/// Number of files whose spans are fetched concurrently.
pub(crate) const FILES_IN_FLIGHT: usize = 16;
/// Number of shards whose first page is fetched concurrently. While repair saturates the links, each reply is
/// slow.
const SHARDS_IN_FLIGHT: usize = 32;
/// A span that is still being written is moved off a disk only after this time. Most spans are complete
/// before that and need no special handling.
const IN_PROGRESS: Duration = Duration::from_secs(10);
/// A block that was not written within this time after its span was placed is no longer expected. A live
/// writer would have had it placed elsewhere before then. If the block still arrives, the next search of the
/// disk finds it.
const WRITTEN_WITHIN: Duration = Duration::from_secs(150);

/// The failed requests of a round. The round continues without their results, and reports the first failure
/// at the end.
#[derive(Debug, Default)]
pub(crate) struct ShardFailures {
    /// Shards that did not reply. They are not queried again in this round, since every request would take a
    /// whole deadline.
    silent: BTreeSet<ShardId>,
    first: Option<ClientError>,
}

impl ShardFailures {
    fn is_silent(&self, shard: ShardId) -> bool {
        self.silent.contains(&shard)
    }

    /// Returns a successful reply, or records the error and returns `None`.
    pub fn note<T>(&mut self, shard: ShardId, answer: Result<T, ClientError>) -> Option<T> {
        answer.map_err(|error| self.failed(shard, error)).ok()
    }

    fn failed(&mut self, shard: ShardId, error: ClientError) {
        // A shard that refuses one request still replies to others.
        if error.refusal().is_none() {
            self.silent.insert(shard);
        }
        self.first.get_or_insert(error);
    }

    pub fn first(&self) -> Option<&ClientError> {
        self.first.as_ref()
    }

    pub fn result(self) -> Result<(), ClientError> {
        self.first.map_or(Ok(()), Err)
    }
}

/// Goes through the files that have blocks on a disk, and calls `found` with each span of the janitor's
/// share. Returns how many files have a span in progress there that must be awaited.
pub(crate) async fn on_disk(
    context: &JanitorContext,
    service: BlockServiceId,
    search: &mut Search,
    unanswered: &mut ShardFailures,
    mut found: impl FnMut(SpanKey, &Span),
) -> u64 {
    let mut waiting = 0;
    for shards in ShardId::all().collect::<Vec<_>>().chunks(SHARDS_IN_FLIGHT) {
        if shards.iter().any(|&shard| unanswered.is_silent(shard)) {
            search.doubt();
        }
        let asked =
            shards.iter().copied().filter(|&shard| search.lists(shard) && !unanswered.is_silent(shard));
        let first_page = |shard| async move {
            (shard, context.upkeep.files_of_service(shard, service.0, InodeId::NULL, PAGE).await)
        };
        for (shard, page) in join_all(asked.map(first_page).collect::<Vec<_>>()).await {
            let told =
                async { on_disk_of_shard(context, shard, service, page?, search, &mut found).await }.await;
            let of_shard = unanswered.note(shard, told);
            if of_shard != Some(0) {
                search.doubt();
            }
            waiting += of_shard.unwrap_or(0);
        }
    }
    waiting
}

async fn on_disk_of_shard(
    context: &JanitorContext,
    shard: ShardId,
    service: BlockServiceId,
    mut page: pb::ListServiceFilesReply,
    search: &mut Search,
    found: &mut impl FnMut(SpanKey, &Span),
) -> Result<u64, ClientError> {
    let mut waiting = 0;
    // Between two pages, a span can be attached to a file that was on an earlier page (SH-34), so a disk that
    // seems empty is listed twice.
    let mut is_repeated = page.more;
    loop {
        let next = page.files.last().filter(|_| page.more).map(|last| InodeId(last.file));
        if page.files.iter().any(|file| file.expired && !file.published) && awaits_erasure(context, service) {
            search.doubt();
            context.made_garbage();
        }
        let (published, in_writing): (Vec<pb::ServiceFile>, Vec<_>) =
            page.files.into_iter().filter(|file| search.reads(file)).partition(|file| file.published);
        let mut offer = |file: &pb::ServiceFile, span: &Span| {
            if has_block_on(span, service) && search.takes(file, span.offset) {
                found(SpanKey { file: InodeId(file.file), offset: span.offset }, span);
            }
        };
        for file in &in_writing {
            waiting += u64::from(is_waited_for(context, file, service, |span| offer(file, span)).await?);
        }
        let spans = stream::iter(published)
            .map(|file| async move { (file, context.client.spans(InodeId(file.file)).await) });
        let mut spans = spans.buffer_unordered(FILES_IN_FLIGHT);
        while let Some((file, spans)) = spans.next().await {
            present(spans)?.iter().for_each(|span| offer(&file, span));
        }
        let after = match next {
            Some(after) if search.lists(shard) => after,
            None if search.is_empty() && waiting == 0 && std::mem::take(&mut is_repeated) => InodeId::NULL,
            _ => break,
        };
        page = context.upkeep.files_of_service(shard, service.0, after, PAGE).await?;
    }
    Ok(waiting)
}

/// Returns whether a disk's garbage must be erased before the disk counts as empty, because a backup may
/// reference it until then (BK-2).
fn awaits_erasure(context: &JanitorContext, service: BlockServiceId) -> bool {
    let erases = |disk: &Disk| disk.presence() == Presence::Here && !disk.read_only;
    context.map.get().backup_settings.is_some() && context.disks().get(service).is_some_and(erases)
}

/// Finds the spans of a file that is being written, or that its writer has abandoned. They are moved like the
/// spans of published files, without the writer noticing. Returns true if a span is in progress and must be
/// waited for.
async fn is_waited_for(
    context: &JanitorContext,
    file: &pb::ServiceFile,
    service: BlockServiceId,
    mut found: impl FnMut(&Span),
) -> Result<bool, ClientError> {
    let id = InodeId(file.file);
    if file.deadline == 0 || !context.moves_in_writing() {
        // Some replicas run an older version, which cannot move blocks of such files. Wait until these files
        // reach their deadlines.
        return Ok(true);
    }
    let changed_at = Time(file.deadline.saturating_sub(EDEN_DEADLINE.as_nanos() as u64));
    let unchanged = context.now().since(changed_at);
    let mut spans = present(context.upkeep.spans_in_writing(id).await)?;
    // A file without spans contains copies of blocks, which will soon either belong to a span or be garbage.
    let Some(last) = spans.pop() else {
        // If the file is gone, its span may have been attached to a file that was listed earlier (SH-34).
        let now = context.upkeep.files_of_service(id.shard(), service.0, InodeId(id.0 - 1), 1).await?;
        return Ok(unchanged < WRITTEN_WITHIN || now.files.first().is_none_or(|first| first.file != id.0));
    };
    spans.iter().for_each(&mut found);
    if !has_block_on(&last, service) {
        return Ok(false);
    }
    if unchanged < IN_PROGRESS {
        return Ok(true);
    }
    let is_written = check_written(context, &last).await;
    if is_written == Some(true) {
        found(&last);
        return Ok(false);
    }
    Ok(is_written.is_none() || unchanged < WRITTEN_WITHIN)
}

/// Asks the disks whether a span [`is_written`].
async fn check_written(context: &JanitorContext, span: &Span) -> Option<bool> {
    let Some(blocks) = &span.blocks else { return Some(false) };
    let expect = blocks.blocks.iter().map(|block| expected(span, block)).collect();
    is_written(&context.upkeep.check_blocks(expect).await, blocks.data as usize)
}

/// Returns whether enough blocks of a span exist to rebuild the others, or `None` if that depends on disks
/// that did not reply.
fn is_written(verdicts: &[BlockVerdict], data: usize) -> Option<bool> {
    let count = |which: fn(&BlockVerdict) -> bool| verdicts.iter().filter(|verdict| which(verdict)).count();
    let right = count(|verdict| *verdict == BlockVerdict::Right);
    let unknown = count(|verdict| matches!(verdict, BlockVerdict::Refused(_) | BlockVerdict::Unknown(_)));
    (right >= data || right + unknown < data).then_some(right >= data)
}

/// Returns the spans of a file. For a file that is being written, the last span is omitted until enough of
/// its blocks are written.
pub(crate) async fn written_spans(context: &JanitorContext, file: InodeId) -> Result<Vec<Span>, ClientError> {
    let mut spans = match context.client.spans(file).await {
        Err(error) if error.is_not_found() => present(context.upkeep.spans_in_writing(file).await)?,
        published => return published,
    };
    if let Some(last @ Span { blocks: Some(_), .. }) = spans.last()
        && check_written(context, last).await != Some(true)
    {
        spans.pop();
    }
    Ok(spans)
}

/// Treats a file that was purged in the meantime as having no spans.
pub(crate) fn present(spans: Result<Vec<Span>, ClientError>) -> Result<Vec<Span>, ClientError> {
    match spans {
        Err(error) if error.is_not_found() => Ok(Vec::new()),
        spans => spans,
    }
}

pub(crate) fn has_block_on(span: &Span, service: BlockServiceId) -> bool {
    span.all_blocks().any(|block| block.block_service == service.0)
}

/// The result of checking reported blocks.
#[derive(Debug, Default)]
pub(crate) struct CheckedBlockReports {
    /// The blocks that were confirmed as bad.
    pub bad: BadBlockSet,
    /// The spans that contain bad blocks, with their reports.
    pub spans: BTreeMap<SpanKey, (Span, Vec<pb::BadBlock>)>,
    /// Reports of blocks that are intact, or no longer belong to a file.
    pub forget: Vec<pb::BadBlock>,
}

/// Checks reported blocks, as far as they can be reached now.
pub(crate) async fn reported(
    context: &JanitorContext,
    disks: &Disks,
    reports: Vec<pb::BadBlock>,
    unanswered: &mut ShardFailures,
) -> CheckedBlockReports {
    let mut result = CheckedBlockReports::default();
    let mut suspects = Vec::new();
    let mut expect = Vec::new();
    for (file, reports) in reports_to_check(disks, &context.empty(), reports, &mut result.forget) {
        if unanswered.is_silent(file.shard()) {
            continue;
        }
        // If the report names no file, the span of the block is unknown. The next scrub finds the block
        // again.
        let spans = if file.is_file() { present(context.client.spans(file).await) } else { Ok(Vec::new()) };
        let Some(spans) = unanswered.note(file.shard(), spans) else { continue };
        for report in reports {
            match spans.iter().find_map(|span| block_of(span, &report).map(|block| (span, block))) {
                None => result.forget.push(report),
                Some((span, block)) => {
                    expect.push(expected(span, block));
                    suspects.push((file, span.clone(), report));
                }
            }
        }
    }
    // Check all blocks together, so that the disks work concurrently and an unresponsive disk costs only one
    // timeout.
    let verdicts = context.upkeep.check_blocks(expect).await;
    for ((file, span, report), mut verdict) in suspects.into_iter().zip(verdicts) {
        if matches!(verdict, BlockVerdict::Right) && disks.is_bucket(BlockServiceId(report.block_service)) {
            verdict = read_object(context, file, &span, report.block).await;
        }
        match verdict {
            BlockVerdict::Right => result.forget.push(report),
            BlockVerdict::Missing | BlockVerdict::Corrupt => {
                result.bad.insert((BlockServiceId(report.block_service), BlockId(report.block)));
                let key = SpanKey { file, offset: span.offset };
                result.spans.entry(key).or_insert_with(|| (span, Vec::new())).1.push(report);
            }
            // The block is checked again later.
            BlockVerdict::Refused(_) | BlockVerdict::Unknown(_) => {}
        }
    }
    result
}

/// Reads a reported object. An object that stays corrupt is reread only occasionally, since cloud providers
/// charge for reads.
async fn read_object(context: &JanitorContext, file: InodeId, span: &Span, object: u64) -> BlockVerdict {
    const AGAIN_AFTER: std::time::Duration = std::time::Duration::from_hours(6);
    context.corrupt_objects.lock().retain(|_, read_at| read_at.elapsed() < AGAIN_AFTER);
    if context.corrupt_objects.lock().contains_key(&object) {
        return BlockVerdict::Corrupt;
    }
    let _memory = context.repair.memory(span.size.into()).await;
    let verdict = context.upkeep.read_object(file, span).await;
    if matches!(verdict, BlockVerdict::Corrupt) {
        context.corrupt_objects.lock().insert(object, std::time::Instant::now());
    }
    verdict
}

/// Returns the reports about blocks on online disks, grouped by file.
///
/// If a disk is gone and in `empty`, all of its blocks are repaired, and its reports are added to `forget`.
/// Until then they are kept, because the disk may return. Reports for a disk that is offline or not yet known
/// here are kept too. Reports about a forgotten disk were removed with it.
fn reports_to_check(
    disks: &Disks,
    empty: &BTreeSet<BlockServiceId>,
    reports: Vec<pb::BadBlock>,
    forget: &mut Vec<pb::BadBlock>,
) -> BTreeMap<InodeId, Vec<pb::BadBlock>> {
    let mut files: BTreeMap<InodeId, Vec<pb::BadBlock>> = BTreeMap::new();
    for report in reports {
        let id = BlockServiceId(report.block_service);
        match disks.get(id).map(Disk::presence) {
            Some(Presence::Gone) if !empty.contains(&id) => {}
            Some(Presence::Gone) => forget.push(report),
            Some(Presence::Away) | None => {}
            Some(Presence::Here) => files.entry(InodeId(report.file)).or_default().push(report),
        }
    }
    files
}

fn block_of<'a>(span: &'a Span, report: &pb::BadBlock) -> Option<&'a pb::Block> {
    span.all_blocks().find(|block| block.block_service == report.block_service && block.block == report.block)
}

/// Returns the size and checksum that a block is expected to have.
pub(crate) fn expected(span: &Span, block: &pb::Block) -> pb::ExpectedBlock {
    let size = span.sized_blocks().find(|(known, _)| known.block == block.block).map_or(0, |(_, size)| size);
    pb::ExpectedBlock { block_service: block.block_service, block: block.block, size, crc: block.crc }
}

/// The disks that should be emptied and are not empty. Those that cannot be read come first.
pub(crate) fn to_empty(disks: &Disks, empty: &BTreeSet<BlockServiceId>) -> Vec<BlockServiceId> {
    let mut all: Vec<BlockServiceId> = disks.to_be_emptied().filter(|id| !empty.contains(id)).collect();
    all.sort_by_key(|&id| (disks.presence(id) != Presence::Gone, id));
    all
}

#[cfg(test)]
mod tests {
    use eggs_proto::flags::{DECOMMISSIONED, STALE};

    use super::*;

    #[test]
    fn unresponsive_shard_is_queried_once_and_others_continue() {
        let mut unanswered = ShardFailures::default();
        let silent = || ClientError::Unreachable { tried: "s:1".to_owned(), after: Duration::ZERO };
        let mut asked = Vec::new();
        for _disk in 0..2 {
            for shard in [ShardId(1), ShardId(2)] {
                if !unanswered.is_silent(shard) {
                    asked.push(shard.0);
                    unanswered.note(shard, if shard.0 == 1 { Err(silent()) } else { Ok(()) });
                }
            }
        }
        assert_eq!(asked, [1, 2, 2]);
        assert!(matches!(unanswered.result(), Err(ClientError::Unreachable { .. })), "and it is said");
    }

    #[test]
    fn written_state_is_unknown_while_disks_are_offline() {
        use BlockVerdict::{Missing, Right};
        let away = || BlockVerdict::Unknown(String::new());
        assert_eq!(is_written(&[Right, Missing, Right], 2), Some(true));
        assert_eq!(is_written(&[Right, Missing, Missing], 2), Some(false));
        assert_eq!(is_written(&[Right, Missing, away()], 2), None);
        assert_eq!(is_written(&[Missing, Missing, away()], 2), Some(false));
    }

    #[test]
    fn bad_block_reports_for_offline_disks_are_kept() {
        let disk = |flags| Disk::of(&pb::BlockServiceInfo { flags, ..Default::default() });
        let disks: Disks =
            (1..).map(BlockServiceId).zip([0, STALE, STALE | DECOMMISSIONED].map(disk)).collect();
        let report = |service| pb::BadBlock { block_service: service, block: 7, file: 9, kind: 1 };
        let mut forget = Vec::new();
        let files = reports_to_check(
            &disks,
            &[BlockServiceId(3)].into(),
            [1, 2, 3, 4].map(report).to_vec(),
            &mut forget,
        );
        assert_eq!(files, BTreeMap::from([(InodeId(9), vec![report(1)])]));
        assert_eq!(forget, [report(3)]);
    }
}
