//! Runs a replicated service as a daemon. `eggs-shard` and `eggs-crossdir` differ only in their
//! [`StoreService`].

use std::sync::Arc;

use axum::Router;
use eggs_consensus::peer_streams;
use eggs_daemon::args::{ClusterArgs, CommonArgs, DataArgs, HostArgs, ReplicaArgs};
use eggs_daemon::server::{self, Routes};
use eggs_daemon::{BoxFuture, CancellationToken, Secret, metrics, systemd};

use crate::start::StartError;
use crate::store::{Config, Store};

/// A service that keeps its data in a [`Store`]. Both the service's own daemon and the embedded cluster run
/// it through this trait.
pub trait StoreService: Sized + Send + Sync + 'static {
    /// Opens the data directory and applies the log to the state of every replica. Blocks; must be called
    /// within a tokio runtime, on a thread that may block.
    ///
    /// # Errors
    /// See [`Store::open`].
    fn open(config: Config) -> Result<Self, StartError>;

    fn store(&self) -> &Store;

    /// Returns the service's HTTP routes, excluding the store-to-store routes (see [`Store::peers`]).
    fn router(&self) -> Router;

    /// Joins the cluster, registers under the address `advertised`, and runs until `stop` is cancelled.
    /// Transfers its leaderships before it returns.
    ///
    /// # Errors
    /// Returns an error if a failure cannot be solved by retrying, or if the consensus thread exits.
    fn run<'a>(
        &'a self,
        advertised: &'a str,
        stop: CancellationToken,
    ) -> BoxFuture<'a, Result<(), StartError>>;

    /// Finishes the accepted requests and makes the state durable. Blocks until both are done.
    fn stop(self);
}

/// The settings of the daemon of a [`StoreService`].
#[derive(Debug, clap::Args)]
pub struct StoreArgs {
    #[command(flatten)]
    pub common: CommonArgs,
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    host: HostArgs,
    #[command(flatten)]
    replica: ReplicaArgs,
}

impl StoreArgs {
    /// Binds the port, opens the service, and serves until `stop` is cancelled. Errors are one-line messages
    /// for the operator.
    pub async fn serve<S: StoreService>(self, stop: CancellationToken) -> anyhow::Result<()> {
        let secret = Secret::load(&self.cluster.secret_file)?;
        let host = self.host.name().map_err(anyhow::Error::msg)?;
        let listener = server::bind(self.common.listen).await?;
        let address = listener.local_addr()?;
        let advertised =
            self.common.advertised(address, &self.cluster.shuckle).await.map_err(anyhow::Error::msg)?;
        let config = Config {
            data: self.data.data,
            secret,
            shuckle: self.cluster.shuckle,
            host,
            read_lease: self.replica.read_lease,
            snapshot_bytes_per_second: self.replica.snapshot_bytes_per_second(),
        };
        let service = Arc::new(tokio::task::spawn_blocking(|| S::open(config)).await??);
        let health = Arc::downgrade(&service);
        let health = move || health.upgrade().ok_or("stopping")?.store().health();
        let router = service.router().merge(metrics::router(health));
        tracing::info!(%address, "listening");
        systemd::ready();
        // Keep the port open until other hosts have taken over the leaderships.
        let close = CancellationToken::new();
        let routes = Routes::from(router).with(peer_streams(vec![service.store().peers()]));
        let routes = service.store().encrypted(routes, &advertised);
        let served = tokio::spawn(server::serve(listener, routes, close.clone()));
        let result = service.run(&advertised, stop).await;
        close.cancel();
        served.await?;
        if let Some(service) = Arc::into_inner(service) {
            tokio::task::spawn_blocking(|| service.stop()).await?;
        }
        Ok(result?)
    }
}

/// Implements the inherent methods that a service had in 0.2.0, which callers can use without importing
/// [`StoreService`].
#[doc(hidden)]
#[macro_export]
macro_rules! methods_of_0_2_0 {
    ($service:ty) => {
        #[doc(hidden)]
        impl $service {
            pub fn open(config: $crate::Config) -> Result<Self, $crate::StartError> {
                $crate::StoreService::open(config)
            }
            pub fn router(&self) -> axum::Router {
                $crate::StoreService::router(self)
            }
            pub fn peers(&self) -> eggs_consensus::PeerHandler {
                self.store.peers()
            }
            pub fn encrypted(
                &self,
                routes: eggs_daemon::server::Routes,
                advertised: &str,
            ) -> eggs_daemon::server::Routes {
                self.store.encrypted(routes, advertised)
            }
            pub fn health(&self) -> Result<(), String> {
                self.store.health()
            }
            pub fn run<'a>(
                &'a self,
                advertised: &'a str,
                stop: eggs_daemon::CancellationToken,
            ) -> eggs_daemon::BoxFuture<'a, Result<(), $crate::StartError>> {
                $crate::StoreService::run(self, advertised, stop)
            }
            pub fn stop(self) {
                $crate::StoreService::stop(self);
            }
        }
    };
}
