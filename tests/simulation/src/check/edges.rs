//! Checks that the clients' history is consistent with a single directory tree.
//!
//! The shards keep every version of every edge with its instants (the dead map). The order of the changes to
//! an edge is therefore known and need not be searched for, as Wing and Gong's checker does. It only has to
//! be compared with the replies that the clients received. For every edge:
//!
//! 1. **Every acknowledged effect is present.** Each acknowledged birth and death is in the versions, at
//!    exactly the instant of its reply.
//! 2. **No other effect is present.** Each birth and death belongs to one operation, acknowledged or with an
//!    unknown outcome, that could have caused it (a new inode carries its operation's number). Each operation
//!    took effect at most once, and an operation with two effects had both or neither. Rejected operations
//!    have no effect.
//! 3. **Real-time order is respected.** If one operation returned before another was invoked, it is ordered
//!    first. An operation's instant is later than every instant that its client had seen before.
//! 4. **Reads were correct.** A reply with an instant was correct at that instant. A reply without one was
//!    correct at some moment after the operations that returned before it was invoked, and before the
//!    operations that were invoked after it returned. Successive readers never see the edge go back to an
//!    earlier state.
//!
//! Rules 1 to 3 make the writes to each edge linearizable, with the instants as the witness. Rule 4 does the
//! same for the reads.

use std::collections::BTreeMap;

use eggs_proto::{InodeId, Time};

use super::facts::{Facts, Version};
use super::past;
use crate::client::workload::MODE_BITS;
use crate::history::{Claim, Death, Edge, Expect, History, Operation, Outcome};

/// A change to an edge, and the operation that it is attributed to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Change {
    pub at: Time,
    /// The index of the operation, or `None` if the change has not been attributed.
    pub by: Option<usize>,
    /// The edge's target after the change.
    pub after: Option<InodeId>,
}

