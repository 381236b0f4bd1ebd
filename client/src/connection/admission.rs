//! Authenticates a client to a closed cluster, and keeps its credentials valid.
//!
//! A client with the cluster secret proves that it has the secret as soon as it learns that the cluster is
//! closed. A client with a login gets access tokens (passes) from the registry. A token expires after four of
//! the registry's epochs, so the client requests a new token after one epoch, and whenever its token is
//! rejected. While the registry is offline, the epoch does not advance and the old token stays valid (WI-10).
//!
//! A client with a login presents a token from its first request on, using an invalid token until it has a
//! real one. A closed cluster therefore never mistakes the client for the local user who runs the cluster
//! (WI-13).

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use eggs_proto::access::{Role, granted};
use eggs_proto::pb::{registry_reply, registry_request};
use eggs_proto::{GroupId, pb};
use eggs_wire_core::leaders::Target;
use futures_util::future::BoxFuture;

use crate::connection::ask::Deadline;
use crate::connection::login::{Login, registry_addresses};
use crate::connection::passes::{PassSource, PassState};
use crate::connection::peer::DaemonConnections;
use crate::connection::shared::ClientShared;
use crate::error::{ClientError, Result};

/// Minimum timeout for fetching a new access token (pass), even if the rejected request is close to its
/// deadline.
const GET_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// How long a denied request waits for the registry to confirm that the user has no new grant. Longer than an
/// election takes.
const DENIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for renewing an access token (pass) in the background.
const RENEW_TIMEOUT: Duration = Duration::from_secs(10);

impl ClientShared {
    pub fn login(&self) -> Option<&Login> {
        self.passes.as_ref()?.source.login()
    }

    /// Sets the login's file. Starting with the next cluster map, the addresses of new registry replicas are
    /// added to that file.
    pub fn keep_login_in(&self, file: PathBuf) {
        self.renew_login_from(file.clone());
        if let Some(passes) = &self.passes {
            let _ = passes.file.set(file);
        }
    }

    /// Adds the addresses of new registry replicas to the login file. Otherwise a login that was created on a
    /// single-host cluster would only ever point to that host.
    pub fn keep_addresses(&self, map: &pb::ClusterMapReply) {
        let Some(passes) = &self.passes else { return };
        let Some((file, login)) = passes.file.get().zip(self.current_login()) else { return };
        // If the cluster admits this client without accepting the login, it is not the login's cluster.
        if self.role().is_none() {
            return;
        }
        let seen = registry_addresses(map);
        let mut kept = passes.kept.lock();
        if seen.iter().all(|address| kept.contains(address)) {
            return;
        }
        kept.clone_from(&seen);
        let file = file.clone();
        self.tasks.spawn_blocking(move || {
            if let Err(error) = login.add_addresses(&file, &seen) {
                tracing::debug!(%error, "login file not updated");
            }
        });
    }

    pub fn role(&self) -> Option<pb::UserRole> {
        self.passes.as_ref()?.asked.lock().rights.as_ref().map(|(role, _)| *role)
    }

    /// Returns whether the latest access token (pass) gives its user no write access anywhere.
    pub fn only_reads(&self) -> bool {
        let writes = |role| matches!(role, pb::UserRole::Writer | pb::UserRole::Admin);
        let only_reads = |(role, grants): &(_, Vec<pb::Grant>)| {
            !writes(*role) && !grants.iter().any(|grant| writes(grant.role()))
        };
        self.passes.as_ref().is_some_and(|passes| passes.asked.lock().rights.as_ref().is_some_and(only_reads))
    }

    pub fn rights(&self) -> Option<(pb::UserRole, Vec<pb::Grant>)> {
        self.passes.as_ref()?.asked.lock().rights.clone()
    }

    /// Returns a counter that changes whenever a new access token (pass) has a different role, different
    /// grants, or different ancestors of the granted directories (ways).
    pub fn rights_since(&self) -> u64 {
        self.passes.as_ref().map_or(0, |passes| passes.asked.lock().rights_since)
    }

    /// Returns the ancestor directories of the trees (access areas) that the latest access token grants
    /// access to.
    pub fn ways(&self) -> Vec<u64> {
        self.passes.as_ref().map(|passes| passes.asked.lock().ways.clone()).unwrap_or_default()
    }

