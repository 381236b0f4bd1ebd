//! Forwards requests to the leader on behalf of clients that cannot reach it. [`eggs_wire_core::relay`]
//! defines which requests are forwarded.
//!
//! A forwarded request carries the caller's pass (access token), never this daemon's pass (WI-15). The leader
//! therefore authorizes and logs the request as if it had arrived directly, even if the leader runs an
//! earlier version.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_consensus::{GroupId, Handle};
use eggs_daemon::channel::{self, Channel};
use eggs_daemon::server::caller_of;
use eggs_daemon::{BoxFuture, Secret};
use eggs_proto::access::{Caller, Role};
use eggs_proto::limits::MESSAGE_BYTES_MAX;
use eggs_proto::pass::{self, Pass};
use eggs_proto::pb::crossdir_service_client::CrossdirServiceClient;
use eggs_proto::pb::registry_service_client::RegistryServiceClient;
use eggs_proto::pb::shard_service_client::ShardServiceClient;
use eggs_proto::{StoreId, pb};
use eggs_wire_core::relay;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Semaphore;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Code, Extensions, Request, Response, Status};

const AUTHORIZATION: &str = "authorization";
/// A deliberately invalid access token (pass). If a forwarded request carried no token at all, a leader on
/// this machine would attribute the request to the local user (WI-13).
const NO_PASS: &str = "Bearer none";
/// Maximum total size of the forwarded requests that are waiting for leaders. Further requests are answered
/// as if this replica could not forward them.
const WAITING_BYTES_MAX: usize = 64 << 20;
/// Minimum size that each forwarded request counts towards the byte limit, which also bounds the number of
/// waiting requests.
const REQUEST_BYTES_MIN: usize = 16 << 10;
/// Timeout for the leader's reply. It exceeds the time that any leader takes: the coordinator replies "in
/// progress" after 10 s.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
/// How often a waiting request checks whether the leader has changed.
const LEADER_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of cached connections. At this limit the cache is cleared, so that connections to removed
/// hosts are closed.
const CHANNELS_MAX: usize = 1024;

/// A request to a replicated service, which can be forwarded to the leader.
pub trait Call: relay::Request + Message {
    fn send(channel: Channel, request: Request<Self>) -> BoxFuture<'static, Result<Self::Reply, Status>>;
    /// Returns whether this is a long poll, which the leader may hold for seconds.
    fn is_kept(&self) -> bool;
}

macro_rules! call {
    ($request:ident, $client:ident, $is_kept:expr) => {
        impl Call for pb::$request {
            fn is_kept(&self) -> bool {
                $is_kept(self)
            }

            fn send(
                channel: Channel,
                request: Request<Self>,
            ) -> BoxFuture<'static, Result<Self::Reply, Status>> {
                let mut client = $client::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
                Box::pin(async move { client.call(request).await.map(Response::into_inner) })
            }
        }
    };
}

call!(ShardRequest, ShardServiceClient, awaits_change);
call!(CrossdirRequest, CrossdirServiceClient, |_| false);
call!(RegistryRequest, RegistryServiceClient, |_| false);

fn awaits_change(request: &pb::ShardRequest) -> bool {
    request.op.as_ref().is_some_and(|op| !op.kept_for().is_zero())
}

/// Forwards requests from one store to the leaders of its groups.
#[derive(Debug)]
pub struct Relay {
    consensus: Handle,
    secret: Secret,
    /// The kind of the store, for metrics.
    kind: &'static str,
    channels: Mutex<BTreeMap<String, Channel>>,
    capacity: Semaphore,
}

impl Relay {
    pub(crate) fn new(consensus: Handle, secret: Secret, kind: &'static str) -> Relay {
        Relay {
            consensus,
            secret,
            kind,
            channels: Mutex::default(),
            capacity: Semaphore::new(WAITING_BYTES_MAX),
        }
    }

