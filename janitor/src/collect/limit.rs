//! Enforces the history limit below a directory: counts the deleted entries, and has the collector remove the
//! oldest (GC-17).

use std::collections::BTreeMap;
use std::time::Instant;

use eggs_client::upkeep::ClaimFinder;
use eggs_client::{Census, ClientError};
use eggs_janitor_core::collect::{Sum, Visit};
use eggs_janitor_core::history_space::{SharedHistory, is_shared};
use eggs_janitor_core::limits::{HistoryTally, Removability};
use eggs_janitor_core::needs::history_limit::RetentionCutoff;
use eggs_proto::{InodeId, Time};
use parking_lot::Mutex;

use super::DIRECTORIES;
use super::pace::{effort, rest};
use super::round::{CollectionRound, EnforcedHistoryLimit, PLACES_TOGETHER, PlacesCache};
use crate::context::JanitorContext;

/// Maximum number of directories in one count (JA-5). The history of further directories is neither counted
/// nor removed.
const COUNTED_MAX: usize = 1 << 20;
/// Maximum number of files with shared data in one count (JA-5). Further ones count with their own spans.
const SHARED_MAX: usize = 1 << 20;

/// Removes the history below `top` that exceeds `bytes`. Returns how many bytes of history cannot be removed
/// to meet the limit.
pub(crate) async fn enforce(context: &JanitorContext, top: InodeId, bytes: u64) -> Result<u64, ClientError> {
    let HistoryLimitCount { history, oldest, .. } = HistoryLimitCount::of(context, top).await?;
    let usage = context.client.census_within(Census::PATIENCE).await?.usage(top).await?;
    let Some(until) = history.cut(bytes, usage.past_bytes) else { return Ok(history.fixed_bytes()) };
    let due_until = until.min(Time(context.now().0.saturating_sub(context.grace_ns())));
    let due = oldest.into_iter().filter(|&(_, died_at)| died_at <= due_until);
    let due = due.map(|(directory, _)| directory).collect::<Vec<_>>();
    let mut gone = Sum::default();
    for directories in due.chunks(DIRECTORIES as usize) {
        let Some(mut round) = CollectionRound::begin(context, context.maintenance_share(), None).await?
        else {
            break;
        };
        round.limit = Some(EnforcedHistoryLimit { cut: RetentionCutoff { top, until }, bytes });
        round.look_at(directories.to_vec(), &mut gone).await?;
        if round.is_stopped() {
            break;
        }
    }
    if gone.entries > 0 {
        tracing::info!(directory = %top, entries = gone.entries, bytes = gone.bytes, "removed history beyond its limit");
    }
    Ok(history.fixed_bytes())
}

struct HistoryLimitCount {
    history: HistoryTally,
    /// The files that share data. They are added to `history` at the end of the count.
    shared: Mutex<SharedHistory<Removability>>,
    /// Each directory that the count has reached, with the oldest deletion time among its entries that may be
    /// removed to meet the limit. This also keeps a moved directory from being counted twice.
    oldest: BTreeMap<InodeId, Time>,
}

impl HistoryLimitCount {
    /// Counts the history below `top`. Enters only the live or deleted trees that have history.
    async fn of(context: &JanitorContext, top: InodeId) -> Result<HistoryLimitCount, ClientError> {
        let round = CollectionRound::read(context, context.maintenance_share()).await?;
        let census = context.client.census_within(Census::PATIENCE).await?;
        let mut known = PlacesCache::new();
        let mut count = HistoryLimitCount {
            history: HistoryTally::at(round.now),
            shared: Mutex::default(),
            oldest: BTreeMap::new(),
        };
        let mut waiting = vec![top];
        while let Some(directory) = waiting.pop() {
            let upcoming = &waiting[waiting.len().saturating_sub(PLACES_TOGETHER - 1)..];
            let places = known.of(&round, directory, upcoming).await?;
            let entered_at = places.entered_at(directory, top);
            // The directory has been moved out of the tree in the meantime.
            if entered_at == Time::MAX {
                continue;
            }
            let visit = Visit::new(round.rule(places, directory), round.now);
            let read = async {
                count.read(context, directory, visit, entered_at).await?;
                below(context, &census, directory).await
            };
            let children = match read.await {
                Err(error) if error.is_not_found() => continue,
                children => children?,
            };
            for child in children {
                if count.oldest.len() < COUNTED_MAX && !count.oldest.contains_key(&child) {
                    count.oldest.insert(child, Time::MAX);
                    waiting.push(child);
                }
            }
        }
        context.upkeep.find_lenders(&count.shared).await?;
        count.history.add_shared(std::mem::take(count.shared.get_mut()));
        Ok(count)
    }

    async fn read(
        &mut self,
        context: &JanitorContext,
        directory: InodeId,
        mut visit: Visit,
        entered_at: Time,
    ) -> Result<(), ClientError> {
        let oldest = self.oldest.entry(directory).or_insert(Time::MAX);
        let mut entries = context.upkeep.dead_entries(directory);
        loop {
            let began = Instant::now();
            let page = entries.next_page(effort(context).page_entries(1)).await?;
            let is_last = page.is_none();
            let judged: Vec<_> = match page {
                Some(page) => page.into_iter().flat_map(|entry| visit.entry(entry)).collect(),
                None => visit.end(),
            };
            let owned =
                judged.iter().filter(|(entry, _)| entry.owned).map(|(entry, _)| InodeId(entry.target));
            let files = owned.filter(|file| file.is_file() && !file.is_link()).collect();
            let mut sharing = context.upkeep.sharing(files).await?;
            for (entry, verdict) in judged {
                let target = InodeId(entry.target);
                let file = match entry.owned {
                    true if target.is_link() => context.upkeep.deleted_version(target).await?,
                    true => sharing.remove(&target),
                    false => None,
                };
                let shared = self.shared.get_mut();
                let is_removable = match file.filter(|file| is_shared(file) && shared.weight() < SHARED_MAX) {
                    Some(file) => {
                        let removability =
                            self.history.removability(&entry, &verdict, visit.rule(), entered_at);
                        shared.add(file, removability);
                        removability.is_some_and(|removability| !removability.is_fixed())
                    }
                    None => self.history.add(&entry, &verdict, visit.rule(), entered_at),
                };
                if is_removable {
                    *oldest = Time(entry.died_at).min(*oldest);
                }
            }
            if is_last {
                return Ok(());
            }
            rest(effort(context), began).await;
        }
    }
}

/// Returns the subdirectories that have history, and the hidden directories (anchors) of the directory's
/// hard-linked files.
async fn below(
    context: &JanitorContext,
    census: &Census,
    directory: InodeId,
) -> Result<Vec<InodeId>, ClientError> {
    if directory.is_anchor() {
        return Ok(Vec::new());
    }
    let mut below = ClaimFinder::for_writer(&context.upkeep).anchors_with_history(directory).await?;
    let children = census.children(directory).await?;
    below.extend(children.into_iter().filter(|child| child.usage.past_files > 0).map(|child| child.inode));
    Ok(below)
}
