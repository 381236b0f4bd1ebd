//! Copies spans to buckets and drops them from the disks, as the policies `cloud` and `local` say.
//!
//! A round walks the trees that have such policies, with their deleted files and the nameless files that they borrow from. It keeps no
//! cursor: every step can be repeated, and a round that begins again only looks at what is done.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use eggs_client::{ClientError, Directory, Entry, ListOptions, Refusal, Span};
use eggs_janitor_core::tiers::{Spent, Step, full_classes, next_step};
use eggs_proto::{InodeId, ShardId, Time, flags, pb};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use pb::JanitorTaskKind::JanitorTaskTier as Tier;

use crate::context::{Context, PAGE};
use crate::find::present;

/// Files of a directory, and spans of a file, that are worked on at a time. The memory of repairs bounds their bytes.
const FILES_IN_FLIGHT: usize = 32;
const SPANS_IN_FLIGHT: usize = 4;
/// A round that has found nothing to do is followed by a pause of this many times its length.
const IDLE_TIMES: u32 = 10;

struct Round<'a> {
    context: &'a Context,
    spent: &'a Mutex<Spent>,
    counted: Mutex<Counted>,
}

#[derive(Debug, Default)]
struct Counted {
    copied: u64,
    dropped: u64,
    /// Spans that were due and have not moved, and why the last one has not.
    waiting: u64,
    why: String,
}

pub(crate) async fn run(context: &Context) {
    let (spent, mut pause) = (Mutex::default(), context.settings.tier_interval);
    loop {
        tokio::time::sleep(pause.max(Duration::from_millis(100))).await;
        context.until(|map| context.is_chosen(map) && has_bucket(map)).await;
        let (round, began) = (Round { context, spent: &spent, counted: Mutex::default() }, Instant::now());
        if let Err(error) = round.all().await {
            round.waits(&error);
        }
        let counted = round.counted.lock();
        let is_idle = counted.copied + counted.dropped == 0;
        if is_idle && counted.waiting == 0 {
            context.board.retain(Tier, |_| false);
        }
        pause = context.settings.tier_interval.max(if is_idle {
            began.elapsed() * IDLE_TIMES
        } else {
            Duration::ZERO
        });
    }
}

fn has_bucket(map: &pb::ClusterMapReply) -> bool {
    map.block_services.iter().any(|info| flags::is_bucket(info.flags) && flags::writable(info.flags))
}

fn has_damage(map: &pb::ClusterMapReply) -> bool {
    map.block_services.iter().any(|info| flags::is_bucket(info.flags) && info.reported_blocks > 0)
}

fn is_gone(error: &ClientError) -> bool {
    matches!(error.refusal(), Some(Refusal::NotFound | Refusal::Changed))
}

