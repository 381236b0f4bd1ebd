//! Cache invalidation for this client's own writes. These writes do not recall the client's read delegations,
//! so the client must invalidate whatever they may change (CL-51).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result;
use eggs_proto::{InodeId, pb};

use super::changes::{LeaseSequence, Place};
use super::known::{SharedName, SharedNameCache};

/// A name or inode that a write operation may change. The inodes that gained or lost a name are only known
/// from the operation's result.
#[derive(Debug)]
pub(super) enum WriteEffect {
    /// A name, and the attributes of its directory.
    Name(Place),
    /// Like `Name`, but the name is known to be absent if the operation succeeds.
    Removal(Place),
    Attributes(InodeId),
    /// A directory that is removed if the operation succeeds.
    Directory(InodeId),
}

/// Returns what `op` may change, or `None` if that is unknown.
pub(super) fn touches(op: &Op) -> Option<Vec<WriteEffect>> {
    let name = |directory: u64, name: &Bytes| WriteEffect::Name((InodeId(directory), name.clone()));
    let removal = |directory: u64, name: &Bytes| WriteEffect::Removal((InodeId(directory), name.clone()));
    let attributes = |inode: u64| WriteEffect::Attributes(InodeId(inode));
    Some(match op {
        Op::PutSmall(op) => vec![name(op.directory, &op.name), attributes(op.expected)],
        Op::LinkEden(op) => vec![name(op.directory, &op.name), attributes(op.expected)],
        Op::Unlink(op) => vec![removal(op.directory, &op.name)],
        Op::LocalMkdir(op) => vec![name(op.parent, op.names.first()?)],
        Op::LocalRmdir(op) => vec![removal(op.parent, &op.name), WriteEffect::Directory(InodeId(op.target))],
        // The new name comes second, because it may be the same as the old name.
        Op::Rename(op) => vec![removal(op.directory, &op.old_name), name(op.directory, &op.new_name)],
        Op::LocalMove(op) => {
            vec![removal(op.old_directory, &op.old_name), name(op.new_directory, &op.new_name)]
        }
        Op::Exchange(op) => vec![name(op.directory, &op.name), name(op.directory, &op.other_name)],
        Op::LocalExchange(op) => vec![name(op.directory, &op.name), name(op.other_directory, &op.other_name)],
        Op::HardLink(op) => {
            vec![name(op.directory, &op.name), name(op.new_directory, &op.new_name), attributes(op.file)]
        }
        Op::SetAttributes(op) => vec![attributes(op.inode)],
        Op::StartEden(_)
        | Op::ExtendEden(_)
        | Op::CertifyEarly(_)
        | Op::ReplaceBlocks(_)
        | Op::AbandonEden(_)
        | Op::MarkLink(_)
        | Op::Lend(_)
        | Op::HoldFiles(_)
        | Op::TakeNumbers(_)
        | Op::TakeLease(_)
        | Op::RenewLease(_)
        | Op::EndLease(_)
        | Op::SetLock(_)
        | Op::TakeHold(_)
        | Op::ReleaseHolds(_)
        | Op::ReserveInodes(_) => Vec::new(),
        _ => return None,
    })
}

/// Returns the distinct names and inodes that a write may change.
fn touched(touches: &[Vec<WriteEffect>]) -> (BTreeSet<&Place>, BTreeSet<InodeId>) {
    let mut names = BTreeSet::new();
    let mut inodes = BTreeSet::new();
    for touch in touches.iter().flatten() {
        match touch {
            WriteEffect::Name(place) | WriteEffect::Removal(place) => {
                names.insert(place);
                inodes.insert(place.0);
            }
            WriteEffect::Attributes(inode) | WriteEffect::Directory(inode) => _ = inodes.insert(*inode),
        }
    }
    inodes.remove(&InodeId::NULL);
    (names, inodes)
}

impl SharedNameCache {
    pub fn begin_write(&mut self, touches: &[Vec<WriteEffect>]) -> LeaseSequence {
        let (names, inodes) = touched(touches);
        let began = self.changes.add(names.len() + inodes.len());
        for place in names {
            self.changes.names.begin(place.clone(), began);
            self.set(place.0, &place.1, SharedName::Unknown);
        }
        for inode in inodes {
            self.changes.attributes.begin(inode, began);
            self.set_attributes(inode, None);
        }
        began
    }

    pub fn end_write(
        &mut self,
        began: LeaseSequence,
        touches: &[Vec<WriteEffect>],
        results: &[pb::WriteResult],
    ) {
        let mut is_absent = BTreeMap::new();
        for (touches, result) in touches.iter().zip(results) {
            let is_done = !matches!(result.result, None | Some(write_result::Result::Error(_)));
            for touch in touches {
                match touch {
                    WriteEffect::Name(place) => _ = is_absent.insert(place, false),
                    WriteEffect::Removal(place) => _ = is_absent.insert(place, is_done),
                    WriteEffect::Directory(directory) if is_done => self.release(*directory),
                    WriteEffect::Attributes(_) | WriteEffect::Directory(_) => {}
                }
            }
            let named = match &result.result {
                Some(write_result::Result::Link(reply)) => [reply.inode, reply.replaced],
                Some(write_result::Result::HardLink(reply)) => [reply.link, reply.replaced],
                _ => [0, 0],
            };
            for inode in named.into_iter().filter(|&inode| inode != 0).map(InodeId) {
                self.forget_attributes(inode);
            }
        }
        let ended = self.changes.advance();
        for (place, is_absent) in is_absent {
            let was_alone = self.changes.names.end(place, began, ended);
            // If the read delegation was granted after the write began, another client may have created the
            // name since.
            let was_held = self.directories.get(&place.0).is_some_and(|directory| directory.since < began);
            let known =
                if is_absent && was_alone && was_held { SharedName::Absent } else { SharedName::Unknown };
            self.set(place.0, &place.1, known);
        }
        for inode in touched(touches).1 {
            self.changes.attributes.end(&inode, began, ended);
            self.set_attributes(inode, None);
        }
    }

    /// Invalidates the attributes of `inode`. Replies that are already in flight will not restore them.
    pub fn forget_attributes(&mut self, inode: InodeId) {
        let at = self.changes.add(1);
        self.changes.attributes.note(inode, at);
        self.set_attributes(inode, None);
    }
}
