//! The simulated janitor. `janitor/core` decides what to do, and this module does it over the simulated
//! network.
//!
//! Each round writes off disks that have been offline for long, collects the history that is due
//! ([`super::collecting`]), inspects every span of every file (and occasionally all its blocks), repairs
//! spans in order of urgency, and erases garbage. Each janitor inspects the files of its share
//! ([`super::sharing`]). Janitor 0 does the remaining work, regardless of which janitor the registry has
//! chosen.
//!
//! The janitor records every block that a span lists but that is missing from an online disk. No component
//! may erase a live block or treat an unwritten block as written, so an injected fault must have damaged such
//! a block.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use eggs_janitor_core::gate::{self, Disposal};
use eggs_janitor_core::lost::{Limits, Watch};
use eggs_janitor_core::{Need, Presence, Queue, Share, SpanKey, garbage, refit};
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::swap_span::Change;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{BlockError, BlockId, BlockServiceId, InodeId, ServiceError, ShardError, ShardId, pb};

use super::backing::{BackupRunner, Role};
use super::calls::{Calls, GaveUp, refusal};
use super::collecting::Collector;
use super::files::FileError;
use super::port::Port;
use super::propagating::Propagator;
use super::restriping::Gate;
use super::sharing::Member;
use super::workload::Common;
use crate::WorkloadKind;
use crate::bug::Bug;
use crate::kernel::{MILLISECOND, NodeId, Rpc, SECOND};
use crate::nodes::{decode, encode, request_header};
use crate::violation::Check;

/// How long a disk must be offline before it is written off. This is longer than an ordinary host outage.
const WRITE_OFF_AFTER: Duration = Duration::from_secs(12);
/// The maximum number of spans that one round repairs, so that the disks are checked again soon.
const REPAIRS_MAX: usize = 12;
/// The timeout for calls to a block service.
const BLOCKS_TIMEOUT: u64 = 2 * SECOND;
/// The time after which an unresponsive shard is left for the next round.
const PATIENCE: u64 = 10 * SECOND;

/// All blocks are checked once in every `SCRUB_EVERY` rounds.
const SCRUB_EVERY: u64 = 5;

type BlockOnDisk = (BlockServiceId, BlockId);

pub(crate) struct Janitor {
    calls: Calls,
    common: Rc<Common>,
    collector: Collector,
    propagator: Propagator,
    share: Rc<Cell<Share>>,
    /// Whether this janitor also writes off disks, collects history and erases garbage.
    runs_cluster_tasks: bool,
    /// The backup runner, in workloads with backups. A janitor that has one also erases garbage.
    backer: Option<Rc<BackupRunner>>,
    restripes: Rc<Gate>,
    watch: Watch,
    /// The blocks that were found to be bad. The value is true if the block is missing, and false if it is
    /// corrupt.
    bad: BTreeMap<BlockOnDisk, bool>,
    rounds: u64,
    /// Whether every round checks all blocks.
    thorough: bool,
    /// How long a disk must be offline before this janitor writes it off.
    write_off_after: Duration,
}

/// Results of one janitor round.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    /// The number of spans that needed work. `lost` counts how many of them were unrecoverable.
    pub needy: usize,
    pub lost: usize,
    /// Dead entries that were collected.
    pub collected: usize,
    /// Inodes whose totals had not reached the root.
    pub unpropagated: usize,
    /// Blocks to erase, loans to return, and files to restripe or to move to blocks.
    pub garbage: usize,
    /// The number of shards that did not reply, plus the blocks that should have been checked but were not.
    pub silent: usize,
}

/// Runs janitor `number` for one process lifetime.
pub(crate) async fn run(number: usize, port: Port, common: Rc<Common>) {
    let mut janitor = Janitor::new(port, Rc::clone(&common)).await;
    janitor.runs_cluster_tasks = number == 0;
    janitor.share.set(Share::NONE);
    janitor.back_up_as([Role::Chosen, Role::Relieved].get(number).copied());
    let mut backups = janitor.backer.clone().map(|backer| Box::pin(backer.run()));
    let offsite = janitor.backer.clone().filter(|backer| backer.has_contents());
    let mut restripes = offsite.map(|backer| Box::pin(backer.restripe()));
    let calls = janitor.calls.clone();
    let share = Rc::clone(&janitor.share);
    let mut member = pin!(Member { calls, common, host: format!("janitor{number}"), share }.run());
    let mut rounds = pin!(async {
        while !janitor.common.janitor_rests.get() {
            janitor.round().await;
            let pause = janitor.calls.port.below(2000) as u64 * MILLISECOND;
            janitor.calls.port.sleep(300 * MILLISECOND + pause).await;
        }
    });
    poll_fn(|context| {
        let _ = member.as_mut().poll(context);
        let _ = backups.as_mut().map(|backups| backups.as_mut().poll(context));
        let _ = restripes.as_mut().map(|restripes| restripes.as_mut().poll(context));
        rounds.as_mut().poll(context)
    })
    .await;
}

