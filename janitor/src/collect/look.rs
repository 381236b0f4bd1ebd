//! Scans the deleted entries of one directory page by page, and removes those that are due.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use eggs_client::internal::Internal;
use eggs_client::upkeep::{DeadEntries, Upkeep};
use eggs_client::{ClientError, Refusal};
use eggs_janitor_core::collect::{Sum, Verdict, Visit, size, takes_transaction};
use eggs_janitor_core::descent::Left;
use eggs_janitor_core::effort::Effort;
use eggs_janitor_core::needs::{DeadName, SpareReason, Version, older_name};
use eggs_janitor_core::places::{Places, Rule};
use eggs_janitor_core::settled::{DirectoryChangeStamp, LARGE_ENTRIES};
use eggs_proto::policy::DEFAULT_INLINE_BYTES;
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::{FutureExt, join, join_all};
use futures_util::stream::{self, StreamExt};
use pb::JanitorTaskKind::JanitorTaskCollect as Collect;

use super::pace::{effort, rest};
use super::round::{CollectionRound, DECIDED_FOR};

/// The outcome for a deleted entry that is due for removal.
enum DueEntryOutcome {
    /// The directory's shard is asked to remove the entry.
    Local,
    /// The entry leads to the versions of a directory that `publish` has replaced.
    Kept,
    /// The entry was removed, together with a file of this size.
    Gone(u64),
    /// Another janitor or a purge has removed the entry, so it is not counted here.
    Absent,
    /// The entry is on the path to this snapshot.
    Pinned(pb::Pin),
    /// The entry owns a directory that still contains deleted entries (GC-7).
    Filled,
    /// The entry cannot be removed yet. The scan is repeated soon.
    Postponed,
}

pub(super) struct CollectionScan<'a> {
    round: &'a CollectionRound<'a>,
    directory: InodeId,
    order: pb::Removal,
    visit: Visit,
    /// Number of entries that were read.
    seen: u64,
    /// Number of entries that were read and have since been removed by others.
    absent: u64,
    /// The time of the next scan, if it was already sent to the shard.
    planned: Option<Time>,
    pub gone: Sum,
    pub left: Left,
}

