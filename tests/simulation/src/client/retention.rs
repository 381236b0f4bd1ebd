//! Reads the facts on which the collector and purges base their decisions, as `client/src/upkeep` does.

use eggs_client_core::needs::older::OlderSearch;
use eggs_client_core::retention::Places;
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::{InodeId, ShardError, pb};

use super::calls::{Calls, GaveUp};
use crate::bug::Bug;

impl Calls {
    /// Returns all locations that determine a directory's retention.
    pub(super) async fn places(&self, directory: InodeId, until: u64) -> Result<Places, GaveUp> {
        let mut places = Places::default();
        loop {
            let missing = places.missing(directory);
            if missing.is_empty() {
                return Ok(places);
            }
            let mut known = self.places_of(&missing, until).await?;
            if self.port.cluster.bug == Some(Bug::OnlyTodaysPlace) {
                known.iter_mut().filter(|place| place.owner != 0).for_each(|place| place.was_in.clear());
            }
            places.learn(&missing, known);
        }
    }

    pub(super) async fn places_of(
        &self,
        directories: &[InodeId],
        until: u64,
    ) -> Result<Vec<pb::DirectoryPlaces>, GaveUp> {
        let mut places = Vec::new();
        for directory in directories {
            let op = Read::GetPlaces(pb::GetPlaces { directories: vec![directory.0] });
            match self.read(directory.shard(), op, until).await? {
                Ok(ShardAnswer::GetPlaces(reply)) => places.extend(reply.directories),
                _ => return Err(GaveUp),
            }
        }
        Ok(places)
    }

    /// Returns the dead entry that an inode had before this one, with its directory.
    pub(super) async fn older_entry(
        &self,
        entry: &pb::Entry,
        until: u64,
    ) -> Result<Option<(InodeId, pb::Entry)>, GaveUp> {
        let Some(mut search) = OlderSearch::new(entry) else { return Ok(None) };
        while let Some(op) = search.request() {
            let mut reply = match self.read(InodeId(op.directory).shard(), Read::List(op), until).await? {
                Ok(ShardAnswer::List(reply)) => reply,
                Err(ShardError::NotFound) => pb::ListReply::default(),
                _ => return Err(GaveUp),
            };
            reply.may_lack_moves &= self.port.cluster.bug != Some(Bug::OverlookMoves);
            search.answer(reply);
        }
        Ok(search.finish())
    }

    /// Returns the attributes of the inode that a listed entry owns.
    pub(super) async fn owned_inode(
        &self,
        entry: &pb::Entry,
        until: u64,
    ) -> Result<Option<pb::Attributes>, GaveUp> {
        if !entry.owned || entry.attributes.is_some() {
            return Ok(entry.attributes.clone().filter(|_| entry.owned));
        }
        let op = Read::Stat(pb::Stat { inode: entry.target, at: 0 });
        match self.read(InodeId(entry.target).shard(), op, until).await? {
            Ok(ShardAnswer::Stat(reply)) => Ok(reply.attributes),
            Err(ShardError::NotFound) => Ok(None),
            _ => Err(GaveUp),
        }
    }
}