struct Checker<'a> {
    history: &'a History,
    facts: &'a Facts,
    births: BTreeMap<(&'a Edge, Time), Option<usize>>,
    deaths: BTreeMap<(&'a Edge, Time), Option<usize>>,
    /// The number of effects that each operation had.
    effects: Vec<usize>,
    wrong: &'a mut Vec<String>,
}

/// Checks the history and returns the changes to every edge, ordered by instant.
pub(crate) fn check(
    history: &History,
    facts: &Facts,
    wrong: &mut Vec<String>,
) -> BTreeMap<Edge, Vec<Change>> {
    let mut checker = Checker {
        history,
        facts,
        births: BTreeMap::new(),
        deaths: BTreeMap::new(),
        effects: vec![0; history.operations.len()],
        wrong,
    };
    checker.collect();
    checker.told();
    checker.attribute();
    checker.pairs();
    checker.makers();
    let changes = checker.changes();
    for (edge, changes) in &changes {
        real_time(history, edge, changes, checker.wrong);
    }
    seen(history, facts, &changes, checker.wrong);
    changes
}

fn describe(operation: &Operation) -> String {
    format!("operation {} of client {} ({})", operation.id, operation.client, operation.what)
}

impl<'a> Checker<'a> {
    fn collect(&mut self) {
        for (edge, versions) in &self.facts.versions {
            for version in versions {
                self.births.insert((edge, version.created_at), None);
                if let Some((died_at, _)) = version.died {
                    self.deaths.insert((edge, died_at), None);
                }
            }
        }
    }

    fn version(&self, edge: &Edge, is: impl Fn(&Version) -> bool) -> Option<&'a Version> {
        self.facts.versions.get(edge)?.iter().find(|version| is(version))
    }

    /// Checks rule 1 for acknowledged effects whose reply had an instant.
    fn told(&mut self) {
        for (n, operation) in self.history.operations.iter().enumerate() {
            if operation.outcome != Outcome::Acknowledged {
                continue;
            }
            for claim in &operation.claims {
                let (edge, at) = match claim {
                    Claim::Born { edge, at: Some(at), .. } | Claim::Died { edge, at: Some(at), .. } => {
                        (edge, *at)
                    }
                    _ => continue,
                };
                if at <= operation.seen || at > operation.heard {
                    self.wrong.push(format!(
                        "{}: at {at:?}, not after {:?} and up to {:?}",
                        describe(operation),
                        operation.seen,
                        operation.heard
                    ));
                }
                let (found, taken) = match claim {
                    Claim::Born { target, .. } => {
                        let is = |v: &Version| v.created_at == at && target.is_none_or(|t| t == v.target);
                        (self.version(edge, is).is_some(), self.births.get_mut(&(edge, at)))
                    }
                    Claim::Died { target, owned, .. } => {
                        let is = |v: &Version| {
                            v.died == Some((at, *owned)) && target.is_none_or(|t| t == v.target)
                        };
                        (self.version(edge, is).is_some(), self.deaths.get_mut(&(edge, at)))
                    }
                    _ => continue,
                };
                match taken {
                    Some(by) if found && by.is_none() => {
                        *by = Some(n);
                        self.effects[n] += 1;
                    }
                    Some(Some(other)) if found => {
                        let other = describe(&self.history.operations[*other]);
                        self.wrong
                            .push(format!("{} and {other} have one effect at {at:?}", describe(operation)));
                    }
                    _ => self.wrong.push(format!(
                        "{} was acknowledged, but {claim:?} is not so: {:?}",
                        describe(operation),
                        self.facts.versions.get(edge)
                    )),
                }
            }
        }
    }

    /// Checks rule 2 by attributing the effects whose instant no client received.
    fn attribute(&mut self) {
        let births: Vec<(&Edge, Time)> =
            self.births.iter().filter(|(_, by)| by.is_none()).map(|(&key, _)| key).collect();
        for (edge, at) in births {
            let Some(version) = self.version(edge, |v| v.created_at == at) else { continue };
            let by = self.maker_of_birth(edge, version);
            self.attribute_to(edge, at, by, true);
        }
        let deaths: Vec<(&Edge, Time)> =
            self.deaths.iter().filter(|(_, by)| by.is_none()).map(|(&key, _)| key).collect();
        for (edge, at) in deaths {
            let Some(version) = self.version(edge, |v| v.died.is_some_and(|(died, _)| died == at)) else {
                continue;
            };
            // The inode that took over the name either replaced this version or was exchanged with it.
            if let Some(&by) = self.births.get(&(edge, at)) {
                if version.died.is_some_and(|(_, owned)| !owned) {
                    match by.filter(|&n| self.gives_away(n, edge)) {
                        Some(n) => self.attribute_to(edge, at, Some(n), false),
                        None => self.wrong.push(format!(
                            "{edge:?} was replaced at {at:?}, but its inode is not owned there"
                        )),
                    }
                }
                continue;
            }
            let by = self.maker_of_death(edge, version);
            self.attribute_to(edge, at, by, false);
        }
    }

    fn attribute_to(&mut self, edge: &'a Edge, at: Time, by: Option<usize>, birth: bool) {
        match by {
            Some(n) => {
                self.effects[n] += 1;
                let table = if birth { &mut self.births } else { &mut self.deaths };
                table.insert((edge, at), Some(n));
            }
            None => {
                let what = if birth { "was born" } else { "died" };
                let versions = self.facts.versions.get(edge);
                self.wrong.push(format!("{edge:?} {what} at {at:?}, and nobody did it: {versions:?}"));
            }
        }
    }

    /// Returns the operations that may have had an effect at an instant, earliest deadline first.
    fn candidates(&self, at: Time) -> Vec<usize> {
        let mut all: Vec<usize> = (0..self.history.operations.len())
            .filter(|&n| {
                let operation = &self.history.operations[n];
                operation.outcome != Outcome::Refused && operation.seen < at && at <= operation.heard
            })
            .collect();
        all.sort_by_key(|&n| self.history.operations[n].heard);
        all
    }

    /// Returns whether operation `n` is already credited with a birth (or a death) of the edge. An operation
    /// causes at most one of each per edge.
    fn taken(&self, n: usize, edge: &Edge, birth: bool) -> bool {
        let table = if birth { &self.births } else { &self.deaths };
        let of_edge = table.range((edge, Time::ZERO)..=(edge, Time::MAX));
        of_edge.into_iter().any(|(_, by)| *by == Some(n))
    }

    /// Returns whether operation `n` claims that the edge's former target lives on elsewhere, as in an
    /// exchange.
    fn gives_away(&self, n: usize, edge: &Edge) -> bool {
        let gives =
            |claim: &Claim| matches!(claim, Claim::Died { edge: died, owned: false, .. } if died == edge);
        self.history.operations[n].claims.iter().any(gives)
    }

    /// Returns whether the operation created both the version's target and its parent directory in one
    /// request.
    fn was_made_with(&self, operation: &Operation, edge: &Edge, version: &Version) -> bool {
        let made = |inode| self.facts.uid(inode) == Some(operation.id);
        operation.below > 0 && made(edge.directory) && made(version.target)
    }

    fn maker_of_birth(&self, edge: &Edge, version: &Version) -> Option<usize> {
        let made_by = self.facts.uid(version.target);
        // Only an exchange takes a name from an inode that lives on elsewhere, and an exchange never does
        // anything else.
        let exchanged = self.version(edge, |v| v.died == Some((version.created_at, false))).is_some();
        self.candidates(version.created_at).into_iter().find(|&n| {
            let operation = &self.history.operations[n];
            if exchanged != self.gives_away(n, edge) {
                return false;
            }
            let fits = |claim: &Claim| match claim {
                Claim::Born { edge: born, target, at: None } if born == edge => match target {
                    Some(target) => *target == version.target && self.left(operation, version),
                    None => {
                        // For a rename or an exchange, the target must have had one of the operation's other
                        // names until this instant.
                        let comes_from = |claim: &Claim| match claim {
                            Claim::Died { edge: old, owned: false, .. } => self
                                .version(old, |v| v.died == Some((version.created_at, false)))
                                .is_some_and(|old| old.target == version.target),
                            _ => false,
                        };
                        match operation.claims.first() {
                            Some(Claim::Died { .. }) => operation.claims.iter().any(comes_from),
                            _ => made_by == Some(operation.id),
                        }
                    }
                },
                _ => false,
            };
            let fits = operation.claims.iter().any(fits) || self.was_made_with(operation, edge, version);
            fits && !self.taken(n, edge, true)
        })
    }

    /// Returns whether a moved inode lost its old name after it got the new one, in a death that has not been
    /// attributed yet.
    fn left(&self, operation: &Operation, new: &Version) -> bool {
        operation.claims.iter().all(|claim| match claim {
            Claim::Died { edge, target: Some(target), at: None, owned } => {
                let versions = self.facts.versions.get(edge).map_or(&[][..], Vec::as_slice);
                versions.iter().any(|old| match old.died {
                    Some((died, died_owned)) => {
                        old.target == *target
                            && died_owned == *owned
                            && (new.created_at..=operation.heard).contains(&died)
                            && self.deaths.get(&(edge, died)) == Some(&None)
                    }
                    None => false,
                })
            }
            _ => true,
        })
    }

    fn maker_of_death(&self, edge: &Edge, version: &Version) -> Option<usize> {
        let (died_at, died_owned) = version.died?;
        self.candidates(died_at).into_iter().find(|&n| {
            let operation = &self.history.operations[n];
            // Births are attributed first, so an operation with two effects must already have the other one.
            if operation.claims.len() > 1 && self.effects[n] == 0 {
                return false;
            }
            let fits = |claim: &Claim| match claim {
                Claim::Died { edge: died, target, at: None, owned } => {
                    died == edge && *owned == died_owned && target.is_none_or(|t| t == version.target)
                }
                _ => false,
            };
            operation.claims.iter().any(fits) && !self.taken(n, edge, false)
        })
    }

    /// Checks rule 2: an operation had all its effects or none, and an acknowledged operation had all.
    fn pairs(&mut self) {
        for (n, operation) in self.history.operations.iter().enumerate() {
            let is_effect = |claim: &&Claim| matches!(claim, Claim::Born { .. } | Claim::Died { .. });
            let claimed = operation.claims.iter().filter(is_effect).count() + operation.below;
            let had = self.effects[n];
            let right = match operation.outcome {
                Outcome::Acknowledged => had == claimed,
                Outcome::Unknown => had == 0 || had == claimed,
                Outcome::Refused => had == 0,
            };
            if !right {
                let outcome = operation.outcome;
                let seen = operation.seen;
                let heard = operation.heard;
                self.wrong.push(format!(
                    "{} ({outcome:?}): {had} of {claimed} effects; after {seen:?}, up to {heard:?}",
                    describe(operation)
                ));
            }
        }
    }

    /// Checks rule 2: an operation creates one inode, or as many as it declares, and a rejected operation
    /// creates none.
    fn makers(&mut self) {
        let mut made: BTreeMap<u32, Vec<InodeId>> = BTreeMap::new();
        let directories = self.facts.directories.iter().map(|(&inode, &(_, uid))| (inode, uid));
        for (inode, uid) in directories.chain(self.facts.files.iter().map(|(&inode, file)| (inode, file.uid)))
        {
            made.entry(uid).or_default().push(inode);
        }
        // The creator of a purged inode may be unknown.
        let mut missing = 0;
        let purged = &self.facts.purged;
        for (&inode, maker) in purged {
            match maker {
                Some(uid) => made.entry(*uid).or_default().push(inode),
                None => missing += 1,
            }
        }
        for (uid, inodes) in made {
            let Some(operation) = self.history.get(uid) else { continue };
            let all = 1 + operation.below;
            let right = inodes.len() <= all && inodes.len() + missing >= all;
            if !right || operation.outcome == Outcome::Refused {
                let outcome = operation.outcome;
                self.wrong.push(format!("{} ({outcome:?}) made {inodes:?}", describe(operation)));
            }
        }
    }

    fn changes(&self) -> BTreeMap<Edge, Vec<Change>> {
        let mut all: BTreeMap<Edge, Vec<Change>> = BTreeMap::new();
        for (&(edge, at), &by) in &self.births {
            let after = self.version(edge, |v| v.created_at == at).map(|v| v.target);
            all.entry(edge.clone()).or_default().push(Change { at, by, after });
        }
        for (&(edge, at), &by) in &self.deaths {
            if !self.births.contains_key(&(edge, at)) {
                all.entry(edge.clone()).or_default().push(Change { at, by, after: None });
            }
        }
        for changes in all.values_mut() {
            changes.sort_by_key(|change| change.at);
        }
        all
    }
}