    pub fn owner(&self) -> Option<pb::Owner> {
        self.passes.as_ref()?.asked.lock().owner
    }

    /// Returns whether the latest access token (pass) lets its user write to an inode that belongs to these
    /// access areas.
    pub fn writes_in(&self, areas: &[u64]) -> bool {
        self.rights().is_none_or(|(role, grants)| {
            Role::of_user(role) >= Some(Role::Writer) || granted(&grants, areas) >= Role::Writer
        })
    }

    /// Returns whether the latest access token (pass) may give its user read-only access to some directory.
    pub fn reads_more_than_it_writes(&self) -> bool {
        let reads = |(role, grants): (_, Vec<pb::Grant>)| {
            grants.iter().map(pb::Grant::role).chain([role]).any(|role| role == pb::UserRole::Reader)
        };
        self.rights().is_some_and(reads) && !self.writes_in(&[])
    }

    /// Records that the cluster is closed, if `access` reports that.
    pub fn learn_access(&self, access: Option<&pb::Access>) {
        if access.is_some_and(|access| access.closed) {
            self.is_closed.store(true, Ordering::Relaxed);
            self.close_trust();
        }
    }

    /// Makes this client present its credentials and encrypt from now on. This cannot be undone (WI-11).
    fn close_trust(&self) {
        if let Some(trust) = self.trust.as_ref().filter(|trust| !trust.is_closed()) {
            trust.close();
        }
    }

    /// Returns a counter that increases whenever this client's credentials change, for use with
    /// [`ClientShared::refresh_credentials`].
    pub fn shown(&self) -> u64 {
        match (&self.passes, &self.trust) {
            (Some(passes), _) => passes.asked.lock().passes,
            (None, Some(trust)) => trust.is_closed().into(),
            (None, None) => 0,
        }
    }

    /// Fetches the first access token (pass) of a client with a login. A rejected login is not an error here:
    /// an open cluster serves the client anyway, and a closed cluster rejects the next request.
    pub async fn log_in(self: &Arc<Self>, timeout: Duration) -> Result<()> {
        match &self.passes {
            Some(passes) => self.get_pass(passes, timeout).await.map(drop),
            None => Ok(()),
        }
    }

    /// Tries to get new credentials after a server has rejected a request before it reached the service.
    /// `shown` is the credential counter from before the request. Returns whether the credentials have
    /// changed since then, so that a retry may succeed.
    pub async fn refresh_credentials(self: &Arc<Self>, shown: u64, deadline: Deadline) -> Result<bool> {
        let Some(passes) = &self.passes else {
            // The cluster began to require authentication a moment ago, and the cluster map does not show
            // that yet.
            self.close_trust();
            return Ok(self.shown() != shown);
        };
        let _one = passes.asking.lock().await;
        let timeout = deadline.left().max(GET_TIMEOUT_MIN);
        let name = passes.source.user();
        if self.shown() != shown {
            return Ok(true);
        }
        match self.get_pass(passes, timeout).await {
            Ok(false) => Err(ClientError::login_refused(name)),
            renewed => renewed.map_err(|error| error.without_pass(name)),
        }
    }

    /// Requests a new access token (pass) in the background if the last request was at least one registry
    /// epoch ago.
    pub fn renew_pass_soon(self: &Arc<Self>) {
        let due = self.passes.as_ref().filter(|passes| passes.is_due());
        if due.is_none_or(|passes| passes.asking.try_lock().is_err()) {
            return;
        }
        let shared = self.clone();
        self.tasks.spawn(async move {
            let Some(passes) = &shared.passes else { return };
            let _one = passes.asking.lock().await;
            if !passes.is_due() {
                return;
            }
            if let Err(error) = shared.get_pass(passes, RENEW_TIMEOUT).await {
                tracing::debug!(%error, "pass not renewed; keeping the old one");
            }
        });
    }

