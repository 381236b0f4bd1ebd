//! Corrupts metadata by sending steps of transactions that were never started.

use eggs_client::Client;
use eggs_daemon::Secret;
use eggs_daemon::channel::Channel;
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::pb::shard_service_client::ShardServiceClient;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ShardId, pb};

use crate::Up;

/// Acts as a coordinator, sending shards the steps of transactions that were never started.
#[derive(Debug)]
pub struct Vandal {
    shards: ShardServiceClient<Channel>,
    header: pb::RequestHeader,
}

impl Vandal {
    /// Connects to a cluster using its secret.
    ///
    /// # Panics
    /// If the secret cannot be read, or the address is invalid.
    pub fn new(up: &Up, client: &Client) -> Vandal {
        let secret = Secret::load(&up.data().join("secret")).expect("secret");
        let header = pb::RequestHeader {
            version: PROTOCOL_VERSION,
            cluster_id: client.cluster_id().0.to_vec().into(),
            secret: secret.to_bytes(),
            time: client.now().0,
            ..pb::RequestHeader::default()
        };
        let channel = eggs_daemon::channel::connect(&up.address().to_string(), None).expect("address");
        Vandal { shards: ShardServiceClient::new(channel), header }
    }

    /// Sends one step to a shard, and returns the inode that it created, if any.
    ///
    /// # Panics
    /// If the step is refused.
    pub async fn step(&mut self, shard: ShardId, op: Op) -> InodeId {
        let write = pb::Write { ops: vec![pb::WriteOp { op: Some(op.clone()) }], ..Default::default() };
        let request = pb::ShardRequest {
            header: Some(self.header.clone()),
            shard: u32::from(shard.0),
            op: Some(pb::shard_request::Op::Write(write)),
            share: None,
        };
        let reply = self.shards.call(request).await.expect("answer").into_inner();
        let Some(pb::shard_reply::Result::Write(write)) = reply.result else { panic!("{op:?}: {reply:?}") };
        match &write.results[0].result {
            Some(pb::write_result::Result::Done(_) | pb::write_result::Result::Lend(_)) => InodeId::NULL,
            Some(pb::write_result::Result::Link(link)) => InodeId(link.inode),
            other => panic!("{op:?}: {other:?}"),
        }
    }
}
