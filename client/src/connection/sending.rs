//! Tracks the blocks that a client is sending, so that new spans go to other hosts, and blocks are moved away
//! from a host that is far behind (CL-22).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use eggs_client_core::layout::Layout;
use eggs_client_core::slow_hosts::{
    CompletedCall, FetchWait, HostAddress, HostStatus, TransferProgress, is_long,
};
use eggs_client_core::write::WriteBlock;
use eggs_proto::limits::BUSY_DISKS_MAX;
use eggs_proto::{BlockId, BlockServiceId};
use eggs_wire::Channel;

use crate::connection::map::Map;
use crate::connection::shared::ClientShared;

/// Approximate number of bytes per block that a connection has accepted but not yet sent.
const BUFFERED_BYTES: u64 = 2 << 20;
/// A connection that sends fewer bytes than this during a whole timeout period counts as stalled.
const MOVING_BYTES_MIN: u64 = 64 << 10;

#[derive(Debug, Default)]
pub(crate) struct OutgoingBlocks {
    /// The blocks being sent, each with its block service and the number of bytes that its connection has
    /// accepted.
    blocks: BTreeMap<BlockId, (BlockServiceId, Arc<AtomicUsize>)>,
}

/// A guard that counts a block as being sent until the guard is dropped.
pub(crate) struct SendGuard<'a> {
    shared: &'a ClientShared,
    block: BlockId,
    pub bytes: Arc<AtomicUsize>,
}

impl SendGuard<'_> {
    /// Waits for `call` as long as the block makes progress at least once per `patience`, or a saturated link
    /// explains the lack of progress. Returns `None` if the transfer stalls.
    pub async fn while_moving<T>(
        &self,
        call: impl Future<Output = T>,
        channel: &Channel,
        patience: Duration,
    ) -> Option<T> {
        let mut call = std::pin::pin!(call);
        let mut host_bytes = 0;
        loop {
            let taken = self.bytes.load(Ordering::Relaxed);
            let before = channel.traffic().sent_bytes;
            if let Ok(result) = tokio::time::timeout(patience, &mut call).await {
                return Some(result);
            }
            if self.bytes.load(Ordering::Relaxed) > taken {
                host_bytes = 0;
                continue;
            }
            let sent = channel.traffic().sent_bytes - before;
            host_bytes += sent;
            let host_quiet_for = if sent < MOVING_BYTES_MIN { patience } else { Duration::ZERO };
            let asked_bytes = BUFFERED_BYTES * self.shared.sending.lock().blocks.len() as u64;
            let wait = FetchWait { lasts: patience, host_bytes, host_quiet_for, asked_bytes };
            if wait.stalled_for() >= patience {
                return None;
            }
        }
    }
}

impl Drop for SendGuard<'_> {
    fn drop(&mut self) {
        self.shared.sending.lock().blocks.remove(&self.block);
    }
}

impl ClientShared {
    pub fn begin_sending(&self, block: &WriteBlock) -> SendGuard<'_> {
        let bytes = Arc::default();
        self.sending.lock().blocks.insert(block.block, (block.service, Arc::clone(&bytes)));
        SendGuard { shared: self, block: block.block, bytes }
    }

    /// Returns the disks that blocks are being sent to, for `NewBlocks.busy` of a new span.
    pub fn busy_disks(&self, layout: Layout) -> Vec<u64> {
        let most = if is_long(layout) { BUSY_DISKS_MAX } else { 0 };
        self.sending.lock().blocks.values().take(most).map(|(disk, _)| disk.0).collect()
    }

    /// Returns whether this client considers the host of a disk healthy, suspect, slow or unresponsive.
    pub fn host_status(&self, disk: BlockServiceId) -> HostStatus {
        let map = self.cached_map();
        let Some(peer) = map.service(disk) else { return HostStatus::Healthy };
        self.slow_hosts.lock().status(&peer.address, self.elapsed())
    }

    /// Returns the disks that a new span should avoid because their host is slow.
    pub fn slow_disks(&self, layout: Layout) -> Vec<u64> {
        let disks = self.disks_of_slow_host(HostStatus::Slow);
        let can_leave = || self.cached_map().writable.can_spare_host(layout) || self.may_narrow(layout);
        if !disks.is_empty() && can_leave() { disks } else { Vec::new() }
    }

    /// Returns the disks of a host that new spans have avoided recently.
    pub fn suspect_disks(&self) -> Vec<u64> {
        self.disks_of_slow_host(HostStatus::Suspect)
    }

    fn disks_of_slow_host(&self, status_min: HostStatus) -> Vec<u64> {
        let map = self.cached_map();
        let hosts = self.slow_hosts.lock();
        let slow = hosts.recently_slow(self.elapsed()).filter(|&(_, status)| status >= status_min);
        slow.map(|(host, _)| disks_of_host(&map, host)).unwrap_or_default()
    }

    /// Returns whether a span may use a narrower layout to avoid a slow host. Returns false while another
    /// host is unresponsive, because the slow host is then needed.
    pub fn may_narrow(&self, layout: Layout) -> bool {
        self.cached_map().writable.may_narrow(layout) && self.silent_disks().is_empty()
    }

    /// Makes new blocks avoid the host of a disk. Returns false if the layout needs that host, or if another
    /// host is already marked as slow.
    pub fn note_slow(&self, disk: BlockServiceId, layout: Layout) -> bool {
        let map = self.cached_map();
        let slow = self.slow_disks(layout);
        let is_only = slow.is_empty() || slow.contains(&disk.0);
        let can_leave = is_only && is_long(layout) && map.writable.can_spare_host(layout);
        let Some(peer) = map.service(disk).filter(|_| can_leave) else { return false };
        self.slow_hosts.lock().record_far_behind(Arc::clone(&peer.address), self.elapsed());
        true
    }

    /// Records that a call writing short blocks to these disks of one host has completed or timed out. The
    /// call's times are measured with [`ClientShared::elapsed`].
    pub fn short_write_ended(&self, disks: &[BlockServiceId], call: CompletedCall) {
        let map = self.cached_map();
        let Some(&disk) = disks.first().filter(|&&disk| !map.is_bucket(disk)) else { return };
        let Some((peer, class)) = map.service(disk).zip(map.storage_class(disk)) else { return };
        if disks.iter().any(|&other| map.storage_class(other) != Some(class)) {
            return;
        }
        self.slow_hosts.lock().record_call(&peer.address, class, call);
    }
}

