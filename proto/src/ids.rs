//! Identifiers, one newtype each.

use std::fmt;
use std::str::FromStr;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};

use crate::special_file::SpecialFile;

/// The type of an inode, stored in bits 63–61 of its id. Pipes, sockets and devices are files, too
/// ([`SpecialFile`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum InodeType {
    Directory = 0,
    File = 1,
    Symlink = 2,
}

impl InodeType {
    /// Returns the type's name as `stat` prints it.
    pub fn as_str(self) -> &'static str {
        match self {
            InodeType::Directory => "DIRECTORY",
            InodeType::File => "FILE",
            InodeType::Symlink => "SYMLINK",
        }
    }
}

/// One of the 256 metadata shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u8);

impl ShardId {
    /// All shards, in order.
    pub fn all() -> impl DoubleEndedIterator<Item = ShardId> + ExactSizeIterator {
        (0..crate::limits::SHARDS).map(|n| ShardId(n as u8))
    }
}

impl TryFrom<u32> for ShardId {
    type Error = u32;
    fn try_from(value: u32) -> Result<Self, u32> {
        u8::try_from(value).map(ShardId).map_err(|_| value)
    }
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// An inode's id. Bits 63–61 are the type, bits 60–53 the shard, bits 52–49 the type of a special file, and
/// bits 48–0 a counter. The id therefore gives the inode's shard without a lookup.
///
/// The root directory is counter 0 of shard 1. The id 0 is the null id, so counters of other shards and types
/// start at 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct InodeId(pub u64);

const COUNTER_BITS: u32 = 49;
const SHARD_AT: u32 = 53;
const TYPE_AT: u32 = 61;
/// The id bits that mark hard links and the hidden directories of hard-linked files (anchors), in the
/// position where special files have their type.
const FOR_LINKS: u64 = 15 << COUNTER_BITS;

impl InodeId {
    pub const NULL: InodeId = InodeId(0);
    pub const ROOT: InodeId = InodeId(1 << SHARD_AT);
    /// Largest counter an id can carry.
    pub const COUNTER_MAX: u64 = (1 << COUNTER_BITS) - 1;

    /// # Panics
    /// When `counter` does not fit 49 bits: a shard would have made 5·10^14 inodes.
    pub fn new(kind: InodeType, shard: ShardId, counter: u64) -> InodeId {
        assert!(counter <= Self::COUNTER_MAX, "inode counter {counter} does not fit 49 bits");
        InodeId(((kind as u64) << TYPE_AT) | (u64::from(shard.0) << SHARD_AT) | counter)
    }

    /// Converts this file id to the id of a special file of the given type.
    #[must_use]
    pub fn of_special_file(self, special: SpecialFile) -> InodeId {
        InodeId(self.0 | ((special as u64) << COUNTER_BITS))
    }

    /// Returns the inode's type, or `None` if the type bits are unknown (hostile input or a newer format). As
    /// in 0.1.0, no other bits are examined: 0.1.0 replicas store their replies, and replicas of this version
    /// must reply identically (SH-21).
    pub fn kind(self) -> Option<InodeType> {
        match self.0 >> TYPE_AT {
            0 => Some(InodeType::Directory),
            1 => Some(InodeType::File),
            2 => Some(InodeType::Symlink),
            _ => None,
        }
    }

    /// Returns the type of pipe, socket or device, or `None` for any other inode.
    pub fn special_file(self) -> Option<SpecialFile> {
        let special = SpecialFile::from_number(((self.0 >> COUNTER_BITS) & 15) as u32);
        special.filter(|_| self.kind() == Some(InodeType::File))
    }

    /// Converts a file or symlink id to the id of a hard link, or a directory id to the id of a hard-linked
    /// file's hidden directory (anchor).
    #[must_use]
    pub fn for_links(self) -> InodeId {
        InodeId(self.0 | FOR_LINKS)
    }

    /// Returns whether the inode stands for one name of a file with hard links. The deleted directory entries
    /// of hard links point to such inodes.
    pub fn is_link(self) -> bool {
        self == self.for_links() && !self.is_directory()
    }

