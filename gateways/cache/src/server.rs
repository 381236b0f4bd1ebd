//! Registers the cache, and serves its port for as long as the secret of the peers stays the same.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use eggs_client::{Cache, Client, ClientError, Home, Refusal};
use eggs_daemon::server::{self, Routes};
use eggs_daemon::{BoxFuture, CancellationToken, Secret};
use eggs_proto::limits::HEARTBEAT_INTERVAL;
use eggs_proto::pass::{self, Pass};
use eggs_proto::pb;
use eggs_transfer::HttpTransferBudget;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

use crate::{api, files};

/// If the cache's disk does not respond within this time, the previous usage is reported.
const USAGE_MAX: Duration = Duration::from_millis(500);

/// Configuration for [`serve`].
#[derive(Debug, Clone)]
pub struct Config {
    /// The client whose login is used for all requests.
    pub client: Client,
    /// The cache that the client uses. `for_peers` is the cache that is served to peers.
    pub own: Cache,
    pub for_peers: Cache,
    pub host: String,
    /// The address at which other hosts reach the port.
    pub advertised: String,
}

#[derive(Debug)]
pub(crate) struct CacheServerState {
    pub config: Config,
    pub home: Home,
    pub budget: HttpTransferBudget,
    pub own_entry: Mutex<pb::PeerCache>,
    /// Whether the registry has answered the last heartbeat.
    pub is_registered: Mutex<bool>,
}

/// The credentials that a program on another host needs for the REST API of all caches that share one login.
#[derive(Clone)]
pub struct Access {
    /// The token for the `Authorization: Bearer TOKEN` header.
    pub token: String,
    /// The CA certificate that signs the ports' certificates, in PEM format.
    pub certificate: String,
}

impl std::fmt::Debug for Access {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Access").finish_non_exhaustive()
    }
}

impl Access {
    /// Returns the credentials for the client's login.
    pub async fn of(client: &Client) -> Result<Access, ClientError> {
        let secret = secret_of(&Home::register(client, None, false).await?)?.to_array();
        let der = eggs_wire::authority_certificate(&secret)
            .map_err(|error| ClientError::Invalid(error.to_string()))?;
        let lines: String = der.chunks(48).map(|line| data_encoding::BASE64.encode(line) + "\n").collect();
        let certificate = format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----");
        Ok(Access { token: Pass::of_daemon().sign(&pass::key(&secret)), certificate })
    }
}

fn secret_of(caches: &pb::Caches) -> Result<Secret, ClientError> {
    let bytes = caches.secret[..]
        .try_into()
        .map_err(|_| ClientError::Protocol("the secret of the peers is not valid".to_owned()))?;
    Ok(Secret::from_bytes(bytes))
}

/// Serves until `stop` is cancelled. `ready` is called once peers can find the cache.
///
/// # Errors
/// Fails if the registry does not respond at startup, or if the login is revoked later.
pub fn serve<'a>(
    config: Config,
    listener: TcpListener,
    stop: &'a CancellationToken,
    ready: &'a (dyn Fn() + Sync),
) -> BoxFuture<'a, Result<(), ClientError>> {
    Box::pin(async move {
        let local = |error| ClientError::Local { what: "the port".to_owned(), error: Arc::new(error) };
        let own_entry = pb::PeerCache {
            host: config.host.clone(),
            address: config.advertised.clone(),
            ..Default::default()
        };
        let home = Home::new(&config.client, &config.for_peers);
        let state = Arc::new(CacheServerState {
            config,
            home,
            budget: files::budget(),
            own_entry: own_entry.into(),
            is_registered: false.into(),
        });
        let router = api::router(&state);
        let listener = listener.into_std().map_err(local)?;
        let cluster = Arc::new(OnceLock::from(state.config.client.cluster_id()));
        let mut secret = state.heartbeat().await?;
        ready();
        loop {
            secret.gate().learn_closed();
            let routes = Routes::from(router.clone()).encrypted(&secret, &cluster, &state.config.advertised);
            let until = stop.child_token();
            let port = listener.try_clone().and_then(TcpListener::from_std).map_err(local)?;
            let serving = tokio::spawn(server::serve(port, routes, until.clone()));
            let changed = stop.run_until_cancelled(state.until_secret_changes(&secret)).await;
            if changed.is_none() {
                let entry = state.own_entry.lock().clone();
                let _ = Home::register(&state.config.client, Some(entry), true).await;
            }
            until.cancel();
            let _ = serving.await;
            let Some(changed) = changed else { return Ok(()) };
            secret = changed?;
        }
    })
}

impl CacheServerState {
    /// Sends a heartbeat to the registry, and returns the peers' secret.
    pub async fn heartbeat(&self) -> Result<Secret, ClientError> {
        if let Ok(Some(usage)) = timeout(USAGE_MAX, self.home.usage()).await {
            let mut entry = self.own_entry.lock();
            entry.capacity_bytes = usage.capacity;
            entry.used_bytes = usage.used;
            metrics::gauge!("eggs_cache_peer_capacity_bytes").set(usage.capacity as f64);
            metrics::gauge!("eggs_cache_peer_used_bytes").set(usage.used as f64);
        }
        let entry = self.own_entry.lock().clone();
        let listed = Home::register(&self.config.client, Some(entry), false).await;
        if std::mem::replace(&mut *self.is_registered.lock(), listed.is_ok())
            && let Err(error) = &listed
        {
            tracing::warn!(%error, "the registry is not responding");
        }
        metrics::gauge!("eggs_cache_registered").set(f64::from(u8::from(listed.is_ok())));
        let listed = listed?;
        metrics::gauge!("eggs_cache_peers").set(listed.caches.len() as f64);
        secret_of(&listed)
    }

    /// Sends heartbeats until the peers' secret changes, which happens when the cluster starts to require
    /// logins (is closed). Returns the new secret.
    async fn until_secret_changes(&self, secret: &Secret) -> Result<Secret, ClientError> {
        loop {
            sleep(HEARTBEAT_INTERVAL).await;
            match self.heartbeat().await {
                Ok(now) if now != *secret => return Ok(now),
                Err(error) if error.refusal() == Some(Refusal::PermissionDenied) => return Err(error),
                _ => {}
            }
        }
    }
}
