//! Refuses requests that add metadata while a metadata disk is almost full.
//!
//! The shards do not refuse the steps of a transaction for lack of space, so a transaction that adds
//! something must be refused before it begins.

use eggs_machine::{ByRef, Table};
use eggs_proto::pb::crossdir_request::Op;
use eggs_proto::room::FullHosts;
use eggs_proto::{CrossdirError, InodeId, ServiceError, SessionId, ShardId, pb};

use crate::machine::{self, Answer};

/// Whether there is free space for the metadata that a request adds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Room {
    /// The host whose disk is almost full.
    full: Option<String>,
}

impl Room {
    /// Determines whether there is space for `op`. `shard` is the shard chosen for the request's directories
    /// ([`place`](crate::place)). `is_full_here` is true if the coordinator's own disk is almost full.
    pub fn of(op: &Op, shard: Option<ShardId>, hosts: &FullHosts, is_full_here: bool) -> Room {
        let parent = match op {
            Op::Mkdir(op) => op.parent,
            Op::MkdirPath(op) => op.parent,
            Op::UndeleteInode(op) => op.new_directory,
            _ => return Room { full: None },
        };
        let here = is_full_here.then_some("the coordinator");
        let full = here.or(hosts.of(InodeId(parent).shard())).or(shard.and_then(|shard| hosts.of(shard)));
        Room { full: full.map(str::to_owned) }
    }

    /// Refuses a new request if a disk is almost full. A retry of a request that was accepted earlier passes,
    /// because its transaction already exists.
    ///
    /// # Errors
    /// Returns [`CrossdirError::NoSpace`], with the name of the host.
    pub fn check<T: Table + ?Sized>(
        &self,
        view: &T,
        session: SessionId,
        sequence: u64,
    ) -> Result<(), pb::Error> {
        let view: &dyn Table = &ByRef(view);
        match &self.full {
            Some(host) if matches!(machine::answer(view, session, sequence), Ok(Answer::Unknown)) => {
                Err(CrossdirError::NoSpace.with(host))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mkdir_needs_space_on_parent_shard_own_shard_and_coordinator() {
        let full = |op: &Op, full_shard: u32, is_full_here| {
            let store =
                pb::StoreInfo { id: 1, alive: true, full: true, host: "a".into(), ..Default::default() };
            let place = pb::GroupPlace { group: full_shard, voters: vec![1], ..Default::default() };
            let map = pb::ClusterMapReply { stores: vec![store], groups: vec![place], ..Default::default() };
            Room::of(op, Some(ShardId(3)), &FullHosts::from_map(&map), is_full_here).full
        };
        let mkdir = Op::Mkdir(pb::Mkdir { parent: InodeId::ROOT.0, ..Default::default() });
        assert_eq!(full(&mkdir, InodeId::ROOT.shard().0.into(), false).as_deref(), Some("a"));
        assert_eq!(full(&mkdir, 3, false).as_deref(), Some("a"));
        assert_eq!(full(&mkdir, 9, false), None);
        assert_eq!(full(&mkdir, 9, true).as_deref(), Some("the coordinator"));
        assert_eq!(full(&Op::Rmdir(pb::Rmdir::default()), 0, true), None);
    }
}
