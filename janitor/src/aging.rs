//! Walks a tree to find files that have become old enough for tiering or expiry.
//!
//! The first walk lists the whole tree. Later walks list only the directories that have changed, or in which
//! a file has become due. This state is not persisted: every step can be repeated, and a restarted walk only
//! re-examines finished work.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use eggs_client::{Census, ClientError, Refusal, SomeNames};
use eggs_janitor_core::glance::{Agenda, Glance};
use eggs_proto::{InodeId, ShardId, Time, pb};

use crate::context::JanitorContext;

/// The whole tree is walked again after this many intervals, a day by default, in case a change was missed.
pub(crate) const WHOLE_INTERVALS: u32 = 1440;
/// Maximum number of directories per tree that are remembered as having work due later (JA-5).
const DUE_MAX: usize = 1 << 16;
/// Maximum number of large directories per tree that get partial scans, called glances (JA-5).
const GLANCES_MAX: usize = 1 << 12;

/// Returns whether another client has removed or replaced the target of a request.
pub(crate) fn is_gone(error: &ClientError) -> bool {
    matches!(error.refusal(), Some(Refusal::NotFound | Refusal::Changed))
}

/// Returns the directories of a shard that have their own policies and that `is_top` accepts as the root of a
/// tree.
pub(crate) async fn tops_of(
    context: &JanitorContext,
    shard: ShardId,
    is_top: fn(&pb::DirectoryPlaces) -> bool,
) -> Result<Vec<InodeId>, ClientError> {
    let mut tops = Vec::new();
    let mut after = Some(InodeId::NULL);
    while let Some(from) = after {
        let page = context.upkeep.directories_of_shard(shard, from, false).await?;
        tops.extend(page.directories.into_iter().filter(is_top).map(|place| InodeId(place.directory)));
        after = Some(InodeId(page.looked_at)).filter(|next| !next.is_null());
    }
    Ok(tops)
}

/// The state that one walk of a tree passes on to the next.
pub(crate) struct AgingWalkState {
    /// Changes after this instant may not have been seen.
    at: Time,
    /// The time at which the next full walk is due.
    whole_at: Time,
    due: BTreeMap<InodeId, Time>,
    glances: BTreeMap<InodeId, Glance>,
}

impl AgingWalkState {
    /// Returns when the tree needs a walk, even if nothing changes in it.
    pub fn next_at(&self) -> Time {
        self.due.values().copied().fold(self.whole_at, Time::min)
    }

    /// Forgets the half of the directories in `due` that become due last. A full walk is scheduled to find
    /// them again in time.
    fn make_room(&mut self) {
        let mut times = self.due.values().copied().collect::<Vec<_>>();
        let middle = times.len() / 2;
        let median = *times.select_nth_unstable(middle).1;
        self.due.retain(|_, due| *due < median);
        self.whole_at = self.whole_at.min(median);
    }
}

/// How much of a directory a walk scans.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ScanExtent {
    Whole,
    ChangedSince(Time),
    OwnFiles,
    /// Only the directory's own files, because one of them has become due. The directory may have been moved
    /// under other policies since the last scan.
    Due,
}

/// A directory that the caller of [`AgingWalk::next`] must list.
#[derive(Clone, Copy)]
pub(crate) struct DirectoryToScan {
    pub directory: InodeId,
    pub extent: ScanExtent,
}

/// The result of scanning one directory.
#[derive(Default)]
pub(crate) struct AgingScanResult {
    /// The subdirectories, and the hidden directories (anchors) of the directory's hard-linked files.
    below: Vec<InodeId>,
    /// The time at which the directory next has work due.
    next_at: Option<Time>,
    /// State that lets the next scan skip entries.
    glance: Option<Glance>,
}

/// One walk through a tree, in search of files that are old enough for tiering or expiry. The walk skips the
/// subtrees in `tops`, which have their own policies.
pub(crate) struct AgingWalk<'a> {
    census: &'a Census,
    tops: &'a BTreeSet<InodeId>,
    waiting: Vec<(InodeId, ScanExtent)>,
    walked: AgingWalkState,
}

impl<'a> AgingWalk<'a> {
    /// Starts a walk of the tree below `top`. The directory totals (`census`) must include all changes until
    /// `at`. `before` is the state from the previous walk, which must have used the same settings.
    pub fn new(
        context: &JanitorContext,
        top: InodeId,
        tops: &'a BTreeSet<InodeId>,
        (census, at): (&'a Census, Time),
        before: Option<AgingWalkState>,
    ) -> AgingWalk<'a> {
        let Some(mut before) = before.filter(|before| at < before.whole_at) else {
            let whole_at = at.saturating_add(context.settings.tier_interval.saturating_mul(WHOLE_INTERVALS));
            let walked = AgingWalkState { at, whole_at, due: BTreeMap::new(), glances: BTreeMap::new() };
            return AgingWalk { census, tops, waiting: vec![(top, ScanExtent::Whole)], walked };
        };
        let mut waiting = vec![(top, ScanExtent::ChangedSince(before.at))];
        let due = before.due.extract_if(.., |_, due| *due <= at);
        waiting.extend(due.map(|(directory, _)| (directory, ScanExtent::Due)));
        AgingWalk { census, tops, waiting, walked: AgingWalkState { at, ..before } }
    }

