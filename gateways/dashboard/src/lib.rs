//! The dashboard on the registry's port: its page, its logins and its HTTP API (`openapi.yaml`).
//!
//! [`link`] implements the request that `eggsctl dashboard` makes. `sessions` exchanges a link or a login for
//! a cookie, `passes` keeps a session's rights current, `caller` identifies the sender of a request,
//! `clients` connects to the cluster as that user, and `api` has the routes. The routes of earlier versions,
//! which only show the cluster map, are in `eggs-shuckle`.
//!
//! The invariants, each with the tests that check it:
//!
//! - **DB-1** A link logs in one browser, once (`login_link_works_only_once`).
//! - **DB-2** The dashboard sends requests to the cluster with the name and role of its caller, and a session
//!   ends when that user is removed, expires or gets another role (`each_route_needs_its_role`,
//!   `session_ends_when_the_role_of_its_user_changes`, `a_session_follows_the_grants_of_its_user`).
//! - **DB-3** A page of another site can neither read files nor change anything
//!   (`cross_site_requests_are_rejected`).
//! - **DB-4** A browser never runs a stored file (`stored_files_are_never_served_as_web_pages`,
//!   `photos_and_other_media_are_shown`).
//! - **DB-5** A share link shows only its file or its tree, only with its password if it has one, and only
//!   while it is valid and its creator may read that file or tree (`share_link_exposes_only_its_own_tree`,
//!   `link_reads_with_its_creators_rights_until_it_ends`).
//! - **DB-6** A session that was revoked or logged out stays so after a restart, and a browser cannot extend its
//!   own access (`sessions_survive_a_restart_until_they_are_revoked`).
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

mod api;
mod args;
mod caller;
mod clients;
mod error;
pub mod link;
mod media;
mod page;
mod passes;
mod sessions;
mod shared;
mod text;

use std::fmt;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::http::HeaderMap;
use axum::middleware::from_fn_with_state;
use eggs_daemon::server::{self, Pages, SHARE_LINKS};
use eggs_daemon::{BoxFuture, CancellationToken, Secret};
use eggs_proto::access::{self, Role};
use eggs_proto::{ClusterId, pb};
use eggs_wire::BrowserCertificate;
use tokio_util::task::AbortOnDropHandle;

pub use crate::args::DashboardArgs;
/// The name of [`DashboardArgs`] in 0.3.0 and 0.4.0. Both names must mean one type, because `eggs-embedded`
/// has a public field of it.
pub use crate::args::DashboardArgs as CertificateArgs;
use crate::clients::Clients;
use crate::passes::UserPasses;
use crate::sessions::Sessions;

/// The file name of the dashboard's self-signed certificate, in the registry's directory.
const CERTIFICATE_FILE: &str = "dashboard.pem";
/// How often access tokens (passes) are renewed, and unused sessions and clients are dropped. This interval
/// is much shorter than a token epoch.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// The registry replica in this process. Unlike a client, it can reply even while the registry has no leader.
pub trait Registry: fmt::Debug + Send + Sync + 'static {
    fn cluster(&self) -> Option<ClusterId>;

    /// Returns the cluster map and, if it is out of date, the reason. The error is a human-readable message.
    fn map(&self) -> BoxFuture<'_, Result<(pb::ClusterMapReply, Option<String>), String>>;
}

/// The dashboard of one replica of the registry. Clones share the same state.
#[derive(Debug, Clone)]
pub struct Dashboard {
    state: Arc<DashboardState>,
    /// The task that serves the share link port. It is aborted when the last clone is dropped.
    port_of_links: Arc<OnceLock<AbortOnDropHandle<()>>>,
}

#[derive(Debug)]
struct DashboardState {
    registry: Box<dyn Registry>,
    secret: Secret,
    advertised: String,
    /// The S3 gateway's URL. It is set only if this process runs a gateway, because the cluster does not know
    /// where other gateways are.
    s3_endpoint: OnceLock<String>,
    certificate: Arc<BrowserCertificate>,
    sessions: Sessions,
    passes: UserPasses,
    clients: Clients,
    holders: shared::ShareLinkResources,
    api: api::Resources,
    _sweeping: AbortOnDropHandle<()>,
}

