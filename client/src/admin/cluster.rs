//! The cluster as a whole: its hosts and disks, its transactions, and jobs for the janitor.

use eggs_proto::pb::block_service_client::BlockServiceClient;
use eggs_proto::pb::{
    crossdir_reply, crossdir_request, registry_reply, registry_request, shard_reply, shard_request,
};
use eggs_proto::{InodeId, ShardId, pb};
use eggs_wire::reason;
use futures_util::{StreamExt, stream};

use crate::Client;
use crate::error::{ClientError, Result, block_error_words};
use crate::types::ShardState;

const SHARDS_IN_FLIGHT: usize = 8;
const EDEN_PAGE: u32 = 1000;

/// # Administration: hosts, disks and jobs
impl Client {
    /// Which host serves which groups, and the state of the disks, fresh from shuckle.
    pub async fn cluster_map(&self) -> Result<pb::ClusterMapReply> {
        let map = self.shared.fetch_map(self.shared.options.timeout).await?;
        self.shared.learn(&map);
        Ok(map)
    }

    /// The state of every shard, as the shard itself reports it, in order of shards. If one does not answer,
    /// its entry has the error.
    pub async fn shard_states(&self) -> Result<Vec<ShardState>> {
        self.cluster_map().await?;
        let asks = stream::iter(ShardId::all()).map(|shard| async move {
            let op = shard_request::Op::Status(pb::ShardStatus {});
            let status = self.shared.ask_shard(shard, op).await.and_then(|reply| match reply {
                shard_reply::Result::Status(status) => Ok(status),
                _ => Err(ClientError::other_reply("status")),
            });
            ShardState { shard: shard.0.into(), status }
        });
        Ok(asks.buffered(SHARDS_IN_FLIGHT).collect().await)
    }

    /// The figures of all block services, as they report them, by address.
    pub async fn block_stats(&self) -> Result<Vec<(String, Result<Vec<pb::BlockServiceStats>>)>> {
        self.cluster_map().await?;
        let asks = stream::iter(self.shared.map().block_peers()).map(|peer| async move {
            let address = peer.address.to_string();
            let mut client = BlockServiceClient::new(peer.bulk);
            let request = pb::BlockStatsRequest { header: Some(self.shared.header()) };
            let patience = self.shared.options.block_timeout;
            let unreachable = |words: String| ClientError::Unreachable {
                tried: format!("block services at {address}: {words}"),
                after: patience,
            };
            let stats = match tokio::time::timeout(patience, client.stats(request)).await {
                Err(_) => Err(unreachable("no answer".to_owned())),
                Ok(Err(status)) => Err(unreachable(reason(&status))),
                Ok(Ok(reply)) => match reply.into_inner() {
                    pb::BlockStatsReply { error: Some(error), .. } => {
                        Err(unreachable(block_error_words(&error)))
                    }
                    reply => Ok(reply.block_services),
                },
            };
            (address, stats)
        });
        Ok(asks.buffered(SHARDS_IN_FLIGHT).collect().await)
    }

    /// The transactions that the coordinator has in flight.
    pub async fn transactions(&self) -> Result<Vec<pb::TransactionInfo>> {
        let op = crossdir_request::Op::ListTransactions(pb::ListTransactions {});
        match self.shared.crossdir_read(op).await? {
            Ok(crossdir_reply::Result::ListTransactions(reply)) => Ok(reply.transactions),
            Ok(_) => Err(ClientError::other_reply("transactions")),
            Err(error) => Err(ClientError::from_crossdir(&error, "the coordinator")),
        }
    }

    /// Sets and clears flags (`eggs_proto::flags`) of block services.
    pub async fn set_flags(&self, services: &[u64], set: u32, clear: u32) -> Result<()> {
        let flags = pb::SetFlags { block_services: services.to_vec(), set, clear };
        self.shared.registry(registry_request::Op::SetFlags(flags), self.shared.options.timeout).await?;
        Ok(())
    }

    /// Removes disks from the list. Refused unless they are decommissioned and gone, and the janitor has
    /// found them empty.
    pub async fn forget_block_services(&self, services: &[u64]) -> Result<()> {
        let forget = pb::ForgetBlockServices { block_services: services.to_vec() };
        let op = registry_request::Op::ForgetBlockServices(forget);
        self.shared.registry(op, self.shared.options.timeout).await?;
        Ok(())
    }

    /// Gives the janitor a job: to store every file below a directory as the policies are now. `path` is only
    /// for people. If there is such a job for the directory already, that one is returned.
    pub async fn put_restripe(&self, directory: InodeId, path: &str) -> Result<pb::Job> {
        let kind = pb::JanitorTaskKind::JanitorTaskRestripe.into();
        self.put_job(pb::PutJob { id: 0, cancel: false, kind, directory: directory.0, path: path.to_owned() })
            .await
    }

    /// Ends a job. What it has done stays done.
    pub async fn cancel_job(&self, id: u64) -> Result<pb::Job> {
        self.put_job(pb::PutJob { id, cancel: true, ..pb::PutJob::default() }).await
    }

    pub(crate) async fn put_job(&self, job: pb::PutJob) -> Result<pb::Job> {
        let op = registry_request::Op::PutJob(job);
        match self.shared.registry(op, self.shared.options.timeout).await? {
            registry_reply::Result::Job(job) => Ok(job),
            _ => Err(ClientError::other_reply("a job")),
        }
    }

    /// The files of one shard that are being written.
    #[doc(hidden)]
    pub async fn eden_files(&self, shard: u8) -> Result<Vec<pb::EdenFile>> {
        let shard = ShardId(shard);
        let mut files: Vec<pb::EdenFile> = Vec::new();
        loop {
            let after_file = files.last().map_or(0, |file| file.file);
            let op = shard_request::Op::ListEden(pb::ListEden { after_file, limit: EDEN_PAGE });
            let page = match self.shared.ask_shard(shard, op).await? {
                shard_reply::Result::ListEden(page) => page,
                _ => return Err(ClientError::other_reply("unfinished files")),
            };
            let forward = page.files.last().is_some_and(|last| last.file > after_file);
            if page.more && !forward {
                return Err(ClientError::protocol(
                    "a page of unfinished files does not follow the one before",
                ));
            }
            files.extend(page.files);
            if !page.more {
                return Ok(files);
            }
        }
    }
}
