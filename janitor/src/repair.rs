//! Repairs spans in rounds. A round searches for damaged spans, and concurrently repairs the most urgent ones
//! (JA-2).
//!
//! A round searches the files of the janitor's share that have blocks on disks that should be emptied, and
//! their reported blocks. The queue is bounded, and spans that do not fit are found by the next round. A
//! round ends early if another disk is lost, or the shares change. A disk is empty if a round of the first
//! janitor finds nothing of any share on it, and no span that is being written there (JA-11).

mod lagging;
pub(crate) mod scan;
pub(crate) mod span;
mod tally;
mod yielding;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use eggs_client::{ClientError, Refusal, Span};
use eggs_janitor_core::share::Search;
use eggs_janitor_core::{Disks, Need, NoRoom, Presence, Queue, Share, SpanKey};
use eggs_proto::limits::NOTHING_AT_RISK;
use eggs_proto::text;
use eggs_proto::{BlockServiceId, InodeId, pb};
use parking_lot::Mutex;
use pb::JanitorTaskKind::JanitorTaskRepair as Repair;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use self::scan::ShardFailures;
use self::span::SpanRepairResult;
use self::tally::{DiskRepairTally, UnrepairedReason};
use crate::claims::RecentClaims;
use crate::context::{JanitorContext, disk_repairs};
use crate::lost_spans::LostSpans;