    /// Returns whether the user's rights have changed since a service denied a request. `shown` is the
    /// credential counter from before the request. A new grant does not invalidate access tokens (passes), so
    /// the client can only discover the grant by requesting a new token.
    pub async fn has_new_rights(self: &Arc<Self>, shown: u64) -> bool {
        let Some(passes) = &self.passes else { return false };
        let is_new = || passes.asked.lock().rights_since > shown;
        let asking = async {
            let _one = passes.asking.lock().await;
            if !is_new()
                && passes.asked.lock().may_ask_after_denial(Instant::now())
                && let Err(error) = self.get_pass(passes, DENIAL_TIMEOUT).await
            {
                tracing::debug!(%error, "pass not renewed; keeping the old one");
            }
        };
        let _ = tokio::time::timeout(DENIAL_TIMEOUT, asking).await;
        is_new()
    }

    /// Sends a request, and retries it once if it was denied and the user's rights have changed since.
    pub async fn with_new_rights<T, F: Future<Output = T>>(
        self: &Arc<Self>,
        send: impl Fn() -> F,
        is_denied: impl Fn(&T) -> bool,
    ) -> T {
        let mut shown = Some(self.shown());
        loop {
            let answer = send().await;
            match shown.take() {
                Some(shown) if is_denied(&answer) && Box::pin(self.has_new_rights(shown)).await => {}
                _ => return answer,
            }
        }
    }

    /// Uses this access token (pass) for all further requests.
    pub fn take_pass(&self, pass: &pb::Pass) {
        if let Some((passes, trust)) = self.passes.as_ref().zip(self.trust.as_ref()) {
            let mut asked = passes.asked.lock();
            trust.show(&pass.text);
            asked.take(pass);
        }
    }

    /// Fetches an access key, authenticating with a gateway's login or with the cluster secret.
    pub async fn get_access_key(self: &Arc<Self>, id: &str, timeout: Duration) -> Result<pb::OpenAccessKey> {
        let ask = |login: Option<Login>| {
            let get = pb::GetAccessKey { id: id.to_owned(), login: login.as_ref().map(shown) };
            self.registry(registry_request::Op::GetAccessKey(get), timeout)
        };
        let answer = match self.login() {
            Some(first) => self.with_current_login(first, |login| ask(Some(login))).await,
            None => ask(None).await,
        };
        match answer? {
            registry_reply::Result::AccessKey(key) => Ok(key),
            _ => Err(ClientError::other_reply("an access key")),
        }
    }

    /// Fetches and installs a new access token (pass). Returns false if the registry rejects the login, or
    /// the access key was deleted.
    fn get_pass<'a>(
        self: &'a Arc<Self>,
        passes: &'a PassState,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let answer = match &passes.source {
                PassSource::Login(first) => {
                    self.with_current_login(
                        first,
                        |login| async move { self.exchange(&login, timeout).await },
                    )
                    .await
                }
                PassSource::Key { gateway, id, .. } => {
                    gateway.get_access_key(id, timeout).await.map(|key| key.pass.unwrap_or_default())
                }
                PassSource::Issuer(issuer) => issuer
                    .issue()
                    .await
                    .and_then(|pass| pass.ok_or_else(|| ClientError::not_found(issuer.user()))),
            };
            passes.asked.lock().at = Some(Instant::now());
            match answer {
                Ok(pass) => {
                    self.take_pass(&pass);
                    self.note_login_accepted(true);
                    Ok(true)
                }
                Err(ClientError::Refused { .. }) => {
                    passes.asked.lock().rights = None;
                    self.note_login_accepted(false);
                    Ok(false)
                }
                Err(error) => Err(error),
            }
        })
    }

    pub async fn exchange(self: &Arc<Self>, login: &Login, timeout: Duration) -> Result<pb::Pass> {
        let attempt = |peer: DaemonConnections, pass_on| {
            let header = Some(pb::RequestHeader { pass_on, ..self.header() });
            let op = Some(registry_request::Op::GetPass(shown(login)));
            self.registry_try(peer, pb::RegistryRequest { header, op })
        };
        match self.ask_once(Target::Leader(GroupId::SHUCKLE), Deadline::new(timeout), &attempt).await? {
            registry_reply::Result::Pass(pass) => Ok(pass),
            _ => Err(ClientError::other_reply("an access token")),
        }
    }
}

fn shown(login: &Login) -> pb::GetPass {
    pb::GetPass { name: login.name.clone(), secret: login.secret.to_vec().into() }
}