/// Checks rule 3: the order of the instants does not contradict the order of the calls.
fn real_time(history: &History, edge: &Edge, changes: &[Change], wrong: &mut Vec<String>) {
    let by = |change: &Change| change.by.map(|n| &history.operations[n]);
    for (n, later) in changes.iter().enumerate() {
        let Some(later) = by(later) else { continue };
        for earlier in &changes[..n] {
            let Some(earlier) = by(earlier) else { continue };
            if later.returned.is_some_and(|returned| returned < earlier.invoked) {
                wrong.push(format!(
                    "{edge:?}: {} had returned before {} was invoked, but comes after it",
                    describe(later),
                    describe(earlier)
                ));
            }
        }
    }
}

/// Returns the range `first..=last` of positions between changes at which an operation may have read.
/// Positions run from 0 (before all changes) to `changes.len()`.
fn window(history: &History, changes: &[Change], operation: &Operation) -> (usize, usize) {
    let by = |change: &Change| change.by.map(|n| &history.operations[n]);
    let before =
        |c: &Change| by(c).is_some_and(|o| o.returned.is_some_and(|returned| returned < operation.invoked));
    let after =
        |c: &Change| by(c).is_some_and(|o| operation.returned.is_some_and(|returned| returned < o.invoked));
    let first = changes.iter().rposition(before).map_or(0, |at| at + 1);
    let last = changes.iter().position(after).unwrap_or(changes.len());
    (first, last)
}

