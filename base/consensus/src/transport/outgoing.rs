//! Maintains the outgoing streams to the other stores.

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use eggs_consensus_core::PeerBatch;
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::{StoreId, pb};
use eggs_wire::{SLOW_HOST_MAX, open_within};
use rustix::net::sockopt;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio_util::either::Either;

use super::farewell::read_farewell;
use super::frames;
use super::link::{self, PeerLink};
use crate::shared::{ClusterCredentials, SharedStoreState};

/// Timeout for one connection attempt. Connecting within a cluster takes one round trip. If it takes longer
/// than this, packets were lost, and a new attempt succeeds sooner than the kernel's retransmissions, which
/// keep backing off.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The TCP user timeout: the kernel closes a connection whose data stays unacknowledged or unread for this
/// long. Heartbeats ensure that there is always data. With a shorter timeout, a peer that is stalled by its
/// disk would lose the data that it has not read yet.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(3);
/// After a stream breaks, how long to wait for the message in which the peer gives its reason for closing it.
const FAREWELL_WAIT: Duration = Duration::from_millis(100);
/// Bounds of the backoff between attempts to open a stream. The backoff doubles after each attempt, and the
/// actual delay is a random time below it.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A stream that lasted this long counts as healthy, and resets the backoff.
const GOOD_STREAM: Duration = Duration::from_secs(2);

/// The streams to all peers; owned by the consensus thread.
pub(crate) struct PeerOutbox {
    shared: Arc<SharedStoreState>,
    runtime: tokio::runtime::Handle,
    peers: BTreeMap<StoreId, OutgoingPeer>,
}

struct OutgoingPeer {
    link: Arc<PeerLink>,
    task: AbortHandle,
}

impl Drop for OutgoingPeer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl PeerOutbox {
    pub(crate) fn new(shared: Arc<SharedStoreState>, runtime: tokio::runtime::Handle) -> Self {
        PeerOutbox { shared, runtime, peers: BTreeMap::new() }
    }

    /// Queues a batch for a store. Returns false if its messages were dropped because the queue is full.
    pub(crate) fn send(&mut self, to: StoreId, batch: PeerBatch) -> bool {
        let peer = self.peers.entry(to).or_insert_with(|| {
            let link = Arc::new(PeerLink::new(&self.shared.labels, to));
            let sender = PeerSender {
                shared: Arc::clone(&self.shared),
                link: Arc::clone(&link),
                to,
                last_logged_reason: None,
            };
            OutgoingPeer { link, task: self.runtime.spawn(sender.run()).abort_handle() }
        });
        peer.link.push(batch)
    }
}

/// The task that maintains the stream to one store.
struct PeerSender {
    shared: Arc<SharedStoreState>,
    link: Arc<PeerLink>,
    to: StoreId,
    /// The last logged reason why a stream ended.
    last_logged_reason: Option<String>,
}

impl PeerSender {
    async fn run(mut self) {
        let mut joined = self.shared.joined.subscribe();
        let mut addresses = self.shared.addresses.subscribe();
        let mut backoff = BACKOFF_MIN;
        loop {
            // The `else` branch is never taken, because both watch senders are in `shared`, which this task
            // keeps alive.
            let Some((joined, address)) = self.wait_for_destination(&mut joined, &mut addresses).await else {
                return;
            };
            self.link.wait().await;
            let started = Instant::now();
            tokio::select! {
                why = self.exchange(joined, &address) => self.ended(&address, why),
                () = moved(&mut addresses, self.to, &address) => {
                    tracing::debug!(host = self.shared.name, peer = %self.to, "peer moved");
                }
            }
            self.link.clear();
            let to = self.to;
            self.shared.inbox.notify(|notices| {
                notices.unreachable.insert(to);
            });
            if started.elapsed() > GOOD_STREAM {
                backoff = BACKOFF_MIN;
                self.last_logged_reason = None;
            }
            tokio::select! {
                () = tokio::time::sleep(jittered(backoff)) => backoff = (backoff * 2).min(BACKOFF_MAX),
                () = moved(&mut addresses, self.to, &address) => backoff = BACKOFF_MIN,
            }
        }
    }