    /// Returns whether the inode is the hidden directory that contains the versions of a file with hard
    /// links.
    pub fn is_anchor(self) -> bool {
        self == self.for_links() && self.is_directory()
    }

    /// The type as `stat` prints it.
    pub fn type_name(self) -> &'static str {
        match self.special_file() {
            Some(special) => special.as_str(),
            None => self.kind().map_or("?", InodeType::as_str),
        }
    }

    pub fn is_directory(self) -> bool {
        !self.is_null() && self.kind() == Some(InodeType::Directory)
    }

    /// Returns whether this is a regular file, as opposed to a directory, symlink or special file.
    pub fn is_file(self) -> bool {
        self.kind() == Some(InodeType::File) && self.special_file().is_none()
    }

    pub fn is_symlink(self) -> bool {
        self.kind() == Some(InodeType::Symlink)
    }

    pub fn shard(self) -> ShardId {
        ShardId((self.0 >> SHARD_AT) as u8)
    }

    pub fn counter(self) -> u64 {
        self.0 & Self::COUNTER_MAX
    }

    pub fn is_null(self) -> bool {
        self == Self::NULL
    }
}

impl fmt::Display for InodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#018x}", self.0)
    }
}

impl fmt::Debug for InodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for InodeId {
    type Err = std::num::ParseIntError;
    /// Parses hexadecimal with `0x`, or decimal.
    fn from_str(s: &str) -> Result<Self, Self::Err> {
        match s.strip_prefix("0x") {
            Some(hex) => u64::from_str_radix(hex, 16),
            None => s.parse(),
        }
        .map(InodeId)
    }
}

macro_rules! u64_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:#018x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({:#018x})"), self.0)
            }
        }
    };
}

u64_id!(
    /// Identifies a disk. Chosen at random when the disk is formatted; never 0.
    BlockServiceId
);
u64_id!(
    /// A secret known only to the writer of a pending (unpublished) file. Never 0.
    Cookie
);
u64_id!(
    /// One session slot of one client, which has one write in flight to a group. The id is random, and 0
    /// means "no session".
    SessionId
);
u64_id!(
    /// A cross-directory transaction; counts up from 1.
    TransactionId
);
u64_id!(
    /// A block's id, unique in the cluster. Bits 63–56 are the shard that allocated it, and bits 55–0 are
    /// that shard's counter.
    BlockId
);

u64_id!(
    /// Identifies a data directory that holds replicas, and serves as the raft id of those replicas. It is
    /// chosen at random when the directory is created, and is never 0. An empty disk that replaces an old one
    /// is therefore a new store, not an old voter that has lost its state.
    StoreId
);

impl FromStr for StoreId {
    type Err = std::num::ParseIntError;
    /// Parses hexadecimal with `0x`, or decimal.
    fn from_str(s: &str) -> Result<Self, Self::Err> {
        s.parse::<InodeId>().map(|id| StoreId(id.0))
    }
}

/// Identifies a Raft group: 0 to 255 are the shards, followed by the coordinator and the registry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u16);

impl GroupId {
    /// The cross-directory coordinator.
    pub const CROSSDIR: GroupId = GroupId(256);
    /// The registry.
    pub const SHUCKLE: GroupId = GroupId(257);

    /// Returns the shard that the group replicates, if it is a shard's group.
    pub fn shard(self) -> Option<ShardId> {
        u8::try_from(self.0).ok().map(ShardId)
    }
}

impl From<ShardId> for GroupId {
    fn from(shard: ShardId) -> GroupId {
        GroupId(u16::from(shard.0))
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            GroupId::CROSSDIR => f.write_str("crossdir"),
            GroupId::SHUCKLE => f.write_str("shuckle"),
            GroupId(shard) => write!(f, "shard {shard}"),
        }
    }
}

impl fmt::Debug for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl BlockId {
    /// # Panics
    /// When `counter` does not fit 56 bits.
    pub fn new(shard: ShardId, counter: u64) -> BlockId {
        assert!(counter < 1 << 56, "block counter {counter} does not fit 56 bits");
        BlockId((u64::from(shard.0) << 56) | counter)
    }
}

