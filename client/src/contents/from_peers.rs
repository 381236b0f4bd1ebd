//! Reads through the caches of other hosts. If a peer fails in any way, the read falls back to the cluster's
//! block services (the origin) (CA-2).

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use eggs_client_core::cache::Cells;
use eggs_client_core::peers::{self, Source};
use eggs_client_core::span::StoredSpan;
use eggs_proto::limits::CLASS_FLASH;
use eggs_proto::pb::fetch_block_reply::Part;
use eggs_proto::{BlockError, InodeId, ServiceError, pb};
use eggs_wire::{Channel, bulk};
use futures_util::future::{BoxFuture, try_join_all};
use futures_util::{StreamExt as _, stream};
use tokio::time::{sleep, timeout};

use crate::connection::caches::{PeerCacheGroup, PeerSettings};
use crate::connection::shared::ClientShared;
use crate::contents::reader::join;
use crate::contents::span_reader::{SpanReadTarget, SpanReader};
use crate::error::Result;
use crate::{Client, FileReader};

/// Number of a file's chunks (pieces) that are concurrently looked up in, or loaded into, the peer caches.
const LOOKUPS_IN_FLIGHT: usize = 8;

/// A cache that a host serves to its peers.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Peer {
    pub host: String,
    pub address: String,
    /// The capacity of the cache for peers. `used_bytes` is its current size.
    pub capacity_bytes: u64,
    pub used_bytes: u64,
}

/// The part of a file that one peer is responsible for caching (as its home).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AtPeer {
    pub peer: Peer,
    pub bytes: u64,
    /// How many of `bytes` the peer has cached.
    pub cached: u64,
}

impl From<pb::PeerCache> for Peer {
    fn from(pb::PeerCache { host, address, capacity_bytes, used_bytes }: pb::PeerCache) -> Peer {
        Peer { host, address, capacity_bytes, used_bytes }
    }
}

/// # Peer caches
impl Client {
    /// Makes this client and its clones read contents that are not on flash through the caches served by
    /// hosts with the same login, if there are any. Later calls have no effect.
    pub fn use_peers(&self, settings: PeerSettings) {
        let _ = self.shared.caches.settings.set(settings);
    }

    /// Lists the caches served by hosts with this client's login, sorted by address.
    pub async fn peers(&self) -> Result<Vec<Peer>> {
        let listed = self.shared.list_caches(pb::ListCaches::default(), self.options().timeout).await?;
        Ok(listed.caches.into_iter().map(Peer::from).collect())
    }
}

/// A guard that counts bytes as in flight from a peer or from the cluster.
struct InFlight<'a> {
    shared: &'a ClientShared,
    source: Source,
    bytes: u64,
    has_arrived: bool,
}

impl InFlight<'_> {
    fn begin(shared: &ClientShared, source: Source, bytes: u64) -> InFlight<'_> {
        shared.caches.sources.lock().begin(source, bytes, shared.elapsed());
        InFlight { shared, source, bytes, has_arrived: false }
    }

    fn end(mut self, has_arrived: bool) {
        self.has_arrived = has_arrived;
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.shared.caches.sources.lock().end(
            self.source,
            self.bytes,
            self.has_arrived,
            self.shared.elapsed(),
        );
    }
}

impl SpanReader {
    /// Like [`SpanReader::read`], but reads through the peers if there are any.
    pub async fn read_through_peers(
        &self,
        span: &Arc<StoredSpan>,
        range: Range<u32>,
    ) -> Result<Option<Vec<Bytes>>> {
        let shared = &self.client.shared;
        let settings =
            shared.caches.settings.get().filter(|_| self.uses_cache && span.storage_class != CLASS_FLASH);
        if let Some(settings) = settings.filter(|_| peers::piece_at(span, range.start).is_some())
            && let group = shared.peer_group().await
            && !group.channels.is_empty()
        {
            let parts = peers::parts(span, range).into_iter();
            let parts = try_join_all(parts.map(|part| self.read_piece(settings, &group, span, part))).await?;
            return Ok(parts.into_iter().collect::<Option<Vec<_>>>().map(|parts| parts.concat()));
        }
        self.read(span, SpanReadTarget::Bytes(range)).await
    }

