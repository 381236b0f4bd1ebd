//! Generates well-formed requests with arbitrary contents.

mod blocks;
mod crossdir;
mod peers;
mod registry;
mod shard;

use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::{InodeId, pb};
use rand::{Rng as _, RngExt as _};
use rand_chacha::ChaCha8Rng;

/// Generator of random requests, most of which are invalid in only a few places.
#[derive(Debug)]
pub struct Requests {
    pub rng: ChaCha8Rng,
    pub cluster: Vec<u8>,
}

impl Requests {
    fn u64(&mut self) -> u64 {
        match self.rng.random_range(0..6) {
            0 => 0,
            1 => u64::MAX,
            2 => self.rng.random_range(0..4096),
            3 => 1 << self.rng.random_range(0..64),
            4 => InodeId::ROOT.0,
            _ => self.rng.next_u64(),
        }
    }

    fn u32(&mut self) -> u32 {
        self.u64() as u32
    }

    fn inode(&mut self) -> u64 {
        match self.rng.random_range(0..4) {
            0 | 1 => InodeId::ROOT.0,
            // Choose an inode that may exist.
            2 => {
                self.rng.random_range(0..3) << 61
                    | self.rng.random_range(0..256) << 53
                    | self.rng.random_range(0..4)
            }
            _ => self.u64(),
        }
    }

    fn bytes(&mut self) -> bytes::Bytes {
        let length = match self.rng.random_range(0..16) {
            0 => 0,
            1 => self.rng.random_range(0..20_000),
            _ => self.rng.random_range(0..64),
        };
        let mut bytes = vec![0; length];
        self.rng.fill_bytes(&mut bytes);
        bytes.into()
    }

    fn name(&mut self) -> bytes::Bytes {
        match self.rng.random_range(0..8) {
            0 => self.bytes(),
            1 => "..".into(),
            2 => "a/b".into(),
            3 => "nul\0".into(),
            4 => vec![b'n'; self.rng.random_range(250..260)].into(),
            _ => format!("hostile-{}", self.rng.random_range(0..20)).into(),
        }
    }

    fn many<T>(&mut self, make: impl Fn(&mut Self) -> T) -> Vec<T> {
        let count = match self.rng.random_range(0..10) {
            0 => self.rng.random_range(0..600),
            _ => self.rng.random_range(0..4),
        };
        (0..count).map(|_| make(self)).collect()
    }

    fn some<T>(&mut self, make: impl FnOnce(&mut Self) -> T) -> Option<T> {
        self.rng.random_bool(0.8).then(|| make(self))
    }

    fn header(&mut self) -> Option<pb::RequestHeader> {
        if self.rng.random_bool(0.02) {
            return None;
        }
        let mut header = pb::RequestHeader {
            version: PROTOCOL_VERSION,
            cluster_id: self.cluster.clone().into(),
            session: self.u64(),
            sequence: self.u64(),
            ..pb::RequestHeader::default()
        };
        match self.rng.random_range(0..30) {
            0 => header.version = self.u32(),
            1 => header.cluster_id = self.bytes(),
            2 => header.time = self.u64(),
            3 => header.secret = self.bytes(),
            _ => {}
        }
        Some(header)
    }

    fn attributes(&mut self) -> Option<pb::NewAttributes> {
        self.some(|this| pb::NewAttributes {
            mode: this.u32(),
            uid: this.u32(),
            gid: this.u32(),
            mtime: this.some(Self::u64),
        })
    }

    fn more(&mut self) -> Option<pb::MoreAttributes> {
        self.some(|this| pb::MoreAttributes {
            atime: this.some(Self::u64),
            born_at: this.some(Self::u64),
            xattrs: this.xattrs(),
            identity: this.u64(),
            scratch: false,
            inheritance: (this.u64() % 4) as i32,
        })
    }

    fn xattrs(&mut self) -> Vec<pb::ExtendedAttribute> {
        self.many(|this| pb::ExtendedAttribute { name: this.name(), value: this.bytes() })
    }

    fn removal(&mut self) -> Option<pb::Removal> {
        self.some(|this| pb::Removal {
            breaks_locks: this.rng.random_ratio(1, 8),
            knows_versions: this.rng.random_ratio(7, 8),
            pinned: this.many(Self::u64),
            pins_read_at: this.u64(),
            kept_since: this.u64(),
            grace_ns: this.u64(),
            knows_moved_versions: true,
        })
    }
}
