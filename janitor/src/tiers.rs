//! Copies spans to buckets and drops them from the disks, as the policies `cloud` and `local` say.
//!
//! A round walks the trees that have such policies (see `aging`), including their deleted files and the
//! nameless files whose data they share.
//!
//! A few janitors list the same directories, and each examines and moves the files assigned to it (JA-15).
//! Even one large directory is therefore divided among them.

mod directory;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use eggs_client::upkeep::{Need, kept_on_disks_for};
use eggs_client::{Census, ClientError, Directory, Entry, Span};
use eggs_janitor_core::Share;
use eggs_janitor_core::glance::Agenda;
use eggs_janitor_core::tiers::{RoundPacer, Step, full_classes, leaves_disks, next_step};
use eggs_proto::policy::DEFAULT_INLINE_BYTES;
use eggs_proto::text::count;
use eggs_proto::{InodeId, ShardId, Time, flags, pb};
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;
use pb::JanitorTaskKind::JanitorTaskTier as Tier;

use crate::aging::{self, AgingWalk, AgingWalkState, ScanExtent, is_gone};
use crate::claims::RecentClaims;
use crate::context::JanitorContext;
use crate::repair::scan::present;

/// Concurrency limits for files per directory, and spans per file. The repair memory budget bounds the bytes
/// in flight.
const FILES_IN_FLIGHT: usize = 32;
const SPANS_IN_FLIGHT: usize = 4;
/// A file with shared ranges is examined again after this many intervals, because its source files may lose
/// their names. The same applies to a file that must stay on the disks because something else needs it there.
const PIECES_INTERVALS: u32 = 10;
/// An inline file that is older than this is taken to be inline for good.
const WAITING_TIME_MAX: Duration = Duration::from_hours(1);

/// Returns whether a file's contents may still be waiting in the metadata (SH-35). Moving them to blocks
/// changes no name, so the next partial scan would not list the file again.
fn may_be_waiting(spans: &[Span], size: u64, age: Duration) -> bool {
    let is_inline = !spans.is_empty() && spans.iter().all(|span| !span.inline.is_empty());
    is_inline && size > DEFAULT_INLINE_BYTES.into() && age < WAITING_TIME_MAX
}

/// The state of a tree after the last round.
struct TieredTree {
    walked: AgingWalkState,
    /// The settings under which the tree was walked.
    grounds: WalkSettings,
}

#[derive(PartialEq)]
struct WalkSettings {
    share: Share,
    tiers: pb::Tiers,
    tops: BTreeSet<InodeId>,
    full: BTreeSet<u32>,
    /// The id and flags of each bucket.
    buckets: Vec<(u64, u32)>,
}

struct TieringRound<'a> {
    context: &'a JanitorContext,
    /// The names in the current directory that have work due later.
    agenda: Mutex<Agenda>,
    /// The files in the current directory that must be examined again for a reason other than their age.
    unfinished: Mutex<BTreeSet<InodeId>>,
    share: Share,
    counted: Mutex<TieringCounts>,
    claims: RecentClaims,
    /// The storage classes that were full when the current page was listed. All decisions about a file use
    /// the same set.
    full: Mutex<BTreeSet<u32>>,
}

#[derive(Debug, Default)]
struct TieringCounts {
    copied: u64,
    dropped: u64,
    /// Number of spans that were due for tiering but were not moved. `why` is the reason for the last one.
    waiting: u64,
    why: String,
    /// Number of files that stay on the disks, by the kind of reference (need) that requires them there.
    spared: BTreeMap<Need, u64>,
}

pub(crate) async fn run(context: &JanitorContext) {
    let mut walked = BTreeMap::new();
    let mut pace = RoundPacer::default();
    let mut pause = context.settings.tier_interval;
    // Number of rounds until the files that had to stay on the disks are examined again. The report about
    // them stays visible until then.
    let mut shown_for = 0u32;
    loop {
        tokio::time::sleep(pause.max(Duration::from_millis(100))).await;
        if context.maintenance_share().among_few() == Share::NONE {
            context.board.retain(Tier, |_| false);
        }
        let has_share =
            |map: &pb::ClusterMapReply| Share::of_upkeep(map, context.boot).among_few() != Share::NONE;
        context.until_next_round(|map| has_share(map) && has_bucket(map)).await;
        let round = TieringRound {
            context,
            agenda: Mutex::default(),
            unfinished: Mutex::default(),
            share: context.maintenance_share().among_few(),
            counted: Mutex::default(),
            claims: RecentClaims::default(),
            full: Mutex::default(),
        };
        let began = Instant::now();
        if let Err(error) = round.all(&mut walked).await {
            round.waits(&error);
        }
        let counted = round.counted.lock();
        let is_idle = counted.copied + counted.dropped == 0;
        shown_for =
            if counted.spared.is_empty() { shown_for.saturating_sub(1) } else { PIECES_INTERVALS + 1 };
        if is_idle && counted.waiting == 0 && shown_for == 0 {
            context.board.retain(Tier, |_| false);
        }
        let idle_for = if is_idle { began.elapsed() } else { Duration::ZERO };
        pause = pace.pause_after(idle_for, context.settings.tier_interval);
    }
}

