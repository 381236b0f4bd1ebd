//! Tracks the known replicas of the registry (shuckle), and tries them until the leader replies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use eggs_proto::limits::{MESSAGE_BYTES_MAX, PROTOCOL_VERSION};
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::pb::registry_service_client::RegistryServiceClient;
use eggs_proto::{ClusterId, GroupId, RegistryError, ServiceError, pb};
use eggs_wire::{AdaptiveHedging, Asker, Channel, RequestLimits, SLOW_HOST_MAX, has_other_secret, reason};
use eggs_wire_core::ask::{Link as _, Outcome};
use eggs_wire_core::leaders::{Leaders, Target};
use eggs_wire_core::replies::refused_by_registry;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::error::unexpected_reply;
use super::retry::{RETRY, ThrottledFailureLog, jittered};
use super::{JoinError, RegistryCallError, remembered};
use crate::channel::{self, AddressError};
use crate::secret::Secret;

/// How long to wait for one replica before the request is also sent to the other replicas.
const HEDGE_AFTER: Duration = Duration::from_secs(1);
/// How long to wait for one replica before also asking the others, for slow requests that make the registry
/// read from shards.
const LONG_HEDGE_AFTER: Duration = Duration::from_secs(2);
/// Timeout of [`greet`]. It is short because callers wait for all of their peers, so a frozen peer must not
/// hold them up for long.
const GREET_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of cached connections. A cluster has at most five registry replicas, plus one or two while
/// replicas are being replaced.
const CLIENTS_MAX: usize = 32;

/// The known replicas of the registry (shuckle).
#[derive(Debug)]
pub(super) struct ShuckleReplicas {
    /// The addresses from the settings and from earlier runs. Never empty and never changed.
    given: Vec<String>,
    pub(super) secret: Option<Secret>,
    /// The cluster that this daemon's data belongs to, if any.
    expected: Option<ClusterId>,
    asker: Asker,
    patience: AdaptiveHedging,
    /// Decides when a slow kind of request is also sent to other replicas. Such requests are timed
    /// separately, because their duration does not show how busy the registry is.
    long_patience: AdaptiveHedging,
    clients: Mutex<BTreeMap<String, RegistryServiceClient<Channel>>>,
}

impl std::fmt::Display for ShuckleReplicas {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.given.join(", "))
    }
}

impl ShuckleReplicas {
    pub(super) fn new(
        addresses: &[String],
        secret: Option<Secret>,
        expected: Option<ClusterId>,
    ) -> Result<ShuckleReplicas, JoinError> {
        let mut given: Vec<String> = Vec::new();
        for address in remembered::with_remembered(addresses) {
            if !given.contains(&address) {
                given.push(address);
            }
        }
        let asker = Asker::new(Leaders::new(&given, 0));
        let replicas = ShuckleReplicas {
            given,
            secret,
            expected,
            asker,
            patience: AdaptiveHedging::new(HEDGE_AFTER),
            long_patience: AdaptiveHedging::new(LONG_HEDGE_AFTER),
            clients: Mutex::default(),
        };
        for address in &replicas.given {
            replicas.client(address)?;
        }
        if replicas.given.is_empty() {
            return Err(JoinError::NoAddress);
        }
        Ok(replicas)
    }

    pub(super) fn learn(&self, map: &pb::ClusterMapReply) {
        remembered::remember(map);
        self.asker.leaders(|leaders| leaders.follow(map, self.asker.now()));
        let is_known = |address: &String| {
            self.given.contains(address) || map.stores.iter().any(|store| store.address == *address)
        };
        self.clients.lock().retain(|address, _| is_known(address));
    }

    pub(super) fn rest(&self) -> Duration {
        self.patience.rest()
    }

