//! The replicas of shuckle: which ones are known, and how they are asked until the leader answers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use eggs_proto::limits::{MESSAGE_BYTES_MAX, PROTOCOL_VERSION};
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::pb::registry_service_client::RegistryServiceClient;
use eggs_proto::{ClusterId, GroupId, RegistryError, ServiceError, pb};
use eggs_wire::{Asker, Channel, Patience, RequestLimits, SLOW_HOST_MAX, has_other_secret, reason};
use eggs_wire_core::ask::{Link as _, Outcome};
use eggs_wire_core::leaders::{Leaders, Target};
use eggs_wire_core::replies::refused_by_registry;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::error::nonsense;
use super::retry::{Complaints, RETRY, jittered};
use super::{JoinError, RegistryCallError, remembered};
use crate::channel::{self, AddressError};
use crate::secret::Secret;

/// How long one replica may be silent before the others are asked as well.
const HEDGE_AFTER: Duration = Duration::from_secs(1);
/// The hedge delay of requests for which the registry reads from shards.
const LONG_HEDGE_AFTER: Duration = Duration::from_secs(2);
/// Callers of [`greet`] wait for all of their peers, so a frozen peer must not hold them up for long.
const GREET_TIMEOUT: Duration = Duration::from_secs(1);
/// Connections that are kept: a cluster has at most five replicas of shuckle, and one or two more while they are replaced.
const CLIENTS_MAX: usize = 32;

/// The known replicas of shuckle.
#[derive(Debug)]
pub(super) struct Replicas {
    /// From the settings and earlier starts: never empty, never changed.
    given: Vec<String>,
    pub(super) secret: Option<Secret>,
    /// The cluster that the data here belongs to, if there is any.
    expected: Option<ClusterId>,
    asker: Asker,
    patience: Patience,
    /// Long requests are timed separately, because their duration does not show how busy the registry is.
    long_patience: Patience,
    clients: Mutex<BTreeMap<String, RegistryServiceClient<Channel>>>,
}

impl std::fmt::Display for Replicas {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.given.join(", "))
    }
}

