//! Requests to the registry, including the requests with which a client discovers its cluster.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use eggs_proto::limits::{MESSAGE_BYTES_MAX, PROTOCOL_VERSION};
use eggs_proto::pb::registry_service_client::RegistryServiceClient;
use eggs_proto::pb::{registry_reply, registry_request};
use eggs_proto::{ClusterId, GroupId, pb};
use eggs_wire::Trust;
use eggs_wire_core::ask::Outcome;
use eggs_wire_core::leaders::Target;
use eggs_wire_core::replies;
use futures_util::future::BoxFuture;
use tracing::debug_span;

use crate::connection::ask::{Deadline, unrecoverable, within};
use crate::connection::call::{Ids, READ, TRY_MAX};
use crate::connection::login::Login;
use crate::connection::passes::PassSource;
use crate::connection::peer::DaemonConnections;
use crate::connection::requests::RegistryRequest;
use crate::connection::shared::ClientShared;
use crate::error::{ClientError, Refusal, Result};
use crate::metrics::MeasuredRequestKind;
use crate::types::{ClusterSecret, Options};

impl ClientShared {
    pub async fn ask_registry<R: RegistryRequest>(self: &Arc<Self>, request: R) -> Result<R::Reply> {
        R::reply(self.registry(request.op(), self.options.timeout).await?)
    }

    /// Sends a request to the registry, and discards the reply.
    pub async fn tell_registry(self: &Arc<Self>, op: registry_request::Op) -> Result<()> {
        self.registry(op, self.options.timeout).await.map(drop)
    }

    /// Sends a request to the registry, retrying for up to `timeout`. Every request uses a session slot, and
    /// the registry decides which requests are writes.
    pub fn registry<'a>(
        self: &'a Arc<Self>,
        op: registry_request::Op,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<registry_reply::Result>> {
        Box::pin(async move {
            let send = || self.with_session_slot(|ids| self.registry_and_peer(op.clone(), ids, timeout));
            let is_denied = |answer: &Result<_>| {
                answer.as_ref().is_err_and(|error| error.refusal() == Some(Refusal::PermissionDenied))
            };
            Ok(self.with_new_rights(send, is_denied).await?.0)
        })
    }

    /// Sends a request to the registry with the given session ids, and returns the reply together with the
    /// replica that sent it.
    async fn registry_and_peer(
        self: &Arc<Self>,
        op: registry_request::Op,
        ids: Ids,
        timeout: Duration,
    ) -> Result<(registry_reply::Result, DaemonConnections)> {
        let attempt = |peer: DaemonConnections, pass_on| {
            let header = self.authorized(self.header_of(ids, pass_on), op.needs().secret);
            let request = pb::RegistryRequest { header: Some(header), op: Some(op.clone()) };
            async move {
                let outcome = self.registry_try(peer.clone(), request).await;
                outcome.map(|answer| answer.map(|answer| (answer, peer)))
            }
        };
        let asking = self.ask(
            MeasuredRequestKind::Registry,
            Target::Leader(GroupId::SHUCKLE),
            Deadline::new(timeout),
            attempt,
        );
        self.counters.measure(MeasuredRequestKind::Registry, debug_span!("registry_request"), asking).await
    }

    pub async fn registry_try(
        &self,
        peer: DaemonConnections,
        request: pb::RegistryRequest,
    ) -> Outcome<Result<registry_reply::Result>> {
        let feature = request.op.as_ref().and_then(newer_feature);
        let client = RegistryServiceClient::new(peer.meta);
        let mut client = client.max_decoding_message_size(8 * MESSAGE_BYTES_MAX);
        let reply = match within(TRY_MAX, client.call(request)).await {
            Ok(reply) => reply,
            Err(outcome) => return outcome,
        };
        let outcome = replies::of_registry(reply, &mut self.clock.lock(), self.elapsed());
        let nothing = || unrecoverable(ClientError::protocol("empty reply from the registry"));
        let refused = |error: pb::Error| match feature {
            Some(feature) if error.registry_cause() == pb::ErrorCause::UnknownOperation => {
                let reason = format!("{feature} is not possible until all hosts are upgraded");
                ClientError::refused(Refusal::Other, reason, "registry")
            }
            _ => ClientError::from_registry(&error),
        };
        outcome.map_or_else(nothing, |outcome| outcome.map(|answer| answer.map_err(refused)))
    }

    /// Fetches the whole cluster map from the registry.
    pub async fn fetch_map(self: &Arc<Self>, timeout: Duration) -> Result<pb::ClusterMapReply> {
        self.ask_for_map(pb::ClusterMap::default(), timeout).await
    }

