//! Reads go through the host's cache if the client has one, and writers add to it.

use std::io;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_client_core::cache::Cells;
use eggs_client_core::pieces::{Extent, SpanRange};
use eggs_client_core::span::StoredSpan;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::Notify;

use crate::cache::{Cache, CacheLookup, Partition};
use crate::contents::reader::join;
use crate::contents::resolver::EXTENTS_MAX;
use crate::contents::span_reader::SpanReader;
use crate::error::{ClientError, Result};
use crate::{Client, FileReader};

/// Number of bytes of a span that are loaded into the cache, or looked up in it, in one step.
/// `STEPS_IN_FLIGHT` steps run concurrently.
const STEP_BYTES: u32 = 4 << 20;
const STEPS_IN_FLIGHT: usize = 4;
/// How long a read keeps waiting for the cache after the read from the cluster has failed.
const LAST_CHANCE: Duration = Duration::from_secs(5);

/// How much of a file is in the host's cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cached {
    /// Number of bytes that the cache would accept. This excludes holes, tiny files and, by default, contents
    /// on flash.
    pub cacheable: u64,
    /// Number of cacheable bytes that are in the cache.
    pub cached: u64,
}

/// # The local cache
impl Client {
    /// Makes this client and its clones read from `cache` where possible, and add what they read and write to
    /// it. Only clients with the same login share contents. Later calls have no effect.
    pub fn use_cache(&self, cache: &Cache) {
        let partition = self.shared.partition.get_or_init(|| self.partition_in(cache));
        partition.takes_all.store(self.shared.offline.get().is_some(), std::sync::atomic::Ordering::Relaxed);
    }

    pub(crate) fn partition_in(&self, cache: &Cache) -> Partition {
        let user = self.shared.login().map_or_else(
            || "no-login".to_owned(),
            |login| {
                let digest = blake3::derive_key("EggsFS 2026-12-28 folder of a cache", &login.secret);
                data_encoding::HEXLOWER.encode(&digest[..8])
            },
        );
        cache.partition(&self.cluster_id().to_string(), &user)
    }

    /// Returns the contents of a small file, if the cache has all of them and responds in time.
    pub(crate) async fn small_from_cache(&self, file: &FileReader) -> Option<Bytes> {
        let partition = self.shared.partition.get()?;
        let is_late = Notify::new();
        let mut pieces = Vec::new();
        for SpanRange { span, range, .. } in file.known_spans()? {
            let cells = Cells::of(&span, range.clone()).filter(|_| partition.may_have(span.storage_class))?;
            tokio::select! {
                biased;
                looked = partition.lookup(cells, range, span.storage_class, || is_late.notify_one()) => {
                    let CacheLookup::Hit(bytes) = looked else { return None };
                    pieces.push(bytes);
                }
                () = is_late.notified() => return None,
            }
        }
        self.shared.counters.cache_hits.add(pieces.len() as u64);
        self.shared.counters.cache_hit_bytes.add(file.size());
        Some(join(pieces))
    }

    /// Offers data that was fetched directly from the cluster to the cache, if the data consists of whole
    /// cells.
    pub(crate) fn add_to_cache(&self, SpanRange { span, range, .. }: &SpanRange, pieces: &[Bytes]) {
        if let Some(partition) =
            self.shared.partition.get().filter(|partition| partition.may_have(span.storage_class))
            && let Some(cells) = Cells::of(span, range.clone()).filter(|cells| cells.range == *range)
        {
            self.shared.counters.cache_misses.add(1);
            // Copy the data, because a slice of a reply may keep the whole reply in memory.
            partition.offer(cells.file(), span.storage_class, range.start, pieces.concat().into());
        }
    }

    fn partition(&self) -> Result<&Partition> {
        self.shared.partition.get().ok_or_else(|| ClientError::Invalid("this client has no cache".to_owned()))
    }
}

