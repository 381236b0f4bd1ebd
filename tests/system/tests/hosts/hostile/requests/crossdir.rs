//! Requests to the coordinator.

use eggs_proto::pb::{self, crossdir_request};
use rand::RngExt as _;

use super::Requests;

impl Requests {
    pub fn crossdir(&mut self) -> pb::CrossdirRequest {
        use crossdir_request::Op;
        let header = self.header();
        let op = match self.rng.random_range(0..9) {
            0 => Op::Mkdir(pb::Mkdir {
                parent: self.inode(),
                name: self.name(),
                attributes: self.attributes(),
                more: self.more(),
            }),
            1 => Op::Rmdir(pb::Rmdir { parent: self.inode(), name: self.name(), target: self.inode() }),
            2 => Op::Move(pb::Move {
                old_directory: self.inode(),
                old_name: self.name(),
                target: self.inode(),
                new_directory: self.inode(),
                new_name: self.name(),
                replace: self.rng.random_range(-1..3),
                replaced_directory: 0,
            }),
            3 => Op::MkdirPath(pb::MkdirPath {
                parent: self.inode(),
                names: self.many(Self::name),
                on_the_way: self.attributes(),
                attributes: self.attributes(),
            }),
            4 => Op::ResolveMove(pb::ResolveMove { transaction: self.rng.random() }),
            5 => Op::Exchange(pb::ExchangeAcross {
                directory: self.inode(),
                name: self.name(),
                target: self.inode(),
                other_directory: self.inode(),
                other_name: self.name(),
                other_target: self.inode(),
            }),
            6 => Op::UndeleteInode(pb::UndeleteInode {
                directory: self.inode(),
                name: self.name(),
                died_at: self.u64(),
                target: self.inode(),
                new_directory: self.inode(),
                new_name: self.name(),
            }),
            7 => Op::PurgeInode(pb::PurgeInode {
                directory: self.inode(),
                name: self.name(),
                died_at: self.u64(),
                target: self.inode(),
                removal: self.removal(),
            }),
            _ => Op::ListTransactions(pb::ListTransactions {}),
        };
        let placing = self.rng.random_range(-1..5);
        pb::CrossdirRequest { header, op: self.rng.random_bool(0.98).then_some(op), placing }
    }
}
