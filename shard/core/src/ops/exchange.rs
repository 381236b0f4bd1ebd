//! Exchange: atomically swaps the inodes of two names in one directory.

use eggs_proto::{InodeId, TransactionId, pb};

use crate::context::{Answer, ApplyContext, linked};
use crate::publish::expect;

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::Exchange) -> Answer {
    let (directory, row) = context.directory(op.directory)?;
    let one = context.free_edge(directory, &op.name, TransactionId(0))?;
    let other = context.free_edge(directory, &op.other_name, TransactionId(0))?;
    for (target, edge, name) in [(op.target, &one, &op.name), (op.other_target, &other, &op.other_name)] {
        expect(target, Some(edge), name)?;
    }
    if op.name == op.other_name {
        // Exchanging a name with itself is a no-op, as with rename(2).
        return linked(one.target, 0, one.created_at);
    }
    context.check_unlocked(one.version)?;
    context.check_unlocked(other.version)?;
    let now = context.time;
    let names = [&op.name, &op.other_name].map(|name| context.other_name(directory, name));
    let [name, other_name] = names;
    context.exchange(directory, &op.name, &one, InodeId(other.target), now, other_name)?;
    context.exchange(directory, &op.other_name, &other, InodeId(one.target), now, name)?;
    context.touch(directory, row)?;
    linked(other.target, one.target, now.0)
}
