//! The settings shared by the hosts of a single-process cluster, and the services that each host runs.

use std::net::SocketAddr;
use std::time::Duration;

use eggs_daemon::{Secret, peer_user};
use eggs_proto::ClusterId;
use eggs_proto::address::is_loopback;
use tokio::net::TcpListener;

use crate::cluster::More;
use crate::error::StartError;
use crate::grown::Grown;
use crate::host::{HostServicesConfig, RunningHost};
use crate::layout::ClusterLayout;

/// The rate at which consensus snapshots are sent to replicas that are new or far behind.
const SNAPSHOT_BYTES_PER_SECOND: u64 = 64 << 20;

#[derive(Debug, Clone)]
pub(crate) struct Hosts {
    pub layout: ClusterLayout,
    pub secret: Secret,
    /// Where each host listens.
    pub addresses: Vec<SocketAddr>,
    pub read_lease: bool,
    pub janitor: Option<eggs_janitor::Settings>,
    pub more: More,
    /// The registries of hosts in other processes, as far as they were known at the start.
    pub others: Vec<String>,
}

impl Hosts {
    /// Returns the advertised address of each host, starting with those in this process.
    pub fn shuckles(&self) -> Vec<String> {
        let advertised = |(n, address): (u16, &SocketAddr)| match &self.more.advertise {
            Some((host, port)) => {
                format!("{host}:{}", port.map_or(address.port(), |port| port.saturating_add(n)))
            }
            None => address.to_string(),
        };
        (0..).zip(&self.addresses).map(advertised).chain(self.others.iter().cloned()).collect()
    }

    pub fn parts(&self, host: u32) -> HostServicesConfig {
        HostServicesConfig {
            name: ClusterLayout::name(host),
            folder: self.layout.folder(host),
            advertised: self.shuckles().swap_remove(host as usize),
            shuckles: self.shuckles(),
            secret: self.secret.clone(),
            read_lease: self.read_lease,
            snapshot_bytes_per_second: SNAPSHOT_BYTES_PER_SECOND,
            disks: self.more.index.limit(self.layout.disks_of(host), self.layout.disks),
            buckets: self.more.buckets.clone(),
            janitor: self.janitor.clone().filter(|_| !self.layout.is_read_only),
        }
    }

    /// Opens the host's remaining services and starts serving.
    pub async fn start(
        &self,
        host: u32,
        cluster: ClusterId,
        shuckle: eggs_shuckle::Service,
        listener: TcpListener,
    ) -> Result<RunningHost, StartError> {
        let parts = self.parts(host);
        let mut running = RunningHost::start(&parts, cluster, shuckle, listener).await?;
        if self.layout.hosts == 1 {
            let grown =
                Grown { listen: self.addresses[0], advertise: parts.advertised, others: self.others.clone() };
            running.follow_others(grown, parts.folder);
        }
        Ok(running)
    }

    /// Returns whether a new cluster is closed (requires logins) by default. That is the case if only
    /// programs on this machine can reach the cluster, and the kernel can identify which of them belong to
    /// the user running it.
    fn founds_closed(&self) -> bool {
        let is_local = self.addresses.iter().all(|address| is_loopback(address.ip()));
        let is_closed = is_local && peer_user::is_known();
        if is_local && !is_closed {
            tracing::warn!(
                "the kernel cannot identify connecting users, so the new cluster serves every user of this machine"
            );
        }
        is_closed
    }

    /// Opens a host's registry store. If `founds` is set, this registry founds the cluster alone and the
    /// others join it.
    pub async fn open_shuckle(&self, host: u32, founds: bool) -> Result<eggs_shuckle::Service, StartError> {
        let config = eggs_shuckle::Config {
            peers: if founds { Vec::new() } else { self.shuckles() },
            // A restored cluster has one host, whatever number it was created with.
            replicas: if self.layout.is_restored { 0 } else { self.layout.hosts },
            // If all hosts are in this process, do not wait for an unresponsive one, because it has stopped
            // and may come back on another port.
            patience: if self.others.is_empty() { Duration::ZERO } else { eggs_shuckle::Config::PATIENCE },
            closed: founds && (self.more.closed || self.founds_closed()),
            ..self.parts(host).shuckle()
        };
        let service = eggs_shuckle::Service::open(config).await?;
        let unusable = |why| StartError::Io { path: "dashboard".into(), error: std::io::Error::other(why) };
        service.dashboard().use_certificate(&self.more.certificate).map_err(unusable)?;
        if let Some(endpoint) = &self.more.s3_endpoint {
            service.dashboard().set_s3_endpoint(endpoint.clone());
        }
        if host == 0 {
            service.dashboard().serve_links(&self.more.certificate).await.map_err(unusable)?;
        }
        Ok(service)
    }
}