impl<'a> CollectionScan<'a> {
    pub fn new(round: &'a CollectionRound<'a>, directory: InodeId, rule: Rule) -> CollectionScan<'a> {
        let order = pb::Removal {
            pinned: round.pinned.clone(),
            pins_read_at: round.now.0,
            kept_since: rule.kept_since(round.now).0,
            grace_ns: round.grace_ns,
            breaks_locks: false,
            knows_versions: true,
            knows_moved_versions: true,
        };
        let visit = Visit::new(rule, round.now);
        let gone = Sum::default();
        let left = Left::default();
        CollectionScan { round, directory, order, visit, seen: 0, absent: 0, planned: None, gone, left }
    }

    /// Removes the due entries, and sets the time of the next scan. `looks` is the number of concurrent scans
    /// on this host. If the round is stopped, the directory stays due.
    pub async fn run(&mut self, looks: &AtomicUsize) -> Result<(), ClientError> {
        let context = self.round.context;
        if !self.visit.rule().keeps_all(self.round.now) && !self.resumes().await {
            match self.all(looks).await {
                Ok(()) if self.round.is_stopped() => return Ok(()),
                Ok(()) => self.remember().await,
                // The directory was purged meanwhile.
                Err(error) if error.is_not_found() => self.left.is_empty = true,
                Err(error) => return Err(error),
            }
        }
        // Record snapshot-retained data only for this janitor's own shards. A deleted tree may lead into the
        // shards of other janitors, which count their directories themselves.
        let is_own = self.round.share.owns(self.directory.shard());
        let pinned = if is_own { self.visit.pinned } else { Sum::default() };
        context.pinned.lock().set(self.directory, pinned, self.visit.next());
        context.board.update(Collect, 0, context.now(), |task| task.state.clear());
        // The shard schedules no scan of a directory without deleted entries, whatever time it was given.
        let next = self.visit.next();
        let pinned_bytes = self.visit.pinned.bytes;
        if self.planned.is_some_and(|planned| self.left.is_empty || (planned, 0) == (next, pinned_bytes)) {
            return Ok(());
        }
        let began = Instant::now();
        context.upkeep.visited(self.directory, next, Some(pinned_bytes)).await?;
        rest(effort(context), began).await;
        Ok(())
    }

    /// Returns whether the scan can be skipped, because the outcome of the last scan is still valid (GC-15)
    /// or the directory is in its pause between scans (GC-18). A job always reads everything, since a user
    /// has requested it.
    async fn resumes(&mut self) -> bool {
        let CollectionRound { context, keepers, job, .. } = self.round;
        if job.is_none() && context.rests.lock().put_off(self.directory, &mut self.visit) {
            return true;
        }
        if !context.settled.lock().knows(self.directory) {
            return false;
        }
        let stamp = if job.is_none() { self.stamp().await } else { None };
        context.settled.lock().resume(self.directory, stamp, keepers.pins(), &mut self.visit)
    }

    /// Remembers the outcome of scanning a large directory. The hidden directory of a hard-linked file
    /// (anchor) is always scanned again, because its outcome depends on names elsewhere.
    async fn remember(&self) {
        let is_large = self.seen.saturating_sub(self.gone.entries + self.absent) >= LARGE_ENTRIES;
        if !is_large || self.directory.is_anchor() {
            return;
        }
        self.round.context.rests.lock().remember(self.directory, &self.visit);
        if let Some(stamp) = self.stamp().await {
            self.round.context.settled.lock().remember(self.directory, stamp, &self.visit);
        }
    }

    /// Returns the directory's change stamp. Also returns `None` if the shard does not reply, in which case
    /// the entries are read.
    async fn stamp(&self) -> Option<DirectoryChangeStamp> {
        DirectoryChangeStamp::of(&self.round.context.upkeep.stored_totals(self.directory).await.ok()??)
    }

    /// Returns the entries to read. If the directory's index allows it, these are only the entries whose
    /// verdict may have changed since the last scan (GC-16).
    async fn entries(&mut self) -> Result<DeadEntries, ClientError> {
        let CollectionRound { context, keepers, job, .. } = self.round;
        let upkeep = &context.upkeep;
        let pins = keepers.pins();
        let last = context.last_looks.lock().begin(self.directory, pins);
        if let Some(last) = last.filter(|_| job.is_none())
            && let Some(windows) = last.windows(&self.visit, pins)
        {
            let times = windows.iter().map(|window| (window.since, window.until)).collect::<Vec<_>>();
            if let Some((entries, next_deaths)) =
                upkeep.dead_entries_of_windows(self.directory, &times).await?
            {
                self.visit.go_on(&last, pins, &windows, &next_deaths);
                return Ok(entries);
            }
        }
        Ok(upkeep.dead_entries(self.directory))
    }

    /// Records that the scan has read to the end.
    async fn end(&mut self, entries: &DeadEntries) -> Result<(), ClientError> {
        let context = self.round.context;
        if entries.is_indexed() && !self.round.is_stopped() {
            context.last_looks.lock().remember(self.directory, &self.visit);
        }
        self.left.is_empty = self.gone.entries + self.absent == self.seen;
        if self.left.is_empty && self.visit.is_partial() {
            self.left.is_empty = !has_dead_entries(&context.upkeep, self.directory).await?;
        }
        Ok(())
    }

    async fn all(&mut self, looks: &AtomicUsize) -> Result<(), ClientError> {
        let context = self.round.context;
        let mut entries = self.entries().await?;
        let mut decided = Instant::now();
        let mut due = Vec::new();
        while !self.round.is_stopped() {
            if decided.elapsed() > DECIDED_FOR {
                decided = Instant::now();
                if !self.has_same_rule().await? {
                    self.visit.postpone();
                    return Ok(());
                }
            }
            let effort = effort(context);
            let began = Instant::now();
            if entries.has_ended() {
                due.extend(self.visit.end().into_iter().filter_map(goes));
                self.remove(due, effort, true).await?;
                self.end(&entries).await?;
                rest(effort, began).await;
                return Ok(());
            }
            entries.skip_deaths_since(self.visit.skips_since());
            let limit = effort.page_entries(looks.load(Ordering::Relaxed));
            // Read the next entries while removing the previous ones, unless those are too few to fill a
            // removal request.
            let full = if due.len() >= effort.step_entries() { std::mem::take(&mut due) } else { Vec::new() };
            let is_removing = AtomicBool::new(true);
            let removal =
                self.remove(full, effort, false).inspect(|_| is_removing.store(false, Ordering::Relaxed));
            let (removed, read) = join(removal, read(&mut entries, limit, &is_removing)).await;
            let read = removed.and(read)?;
            context.upkeep.mark_dead_links(self.directory, &read).await;
            for entry in read {
                self.seen += 1;
                due.extend(self.visit.entry(entry).into_iter().filter_map(goes));
            }
            rest(effort, began).await;
        }
        Ok(())
    }

    /// Returns whether the directory's rule is unchanged. Users may set another policy while a large
    /// directory is being collected.
    async fn has_same_rule(&self) -> Result<bool, ClientError> {
        let round = self.round;
        let mut places = Places::default();
        round.learn(&mut places, self.directory).await?;
        Ok(round.rule(&places, self.directory) == *self.visit.rule())
    }

    /// Removes entries that no policy keeps. `are_last` means that the scan ends with these entries.
    async fn remove(
        &mut self,
        mut due: Vec<pb::Entry>,
        effort: Effort,
        are_last: bool,
    ) -> Result<(), ClientError> {
        // An inode's older name was deleted earlier, and must be removed first (GC-2).
        due.sort_by_key(|entry| entry.died_at);
        let fates = stream::iter(due).map(|entry| async { (self.check(&entry).await, entry) });
        let fates: Vec<_> = fates.buffered(effort.steps()).collect().await;
        let mut local = Vec::new();
        let mut ended = Vec::new();
        let mut result = Ok(());
        for (fate, entry) in fates {
            match fate {
                Ok(DueEntryOutcome::Local) => local.push(entry),
                Ok(fate) => ended.push((entry, fate)),
                Err(error) => result = Err(error),
            }
        }
        if result.is_ok() && !self.round.is_stopped() {
            let steps = local.chunks(effort.step_entries());
            // Most directories need only one removal request, so the time of the next scan is sent with that
            // request. The time must be correct even if some entries are not removed.
            self.planned = (are_last && steps.len() == 1).then(|| self.visit.soonest());
            let replies = join_all(steps.map(|step| self.collect(step))).await;
            let mut local = local.into_iter();
            for reply in replies {
                let step: Vec<pb::Entry> = local.by_ref().take(effort.step_entries()).collect();
                match reply {
                    Ok(reply) => ended.extend((0..).zip(step).map(|(index, entry)| {
                        let fate = local_fate(&entry, index, &reply);
                        (entry, fate)
                    })),
                    Err(error) => result = Err(error),
                }
            }
        }
        self.note(ended);
        result
    }

    async fn collect(&self, step: &[pb::Entry]) -> Result<pb::CollectReply, ClientError> {
        let death = |entry: &pb::Entry| pb::CollectedDeath {
            name: entry.name.clone(),
            died_at: entry.died_at,
            target: entry.target,
        };
        let deaths = step.iter().map(death).collect();
        let op = pb::Collect { directory: self.directory.0, removal: Some(self.order.clone()), deaths };
        self.round.context.upkeep.collect(op, self.planned).await
    }

    /// Checks the conditions for removing an entry that the directory's shard cannot check itself, and
    /// removes the entry if that needs a transaction. Most entries need no request.
    async fn check(&self, entry: &pb::Entry) -> Result<DueEntryOutcome, ClientError> {
        let CollectionRound { context, keepers, level, .. } = self.round;
        let way = match keepers.pin_behind(&context.upkeep, entry).await {
            Ok(way) => way,
            Err(error) => {
                tracing::debug!(%error, directory = %self.directory, "cannot determine the paths to snapshots");
                return Ok(DueEntryOutcome::Postponed);
            }
        };
        if keepers.leads_to_versions(&context.upkeep, entry).await? {
            return Ok(DueEntryOutcome::Kept);
        }
        let version = Version {
            name: DeadName::expired(self.directory, entry, way),
            older: Vec::from_iter(self.older_name_elsewhere(entry).await?),
            file: context.upkeep.owned_file(entry).await?,
            other_links: 0,
        };
        match version.spared_from(
            self.round.destroyer(),
            context.now(),
            Internal(&context.client).lock_date(),
        ) {
            Some(SpareReason::Snapshot(pin)) => Ok(DueEntryOutcome::Pinned(pin)),
            Some(_) => Ok(DueEntryOutcome::Postponed),
            None if !takes_transaction(self.directory, entry, *level) => Ok(DueEntryOutcome::Local),
            None if self.round.is_stopped() => Ok(DueEntryOutcome::Postponed),
            None => self.remove_inode(&pb::Entry { attributes: version.file, ..entry.clone() }).await,
        }
    }

    /// Returns the inode's previous name, if another shard still has it (GC-2). The directory's shard checks
    /// its own names.
    async fn older_name_elsewhere(&self, entry: &pb::Entry) -> Result<Option<DeadName>, ClientError> {
        let Some(older) = older_name(entry) else { return Ok(None) };
        let directory = InodeId(older.directory);
        if directory.shard() == self.directory.shard() {
            return Ok(None);
        }
        let upkeep = &self.round.context.upkeep;
        let found =
            upkeep.dead_entry(directory, &older.name, Time(older.died_at), InodeId(older.target)).await?;
        Ok(found.map(|found| DeadName::expired(directory, &found, None)))
    }

    /// Has the coordinator remove an entry with the inode that it owns.
    async fn remove_inode(&self, entry: &pb::Entry) -> Result<DueEntryOutcome, ClientError> {
        let context = self.round.context;
        let target = InodeId(entry.target);
        // Checking first costs far less than a transaction that is refused.
        if target.is_directory() && has_dead_entries(&context.upkeep, target).await? {
            return Ok(DueEntryOutcome::Filled);
        }
        let op = pb::PurgeInode {
            directory: self.directory.0,
            name: entry.name.clone(),
            died_at: entry.died_at,
            target: entry.target,
            removal: Some(self.order.clone()),
        };
        match context.upkeep.collect_inode(op).await {
            Ok(()) => Ok(DueEntryOutcome::Gone(size(entry))),
            // The entry was undeleted or is locked.
            Err(error) if error.refusal().is_some_and(|kind| kind != Refusal::PermissionDenied) => {
                Ok(DueEntryOutcome::Postponed)
            }
            Err(error) => Err(error),
        }
    }

    /// Records the outcomes of entries, for the next scan and for progress reports.
    fn note(&mut self, ended: Vec<(pb::Entry, DueEntryOutcome)>) {
        let context = self.round.context;
        let now = self.round.context.now();
        let mut gone = Sum::default();
        let mut has_blocks = false;
        for (entry, fate) in ended {
            match fate {
                DueEntryOutcome::Gone(bytes) => {
                    gone.add(bytes);
                    self.gone.add(bytes);
                    has_blocks |= bytes > u64::from(DEFAULT_INLINE_BYTES);
                    // Subtract the size that the backlog count used, which does not know the sizes of files
                    // on other shards.
                    context.backlog.lock().removed(size(&entry), now);
                }
                DueEntryOutcome::Absent => self.absent += 1,
                DueEntryOutcome::Pinned(pin) => self.visit.pin(&entry, &pin),
                DueEntryOutcome::Kept => self.visit.keep_for_versions(),
                DueEntryOutcome::Filled => {
                    self.left.filled(InodeId(entry.target));
                    self.visit.filled(&entry);
                }
                DueEntryOutcome::Local | DueEntryOutcome::Postponed => self.visit.postpone_entry(&entry),
            }
        }
        if gone.entries == 0 {
            return;
        }
        metrics::counter!("eggs_janitor_collected_entries_total").increment(gone.entries);
        metrics::counter!("eggs_janitor_collected_bytes_total").increment(gone.bytes);
        context.board.update(Collect, 0, now, |task| {
            task.spans_done += gone.entries;
            task.bytes_done = task.bytes_done.saturating_add(gone.bytes);
        });
        // The eraser queries all shards, so wake it only if there are blocks. Where a policy gives blocks to
        // smaller files, those blocks wait for the eraser's next regular round.
        if has_blocks {
            context.made_garbage();
        }
    }
}