impl FromStr for BlockServiceId {
    type Err = std::num::ParseIntError;
    /// Parses hexadecimal with `0x`, or decimal.
    fn from_str(s: &str) -> Result<Self, Self::Err> {
        s.parse::<InodeId>().map(|id| BlockServiceId(id.0))
    }
}

/// Identifies a cluster: 16 random bytes chosen when the cluster is founded, and stored in each of its data
/// directories.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub [u8; 16]);

impl ClusterId {
    /// Returns `None` unless there are exactly 16 bytes, not all zero.
    pub fn from_bytes(bytes: &[u8]) -> Option<ClusterId> {
        let array: [u8; 16] = bytes.try_into().ok()?;
        (array != [0; 16]).then_some(ClusterId(array))
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for ClusterId {
    type Err = &'static str;
    fn from_str(s: &str) -> Result<Self, Self::Err> {
        const WRONG: &str = "a cluster id is 32 hexadecimal digits";
        let bytes = HEXLOWER_PERMISSIVE.decode(s.as_bytes()).map_err(|_| WRONG)?;
        ClusterId::from_bytes(&bytes).ok_or(WRONG)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inode_id_bit_layout_matches_the_design_document() {
        assert_eq!(InodeId::ROOT.0, 0x0020_0000_0000_0000);
        assert_eq!(InodeId::ROOT, InodeId::new(InodeType::Directory, ShardId(1), 0));
        let file = InodeId::new(InodeType::File, ShardId(1), 3);
        assert_eq!(file.0, 0x2020_0000_0000_0003);
        assert_eq!((file.shard(), file.counter(), file.kind()), (ShardId(1), 3, Some(InodeType::File)));
        let last = InodeId::new(InodeType::Symlink, ShardId(255), InodeId::COUNTER_MAX);
        assert_eq!(last.0, 0x5fe1_ffff_ffff_ffff);
        assert_eq!((last.shard(), last.counter()), (ShardId(255), InodeId::COUNTER_MAX));
        assert_eq!(InodeId(u64::MAX).kind(), None);
    }

    /// 0.1.0 looks at the three highest bits only.
    #[test]
    fn special_files_are_files_to_older_programs() {
        let file = InodeId::new(InodeType::File, ShardId(7), 9);
        assert!(file.is_file() && file.special_file().is_none() && file.type_name() == "FILE");
        for (special, id) in [
            (SpecialFile::Fifo, 0x20e2_0000_0000_0009),
            (SpecialFile::CharacterDevice, 0x20e4_0000_0000_0009),
            (SpecialFile::BlockDevice, 0x20ec_0000_0000_0009),
            (SpecialFile::Socket, 0x20f8_0000_0000_0009),
        ] {
            let made = file.of_special_file(special);
            assert_eq!((made.0, made.0 >> 61, made.special_file()), (id, 1, Some(special)));
            assert_eq!((made.kind(), made.shard(), made.counter()), (Some(InodeType::File), ShardId(7), 9));
            assert!(!made.is_file() && made.type_name() == special.as_str());
        }
        // An unknown special type, and a directory, which cannot be a special file.
        for (id, kind) in [(file, InodeType::File), (InodeId::ROOT, InodeType::Directory)] {
            let unknown = InodeId(id.0 | 3 << 49);
            assert_eq!((unknown.kind(), unknown.special_file()), (Some(kind), None));
        }
        assert_eq!(InodeId::ROOT.of_special_file(SpecialFile::Fifo).special_file(), None);
    }

    #[test]
    fn ids_round_trip_through_strings() {
        let id = InodeId::new(InodeType::File, ShardId(7), 9);
        assert_eq!(id.to_string().parse(), Ok(id));
        let cluster = ClusterId([7; 16]);
        assert_eq!(cluster.to_string().parse(), Ok(cluster));
        assert!("00000000000000000000000000000000".parse::<ClusterId>().is_err());
    }
}
