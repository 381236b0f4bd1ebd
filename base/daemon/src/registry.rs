//! The client that daemons use to talk to the registry (shuckle): joining the cluster, sending heartbeats and
//! watching the cluster map.
//!
//! The registry is reached through a list of replica addresses. The leader answers requests, and the other
//! replicas redirect to it. All requests go through `replicas`, to the addresses that were configured or
//! learned from the map.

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

use self::error::unexpected_reply;
pub use self::error::{JoinError, RegistryCallError};
pub use self::remembered::{remembering, with_remembered};
use self::replicas::ShuckleReplicas;
pub use self::replicas::greet;
pub use self::watch::{MapWatch, same_groups, same_members};
use crate::secret::Secret;

/// Limits for a single attempt, used by loops that build a new request after each failure.
const ROUND: RequestLimits = RequestLimits { retry_for: Duration::ZERO, timeout: SLOW_HOST_MAX };
/// Limits for ordinary calls, which are retried for long enough to outlast an election.
const CALL: RequestLimits = RequestLimits { retry_for: Duration::from_secs(3), ..ROUND };
/// Limits for requests that make the registry query shards, such as the check before a purge.
const CHECK: RequestLimits = RequestLimits { retry_for: SLOW_HOST_MAX, ..ROUND };

/// Returns whether the registry may have to read whole trees, or the ancestors of a directory, to answer
/// `op`.
fn is_long(op: &Op) -> bool {
    matches!(op, Op::CheckPurge(_) | Op::AllowLock(_) | Op::AllowMove(_) | Op::NoteChange(_))
        || matches!(op, Op::TakeCredit(op) if !op.measures.is_empty())
}

/// A client of the cluster's registry (shuckle). Cheap to clone.
#[derive(Debug, Clone)]
pub struct Registry {
    replicas: Arc<ShuckleReplicas>,
    cluster: ClusterId,
    wanted: u32,
    level: u32,
}

impl Registry {
    /// Asks the registry replicas at `addresses` for the cluster's id, until one answers or `stop` is
    /// cancelled.
    ///
    /// # Errors
    /// Fails only on errors that waiting cannot solve: an invalid address, a cluster other than `expected`,
    /// or a different protocol.
    pub fn join<'a>(
        addresses: &'a [String],
        secret: Option<Secret>,
        expected: Option<ClusterId>,
        stop: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<Registry, JoinError>> {
        Box::pin(async move {
            let replicas = Arc::new(ShuckleReplicas::new(addresses, secret, expected)?);
            let header = pb::RequestHeader { version: PROTOCOL_VERSION, ..pb::RequestHeader::default() };
            let hello = Op::Hello(pb::Hello {});
            let greet = || replicas.ask(&header, &hello, ROUND);
            let (address, answer) = replicas.wait_for(greet, stop).await?;
            let Answer::Hello(hello) = answer else {
                return Err(unexpected_reply(&address, "its reply is not a greeting").into());
            };
            let theirs = ClusterId::from_bytes(&hello.cluster_id)
                .ok_or_else(|| unexpected_reply(&address, "its cluster id is not valid"))?;
            if let Some(ours) = expected.filter(|&ours| ours != theirs) {
                return Err(JoinError::AnotherCluster { address, theirs, ours });
            }
            let wanted = hello.replicas.max(1);
            let level = hello.level;
            Ok(Registry { replicas, cluster: theirs, wanted, level })
        })
    }

    /// Waits until the registry has accepted the cluster secret, or until `stop` is cancelled. Call this
    /// before creating anything that only a cluster member may create.
    ///
    /// # Errors
    /// Fails if the secret is missing or is not the cluster's secret.
    pub fn check_secret<'a>(&'a self, stop: &'a CancellationToken) -> BoxFuture<'a, Result<(), JoinError>> {
        Box::pin(async move { self.replicas.wait_for(|| self.map(true), stop).await.map(drop) })
    }

    /// Polls the cluster's feature level until the cluster has been upgraded. A daemon that does not watch
    /// the cluster map must call this: until the daemon learns of the upgrade, it still sends the secret to
    /// ports that lack TLS, as in version 0.1.0 (WI-14).
    pub async fn until_upgraded(&self) {
        let mut level = self.level;
        while level < LEVEL_PAST {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            if let Ok(Answer::Hello(hello)) = self.round(&Op::Hello(pb::Hello {})).await {
                level = hello.level;
            }
        }
    }

