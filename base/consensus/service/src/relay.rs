//! Passes requests on to the leader for askers that do not reach it. [`eggs_wire_core::relay`] says which ones.
//!
//! The request shows its caller's pass there, never that of this daemon (WI-15). So the leader checks and logs it as if it had come
//! directly, and a leader of an earlier version does the same.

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
/// An invalid pass. If a request showed none, a leader on this machine would take it for one of the local user (WI-13).
const NO_PASS: &str = "Bearer none";
/// Bytes of the requests that wait for leaders. Further ones are answered as if this replica could not pass them on.
const WAITING_BYTES_MAX: usize = 64 << 20;
/// A request counts as at least this long, which bounds their number too.
const REQUEST_BYTES_MIN: usize = 16 << 10;
/// Longer than a leader takes: the coordinator answers "in progress" after 10 s.
const ANSWER_MAX: Duration = Duration::from_secs(15);
/// How often a waiting request checks that its leader still leads.
const LEADER_INTERVAL: Duration = Duration::from_millis(50);
/// Connections that are kept. With more, all are opened again, so that those to removed hosts end.
const CHANNELS_MAX: usize = 1024;

/// A request of a service with replicas.
pub trait Call: relay::Request + Message {
    fn send(channel: Channel, request: Request<Self>) -> BoxFuture<'static, Result<Self::Reply, Status>>;
    /// Whether the leader may keep it for seconds.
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

/// The way from one store to the leaders of its groups.
#[derive(Debug)]
pub struct Relay {
    consensus: Handle,
    secret: Secret,
    /// The kind of the store, for metrics.
    kind: &'static str,
    channels: Mutex<BTreeMap<String, Channel>>,
    room: Semaphore,
}

impl Relay {
    pub(crate) fn new(consensus: Handle, secret: Secret, kind: &'static str) -> Relay {
        Relay { consensus, secret, kind, channels: Mutex::default(), room: Semaphore::new(WAITING_BYTES_MAX) }
    }

    /// Answers a request with `here`, or with the leader's reply if only the leader can answer and the asker wants that. `metadata` and
    /// `extensions` are those of the call that brought the request.
    ///
    /// # Errors
    /// If the leader's port does not accept the caller's pass. Then the caller gets a new one.
    pub async fn answer<R: Call, F: Future<Output = R::Reply>>(
        &self,
        mut request: R,
        metadata: &MetadataMap,
        extensions: &Extensions,
        here: impl Fn(R) -> F,
    ) -> Result<R::Reply, Status> {
        let Some(group) = relay::take_wish(&mut request) else { return Ok(here(request).await) };
        // Few requests come here, so this is not part of the future of all others.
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
                () = self.given_up(group, leader) => Err(Status::unavailable("no answer of a leader")),
            };
            let outcome = if passed.is_ok() { "ok" } else { "error" };
            metrics::counter!("eggs_passed_on_total", "kind" => self.kind, "outcome" => outcome).increment(1);
            match passed {
                Ok(reply) => Ok(relay::back::<R>(reply, leader)),
                Err(status) if status.code() == Code::Unauthenticated && !is_own => Err(status),
                Err(status) => {
                    tracing::debug!(%group, address, %status, "a request was not passed on");
                    // Another store may lead by now, also this one.
                    Ok(here(request).await)
                }
            }
        })
        .await
    }

    /// A pass for the local user, whom only the kernel of this host knows. No user of the cluster has the number 0.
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
        // Reads that wait for a change leave half of the room to others, such as the renewals of leases.
        let may_wait = !request.is_kept() || self.room.available_permits() > WAITING_BYTES_MAX / 2;
        let room = self.room.try_acquire_many(bytes).ok().filter(|_| may_wait);
        let _room = room.ok_or_else(|| Status::resource_exhausted("too many requests wait for leaders"))?;
        let mut request = Request::new(request);
        pass.set_sensitive(true);
        request.metadata_mut().insert(AUTHORIZATION, pass);
        R::send(self.channel(address)?, request).await
    }

    /// Ends when waiting for the leader's answer is of no use. A host that dies is silent, and its successor is elected long before the
    /// connection ends.
    async fn given_up(&self, group: GroupId, leader: StoreId) {
        let replaced = async {
            while self.consensus.followed(group).is_some_and(|(now, _)| now == leader) {
                tokio::time::sleep(LEADER_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(ANSWER_MAX, replaced).await;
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
