//! Asks all shards which inodes are unpropagated (have changes that are not in the totals yet), with one
//! request for all shards that a host leads.

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::{ShardId, Time, pb};

use crate::Client;
use crate::error::{ClientError, Refusal, Result};

/// Delay between retries while a shard applies the changes that it received before the requested instant.
const PAUSE: Duration = Duration::from_millis(5);

/// A paged listing of the unpropagated inodes of all shards.
#[derive(Debug)]
pub struct Unpropagated {
    client: Client,
    /// The next request, which names the remaining shards.
    op: pb::ListUntold,
}

impl Unpropagated {
    /// Starts a listing. If `at` is set, the listing includes every change up to that instant that has not
    /// been propagated to the root.
    pub(crate) fn new(client: &Client, at: Time, may_be_old: bool) -> Unpropagated {
        let shards = ShardId::all().map(|shard| shard.0.into()).collect();
        Unpropagated {
            client: client.clone(),
            op: pb::ListUntold { shards, cursor: Bytes::new(), at: at.0, may_be_old },
        }
    }

    pub(crate) fn only(mut self, shards: &[ShardId]) -> Unpropagated {
        self.op.shards = shards.iter().map(|shard| shard.0.into()).collect();
        self
    }

    /// Splits the remaining pages into one listing for each shard.
    #[doc(hidden)]
    pub fn split(self) -> Vec<Unpropagated> {
        let Unpropagated { client, mut op } = self;
        let shards = std::mem::take(&mut op.shards);
        // Only the first shard has a cursor.
        let of = |shard| {
            let cursor = std::mem::take(&mut op.cursor);
            Unpropagated { client: client.clone(), op: pb::ListUntold { shards: vec![shard], cursor, ..op } }
        };
        shards.into_iter().map(of).collect()
    }

    /// Returns the next page, or `None` at the end. After an error, the listing continues without the shard
    /// that failed.
    pub async fn next(&mut self) -> Result<Option<pb::ListUntoldReply>> {
        let Some(&first) = self.op.shards.first() else { return Ok(None) };
        let reply = self.ask(ShardId(first as u8)).await;
        let (listed, cursor) = match &reply {
            Ok(reply) => (&reply.shards[..], Some(reply).filter(|reply| !reply.cursor.is_empty())),
            Err(_) => (std::slice::from_ref(&first), None),
        };
        self.op.shards.retain(|shard| !listed.contains(shard));
        self.op.cursor = cursor.map(|reply| reply.cursor.clone()).unwrap_or_default();
        if let Some(at) =
            cursor.and_then(|reply| self.op.shards.iter().position(|&shard| shard == reply.cursor_shard))
        {
            self.op.shards.swap(0, at);
        }
        reply.map(Some)
    }

    async fn ask(&self, shard: ShardId) -> Result<pb::ListUntoldReply> {
        let deadline = self.client.shared.deadline();
        loop {
            let reply = self.client.shared.ask_shard(shard, self.op.clone()).await?;
            if !reply.shards.is_empty() || !reply.cursor.is_empty() {
                return Ok(reply);
            }
            if !deadline.sleep(PAUSE).await {
                let reason = "it has not reached that instant yet";
                return Err(ClientError::refused(Refusal::Busy, reason, format_args!("shard {shard}")));
            }
        }
    }
}
