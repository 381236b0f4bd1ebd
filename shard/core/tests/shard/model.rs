//! Compares a shard's namespace with a map-based model. Runs random operations, then checks every past
//! instant.

mod alone;
mod compare;
mod dead;
mod namespace;
mod steps;

use std::collections::BTreeMap;

use eggs_proto::pb;
use eggs_proto::pb::write_op::Op;
use namespace::{Directory, Living, Model};
use proptest::prelude::*;

use crate::support::*;

const NAMES: [&str; 5] = ["a", "a\x01", "a!", "ab", "b"];

/// A random operation. Indexes are taken modulo the number of existing items.
#[derive(Debug, Clone)]
enum ModelOp {
    Put {
        directory: usize,
        name: usize,
        bytes: Vec<u8>,
        replace: bool,
    },
    PutTwice {
        directory: usize,
        name: usize,
    },
    Write {
        directory: usize,
        name: usize,
        replace: bool,
        spans: Vec<u8>,
    },
    Rename {
        directory: usize,
        old: usize,
        new: usize,
        replace: bool,
    },
    Exchange {
        directory: usize,
        one: usize,
        other: usize,
    },
    Unlink {
        directory: usize,
        name: usize,
    },
    /// If `alone` is set and the group supports it, the shard does this without coordinator steps.
    Mkdir {
        directory: usize,
        name: usize,
        alone: bool,
    },
    Rmdir {
        directory: usize,
        name: usize,
        alone: bool,
    },
    Move {
        from: usize,
        old: usize,
        to: usize,
        new: usize,
        replace: bool,
        alone: bool,
    },
    /// Exchanges the names of two files in two directories, without coordinator steps.
    ExchangeAlone {
        from: usize,
        one: usize,
        to: usize,
        other: usize,
    },
    /// Undeletes the `death`th dead entry of a directory, into the same directory or another one.
    Undelete {
        directory: usize,
        death: usize,
        to: usize,
        name: usize,
    },
    Purge {
        directory: usize,
        death: usize,
    },
    Forget,
}

fn todo() -> impl Strategy<Value = ModelOp> {
    let d = || 0usize..6;
    let n = || 0..NAMES.len();
    prop_oneof![
        4 => (d(), n(), prop::collection::vec(any::<u8>(), 0..4), any::<bool>())
            .prop_map(|(directory, name, bytes, replace)| ModelOp::Put { directory, name, bytes, replace }),
        1 => (d(), n()).prop_map(|(directory, name)| ModelOp::PutTwice { directory, name }),
        2 => (d(), n(), any::<bool>(), prop::collection::vec(0u8..3, 0..4))
            .prop_map(|(directory, name, replace, spans)| ModelOp::Write { directory, name, replace, spans }),
        3 => (d(), n(), n(), any::<bool>())
            .prop_map(|(directory, old, new, replace)| ModelOp::Rename { directory, old, new, replace }),
        2 => (d(), n(), n()).prop_map(|(directory, one, other)| ModelOp::Exchange { directory, one, other }),
        3 => (d(), n()).prop_map(|(directory, name)| ModelOp::Unlink { directory, name }),
        4 => (d(), n(), any::<bool>()).prop_map(|(directory, name, alone)| ModelOp::Mkdir { directory, name, alone }),
        3 => (d(), n(), any::<bool>()).prop_map(|(directory, name, alone)| ModelOp::Rmdir { directory, name, alone }),
        4 => (d(), n(), d(), n(), any::<bool>(), any::<bool>())
            .prop_map(|(from, old, to, new, replace, alone)| ModelOp::Move { from, old, to, new, replace, alone }),
        2 => (d(), n(), d(), n()).prop_map(|(from, one, to, other)| ModelOp::ExchangeAlone { from, one, to, other }),
        3 => (d(), 0usize..16, d(), n())
            .prop_map(|(directory, death, to, name)| ModelOp::Undelete { directory, death, to, name }),
        2 => (d(), 0usize..16).prop_map(|(directory, death)| ModelOp::Purge { directory, death }),
        1 => Just(ModelOp::Forget),
    ]
}

