//! The client that services use to call the shards. The coordinator uses it for its transaction steps, and a
//! shard uses it to read the ancestors of its directories.
//!
//! The leader of a shard changes without notice. A step may therefore be sent to several replicas
//! ([`AdaptiveHedging`]), and may arrive twice. Shards give a repeated step the same reply as the original.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use eggs_consensus::Handle;
use eggs_daemon::Secret;
use eggs_daemon::channel::{self, AddressError};
use eggs_daemon::registry::MapWatch;
use eggs_proto::limits::{MESSAGE_BYTES_MAX, PROTOCOL_VERSION};
use eggs_proto::pb::shard_reply::Result as Answer;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::pb::shard_service_client::ShardServiceClient;
use eggs_proto::{ClusterId, ShardId, Time, pb};
use eggs_wire::{AdaptiveHedging, Asker, Calls, Channel, RequestLimits, reason};
use eggs_wire_core::ask::{Link as _, Outcome};
use eggs_wire_core::leaders::{Leaders, Target};
use eggs_wire_core::replies;
use parking_lot::{Mutex, MutexGuard};
use prost::bytes::Bytes;
use tonic::Status;

/// How long to wait for one replica before the request is also sent to the other replicas.
const HEDGE_AFTER: Duration = Duration::from_secs(2);
/// Maximum number of cached connections. Between two map updates, leader hints may name arbitrary addresses,
/// but even 256 shards with nine replicas each need fewer connections than this.
const CLIENTS_MAX: usize = 4096;

/// Sends requests, such as the steps of the coordinator's transactions, to the leaders of the shards. Cheap
/// to clone.
#[derive(Debug, Clone)]
pub struct ShardClient {
    map: MapWatch,
    clock: Handle,
    cluster: ClusterId,
    secret: Secret,
    asker: Arc<Asker>,
    patience: Arc<AdaptiveHedging>,
    known: Arc<Mutex<ShardConnections>>,
}

#[derive(Debug, Default)]
struct ShardConnections {
    /// The most recent cluster map that was applied.
    map: Arc<pb::ClusterMapReply>,
    /// One connection for each address, shared by its shards.
    clients: BTreeMap<String, ShardHost>,
}

impl ShardClient {
    pub fn new(map: MapWatch, clock: Handle, cluster: ClusterId, secret: Secret) -> Self {
        let asker = Arc::new(Asker::new(Leaders::new(&[], 0)));
        let patience = Arc::new(AdaptiveHedging::new(HEDGE_AFTER));
        ShardClient { map, clock, cluster, secret, asker, patience, known: Arc::default() }
    }

    /// Sends `op` to the leader of `shard`.
    ///
    /// # Errors
    /// Returns the reason if no reply arrives in the time given by `within`.
    pub async fn call(
        &self,
        shard: ShardId,
        op: Op,
        within: Duration,
    ) -> Result<Result<Answer, pb::Error>, String> {
        // Apply the latest map, so that the cached leaders are at least as recent as that map.
        drop(self.known());
        let limits = RequestLimits { retry_for: Duration::ZERO, timeout: within };
        let attempt = |address: Arc<str>, pass_on| self.attempt(shard, address, pass_on, op.clone());
        let answer = self.patience.ask(&self.asker, Target::Leader(shard.into()), limits, attempt).await;
        answer.map_err(|unanswered| {
            // Refresh the cluster map, because it may be out of date. The other possible cause is that the
            // shard has no leader yet.
            self.map.refresh();
            unanswered.why().unwrap_or_else(|| "no host serves it".to_owned())
        })
    }

    /// Sends a request to one replica of the shard.
    async fn attempt(
        &self,
        shard: ShardId,
        address: Arc<str>,
        pass_on: bool,
        op: Op,
    ) -> Outcome<replies::Answer<Answer>> {
        let client = match self.client(&address) {
            Ok(client) => client,
            Err(error) => return Outcome::Gone(error.to_string()),
        };
        let header = pb::RequestHeader {
            version: PROTOCOL_VERSION,
            time: self.clock.now().0,
            cluster_id: Bytes::copy_from_slice(&self.cluster.0),
            secret: self.secret.to_bytes(),
            pass_on,
            ..pb::RequestHeader::default()
        };
        let request =
            pb::ShardRequest { header: Some(header), shard: u32::from(shard.0), op: Some(op), share: None };
        let reply = match client.call(request).await {
            Ok(reply) => reply,
            Err(status) => return Outcome::Gone(reason(&status)),
        };
        if let Some(header) = reply.header {
            self.clock.observe(Time(header.time));
        }
        reply
            .result
            .map_or_else(|| Outcome::Gone("an empty answer".to_owned()), replies::of_step)
            .by(reply.header)
    }