impl SpanReader {
    /// Like [`SpanReader::read`], but tries the cache first. If the cache is slow, the cluster is read too,
    /// and the first result wins (CA-2).
    pub async fn read_through_cache(
        &self,
        span: &Arc<StoredSpan>,
        range: Range<u32>,
    ) -> Result<Option<Vec<Bytes>>> {
        let class = span.storage_class;
        let counters = &self.client.shared.counters;
        let partition = self
            .client
            .shared
            .partition
            .get()
            .filter(|partition| self.uses_cache && partition.may_have(class));
        let Some((partition, cells)) =
            partition.and_then(|partition| Some((partition, Cells::of(span, range.clone())?)))
        else {
            return self.read_through_peers(span, range).await;
        };
        let whole = cells.range.clone();
        let is_late = Notify::new();
        let file = cells.file();
        let within = cells.within(&range);
        let mut looking = pin!(partition.lookup(cells, range.clone(), class, || is_late.notify_one()));
        let uncached = async {
            is_late.notified().await;
            self.read_through_peers(span, range.clone()).await
        };
        let looked = tokio::select! {
            biased;
            looked = &mut looking => looked,
            read = uncached => match read {
                Ok(read) => return Ok(read),
                // The cluster may be offline while the cache is merely busy, so keep waiting for the cache.
                Err(error) => match tokio::time::timeout(LAST_CHANCE, looking).await {
                    Ok(hit @ CacheLookup::Hit(_)) => hit,
                    _ => return Err(error),
                },
            },
        };
        let bytes = match looked {
            CacheLookup::Hit(bytes) => {
                counters.cache_hits.add(1);
                counters.cache_hit_bytes.add(within.len() as u64);
                bytes
            }
            CacheLookup::Miss => {
                counters.cache_misses.add(1);
                let Some(pieces) = self.read_through_peers(span, whole.clone()).await? else {
                    return Ok(None);
                };
                let bytes = join(pieces);
                partition.offer(file, class, whole.start, bytes.clone());
                bytes.slice(within)
            }
            CacheLookup::Unwanted => return self.read_through_peers(span, range.clone()).await,
        };
        Ok(Some(vec![bytes]))
    }
}

/// # The local cache
impl FileReader {
    /// Returns how much of a range is cached, by reading and verifying the cached data. The range is
    /// truncated at the end of the file.
    pub fn cached(&self, range: Range<u64>) -> BoxFuture<'_, Result<Cached>> {
        Box::pin(self.visit_cache(range, false))
    }

    /// Reads the uncached parts of a range into the cache. A range that is larger than the cache evicts its
    /// own beginning.
    pub fn warm_cache(&self, range: Range<u64>) -> BoxFuture<'_, Result<Cached>> {
        Box::pin(self.visit_cache(range, true))
    }

    /// Removes this file from the cache, including contents that it shares with other versions. Returns the
    /// number of bytes freed.
    pub fn drop_from_cache(&self) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let partition = self.resolver().reading.client.partition()?;
            let mut freed = 0;
            for (_, span) in self.resolver().spans(0..self.size()).await? {
                if let Some(cells) = Cells::of(&span, 0..1) {
                    freed += partition.remove(cells.block).await.map_err(cache_error)?;
                }
            }
            Ok(freed)
        })
    }

    async fn visit_cache(&self, range: Range<u64>, fills: bool) -> Result<Cached> {
        let partition = self.resolver().reading.client.partition()?;
        let usage = partition.usage().await.map_err(cache_error)?;
        let mut sum = Cached::default();
        let mut at = range.start;
        let end = range.end.min(self.size());
        while at < end {
            let extents = self.resolver().extents(at..end, EXTENTS_MAX).await?;
            at += extents.iter().map(Extent::length).sum::<u64>();
            let stored = extents.iter().filter_map(Extent::stored);
            let steps: Vec<_> =
                stored.filter(|it| usage.takes(it.span.storage_class)).flat_map(steps).collect();
            let visits = stream::iter(steps).map(|(part, cells)| async move {
                let is_there = partition.has(cells.clone()).await.map_err(cache_error)?;
                if fills && !is_there {
                    let reading = SpanReader { file: part.file, ..self.resolver().reading.clone() };
                    // If the blocks have just moved, the span has a different key in the cache.
                    let Some(bytes) = reading.read_through_peers(&part.span, cells.range.clone()).await?
                    else {
                        return Ok((part.range.len() as u64, false));
                    };
                    partition
                        .store(cells.file(), cells.range.start, join(bytes))
                        .await
                        .map_err(cache_error)?;
                }
                Ok::<_, ClientError>((part.range.len() as u64, fills || is_there))
            });
            let mut visits = visits.buffer_unordered(STEPS_IN_FLIGHT);
            while let Some((bytes, is_there)) = visits.try_next().await? {
                sum.cacheable += bytes;
                sum.cached += if is_there { bytes } else { 0 };
            }
        }
        Ok(sum)
    }
}

/// Splits a range into steps that share no cell. A span without blocks has no steps.
fn steps(SpanRange { file, span, range }: &SpanRange) -> Vec<(SpanRange, Cells)> {
    let mut steps = Vec::new();
    let mut at = range.start;
    while let Some(cells) = Cells::of(span, at..range.end.min(at + STEP_BYTES)) {
        let range = at..cells.range.end.min(range.end);
        at = range.end;
        steps.push((SpanRange { file: *file, span: Arc::clone(span), range }, cells));
    }
    steps
}

fn cache_error(error: io::Error) -> ClientError {
    ClientError::Local { what: "the cache".to_owned(), error: Arc::new(error) }
}