fn state(changes: &[Change], position: usize) -> Option<InodeId> {
    position.checked_sub(1).and_then(|at| changes[at].after)
}

/// Checks rule 4: every read was correct.
fn seen(history: &History, facts: &Facts, changes: &BTreeMap<Edge, Vec<Change>>, wrong: &mut Vec<String>) {
    // For each edge, its readers in order of invocation: when each returned, and the position that it had
    // seen.
    let mut readers: BTreeMap<&Edge, Vec<(u64, usize)>> = BTreeMap::new();
    for operation in &history.operations {
        if operation.outcome == Outcome::Unknown {
            continue;
        }
        let sight = ClaimChecker { history, facts, changes, operation };
        for claim in &operation.claims {
            if let Claim::Saw { edge, expect, at: None } = claim {
                let all = changes.get(edge).map_or(&[][..], Vec::as_slice);
                let (first, last) = window(history, all, operation);
                let known = readers.entry(edge).or_default();
                let others = known.iter().filter(|(returned, _)| *returned < operation.invoked);
                let first = others.map(|(_, position)| *position).max().unwrap_or(0).max(first);
                let position = (first..=last).find(|&position| expect.holds(state(all, position)));
                match position {
                    Some(position) => known.push((operation.returned.unwrap_or(u64::MAX), position)),
                    None => wrong.push(format!(
                        "{}: {expect:?} was never so at {edge:?} meanwhile ({first}..={last} of {all:?})",
                        describe(operation)
                    )),
                }
            } else if !sight.holds(claim) {
                wrong.push(format!("{}: {claim:?} was never so", describe(operation)));
            }
        }
    }
}

