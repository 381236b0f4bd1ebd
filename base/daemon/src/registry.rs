//! Daemons as clients of shuckle: they join the cluster, send heartbeats and watch the cluster map.
//!
//! Shuckle is a list of addresses. One of its replicas leads and answers; the others name the leader. All requests go through
//! `replicas`, to the addresses that were given or learned from the map.

mod error;
mod heartbeat;
pub mod notes;
mod remembered;
mod replicas;
mod retry;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::limits::{HEARTBEAT_INTERVAL, LEVEL_PAST, PROTOCOL_VERSION};
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{ClusterId, RegistryError, ServiceError as _, pb};
use eggs_wire::{RequestLimits, SLOW_HOST_MAX};
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use self::error::nonsense;
pub use self::error::{JoinError, RegistryCallError};
pub use self::remembered::{remembering, with_remembered};
use self::replicas::Replicas;
pub use self::replicas::greet;
pub use self::watch::{MapWatch, same_groups, same_members};
use crate::secret::Secret;

/// For loops that make a new request after each failure.
const ROUND: RequestLimits = RequestLimits { retry_for: Duration::ZERO, timeout: SLOW_HOST_MAX };
/// A call is repeated for long enough to outlast an election.
const CALL: RequestLimits = RequestLimits { retry_for: Duration::from_secs(3), ..ROUND };
/// Limits for requests that make the registry query shards, such as the check before a purge.
const CHECK: RequestLimits = RequestLimits { retry_for: SLOW_HOST_MAX, ..ROUND };

/// Whether the registry may read whole trees, or the way to a directory, for its answer.
fn is_long(op: &Op) -> bool {
    matches!(op, Op::CheckPurge(_) | Op::AllowLock(_) | Op::AllowMove(_) | Op::NoteChange(_))
        || matches!(op, Op::TakeCredit(op) if !op.measures.is_empty())
}

/// A client of the cluster's shuckle. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Registry {
    replicas: Arc<Replicas>,
    cluster: ClusterId,
    wanted: u32,
    level: u32,
}

impl Registry {
    /// Asks the shuckles at `addresses` for the cluster's id, until one answers or `stop`.
    ///
    /// # Errors
    /// Only errors that waiting does not solve: an invalid address, another cluster than `expected`, another protocol.
    pub fn join<'a>(
        addresses: &'a [String],
        secret: Option<Secret>,
        expected: Option<ClusterId>,
        stop: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<Registry, JoinError>> {
        Box::pin(async move {
            let replicas = Arc::new(Replicas::new(addresses, secret, expected)?);
            let header = pb::RequestHeader { version: PROTOCOL_VERSION, ..pb::RequestHeader::default() };
            let hello = Op::Hello(pb::Hello {});
            let greet = || replicas.ask(&header, &hello, ROUND);
            let (address, answer) = replicas.wait_for(greet, stop).await?;
            let Answer::Hello(hello) = answer else {
                return Err(nonsense(&address, "its reply is not a greeting").into());
            };
            let theirs = ClusterId::from_bytes(&hello.cluster_id)
                .ok_or_else(|| nonsense(&address, "its cluster id is not valid"))?;
            if let Some(ours) = expected.filter(|&ours| ours != theirs) {
                return Err(JoinError::AnotherCluster { address, theirs, ours });
            }
            let wanted = hello.replicas.max(1);
            let level = hello.level;
            Ok(Registry { replicas, cluster: theirs, wanted, level })
        })
    }

    /// Waits until shuckle has accepted the secret, or `stop`. This comes before anything is made that only a member of
    /// the cluster may make.
    ///
    /// # Errors
    /// If the secret is not that of the cluster, or is missing.
    pub fn check_secret<'a>(&'a self, stop: &'a CancellationToken) -> BoxFuture<'a, Result<(), JoinError>> {
        Box::pin(async move { self.replicas.wait_for(|| self.map(true), stop).await.map(drop) })
    }

    /// Asks for the level until the cluster was upgraded. A daemon that watches no map must do this, because only from then on does it
    /// keep the secret from ports that seem to be of 0.1.0 (WI-14).
    pub async fn until_upgraded(&self) {
        let mut level = self.level;
        while level < LEVEL_PAST {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            if let Ok(Answer::Hello(hello)) = self.round(&Op::Hello(pb::Hello {})).await {
                level = hello.level;
            }
        }
    }

    /// The cluster this daemon is part of.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The number of replicas that the cluster was created with.
    pub fn replicas(&self) -> u32 {
        self.wanted
    }

    /// The level that the cluster had switched to ([`eggs_proto::level`]) when this daemon joined.
    pub fn level(&self) -> u32 {
        self.level
    }

    /// The addresses of shuckle from the settings, for messages.
    pub fn addresses(&self) -> String {
        self.replicas.to_string()
    }

    /// How long background work should pause before its next request, because the registry is overloaded. Usually zero.
    pub fn rest(&self) -> Duration {
        self.replicas.rest()
    }

