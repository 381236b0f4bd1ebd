//! Computes what a transaction adds to directories, for checking the quotas above them (QU-1, ADR 0076).

use bytes::Bytes;
use eggs_proto::pb::Amount;
use eggs_proto::pb::crossdir_request::Op;
use eggs_proto::{InodeId, pb};

/// The content that a new name refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    /// The given number of empty directories. The transaction fails if the name is taken.
    Directories(u64),
    /// An inode and everything below it. The inode replaces any existing entry with that name.
    Inode(InodeId),
}

/// A name that a transaction adds to a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IncomingEntry {
    pub directory: InodeId,
    pub name: Bytes,
    pub arrival: Arrival,
    /// The directory whose usage includes the inode before the transaction.
    pub from: Option<InodeId>,
}

pub fn entries(op: &Op) -> Vec<IncomingEntry> {
    let new = |directory, name: &Bytes, arrival| IncomingEntry {
        directory: InodeId(directory),
        name: name.clone(),
        arrival,
        from: None,
    };
    let moved = |from, directory, name: &Bytes, inode| IncomingEntry {
        from: Some(InodeId(from)),
        ..new(directory, name, Arrival::Inode(InodeId(inode)))
    };
    let mut entries = match op {
        Op::Mkdir(op) => vec![new(op.parent, &op.name, Arrival::Directories(1))],
        Op::MkdirPath(op) => {
            let all = Arrival::Directories(op.names.len() as u64);
            Vec::from_iter(op.names.first().map(|name| new(op.parent, name, all)))
        }
        Op::Move(op) => vec![moved(op.old_directory, op.new_directory, &op.new_name, op.target)],
        Op::Exchange(op) => vec![
            moved(op.directory, op.other_directory, &op.other_name, op.target),
            moved(op.other_directory, op.directory, &op.name, op.other_target),
        ],
        // An undeleted directory is restored empty.
        Op::UndeleteInode(op) if InodeId(op.target).is_directory() => {
            vec![new(op.new_directory, &op.new_name, Arrival::Directories(1))]
        }
        Op::UndeleteInode(op) => {
            vec![new(op.new_directory, &op.new_name, Arrival::Inode(InodeId(op.target)))]
        }
        Op::Rmdir(_) | Op::PurgeInode(_) | Op::ListTransactions(_) | Op::ResolveMove(_) | Op::ReadLog(_) => {
            Vec::new()
        }
    };
    // Malformed entries are skipped here, because `prepare` refuses them.
    entries.retain(|entry| {
        entry.directory.is_directory() && !entry.name.is_empty() && entry.from != Some(entry.directory)
    });
    entries
}

impl IncomingEntry {
    /// Returns how much the directory's usage grows if the incoming content uses `amount` and the entry that
    /// it replaces used `replaced`.
    pub fn growth(&self, amount: Amount, replaced: Amount) -> Amount {
        match self.arrival {
            Arrival::Directories(_) if replaced != Amount::ZERO => Amount::ZERO,
            _ => amount.minus(replaced),
        }
    }
}

/// Returns the quota credit needed for `growth` under each quota in `to` that is not also in `from`.
pub fn wanted(from: &[pb::Quota], to: &[pb::Quota], growth: Amount) -> Vec<pb::WantedCredit> {
    let entered = to.iter().filter(|quota| from.iter().all(|left| left.directory != quota.directory));
    let wanted = |quota: &pb::Quota| pb::WantedCredit {
        quota: Some(*quota),
        amount: Some(quota.limited(growth)),
        ..Default::default()
    };
    entered.filter(|quota| quota.limited(growth) != Amount::ZERO).map(wanted).collect()
}
