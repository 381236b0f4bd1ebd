//! Marks two trees as areas while names are moved, exchanged, deleted and undeleted everywhere, with an
//! unreliable network and driver crashes. No inode may ever list an area that it is not in (AR-1). Once
//! activity stops, marking must find every inode that is in an area.

use std::collections::BTreeMap;

use eggs_crossdir_core::{Received, areas};
use eggs_janitor_core::areas::Marking;
use eggs_proto::access::Caller;
use eggs_proto::pb::crossdir_request::Op as Request;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ShardId, pb};

use crate::world::{
    FaultRates, World, exchange, made, mkdir, put_small, rename, rmdir, tables, undelete, unlink,
};

const ROOT: u64 = InodeId::ROOT.0;
const SEEDS: u64 = 500;

/// A deliberately injected bug.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Bug {
    /// The janitor also marks the targets of locked entries.
    MarksLocked,
}

struct Run {
    world: World,
    bug: Option<Bug>,
    /// The root directories of areas 1 and 2.
    tops: [u64; 2],
    names: u64,
}

impl Run {
    fn new(seed: u64, bug: Option<Bug>) -> Run {
        let mut run = Run { world: World::new(seed, FaultRates::default()), bug, tops: [0; 2], names: 0 };
        (0..4).for_each(|shard| run.world.shard(ShardId(shard)).raise());
        let mut directories = vec![ROOT];
        for parent in [0, 1, 2, 1, 0, 5] {
            let name = run.name();
            let transaction = run.world.begin(&mkdir(directories[parent], &name), 0, 0).unwrap();
            run.world.settle();
            let directory = made(&run.world.answers[&transaction]);
            run.world.write(InodeId(directory).shard(), put_small(directory, b"f"));
            directories.push(directory);
        }
        run.tops = [directories[1], directories[2]];
        run.world.weather = FaultRates { lose: 3, double: 5, late_ms: 20, crash: 1 };
        run
    }

    fn name(&mut self) -> Vec<u8> {
        self.names += 1;
        format!("{}-{}", self.world.rng.below(10), self.names).into_bytes()
    }

    fn list(&mut self, inode: u64) -> Option<Vec<u64>> {
        match self.world.stat(InodeId(inode)) {
            Received::Answer(stat) => stat.attributes.map(|attributes| attributes.areas),
            _ => None,
        }
    }

    fn write(&mut self, at: u64, op: Op) -> Option<pb::write_result::Result> {
        self.world.write(InodeId(at).shard(), pb::WriteOp { op: Some(op) }).result
    }

    /// Begins a transaction the way the coordinator's host does.
    fn begin(&mut self, op: &Request) {
        let lists = areas::directories(op).into_iter().map(|directory| self.list(directory.0)).collect();
        if let Ok(areas) = areas::agreed(op, &Caller::Anybody, lists) {
            let _ = self.world.begin_in(areas, op, (0, 0));
        }
    }

    fn change(&mut self) {
        let edges = Vec::from_iter(self.world.edges());
        let named =
            edges.iter().map(|(_, edge)| edge.target).filter(|&target| InodeId(target).is_directory());
        let directories = named.chain([ROOT]).collect::<Vec<_>>();
        let ((from, old), edge) = self.world.rng.pick(&edges).clone();
        let to = *self.world.rng.pick(&directories);
        let new = self.name();
        let is_file = !InodeId(edge.target).is_directory();
        match self.world.rng.below(10) {
            0 => self.begin(&mkdir(to, &new)),
            1 => drop(self.world.write(InodeId(to).shard(), put_small(to, &new))),
            2 if is_file && edges.len() > 8 => {
                self.world.write(InodeId(from).shard(), unlink(from, &old));
            }
            2 if !self.tops.contains(&edge.target) => self.begin(&rmdir(from, &old, edge.target)),
            3 => {
                let dead = tables::dead(&self.world.shards)
                    .into_iter()
                    .filter(|(_, row)| row.owned)
                    .collect::<Vec<_>>();
                if !dead.is_empty() {
                    let ((directory, name, died_at), row) = self.world.rng.pick(&dead).clone();
                    self.begin(&undelete((directory, &name, died_at), row.target, (to, &new)));
                }
            }
            4 => {
                let ((other, name), row) = self.world.rng.pick(&edges).clone();
                self.begin(&exchange((from, &old), edge.target, (other, &name), row.target));
            }
            5 if is_file && InodeId(from).shard() == InodeId(to).shard() => {
                let old_directory = from;
                let old_name = old;
                let target = edge.target;
                let new_name = new.into();
                let op = pb::LocalMove {
                    old_directory,
                    old_name,
                    target,
                    new_directory: to,
                    new_name,
                    replace: 0,
                };
                self.write(from, Op::LocalMove(op));
            }
            _ => self.begin(&rename((from, &old), edge.target, (to, &new), pb::Replace::Refuse)),
        }
    }