    fn client(&self, address: &str) -> Result<RegistryServiceClient<Channel>, AddressError> {
        let mut clients = self.clients.lock();
        if let Some(client) = clients.get(address) {
            return Ok(client.clone());
        }
        let client = RegistryServiceClient::new(channel::connect(address, self.secret.as_ref())?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        if clients.len() < CLIENTS_MAX {
            clients.insert(address.to_owned(), client.clone());
        }
        Ok(client)
    }

    /// Tries the replicas until one replies, and returns its address and the reply. A replica that rejects
    /// everything, because it belongs to another cluster or has another secret, fails the request only if no
    /// other replica replies.
    pub(super) async fn ask(
        &self,
        header: &pb::RequestHeader,
        op: &Op,
        limits: RequestLimits,
    ) -> Result<(String, Answer), RegistryCallError> {
        let failures = &ReplicaFailures::default();
        let patience = if super::is_long(op) { &self.long_patience } else { &self.patience };
        let attempt = |address: Arc<str>, pass_on| {
            self.attempt(address, pb::RequestHeader { pass_on, ..header.clone() }, op.clone(), failures)
        };
        let answer = patience.ask(&self.asker, Target::Leader(GroupId::SHUCKLE), limits, attempt).await;
        match answer.unwrap_or_else(|_| Err(failures.most_informative().unwrap_or_else(|| self.silent()))) {
            Err(RegistryCallError::Refused { address, mut error })
                if error.code == RegistryError::Unauthorized.code() =>
            {
                error.message = self.about_secret();
                Err(RegistryCallError::Refused { address, error })
            }
            answer => answer,
        }
    }

    /// Builds the message for an `Unauthorized` error, because the registry does not report whether the
    /// secret was wrong or missing.
    fn about_secret(&self) -> String {
        match &self.secret {
            None => "a cluster secret is required: --secret-file".to_owned(),
            Some(secret) => format!("{secret} does not belong to this cluster"),
        }
    }

    async fn attempt(
        &self,
        address: Arc<str>,
        header: pb::RequestHeader,
        op: Op,
        failures: &ReplicaFailures,
    ) -> Outcome<Result<(String, Answer), RegistryCallError>> {
        let client = match self.client(&address) {
            Ok(client) => client,
            Err(error) => return Outcome::Gone(error.to_string()),
        };
        let needs_secret = op.needs().secret;
        // Record a timeout for this replica in advance, because the attempt is simply dropped if the whole
        // request times out first. A reply replaces the recorded timeout.
        failures.note(timed_out(&address, SLOW_HOST_MAX));
        let reply = call(&address, client, header, op).await;
        let header = reply.as_ref().ok().and_then(|reply| reply.header);
        let error = match reply.and_then(|reply| answer_in(&address, reply)) {
            Ok(answer) if self.is_foreign(&answer) => {
                failures.forget(&address);
                return Outcome::Hopeless(Ok((address.to_string(), answer)), "of another cluster".to_owned());
            }
            Ok(answer) => {
                if let Some(secret) = &self.secret {
                    secret.gate().learn_level(level_in(&answer));
                }
                // A registry of another cluster, reached through a mistyped address, must not make this
                // process believe that its own cluster requires authentication.
                let is_ours = self.expected.is_some() || needs_secret;
                if let (Some(secret), Some(access), true) = (&self.secret, access_in(&answer), is_ours) {
                    secret.gate().learn(access);
                }
                return Outcome::Done(Ok((address.to_string(), answer))).by(header);
            }
            Err(error) => error,
        };
        failures.note(error.clone());
        let refusal = match &error {
            RegistryCallError::Unreachable { .. } => return Outcome::Gone(error.to_string()),
            RegistryCallError::Nonsense { reason, .. } => Outcome::Hopeless((), reason.clone()),
            RegistryCallError::Refused { error, .. } => refused_by_registry(error.clone()).map(drop),
        };
        refusal.map(|()| Err(error)).by(header)
    }

    /// Returns whether `answer` is a `Hello` reply from another cluster's registry.
    fn is_foreign(&self, answer: &Answer) -> bool {
        let Answer::Hello(hello) = answer else { return false };
        let theirs = ClusterId::from_bytes(&hello.cluster_id);
        theirs.is_some() && self.expected.is_some() && theirs != self.expected
    }

    /// Retries a request until it succeeds, fails with an error that waiting cannot solve, or `stop` is
    /// cancelled.
    pub(super) async fn wait_for<T, F: Future<Output = Result<T, RegistryCallError>>>(
        &self,
        request: impl Fn() -> F,
        stop: &CancellationToken,
    ) -> Result<T, JoinError> {
        let stopped = || JoinError::Stopped { address: self.to_string() };
        let mut complaints = ThrottledFailureLog::default();
        loop {
            let answered = tokio::select! {
                answered = request() => answered,
                () = stop.cancelled() => return Err(stopped()),
            };
            match answered {
                Ok(answer) => return Ok(answer),
                Err(error) if error.is_fatal() => return Err(error.into()),
                Err(error) => complaints.log(&error),
            }
            tokio::select! {
                () = tokio::time::sleep(jittered(RETRY)) => {}
                () = stop.cancelled() => return Err(stopped()),
            }
        }
    }

    fn silent(&self) -> RegistryCallError {
        timed_out(&self.to_string(), SLOW_HOST_MAX)
    }
}

fn timed_out(address: &str, timeout: Duration) -> RegistryCallError {
    let reason = format!("no response within {} s", timeout.as_secs());
    RegistryCallError::Unreachable { address: address.to_owned(), reason }
}

/// The last error from each replica during one request.
#[derive(Debug, Default)]
struct ReplicaFailures(Mutex<Vec<RegistryCallError>>);

impl ReplicaFailures {
    fn note(&self, error: RegistryCallError) {
        let mut failures = self.0.lock();
        failures.retain(|other| other.address() != error.address());
        failures.push(error);
    }

