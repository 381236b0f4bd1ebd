//! Probes the hosts that block transfers are waiting for, and tracks which hosts are unresponsive (CL-20).
//! [`Silences`](eggs_client_core::silence::Silences) makes the decisions.

use std::collections::BTreeSet;
use std::error::Error as _;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use eggs_client_core::silence::LOOK_EVERY;
use eggs_client_core::slow_hosts::HostStatus;
use eggs_proto::{BlockServiceId, pb};
use tokio::time::{sleep, timeout};

use crate::connection::shared::ClientShared;
use crate::contents::blocks::client;

/// Timeout for a probe. A connection to an unresponsive host breaks before this timeout.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl ClientShared {
    pub fn is_silent(&self, service: BlockServiceId) -> bool {
        self.host_status(service) == HostStatus::Unresponsive
    }

    /// Returns the disks of unresponsive hosts.
    pub fn silent_disks(&self) -> Vec<u64> {
        let map = self.cached_map();
        self.slow_hosts.lock().probes.avoided(map.disks(), 0)
    }

    /// Returns the disks that a new span of `blocks` blocks should avoid: the `failed` disks, and the disks
    /// of unresponsive hosts if the span can do without them.
    pub fn avoided(&self, storage_class: u8, blocks: usize, failed: &BTreeSet<u64>) -> Vec<u64> {
        let map = self.cached_map();
        let usable = map
            .disks()
            .filter(|(id, _)| map.accepts_class(BlockServiceId(*id), storage_class) && !failed.contains(id));
        let mut avoided = self.slow_hosts.lock().probes.avoided(usable, blocks);
        avoided.extend(failed);
        avoided
    }

    /// Records that blocks have waited another [`LOOK_EVERY`] for these services, and starts any probes that
    /// are due.
    pub fn probe(self: &Arc<Self>, awaited: impl Iterator<Item = BlockServiceId>) {
        let map = self.cached_map();
        let awaited: Vec<_> =
            awaited.filter_map(|service| Some(map.service(service)?.address.clone())).collect();
        let all = map.disks().filter(|(id, _)| map.readable(BlockServiceId(*id))).map(|(_, address)| address);
        for address in self.slow_hosts.lock().probes.look(&awaited, all, self.elapsed()) {
            tokio::spawn(probe_until_answered(Arc::downgrade(self), address));
        }
    }

    /// Waits for a call to the host of a service, but fails as soon as that host is known to be unresponsive.
    pub async fn unless_silent<T>(
        self: &Arc<Self>,
        service: BlockServiceId,
        call: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let mut call = pin!(call);
        while !self.is_silent(service) {
            match timeout(LOOK_EVERY, &mut call).await {
                Ok(result) => return result,
                Err(_) => self.probe([service].into_iter()),
            }
        }
        Err("its host is not responding".to_owned())
    }
}

/// Probes a host until it replies. Also stops when the client is dropped, or when the map no longer has a
/// disk at that address.
async fn probe_until_answered(weak: Weak<ClientShared>, address: Arc<str>) {
    while let Some(shared) = weak.upgrade() {
        let Some(peer) = shared.cached_map().block_peers().into_iter().find(|peer| peer.address == address)
        else {
            return shared.slow_hosts.lock().probes.forget(&address);
        };
        let nothing = pb::FetchBlocksRequest { header: Some(shared.header()), ranges: Vec::new() };
        drop(shared);
        // Use the metadata connection, so that the probe does not wait behind blocks.
        let reply = timeout(PROBE_TIMEOUT, client(peer.meta).fetch_many(nothing)).await;
        // An error from the host also counts as a reply. Only transport errors have an underlying `source()`
        // error.
        let is_answered = reply.is_ok_and(|reply| reply.err().is_none_or(|status| status.source().is_none()));
        let Some(shared) = weak.upgrade() else { return };
        if is_answered {
            return shared.slow_hosts.lock().probes.answered(&address, shared.elapsed());
        }
        let pause = shared.slow_hosts.lock().probes.failed(&address);
        drop(shared);
        sleep(pause).await;
    }
}
