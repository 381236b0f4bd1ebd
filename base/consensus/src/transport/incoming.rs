//! Accepts streams to the stores in this process. Unauthenticated peers are rejected, and a new stream from a
//! peer replaces its previous stream.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use eggs_daemon::server::{MAGIC_BYTES, Streams};
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::{StoreId, pb};
use eggs_wire::Socket;
use futures_util::StreamExt as _;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::sync::Semaphore;
use tokio_util::codec::FramedRead;
use tokio_util::sync::CancellationToken;

use super::DECODED_BYTES_MAX;
use super::farewell::{STOPPED, StreamCloseReason, refused, send_farewell};
use super::frames::{self, Frames};
use super::stream::{BUDGET_UNITS, Intake};
use crate::shared::SharedStoreState;

/// Maximum time to wait for the handshake message (greeting) on a new stream.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a handshake message (greeting), which is all that an unauthenticated peer may send.
const GREETING_BYTES_MAX: usize = 1 << 10;
/// Maximum number of rejections that are remembered so that each is logged only once.
const REFUSED_MAX: usize = 64;

/// Handles the streams from other stores on behalf of one store.
#[derive(Clone)]
pub struct PeerHandler {
    store: Arc<IncomingStreams>,
}

struct IncomingStreams {
    shared: Arc<SharedStoreState>,
    /// A token that cancels the current stream of each peer. A new stream cancels the previous one.
    streams: Mutex<BTreeMap<StoreId, CancellationToken>>,
    /// The buffer budget of each peer. All streams of a peer share it, so unprocessed data from an old stream
    /// counts against the next stream.
    buffer_budgets: Mutex<BTreeMap<StoreId, Arc<Semaphore>>>,
    refused: Mutex<BTreeSet<(u64, String)>>,
}

impl fmt::Debug for PeerHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PeerHandler").field(&self.store.shared.store).finish()
    }
}

/// Returns a handler that accepts the streams to all stores that share a port.
pub fn peer_streams(handlers: Vec<PeerHandler>) -> Arc<dyn Streams> {
    let stores = handlers.into_iter().map(|handler| (handler.store.shared.store, handler)).collect();
    Arc::new(PeerPort { stores: Arc::new(stores) })
}

struct PeerPort {
    stores: Arc<BTreeMap<StoreId, PeerHandler>>,
}

impl Streams for PeerPort {
    fn magic(&self) -> [u8; MAGIC_BYTES] {
        frames::MAGIC
    }

    fn serve(
        &self,
        stream: Socket,
        guest: Arc<eggs_daemon::server::Guest>,
        stop: CancellationToken,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let stores = Arc::clone(&self.stores);
        Box::pin(async move {
            let mut greetings =
                FramedRead::with_capacity(stream, Frames::new(GREETING_BYTES_MAX), GREETING_BYTES_MAX);
            let greeted = tokio::select! {
                greeted = greeted(&stores, &mut greetings, &guest) => greeted,
                () = stop.cancelled() => return,
            };
            let (ended, stream) = match greeted {
                Ok(None) => return,
                Ok(Some((handler, from))) => {
                    let mut batches = greetings.map_decoder(|_| Frames::new(DECODED_BYTES_MAX));
                    (handler.receive_stream(from, &mut batches, &stop).await, batches.into_inner())
                }
                Err(refusal) => (Err(refusal), greetings.into_inner()),
            };
            if let Err(StreamCloseReason(why)) = ended {
                send_farewell(stream, why).await;
            }
        })
    }
}

/// Reads and checks the handshake message (greeting) of a new stream. Returns the handler of the destination
/// store and the id of the sending store, or `None` if the stream ended without a greeting.
async fn greeted<'a>(
    stores: &'a BTreeMap<StoreId, PeerHandler>,
    greetings: &mut FramedRead<Socket, Frames<pb::PeerGreeting>>,
    guest: &eggs_daemon::server::Guest,
) -> Result<Option<(&'a PeerHandler, StoreId)>, StreamCloseReason> {
    let greeting = async {
        let mut magic = [0; MAGIC_BYTES];
        greetings.get_mut().read_exact(&mut magic).await?;
        greetings.next().await.transpose()
    };
    let greeting = tokio::time::timeout(GREETING_TIMEOUT, greeting).await;
    let greeting = greeting.map_err(|_| refused("no greeting was received"))??;
    let Some(greeting) = greeting else { return Ok(None) };
    let handler = stores.get(&StoreId(greeting.to_store));
    let handler =
        handler.ok_or_else(|| refused(format!("store {:#x} is not on this host", greeting.to_store)))?;
    let from = handler.admit(&greeting)?;
    guest.let_in();
    Ok(Some((handler, from)))
}