    fn forget(&self, address: &str) {
        self.0.lock().retain(|error| error.address() != address);
    }

    /// Returns the most informative error.
    fn most_informative(&self) -> Option<RegistryCallError> {
        let failures = self.0.lock();
        // A replica checks the secret before it replies that it is not the leader or has no cluster yet, so
        // those replies mean that it accepted the secret. A single replica can mislead: it may have been
        // moved to another cluster, or it may run in this process and share its wrong secret. The majority
        // therefore decides.
        let count = |refusal| failures.iter().filter(|error| error.refusal() == Some(refusal)).count();
        let accepted = count(RegistryError::NotLeader) + count(RegistryError::Busy);
        let is_accepted = accepted >= count(RegistryError::Unauthorized);
        let rank = |error: &&RegistryCallError| match error.refusal() {
            // If the majority rejected the secret, report that error first, because the unreachable replicas
            // would reject the secret too.
            Some(RegistryError::Unauthorized) if !is_accepted => 0,
            // A fatal error from a single replica ranks last, so that it does not stop a daemon that is
            // waiting for the other replicas.
            _ if error.is_fatal() => 4,
            Some(RegistryError::NotLeader) => 3,
            Some(_) => 2,
            // The replica is unreachable, and may be the leader.
            None => 1,
        };
        failures.iter().min_by_key(rank).cloned()
    }
}

/// Sends a `Hello` request to one registry replica, whether or not it is the leader.
///
/// # Errors
/// Fails if the replica does not reply within a second, or rejects the request.
pub fn greet(address: &str, channel: Channel) -> BoxFuture<'_, Result<pb::HelloReply, RegistryCallError>> {
    Box::pin(async move {
        let header = pb::RequestHeader { version: PROTOCOL_VERSION, ..pb::RequestHeader::default() };
        let client = RegistryServiceClient::new(channel);
        let reply =
            tokio::time::timeout(GREET_TIMEOUT, call(address, client, header, Op::Hello(pb::Hello {})));
        let reply = reply.await.map_err(|_| timed_out(address, GREET_TIMEOUT))??;
        match answer_in(address, reply)? {
            Answer::Hello(hello) => Ok(hello),
            _ => Err(unexpected_reply(address, "its reply is not a greeting")),
        }
    })
}