/// Runs rounds until no work is left. If work remains after `rounds` rounds, returns the last findings as the
/// error.
pub(crate) async fn finish(port: Port, common: Rc<Common>, rounds: usize) -> Result<(), Findings> {
    let mut janitor = Janitor::new(port, common).await;
    janitor.thorough = true;
    janitor.back_up_as(Some(Role::Finishing));
    janitor.write_off_after = Duration::from_secs(3);
    let mut last = Findings::default();
    for _ in 0..rounds {
        last = janitor.round().await;
        // The blocks on an offline disk were not checked, so continue until the disk is written off, which
        // happens soon.
        let away = {
            let places = janitor.calls.map.borrow();
            places.disks.iter().any(|(_, disk)| disk.presence() == Presence::Away)
        };
        if last == Findings::default() && !away {
            return Ok(());
        }
        janitor.calls.port.sleep(SECOND).await;
    }
    Err(last)
}

/// Runs only backup rounds.
pub(crate) async fn back_up(port: Port, common: Rc<Common>, rounds: usize) {
    let mut janitor = Janitor::new(port, common).await;
    janitor.back_up_as(Some(Role::Finishing));
    let Some(backer) = &janitor.backer else { return };
    for _ in 0..rounds {
        backer.round().await;
        janitor.calls.port.sleep(SECOND).await;
    }
}

impl Janitor {
    async fn new(port: Port, common: Rc<Common>) -> Janitor {
        let calls = Calls::join(port).await.with_secret();
        Janitor {
            collector: Collector::new(calls.clone(), Rc::clone(&common)),
            propagator: Propagator::default(),
            calls,
            common,
            share: Rc::new(Cell::new(Share::ALL)),
            runs_cluster_tasks: true,
            backer: None,
            restripes: Rc::default(),
            watch: Watch::default(),
            bad: BTreeMap::new(),
            rounds: 0,
            thorough: false,
            write_off_after: WRITE_OFF_AFTER,
        }
    }

    fn back_up_as(&mut self, role: Option<Role>) {
        let role = match self.calls.port.cluster.workload {
            WorkloadKind::Backups => role,
            // Run no relieved janitor here, because one janitor's gate does not block the restripes of
            // another.
            WorkloadKind::Offsite => role.filter(|&role| role != Role::Relieved),
            _ => None,
        };
        let calls = self.calls.clone();
        let common = Rc::clone(&self.common);
        self.backer = role.map(|role| BackupRunner::new(calls, common, role, Rc::clone(&self.restripes)));
    }

    fn until(&self) -> u64 {
        self.calls.port.now() + PATIENCE
    }