    async fn read_piece(
        &self,
        settings: &PeerSettings,
        group: &PeerCacheGroup,
        span: &Arc<StoredSpan>,
        (piece, range): (u32, Range<u32>),
    ) -> Result<Option<Vec<Bytes>>> {
        let shared = &*self.client.shared;
        let class = span.storage_class;
        let bytes = range.len() as u64;
        let origin = || async {
            let flight = InFlight::begin(shared, Source::Origin(class), bytes);
            let read = self.read(span, SpanReadTarget::Bytes(range.clone())).await;
            flight.end(read.is_ok());
            read
        };
        let chosen = Cells::of(span, range.clone()).and_then(|cells| {
            let (home, sources) =
                (peers::home(&group.listed.caches, cells.block, piece)?, shared.caches.sources.lock());
            let is_left_out = sources.avoids(&group.listed.caches[home].address, shared.elapsed())
                || settings.hybrid && sources.is_origin_sooner(class, bytes, settings.rate);
            (!is_left_out)
                .then(|| (cells, home, sources.late_after(bytes, settings.rate).min(settings.timeout)))
        });
        let Some((cells, home, late_after)) = chosen else { return origin().await };
        let address = &group.listed.caches[home].address;
        let sources = &shared.caches.sources;
        let avoid = || {
            shared.counters.peer_failures.add(1);
            sources.lock().avoid(address, shared.elapsed());
        };
        let (heard, sends_for) = (
            || sources.lock().heard(address, shared.elapsed()),
            || sources.lock().sends_for(address, shared.elapsed()),
        );
        let flight = InFlight::begin(shared, Source::Peers, bytes);
        let is_fetching = AtomicBool::new(false);
        let request = request(self.file, span, &cells.range, pb::PieceAction::Read);
        let mut hedged = pin!(async {
            let late = async {
                sleep(late_after).await;
                while let Some(time) =
                    if is_fetching.load(Relaxed) { Some(settings.timeout) } else { sends_for() }
                {
                    sleep(time).await;
                }
            };
            let _ = timeout(settings.timeout, late).await;
            avoid();
            origin().await
        });
        let answer = tokio::select! {
            biased;
            answer = ask(group.channels[home].clone(), request, &is_fetching, heard) => answer,
            read = &mut hedged => return read,
        };
        let Some(read) = answer.filter(|read| cells.are(read)) else {
            flight.end(false);
            avoid();
            return origin().await;
        };
        flight.end(true);
        let was_hit = !is_fetching.load(Relaxed);
        shared.caches.sources.lock().answered(was_hit, shared.elapsed());
        if was_hit { &shared.counters.peer_hits } else { &shared.counters.peer_misses }.add(1);
        shared.counters.peer_bytes.add(bytes);
        Ok(Some(vec![read.slice(cells.within(&range))]))
    }
}

fn request(file: InodeId, span: &StoredSpan, range: &Range<u32>, action: pb::PieceAction) -> pb::ReadPiece {
    let offset = range.start;
    let length = range.end - range.start;
    pb::ReadPiece { file: file.0, span: Some(span.to_wire()), offset, length, action: action.into() }
}

/// Requests a chunk (piece) from the peer that is responsible for caching it, and returns the unverified
/// bytes. Returns `None` if the request fails.
async fn ask(
    channel: Channel,
    request: pb::ReadPiece,
    is_fetching: &AtomicBool,
    heard: impl Fn(),
) -> Option<Bytes> {
    let mut left = request.length as usize;
    let mut pieces = Vec::new();
    let mut parts = bulk::call::<_, pb::FetchBlockReply>(channel, bulk::READ_PIECE, stream::iter([request]))
        .await
        .ok()?;
    loop {
        match parts.next().await?.ok()?.part? {
            Part::Error(error) if error.code == BlockError::Busy.code() => is_fetching.store(true, Relaxed),
            Part::Error(_) => return None,
            Part::Data(data) => {
                left = left.checked_sub(data.len())?;
                pieces.push(data);
                heard();
            }
            Part::Crc(_) => return Some(join(pieces)),
        }
    }
}

/// # Peer caches
impl FileReader {
    /// Asks each peer how much it has cached of the file's chunks that it is responsible for. If `warm` is
    /// set, the peers fetch the missing chunks.
    pub fn at_peers(&self, warm: bool) -> BoxFuture<'_, Result<Vec<AtPeer>>> {
        Box::pin(async move {
            let shared = &self.resolver().reading.client.shared;
            let group = shared.renewed(&PeerCacheGroup::default()).await.unwrap_or_default();
            let patience = shared.caches.settings.get().copied().unwrap_or_default().timeout;
            let action = if warm { pb::PieceAction::Warm } else { pb::PieceAction::Look };
            let at_peer = |cache: &pb::PeerCache| AtPeer { peer: cache.clone().into(), bytes: 0, cached: 0 };
            let mut found = group.listed.caches.iter().map(at_peer).collect::<Vec<_>>();
            for (file, span) in self.resolver().spans(0..self.size()).await? {
                let looks = peers::parts(&span, 0..span.size).into_iter().filter_map(|(piece, range)| {
                    let cells =
                        Cells::of(&span, range.clone()).filter(|_| span.storage_class != CLASS_FLASH)?;
                    let home = peers::home(&group.listed.caches, cells.block, piece)?;
                    let channel = group.channels[home].clone();
                    let request = request(file, &span, &range, action);
                    Some(async move {
                        let answer =
                            timeout(patience, ask(channel, request, &AtomicBool::default(), || ())).await;
                        (home, range.len() as u64, matches!(answer, Ok(Some(_))))
                    })
                });
                let mut looks = stream::iter(looks.collect::<Vec<_>>()).buffer_unordered(LOOKUPS_IN_FLIGHT);
                while let Some((home, bytes, is_there)) = looks.next().await {
                    found[home].bytes += bytes;
                    found[home].cached += if is_there { bytes } else { 0 };
                }
            }
            Ok(found)
        })
    }
}