    fn marking(&self, area: usize, state: pb::AreaState) -> Marking {
        let state = state.into();
        Marking::new(&pb::Area {
            number: area as u64 + 1,
            directory: self.tops[area],
            state,
            ..Default::default()
        })
    }

    /// Runs one wave of marking steps, and returns whether the marking is complete.
    fn mark(&mut self, marking: &mut Marking, between: impl Fn(&mut Run)) -> bool {
        let wave = marking.next_wave();
        let is_over = wave.is_empty();
        for step in wave {
            let reply = match self.write(step.inode, Op::MarkArea(step.clone())) {
                Some(pb::write_result::Result::MarkArea(reply)) => Some(reply),
                _ if self.bug == Some(Bug::MarksLocked) => {
                    let entries =
                        self.world.edges().into_iter().filter(|((directory, _), _)| *directory == step.inode);
                    Some(pb::MarkAreaReply {
                        below: entries.map(|(_, edge)| edge.target).collect(),
                        ..Default::default()
                    })
                }
                _ => None,
            };
            marking.answered(step, reply);
            between(self);
        }
        is_over
    }

    /// Returns the inodes whose area list does not match their position in the tree, each with its actual and
    /// expected list. No transaction may be in progress.
    fn differences(&mut self) -> Vec<(u64, Vec<u64>, Vec<u64>)> {
        let living = self.world.edges().into_iter().map(|((directory, _), edge)| (edge.target, directory));
        let dead = tables::dead(&self.world.shards).into_iter().filter(|(_, row)| row.owned);
        let parents: BTreeMap<u64, u64> =
            living.chain(dead.map(|((directory, ..), row)| (row.target, directory))).collect();
        let mut differences = Vec::new();
        for &inode in parents.keys() {
            let above =
                std::iter::successors(Some(inode), |below| parents.get(below).copied()).collect::<Vec<_>>();
            let is_in = (1..)
                .zip(self.tops)
                .filter(|(_, top)| above.contains(top))
                .map(|(area, _)| area)
                .collect::<Vec<_>>();
            let lists = self.list(inode).unwrap();
            if lists != is_in {
                differences.push((inode, lists, is_in));
            }
        }
        differences
    }
}

fn run(seed: u64, bug: Option<Bug>) -> Result<(), String> {
    let mut run = Run::new(seed, bug);
    let busy = |run: &mut Run| {
        (0..run.world.rng.below(4)).for_each(|_| run.change());
        let until = run.world.now + run.world.rng.below(8_000_000);
        run.world.run_until(1, |world| world.now >= until);
    };
    (0..5).for_each(|_| busy(&mut run));
    let mut markings = [0, 1].map(|area| run.marking(area, pb::AreaState::Marking));
    for _ in 0..16 {
        let area = run.world.rng.below(2) as usize;
        run.mark(&mut markings[area], busy);
    }
    run.world.settle();
    let too_many =
        |(_, lists, is_in): &(u64, Vec<u64>, Vec<u64>)| lists.iter().any(|area| !is_in.contains(area));
    if let Some(wrong) = run.differences().into_iter().find(too_many) {
        return Err(format!("AR-1: (inode, its list, its areas) = {wrong:?}"));
    }
    for area in 0..2 {
        let mut marking = run.marking(area, pb::AreaState::Marking);
        while !run.mark(&mut marking, |_| ()) {}
    }
    if let Some(missed) = run.differences().first() {
        return Err(format!("not marked: {missed:?}"));
    }
    let mut clearing = run.marking(0, pb::AreaState::Clearing);
    while !run.mark(&mut clearing, |_| ()) {}
    let left = run.differences().into_iter().find(|(_, lists, is_in)| lists[..] != is_in[1..]);
    let is_cleared =
        tables::inodes(&run.world.shards).into_iter().all(|inode| !run.list(inode).unwrap().contains(&1));
    if is_cleared && left.is_none() { Ok(()) } else { Err(format!("not cleared: {left:?}")) }
}

#[test]
#[ignore = "in the full suite"]
fn inodes_record_only_the_access_areas_that_contain_them() {
    for seed in 0..SEEDS {
        assert_eq!(run(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn checker_detects_janitor_that_assigns_access_areas_through_locked_entries() {
    assert!(
        (0..SEEDS).any(|seed| run(seed, Some(Bug::MarksLocked)).is_err_and(|why| why.starts_with("AR-1")))
    );
}
