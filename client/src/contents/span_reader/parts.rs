//! Small reads fetch only parts of cells, even when they work around a slow block service (CL-34).

use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client_core::read::{CellPart, Fetch, Standing};
use eggs_client_core::span::StoredSpan;
use eggs_proto::BlockServiceId;
use futures_util::future::try_join_all;
use tokio::time::{sleep, timeout};

use super::{SpanReadTarget, SpanReader};

/// Timeout for the fetches from other blocks that substitute for a late fetch, as a multiple of one fetch's
/// usual time, and at least [`SUBSTITUTES_WAIT_MIN`]. The timeout is generous because all substitutes must
/// arrive, and the fallback of reading whole cells costs many times as much.
const SUBSTITUTES_WAIT_FACTOR: u32 = 4;
const SUBSTITUTES_WAIT_MIN: Duration = Duration::from_millis(20);

/// The partial read was not possible, so whole cells must be read.
#[derive(Debug, Default)]
pub(super) struct NeedsCells {
    /// A block service that has just kept the read waiting.
    pub late: Option<BlockServiceId>,
}

impl SpanReader {
    /// Reads a few bytes without the rest of their cells.
    pub(super) async fn read_parts(
        &self,
        span: &StoredSpan,
        wanted: &SpanReadTarget,
    ) -> Result<Vec<Bytes>, NeedsCells> {
        let shared = &self.client.shared;
        let (SpanReadTarget::Bytes(range), None) = (wanted, &self.listener) else {
            return Err(NeedsCells::default());
        };
        let parts = CellPart::plan(span, range.clone(), shared.standing(), shared.turn());
        let mut read = Vec::new();
        for part in parts.ok_or_else(NeedsCells::default)? {
            let _turn = shared.read_limit.acquire().await;
            read.push(self.read_part(span, &part).await?);
        }
        Ok(read)
    }

    async fn read_part(&self, span: &StoredSpan, part: &CellPart) -> Result<Bytes, NeedsCells> {
        let shared = &self.client.shared;
        let service = part.fetch.service;
        let standing = shared.standing()(service);
        if standing != Standing::Good {
            return Box::pin(self.substitute(span, part)).await.ok_or_else(NeedsCells::default);
        }
        let hedged = async {
            self.hedge(part.fetch).await;
            shared.counters.hedges.add(1);
            let last_chance = sleep(self.substitutes_wait(part));
            let bytes = Box::pin(self.substitute(span, part)).await;
            // If the substitute fetches from other blocks fail, keep waiting for the late fetch, which is far
            // cheaper than reading whole cells.
            if bytes.is_none() {
                last_chance.await;
            }
            bytes
        };
        tokio::select! {
            biased;
            bytes = self.fetch_part(part) => bytes.ok_or_else(NeedsCells::default),
            bytes = hedged, if shared.options.hedge => {
                shared.latencies.lock().late(service, shared.elapsed());
                bytes.ok_or(NeedsCells { late: Some(service) })
            }
            () = sleep(shared.options.block_timeout) => Err(NeedsCells { late: Some(service) }),
        }
    }

    /// Completes when a fetch should be hedged: as soon as it is late if the hedge budget allows, and
    /// otherwise after `hedge_after_max`.
    async fn hedge(&self, fetch: Fetch) {
        let latencies = &self.client.shared.latencies;
        let most = self.client.shared.options.hedge_after_max;
        let after = latencies.lock().hedge_after(fetch.service, fetch.length, most);
        sleep(after).await;
        if !latencies.lock().pay() {
            sleep(most.saturating_sub(after)).await;
        }
    }

    /// Recovers part of a cell from the other blocks of its span.
    async fn substitute(&self, span: &StoredSpan, part: &CellPart) -> Option<Bytes> {
        let shared = &self.client.shared;
        let substitutes = part.substitutes(span, shared.standing())?;
        let wait = self.substitutes_wait(part);
        let mut fetches = Vec::new();
        for other in &substitutes.parts {
            fetches.push(async move { self.fetch_part(other).await.ok_or(()) });
        }
        let fetched = timeout(wait, try_join_all(fetches)).await.ok()?.ok()?;
        let bytes = substitutes.combine(&fetched)?;
        shared.counters.reconstructions.add(substitutes.rebuilds().into());
        Some(bytes)
    }

    fn substitutes_wait(&self, part: &CellPart) -> Duration {
        let (shared, Fetch { service, length, .. }) = (&self.client.shared, part.fetch);
        let usual = shared.latencies.lock().hedge_after(service, length, shared.options.hedge_after_max);
        usual.saturating_mul(SUBSTITUTES_WAIT_FACTOR).max(SUBSTITUTES_WAIT_MIN)
    }

    async fn fetch_part(&self, part: &CellPart) -> Option<Bytes> {
        let shared = &self.client.shared;
        let started = Instant::now();
        let bytes = shared.fetch_part(part).await?;
        shared.fetch_answered(part.fetch.service, part.fetch.length, started.elapsed());
        Some(bytes)
    }
}
