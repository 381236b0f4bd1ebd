//! Hedged reads: which blocks a read skips from the start, and when it stops relying on a block that it has
//! requested (CL-13, CL-22).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use eggs_client_core::fetch_queue::{LONG_FETCH_BYTES, Source, passed_over};
use eggs_client_core::read::{Fetch, Standing};
use eggs_client_core::silence::LOOK_EVERY;
use eggs_client_core::slow_hosts::TransferProgress;
use eggs_client_core::span::{Body, StoredSpan};
use eggs_proto::BlockServiceId;
use eggs_proto::limits::CLASS_HDD;

use super::{SpanReadTarget, SpanReader};
use crate::connection::shared::ClientShared;
use crate::contents::fetching::Fetching;

impl SpanReader {
    /// Returns the disks that a long read skips, because this client has more bytes queued for their hosts
    /// than for other hosts.
    pub(super) fn crowded(
        &self,
        span: &StoredSpan,
        wanted: &SpanReadTarget,
        standing: impl Fn(BlockServiceId) -> Standing,
    ) -> Vec<BlockServiceId> {
        let shared = &self.client.shared;
        let (Body::Blocks { layout, blocks }, SpanReadTarget::Bytes(range)) = (&span.body, wanted) else {
            return Vec::new();
        };
        let bytes = (range.len() / layout.data()) as u64;
        let is_long = bytes >= LONG_FETCH_BYTES && range.len() >= layout.stripe_size();
        // Do not switch between hard disks, because that would waste the data that a disk has already read
        // ahead.
        if !is_long || !shared.options.hedge || span.storage_class == CLASS_HDD {
            return Vec::new();
        }
        let map = shared.cached_map();
        let good = blocks.iter().enumerate().filter(|(_, block)| standing(block.service) == Standing::Good);
        let mut sources = good
            .filter_map(|(index, block)| {
                let peer = map.service(block.service)?;
                let queued_bytes = peer.fetch_queue.lock().bytes();
                let is_parity = index >= layout.data() && !layout.is_mirrored();
                Some(Source { disk: block.service, host: &peer.address, queued_bytes, is_parity })
            })
            .collect::<Vec<_>>();
        if sources.iter().all(|source| source.host == sources[0].host) {
            return Vec::new();
        }
        let first = shared.turn() % sources.len();
        sources.rotate_left(first);
        passed_over(sources, layout.data(), bytes)
    }
}

/// Watches the fetches of one read.
pub(super) struct FetchMonitor<'a> {
    shared: &'a Arc<ClientShared>,
    all: Vec<Arc<Fetching>>,
    late: Vec<u32>,
    /// The most recent late fetch, if continuing it would only waste network bandwidth once other blocks are
    /// requested in its place.
    behind: Option<Arc<Fetching>>,
    paused: Vec<Arc<Fetching>>,
}

enum FetchStatus {
    Stalled,
    Behind,
    RecheckIn(Duration),
}

impl FetchMonitor<'_> {
    pub fn new(shared: &Arc<ClientShared>) -> FetchMonitor<'_> {
        FetchMonitor { shared, all: Vec::new(), late: Vec::new(), behind: None, paused: Vec::new() }
    }

    pub fn add(&mut self, fetch: Fetch) -> Arc<Fetching> {
        // Pause the late fetch, unless the new fetch goes to a disk that is down. Such a fetch is a last
        // resort, and replaces nothing.
        if let Some(behind) = self.behind.take_if(|_| self.shared.cached_map().readable(fetch.service)) {
            behind.is_paused.send_replace(true);
            self.paused.push(behind);
        }
        let fetching = Arc::new(Fetching::new(self.shared.map(), fetch));
        self.all.push(Arc::clone(&fetching));
        fetching
    }

    /// Waits until another fetch is late, and returns its id. Call it again whenever a fetch has ended.
    pub async fn next_late(&mut self) -> u32 {
        /// Delay before the first check. Most reads finish sooner, and are never evaluated.
        const FIRST_CHECK_AFTER: Duration = Duration::from_millis(2);
        self.behind = None;
        // The read is still incomplete although every fetch has ended or is late, so resume the paused
        // fetches.
        if self.all.iter().all(|it| it.has_ended() || self.late.contains(&it.fetch.id)) {
            self.paused.drain(..).for_each(|paused| _ = paused.is_paused.send_replace(false));
        }
        let mut pause = FIRST_CHECK_AFTER;
        loop {
            tokio::time::sleep(std::mem::replace(&mut pause, LOOK_EVERY)).await;
            for fetching in self.all.iter().filter(|it| !it.has_ended()) {
                let id = fetching.fetch.id;
                if self.late.contains(&id) {
                    continue;
                }
                match self.judge(fetching) {
                    FetchStatus::RecheckIn(time) => pause = pause.min(time),
                    verdict => {
                        self.behind = matches!(verdict, FetchStatus::Behind).then(|| Arc::clone(fetching));
                        self.late.push(id);
                        return id;
                    }
                }
            }
        }
    }

    fn judge(&self, fetching: &Fetching) -> FetchStatus {
        let Fetch { id, service, length, .. } = fetching.fetch;
        let others =
            || self.all.iter().filter(|other| other.fetch.id != id && !self.late.contains(&other.fetch.id));
        let own = fetching.transfer();
        let mut compared = one_for_each_host(fetching, others());
        let is_alone = compared.is_empty();
        let mut latencies = self.shared.latencies.lock();
        if is_alone {
            compared.extend(latencies.others(length).map(|took| TransferProgress {
                done: own.length,
                host_bytes: 0,
                took,
                ..own
            }));
        }
        // This host delivers so little that hedging its fetch wastes little bandwidth, so the hedge is not
        // charged to the hedging budget.
        if own.is_far_behind(&compared) {
            return FetchStatus::Behind;
        }
        let Some(wait) = fetching.wait() else {
            let is_slow = latencies.is_slow(service, self.shared.elapsed());
            return if is_slow { FetchStatus::Behind } else { FetchStatus::RecheckIn(LOOK_EVERY) };
        };
        let most = self.shared.options.hedge_after_max;
        let usual = latencies.hedge_after(service, length, most);
        // While no other block has arrived either, the client's own network link is the likely cause of the
        // delay.
        let quickest = others().filter(|other| other.has_ended()).map(|other| other.took()).min();
        let patience =
            quickest.map_or(if is_alone { usual } else { most }, |took| (2 * took).clamp(usual, most));
        let stalled = wait.stalled_for();
        if stalled < patience {
            return FetchStatus::RecheckIn(patience.saturating_sub(stalled));
        }
        if stalled >= most || latencies.pay() {
            FetchStatus::Stalled
        } else {
            FetchStatus::RecheckIn(most.saturating_sub(stalled))
        }
    }
}

/// Returns one transfer per other host, for comparison. The client's own host may have half of the blocks and
/// reveals nothing about the network, so each host counts only once.
fn one_for_each_host<'a>(
    own: &Fetching,
    others: impl Iterator<Item = &'a Arc<Fetching>>,
) -> Vec<TransferProgress> {
    let host = |fetching: &Fetching| fetching.peer().map(|peer| Arc::clone(&peer.address));
    let mut hosts = others.map(|other| (host(other), other.transfer())).collect::<BTreeMap<_, _>>();
    if hosts.len() > 1 {
        hosts.remove(&host(own));
    }
    hosts.into_values().collect()
}