    async fn round(&mut self) -> Findings {
        let mut found = Findings::default();
        self.calls.refresh().await;
        self.rounds += 1;
        if self.runs_cluster_tasks {
            self.give_up().await;
            let until = self.until();
            match self.collector.round(self.thorough, until).await {
                Ok(gone) => found.collected = gone,
                Err(GaveUp) => found.silent += 1,
            }
        }
        let until = self.until();
        match self.propagator.round(&self.calls, self.share.get(), until).await {
            Ok(unpropagated) => found.unpropagated = unpropagated,
            Err(GaveUp) => found.silent += 1,
        }
        let mut queue = Queue::default();
        let mut living = BTreeSet::new();
        for shard in self.calls.port.cluster.shards() {
            match self.look_at(shard, &mut queue, &mut living).await {
                Ok(silent) => found.silent += silent,
                Err(FileError::Wrong(what)) => self.common.history.borrow_mut().fail(Check::Repair, what),
                Err(_) => found.silent += 1,
            }
        }
        self.bad.retain(|place, _| living.contains(place));
        found.needy = queue.len();
        for _ in 0..REPAIRS_MAX {
            let Some((span, urgency)) = queue.pop() else { break };
            found.lost += usize::from(urgency.redundancy < 0);
            if let Err(FileError::Wrong(what)) = self.repair(span).await {
                self.common.history.borrow_mut().fail(Check::Repair, what);
            }
        }
        if !self.runs_cluster_tasks && self.backer.is_none() {
            return found;
        }
        if let Some(backer) = self.backer.as_ref().filter(|_| self.thorough) {
            found.silent += usize::from(!backer.round().await);
        }
        for shard in self.calls.port.cluster.shards() {
            if self.thorough && self.rounds <= 2 && self.calls.port.cluster.restores > 0 {
                found.silent += usize::from(self.calls.end_recovery(shard, self.until()).await.is_err());
            }
            match Box::pin(self.calls.move_waiting(shard, &self.restripes)).await {
                Ok(files) => found.garbage += files,
                Err(FileError::Wrong(what)) => self.common.history.borrow_mut().fail(Check::Repair, what),
                Err(_) => found.silent += 1,
            }
            match self.sweep(shard).await {
                Ok(garbage) => found.garbage += garbage,
                Err(GaveUp) => found.silent += 1,
            }
        }
        found
    }

    async fn give_up(&mut self) {
        // Allow any gap between observations. Rounds take a long time, and each one starts with a fresh map.
        let apart = Duration::MAX;
        let limits = Limits { after: Some(self.write_off_after), disks: u32::MAX, share_percent: 100, apart };
        let now = self.calls.port.time();
        let verdict = {
            let map = self.calls.map.borrow();
            let is_gone = |id: &BlockServiceId| map.disks.presence(*id) == eggs_janitor_core::Presence::Gone;
            let gone = map.disks.to_be_emptied().filter(is_gone).collect();
            gate::write_offs(&mut self.watch, &map.whole, &gone, &limits, now)
        };
        if !verdict.give_up.is_empty() {
            self.calls.decommission(&verdict.give_up, true).await;
            self.calls.refresh().await;
        }
        // Simulate an admin who, at the end of a run, removes the dead disks that the gate is waiting for.
        let waits =
            verdict.outlooks.iter().filter(|outlook| outlook.hold() == pb::RepairHold::NothingToRebuild);
        let dead = waits.map(|outlook| BlockServiceId(outlook.block_service)).collect::<Vec<_>>();
        if self.thorough && !dead.is_empty() {
            self.calls.decommission(&dead, false).await;
            self.calls.refresh().await;
        }
    }

    /// Inspects every span of a shard and queues the spans that need repair.
    ///
    /// Returns the number of blocks that should have been checked but were not. This can happen because a new
    /// registry leader assumes that a disk is online before it has heard from that disk.
    async fn look_at(
        &mut self,
        shard: ShardId,
        queue: &mut Queue,
        living: &mut BTreeSet<BlockOnDisk>,
    ) -> Result<usize, FileError> {
        let mut after = 0;
        let mut silent = 0;
        loop {
            let page = self.calls.files_after(shard, after, 50, self.until()).await?;
            let Some(last) = page.files.last() else { return Ok(silent) };
            after = last.file;
            let ids = page.files.iter().map(|file| file.file);
            let ids: Vec<u64> = ids.filter(|&file| self.share.get().has(InodeId(file))).collect();
            let opened = self.open_all(shard, ids).await?;
            if self.thorough || self.rounds.is_multiple_of(SCRUB_EVERY) {
                let (right, unseen) = self.check(&opened).await;
                silent += unseen;
                let scrubbed = pb::RecordScrub { files: right };
                if !scrubbed.files.is_empty() {
                    self.calls.write(shard, vec![Op::RecordScrub(scrubbed)], self.until()).await?;
                }
            }
            let bad: BTreeSet<BlockOnDisk> = self.bad.keys().copied().collect();
            let places = self.calls.map.borrow();
            for (file, span) in
                opened.iter().flat_map(|(file, spans)| spans.iter().map(move |span| (*file, span)))
            {
                self.common.witnessed.note(InodeId(file), span);
                living.extend(span.all_blocks().map(place));
                let need = Need::of(span, &places.disks, &bad);
                let can_improve =
                    || places.disks.shape(span).is_some_and(|shape| refit::is_due(&shape, &places.disks));
                if need.any() || can_improve() {
                    let key = SpanKey { file: InodeId(file), offset: span.offset };
                    queue.offer(key, need.urgency(false));
                }
            }
            if !page.more {
                return Ok(silent);
            }
        }
    }