    fn header(&self) -> pb::RequestHeader {
        pb::RequestHeader {
            version: PROTOCOL_VERSION,
            cluster_id: Bytes::copy_from_slice(&self.cluster.0),
            secret: self.replicas.secret.as_ref().map(Secret::to_bytes).unwrap_or_default(),
            ..pb::RequestHeader::default()
        }
    }

    /// Sends a request to the leader; tries for a few seconds. Each call is a session of its own, so a write happens once.
    ///
    /// # Errors
    /// If no leader was reached, or it refused.
    pub fn call<'a>(&'a self, op: Op) -> BoxFuture<'a, Result<Answer, RegistryCallError>> {
        let header = pb::RequestHeader { session: eggs_wire::entropy().max(1), sequence: 1, ..self.header() };
        Box::pin(async move { Ok(self.replicas.ask(&header, &op, CALL).await?.1) })
    }

    /// Asks which of these entries a user with `grants` must not purge (GC-13). Shards check hard links themselves.
    ///
    /// # Errors
    /// Why there is no answer, for people.
    pub async fn check_purge(
        &self,
        entries: Vec<pb::DeadEntry>,
        grants: &[pb::Grant],
    ) -> Result<pb::PurgeCheck, String> {
        self.check(pb::CheckPurge { entries, links: u32::MAX, grants: grants.to_vec(), only_locks: false })
            .await
    }

    /// Asks whether a snapshot is locked, and which of these entries the locked ones keep (BK-7).
    ///
    /// # Errors
    /// Why there is no answer, for people.
    pub async fn check_locks(&self, entries: Vec<pb::DeadEntry>) -> Result<pb::PurgeCheck, String> {
        self.check(pb::CheckPurge { entries, only_locks: true, ..Default::default() }).await
    }

    /// Asks whether files of a directory may be locked (ADR 0081). Returns why not, for people.
    ///
    /// # Errors
    /// Why there is no answer, for people.
    pub async fn allow_lock(&self, op: pb::AllowLock) -> Result<Option<String>, String> {
        self.objection(Op::AllowLock(op)).await
    }

    /// Asks whether a directory may leave its path. Returns why not, for people.
    ///
    /// # Errors
    /// Why there is no answer, for people.
    pub async fn allow_move(&self, op: pb::AllowMove) -> Result<Option<String>, String> {
        self.objection(Op::AllowMove(op)).await
    }

    async fn objection(&self, op: Op) -> Result<Option<String>, String> {
        match Box::pin(self.replicas.ask(&self.header(), &op, CHECK)).await {
            Ok((_, Answer::Registered(_))) => Ok(None),
            Ok((address, _)) => Err(format!("unexpected reply from {address}")),
            Err(RegistryCallError::Refused { error, .. })
                if error.code == RegistryError::Malformed.code() =>
            {
                Ok(Some(error.message))
            }
            Err(error) => Err(error.to_string()),
        }
    }

    /// Asks the keeper of quotas.
    ///
    /// # Errors
    /// Why there is no answer, for people.
    pub async fn take_credit(&self, op: pb::TakeCredit) -> Result<pb::Credits, String> {
        let op = Op::TakeCredit(op);
        let limits = if is_long(&op) { CHECK } else { CALL };
        match Box::pin(self.replicas.ask(&self.header(), &op, limits)).await {
            Ok((_, Answer::Credits(credits))) => Ok(credits),
            Ok((address, _)) => Err(format!("unexpected reply from {address}")),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn check(&self, op: pb::CheckPurge) -> Result<pb::PurgeCheck, String> {
        let op = Op::CheckPurge(op);
        match Box::pin(self.replicas.ask(&self.header(), &op, CHECK)).await {
            Ok((_, Answer::PurgeCheck(checked))) => Ok(checked),
            Ok((address, _)) => Err(format!("unexpected reply from {address}")),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Sends a request to the leader, and fails as soon as all replicas have refused it or are unreachable.
    fn round<'a>(&'a self, op: &'a Op) -> BoxFuture<'a, Result<Answer, RegistryCallError>> {
        Box::pin(async move { Ok(self.replicas.ask(&self.header(), op, ROUND).await?.1) })
    }

    /// The cluster map.
    ///
    /// # Errors
    /// As [`call`](Registry::call).
    pub async fn map(&self, with_keys: bool) -> Result<pb::ClusterMapReply, RegistryCallError> {
        let op = Op::Map(pb::ClusterMap { with_keys, known_version: 0, ..Default::default() });
        self.learned(self.call(op).await?)
    }

    /// Returns the map in an answer, and remembers the addresses of shuckle in it.
    fn learned(&self, answer: Answer) -> Result<pb::ClusterMapReply, RegistryCallError> {
        match answer {
            Answer::Map(map) => {
                if !map.unchanged {
                    self.replicas.learn(&map);
                }
                Ok(map)
            }
            _ => Err(nonsense(&self.addresses(), "its reply is not a map")),
        }
    }
}