impl Round<'_> {
    async fn all(&self) -> Result<(), ClientError> {
        let mut tops = BTreeSet::new();
        for shard in ShardId::all() {
            let mut after = Some(InodeId::NULL);
            while let Some(from) = after {
                let page = self.context.upkeep.directories_of_shard(shard, from, false).await?;
                tops.extend(
                    page.directories
                        .iter()
                        .filter(|place| place.has_tiers)
                        .map(|place| InodeId(place.directory)),
                );
                after = Some(InodeId(page.looked_at)).filter(|next| !next.is_null());
            }
        }
        for &top in &tops {
            match self.tree(top, &tops).await {
                Err(error) if !is_gone(&error) => self.waits(&error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Leaves out the other `tops`, which have policies of their own.
    async fn tree(&self, top: InodeId, tops: &BTreeSet<InodeId>) -> Result<(), ClientError> {
        let policies = self.context.client.directory_inode(top).await?;
        let tiers = pb::Tiers::of(policies.policies());
        let mut waiting = Vec::from_iter(tiers.copies_at().or(tiers.drops_at()).map(|_| top));
        while let Some(directory) = waiting.pop() {
            for dead in [false, true] {
                let mut listing = self
                    .context
                    .client
                    .list_inode(directory, ListOptions { dead, page: PAGE, ..ListOptions::default() });
                while self.context.works() && has_bucket(&self.context.map.get()) {
                    let page = listing
                        .next_page()
                        .await
                        .or_else(|error| if is_gone(&error) { Ok(None) } else { Err(error) })?;
                    let Some(page) = page else { break };
                    let owned =
                        page.iter().filter(|entry: &&Entry| !dead || entry.owned).map(|entry| entry.target);
                    let (directories, files): (Vec<_>, Vec<_>) =
                        owned.partition(|target| target.is_directory());
                    waiting.extend(directories.into_iter().filter(|below| !tops.contains(below)));
                    let files = Vec::from_iter(
                        files
                            .into_iter()
                            .filter(|file| file.is_file())
                            .map(|file| self.file(file, &policies)),
                    );
                    let anchors: Vec<_> =
                        stream::iter(files).buffer_unordered(FILES_IN_FLIGHT).try_collect().await?;
                    waiting.extend(anchors.into_iter().flatten());
                }
            }
        }
        Ok(())
    }

    /// A hard link has no spans. Then this returns the directory with the versions of its file.
    async fn file(&self, file: InodeId, policies: &Directory) -> Result<Option<InodeId>, ClientError> {
        let (upkeep, mut waiting, mut seen) = (&self.context.upkeep, vec![file], BTreeSet::new());
        while let Some(next) = waiting.pop() {
            // A lender with a name follows the policies of its own directory.
            let Some(found) =
                upkeep.attributes_of(next).await?.filter(|found| next == file || found.nameless)
            else {
                continue;
            };
            if let Some(linked) = found.linked.filter(|linked| linked.version != next.0 && next.is_link()) {
                return Ok(Some(InodeId(linked.anchor)));
            }
            let (age, spans) = (
                self.context.now().since(Time(found.created_at)),
                present(self.context.client.spans(next).await)?,
            );
            let moves = Vec::from_iter(spans.into_iter().map(|span| self.span(next, span, age, policies)));
            stream::iter(moves).buffer_unordered(SPANS_IN_FLIGHT).collect::<()>().await;
            if found.own_size.is_some() {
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

    async fn span(&self, file: InodeId, mut span: Span, age: Duration, policies: &Directory) {
        let (context, tiers) = (self.context, pb::Tiers::of(policies.policies()));
        let limits = (
            context.settings.cloud_daily_gb.saturating_mul(1_000_000_000),
            context.settings.cloud_daily_requests,
        );
        let full = if tiers.drops_at().is_some() { full_classes(&context.disks()) } else { BTreeSet::new() };
        let moved = async {
            for step in [Step::Copy, Step::DropFromDisks] {
                if next_step(&span, age, &tiers, &full) != Some(step) || !has_bucket(&context.map.get()) {
                    continue;
                }
                if !self.spent.lock().take(step, &span, limits, context.now()) {
                    return Err(ClientError::Invalid(
                        "today's budget is used up (--cloud-daily-gb, --cloud-daily-requests)".to_owned(),
                    ));
                }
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
                    context.garbage.notify_one();
                }
            }
            Ok(())
        };
        match moved.await {
            Err(error) if !is_gone(&error) => self.waits(&error),
            _ => {}
        }
    }

    fn waits(&self, error: &ClientError) {
        metrics::counter!("eggs_janitor_bucket_failures_total").increment(1);
        self.count(0, |counted| {
            if counted.waiting == 0 {
                tracing::warn!(%error, "spans do not move to the bucket for now");
            }
            (counted.waiting, counted.why) = (counted.waiting + 1, error.to_string());
        });
    }

    fn count(&self, bytes: u64, change: impl FnOnce(&mut Counted)) {
        let mut counted = self.counted.lock();
        change(&mut counted);
        let Counted { copied, dropped, waiting, why } = &*counted;
        let rest = if *waiting == 0 { String::new() } else { format!("; {waiting} must wait: {why}") };
        self.context.board.update(Tier, 0, self.context.now(), |task| {
            task.bytes_done += bytes;
            task.state =
                format!("{copied} spans copied to the bucket, {dropped} dropped from the disks{rest}");
        });
    }
}
