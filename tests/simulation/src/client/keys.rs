//! Reads the versions of a key with the state machines of `client/core/src/versions`, as the client library
//! does. Each call returns `None` if a request has failed.

use std::ops::ControlFlow;

use eggs_client_core::versions::{KeyVersion, Place, Plan, Planner, Reader, Step, VersionId};
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::{InodeId, ServiceError, ShardError, Time, pb};

use super::calls::Calls;
use crate::check::versions::Key;
use crate::kernel::SECOND;

const PATIENCE: u64 = 30 * SECOND;

/// The result of reading a key without specifying a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VisibleKeyVersion {
    Nothing,
    File(InodeId),
}

impl Calls {
    /// Returns all versions, newest first.
    pub async fn versions(&self, key: &Key) -> Option<Vec<KeyVersion>> {
        let mut versions = Vec::new();
        let take = |step: Step| {
            if let Step::Version(version) = step {
                versions.push(version);
            }
            ControlFlow::Continue(())
        };
        self.read_key(key, take).await?;
        Some(versions)
    }

    pub(super) async fn plan_drop(&self, key: &Key, id: VersionId) -> Option<Plan> {
        let mut planner = Planner::new(id);
        let reader = self.read_key(key, |step| planner.take(step)).await?;
        Some(planner.finish(&reader))
    }

    /// Reads the key at an instant (0 means now). If the history for that instant is gone, the read counts as
    /// failed.
    pub async fn shown(&self, key: &Key, at: Time) -> Option<VisibleKeyVersion> {
        let components = vec![key.edge.name.clone()];
        let walk = pb::Walk { start: key.edge.directory.0, components, at: at.0, ..Default::default() };
        let ShardAnswer::Walk(reply) = self.walk(walk, self.port.now() + PATIENCE).await.ok()?.ok()? else {
            return None;
        };
        match reply.stopped {
            None => Some(VisibleKeyVersion::File(InodeId(reply.inode))),
            Some(error) => (error.code == ShardError::NotFound.code()).then_some(VisibleKeyVersion::Nothing),
        }
    }

    /// Returns the bucket's dead entries that own a directory.
    pub(super) async fn removed_directories(&self, key: &Key) -> Option<Vec<pb::Entry>> {
        let op = pb::List { directory: key.prefix.directory.0, dead: true, ..Default::default() };
        let mut entries = self.page_or_empty(op).await?.entries;
        entries.retain(|entry| entry.owned);
        Some(entries)
    }

    /// Returns one page of a listing, or an empty page if the directory is gone.
    pub(super) async fn page_or_empty(&self, op: pb::List) -> Option<pb::ListReply> {
        let shard = InodeId(op.directory).shard();
        match self.read(shard, Read::List(op), self.port.now() + PATIENCE).await.ok()? {
            Ok(ShardAnswer::List(page)) => Some(page),
            Err(ShardError::NotFound) => Some(pb::ListReply::default()),
            _ => None,
        }
    }

    /// Finds the key's directory through its bucket, so that versions that no path leads to count as lost.
    async fn place_of(&self, key: &Key) -> Option<Place> {
        let op = pb::List { directory: key.prefix.directory.0, ..Default::default() };
        let living = self.page_or_empty(op).await?.entries.first().map(|entry| InodeId(entry.target));
        let deaths = if living.is_some() { Vec::new() } else { self.removed_directories(key).await? };
        let removed = deaths.iter().map(|entry| InodeId(entry.target)).collect();
        Some(Place { versioned: Some(key.versioned.clone()), living, removed })
    }

    /// Passes the steps of a reader to `take`, until `take` breaks or there are no more versions.
    async fn read_key(&self, key: &Key, mut take: impl FnMut(Step) -> ControlFlow<()>) -> Option<Reader> {
        let place = self.place_of(key).await?;
        let mut reader = Reader::new(place, key.edge.name.clone(), self.port.time());
        loop {
            match reader.step() {
                Step::Read(lists) => {
                    let mut pages = Vec::new();
                    for list in lists {
                        pages.push(self.page_or_empty(list).await?);
                    }
                    reader.take(pages);
                }
                Step::End => return Some(reader),
                step => {
                    if take(step).is_break() {
                        return Some(reader);
                    }
                }
            }
        }
    }
}
