//! The simulated collector, modelled on `janitor/src/collect.rs`. `janitor/core` decides what to remove, and
//! this module removes it over the simulated network.
//!
//! A removed entry is no longer in the rows, so it is recorded in the history before its removal is
//! requested.

use std::collections::BTreeSet;
use std::rc::Rc;

use eggs_janitor_core::collect::{Verdict, Visit, has_to_wait, instants, takes_transaction};
use eggs_janitor_core::descent::{Descent, Left};
use eggs_janitor_core::effort::Effort;
use eggs_janitor_core::needs::{DeadName, Destroyer, Version, older_name};
use eggs_janitor_core::ways::Ways;
use eggs_proto::pb::crossdir_reply::Result as CrossdirAnswer;
use eggs_proto::pb::crossdir_request::Op as CrossdirOp;
use eggs_proto::pb::registry_reply::Result as RegistryAnswer;
use eggs_proto::pb::registry_request::Op as RegistryOp;
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as WriteAnswer;
use eggs_proto::{Date, InodeId, ShardId, Time, pb};

use super::calls::{Calls, GaveUp};
use super::port::Port;
use super::workload::{Common, Workload};
use crate::WorkloadKind;
use crate::bug::Bug;
use crate::bug::versions::spoil_rule;
use crate::history::{Claim, Death, Outcome};
use crate::kernel::SECOND;

/// A page size that covers all directories of any shard in a run.
const PAGE: u32 = 1000;
/// The factor by which pages and steps are shortened. Directories in a run have few dead entries, and some
/// should still need several pages and steps.
const PAGE_SIZE_DIVISOR: usize = 16;
/// The percentage of removed entries that the collector then looks up in history.
const LOOKS_BACK: u32 = 20;

/// The number of rounds after which [`finish`] must have no work left.
const ROUNDS_MAX: usize = 40;
/// The pause between the rounds of [`finish`].
const PAUSE: u64 = 5 * SECOND;
/// The delay of the next visit under [`Bug::LateLooks`].
const LATE: u64 = 30 * 24 * 3600 * SECOND;

/// The collector. It records its operations in the history, as a client does.
pub(super) struct Collector {
    client: Workload,
}

/// The inputs on which all removals of one round are based.
struct Round {
    pins: Vec<pb::Pin>,
    ways: Ways,
    /// When the snapshots were read.
    now: Time,
    grace_ns: u64,
    /// The cluster's feature level.
    level: u32,
    effort: Effort,
    until: u64,
}

/// The work of one round.
struct DueCollectionWork {
    directories: BTreeSet<InodeId>,
    attribute_shards: BTreeSet<ShardId>,
}

/// The state of one visit to a directory.
struct DirectoryVisitState<'a> {
    round: &'a Round,
    directory: InodeId,
    order: pb::Removal,
    visit: Visit,
    gone: usize,
    left: Left,
    /// The time of the next visit, if the shard has already received it.
    planned: Option<Time>,
}

/// Collects until nothing more is removed, in all directories or only in those that are due. Returns the
/// number of removed entries, or `None` if collection does not finish.
pub(crate) async fn finish(port: Port, common: Rc<Common>, all: bool) -> Option<u64> {
    let calls = Calls::join(port).await.with_secret();
    common.look_at_all.set(false);
    let collector = Collector::new(calls, Rc::clone(&common));
    let first = common.collected.get();
    for _ in 0..ROUNDS_MAX {
        let before = common.collected.get();
        let port = collector.client.port();
        let answered = collector.round(all, port.now() + 12 * PAUSE).await.is_ok();
        if answered && common.collected.get() == before {
            return Some(before - first);
        }
        port.sleep(PAUSE).await;
    }
    None
}

impl Collector {
    pub fn new(calls: Calls, common: Rc<Common>) -> Collector {
        // Use node 0, which is never a client.
        Collector { client: Workload::new(0, "collector-".to_owned(), calls, common) }
    }

    /// Removes the entries that are due and returns their number.
    pub async fn round(&self, thorough: bool, until: u64) -> Result<usize, GaveUp> {
        let grace_ns = self.client.calls.map.borrow().grace_ns;
        let Some(grace_ns) = grace_ns else { return Ok(0) };
        let all = self.client.common.look_at_all.replace(false) || thorough;
        let DueCollectionWork { directories, attribute_shards } = self.due(all, grace_ns, until).await?;
        if directories.is_empty() && attribute_shards.is_empty() {
            return Ok(0);
        }
        let round = self.begin(grace_ns, until).await?;
        let mut descent = Descent::new(directories);
        let mut gone = 0;
        while let Some(directory) = descent.take() {
            let look = self.look_at(&round, directory).await?;
            gone += look.gone;
            descent.looked(directory, look.left);
        }
        for shard in attribute_shards {
            self.collect_attributes(&round, shard).await?;
        }
        Ok(gone)
    }