async fn call(
    address: &str,
    mut client: RegistryServiceClient<Channel>,
    header: pb::RequestHeader,
    op: Op,
) -> Result<pb::RegistryReply, RegistryCallError> {
    let unreachable = |reason: String| RegistryCallError::Unreachable { address: address.to_owned(), reason };
    let request = pb::RegistryRequest { header: Some(header), op: Some(op) };
    let reply = client.call(request).await.map_err(|status| match status.code() {
        tonic::Code::Unimplemented => unexpected_reply(address, "it is not a shuckle service"),
        // A cluster that requires authentication replies `Unauthenticated` to a process that presents no
        // access token (pass).
        code if code == tonic::Code::Unauthenticated || has_other_secret(&status) => {
            let error = pb::Error { message: reason(&status), ..RegistryError::Unauthorized.bare() };
            RegistryCallError::Refused { address: address.to_owned(), error }
        }
        _ => unreachable(reason(&status)),
    })?;
    Ok(reply.into_inner())
}

fn answer_in(address: &str, reply: pb::RegistryReply) -> Result<Answer, RegistryCallError> {
    match reply.result {
        Some(Answer::Error(error)) => Err(RegistryCallError::Refused { address: address.to_owned(), error }),
        Some(answer) => Ok(answer),
        None => Err(unexpected_reply(address, "an empty answer")),
    }
}

/// Returns the feature level that the cluster has switched to, or 0 if `answer` does not include it.
fn level_in(answer: &Answer) -> u32 {
    match answer {
        Answer::Hello(hello) => hello.level,
        Answer::Map(map) => map.level,
        _ => 0,
    }
}

/// Returns the access state in `answer`, if any. Registries of earlier versions send none, because their
/// clusters never require authentication.
fn access_in(answer: &Answer) -> Option<&pb::Access> {
    match answer {
        Answer::Hello(hello) => hello.access.as_ref(),
        Answer::Map(map) => map.access.as_ref(),
        Answer::Registered(registered) => registered.access.as_ref(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_round_returns_the_most_informative_error() {
        use RegistryError::{Busy, NotLeader, Unauthorized, WrongCluster};
        let most_informative = |replicas: &[Option<RegistryError>]| {
            let failures = ReplicaFailures::default();
            for (at, refusal) in replicas.iter().enumerate() {
                let address = format!("h{at}:1");
                failures.note(match refusal {
                    Some(refusal) => RegistryCallError::Refused { address, error: refusal.bare() },
                    None => RegistryCallError::Unreachable { address, reason: "away".to_owned() },
                });
            }
            let most_informative = failures.most_informative().unwrap();
            (most_informative.refusal(), most_informative.is_fatal())
        };
        assert_eq!(most_informative(&[Some(NotLeader), Some(Busy), None]), (None, false));
        assert_eq!(most_informative(&[Some(NotLeader), Some(Busy), Some(NotLeader)]), (Some(Busy), false));
        // A registry of another cluster is not fatal while this cluster's registry is electing a leader or is
        // unreachable.
        assert_eq!(most_informative(&[Some(WrongCluster), Some(NotLeader)]), (Some(NotLeader), false));
        assert_eq!(most_informative(&[Some(WrongCluster), None]), (None, false));
        // A wrong secret is rejected by all replicas. The right secret is rejected only by a replica that has
        // a different secret.
        assert_eq!(most_informative(&[None, Some(Unauthorized)]), (Some(Unauthorized), true));
        assert_eq!(most_informative(&[Some(Unauthorized), Some(NotLeader)]), (Some(NotLeader), false));
        assert_eq!(most_informative(&[Some(Unauthorized), Some(Busy)]), (Some(Busy), false));
        // The last replica runs in this process, so it shares the wrong secret.
        assert_eq!(
            most_informative(&[Some(Unauthorized), Some(Unauthorized), Some(NotLeader)]),
            (Some(Unauthorized), true)
        );
        assert!(ReplicaFailures::default().most_informative().is_none());
    }
}
