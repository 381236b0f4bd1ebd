//! Checks that a cut contains the causes of all its entries (BK-1).
//!
//! The production driver runs the unfinished transactions to completion on the tables of the cut. Afterwards
//! the rows must form a tree, with no locks or transaction records left, and every piece must have its loan.

use std::collections::VecDeque;

use eggs_crossdir_core::{CrossdirMachine, Driver, Input, Output, Received};
use eggs_machine::group::{self, Applied};
use eggs_machine::hash::StateHash;
use eggs_machine::{Machine, MemoryTable, Outcome, Tx};
use eggs_proto::pb::shard_reply::Result as Answer;
use eggs_proto::{InodeId, ShardId, Time, pb};
use eggs_shard_core::{Cluster, ShardMachine};
use prost::Message;

use super::replaying::{Tables, text};
use crate::check::facts::Facts;
use crate::check::{loans, tree};
use crate::kernel::SECOND;
use crate::nodes::encode;

/// Far more inputs than the transactions of one cut need.
const INPUTS_MAX: usize = 20_000;

pub(super) fn check(tables: Tables, cut: Time) -> Result<(), String> {
    let mut restored = Restored { tables, now: Time(cut.0 + 60 * SECOND) };
    restored.finish_transactions()?;
    let mut facts = Facts::of_tables(&restored.tables.shards)?;
    let mut wrong = Vec::new();
    for (&shard, table) in &restored.tables.shards {
        tree::fsck_of(shard, table, &mut wrong);
    }
    tree::shape(&facts, &mut wrong);
    // Ignore pieces of garbage files, which are removed only after their loans.
    let mut needed = std::mem::take(&mut facts.loans.needed);
    needed.retain(|(_, borrower)| facts.is_stored(*borrower));
    facts.loans.needed = needed;
    loans::cover_pieces(&facts, &mut wrong);
    if wrong.is_empty() { Ok(()) } else { Err(format!("BK-1: {}", wrong.join("; "))) }
}

/// The groups of a cut, without a network.
struct Restored {
    tables: Tables,
    now: Time,
}

impl Restored {
    fn finish_transactions(&mut self) -> Result<(), String> {
        let (mut driver, mut outputs) = Driver::recover(&self.tables.coordinator, self.now).map_err(text)?;
        let mut inputs = VecDeque::new();
        for _ in 0..INPUTS_MAX {
            for output in outputs {
                inputs.extend(self.perform(output)?);
            }
            if inputs.is_empty() && driver.is_idle() {
                return Ok(());
            }
            let input = inputs.pop_front().unwrap_or_else(|| {
                self.now = self.now.max(driver.next_deadline().unwrap_or_default());
                Input::Tick
            });
            outputs = driver.step(input, self.now);
        }
        Err(format!("BK-1: transactions do not end: {:?}", driver.list(5)))
    }

    fn perform(&mut self, output: Output) -> Result<Vec<Input>, String> {
        Ok(match output {
            Output::SendWrite { shard, op, tag } => {
                vec![Input::Write { tag, received: self.write(shard, op)?.write() }]
            }
            Output::SendStat { inode, tag } => vec![Input::Stat { tag, received: self.stat(inode)?.stat() }],
            Output::Propose(command) => {
                let outcome = apply(&CrossdirMachine, &mut self.tables.coordinator, &mut self.now, &command)?;
                outcome.effects.into_iter().map(Input::Effect).collect()
            }
            Output::Answer { .. } | Output::Replaced => Vec::new(),
        })
    }

    fn write(&mut self, shard: ShardId, op: pb::WriteOp) -> Result<Received<Answer>, String> {
        let table = self.tables.shards.get_mut(&shard).ok_or_else(|| format!("it has no shard {shard}"))?;
        let write = pb::Write { ops: vec![op], ..Default::default() };
        let prepared =
            eggs_shard_core::prepare(shard, &*table, write, true, self.now, &mut || 1, &Cluster::default());
        let command = match prepared {
            Ok(command) => command,
            Err(error) => return Ok(Received::Refused(error)),
        };
        let outcome = apply(&ShardMachine { shard }, table, &mut self.now, &command)?;
        Ok(Received::Answer(Answer::Write(pb::WriteReply::decode(outcome.reply).map_err(text)?)))
    }

    fn stat(&self, inode: InodeId) -> Result<Received<Answer>, String> {
        let table =
            self.tables.shards.get(&inode.shard()).ok_or_else(|| format!("it has no shard of {inode}"))?;
        let op = pb::shard_request::Op::Stat(pb::Stat { inode: inode.0, at: 0 });
        Ok(match eggs_shard_core::read(inode.shard(), table, &op, self.now).map_err(text)? {
            Answer::Error(error) => Received::Refused(error),
            answer => Received::Answer(answer),
        })
    }
}

/// Logs and applies a command, and moves `now` past it.
fn apply<M: Machine>(
    machine: &M,
    table: &mut MemoryTable,
    now: &mut Time,
    command: &impl Message,
) -> Result<Outcome<M::Effect>, String> {
    let entry = pb::LogEntry { time: now.0, command: encode(command), ..Default::default() };
    let mut tx = Tx::new(&*table, StateHash::default());
    let applied = group::apply(machine, &mut tx, &entry.encode_to_vec()).map_err(text)?;
    let (batch, _) = tx.finish();
    table.apply(batch);
    *now = group::clock(&*table).map_err(text)?.next();
    match applied {
        Applied::Ran(outcome) => Ok(outcome),
        _ => Err("an entry without a session did not run".to_owned()),
    }
}