/// Repairs begin once this many spans were found, or the search has ended, so that the most urgent spans come
/// first.
const HEAD_START: usize = 1024;
/// Repairs begin after this time at the latest, because unresponsive services may delay the search.
const HEAD_START_TIME: Duration = Duration::from_secs(5);
/// Interval for checking the map for work.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The first pause after a round that could not do everything. It doubles up to `PAUSE_MAX`.
const PAUSE: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// A disk is not declared empty until it has been draining for this long. Until then, shards that do not know
/// about the drain may still place blocks there, which a later search lists.
const DRAIN_PROPAGATION_TIME: Duration = Duration::from_secs(10);
/// An empty disk is searched again after this time, for blocks that were being written when it was drained.
const RESCAN_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) async fn run(context: &Arc<JanitorContext>) {
    let mut tallies: BTreeMap<BlockServiceId, DiskRepairTally> = BTreeMap::new();
    let mut empty: BTreeMap<BlockServiceId, Instant> = BTreeMap::new();
    let mut known: BTreeMap<BlockServiceId, Instant> = BTreeMap::new();
    let mut no_room = NoRoom::default();
    let mut lost = LostSpans::default();
    let mut pause = PAUSE;
    let mut was_first = false;
    // This counter is never incremented, but scripts written for 0.5.0 may read it.
    metrics::counter!("eggs_janitor_helped_blocks_total").increment(0);
    loop {
        let share = context.share();
        let disks = context.disks();
        let has_left = std::mem::replace(&mut was_first, share.is_first()) && !share.is_first();
        if has_left || share == Share::NONE {
            // Another janitor now determines which disks are empty, so the local results would become stale.
            context.board.retain(Repair, |about| about == 0);
            empty.clear();
            context.found_empty.lock().clear();
        }
        if share == Share::NONE {
            tallies.clear();
        }
        if !context.is_repairing() || !lagging::can_others_take_over(context) {
            context.headway.lock().forget_lag();
        }
        let emptied =
            |id: &BlockServiceId| disks.get(*id).is_some_and(eggs_janitor_core::Disk::to_be_emptied);
        empty.retain(|id, _| emptied(id));
        context.found_empty.lock().retain(emptied);
        tallies.retain(|id, _| emptied(id));
        known.retain(|id, _| emptied(id));
        for id in disks.to_be_emptied() {
            known.entry(id).or_insert_with(Instant::now);
        }
        let fresh = known
            .iter()
            .filter(|(_, since)| since.elapsed() < DRAIN_PROPAGATION_TIME)
            .map(|(&id, _)| id)
            .collect();
        context.board.retain(Repair, |about| about == 0 || emptied(&BlockServiceId(about)));
        let recent = empty.iter().filter(|(_, since)| since.elapsed() < RESCAN_INTERVAL).map(|(&id, _)| id);
        let services =
            scan::to_empty(&disks, &if share.is_first() { recent.collect() } else { context.empty() });
        let reports = context.map.get().block_services.iter().any(|info| info.reported_blocks > 0);
        if share == Share::NONE || (services.is_empty() && !reports) {
            context.headway.lock().pause();
            pause = PAUSE;
            LostSpans::default().tell(context, &lost).await;
            lost = LostSpans::default();
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        no_room.look(&disks);
        let round = RepairRound::new(context, share, disks, tallies, fresh, no_room);
        let before = finished(&context.map.get());
        let (nothing_on, found) = tokio::select! {
            ended = round.go(&services) => ended,
            never = round.yielding.watch(context) => match never {},
            never = round.watch_for_lag() => match never {},
        };
        empty.retain(|id, _| !services.contains(id));
        empty.extend(nothing_on.into_iter().map(|id| (id, Instant::now())));
        if let Err(error) = &found {
            tracing::warn!(%error, "the search for spans to repair was incomplete");
        }
        *context.found_empty.lock() = empty.keys().copied().collect();
        let progress = std::mem::take(&mut *round.progress.lock());
        let RepairRoundProgress { done, failed, lost: mut lost_now, .. } = progress;
        tallies = progress.tallies;
        no_room = std::mem::take(&mut *round.no_room.lock());
        if found.is_err() || round.is_overtaken() {
            lost_now.extend(&lost);
        }
        let worst = worst_disk(&context.map.get()).and_then(|disk| tallies.get(&disk));
        lost_now.note_on_worst_disk(worst.map_or(0, |tally| tally.lost));
        lost_now.tell(context, &lost).await;
        lost = lost_now;
        if done > 0 && failed == 0 && found.is_ok() {
            pause = PAUSE;
        }
        if found.is_err() {
            context.headway.lock().failed(context.now());
        } else if failed == 0 {
            context.headway.lock().pause();
        }
        let wait = if done > 0 { PAUSE } else { pause };
        tokio::select! {
            () = tokio::time::sleep(wait) => pause = (pause * 2).min(PAUSE_MAX),
            () = context.damage.notified() => pause = PAUSE,
            () = round.overtaken() => pause = PAUSE,
            // Wake early when the last of the other janitors may have finished repairing a disk.
            () = context.until(|map| !finished(map).is_subset(&before)), if share.is_first() => {}
        }
    }
}

/// Returns the disk with the most lost spans. The registry counts this disk's lost spans, and adds the
/// further ones that the janitors report.
fn worst_disk(map: &pb::ClusterMapReply) -> Option<BlockServiceId> {
    disk_repairs(map).max_by_key(|task| (task.spans_lost, task.about)).map(|task| BlockServiceId(task.about))
}

/// The disks on which no janitor has a span left to repair, each with the number of repaired spans.
fn finished(map: &pb::ClusterMapReply) -> BTreeSet<(u64, u64)> {
    let finished = disk_repairs(map).filter(|task| task.spans_done == task.spans_total);
    finished.map(|task| (task.about, task.spans_done)).collect()
}

#[derive(Debug)]
struct RepairRound {
    context: Arc<JanitorContext>,
    began: Instant,
    share: Share,
    disks: Disks,
    /// Disks that have only just started draining.
    fresh: BTreeSet<BlockServiceId>,
    queue: Mutex<Queue>,
    /// Spans for which no disk had free space in earlier rounds.
    no_room: Mutex<NoRoom>,
    /// Signals that the queue has something, or that the search has ended.
    more: Notify,
    found_all: AtomicBool,
    bad: Mutex<Arc<span::BadBlockSet>>,
    /// Spans with reported blocks, and the reports.
    reports: Mutex<BTreeMap<SpanKey, Vec<pb::BadBlock>>>,
    /// The results of checking reported blocks. They are sent to the registry.
    findings: Mutex<pb::ListBadBlocks>,
    claims: RecentClaims,
    yielding: yielding::Yielding,
    progress: Mutex<RepairRoundProgress>,
}

#[derive(Debug, Default)]
struct RepairRoundProgress {
    tallies: BTreeMap<BlockServiceId, DiskRepairTally>,
    /// For each queued span, the disks on which it has bytes to move, and how many.
    parts: BTreeMap<SpanKey, Vec<SpanOnDisk>>,
    lost: LostSpans,
    done: u64,
    failed: u64,
    /// Size of the largest block that was found.
    block_bytes_max: u64,
    /// Disks on which something is still being written.
    waiting: BTreeMap<BlockServiceId, String>,
}

/// The part of a span that is on one disk, as the search found it.
#[derive(Debug)]
struct SpanOnDisk {
    service: BlockServiceId,
    bytes: u64,
    redundancy: i32,
}

impl RepairRound {
    fn new(
        context: &Arc<JanitorContext>,
        share: Share,
        disks: Disks,
        mut tallies: BTreeMap<BlockServiceId, DiskRepairTally>,
        fresh: BTreeSet<BlockServiceId>,
        no_room: NoRoom,
    ) -> Arc<RepairRound> {
        for tally in tallies.values_mut() {
            *tally = tally.for_next_round();
        }
        Arc::new(RepairRound {
            context: Arc::clone(context),
            began: Instant::now(),
            share,
            disks,
            fresh,
            queue: Mutex::default(),
            no_room: Mutex::new(no_room),
            more: Notify::new(),
            found_all: AtomicBool::new(false),
            bad: Mutex::default(),
            reports: Mutex::default(),
            findings: Mutex::default(),
            claims: RecentClaims::default(),
            yielding: Default::default(),
            progress: Mutex::new(RepairRoundProgress { tallies, ..RepairRoundProgress::default() }),
        })
    }

    /// Searches and repairs. Returns the disks on which nothing was found, and an error if a request failed.
    async fn go(
        self: &Arc<Self>,
        services: &[BlockServiceId],
    ) -> (Vec<BlockServiceId>, Result<(), ClientError>) {
        let mut workers = JoinSet::new();
        for _ in 0..self.workers(services) {
            let round = Arc::clone(self);
            workers.spawn(async move { round.work().await });
        }
        let mut overtaken = std::pin::pin!(self.overtaken());
        let ((nothing_on, found), mut over) = tokio::select! {
            found = self.find(services) => (found, false),
            () = &mut overtaken => ((Vec::new(), Ok(())), true),
        };
        loop {
            if over {
                *self.queue.lock() = Queue::default();
            }
            self.found_all.store(true, Ordering::Release);
            self.more.notify_waiters();
            tokio::select! {
                ended = workers.join_next() => if ended.is_none() { break },
                () = &mut overtaken, if !over => over = true,
            }
        }
        let findings = std::mem::take(&mut *self.findings.lock());
        if findings != pb::ListBadBlocks::default()
            && let Err(error) = self.context.bad_blocks(findings).await
        {
            tracing::debug!(%error, "cannot yet clear the bad-block reports for blocks that are intact");
        }
        self.tell(services, &nothing_on, found.as_ref().err());
        (nothing_on, found)
    }

    /// Returns the number of workers. Lost blocks are rebuilt from all disks, but when a disk is drained all
    /// janitors read that same disk, so they divide one janitor's concurrency limit among themselves.
    fn workers(&self, services: &[BlockServiceId]) -> u64 {
        let most = u64::from(self.context.settings.repairs_in_flight);
        let drained =
            !services.is_empty() && services.iter().all(|&id| self.disks.presence(id) == Presence::Here);
        if drained { self.share.part_of(most * services.len() as u64).min(most) } else { most }
    }

    /// Completes when the queue must be dropped, because another disk was lost, a disk is back in use, or the
    /// shares have changed. The next round finds the spans again.
    async fn overtaken(&self) {
        while !self.is_overtaken() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn is_overtaken(&self) -> bool {
        let now = self.context.disks();
        let is_back = |id| now.get(id).is_some_and(|disk| !disk.to_be_emptied());
        self.share != self.context.share()
            || self.disks.are_overtaken(&now)
            || self.disks.to_be_emptied().any(is_back)
    }

    /// Searches for spans to repair. Returns the disks on which nothing was found, and an error if a request
    /// failed.
    async fn find(&self, services: &[BlockServiceId]) -> (Vec<BlockServiceId>, Result<(), ClientError>) {
        // Run both searches concurrently, so that reported blocks on an unresponsive host do not delay lost
        // blocks.
        let (reported, (nothing_on, on_disks)) =
            tokio::join!(self.find_reported(), self.find_on_disks(services));
        (nothing_on, reported.and(on_disks))
    }

    async fn find_on_disks(
        &self,
        services: &[BlockServiceId],
    ) -> (Vec<BlockServiceId>, Result<(), ClientError>) {
        let mut nothing_on = Vec::new();
        let mut unanswered = ShardFailures::default();
        for &service in services {
            let mut search = Search::new(self.share);
            let found = |key, span: &Span| self.found(key, span, service);
            let waiting = scan::on_disk(&self.context, service, &mut search, &mut unanswered, found).await;
            // The count is incomplete if a shard did not reply.
            let searched = if unanswered.first().is_none() {
                DiskRepairTally::end_count
            } else {
                |_: &mut DiskRepairTally| {}
            };
            if waiting > 0 || (search.is_empty() && self.fresh.contains(&service)) {
                let state = match waiting {
                    0 => "waiting for blocks that are still being written there".to_owned(),
                    files => {
                        format!("{} being written there", text::count(files, "file is", "files are"))
                    }
                };
                self.update(service, searched);
                self.progress.lock().waiting.insert(service, state);
            } else if search.is_empty() {
                nothing_on.push(service);
            } else if search.has_found() || unanswered.first().is_none() {
                // Record that the search has ended, even if it queued nothing: the files on the disk may
                // belong to other janitors, or this janitor's remaining spans may be gone.
                self.update(service, searched);
            }
        }
        (nothing_on, unanswered.result())
    }

    async fn find_reported(&self) -> Result<(), ClientError> {
        let mut reports = self.context.reports().await;
        reports.retain(|report| self.share.has(InodeId(report.file)));
        if reports.is_empty() {
            return Ok(());
        }
        let mut unanswered = ShardFailures::default();
        let looked = scan::reported(&self.context, &self.disks, reports, &mut unanswered).await;
        self.findings.lock().forget.extend(looked.forget);
        let bad = Arc::new(looked.bad);
        *self.bad.lock() = Arc::clone(&bad);
        for (key, (span, reports)) in looked.spans {
            self.reports.lock().insert(key, reports);
            self.offer(key, &Need::of(&span, &self.disks, &bad));
        }
        unanswered.result()
    }

    fn found(&self, key: SpanKey, span: &Span, service: BlockServiceId) {
        // This includes blocks that are known to be bad, so that the span is as urgent as in the queue.
        let need = Need::of(span, &self.disks, &self.bad.lock());
        let on = |block: &&pb::Block| block.block_service == service.0;
        let blocks = span.blocks.iter().flat_map(|blocks| &blocks.blocks).filter(on).count() as u64;
        let bytes = blocks * need.block_bytes;
        self.update(service, |tally| {
            tally.left += 1;
            tally.bytes_left += bytes;
            *tally.redundancies.entry(need.redundancy).or_default() += 1;
        });
        // Record the span's bytes on this disk only after updating the tally, because a worker may now finish
        // the span for another disk and subtract them.
        self.progress.lock().parts.entry(key).or_default().push(SpanOnDisk {
            service,
            bytes,
            redundancy: need.redundancy,
        });
        self.offer(key, &need);
    }

    fn offer(&self, key: SpanKey, need: &Need) {
        let mut progress = self.progress.lock();
        progress.block_bytes_max = progress.block_bytes_max.max(need.block_bytes);
        drop(progress);
        let no_room = self.no_room.lock().contains(key);
        let dropped = self.queue.lock().offer(key, need.urgency(no_room));
        if let Some(dropped) = dropped {
            self.progress.lock().parts.remove(&dropped);
        }
        self.more.notify_one();
    }

    /// The next span for a worker. `None` if there are no more.
    async fn next(&self) -> Option<SpanKey> {
        loop {
            let mut waiting = std::pin::pin!(self.more.notified());
            waiting.as_mut().enable();
            // Read the flag before the queue, so that the queue includes the last spans that were found.
            let all = self.found_all.load(Ordering::Acquire);
            match self.pop(all) {
                Some(key) => return Some(key),
                None if all => return None,
                // Use a timeout, because repairs begin after the search's head start even if no more spans
                // are found.
                None => drop(tokio::time::timeout(HEAD_START_TIME, waiting).await),
            }
        }
    }

    fn pop(&self, all: bool) -> Option<SpanKey> {
        let mut queue = self.queue.lock();
        if all || work_begins(queue.len(), self.began.elapsed()) {
            queue.pop().map(|(key, _)| key)
        } else {
            None
        }
    }

    /// Completes when a repair worker must stop yielding to users, because the next span has no redundancy
    /// left or the round is over.
    async fn until_pressing(&self) {
        loop {
            let found_all = self.found_all.load(Ordering::Acquire);
            if self.queue.lock().first().map_or(found_all, |first| first.redundancy <= 0) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn work(&self) {
        loop {
            let _turn = tokio::select! {
                biased;
                () = self.until_pressing() => None,
                turn = self.yielding.turn() => turn,
            };
            let Some(key) = self.next().await else { return };
            let bad = Arc::clone(&self.bad.lock());
            let fixed = span::fix(&self.context, key, &bad, &self.claims).await;
            let has_failed = fixed.as_ref().is_err_and(|error| error.refusal() != Some(Refusal::NoSpace));
            if has_failed && !self.misses_disk(key).await {
                self.context.headway.lock().span_failed(key, self.context.now());
            }
            self.finished(key, fixed);
        }
    }

    /// Returns whether the map shows a disk of the span as offline, in which case another janitor would do no
    /// better.
    async fn misses_disk(&self, key: SpanKey) -> bool {
        let span = self.context.upkeep.span_of(key.file, key.offset).await.ok().flatten();
        span.is_some_and(|span| !Need::of(&span, &self.context.disks(), &BTreeSet::new()).away.is_empty())
    }

    fn finished(&self, key: SpanKey, fixed: Result<SpanRepairResult, ClientError>) {
        let parts = self.progress.lock().parts.remove(&key).unwrap_or_default();
        match fixed {
            Ok(fixed) => {
                self.no_room.lock().remove(key);
                if fixed.lost {
                    self.progress.lock().lost.insert(key);
                }
                for SpanOnDisk { service, bytes: found, redundancy } in parts {
                    let blocks = fixed.replaced.iter().filter(|(from, _)| *from == service).count();
                    let bytes = blocks as u64 * fixed.block_bytes;
                    self.update(service, |tally| {
                        tally.bytes_left = tally.bytes_left.saturating_sub(bytes);
                        tally.bytes_done += bytes;
                        if fixed.lost {
                            tally.not_done(found.saturating_sub(bytes), &UnrepairedReason::Lost);
                        } else {
                            // The span may have been purged, or repaired by a janitor that had this share before.
                            tally.bytes_left = tally.bytes_left.saturating_sub(found.saturating_sub(bytes));
                            tally.left = tally.left.saturating_sub(1);
                            tally.done += u64::from(!fixed.replaced.is_empty());
                            tally.redundancies.entry(redundancy).and_modify(|spans| *spans -= 1);
                        }
                    });
                }
                self.progress.lock().done += u64::from(!fixed.replaced.is_empty());
                if let Some(reports) = self.reports.lock().remove(&key) {
                    let mut findings = self.findings.lock();
                    if fixed.lost { &mut findings.lost } else { &mut findings.forget }.extend(reports);
                }
                if !fixed.replaced.is_empty() {
                    self.context.headway.lock().succeeded();
                    tracing::debug!(file = %key.file, offset = key.offset, blocks = fixed.replaced.len(), bytes = fixed.bytes(), "span repaired");
                }
            }
            Err(error) => {
                let no_room = error.refusal() == Some(Refusal::NoSpace);
                if no_room && !self.no_room.lock().insert(key) {
                    tracing::debug!(file = %key.file, offset = key.offset, %error, "span not repaired yet");
                } else {
                    tracing::warn!(file = %key.file, offset = key.offset, %error, "span not repaired yet");
                }
                let trouble = error.to_string();
                let why = if no_room {
                    UnrepairedReason::NoRoom(trouble)
                } else {
                    UnrepairedReason::Failed(trouble)
                };
                for SpanOnDisk { service, bytes, .. } in parts {
                    self.update(service, |tally| tally.not_done(bytes, &why));
                }
                self.progress.lock().failed += 1;
            }
        }
    }

    fn update(&self, service: BlockServiceId, change: impl FnOnce(&mut DiskRepairTally)) {
        let tally = {
            let mut progress = self.progress.lock();
            let tally = progress.tallies.entry(service).or_default();
            change(tally);
            tally.clone()
        };
        self.context.board.update(Repair, service.0, self.context.now(), |task| {
            task.spans_done = tally.done;
            task.spans_total = tally.done + tally.left + tally.lost;
            task.bytes_done = tally.bytes_done;
            task.bytes_total = tally.bytes_total();
            task.spans_lost = tally.lost;
            task.least_redundancy = match tally.redundancies.iter().find(|(_, spans)| **spans > 0) {
                Some((&least, _)) => clamped(least),
                None if task.least_redundancy == NOTHING_AT_RISK => 0,
                None => task.least_redundancy,
            };
        });
        // An incomplete total would make the estimated time too short.
        if !tally.was_counted || tally.is_stalled() && self.found_all.load(Ordering::Acquire) {
            self.context.board.stand_still(Repair, service.0, self.context.now());
        }
    }

    /// Reports the result of the round, disk by disk.
    fn tell(
        &self,
        services: &[BlockServiceId],
        nothing_on: &[BlockServiceId],
        unanswered: Option<&ClientError>,
    ) {
        let (tallies, waiting) = {
            let progress = self.progress.lock();
            (progress.tallies.clone(), progress.waiting.clone())
        };
        for &service in services {
            let board = &self.context.board;
            if nothing_on.contains(&service) {
                board.update(Repair, service.0, self.context.now(), |task| {
                    (task.spans_total, task.bytes_total) = (task.spans_done, task.bytes_done);
                    (task.spans_lost, task.least_redundancy) = (0, NOTHING_AT_RISK);
                    task.state.clear();
                });
            } else {
                let failed = tallies.get(&service).filter(|tally| tally.failed > 0);
                let failed = failed.map(|tally| waits(tally.failed, &tally.trouble));
                let state = failed.or_else(|| waiting.get(&service).cloned());
                let state = state.or_else(|| unanswered.map(ToString::to_string)).unwrap_or_default();
                // Check for a stall again, because the last repair attempt may have ended before the search
                // had found all spans.
                if tallies.get(&service).is_some_and(DiskRepairTally::is_stalled) {
                    board.stand_still(Repair, service.0, self.context.now());
                }
                board.say(Repair, service.0, self.context.now(), state);
            }
        }
    }
}

fn work_begins(found: usize, after: Duration) -> bool {
    found >= HEAD_START || after >= HEAD_START_TIME
}

fn waits(spans: u64, trouble: &str) -> String {
    format!("{} to be retried: {trouble}", text::count(spans, "span waits", "spans wait"))
}

fn clamped(redundancy: i32) -> u32 {
    u32::try_from(redundancy).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repairs_begin_after_enough_spans_or_a_timeout() {
        assert!(!work_begins(HEAD_START - 1, Duration::ZERO));
        assert!(work_begins(HEAD_START, Duration::ZERO));
        assert!(work_begins(1, HEAD_START_TIME), "some shard is silent");
    }

    #[test]
    fn negative_redundancy_is_clamped_to_zero() {
        assert_eq!([-3, 0, 2].map(clamped), [0, 0, 2]);
    }
}
