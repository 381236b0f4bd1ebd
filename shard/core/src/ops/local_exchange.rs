//! LocalExchange: swaps the files or symlinks of two names in different directories of this shard, in one
//! step.

use eggs_proto::{TransactionId, pb};

use super::local_move::{different, movable};
use crate::areas;
use crate::context::{Answer, ApplyContext, linked};
use crate::publish::expect;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::LocalExchange) -> Answer {
    let target = movable(op.target)?;
    let other_target = movable(op.other_target)?;
    different(op.directory, op.other_directory)?;
    let (directory, row) = context.directory(op.directory)?;
    let edge = context.free_edge(directory, &op.name, TransactionId(0))?;
    expect(op.target, Some(&edge), &op.name)?;
    let (other_directory, other_row) = context.directory(op.other_directory)?;
    areas::check_same(&row.areas, &other_row.areas)?;
    let other_edge = context.free_edge(other_directory, &op.other_name, TransactionId(0))?;
    expect(op.other_target, Some(&other_edge), &op.other_name)?;
    context.check_unlocked(edge.version)?;
    context.check_unlocked(other_edge.version)?;
    let now = context.time;
    let here = context.other_name(directory, &op.name);
    let there = context.other_name(other_directory, &op.other_name);
    context.exchange(directory, &op.name, &edge, other_target, now, there)?;
    context.touch(directory, row)?;
    context.exchange(other_directory, &op.other_name, &other_edge, target, now, here)?;
    context.touch(other_directory, other_row)?;
    linked(other_target.0, target.0, now.0)
}