    /// Handles a request locally with `here`, or forwards it if only the leader can handle it and the client
    /// asked for forwarding. `metadata` and `extensions` belong to the gRPC call that carried the request.
    ///
    /// # Errors
    /// Fails if the leader's port rejects the caller's access token (pass). The caller then obtains a new
    /// token.
    pub async fn answer<R: Call, F: Future<Output = R::Reply>>(
        &self,
        mut request: R,
        metadata: &MetadataMap,
        extensions: &Extensions,
        here: impl Fn(R) -> F,
    ) -> Result<R::Reply, Status> {
        let Some(group) = relay::take_wish(&mut request) else { return Ok(here(request).await) };
        // Few requests may need forwarding, so box this future to keep the future of all other requests
        // small.
        Box::pin(async move {
            let reply = here(request.clone()).await;
            let leader = self.consensus.followed(group).filter(|_| R::needs_leader(&reply));
            let Some((leader, address)) = leader else { return Ok(reply) };
            let shown = metadata.get(AUTHORIZATION).cloned();
            let caller = caller_of(extensions);
            let own = if shown.is_none() { self.pass_of(&caller) } else { None };
            let is_own = own.is_some();
            let pass = shown.or(own).unwrap_or(AsciiMetadataValue::from_static(NO_PASS));
            let passed = tokio::select! {
                passed = self.send(relay::onward(&request), &address, pass) => passed,
                () = self.leader_lost(group, leader) => Err(Status::unavailable("no reply from a leader")),
            };
            let outcome = if passed.is_ok() { "ok" } else { "error" };
            metrics::counter!("eggs_passed_on_total", "kind" => self.kind, "outcome" => outcome).increment(1);
            match passed {
                Ok(reply) => Ok(relay::back::<R>(reply, leader)),
                Err(status) if status.code() == Code::Unauthenticated && !is_own => Err(status),
                Err(status) => {
                    tracing::debug!(%group, address, %status, "a request could not be forwarded");
                    // Retry locally, because the leader may have changed, possibly to this store.
                    Ok(here(request).await)
                }
            }
        })
        .await
    }

    /// Issues an access token (pass) for a local user, whom only this host's kernel can identify. The token
    /// has user number 0, which no cluster user has.
    fn pass_of(&self, caller: &Caller) -> Option<AsciiMetadataValue> {
        let Caller::Known { name, role, .. } = caller else { return None };
        if *role == Role::Stranger {
            return None;
        }
        let epoch = self.secret.gate().access().epoch;
        let pass = Pass { name: name.to_string(), role: *role, number: 0, epoch, ..Pass::default() };
        format!("Bearer {}", pass.sign(&pass::key(&self.secret.to_array()))).parse().ok()
    }

    async fn send<R: Call>(
        &self,
        request: R,
        address: &str,
        mut pass: AsciiMetadataValue,
    ) -> Result<R::Reply, Status> {
        let bytes = u32::try_from(request.encoded_len().max(REQUEST_BYTES_MIN)).unwrap_or(u32::MAX);
        // Long polls leave half of the capacity to other requests, such as lease renewals.
        let may_wait = !request.is_kept() || self.capacity.available_permits() > WAITING_BYTES_MAX / 2;
        let capacity = self.capacity.try_acquire_many(bytes).ok().filter(|_| may_wait);
        let _room = capacity
            .ok_or_else(|| Status::resource_exhausted("too many requests are waiting for leaders"))?;
        let mut request = Request::new(request);
        pass.set_sensitive(true);
        request.metadata_mut().insert(AUTHORIZATION, pass);
        R::send(self.channel(address)?, request).await
    }

    /// Completes when the leader has been replaced or `REPLY_TIMEOUT` has passed, so that waiting for its
    /// reply is pointless. A crashed host just stops responding, and its successor is elected long before the
    /// connection times out.
    async fn leader_lost(&self, group: GroupId, leader: StoreId) {
        let replaced = async {
            while self.consensus.followed(group).is_some_and(|(now, _)| now == leader) {
                tokio::time::sleep(LEADER_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(REPLY_TIMEOUT, replaced).await;
    }

    fn channel(&self, address: &str) -> Result<Channel, Status> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        if channels.len() >= CHANNELS_MAX {
            channels.clear();
        }
        let channel = channel::connect(address, Some(&self.secret));
        let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }
}
