//! Propagates changed directory totals up to the root (TO-2), in waves of requests that can be sent
//! concurrently.
//!
//! First, each child whose report a directory awaits is told which directory counts it, and the initial count
//! of old directories advances a little. Then each report goes to its parent directory, which replies with
//! its own report, until the root has replied. Only then are the inodes marked as propagated. If a janitor
//! stops at any point, the next one therefore finds all of the remaining work.
//!
//! Each janitor lists the unpropagated inodes of its own shards, and propagates their totals through any
//! shard (a climb). Reports have versions, so climbs may overlap (TO-3).

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Answer;
use eggs_proto::{InodeId, ServiceError, ShardError, Time, pb};

use crate::Share;

/// Maximum number of requests that count one directory's old entries in each propagation to the root (climb).
/// The directory's totals are propagated after these requests.
const COUNTING_STEPS: u32 = 16;
/// Limit on the waves of requests in one propagation of totals, higher than the depth of any tree. A limit is
/// needed because reports can form a cycle while directories are being moved.
const WAVES_MAX: u32 = 1 << 16;

/// Tracks the instant up to which changes have been propagated into the root's totals. Readers of stored
/// totals learn the totals' age from this.
#[derive(Debug, Default)]
pub struct Propagated {
    /// The shards (share) that this janitor's last complete round covered, and the instant up to which that
    /// round has found all changes.
    own: Option<(Share, Time)>,
    /// The instant up to which the totals of all shards are propagated, according to the cluster map. A new
    /// registry leader learns it again from the heartbeats.
    all: Time,
}

impl Propagated {
    /// Records a round that has listed all shards of `share`, and whose propagations to the root were all
    /// [complete](Climb::is_complete).
    pub fn finished(&mut self, share: Share, current_to: Time) {
        self.own = Some((share, current_to));
    }

    /// Returns the progress to include in a heartbeat. A round only counts for the share that it covered.
    pub fn report(&mut self, share: Share, map: &pb::ClusterMapReply) -> pb::TotalsProgress {
        let in_map = map.janitor.as_ref().map_or(0, |janitor| janitor.totals_current_to);
        self.all = self.all.max(Time(in_map));
        let own = self.own.filter(|&(of, _)| of == share).map_or(Time::ZERO, |(_, current_to)| current_to);
        pb::TotalsProgress { share: Some(share.into()), current_to: own.max(self.all).0 }
    }
}

/// Propagates the changed totals from one page of `ListUntold` up to the root.
#[derive(Debug, Default)]
pub struct Climb {
    awaited: Vec<pb::CountIn>,
    /// Reports that have not been sent to their directories yet.
    waiting: BTreeMap<InodeId, pb::TotalsReport>,
    /// The last totals report that was propagated for each inode.
    passed: BTreeMap<InodeId, pb::TotalsReport>,
    unpropagated: BTreeSet<InodeId>,
    waves: u32,
    is_propagating: bool,
    has_failed: bool,
    has_counted: bool,
}

impl Climb {
    pub fn new(page: pb::ListUntoldReply) -> Climb {
        let waiting =
            page.untold.into_iter().map(|report| (InodeId(report.inode), report)).collect::<BTreeMap<_, _>>();
        let awaited = page.awaited.iter().map(|child| InodeId(child.inode));
        let unpropagated = waiting.keys().copied().chain(awaited).collect();
        Climb { awaited: page.awaited, waiting, unpropagated, ..Climb::default() }
    }

    /// Returns the next operations, each with an inode that identifies its shard. An empty result means that
    /// the propagation has finished. Every reply must be passed to [`Climb::answered`] before the next call.
    pub fn next_wave(&mut self) -> Vec<(InodeId, Op)> {
        self.waves += 1;
        if !self.is_propagating {
            let wave = self.count();
            if !wave.is_empty() {
                return wave;
            }
            self.is_propagating = true;
        }
        self.has_failed |= self.waves > WAVES_MAX;
        while !self.waiting.is_empty() && self.waves <= WAVES_MAX {
            let wave = self.propagate();
            if !wave.is_empty() {
                return wave;
            }
        }
        let unpropagated = std::mem::take(&mut self.unpropagated).into_iter().filter(|_| !self.has_failed);
        let told = |inode: InodeId| pb::Told { inode: inode.0, version: self.passed[&inode].version };
        unpropagated
            .filter(|inode| self.passed.contains_key(inode))
            .map(|inode| (inode, Op::Told(told(inode))))
            .collect()
    }