    /// Locks the cached state, after updating it from the latest cluster map.
    fn known(&self) -> MutexGuard<'_, ShardConnections> {
        let map = self.map.get();
        let mut known = self.known.lock();
        if !Arc::ptr_eq(&known.map, &map) {
            self.asker.leaders(|leaders| leaders.follow(&map, self.asker.now()));
            // Close the connections to hosts that are no longer in the map.
            known.clients.retain(|address, _| map.stores.iter().any(|store| store.address == *address));
            known.map = map;
        }
        known
    }

    fn client(&self, address: &str) -> Result<ShardHost, AddressError> {
        let mut known = self.known();
        if let Some(client) = known.clients.get(address) {
            return Ok(client.clone());
        }
        let client = ShardHost::new(channel::connect(address, Some(&self.secret))?);
        if known.clients.len() < CLIENTS_MAX {
            known.clients.insert(address.to_owned(), client.clone());
        }
        Ok(client)
    }
}

/// The connection to one shard host. Transaction steps share one stream, because a separate gRPC call costs
/// more CPU than the step itself.
#[derive(Debug, Clone)]
struct ShardHost {
    channel: Channel,
    calls: Calls,
}

impl ShardHost {
    fn new(channel: Channel) -> ShardHost {
        let calls = Calls::new(channel.clone(), "/eggs.v1.ShardCalls/Open");
        ShardHost { channel, calls }
    }

    /// Sends one step of a transaction to the shard host. The caller is responsible for the timeout.
    ///
    /// A step never waits for the shared stream to open or to have capacity, so an abandoned step is never
    /// sent later (XD-10). If the stream is not ready, the step uses an ordinary gRPC call instead. So do all
    /// steps sent to hosts that run 0.1.0 or 0.2.0, which have no such stream.
    async fn call(&self, request: pb::ShardRequest) -> Result<pb::ShardReply, Status> {
        if let Some(reply) = self.calls.call(&request).await? {
            metrics::counter!("eggs_crossdir_joint_steps_total").increment(1);
            return Ok(reply);
        }
        let mut client = ShardServiceClient::new(self.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Ok(client.call(request).await?.into_inner())
    }
}

#[cfg(test)]
mod tests {
    use eggs_daemon::{CancellationToken, server};
    use eggs_proto::pb::shard_service_server::{ShardService, ShardServiceServer};
    use tonic::{Request, Response};

    use super::*;

    /// A mock host that offers only the services of 0.1.0. Each reply echoes the request's shard number in
    /// its time field.
    struct EarlierHost;

    #[tonic::async_trait]
    impl ShardService for EarlierHost {
        async fn call(&self, request: Request<pb::ShardRequest>) -> Result<Response<pb::ShardReply>, Status> {
            let header = pb::ReplyHeader { time: request.into_inner().shard.into(), ..Default::default() };
            Ok(Response::new(pb::ShardReply { header: Some(header), ..Default::default() }))
        }
    }

    #[tokio::test]
    async fn transaction_steps_use_unary_calls_if_host_does_not_support_streaming() {
        let listener = server::bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let host = ShardHost::new(channel::connect(&address, None).unwrap());
        let routes = server::grpc(ShardServiceServer::new(EarlierHost));
        tokio::spawn(server::serve(listener, routes, CancellationToken::new()));
        // Send enough steps to trigger an attempt to open the stream.
        for shard in 0..32 {
            let reply = host.call(pb::ShardRequest { shard, ..Default::default() }).await.unwrap();
            assert_eq!(reply.header.unwrap().time, u64::from(shard));
        }
    }
}
