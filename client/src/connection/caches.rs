//! Tracks the peer caches served by hosts that use this client's login, and the connections to them.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use eggs_client_core::peers::Sources;
use eggs_proto::pb::{self, registry_reply, registry_request};
use eggs_wire::{Channel, Trust};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::connection::peer::connect;
use crate::connection::shared::ClientShared;
use crate::error::{ClientError, Result};

/// Age after which the list of peers is refreshed in the background on its next use.
const LIST_AGE_MAX: Duration = Duration::from_secs(3);
/// How long the first read waits for the list of peers.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// How a client reads from the caches of other hosts ([`Client::use_peers`](crate::Client::use_peers)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerSettings {
    /// How long a peer may take to fetch a range of data before the client also fetches that range itself.
    /// The default is 30 s.
    pub timeout: Duration,
    /// The assumed speed of the peers in bytes per second, until it has been measured. The default is 200
    /// MB/s.
    pub rate: u64,
    /// Whether a long read uses the disks or the bucket in addition to slow peers. The default is true.
    pub hybrid: bool,
}

impl Default for PeerSettings {
    fn default() -> PeerSettings {
        PeerSettings { timeout: Duration::from_secs(30), rate: 200_000_000, hybrid: true }
    }
}

#[derive(Debug, Default)]
pub(crate) struct PeerCaches {
    pub settings: OnceLock<PeerSettings>,
    pub sources: Mutex<Sources>,
    /// The group of peer caches, with the time when the list of its members was last requested.
    group: OnceCell<Mutex<(Instant, Arc<PeerCacheGroup>)>>,
}

/// The caches of one login, each with its connection.
#[derive(Debug, Default)]
pub(crate) struct PeerCacheGroup {
    pub listed: pb::Caches,
    pub channels: Vec<Channel>,
}

impl ClientShared {
    pub async fn list_caches(self: &Arc<Self>, op: pb::ListCaches, timeout: Duration) -> Result<pb::Caches> {
        match self.registry(registry_request::Op::ListCaches(op), timeout).await? {
            registry_reply::Result::Caches(caches) => Ok(caches),
            _ => Err(ClientError::other_reply("caches")),
        }
    }

    /// Returns the peer group. The group is empty if the registry does not reply, or runs an earlier version.
    pub async fn peer_group(self: &Arc<Self>) -> Arc<PeerCacheGroup> {
        let first = || async {
            Mutex::new((Instant::now(), self.renewed(&PeerCacheGroup::default()).await.unwrap_or_default()))
        };
        let (asked, group) = &mut *self.caches.group.get_or_init(first).await.lock();
        if asked.elapsed() > LIST_AGE_MAX {
            *asked = Instant::now();
            let shared = Arc::clone(self);
            let old = Arc::clone(group);
            tokio::spawn(async move {
                if let Some((new, known)) = shared.renewed(&old).await.zip(shared.caches.group.get()) {
                    known.lock().1 = new;
                }
            });
        }
        Arc::clone(group)
    }

    /// Fetches the list of caches again, reusing the connections of `old` that are still valid.
    pub async fn renewed(self: &Arc<Self>, old: &PeerCacheGroup) -> Option<Arc<PeerCacheGroup>> {
        let mut listed = self.list_caches(pb::ListCaches::default(), LIST_TIMEOUT).await.ok()?;
        // Peers only receive an access token (pass) for the peer group, never a token for the cluster (CA-4).
        let trust = Trust::of_secret(listed.secret[..].try_into().ok()?);
        trust.close();
        let is_same_group = old.listed.secret == listed.secret;
        let mut channels = Vec::new();
        listed.caches.retain(|cache| {
            let known = old.listed.caches.binary_search_by(|known| known.address.cmp(&cache.address)).ok();
            let channel = match known.filter(|_| is_same_group) {
                Some(index) => Some(old.channels[index].clone()),
                None => connect(self, &cache.address, Some(&trust)).ok().map(|peer| peer.bulk),
            };
            channel.map(|channel| channels.push(channel)).is_some()
        });
        Some(Arc::new(PeerCacheGroup { listed, channels }))
    }
}
