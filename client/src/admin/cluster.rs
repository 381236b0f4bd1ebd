//! Cluster-wide administration: hosts, disks, transactions and janitor jobs.

use eggs_proto::pb::block_service_client::BlockServiceClient;
use eggs_proto::pb::registry_request;
use eggs_proto::{InodeId, ShardId, pb};
use eggs_wire::reason;
use futures_util::{StreamExt, stream};

use crate::Client;
use crate::error::{ClientError, Result, block_error_message};
use crate::types::ShardState;

const SHARDS_IN_FLIGHT: usize = 8;
const EDEN_PAGE: u32 = 1000;

/// # Administration: hosts, disks and jobs
impl Client {
    /// Fetches the current cluster map from shuckle (the registry). The map lists the replication groups that
    /// each host serves and the state of each disk.
    pub async fn cluster_map(&self) -> Result<pb::ClusterMapReply> {
        let map = self.shared.fetch_map(self.shared.options.timeout).await?;
        self.shared.learn(&map);
        Ok(map)
    }

    /// Returns the state that each shard reports, in shard order. If a shard does not reply, its entry
    /// contains the error.
    pub async fn shard_states(&self) -> Result<Vec<ShardState>> {
        self.cluster_map().await?;
        let asks = stream::iter(ShardId::all()).map(|shard| async move {
            let status = self.shared.ask_shard(shard, pb::ShardStatus {}).await;
            ShardState { shard: shard.0.into(), status }
        });
        Ok(asks.buffered(SHARDS_IN_FLIGHT).collect().await)
    }

    /// Returns the statistics that the block services report, grouped by address.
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
                        Err(unreachable(block_error_message(&error)))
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
        Ok(self.shared.crossdir_read(pb::ListTransactions {}).await?.transactions)
    }

    /// Sets and clears flags (`eggs_proto::flags`) of block services.
    pub async fn set_flags(&self, services: &[u64], set: u32, clear: u32) -> Result<()> {
        let flags = pb::SetFlags { block_services: services.to_vec(), set, clear, is_write_off: false };
        self.shared.tell_registry(registry_request::Op::SetFlags(flags)).await
    }

    /// Starts a scrub, which verifies all blocks on these disks. The janitor repairs the bad blocks. Each
    /// disk has a `scrub` entry in the cluster map until its scrub ends. Requires an admin or
    /// [`crate::Options::secret`].
    pub async fn scrub_disks(&self, services: &[u64]) -> Result<()> {
        let scrub = pb::ScrubDisks { block_services: services.to_vec(), progress: None };
        self.shared.tell_registry(registry_request::Op::ScrubDisks(scrub)).await
    }

    /// Removes disks from the registry. Fails unless the disks are decommissioned and offline, and the
    /// janitor has found them empty.
    pub async fn forget_block_services(&self, services: &[u64]) -> Result<()> {
        let forget = pb::ForgetBlockServices { block_services: services.to_vec() };
        self.shared.tell_registry(registry_request::Op::ForgetBlockServices(forget)).await
    }

    /// Creates a janitor job that rewrites every file below a directory according to the current policies.
    /// `path` is only used for display. If the directory already has a restripe job, returns that job.
    pub async fn put_restripe(&self, directory: InodeId, path: &str) -> Result<pb::Job> {
        let kind = pb::JanitorTaskKind::JanitorTaskRestripe.into();
        let path = path.to_owned();
        let job = pb::PutJob { id: 0, cancel: false, kind, directory: directory.0, path };
        self.shared.ask_registry(job).await
    }

    /// Cancels a job. Work that the job has already done is not undone.
    pub async fn cancel_job(&self, id: u64) -> Result<pb::Job> {
        self.shared.ask_registry(pb::PutJob { id, cancel: true, ..pb::PutJob::default() }).await
    }

    /// Lists the eden files (files that are still being written) of one shard.
    #[doc(hidden)]
    pub async fn eden_files(&self, shard: u8) -> Result<Vec<pb::EdenFile>> {
        let shard = ShardId(shard);
        let mut files: Vec<pb::EdenFile> = Vec::new();
        loop {
            let after_file = files.last().map_or(0, |file| file.file);
            let page = self.shared.ask_shard(shard, pb::ListEden { after_file, limit: EDEN_PAGE }).await?;
            let forward = page.files.last().is_some_and(|last| last.file > after_file);
            if page.more && !forward {
                return Err(ClientError::protocol("a page of unfinished files is out of order"));
            }
            files.extend(page.files);
            if !page.more {
                return Ok(files);
            }
        }
    }
}