fn has_bucket(map: &pb::ClusterMapReply) -> bool {
    let mut buckets = map.block_services.iter().filter(|info| flags::is_bucket(info.flags));
    buckets.any(|info| flags::writable(info.flags) && !info.read_only)
}

fn has_damage(map: &pb::ClusterMapReply) -> bool {
    map.block_services.iter().any(|info| flags::is_bucket(info.flags) && info.reported_blocks > 0)
}

impl TieringRound<'_> {
    async fn all(&self, walked: &mut BTreeMap<InodeId, TieredTree>) -> Result<(), ClientError> {
        let mut tops = BTreeSet::new();
        for shard in ShardId::all() {
            tops.extend(aging::tops_of(self.context, shard, |place| place.has_tiers).await?);
        }
        walked.retain(|top, _| tops.contains(top));
        if tops.is_empty() {
            return Ok(());
        }
        let at = self.context.now();
        let census = self.context.client.census_after(at).await?;
        for &top in &tops {
            match self.tree(top, &tops, (&census, at), walked.remove(&top)).await {
                Ok(now) => walked.extend(now.map(|now| (top, now))),
                Err(error) if !is_gone(&error) => self.waits(&error),
                Err(_) => {}
            }
        }
        Ok(())
    }

    fn grounds(&self, tiers: pb::Tiers, tops: &BTreeSet<InodeId>) -> WalkSettings {
        let map = self.context.map.get();
        let buckets = map.block_services.iter().filter(|info| flags::is_bucket(info.flags));

        WalkSettings {
            share: self.share,
            tiers,
            tops: tops.clone(),
            full: full_classes(&self.context.disks()),
            buckets: buckets.map(|info| (info.id, info.flags)).collect(),
        }
    }

    /// Tiers one tree, skipping the other `tops`, which have their own policies. Returns `None` if the next
    /// round must walk the whole tree.
    async fn tree(
        &self,
        top: InodeId,
        tops: &BTreeSet<InodeId>,
        census: (&Census, Time),
        before: Option<TieredTree>,
    ) -> Result<Option<TieredTree>, ClientError> {
        let policies = self.context.client.directory_inode(top).await?;
        let tiers = pb::Tiers::of(policies.policies());
        if tiers.copies_at().or(tiers.drops_at()).is_none() {
            return Ok(None);
        }
        let grounds = self.grounds(tiers, tops);
        let before = before.filter(|before| before.grounds == grounds).map(|before| before.walked);
        let mut walk = AgingWalk::new(self.context, top, tops, census, before);
        while let Some((stop, glance)) = walk.next().await? {
            if stop.extent == ScanExtent::Due && !self.has_tiers(stop.directory, tiers).await? {
                continue;
            }
            let found = self.directory(stop.directory, &policies, glance).await?;
            if !self.goes_on() {
                return Ok(None);
            }
            walk.note(stop, found);
        }
        Ok(Some(TieredTree { walked: walk.end(), grounds }))
    }

    /// Returns whether a directory still has these tiering policies. A deleted directory has no policies, and
    /// counts as unchanged.
    async fn has_tiers(&self, directory: InodeId, tiers: pb::Tiers) -> Result<bool, ClientError> {
        match self.context.client.directory_inode(directory).await {
            Err(error) if is_gone(&error) => Ok(true),
            found => Ok(pb::Tiers::of(found?.policies()) == tiers),
        }
    }

    fn goes_on(&self) -> bool {
        self.context.maintenance_share().among_few() == self.share && has_bucket(&self.context.map.get())
    }

    /// Tiers one file and the nameless files whose data it shares. A hard link has no spans, so for a link
    /// this returns the hidden directory with the versions of its file.
    async fn file(
        &self,
        directory: InodeId,
        entry: &Entry,
        policies: &Directory,
    ) -> Result<Option<InodeId>, ClientError> {
        let file = entry.target;
        let upkeep = &self.context.upkeep;
        let mut waiting = vec![file];
        let mut seen = BTreeSet::new();
        while let Some(next) = waiting.pop() {
            // A source file of shared data that has a name follows the policies of its own directory.
            let Some(found) =
                upkeep.attributes_of(next).await?.filter(|found| next == file || found.nameless)
            else {
                continue;
            };
            if let Some(linked) = found.linked.filter(|linked| linked.version != next.0 && next.is_link()) {
                return Ok(Some(InodeId(linked.anchor)));
            }
            if !self.share.has(file) {
                return Ok(None);
            }
            let age = self.context.now().since(Time(found.created_at));
            let spans = present(self.context.client.spans(next).await)?;
            let mut tiers = pb::Tiers::of(policies.policies());
            if self.is_spared(next, (directory, entry), &spans, age, &tiers).await? {
                tiers.local_ns = None;
            }
            if may_be_waiting(&spans, found.size, age) {
                self.leave_unfinished(entry, self.context.settings.tier_interval);
            }
            let moves =
                spans.into_iter().map(|span| self.span(next, span, age, tiers, policies)).collect::<Vec<_>>();
            let waits: Vec<Option<Duration>> =
                stream::iter(moves).buffer_unordered(SPANS_IN_FLIGHT).collect().await;
            match waits.into_iter().flatten().min() {
                Some(Duration::ZERO) => self.leave_unfinished(entry, Duration::ZERO),
                Some(wait) => self.again_in(entry, wait),
                None => {}
            }
            if found.own_size.is_some() {
                self.leave_unfinished(entry, self.context.settings.tier_interval * PIECES_INTERVALS);
                let lenders = upkeep
                    .lenders(next)
                    .await
                    .or_else(|error| if is_gone(&error) { Ok(BTreeSet::new()) } else { Err(error) })?;
                waiting.extend(
                    lenders.into_iter().map(|(lender, _)| lender).filter(|&lender| seen.insert(lender)),
                );
            }
        }
        Ok(None)
    }

    /// Whether something else that needs a file version requires it to stay on the disks, although `tiers`
    /// would drop it now (JA-14).
    async fn is_spared(
        &self,
        file: InodeId,
        listed: (InodeId, &Entry),
        spans: &[Span],
        age: Duration,
        tiers: &pb::Tiers,
    ) -> Result<bool, ClientError> {
        let leaves =
            |tiers: &pb::Tiers| spans.iter().any(|span| leaves_disks(span, age, tiers, &self.full.lock()));
        if !leaves(tiers) {
            return Ok(false);
        }
        let claims = self.claims.on(self.context, file, Some(listed)).await?;
        let Some(need) = kept_on_disks_for(&claims, leaves) else { return Ok(false) };
        self.count(0, |counted| *counted.spared.entry(need).or_default() += 1);
        self.leave_unfinished(listed.1, self.context.settings.tier_interval * PIECES_INTERVALS);
        Ok(true)
    }

    /// Performs the tiering steps that are due for a span. Returns the time until its next step.
    async fn span(
        &self,
        file: InodeId,
        mut span: Span,
        age: Duration,
        tiers: pb::Tiers,
        policies: &Directory,
    ) -> Option<Duration> {
        let context = self.context;
        let full = self.full.lock().clone();
        let moved = async {
            for step in [Step::Copy, Step::DropFromDisks] {
                if next_step(&span, age, &tiers, &full) != Some(step) || !has_bucket(&context.map.get()) {
                    continue;
                }
                context.spend(step, &span)?;
                let bytes = u64::from(span.size);
                if step == Step::Copy {
                    let _memory = context.repair.memory(bytes).await;
                    context.upkeep.copy_to_bucket(file, &span, policies).await?;
                    metrics::counter!("eggs_janitor_copied_to_bucket_bytes_total").increment(bytes);
                    self.count(bytes, |counted| counted.copied += 1);
                    span = context.upkeep.span_of(file, span.offset).await?.unwrap_or_default();
                } else if context.upkeep.drop_from_disks(file, &span, has_damage(&context.map.get())).await? {
                    metrics::counter!("eggs_janitor_dropped_from_disks_bytes_total").increment(bytes);
                    self.count(0, |counted| counted.dropped += 1);
                    context.made_garbage();
                }
            }
            Ok::<(), ClientError>(())
        };
        match moved.await {
            Err(error) if !is_gone(&error) => self.waits(&error),
            _ => {}
        }
        // A step that failed, or was not confirmed, is due again immediately.
        let ages = [tiers.copies_at(), tiers.drops_at()].into_iter().flatten().map(Duration::from_nanos);
        let due =
            ages.chain([age]).filter(|&then| next_step(&span, then.max(age), &tiers, &full).is_some()).min();
        due.map(|due| due.saturating_sub(age))
    }

    fn waits(&self, error: &ClientError) {
        metrics::counter!("eggs_janitor_bucket_failures_total").increment(1);
        self.count(0, |counted| {
            if counted.waiting == 0 {
                tracing::warn!(%error, "cannot move spans to the bucket for now");
            }
            (counted.waiting, counted.why) = (counted.waiting + 1, error.to_string());
        });
    }

    fn count(&self, bytes: u64, change: impl FnOnce(&mut TieringCounts)) {
        let mut counted = self.counted.lock();
        change(&mut counted);
        let TieringCounts { copied, dropped, waiting, why, spared } = &*counted;
        let mut rest = if *waiting == 0 { String::new() } else { format!("; {waiting} must wait: {why}") };
        for (need, &files) in spared {
            rest += &format!("; {} kept on the disks by {}", count(files, "file", "files"), need.keeper());
        }
        self.context.board.update(Tier, 0, self.context.now(), |task| {
            task.bytes_done += bytes;
            task.state =
                format!("{copied} spans copied to the bucket, {dropped} dropped from the disks{rest}");
        });
    }
}