impl Replicas {
    pub(super) fn new(
        addresses: &[String],
        secret: Option<Secret>,
        expected: Option<ClusterId>,
    ) -> Result<Replicas, JoinError> {
        let mut given: Vec<String> = Vec::new();
        for address in remembered::with_remembered(addresses) {
            if !given.contains(&address) {
                given.push(address);
            }
        }
        let asker = Asker::new(Leaders::new(&given, 0));
        let replicas = Replicas {
            given,
            secret,
            expected,
            asker,
            patience: Patience::new(HEDGE_AFTER),
            long_patience: Patience::new(LONG_HEDGE_AFTER),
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

    /// Asks the replicas until one answers. Returns its address, too. A replica that refuses everything, because it belongs to another
    /// cluster or has another secret, ends this only if no other one answers.
    pub(super) async fn ask(
        &self,
        header: &pb::RequestHeader,
        op: &Op,
        limits: RequestLimits,
    ) -> Result<(String, Answer), RegistryCallError> {
        let failures = &Failures::default();
        let patience = if super::is_long(op) { &self.long_patience } else { &self.patience };
        let attempt = |address: Arc<str>, pass_on| {
            self.attempt(address, pb::RequestHeader { pass_on, ..header.clone() }, op.clone(), failures)
        };
        let answer = patience.ask(&self.asker, Target::Leader(GroupId::SHUCKLE), limits, attempt).await;
        match answer.unwrap_or_else(|_| Err(failures.worst().unwrap_or_else(|| self.silent()))) {
            Err(RegistryCallError::Refused { address, mut error })
                if error.code == RegistryError::Unauthorized.code() =>
            {
                error.message = self.about_secret();
                Err(RegistryCallError::Refused { address, error })
            }
            answer => answer,
        }
    }

    /// Explains the answer that a secret is required: shuckle does not say whether it received a wrong one or none.
    fn about_secret(&self) -> String {
        match &self.secret {
            None => "a cluster secret is required: --secret-file".to_owned(),
            Some(secret) => format!("{secret} is not this cluster's"),
        }
    }

    async fn attempt(
        &self,
        address: Arc<str>,
        header: pb::RequestHeader,
        op: Op,
        failures: &Failures,
    ) -> Outcome<Result<(String, Answer), RegistryCallError>> {
        let client = match self.client(&address) {
            Ok(client) => client,
            Err(error) => return Outcome::Gone(error.to_string()),
        };
        let needs_secret = op.needs().secret;
        // An attempt that outlasts the request is dropped, so the replica counts as silent until its reply says otherwise.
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
                // A registry of another cluster, at an address that was mistyped, must not close this one.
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

    /// Whether this is the greeting of another cluster's registry.
    fn is_foreign(&self, answer: &Answer) -> bool {
        let Answer::Hello(hello) = answer else { return false };
        let theirs = ClusterId::from_bytes(&hello.cluster_id);
        theirs.is_some() && self.expected.is_some() && theirs != self.expected
    }

    /// Repeats a request until there is an answer, an error that waiting does not solve, or `stop`.
    pub(super) async fn wait_for<T, F: Future<Output = Result<T, RegistryCallError>>>(
        &self,
        request: impl Fn() -> F,
        stop: &CancellationToken,
    ) -> Result<T, JoinError> {
        let stopped = || JoinError::Stopped { address: self.to_string() };
        let mut complaints = Complaints::default();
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
    let reason = format!("no answer within {} s", timeout.as_secs());
    RegistryCallError::Unreachable { address: address.to_owned(), reason }
}

/// Why the replicas did not answer one request: the last error of each.
#[derive(Debug, Default)]
struct Failures(Mutex<Vec<RegistryCallError>>);

impl Failures {
    fn note(&self, error: RegistryCallError) {
        let mut failures = self.0.lock();
        failures.retain(|other| other.address() != error.address());
        failures.push(error);
    }

    fn forget(&self, address: &str) {
        self.0.lock().retain(|error| error.address() != address);
    }

    /// The error that says most.
    fn worst(&self) -> Option<RegistryCallError> {
        let failures = self.0.lock();
        // A replica checks the secret before it says that it does not lead, or has no cluster yet. One may have been moved to another
        // cluster, and one may be of this process, and have its wrong secret, too. So most of them count.
        let count = |refusal| failures.iter().filter(|error| error.refusal() == Some(refusal)).count();
        let accepted = count(RegistryError::NotLeader) + count(RegistryError::Busy);
        let is_accepted = accepted >= count(RegistryError::Unauthorized);
        let rank = |error: &&RegistryCallError| match error.refusal() {
            // The replicas that are unreachable would refuse the secret, too.
            Some(RegistryError::Unauthorized) if !is_accepted => 0,
            // This is about one replica. It must not end a daemon that waits for the others.
            _ if error.is_fatal() => 4,
            Some(RegistryError::NotLeader) => 3,
            Some(_) => 2,
            // It cannot be reached, and may be the leader.
            None => 1,
        };
        failures.iter().min_by_key(rank).cloned()
    }
}

/// Greets one shuckle, whether or not it leads.
///
/// # Errors
/// If it does not answer within a second, or refuses.
pub fn greet(address: &str, channel: Channel) -> BoxFuture<'_, Result<pb::HelloReply, RegistryCallError>> {
    Box::pin(async move {
        let header = pb::RequestHeader { version: PROTOCOL_VERSION, ..pb::RequestHeader::default() };
        let client = RegistryServiceClient::new(channel);
        let reply =
            tokio::time::timeout(GREET_TIMEOUT, call(address, client, header, Op::Hello(pb::Hello {})));
        let reply = reply.await.map_err(|_| timed_out(address, GREET_TIMEOUT))??;
        match answer_in(address, reply)? {
            Answer::Hello(hello) => Ok(hello),
            _ => Err(nonsense(address, "its reply is not a greeting")),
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
        tonic::Code::Unimplemented => nonsense(address, "it is not a shuckle"),
        // The first is how a closed cluster refuses a process that shows no pass.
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
        None => Err(nonsense(address, "an empty answer")),
    }
}

/// The level that the cluster has switched to, or 0 if the answer does not say it.
fn level_in(answer: &Answer) -> u32 {
    match answer {
        Answer::Hello(hello) => hello.level,
        Answer::Map(map) => map.level,
        _ => 0,
    }
}

/// What an answer says of who is let in. Registries of earlier versions say nothing: their cluster is open.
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
    fn a_round_in_vain_ends_with_the_error_that_says_most() {
        use RegistryError::{Busy, NotLeader, Unauthorized, WrongCluster};
        let worst = |replicas: &[Option<RegistryError>]| {
            let failures = Failures::default();
            for (at, refusal) in replicas.iter().enumerate() {
                let address = format!("h{at}:1");
                failures.note(match refusal {
                    Some(refusal) => RegistryCallError::Refused { address, error: refusal.bare() },
                    None => RegistryCallError::Unreachable { address, reason: "away".to_owned() },
                });
            }
            let worst = failures.worst().unwrap();
            (worst.refusal(), worst.is_fatal())
        };
        assert_eq!(worst(&[Some(NotLeader), Some(Busy), None]), (None, false));
        assert_eq!(worst(&[Some(NotLeader), Some(Busy), Some(NotLeader)]), (Some(Busy), false));
        // A registry of another cluster ends nothing while this cluster elects or is away.
        assert_eq!(worst(&[Some(WrongCluster), Some(NotLeader)]), (Some(NotLeader), false));
        assert_eq!(worst(&[Some(WrongCluster), None]), (None, false));
        // A wrong secret is refused by all, and a right one by a replica that has another.
        assert_eq!(worst(&[None, Some(Unauthorized)]), (Some(Unauthorized), true));
        assert_eq!(worst(&[Some(Unauthorized), Some(NotLeader)]), (Some(NotLeader), false));
        assert_eq!(worst(&[Some(Unauthorized), Some(Busy)]), (Some(Busy), false));
        // The last one is in this process.
        assert_eq!(
            worst(&[Some(Unauthorized), Some(Unauthorized), Some(NotLeader)]),
            (Some(Unauthorized), true)
        );
        assert!(Failures::default().worst().is_none());
    }
}