struct World {
    shard: Shard,
    raised: bool,
    model: Model,
    transaction: u64,
    /// The living maps after each instant at which something happened.
    history: Vec<(u64, BTreeMap<u64, Living>)>,
}

impl World {
    /// Creates the shard and model. `raised` gives the group the level at which it records what was purged.
    fn new(raised: bool) -> World {
        let mut model = Model::default();
        model.directories.insert(ROOT, Directory::default());
        let shard = if raised { Shard::raised() } else { Shard::default() };
        World { shard, raised, model, transaction: 0, history: Vec::new() }
    }

    fn directory(&self, index: usize) -> u64 {
        let all: Vec<u64> = self.model.directories.keys().copied().collect();
        all[index % all.len()]
    }

    fn record(&mut self, time: u64) {
        let maps = self.model.directories.iter().map(|(&id, directory)| (id, directory.living.clone()));
        self.history.push((time, maps.collect()));
    }

    fn step(&mut self, todo: ModelOp) {
        match todo {
            ModelOp::Put { directory, name, bytes, replace } => {
                let directory = self.directory(directory);
                let name = NAMES[name];
                let op = put_small(directory, name, &bytes, choice(replace));
                self.appears(op, directory, name, bytes, replace);
            }
            ModelOp::PutTwice { directory, name } => self.put_twice(self.directory(directory), NAMES[name]),
            ModelOp::Write { directory, name, replace, spans } => {
                self.write(self.directory(directory), NAMES[name], replace, &spans);
            }
            ModelOp::Rename { directory, old, new, replace } => {
                self.rename(self.directory(directory), NAMES[old], NAMES[new], replace);
            }
            ModelOp::Exchange { directory, one, other } => {
                self.exchange(self.directory(directory), NAMES[one], NAMES[other]);
            }
            ModelOp::Unlink { directory, name } => self.unlink(self.directory(directory), NAMES[name]),
            ModelOp::Mkdir { directory, name, alone } => {
                let directory = self.directory(directory);
                if alone && self.raised {
                    self.mkdir_alone(directory, NAMES[name]);
                } else {
                    self.mkdir(directory, NAMES[name]);
                }
            }
            ModelOp::Rmdir { directory, name, alone } => {
                let directory = self.directory(directory);
                if alone && self.raised {
                    self.rmdir_alone(directory, NAMES[name]);
                } else {
                    self.rmdir(directory, NAMES[name]);
                }
            }
            ModelOp::Move { from, old, to, new, replace, alone } => {
                let from = self.directory(from);
                let to = self.directory(to);
                if alone && self.raised {
                    self.move_alone((from, NAMES[old]), (to, NAMES[new]), replace);
                } else {
                    self.move_edge((from, NAMES[old]), (to, NAMES[new]), replace);
                }
            }
            ModelOp::ExchangeAlone { from, one, to, other } => {
                let from = self.directory(from);
                let to = self.directory(to);
                if self.raised {
                    self.exchange_alone((from, NAMES[one]), (to, NAMES[other]));
                }
            }
            ModelOp::Undelete { directory, death, to, name } => {
                let from = self.directory(directory);
                let to = self.directory(to);
                if let Some(death) = self.death(from, death) {
                    self.undelete(from, death, to, NAMES[name]);
                }
            }
            ModelOp::Purge { directory, death } => {
                let directory = self.directory(directory);
                if let Some(death) = self.death(directory, death) {
                    self.purge(directory, death);
                }
            }
            ModelOp::Forget => {
                let transactions = (1..=self.transaction).collect();
                let floor = self.transaction + 1;
                self.shard.ok(Op::ForgetTransactions(pb::ForgetTransactions { transactions, floor }));
            }
        }
    }
}

fn choice(replace: bool) -> pb::Replace {
    if replace { pb::Replace::File } else { pb::Replace::Refuse }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, failure_persistence: None, ..Default::default() })]

    #[test]
    #[ignore = "in the full suite"]
    fn shard_matches_model_now_and_in_history(raised in any::<bool>(), todo in prop::collection::vec(todo(), 1..60)) {
        let mut world = World::new(raised);
        for step in todo {
            world.step(step);
            world.compare_now();
        }
        world.compare_history();
        world.shard.verify();
    }
}