    /// Handles the reply to an operation of the last wave. `None` means that no reply arrived.
    pub fn answered(&mut self, answer: Option<Answer>) {
        match answer {
            Some(Answer::Totals(report)) => {
                let known = self.waiting.entry(InodeId(report.inode)).or_insert(report);
                if known.version <= report.version {
                    *known = report;
                }
            }
            // A retry would not help with a damaged row, and the other inodes must not wait for it.
            Some(Answer::Error(error)) => self.has_failed |= error.code != ShardError::Malformed.code(),
            Some(_) => {}
            None => self.has_failed = true,
        }
    }

    /// Returns whether this propagation counted entries that predate stored totals, in which case the next
    /// one probably has more to count.
    pub fn has_counted(&self) -> bool {
        self.has_counted && !self.has_failed
    }

    /// Returns whether all changed totals on the page have been propagated to the root. Only valid after the
    /// last wave of requests.
    pub fn is_complete(&self) -> bool {
        !self.has_counted && !self.has_failed
    }

    fn count(&mut self) -> Vec<(InodeId, Op)> {
        let awaited = self.awaited.drain(..).map(|child| (InodeId(child.inode), Op::CountIn(child)));
        let counts = self.waves <= COUNTING_STEPS && !self.has_failed;
        let counting = self.waiting.values().filter(|report| report.is_counting && counts);
        let step = |directory| (InodeId(directory), Op::CountEntries(pb::CountEntries { directory }));
        let steps = counting.map(|report| step(report.inode)).collect::<Vec<_>>();
        self.has_counted |= !steps.is_empty();
        awaited.chain(steps).collect()
    }

    fn propagate(&mut self) -> Vec<(InodeId, Op)> {
        // Skip a directory if the totals of one of its children are propagated in this wave, because the
        // directory will then have a newer report.
        let above = self.waiting.values().map(|report| InodeId(report.counted_in)).collect::<BTreeSet<_>>();
        let is_circle = self.waiting.keys().all(|inode| above.contains(inode));
        let mut wave = Vec::new();
        for (inode, report) in self.waiting.extract_if(.., |inode, _| is_circle || !above.contains(inode)) {
            let before = self.passed.insert(inode, report);
            let is_same =
                before.is_some_and(|before| pb::TotalsReport { version: report.version, ..before } == report);
            if report.counted_in != 0 && !is_same {
                wave.push((
                    InodeId(report.counted_in),
                    Op::TellTotals(pb::TellTotals { report: Some(report) }),
                ));
            }
        }
        wave
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(inode: u64, counted_in: u64) -> pb::TotalsReport {
        pb::TotalsReport { inode, counted_in, version: 1, ..Default::default() }
    }

    /// Runs a climb over directories whose parents are given by `parent`. Returns the names of the operations
    /// sent.
    fn run(
        unpropagated: impl Iterator<Item = u64>,
        parent: fn(u64) -> u64,
        silent: u64,
    ) -> Vec<&'static str> {
        let unpropagated = unpropagated.map(|inode| report(inode, parent(inode))).collect();
        let mut climb = Climb::new(pb::ListUntoldReply { untold: unpropagated, ..Default::default() });
        let mut sent = Vec::new();
        while let wave = climb.next_wave()
            && !wave.is_empty()
        {
            for (InodeId(at), op) in wave {
                sent.push(op.name());
                let answer = match op {
                    Op::Told(_) => Answer::Done(pb::Done {}),
                    _ => Answer::Totals(pb::TotalsReport {
                        version: sent.len() as u64,
                        ..report(at, parent(at))
                    }),
                };
                climb.answered((at != silent).then_some(answer));
            }
        }
        sent
    }

    #[test]
    fn each_level_of_a_deep_tree_is_propagated_once() {
        let sent = run(1..=1000, |inode| inode - 1, 0);
        assert_eq!(sent, [vec!["TellTotals"; 999], vec!["Told"; 1000]].concat());
    }

    #[test]
    fn inodes_stay_unpropagated_until_the_root_is_reached() {
        assert_eq!(run(5..=5, |inode| inode - 1, 2), ["TellTotals"; 3]);
    }

    #[test]
    fn round_reports_progress_only_for_its_own_share() {
        let map = |totals_current_to| pb::ClusterMapReply {
            janitor: Some(pb::JanitorInfo { totals_current_to, ..Default::default() }),
            ..Default::default()
        };
        let mut propagated = Propagated::default();
        propagated.finished(Share::new(0, 2), Time(30));
        assert_eq!(propagated.report(Share::new(0, 2), &map(20)).current_to, 30);
        assert_eq!(propagated.report(Share::ALL, &map(0)).current_to, 20);
    }

    #[test]
    fn propagation_to_ancestors_terminates_when_parents_form_a_cycle() {
        assert_eq!(run(1..=1, |inode| 3 - inode, 0), ["TellTotals", "TellTotals", "Told"]);
    }
}