    /// Updates the routes in `known`, and starts using them. Shuckle (the registry) only sends the routes if
    /// they have changed.
    pub async fn renew_routes(
        self: &Arc<Self>,
        known: &mut pb::ClusterMapReply,
        timeout: Duration,
    ) -> Result<()> {
        let op = pb::ClusterMap { known_version: known.version, routes_only: true, ..Default::default() };
        let answer = self.ask_for_map(op, timeout).await?;
        if !answer.unchanged {
            *known = answer;
        }
        self.learn(known);
        Ok(())
    }

    async fn ask_for_map(
        self: &Arc<Self>,
        op: pb::ClusterMap,
        timeout: Duration,
    ) -> Result<pb::ClusterMapReply> {
        let op = registry_request::Op::Map(op);
        let asking: BoxFuture<'_, _> = Box::pin(self.registry_and_peer(op, READ, timeout));
        match asking.await? {
            (registry_reply::Result::Map(map), peer) => {
                self.reuse_single_port_connection(&map, peer);
                Ok(map)
            }
            _ => Err(ClientError::protocol("the registry did not reply with a cluster map")),
        }
    }
}

/// Connects to the cluster, and fetches its identity and the initial cluster map. `file` is the file that the
/// login was read from.
pub(crate) fn join(
    options: Options,
    login: Option<Login>,
    file: Option<PathBuf>,
) -> BoxFuture<'static, Result<Arc<ClientShared>>> {
    Box::pin(async move {
        let deadline = Deadline::new(options.timeout);
        let left = || deadline.left().max(Duration::from_millis(1));
        let trust = match &login {
            Some(login) => Some(Trust::of_login(login.authority)),
            None => options.secret.as_ref().and_then(ClusterSecret::trust),
        };
        let has_login = login.is_some();
        let shared = find(options, trust, login).await.map_err(|error| match error.refusal() {
            Some(Refusal::PermissionDenied) if has_login && !error.is_shut_out() => {
                ClientError::other_cluster("login")
            }
            _ => error,
        })?;
        if let Some(file) = file {
            shared.keep_login_in(file);
        }
        shared.log_in(left()).await?;
        shared.renew_routes(&mut *shared.routes.lock().await, left()).await?;
        Ok(shared)
    })
}

/// Asks the registry for the cluster's identity. The returned connection has no map yet.
pub(crate) fn find(
    options: Options,
    trust: Option<Trust>,
    login: Option<Login>,
) -> BoxFuture<'static, Result<Arc<ClientShared>>> {
    Box::pin(async move {
        if options.shuckle.is_empty() {
            return Err(ClientError::Invalid("no registry address was given".to_owned()));
        }
        // The cluster id is not known yet. Only `Hello` may be sent without it.
        let anonymous = Arc::new(ClientShared::new(options.clone(), ClusterId([0; 16]), trust.clone(), None));
        let hello =
            match anonymous.registry(registry_request::Op::Hello(pb::Hello {}), options.timeout).await? {
                registry_reply::Result::Hello(hello) => hello,
                _ => return Err(ClientError::protocol("the registry did not identify its cluster")),
            };
        if hello.version != PROTOCOL_VERSION {
            let versions = format!(
                "the registry uses protocol version {}, but this client uses {PROTOCOL_VERSION}",
                hello.version
            );
            return Err(ClientError::protocol(versions));
        }
        let cluster = ClusterId::from_bytes(&hello.cluster_id)
            .ok_or_else(|| ClientError::protocol("the registry's cluster id is not valid"))?;
        if let Some(trust) = &trust {
            trust.learn_level(hello.level);
        }
        let shared = Arc::new(ClientShared::new(options, cluster, trust, login.map(PassSource::Login)));
        shared.learn_access(hello.access.as_ref());
        Ok(shared)
    })
}

/// Returns a description for error messages, if the request is one that registries of earlier releases do not
/// support.
fn newer_feature(op: &registry_request::Op) -> Option<&'static str> {
    use registry_request::Op;
    Some(match op {
        Op::AddAccessKey(_) => "adding a key",
        Op::RemoveAccessKey(_) => "removing a key",
        Op::ListAccessKeys(_) => "listing keys",
        Op::ListActivity(_) => "listing activity",
        Op::ListEvents(_) => "listing events",
        Op::ListProblems(_) => "listing problems",
        Op::ListAudit(_) => "reading the audit log",
        Op::NoteChange(_) => "the audit log",
        Op::SetGrant(_) => "granting",
        Op::ReadSamples(_) => "reading the history",
        Op::SetRole(_) => "changing a role",
        Op::RenewUser(_) => "renewing a login",
        Op::RaiseReplicas(_) => "raising the number of replicas",
        Op::SetLosses(_) => "setting the number of tolerated losses",
        Op::ScrubDisks(_) => "scrubbing a single disk",
        Op::ChangeBackups(_) => "managing backups",
        Op::Whoami(_) => "looking up your identity",
        _ => return None,
    })
}
