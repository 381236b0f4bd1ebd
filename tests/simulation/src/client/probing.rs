//! Probes the hosts that block writes are waiting for, as the client library does. The production
//! [`Silences`] makes the decisions.

use std::cell::RefMut;

use eggs_client_core::silence::Silences;
use eggs_proto::{BlockServiceId, flags, pb};
use eggs_wire_core::ask::Link;

use super::calls::Calls;
use crate::kernel::{NodeId, Rpc, SECOND};
use crate::nodes::encode;

const PROBE_TIMEOUT: u64 = 2 * SECOND;

#[derive(Default)]
pub(crate) struct Probes {
    pub silences: Silences<NodeId>,
    /// The probes in flight, by tag.
    sent: Vec<(u64, NodeId)>,
}

impl Calls {
    /// Returns the disks of unresponsive hosts, or no disks if fewer than `needed` other disks accept blocks.
    pub fn avoided(&self, needed: usize) -> Vec<u64> {
        let places = self.map.borrow();
        let disks = places.services.iter().filter(|(_, (_, bits))| needed == 0 || flags::writable(*bits));
        self.probes().silences.avoided(disks.map(|(id, (host, _))| (id.0, *host)), needed)
    }

    /// Probes hosts as needed, given the services that blocks have waited for since the last check.
    pub(super) fn probe(&self, awaited: impl Iterator<Item = BlockServiceId>) {
        let (places, mut probes) = (self.map.borrow(), self.probes());
        let awaited: Vec<NodeId> = awaited.filter_map(|id| Some(places.services.get(&id)?.0)).collect();
        let all = places.services.values().map(|(host, _)| *host);
        for host in probes.silences.look(&awaited, all, Link::now(&self.port)) {
            probes.sent.push((self.send_probe(host), host));
        }
    }

    /// Processes the results of finished probes. A simulated client has only one task, so probes make no
    /// progress on their own.
    fn probes(&self) -> RefMut<'_, Probes> {
        let mut probes = self.probes.borrow_mut();
        let Probes { silences, sent } = &mut *probes;
        sent.retain_mut(|(tag, host)| match self.port.take(*tag) {
            None => true,
            Some(Some(_)) => {
                silences.answered(host, Link::now(&self.port));
                false
            }
            Some(None) => {
                silences.failed(host);
                *tag = self.send_probe(*host);
                true
            }
        });
        probes
    }

    /// Sends an invalid request as a probe. The host's rejection counts as a reply.
    fn send_probe(&self, host: NodeId) -> u64 {
        self.port.send(host, Rpc::FetchBlock, vec![encode(&pb::FetchBlockRequest::default())], PROBE_TIMEOUT)
    }
}
