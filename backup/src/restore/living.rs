//! Checks whether the old cluster is still running, by contacting the hosts that the backups list. Unrelated
//! services may be listening at those addresses by now.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use eggs_daemon::registry::{RegistryCallError, greet};
use eggs_daemon::server::MUST_ENCRYPT;
use eggs_daemon::{Secret, channel};
use eggs_proto::ClusterId;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::error::{Error, Result};

const GREETINGS_IN_FLIGHT: usize = 64;
/// Maximum number of handshakes (greetings) attempted with a host that accepts connections. A single
/// handshake times out within a second, which is too short for a busy host.
const GREETINGS_MAX: usize = 10;
const CONNECT_MAX: Duration = Duration::from_secs(3);
/// A handshake that fails after at least this long is considered to have timed out, not to have been
/// rejected.
const TIMED_OUT_AFTER: Duration = Duration::from_millis(900);

/// The ids of the clusters that a restore would replace, and the addresses of their hosts.
#[derive(Debug)]
pub(super) struct OldHosts {
    pub clusters: BTreeSet<ClusterId>,
    pub addresses: BTreeSet<String>,
    pub is_closed: bool,
    pub secret: Option<Secret>,
}

impl OldHosts {
    /// Fails if one of the old clusters responds, or if a cluster responds that could be one of them.
    pub async fn check_not_running(&self) -> Result {
        let checks = stream::iter(&self.addresses).map(|address| self.check(address));
        checks.buffered(GREETINGS_IN_FLIGHT).try_collect().await
    }

    async fn check(&self, address: &str) -> Result {
        let mut answer = cluster_at(address, None).await;
        // A cluster on another machine that requires authentication (a closed cluster) reveals its id only to
        // clients that have its secret.
        if matches!(&answer, Err(RegistryCallError::Unreachable { reason, .. }) if reason == MUST_ENCRYPT) {
            answer = cluster_at(address, self.secret.as_ref()).await;
            // Backups do not show whether the secret is correct, so a cluster that rejects it could still be
            // the old cluster.
            if answer.is_err() && self.is_closed {
                return Err(Error::MayAnswer { address: address.to_owned() });
            }
        }
        match answer {
            Ok(Some(cluster)) if self.clusters.contains(&cluster) => {
                Err(Error::Answers { address: address.to_owned() })
            }
            _ => Ok(()),
        }
    }
}

async fn cluster_at(address: &str, secret: Option<&Secret>) -> Result<Option<ClusterId>, RegistryCallError> {
    let Ok(Ok(_)) = timeout(CONNECT_MAX, TcpStream::connect(address)).await else { return Ok(None) };
    let Ok(channel) = channel::connect(address, secret) else { return Ok(None) };
    for _ in 0..GREETINGS_MAX {
        let began = Instant::now();
        match greet(address, channel.clone()).await {
            Err(_) if began.elapsed() >= TIMED_OUT_AFTER => {}
            greeted => return Ok(ClusterId::from_bytes(&greeted?.cluster_id)),
        }
    }
    Ok(None)
}
