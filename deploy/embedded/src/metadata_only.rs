//! Runs only the metadata stores of one host, on loopback. A backup drill runs fsck on this copy.
//!
//! The copy has no disks, buckets or janitor, and has its own secret. None of its services contacts another
//! host, and no other host would accept it.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use eggs_client::{Client, ClientBuilder, ClusterSecret};
use eggs_daemon::{BoxFuture, Secret, server};

use crate::error::StartError;
use crate::host::{HostServicesConfig, RunningHost};

/// A running metadata-only host. Stop it with [`MetadataOnly::stop`].
#[derive(Debug)]
pub struct MetadataOnly {
    host: RunningHost,
    address: String,
    secret: Secret,
}

impl MetadataOnly {
    /// Opens the metadata stores `shuckle`, `shard` and `crossdir` in `folder`, as the host `name`. They must
    /// be the only voters of their replicated groups.
    ///
    /// # Errors
    /// Fails if the stores cannot be opened, or belong to no cluster.
    pub fn start(folder: PathBuf, name: String) -> BoxFuture<'static, Result<MetadataOnly, StartError>> {
        Box::pin(async move {
            let io_error = |error| StartError::Io { path: folder.clone(), error };
            let secret = Secret::random().map_err(io_error)?;
            let listener = server::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).await?;
            let address = listener.local_addr().map_err(io_error)?.to_string();
            let parts = HostServicesConfig {
                name,
                folder,
                advertised: address.clone(),
                shuckles: vec![address.clone()],
                secret: secret.clone(),
                read_lease: false,
                snapshot_bytes_per_second: 0,
                disks: Vec::new(),
                buckets: Vec::new(),
                janitor: None,
            };
            // All hosts are in this process, so the registry waits for no other.
            let config = eggs_shuckle::Config { patience: Duration::ZERO, ..parts.shuckle() };
            let shuckle = eggs_shuckle::Service::open(config).await?;
            let cluster = shuckle.cluster();
            let cluster =
                cluster.ok_or_else(|| StartError::Ended("the registry has no cluster".to_owned()))?;
            let host = RunningHost::start(&parts, cluster, shuckle, listener).await?;
            Ok(MetadataOnly { host, address, secret })
        })
    }

    /// Returns a client builder with this host's secret.
    pub fn client(&self) -> ClientBuilder {
        Client::builder().address(&self.address).secret(ClusterSecret::new(self.secret.to_bytes()))
    }

    /// Waits until a part of the host stops unexpectedly, and returns the reason.
    pub fn failed(&mut self) -> BoxFuture<'_, StartError> {
        Box::pin(self.host.failed())
    }

    /// Closes the stores.
    pub fn stop(self) -> BoxFuture<'static, ()> {
        Box::pin(self.host.stop(false))
    }
}