    /// Returns all spans of the given files, omitting files that have since been purged.
    async fn open_all(
        &self,
        shard: ShardId,
        mut files: Vec<u64>,
    ) -> Result<Vec<(u64, Vec<pb::Span>)>, FileError> {
        let mut all = Vec::new();
        while !files.is_empty() {
            let op = Read::OpenMany(pb::OpenMany { inodes: files.clone() });
            let opened = match self.calls.read(shard, op, self.until()).await? {
                Ok(ShardAnswer::OpenMany(reply)) => reply.inodes,
                other => return Err(FileError::Wrong(format!("OpenMany answered {other:?}"))),
            };
            if opened.is_empty() {
                return Err(FileError::Wrong("OpenMany answered nothing".to_owned()));
            }
            for (file, opened) in files.drain(..opened.len()).zip(opened) {
                let own = opened.composed.map(|composed| (composed.spans, composed.all_spans));
                let (spans, all_spans) = own.unwrap_or((opened.spans, opened.all_spans));
                if opened.error.is_none() && !all_spans {
                    return Err(FileError::Wrong(format!("{file:#x} has more spans than were sent")));
                }
                all.push((file, spans));
            }
        }
        Ok(all)
    }

    /// Asks the block services to check every block. Returns the files whose blocks are all intact, and the
    /// number of blocks whose state is unknown.
    async fn check(&mut self, opened: &[(u64, Vec<pb::Span>)]) -> (Vec<u64>, usize) {
        let mut by_host: BTreeMap<NodeId, Vec<pb::ExpectedBlock>> = BTreeMap::new();
        let mut unseen: BTreeSet<BlockOnDisk> = BTreeSet::new();
        for block in opened.iter().flat_map(|(_, spans)| spans).flat_map(expected) {
            unseen.insert((BlockServiceId(block.block_service), BlockId(block.block)));
            if let Some(host) = self.calls.host_of(block.block_service) {
                by_host.entry(host).or_default().push(block);
            }
        }
        for (host, blocks) in by_host {
            for (block, error) in blocks.iter().zip(self.calls.check_blocks(host, blocks.clone()).await) {
                let place = (BlockServiceId(block.block_service), BlockId(block.block));
                match error {
                    None => {
                        unseen.remove(&place);
                        self.bad.remove(&place);
                    }
                    Some(BlockError::UnknownBlock) => {
                        self.bad.insert(place, true);
                    }
                    Some(BlockError::Corrupt) => {
                        self.bad.insert(place, false);
                    }
                    Some(_) => {}
                }
            }
        }
        let is_right = |spans: &[pb::Span]| {
            !spans.iter().flat_map(pb::Span::all_blocks).any(|b| unseen.contains(&place(b)))
        };
        let right = opened.iter().filter(|(_, spans)| is_right(spans)).map(|(file, _)| *file).collect();
        (right, unseen.iter().filter(|place| !self.bad.contains_key(place)).count())
    }

    /// Reads the span again and replaces the blocks that it must not keep.
    async fn repair(&mut self, key: SpanKey) -> Result<(), FileError> {
        let SpanKey { file, offset } = key;
        let op = Read::GetSpans(pb::GetSpans {
            file: file.0,
            offset,
            limit: 1,
            in_writing: false,
            knows_pieces: true,
        });
        let Ok(ShardAnswer::GetSpans(reply)) = self.calls.read(file.shard(), op, self.until()).await? else {
            return Ok(());
        };
        let Some(span) = reply.spans.into_iter().find(|span| span.offset == offset) else { return Ok(()) };
        let bad: BTreeSet<BlockOnDisk> = self.bad.keys().copied().collect();
        let need = Need::of(&span, &self.calls.map.borrow().disks, &bad);
        if need.lost() {
            return Ok(());
        }
        if !need.any() {
            return Box::pin(self.improve(file, &span, &bad)).await;
        }
        if let Some(object) = span.copy_block().filter(|_| need.drops_copy) {
            return self.calls.swap_span(file, &span, Change::DropCopy(object.block), self.until()).await;
        }
        let indexes: Vec<u32> = need.replace().collect();
        let missing: Vec<BlockOnDisk> = span
            .all_blocks()
            .map(place)
            .filter(|place| self.bad.get(place).is_some_and(|missing| *missing))
            .collect();
        let common = Rc::clone(&self.common);
        let placed = move || {
            // These blocks were found missing after the shard had listed them, and the shard still lists
            // them.
            let missing = missing.into_iter().map(|(service, block)| (file, service, block));
            common.missing.borrow_mut().extend(missing);
        };
        let until = self.until();
        let narrower = refit::narrower(&span, &self.calls.map.borrow().disks, 0);
        let until = if narrower.is_some() { until - PATIENCE + 2 * SECOND } else { until };
        match (self.calls.replace_blocks(file, &span, &indexes, until, placed, None).await, narrower) {
            (Err(FileError::Refused(ShardError::NoBlockServices, _)), Some(layout)) => {
                Box::pin(self.calls.refit(file, &span, layout, self.until())).await?;
            }
            (replaced, _) => replaced?,
        }
        if !self.common.janitor_rests.get() {
            self.common.repaired.set(self.common.repaired.get() + 1);
        }
        Ok(())
    }