    async fn collect_attributes(&self, round: &Round, shard: ShardId) -> Result<(), GaveUp> {
        let is_unpinned = self.client.port().cluster.bug == Some(Bug::UnpinnedAttributes);
        let pinned = instants(if is_unpinned { &[] } else { &round.pins });
        let removal = Some(pb::Removal { pinned, pins_read_at: round.now.0, ..Default::default() });
        let op = Op::CollectAttributes(pb::CollectAttributes { removal });
        self.client.calls.write(shard, vec![op], round.until).await.map(drop)
    }

    /// Returns the work that is due. With `all`, returns every directory with dead entries, as for a job.
    async fn due(&self, all: bool, grace_ns: u64, until: u64) -> Result<DueCollectionWork, GaveUp> {
        let due_until = self.client.port().time().0.saturating_sub(grace_ns);
        let mut directories = BTreeSet::new();
        let mut attribute_shards = BTreeSet::new();
        for shard in self.client.calls.port.cluster.shards() {
            let op = if all {
                Read::ListPolicies(pb::ListPolicies { after_directory: 0, with_dead: true })
            } else {
                // Act as the janitor, out of three, that is responsible for this shard.
                Read::ListDue(pb::ListDue {
                    until: due_until,
                    limit: PAGE,
                    share_index: u32::from(shard.0) % 3,
                    share_count: 3,
                    ..pb::ListDue::default()
                })
            };
            match self.client.calls.read(shard, op, until).await? {
                Ok(ShardAnswer::ListDue(reply)) => {
                    directories.extend(reply.directories.iter().map(|&id| InodeId(id)));
                    attribute_shards.extend(reply.attribute_shards.iter().map(|&shard| ShardId(shard as u8)));
                }
                Ok(ShardAnswer::ListPolicies(reply)) => {
                    directories.extend(reply.directories.iter().map(|place| InodeId(place.directory)));
                }
                _ => return Err(GaveUp),
            }
        }
        Ok(DueCollectionWork { directories, attribute_shards })
    }

    async fn begin(&self, grace_ns: u64, until: u64) -> Result<Round, GaveUp> {
        let calls = &self.client.calls;
        // Take the time first, because the reply may lack snapshots that are created during the request.
        let before = calls.port.time();
        let answer = calls.registry(RegistryOp::ListPins(pb::ListPins::default()), until).await?;
        let RegistryAnswer::ListPins(pb::ListPinsReply { mut pins, read_at, .. }) = answer else {
            return Err(GaveUp);
        };
        match calls.port.cluster.bug {
            Some(Bug::IgnorePin) => pins.clear(),
            Some(Bug::LateOrder) => {
                pins = self.client.common.first_snapshots.borrow_mut().get_or_insert(pins).clone();
            }
            _ => {}
        }
        let now = before.min(Time(read_at));
        if has_to_wait(&calls.transactions(until).await?, now, grace_ns) {
            return Err(GaveUp);
        }
        let mut ways = Ways::new(if calls.port.cluster.bug == Some(Bug::ForgetWay) { &[] } else { &pins });
        while !ways.missing().is_empty() {
            ways.learn(&calls.places_of(&ways.missing(), until).await?);
        }
        let (level, effort) =
            (calls.map.borrow().level, if calls.port.chance(50) { Effort::LEAST } else { Effort::MOST });
        Ok(Round { pins, ways, now, grace_ns, level, effort, until })
    }