/// Reads one page, and further pages while a removal is in progress, up to `limit` entries. In a busy
/// directory pages are short, because the shard skips many entries.
async fn read(
    entries: &mut DeadEntries,
    limit: u32,
    is_removing: &AtomicBool,
) -> Result<Vec<pb::Entry>, ClientError> {
    let mut read = Vec::new();
    let mut room = limit;
    while let Some(page) = entries.next_page(room).await? {
        room = room.saturating_sub(u32::try_from(page.len()).unwrap_or(u32::MAX));
        read.extend(page);
        if room == 0 || !is_removing.load(Ordering::Relaxed) {
            break;
        }
    }
    Ok(read)
}

fn goes((entry, verdict): (pb::Entry, Verdict)) -> Option<pb::Entry> {
    (verdict == Verdict::Goes).then_some(entry)
}

/// Returns what the directory's shard did with an entry. The shard does not report why it left an entry in
/// place.
fn local_fate(entry: &pb::Entry, index: u32, reply: &pb::CollectReply) -> DueEntryOutcome {
    if reply.left.binary_search(&index).is_ok() {
        if entry.owned && InodeId(entry.target).is_directory() {
            DueEntryOutcome::Filled
        } else {
            DueEntryOutcome::Postponed
        }
    } else if reply.absent.binary_search(&index).is_ok() {
        DueEntryOutcome::Absent
    } else {
        DueEntryOutcome::Gone(size(entry))
    }
}

/// Returns whether a directory has deleted entries. Also returns false if the shard refuses the request.
async fn has_dead_entries(upkeep: &Upkeep, directory: InodeId) -> Result<bool, ClientError> {
    match upkeep.dead_entries(directory).next_page(1).await {
        Ok(page) => Ok(page.is_some_and(|page| !page.is_empty())),
        Err(error) if error.refusal().is_some() => Ok(false),
        Err(error) => Err(error),
    }
}