    /// Gives a fitted span a better layout, or moves one of its blocks.
    async fn improve(
        &self,
        file: InodeId,
        span: &pb::Span,
        bad: &BTreeSet<BlockOnDisk>,
    ) -> Result<(), FileError> {
        let disks = self.calls.map.borrow().disks.clone();
        if let Some(layout) = refit::better(span, &disks, bad, 0) {
            return self.calls.refit(file, span, layout, self.until()).await;
        }
        let is_due = disks.shape(span).is_some_and(|shape| refit::is_due(&shape, &disks));
        let Some(step) = eggs_janitor_core::spread::step(span, &disks, bad).filter(|_| is_due) else {
            return Ok(());
        };
        self.calls.replace_blocks(file, span, &step.need.copy, self.until(), || {}, None).await
    }

    /// Erases a shard's garbage and returns how much there was.
    async fn sweep(&self, shard: ShardId) -> Result<usize, GaveUp> {
        let mut after_file = 0;
        let mut count = 0;
        loop {
            let promised = self.backer.as_ref().map(|backer| backer.horizon(shard));
            let horizon = promised.as_ref().map(|promised| promised.horizon);
            let op = Read::ListGarbage(pb::ListGarbage { after_file, limit: 100, with_loans: true, horizon });
            let Ok(ShardAnswer::ListGarbage(page)) = self.calls.read(shard, op, self.until()).await? else {
                return Ok(count);
            };
            if let Some((backer, promised)) = self.backer.as_ref().zip(promised) {
                backer.show_listed(&page, &promised);
            }
            if page.loans_unsure_since != 0 {
                count += 1;
                self.calls.trust_loans(shard, page.loans_unsure_since, self.until()).await?;
            }
            count += usize::from(page.is_waiting);
            if page.has_marked {
                count += self.restripe_marked(shard).await?;
            }
            let Some(last) = garbage::last_file(&page) else { return Ok(count) };
            after_file = last.0;
            count += page.blocks.len() + page.loans.len();
            self.return_loans(shard, &page.loans).await?;
            let erased = self.erase(page.blocks).await;
            if !erased.is_empty() {
                let op = Op::ForgetGarbage(pb::ForgetGarbage { blocks: erased, loans: Vec::new() });
                self.calls.write(shard, vec![op], self.until()).await?;
            }
            if !page.more {
                return Ok(count);
            }
        }
    }

    async fn return_loans(&self, listed_by: ShardId, loans: &[pb::GarbageLoan]) -> Result<(), GaveUp> {
        for garbage::Return { shard, mut op, forget } in garbage::returns(loans) {
            if self.calls.port.cluster.bug == Some(Bug::ReturnLost) && self.calls.port.chance(30) {
                op.loans.pop();
            }
            let results = self.calls.write(shard, vec![Op::ReturnLoans(op)], self.until()).await?;
            if results.iter().all(|result| refusal(result).is_none()) {
                self.calls.write(listed_by, vec![Op::ForgetGarbage(forget)], self.until()).await?;
            }
        }
        Ok(())
    }