    /// Waits until the cluster and the address of the peer are known.
    async fn wait_for_destination(
        &self,
        joined: &mut watch::Receiver<Option<ClusterCredentials>>,
        addresses: &mut watch::Receiver<Arc<BTreeMap<StoreId, String>>>,
    ) -> Option<(ClusterCredentials, String)> {
        let joined = joined.wait_for(Option::is_some).await.ok()?.clone()?;
        let address = addresses.wait_for(|known| known.contains_key(&self.to)).await.ok()?;
        let address = address.get(&self.to)?.clone();
        Some((joined, address))
    }

    /// Connects to the peer, sends the handshake and then the queued messages until the stream ends, and
    /// returns why it ended.
    async fn exchange(&self, joined: ClusterCredentials, address: &str) -> String {
        let trust = Some(joined.secret.trust());
        let socket = match open_within(trust, &frames::MAGIC, SLOW_HOST_MAX, || connect(address)).await {
            Ok(socket) => socket,
            Err(error) => return format!("cannot connect: {error}"),
        };
        let is_plain = matches!(socket, Either::Left(_));
        let greeting = pb::PeerGreeting {
            version: PROTOCOL_VERSION,
            cluster_id: joined.cluster.0.to_vec().into(),
            secret: joined.secret.to_bytes(),
            from_store: self.shared.store.0,
            to_store: self.to.0,
            address: self.shared.address(self.shared.store).unwrap_or_default(),
        };
        let mut hello = BytesMut::from(&frames::MAGIC[..]);
        frames::encode(&greeting, &mut hello);
        let (reader, mut writer) = tokio::io::split(socket);
        let write = async {
            match link::write(&mut writer, &hello).await {
                Ok(()) => self.link.pump(&mut writer).await,
                Err(error) => error,
            }
        };
        let mut farewell = pin!(read_farewell(reader));
        let error = tokio::select! {
            biased;
            // Poll this branch first, so that the cluster secret is not sent over an unencrypted connection
            // once that is no longer allowed (WI-11, WI-14).
            why = joined.secret.trust().plain_ends(), if is_plain => return why.to_string(),
            farewell = &mut farewell => return match farewell {
                Ok(Some(farewell)) => farewell,
                Ok(None) => "the peer closed the stream".to_owned(),
                Err(error) => error.to_string(),
            },
            error = write => error,
        };
        match tokio::time::timeout(FAREWELL_WAIT, farewell).await {
            Ok(Ok(Some(farewell))) => farewell,
            _ => error.to_string(),
        }
    }

    /// Logs why a stream ended, unless the reason is the same as last time.
    fn ended(&mut self, address: &str, why: String) {
        if self.last_logged_reason.as_ref() != Some(&why) {
            tracing::warn!(host = self.shared.name, peer = %self.to, %address, %why, "no stream to the peer");
            self.last_logged_reason = Some(why);
        }
    }
}

async fn connect(address: &str) -> io::Result<TcpStream> {
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    let stream = connected.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "no answer"))??;
    stream.set_nodelay(true)?;
    let unacknowledged = u32::try_from(UNACKNOWLEDGED_MAX.as_millis()).unwrap_or(u32::MAX);
    sockopt::set_tcp_user_timeout(&stream, unacknowledged)?;
    Ok(stream)
}

/// Waits until the peer's address changes.
async fn moved(addresses: &mut watch::Receiver<Arc<BTreeMap<StoreId, String>>>, to: StoreId, address: &str) {
    // Ignore the error: the watch sender outlives this call, and no address could change without it.
    let _ = addresses.wait_for(|known| known.get(&to).is_none_or(|known| known != address)).await;
}

fn jittered(backoff: Duration) -> Duration {
    // If no entropy is available, wait for the full backoff without jitter.
    let drawn = getrandom::u32().unwrap_or(u32::MAX);
    backoff.mul_f64(0.5 + f64::from(drawn) / f64::from(u32::MAX) / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jittered_backoff_stays_within_its_bounds() {
        for _ in 0..100 {
            let drawn = jittered(BACKOFF_MAX);
            assert!(drawn >= BACKOFF_MAX / 2 && drawn <= BACKOFF_MAX, "{drawn:?}");
        }
    }
}