struct ClaimChecker<'a> {
    history: &'a History,
    facts: &'a Facts,
    changes: &'a BTreeMap<Edge, Vec<Change>>,
    operation: &'a Operation,
}

impl ClaimChecker<'_> {
    fn holds(&self, claim: &Claim) -> bool {
        match claim {
            // These claims are checked elsewhere.
            Claim::Born { .. } | Claim::Died { .. } | Claim::Set { .. } => true,
            Claim::Policy { .. } | Claim::Pinned { .. } | Claim::Unpinned { .. } | Claim::Held(_) => true,
            Claim::Mode { inode, mode } => self.mode(*inode, *mode),
            Claim::ModeAt { inode, mode, at } => past::was_mode(self.history, *inode, *mode, *at),
            Claim::Lost { edge, at } => {
                self.facts.at(edge, *at).is_some_and(|inode| self.facts.is_gone(inode))
            }
            Claim::NotKept { directory, at } => past::is_not_kept(self.facts, *directory, *at),
            // An instant that the client had not seen yet belongs to a rejected write. Unlike reads of
            // history, such a write also sees placeholders.
            Claim::Saw { edge, expect, at: Some(at) } if *at > self.operation.seen => {
                expect.holds(self.facts.then(edge, *at))
            }
            // History is not guaranteed for every purged version.
            Claim::Saw { edge, expect, at: Some(at) } if self.facts.may_be_missing(edge, *at) => {
                expect.holds(self.facts.at(edge, *at)) || expect.holds(None)
            }
            Claim::Saw { edge, expect, at: Some(at) } => expect.holds(self.facts.at(edge, *at)),
            Claim::Saw { edge, expect, at: None } => self.meanwhile(edge, *expect),
            Claim::Version(death) => self.version(death).is_some_and(|version| {
                (version.target, version.created_at) == (death.target, death.created_at)
                    // A dead edge owns its target only until the target is undeleted.
                    && (version.undeleted || version.died == Some((death.died_at, death.owned)))
            }),
            // The code that reads the rows checks that the purged version is gone.
            Claim::Purged { .. } => true,
            Claim::PurgedInode(inode) => self.facts.purged.contains_key(inode),
            Claim::NoDeath(death) => self.version(death).is_some_and(|version| version.purged),
            Claim::NotOwned(death) => self
                .version(death)
                .is_some_and(|version| version.undeleted || version.died.is_some_and(|(_, owned)| !owned)),
            Claim::HadDead(directory) => {
                let mut edges = self.facts.versions.keys();
                edges.any(|edge| edge.directory == *directory)
            }
            Claim::Loop { moved, into } => self.was_loop(moved, into),
            Claim::Gone(directory) => self.gone(*directory),
            Claim::NotEmpty(directory) => {
                let mut edges = self.changes.keys().filter(|edge| edge.directory == *directory);
                edges.any(|edge| self.meanwhile(edge, Expect::Present) && !self.has_just_gone(edge))
            }
            Claim::AnyOf(claims) => claims.iter().any(|claim| self.holds(claim)),
        }
    }

    fn version(&self, death: &Death) -> Option<&Version> {
        let versions = self.facts.versions.get(&death.edge)?;
        versions.iter().find(|version| version.died.is_some_and(|(at, _)| at == death.died_at))
    }

    fn meanwhile(&self, edge: &Edge, expect: Expect) -> bool {
        let all = self.changes.get(edge).map_or(&[][..], Vec::as_slice);
        let (first, last) = window(self.history, all, self.operation);
        (first..=last).any(|position| expect.holds(state(all, position)))
    }

    /// Returns whether a name had a single version whose removal was acknowledged at the very moment at which
    /// the operation began, as in `mv d/f e/ && rmdir d`. [`window`] treats such operations as concurrent.
    fn has_just_gone(&self, edge: &Edge) -> bool {
        let Some([_, Change { after: None, by: Some(by), .. }]) = self.changes.get(edge).map(Vec::as_slice)
        else {
            return false;
        };
        let by = &self.history.operations[*by];
        by.outcome == Outcome::Acknowledged && by.returned == Some(self.operation.invoked)
    }

    /// Returns whether the inode may have had `mode`: an operation set it (or it is the initial mode), and it
    /// was not definitely overwritten since.
    fn mode(&self, inode: InodeId, mode: u32) -> bool {
        let sets = |other: &&Operation| {
            other.outcome != Outcome::Refused
                && matches!(other.claims[..], [Claim::Set { inode: set, .. }] if set == inode)
        };
        let setters: Vec<&Operation> = self.history.operations.iter().filter(sets).collect();
        // Returns whether a mode that was definitely set by `since` was definitely overwritten before this
        // operation.
        let overwritten = |since: Option<u64>| {
            setters.iter().any(|other| {
                let follows = since.is_none_or(|since| since < other.invoked);
                follows && other.returned.is_some_and(|returned| returned < self.operation.invoked)
            })
        };
        let invoked =
            |other: &Operation| self.operation.returned.is_none_or(|returned| other.invoked < returned);
        let by_setter = setters.iter().any(|other| {
            let kept = other.returned.is_none_or(|returned| !overwritten(Some(returned)));
            other.id & MODE_BITS == mode && invoked(other) && kept
        });
        let first = if inode.is_directory() { 0o755 } else { 0o644 };
        by_setter || (mode == first && !overwritten(None))
    }

    /// Returns whether, at some instant during the operation, a directory in `into` was below a directory in
    /// `moved`.
    fn was_loop(&self, moved: &[InodeId], into: &[InodeId]) -> bool {
        let meanwhile = self.operation.seen..=self.operation.heard;
        let mut places = Vec::new();
        let mut instants = vec![self.operation.seen];
        for (edge, versions) in &self.facts.versions {
            for version in versions.iter().filter(|version| version.target.is_directory()) {
                places.push((edge.directory, version));
                instants.push(version.created_at);
                instants.extend(version.died.map(|(died_at, _)| died_at));
            }
        }
        instants.retain(|at| meanwhile.contains(at));
        let above = |directory: InodeId, at: Time| {
            let is_it =
                |(_, version): &&(InodeId, &Version)| version.target == directory && version.was_there(at);
            places.iter().find(is_it).map(|(above, _)| *above)
        };
        let is_below = |directory: InodeId, at: Time| {
            let up = std::iter::successors(Some(directory), |&directory| above(directory, at));
            up.take(places.len() + 1).any(|directory| moved.contains(&directory))
        };
        instants.iter().any(|&at| into.iter().any(|&directory| is_below(directory, at)))
    }

    /// Returns whether the directory was removed or was being removed. A removal that is undone later still
    /// makes the directory disappear for a while.
    fn gone(&self, directory: InodeId) -> bool {
        self.history.operations.iter().any(|other| {
            let begun = self.operation.returned.is_none_or(|returned| other.invoked < returned);
            let undone_before = other.outcome == Outcome::Refused
                && other.returned.is_some_and(|returned| returned < self.operation.invoked);
            other.removes == Some(directory) && begun && !undone_before
        })
    }
}
