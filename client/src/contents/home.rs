//! The server side of `from_peers`, which serves the chunks of files (pieces) that this host is responsible
//! for caching. Each chunk is fetched once for all waiting requests, and never from another peer.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_client_core::cache::{Cells, SpanFile};
use eggs_client_core::peers::piece_at;
use eggs_client_core::span::StoredSpan;
use eggs_proto::limits::{DATA_MESSAGE_BYTES, HEARTBEAT_INTERVAL};
use eggs_proto::pb::fetch_block_reply::Part;
use eggs_proto::{BlockError, BlockId, InodeId, ServiceError, pb};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::time::timeout;

use crate::Client;
use crate::cache::{Cache, CacheLookup, CacheUsage, Partition};
use crate::contents::reader::join;
use crate::contents::span_reader::{SpanReadTarget, SpanReader};
use crate::error::Result;

/// Maximum number of chunks (pieces) being fetched or stored in the cache. `ANSWERS_MAX` limits the requests
/// being served. Each chunk or request typically uses 4 MiB.
const FETCHES_MAX: usize = 32;
const ANSWERS_MAX: usize = 128;
/// Maximum time that a fetched chunk stays in memory waiting for a slow disk or a slow reader.
const HOLD_MAX: Duration = Duration::from_secs(10);
/// How long to keep waiting for a cache lookup that is already late.
const LATE_LOOKUP_TIMEOUT: Duration = Duration::from_millis(200);

/// Receives the bytes of a chunk (piece) once they have been fetched. The sender is dropped if the fetch
/// fails.
type Fetching = watch::Receiver<Option<Bytes>>;

/// The peer cache server of `eggsctl cache serve`, without the network listener.
#[derive(Debug, Clone)]
pub struct Home(Arc<HomeInner>);

#[derive(Debug)]
struct HomeInner {
    client: Client,
    partition: Partition,
    fetching: Mutex<HashMap<(BlockId, u32), Fetching>>,
    fetches: Semaphore,
    answers: Semaphore,
}

impl Home {
    /// Creates a server that fetches chunks of files for peers, and stores them in `cache`.
    pub fn new(client: &Client, cache: &Cache) -> Home {
        let fetches = Semaphore::new(FETCHES_MAX);
        let answers = Semaphore::new(ANSWERS_MAX);
        let (client, partition) = (client.clone(), client.partition_in(cache));
        Home(Arc::new(HomeInner { client, partition, fetching: Mutex::default(), fetches, answers }))
    }

    /// Sends a heartbeat for the cache in `register`, if one is given. Returns the caches of this login, and
    /// their shared secret.
    pub async fn register(
        client: &Client,
        register: Option<pb::PeerCache>,
        has_ended: bool,
    ) -> Result<pb::Caches> {
        let op = pb::ListCaches { register, has_ended, ..Default::default() };
        client.shared.list_caches(op, HEARTBEAT_INTERVAL).await
    }

    /// Returns the usage of the cache for peers, or `None` if its directory cannot be read.
    pub async fn usage(&self) -> Option<CacheUsage> {
        self.0.partition.usage().await.ok()
    }

    pub fn answer(&self, request: pb::ReadPiece) -> mpsc::Receiver<pb::FetchBlockReply> {
        let ((sender, receiver), home) = (mpsc::channel(1), self.clone());
        tokio::spawn(async move {
            let send = async |part| {
                matches!(
                    timeout(HOLD_MAX, sender.send(pb::FetchBlockReply { part: Some(part) })).await,
                    Ok(Ok(()))
                )
            };
            let answering = async {
                let _place = home.0.answers.acquire().await;
                let action = request.action();
                let is_fetching =
                    || {
                        drop(sender.try_send(pb::FetchBlockReply {
                            part: Some(Part::Error(BlockError::Busy.bare())),
                        }));
                    };
                let mut bytes = match home.find(request, is_fetching).await {
                    Ok(bytes) if action == pb::PieceAction::Read => bytes,
                    Ok(_) => Bytes::new(),
                    Err(error) => return send(Part::Error(error.bare())).await,
                };
                while !bytes.is_empty() {
                    if !send(Part::Data(bytes.split_to(bytes.len().min(DATA_MESSAGE_BYTES)))).await {
                        return false;
                    }
                }
                send(Part::Crc(0)).await
            };
            tokio::select! {
                _ = answering => {}
                () = sender.closed() => {}
            }
        });
        receiver
    }

    async fn find(&self, request: pb::ReadPiece, is_fetching: impl FnOnce()) -> Result<Bytes, BlockError> {
        let action = request.action();
        let range = request.offset..request.offset.saturating_add(request.length);
        let span =
            request.span.and_then(|span| StoredSpan::from_wire(span).ok()).ok_or(BlockError::Malformed)?;
        let piece = piece_at(&span, range.start).filter(|piece| range.end <= piece.end);
        let (piece, cells) = piece.zip(Cells::of(&span, range)).ok_or(BlockError::OutOfRange)?;
        let key = (cells.block, piece.start);
        let mut fetching = self.0.fetching.lock().get(&key).cloned();
        if fetching.is_none() {
            if let Some(bytes) = self.lookup(&cells, span.storage_class).await {
                return Ok(bytes);
            }
            if action != pb::PieceAction::Look {
                fetching = Some(self.fetch(InodeId(request.file), span, key, piece.clone()));
            }
        }
        let mut fetching = fetching.ok_or(BlockError::UnknownBlock)?;
        is_fetching();
        let bytes = fetching.wait_for(Option::is_some).await.ok().and_then(|bytes| bytes.clone());
        let within = (cells.range.start - piece.start) as usize..(cells.range.end - piece.start) as usize;
        bytes.filter(|bytes| within.end <= bytes.len()).map(|bytes| bytes.slice(within)).ok_or(BlockError::Io)
    }

    /// Looks up cells in the cache for peers, and then in the cache of this host's own programs.
    async fn lookup(&self, cells: &Cells, class: u8) -> Option<Bytes> {
        for partition in [&self.0.partition].into_iter().chain(self.0.client.shared.partition.get()) {
            let is_late = Notify::new();
            tokio::select! {
                biased;
                looked = partition.lookup(cells.clone(), cells.range.clone(), class, || is_late.notify_one()) => if let CacheLookup::Hit(bytes) = looked {
                    return Some(bytes);
                },
                // Wait a little longer, because reading from a busy cache disk is still cheaper than fetching
                // from the cluster.
                () = async { is_late.notified().await; tokio::time::sleep(LATE_LOOKUP_TIMEOUT).await } => {}
            }
        }
        None
    }

    fn fetch(&self, file: InodeId, span: StoredSpan, key: (BlockId, u32), piece: Range<u32>) -> Fetching {
        let begin = || {
            let ((sender, receiver), home) = (watch::channel(None), Arc::clone(&self.0));
            tokio::spawn(async move {
                let _place = home.fetches.acquire().await;
                let cached = SpanFile { block: key.0, span_bytes: span.size };
                let reading = SpanReader::new(&home.client, file, &format!("inode {file}"));
                if let Ok(Some(bytes)) = reading.read(&Arc::new(span), SpanReadTarget::Bytes(piece)).await {
                    let bytes = join(bytes);
                    sender.send_replace(Some(bytes.clone()));
                    let _ = timeout(HOLD_MAX, home.partition.store(cached, key.1, bytes)).await;
                }
                home.fetching.lock().remove(&key);
            });
            receiver
        };
        self.0.fetching.lock().entry(key).or_insert_with(begin).clone()
    }
}
