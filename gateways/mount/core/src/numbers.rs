//! File numbers, which programs see as `st_ino` and the kernel uses as node ids.
//!
//! A file keeps its number when it is overwritten, because `tail -F`, `rsync` and the git index rely on it.
//! Numbers therefore come from a file's identity, which all its versions share. They are below 2^53, because
//! programs that store numbers as floating point would confuse larger ones.
//!
//! | number | used for |
//! |---|---|
//! | 1 | the root of the mount |
//! | 2^24 to 2^52 | a file that got a number before it was published (`TakeNumbers`) |
//! | bit 52, then 2 bits kind, 8 bits shard, 41 bits counter | any other identity, which is the id of the first version |
//! | bits 52 and 51, then 15 bits [`Incarnation`], 36 bits counter | a node that cannot use the number of its identity, because another node has it or because the node is historical |

use std::fmt;

use eggs_proto::limits::NUMBER_END;
use eggs_proto::{InodeId, InodeType, ShardId};

use crate::request::HandleId;

/// The number by which the kernel and programs identify a file, directory or link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

impl NodeId {
    pub const ROOT: NodeId = NodeId(1);

    /// Returns the directory that has this [`number`], or `None` if it is not a directory's number.
    pub fn directory(self) -> Option<InodeId> {
        let shard = (self.0 >> COUNTER_BITS) as u8;
        let counter = self.0 & ((1 << COUNTER_BITS) - 1);
        let inode = InodeId::new(InodeType::Directory, ShardId(shard), counter);
        (number(inode, 0) == self).then_some(inode)
    }
}

/// The number of processes that served a mount before this one. Each process uses its own range of handles
/// and node numbers, since the kernel may still use the ones from earlier processes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Incarnation(pub u16);

impl Incarnation {
    const BITS: u32 = 15;
    const AT: u32 = 36;

    /// Returns the next incarnation, or `None` if the numbers are exhausted.
    pub fn next(self) -> Option<Incarnation> {
        self.0.checked_add(1).filter(|next| next >> Incarnation::BITS == 0).map(Incarnation)
    }

    /// Returns whether an earlier process opened the handle.
    pub fn is_after(self, handle: HandleId) -> bool {
        handle.0 < self.first()
    }

    /// Returns the first value of this incarnation's counters.
    pub(crate) fn first(self) -> u64 {
        u64::from(self.0) << Incarnation::AT
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {:#x}", self.0)
    }
}

const COUNTER_BITS: u32 = 41;
const SHARD_BITS: u32 = 8;
/// Bit position of the kind in an inode id. Two of the kind's three bits are in use.
const KIND_AT: u32 = 61;
/// Bits that mark a node number as allocated by this mount, rather than derived from a file's identity.
const OWN: u64 = NUMBER_END | (NUMBER_END >> 1);

const _: () = assert!(NUMBER_END == 1 << (COUNTER_BITS + SHARD_BITS + 3));
const _: () = assert!(NUMBER_END >> 1 == 1 << (Incarnation::BITS + Incarnation::AT));

/// Returns the number of the file with this identity. `inode` is one of its versions.
pub fn number(inode: InodeId, identity: u64) -> NodeId {
    // Comparing with the inode id is needed to recognise a reserved number, because the directories of shard
    // 0 also have small ids.
    if identity != inode.0 && (1..NUMBER_END).contains(&identity) {
        return NodeId(identity);
    }
    let id = if identity == 0 { inode } else { InodeId(identity) };
    // A shard that creates 10,000 inodes per second takes 7 years to reach 2^41. After that, two files may
    // have the same number, and the mount gives a different one to the second file that the kernel sees.
    let counter = id.counter() & ((1 << COUNTER_BITS) - 1);
    let kind = (id.0 >> KIND_AT) & 3;
    let place = (kind << SHARD_BITS) | u64::from(id.shard().0);
    NodeId(NUMBER_END | (place << COUNTER_BITS) | counter)
}

/// Allocates node numbers that are local to this mount, rather than derived from a file's identity.
#[derive(Debug, Default)]
pub(crate) struct OwnNumbers {
    given: u64,
}

impl OwnNumbers {
    pub fn begin_incarnation(&mut self, incarnation: Incarnation) {
        self.given += incarnation.first();
    }

    /// Skips a random amount of numbers, leaving at least half of them.
    pub fn skip(&mut self, random: u32) {
        self.given += u64::from(random) << (Incarnation::AT - 1 - u32::BITS);
    }

    pub fn next(&mut self) -> NodeId {
        self.given += 1;
        NodeId(OWN | self.given)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXACT_IN_FLOATING_POINT: u64 = 1 << 53;

    #[test]
    fn versions_of_a_file_have_one_number() {
        let version = |n| InodeId::new(InodeType::File, ShardId(7), n);
        let first = number(version(1), version(1).0);
        assert_eq!(number(version(2), version(1).0), first);
        assert_eq!(number(version(1), 0), first);
        assert_eq!(number(version(3), 1 << 30), NodeId(1 << 30), "one that was taken before publication");
    }

    #[test]
    fn only_directory_numbers_map_back_to_an_inode() {
        let inode = |kind| InodeId::new(kind, ShardId(200), 1 << 40);
        let directory = inode(InodeType::Directory);
        assert_eq!(number(directory, directory.0).directory(), Some(directory));
        let mut own = OwnNumbers::default();
        own.skip(u32::MAX);
        own.begin_incarnation(Incarnation((1 << Incarnation::BITS) - 1));
        let last = own.next();
        let others = [InodeType::File, InodeType::Symlink].map(|kind| number(inode(kind), 0));
        for other in [NodeId::ROOT, NodeId(1 << 30), OwnNumbers::default().next(), last].iter().chain(&others)
        {
            assert!(other.directory().is_none() && other.0 < EXACT_IN_FLOATING_POINT, "{other:?}");
        }
        assert_eq!(Incarnation((1 << Incarnation::BITS) - 1).next(), None);
    }

    #[test]
    fn different_files_have_different_numbers() {
        let mut numbers = vec![NodeId::ROOT, OwnNumbers::default().next()];
        for kind in [InodeType::Directory, InodeType::File, InodeType::Symlink] {
            for shard in [0, 1, 255] {
                for counter in [1, 2, 1 << 40, (1 << 40) + 1] {
                    let inode = InodeId::new(kind, ShardId(shard), counter);
                    numbers.push(number(inode, inode.0));
                }
            }
        }
        assert!(numbers.iter().all(|number| number.0 < EXACT_IN_FLOATING_POINT));
        let count = numbers.len();
        numbers.sort_unstable();
        numbers.dedup();
        assert_eq!(numbers.len(), count);
    }
}