impl PeerHandler {
    pub(crate) fn new(shared: Arc<SharedStoreState>) -> Self {
        let store = IncomingStreams {
            shared,
            streams: Mutex::default(),
            buffer_budgets: Mutex::default(),
            refused: Mutex::default(),
        };
        PeerHandler { store: Arc::new(store) }
    }

    /// Checks a peer's handshake message (greeting), and returns the sending store if the message is valid.
    fn admit(&self, greeting: &pb::PeerGreeting) -> Result<StoreId, StreamCloseReason> {
        let refusal = match self.check(greeting) {
            Ok(from) => {
                self.store.shared.record_message_from(from);
                if !greeting.address.is_empty() {
                    self.store.shared.greeted_from(from, &greeting.address);
                }
                return Ok(from);
            }
            Err(refusal) => refusal,
        };
        let mut refused = self.store.refused.lock();
        let why = refusal.0.clone();
        if refused.len() < REFUSED_MAX && refused.insert((greeting.from_store, why.clone())) {
            let host = self.store.shared.name;
            let from = StoreId(greeting.from_store);
            tracing::warn!(host, %from, %why, "refused a peer");
        }
        Err(refusal)
    }

    fn check(&self, greeting: &pb::PeerGreeting) -> Result<StoreId, StreamCloseReason> {
        let shared = &self.store.shared;
        if greeting.version != PROTOCOL_VERSION {
            return Err(refused(format!(
                "the peer uses protocol version {}, but this host uses version {PROTOCOL_VERSION}",
                greeting.version
            )));
        }
        let joined = shared.joined.borrow();
        let Some(joined) = &*joined else {
            return Err(refused("this store is not part of a cluster yet"));
        };
        if greeting.cluster_id != joined.cluster.0[..] {
            return Err(refused(format!(
                "the peer belongs to another cluster, this one is {}",
                joined.cluster
            )));
        }
        if !joined.secret.matches(&greeting.secret) {
            return Err(refused("wrong cluster secret"));
        }
        let from = StoreId(greeting.from_store);
        if from == shared.store || from.0 == 0 {
            return Err(refused("the peer has no store id, or claims to be this store"));
        }
        if shared.stopped.is_cancelled() {
            return Err(refused(STOPPED));
        }
        if !greeting.address.is_empty()
            && let Some(known) = shared.elsewhere(from, &greeting.address)
        {
            return Err(refused(format!(
                "the peer reports its address as {}, but was at {known} a moment ago: it has moved, or is running from a copy of a data directory",
                greeting.address
            )));
        }
        Ok(from)
    }

    /// Reads a stream until it ends.
    async fn receive_stream(
        &self,
        from: StoreId,
        batches: &mut FramedRead<Socket, Frames<pb::PeerBatch>>,
        stop: &CancellationToken,
    ) -> Result<(), StreamCloseReason> {
        let replaced = CancellationToken::new();
        if let Some(before) = self.store.streams.lock().insert(from, replaced.clone()) {
            before.cancel();
        }
        let budget = {
            let mut buffer_budgets = self.store.buffer_budgets.lock();
            Arc::clone(buffer_budgets.entry(from).or_insert_with(|| Arc::new(Semaphore::new(BUDGET_UNITS))))
        };
        let intake = Intake::new(Arc::clone(&self.store.shared), from, budget);
        let ended = intake.receive(batches, &replaced, stop).await;
        let mut streams = self.store.streams.lock();
        if !replaced.is_cancelled() {
            streams.remove(&from);
        }
        ended
    }
}