fn disks_of_host(map: &Map, host: &HostAddress) -> Vec<u64> {
    map.disks().filter(|(_, address)| address == host).map(|(disk, _)| disk).collect()
}

/// Compares the progress of one span's blocks while they are being sent.
pub(crate) struct Race<'a> {
    shared: &'a ClientShared,
    map: Arc<Map>,
    layout: Layout,
    runners: BTreeMap<BlockId, BlockInRace>,
    loser: Option<HostAddress>,
}

struct BlockInRace {
    disk: BlockServiceId,
    began: Instant,
    host_bytes_before: u64,
    result: Option<TransferProgress>,
}

impl Race<'_> {
    pub fn new(shared: &ClientShared, layout: Layout) -> Race<'_> {
        Race { shared, map: shared.cached_map(), layout, runners: BTreeMap::new(), loser: None }
    }

    pub fn begin(&mut self, block: &WriteBlock) {
        if block.attempt == 1 && is_long(self.layout) && self.layout.fitting().is_some() {
            let host_bytes_before = self.host_bytes(block.service);
            let runner =
                BlockInRace { disk: block.service, began: Instant::now(), host_bytes_before, result: None };
            self.runners.insert(block.block, runner);
        }
    }

    pub fn end(&mut self, block: BlockId) {
        if let Some(runner) = self.runners.remove(&block) {
            let result = Some(self.transfer(block, &runner));
            self.runners.insert(block, BlockInRace { result, ..runner });
        }
    }

    /// Returns the disks that the span's blocks should be moved away from. Short blocks are not compared with
    /// each other, so for them the answer is based on the timings of other calls.
    pub fn slow_disks(&mut self) -> Vec<u64> {
        if is_long(self.layout) {
            self.loser().unwrap_or_default()
        } else {
            self.shared.slow_disks(self.layout)
        }
    }

    /// Returns the disks of a host whose transfer is far behind the others, if there is one. Once such a host
    /// is found, the transfers are no longer compared.
    fn loser(&mut self) -> Option<Vec<u64>> {
        let transfers =
            self.runners.iter().map(|(&block, runner)| self.transfer(block, runner)).collect::<Vec<_>>();
        let behind = self.runners.values().zip(&transfers).filter(|(_, own)| own.is_far_behind(&transfers));
        let (runner, own) = behind.min_by_key(|(_, own)| own.host_bytes)?;
        let is_worth_it = self.shared.host_status(runner.disk).is_worth_narrowing(own.took);
        let may_narrow = is_worth_it && self.shared.may_narrow(self.layout);
        if !may_narrow && !self.map.writable.can_spare_host(self.layout) {
            return None;
        }
        let host = &self.map.service(runner.disk)?.address;
        let disks = disks_of_host(&self.map, host);
        self.loser = Some(Arc::clone(host));
        self.runners.clear();
        Some(disks)
    }

    /// Records that the shard found a new placement that avoids these disks. If they include the slow host's
    /// disks, new spans can avoid that host too.
    pub fn has_moved(&mut self, avoided: &[u64]) {
        let is_avoided =
            |host: &mut HostAddress| disks_of_host(&self.map, host).iter().all(|disk| avoided.contains(disk));
        if let Some(host) = self.loser.take_if(is_avoided) {
            self.shared.slow_hosts.lock().record_far_behind(host, self.shared.elapsed());
        }
    }

    fn host_bytes(&self, disk: BlockServiceId) -> u64 {
        self.map.service(disk).map_or(0, |peer| peer.bulk.traffic().sent_bytes)
    }

    /// Returns how many of the span's blocks share the connection to a disk's host.
    fn blocks_on_host(&self, disk: BlockServiceId) -> u64 {
        let host = |disk| self.map.service(disk).map(|peer| &peer.address);
        self.runners.values().filter(|runner| host(runner.disk) == host(disk)).count().max(1) as u64
    }

    fn transfer(&self, block: BlockId, runner: &BlockInRace) -> TransferProgress {
        let length = u64::from(self.layout.block_size());
        let host_bytes = self.host_bytes(runner.disk) - runner.host_bytes_before;
        let taken =
            self.shared.sending.lock().blocks.get(&block).map(|(_, bytes)| bytes.load(Ordering::Relaxed));
        let sent = host_bytes / self.blocks_on_host(runner.disk);
        // In-process calls do not go through a connection.
        let done =
            taken.map_or(length, |taken| if host_bytes == 0 { taken as u64 } else { sent.min(taken as u64) });
        runner.result.unwrap_or(TransferProgress { length, done, took: runner.began.elapsed(), host_bytes })
    }
}