    /// Restripes some of the files that their writers have marked, so that they get plain spans. Returns the
    /// number of files attempted.
    async fn restripe_marked(&self, shard: ShardId) -> Result<usize, GaveUp> {
        let op = Read::ListMarked(pb::ListMarked { after_file: 0, limit: 4 });
        let Ok(ShardAnswer::ListMarked(page)) = self.calls.read(shard, op, self.until()).await? else {
            return Err(GaveUp);
        };
        for marked in &page.files {
            let file = pb::StoredFile { file: marked.file, ..Default::default() };
            let restriped = self.calls.replace_contents_through(&self.restripes, &file, self.until()).await;
            if let Err(FileError::Wrong(what)) = restriped {
                self.common.history.borrow_mut().fail(Check::Repair, what);
            }
            if let Some(backer) = &self.backer {
                backer.use_restriped(InodeId(marked.file)).await;
            }
        }
        Ok(page.files.len())
    }

    async fn erase(&self, garbage: Vec<pb::GarbageBlock>) -> Vec<pb::ErasedBlock> {
        let mut erased = Vec::new();
        let is_known = |block: &pb::GarbageBlock| {
            self.calls.map.borrow().disks.knows(BlockServiceId(block.block_service))
        };
        // Refresh the map first, because an unknown disk may be either removed or new.
        if !garbage.iter().all(is_known) && !self.calls.refresh().await {
            return erased;
        }
        let mut by_host: BTreeMap<NodeId, Vec<pb::GarbageBlock>> = BTreeMap::new();
        for block in garbage {
            let mut disposal =
                gate::disposal(BlockServiceId(block.block_service), &self.calls.map.borrow().disks);
            if self.calls.port.cluster.bug == Some(Bug::GateForgetsGarbage) && self.calls.port.chance(100) {
                disposal = Disposal::Forget;
            }
            match (disposal, self.calls.host_of(block.block_service)) {
                (Disposal::Forget, _) => erased.push(forgotten(&block, Bytes::new())),
                (Disposal::Erase, Some(host)) => by_host.entry(host).or_default().push(block),
                _ => {}
            }
        }
        for (host, blocks) in by_host {
            let erase = |block: &pb::GarbageBlock| pb::EraseBlock {
                block_service: block.block_service,
                block: block.block,
                certificate: block.certificate.clone(),
            };
            let header = Some(request_header(&self.calls.port.cluster, self.calls.port.heard(), true));
            let request = pb::EraseBlocksRequest { header, blocks: blocks.iter().map(erase).collect() };
            let parts = vec![encode(&request)];
            let reply = self.calls.port.call(host, Rpc::EraseBlocks, parts, BLOCKS_TIMEOUT).await;
            let Some(reply) = reply.and_then(|parts| decode::<pb::EraseBlocksReply>(&parts)) else {
                continue;
            };
            for (block, result) in blocks.iter().zip(reply.results) {
                if let Some(pb::proven_block::Result::Proof(proof)) = result.result {
                    erased.push(forgotten(block, proof));
                }
            }
        }
        erased
    }
}

impl Calls {
    pub(super) fn host_of(&self, service: u64) -> Option<NodeId> {
        self.map.borrow().services.get(&BlockServiceId(service)).map(|(host, _)| *host)
    }

    /// Returns the error, if any, for each block. The result is empty if the host does not reply.
    pub(super) async fn check_blocks(
        &self,
        host: NodeId,
        blocks: Vec<pb::ExpectedBlock>,
    ) -> Vec<Option<BlockError>> {
        let header = Some(request_header(&self.port.cluster, self.port.heard(), true));
        let parts = vec![encode(&pb::CheckBlocksRequest { header, blocks })];
        let reply = self.port.call(host, Rpc::CheckBlocks, parts, BLOCKS_TIMEOUT).await;
        let reply = reply.and_then(|parts| decode::<pb::CheckBlocksReply>(&parts)).unwrap_or_default();
        reply.results.into_iter().map(|checked| BlockError::from_code(checked.error?.code)).collect()
    }
}

/// Returns the blocks of a span, followed by its bucket copy.
pub(super) fn expected(span: &pb::Span) -> impl Iterator<Item = pb::ExpectedBlock> {
    span.sized_blocks().map(|(&pb::Block { block_service, block, crc, .. }, size)| pb::ExpectedBlock {
        block_service,
        block,
        size,
        crc,
    })
}

fn place(block: &pb::Block) -> BlockOnDisk {
    (BlockServiceId(block.block_service), BlockId(block.block))
}

fn forgotten(block: &pb::GarbageBlock, proof: Bytes) -> pb::ErasedBlock {
    pb::ErasedBlock { file: block.file, block_service: block.block_service, block: block.block, proof }
}
