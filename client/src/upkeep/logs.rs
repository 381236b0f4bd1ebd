//! Reads the logs and snapshots of shards and of the coordinator, for backups.

use eggs_proto::{GroupId, pb};

use crate::error::{ClientError, Result};
use crate::upkeep::Upkeep;

impl Upkeep {
    /// Sends the request to the leader of `group`, which must be the first group in the request.
    pub async fn read_log(&self, group: GroupId, op: pb::ReadLog) -> Result<pb::ReadLogReply> {
        match group.shard() {
            Some(shard) => self.client.shared.ask_shard(shard, op).await,
            None if group == GroupId::CROSSDIR => self.client.shared.crossdir_read(op).await,
            None => Err(ClientError::Invalid(format!("the log of {group} cannot be read"))),
        }
    }
}
