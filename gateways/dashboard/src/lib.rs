//! The dashboard on the port of the registry: its page, its logins and its HTTP API (`openapi.yaml`).
//!
//! [`link`] is what `eggsctl dashboard` asks for. `sessions` exchanges a link or a login for a cookie,
//! `passes` keeps its rights current, `caller` finds out who sends a request, `clients` connects to the
//! cluster as that user, and `api` has the routes. The routes of earlier versions, which only show the
//! cluster map, are in `eggs-shuckle`.
//!
//! Invariants, each with a test that shows it.
//!
//! - **DB-1** A link logs in one browser, once (`a_link_logs_in_once`).
//! - **DB-2** The dashboard asks the cluster with the name and role of its caller, and a session ends when
//!   that user is removed, expires or gets another role (`each_route_needs_its_role`,
//!   `a_session_ends_with_the_role_of_its_user`, `a_session_follows_the_grants_of_its_user`).
//! - **DB-3** A page of another site can neither read files nor change anything
//!   (`other_sites_trigger_nothing`).
//! - **DB-4** A browser never runs a stored file (`stored_files_are_no_pages`).
//! - **DB-5** A share link shows only its file or its tree, only with its password if it has one, and only
//!   while it lasts and its maker may read that (`a_link_shows_its_tree_and_nothing_else`,
//!   `a_link_reads_as_its_maker_until_it_ends`).
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

mod api;
mod args;
mod caller;
mod clients;
mod error;
pub mod link;
mod page;
mod passes;
mod sessions;
mod shared;
mod text;

use std::fmt;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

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
use crate::passes::Passes;
use crate::sessions::Sessions;

/// The file of the certificate that the dashboard makes for itself, in the directory of the registry.
const CERTIFICATE_FILE: &str = "dashboard.pem";
/// How often passes are renewed, and unused sessions and clients are dropped. It is much less than an epoch.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// The replica of the registry in this process. It also answers while the registry has no leader, which a
/// client does not.
pub trait Registry: fmt::Debug + Send + Sync + 'static {
    fn cluster(&self) -> Option<ClusterId>;

    /// The cluster map, and why it is out of date if it is. The error is for people.
    fn map(&self) -> BoxFuture<'_, Result<(pb::ClusterMapReply, Option<String>), String>>;
}

/// The dashboard of one replica of the registry. Clones share it.
#[derive(Debug, Clone)]
pub struct Dashboard {
    state: Arc<Shared>,
    /// It ends with the last clone.
    port_of_links: Arc<OnceLock<AbortOnDropHandle<()>>>,
}

#[derive(Debug)]
struct Shared {
    registry: Box<dyn Registry>,
    secret: Secret,
    advertised: String,
    /// Set only if this process runs a gateway: the cluster does not know where the others are.
    s3_endpoint: OnceLock<String>,
    certificate: Arc<BrowserCertificate>,
    sessions: Sessions,
    passes: Passes,
    clients: Clients,
    holders: shared::Holders,
    api: api::Resources,
    _sweeping: AbortOnDropHandle<()>,
}

impl Dashboard {
    /// Must be called within a tokio runtime. `directory` and `advertised` are those of the registry.
    pub fn new(registry: impl Registry, secret: &Secret, directory: &Path, advertised: &str) -> Dashboard {
        let passes = Passes::new(secret, advertised);
        let state = Arc::new_cyclic(|state| Shared {
            registry: Box::new(registry),
            secret: secret.clone(),
            advertised: advertised.to_owned(),
            s3_endpoint: OnceLock::new(),
            certificate: Arc::new(BrowserCertificate::own(directory.join(CERTIFICATE_FILE), advertised)),
            sessions: Sessions::new(),
            clients: Clients::new(secret, advertised, &passes),
            holders: shared::Holders::new(Clients::new(secret, advertised, &passes)),
            passes,
            api: api::Resources::default(),
            _sweeping: AbortOnDropHandle::new(tokio::spawn(sweep(Weak::clone(state)))),
        });
        Dashboard { state, port_of_links: Arc::default() }
    }

    /// Shows browsers the operator's certificate, if `args` name one.
    ///
    /// # Errors
    /// For people: its files cannot be used.
    pub fn use_certificate(&self, args: &DashboardArgs) -> Result<(), String> {
        args.files().map_or(Ok(()), |(chain, key)| self.state.certificate.use_files(chain, key))
    }

    /// Shows this URL of an S3 gateway with new access keys. Only the first call counts.
    pub fn set_s3_endpoint(&self, url: String) {
        let _ = self.state.s3_endpoint.set(url);
    }

    /// Opens the port that serves only share links, if `args` name one. It knows no users, so no visitor can
    /// pass for the local one.
    ///
    /// # Errors
    /// For people: the address cannot be used.
    pub async fn serve_links(&self, args: &DashboardArgs) -> Result<(), String> {
        let Some(address) = args.links_listen else { return Ok(()) };
        let listener = server::bind(address).await.map_err(|error| error.to_string())?;
        let routes =
            page::router_of(|path| shared::ASSETS.contains(&path)).merge(shared::router(&self.state));
        let serving = tokio::spawn(server::serve(listener, routes, CancellationToken::new()));
        let _ = self.port_of_links.set(AbortOnDropHandle::new(serving));
        Ok(())
    }

    /// The page and the API, to be merged with the other routes of the port. The port also needs the
    /// dashboard as its [`Pages`].
    pub fn router(&self) -> Router {
        page::router_of(|_| true).nest("/api/v1", api::router(&self.state)).merge(shared::router(&self.state))
    }

    /// Has other routes of the port see the present rights of a browser's user.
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
        let Shared { sessions, secret, .. } = &*self.state;
        Some(match sessions.at_port(sessions.cookie_in(headers)?, secret.gate(), Instant::now()) {
            Some(pass) => pass.caller(),
            None => access::Caller::known("browser whose session has ended", Role::Stranger),
        })
    }
}

async fn sweep(state: Weak<Shared>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let Some(state) = state.upgrade() else { return };
        state.sessions.sweep(state.secret.gate(), Instant::now());
        state.clients.sweep();
        state.holders.clients.sweep();
    }
}