impl Dashboard {
    /// Creates the dashboard. Must be called within a tokio runtime. `directory` and `advertised` are the
    /// registry's directory and address.
    pub fn new(registry: impl Registry, secret: &Secret, directory: &Path, advertised: &str) -> Dashboard {
        let passes = UserPasses::new(secret, advertised);
        let state = Arc::new_cyclic(|state| DashboardState {
            registry: Box::new(registry),
            secret: secret.clone(),
            advertised: advertised.to_owned(),
            s3_endpoint: OnceLock::new(),
            certificate: Arc::new(BrowserCertificate::own(directory.join(CERTIFICATE_FILE), advertised)),
            sessions: Sessions::open(secret, directory),
            clients: Clients::new(secret, advertised, &passes),
            holders: shared::ShareLinkResources::new(Clients::new(secret, advertised, &passes)),
            passes,
            api: api::Resources::default(),
            _sweeping: AbortOnDropHandle::new(tokio::spawn(sweep(Weak::clone(state)))),
        });
        Dashboard { state, port_of_links: Arc::default() }
    }

    /// Serves the operator's certificate to browsers, if `args` name one.
    ///
    /// # Errors
    /// Returns a human-readable message if the certificate's files cannot be used.
    pub fn use_certificate(&self, args: &DashboardArgs) -> Result<(), String> {
        args.files().map_or(Ok(()), |(chain, key)| self.state.certificate.use_files(chain, key))
    }

    /// Sets the S3 gateway URL that is shown with new access keys. Only the first call has an effect.
    pub fn set_s3_endpoint(&self, url: String) {
        let _ = self.state.s3_endpoint.set(url);
    }

    /// Opens the port that serves only share links, if `args` name one. That port does not identify users, so
    /// no visitor can be mistaken for the local user.
    ///
    /// # Errors
    /// Returns a human-readable message if the address cannot be used.
    pub async fn serve_links(&self, args: &DashboardArgs) -> Result<(), String> {
        let Some(address) = args.links_listen else { return Ok(()) };
        let listener = server::bind(address).await.map_err(|error| error.to_string())?;
        let routes =
            page::router_of(|path| shared::ASSETS.contains(&path)).merge(shared::router(&self.state));
        let serving = tokio::spawn(server::serve(listener, routes, CancellationToken::new()));
        let _ = self.port_of_links.set(AbortOnDropHandle::new(serving));
        Ok(())
    }

    /// Returns the routes of the page and the API, to be merged with the other routes on the registry's port.
    /// The listener must also be given the dashboard as its [`Pages`].
    pub fn router(&self) -> Router {
        page::router_of(|_| true).nest("/api/v1", api::router(&self.state)).merge(shared::router(&self.state))
    }

    /// Wraps the other routes on the registry's port, so that they apply the current rights of a browser
    /// session's user.
    pub fn with_sessions(&self, routes: Router) -> Router {
        routes.route_layer(from_fn_with_state(Arc::clone(&self.state), caller::renew))
    }
}

impl Pages for Dashboard {
    fn certificate(&self) -> Arc<BrowserCertificate> {
        Arc::clone(&self.state.certificate)
    }

    fn is_public(&self, path: &str) -> bool {
        page::is_file(path) || path == "/api/v1/session" || path.starts_with(SHARE_LINKS)
    }

    fn visitor(&self, headers: &HeaderMap) -> Option<access::Caller> {
        let DashboardState { sessions, secret, .. } = &*self.state;
        Some(match sessions.at_port(sessions.cookie_in(headers)?, secret.gate(), SystemTime::now()) {
            Some(pass) => pass.caller(),
            None => access::Caller::known("browser whose session has ended", Role::Stranger),
        })
    }
}

async fn sweep(state: Weak<DashboardState>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let Some(state) = state.upgrade() else { return };
        state.sessions.sweep(state.secret.gate(), SystemTime::now());
        state.clients.sweep();
        state.holders.clients.sweep();
        // A failure has been logged, and only the times of last use are lost.
        let _ = state.sessions.save_use().await;
    }
}