    async fn look_at<'a>(
        &self,
        round: &'a Round,
        directory: InodeId,
    ) -> Result<DirectoryVisitState<'a>, GaveUp> {
        let mut places = self.client.calls.places(directory, round.until).await?;
        for (moved, over) in places.take_over(directory, &round.pins, &round.ways, round.now, round.grace_ns)
        {
            self.tell_visited(
                pb::Visited { directory: moved.0, next: 0, over, pinned_bytes: None },
                round.until,
            )
            .await?;
        }
        // Collect old versions of linked files as early as possible, except in the `needs` workload, where
        // some directories keep everything.
        let cluster = &self.client.port().cluster;
        places.longest = (cluster.workload != WorkloadKind::Needs).then(Default::default);
        let mut rule = places.rule(directory, &round.pins, round.grace_ns);
        if cluster.bug == Some(Bug::IgnoreRetention) {
            rule.keep.iter_mut().for_each(|said| said.value = 0);
        }
        spoil_rule(cluster.bug, &mut rule);
        let order = pb::Removal {
            pinned: instants(&round.pins),
            pins_read_at: round.now.0,
            kept_since: rule.kept_since(round.now).0,
            grace_ns: round.grace_ns,
            breaks_locks: false,
            knows_versions: true,
            knows_moved_versions: true,
        };
        let visit = Visit::new(rule, round.now);
        let left = Left::default();
        let mut look = DirectoryVisitState { round, directory, order, visit, gone: 0, left, planned: None };
        if !look.visit.rule().keeps_all(round.now) {
            self.all(&mut look).await?;
        }
        let next = self.reported_next_visit(round, look.visit.next());
        if look.planned.is_none_or(|planned| !look.left.is_empty && planned != next) {
            self.tell_visited(
                pb::Visited { directory: directory.0, next: next.0, over: Vec::new(), pinned_bytes: None },
                round.until,
            )
            .await?;
        }
        Ok(look)
    }

    /// Returns the time of the next visit to report to the shard.
    fn reported_next_visit(&self, round: &Round, next: Time) -> Time {
        if self.client.port().cluster.bug == Some(Bug::LateLooks) { Time(round.now.0 + LATE) } else { next }
    }

    /// Reads the dead entries page by page, and removes those that are due.
    async fn all(&self, look: &mut DirectoryVisitState<'_>) -> Result<(), GaveUp> {
        let round = look.round;
        let directory = look.directory;
        let mut seen = 0;
        let mut op = pb::List {
            directory: directory.0,
            limit: round.effort.page_entries(1) / PAGE_SIZE_DIVISOR as u32,
            dead: true,
            want_attributes: true,
            goes_on: true,
            // Only the `versions` workload has markers.
            with_markers: self.client.port().cluster.workload == WorkloadKind::Versions,
            ..pb::List::default()
        };
        loop {
            op.until = look.visit.skips_since().0;
            let answer =
                self.client.calls.read(directory.shard(), Read::List(op.clone()), round.until).await?;
            // The directory may have been purged in the meantime.
            let Ok(ShardAnswer::List(page)) = answer else { return Ok(()) };
            (op.after_name, op.after_died_at) = match page.entries.last() {
                Some(last) if page.looked_at.is_empty() => (last.name.clone(), last.died_at),
                _ => (page.looked_at, page.looked_at_died_at),
            };
            seen += page.entries.len();
            let mut judged: Vec<(pb::Entry, Verdict)> =
                page.entries.into_iter().flat_map(|entry| look.visit.entry(entry)).collect();
            if !page.more {
                judged.extend(look.visit.end());
            }
            let due = judged.into_iter().filter(|(_, verdict)| *verdict == Verdict::Goes);
            self.remove(look, due.map(|(entry, _)| entry).collect(), !page.more).await?;
            if !page.more {
                look.left.is_empty = look.gone == seen;
                return Ok(());
            }
        }
    }

    async fn tell_visited(&self, op: pb::Visited, until: u64) -> Result<(), GaveUp> {
        let shard = InodeId(op.directory).shard();
        self.client.calls.write(shard, vec![Op::Visited(op)], until).await.map(drop)
    }

    async fn remove(
        &self,
        look: &mut DirectoryVisitState<'_>,
        mut due: Vec<pb::Entry>,
        are_last: bool,
    ) -> Result<(), GaveUp> {
        due.sort_by_key(|entry| entry.died_at);
        let mut here = Vec::new();
        for entry in due {
            let version = Version {
                name: DeadName::expired(look.directory, &entry, look.round.ways.pin(&entry)),
                older: Vec::from_iter(self.older_name_elsewhere(look, &entry).await?),
                file: self.client.calls.owned_inode(&entry, look.round.until).await?,
                other_links: 0,
            };
            let now = self.client.port().time();
            if version.spared_from(Destroyer::Collection, now, Date::uncorrected(now)).is_some() {
                look.visit.postpone();
                continue;
            }
            let (id, claim) = self.note(look, &entry, version.file.map(|file| file.uid));
            if takes_transaction(look.directory, &entry, look.round.level) {
                self.remove_inode(look, id, claim, entry).await?;
            } else {
                here.push((id, claim, entry));
            }
        }
        let steps = here.chunks(look.round.effort.step_entries() / PAGE_SIZE_DIVISOR);
        look.planned = (are_last && steps.len() == 1)
            .then(|| self.reported_next_visit(look.round, look.visit.soonest()));
        for batch in steps {
            self.collect(look, batch).await?;
        }
        Ok(())
    }

    /// Returns the entry's older name if that name is on another shard. The directory's shard checks its own
    /// names itself.
    async fn older_name_elsewhere(
        &self,
        look: &DirectoryVisitState<'_>,
        entry: &pb::Entry,
    ) -> Result<Option<DeadName>, GaveUp> {
        let calls = &self.client.calls;
        let is_here = |older: pb::DeadEntry| InodeId(older.directory).shard() == look.directory.shard();
        if older_name(entry).is_none_or(is_here) || calls.port.cluster.bug == Some(Bug::OwnerFirst) {
            return Ok(None);
        }
        let older = calls.older_entry(entry, look.round.until).await?;
        Ok(older.map(|(directory, older)| DeadName::expired(directory, &older, None)))
    }

    /// Records an entry that is about to be removed, for the checkers.
    fn note(&self, look: &DirectoryVisitState<'_>, entry: &pb::Entry, maker: Option<u32>) -> (u32, Claim) {
        let death = Death::listed(look.directory, entry);
        let what = format!("collect {death:?}");
        let collected = Some(Time(look.order.pins_read_at));
        let claim = Claim::Purged { death, maker, noted: true, collected };
        (self.client.begin(what, vec![claim.clone()]), claim)
    }

    /// Removes a directory, or a file on another shard, together with the entry that owns it.
    async fn remove_inode(
        &self,
        look: &mut DirectoryVisitState<'_>,
        id: u32,
        claim: Claim,
        entry: pb::Entry,
    ) -> Result<(), GaveUp> {
        let op = CrossdirOp::PurgeInode(pb::PurgeInode {
            directory: look.directory.0,
            name: entry.name.clone(),
            died_at: entry.died_at,
            target: entry.target,
            removal: Some(look.order.clone()),
        });
        match self.client.calls.crossdir(op, look.round.until).await? {
            Ok(CrossdirAnswer::PurgeInode(_)) => self.record_removed(look, id, claim).await,
            // The directory is not empty, or the inode was undeleted or purged by another client.
            _ => self.record_not_removed(look, id, &entry),
        }
        Ok(())
    }

    async fn collect(
        &self,
        look: &mut DirectoryVisitState<'_>,
        batch: &[(u32, Claim, pb::Entry)],
    ) -> Result<(), GaveUp> {
        let death = |(_, _, entry): &(u32, Claim, pb::Entry)| pb::CollectedDeath {
            name: entry.name.clone(),
            died_at: entry.died_at,
            target: entry.target,
        };
        let op = pb::Collect {
            directory: look.directory.0,
            removal: Some(look.order.clone()),
            deaths: batch.iter().map(death).collect(),
        };
        let calls = &self.client.calls;
        let shard = look.directory.shard();
        let visited = look.planned.map(|next| pb::Visited {
            directory: look.directory.0,
            next: next.0,
            over: Vec::new(),
            pinned_bytes: None,
        });
        let ops = [Op::Collect(op)].into_iter().chain(visited.map(Op::Visited)).collect();
        let results = calls.write(shard, ops, look.round.until).await?;
        let reply = match results.into_iter().next().and_then(|result| result.result) {
            Some(WriteAnswer::Collect(reply)) => Some(reply),
            _ => None,
        };
        for (index, (id, claim, entry)) in (0..).zip(batch) {
            if reply.as_ref().is_some_and(|reply| !reply.left.contains(&index)) {
                self.record_removed(look, *id, claim.clone()).await;
            } else {
                self.record_not_removed(look, *id, entry);
            }
        }
        Ok(())
    }

    fn record_not_removed(&self, look: &mut DirectoryVisitState<'_>, id: u32, entry: &pb::Entry) {
        if entry.owned && InodeId(entry.target).is_directory() {
            look.left.filled(InodeId(entry.target));
            look.visit.filled(entry);
        } else {
            look.visit.postpone();
        }
        self.client.end(id, Outcome::Refused, Vec::new());
    }

    async fn record_removed(&self, look: &mut DirectoryVisitState<'_>, id: u32, claim: Claim) {
        let client = &self.client;
        look.gone += 1;
        client.common.collected.set(client.common.collected.get() + 1);
        client.end(id, Outcome::Acknowledged, vec![claim.clone()]);
        // A read of history must now report that the entry is no longer kept (GC-3).
        let is_thinned = client.port().cluster.bug == Some(Bug::ThinnedIsAbsent);
        if let Claim::Purged { death, .. } = claim
            && client.port().chance(if is_thinned { 100 } else { LOOKS_BACK })
        {
            client.walk(&death.edge, Some(Time(death.died_at.0 - 1)), false).await;
        }
    }
}