    /// Returns the next directory to scan, and the state from its last scan.
    pub async fn next(&mut self) -> Result<Option<(DirectoryToScan, Option<Glance>)>, ClientError> {
        while let Some((directory, mut extent)) = self.waiting.pop() {
            if let ScanExtent::ChangedSince(since) = extent {
                let Some(changes) = self.census.changes(directory, since).await? else {
                    self.waiting.push((directory, ScanExtent::Whole));
                    continue;
                };
                for child in changes.directories.iter().filter(|child| child.is_new || child.has_changes) {
                    self.enter(child.inode, if child.is_new { ScanExtent::Whole } else { extent });
                }
                if !changes.is_changed {
                    continue;
                }
                extent = ScanExtent::OwnFiles;
            }
            let glance = self.walked.glances.remove(&directory).filter(|_| extent != ScanExtent::Whole);
            return Ok(Some((DirectoryToScan { directory, extent }, glance)));
        }
        Ok(None)
    }

    fn enter(&mut self, directory: InodeId, extent: ScanExtent) {
        if !self.tops.contains(&directory) {
            self.waiting.push((directory, extent));
        }
    }

    pub fn note(&mut self, DirectoryToScan { directory, extent }: DirectoryToScan, found: AgingScanResult) {
        for below in found.below.into_iter().filter(|below| extent == ScanExtent::Whole || below.is_anchor())
        {
            self.enter(below, ScanExtent::Whole);
        }
        let walked = &mut self.walked;
        let has_room = walked.glances.len() < GLANCES_MAX;
        walked.glances.extend(found.glance.filter(|_| has_room).map(|glance| (directory, glance)));
        walked.due.remove(&directory);
        walked.due.extend(found.next_at.filter(|&next| next < walked.whole_at).map(|next| (directory, next)));
        if walked.due.len() > DUE_MAX {
            walked.make_room();
        }
    }

    pub fn end(self) -> AgingWalkState {
        self.walked
    }
}

/// One scan of a directory. A large directory gets a partial scan (a glance), which may list only some names
/// (TI-6).
pub(crate) struct AgingScan {
    began: Time,
    pub glance: Option<Glance>,
    /// The names to list, or `None` to list all names.
    pub only: Option<SomeNames>,
    pub listed: u64,
    /// The subdirectories and the hidden directories of hard-linked files found so far, for
    /// [`AgingScanResult`].
    pub below: Vec<InodeId>,
}

impl AgingScan {
    /// Starts a scan of a directory. Also returns the schedule (agenda) of the names that the scan does not
    /// list.
    pub async fn begin(
        context: &JanitorContext,
        directory: InodeId,
        glance: Option<Glance>,
    ) -> Result<(AgingScan, Agenda), ClientError> {
        let began = context.now();
        let glance = glance.filter(|glance| began < glance.thorough_at);
        let mut look = AgingScan { began, glance, only: None, listed: 0, below: Vec::new() };
        if let Some(glance) = &mut look.glance
            && let Some(since) = glance.skims_since(began)
            && let Some(changed) = context.upkeep.changed_names(directory, since).await?
        {
            let (names, agenda) = glance.skim(changed.into_iter().map(Vec::from).collect(), began);
            look.only = Some(SomeNames::new(names.into_iter().map(Bytes::from).collect()));
            return Ok((look, agenda));
        }
        Ok((look, Agenda::default()))
    }

    /// Finishes the scan. `unfinished` are the files that must be examined again for a reason other than
    /// their age. `interval` sets the rate of thorough scans.
    pub fn end(self, agenda: Agenda, unfinished: BTreeSet<InodeId>, interval: Duration) -> AgingScanResult {
        let AgingScan { began, glance, only, listed, below } = self;
        let thorough_at = glance.as_ref().map(|glance| glance.thorough_at);
        let next_at = agenda.first_at().into_iter().chain(thorough_at).min();
        let glance = glance.or_else(|| Glance::after_thorough(began, listed, interval));
        let glance = glance.and_then(|glance| match only {
            Some(_) => glance.skimmed(began, unfinished),
            None => glance.looked(began, unfinished),
        });
        AgingScanResult { below, next_at, glance: glance.map(|glance| glance.with_agenda(agenda)) }
    }
}