    /// Returns the id of the cluster that this daemon belongs to.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the number of replicas that the cluster was created with.
    pub fn replicas(&self) -> u32 {
        self.wanted
    }

    /// Returns the feature level ([`eggs_proto::level`]) that the cluster had switched to when this daemon
    /// joined.
    pub fn level(&self) -> u32 {
        self.level
    }

    /// Returns the configured addresses of the registry, formatted for messages.
    pub fn addresses(&self) -> String {
        self.replicas.to_string()
    }

    /// Returns how long background work should pause before its next request because the registry is
    /// overloaded. Usually zero.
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

    /// Sends a request to the leader, retrying for a few seconds. Each call has its own session, so a write
    /// takes effect only once.
    ///
    /// # Errors
    /// Fails if no leader was reached or the leader rejected the request.
    pub fn call<'a>(&'a self, op: Op) -> BoxFuture<'a, Result<Answer, RegistryCallError>> {
        let header = pb::RequestHeader { session: eggs_wire::entropy().max(1), sequence: 1, ..self.header() };
        Box::pin(async move { Ok(self.replicas.ask(&header, &op, CALL).await?.1) })
    }

    /// Asks the registry which of these deleted directory entries a user with `grants` must not purge
    /// (GC-13). Shards check hard links themselves.
    ///
    /// # Errors
    /// Returns a human-readable reason if the registry gave no answer.
    pub async fn check_purge(
        &self,
        entries: Vec<pb::DeadEntry>,
        grants: &[pb::Grant],
    ) -> Result<pb::PurgeCheck, String> {
        self.check(pb::CheckPurge { entries, links: u32::MAX, grants: grants.to_vec(), only_locks: false })
            .await
    }

    /// Asks the registry whether any snapshot is locked, and which of these deleted directory entries are
    /// still needed by locked snapshots (BK-7).
    ///
    /// # Errors
    /// Returns a human-readable reason if the registry gave no answer.
    pub async fn check_locks(&self, entries: Vec<pb::DeadEntry>) -> Result<pb::PurgeCheck, String> {
        self.check(pb::CheckPurge { entries, only_locks: true, ..Default::default() }).await
    }

    /// Asks the registry whether the files of a directory may be given object locks (ADR 0081). Returns
    /// `None` if they may, and otherwise a human-readable objection.
    ///
    /// # Errors
    /// Returns a human-readable reason if the registry gave no answer.
    pub async fn allow_lock(&self, op: pb::AllowLock) -> Result<Option<String>, String> {
        self.objection(Op::AllowLock(op)).await
    }

    /// Asks the registry whether a directory may be moved away from its current path, which an object-lock
    /// policy may forbid. Returns `None` if it may, and otherwise a human-readable objection.
    ///
    /// # Errors
    /// Returns a human-readable reason if the registry gave no answer.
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

    /// Requests quota credit (`TakeCredit`) from the registry's leader, which does the quota accounting.
    ///
    /// # Errors
    /// Returns a human-readable reason if the registry gave no answer.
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

    /// Sends a request to the leader, and fails as soon as all replicas have rejected it or are unreachable.
    fn round<'a>(&'a self, op: &'a Op) -> BoxFuture<'a, Result<Answer, RegistryCallError>> {
        Box::pin(async move { Ok(self.replicas.ask(&self.header(), op, ROUND).await?.1) })
    }

    /// Fetches the cluster map.
    ///
    /// # Errors
    /// Fails in the same cases as [`call`](Registry::call).
    pub async fn map(&self, with_keys: bool) -> Result<pb::ClusterMapReply, RegistryCallError> {
        let op = Op::Map(pb::ClusterMap { with_keys, known_version: 0, ..Default::default() });
        self.learned(self.call(op).await?)
    }

    /// Extracts the cluster map from a reply, and records the registry addresses that the map lists.
    fn learned(&self, answer: Answer) -> Result<pb::ClusterMapReply, RegistryCallError> {
        match answer {
            Answer::Map(map) => {
                if !map.unchanged {
                    self.replicas.learn(&map);
                }
                Ok(map)
            }
            _ => Err(unexpected_reply(&self.addresses(), "its reply is not a cluster map")),
        }
    }
}
