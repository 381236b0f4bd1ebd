//! Forwards requests from stores to their leaders, as `eggs-replica` does. It sits in front of the handlers
//! of all three services and uses the production rules ([`relay`]).
//!
//! The store's own handler receives such a request with the store itself as the sender, so that the reply
//! comes here first.

use eggs_proto::{GroupId, pb};
use eggs_wire_core::relay::{self, Request};
use prost::Message;

use super::{decode, encode};
use crate::bug::Bug;
use crate::kernel::{Envelope, Event, NodeId, Rpc, SECOND};
use crate::world::{Node, World, with_store};

const ANSWER_MAX: u64 = 15 * SECOND;

/// A request whose sender asked for it to be forwarded to the leader.
pub(crate) struct ForwardedRequest {
    /// The request as received, with the forwarding flag cleared.
    request: Envelope,
    group: GroupId,
    /// The store's incarnation. The store forgets the request when it restarts.
    life: u64,
    until: u64,
    /// The leader that the request was forwarded to, or `None` while the store's own handler has it.
    leader: Option<NodeId>,
}

impl World {
    /// Returns the message to deliver to the node's handlers, if any.
    pub(crate) fn relay(&mut self, envelope: Envelope) -> Option<Envelope> {
        let passes_on = match &self.nodes[envelope.to.0] {
            Node::Shards(host) => host.forwards_requests(),
            node => node.is_store(),
        };
        match envelope.rpc {
            _ if !passes_on || self.cluster.bug == Some(Bug::NoPassingOn) => Some(envelope),
            Rpc::Shard => self.relay_as::<pb::ShardRequest>(envelope),
            Rpc::Crossdir => self.relay_as::<pb::CrossdirRequest>(envelope),
            Rpc::Registry => self.relay_as::<pb::RegistryRequest>(envelope),
            _ => Some(envelope),
        }
    }

    fn relay_as<R>(&mut self, mut envelope: Envelope) -> Option<Envelope>
    where
        R: Request<Reply: Message + Default> + Message + Default,
    {
        let me = envelope.to;
        let life = self.nodes[envelope.to.0].me().life;
        if !envelope.reply {
            let Some(mut request) = decode::<R>(&envelope.parts) else { return Some(envelope) };
            let Some(group) = relay::take_wish(&mut request) else { return Some(envelope) };
            envelope.parts[0] = encode(&request);
            let here = Envelope { from: me, tag: self.kernel.tag(), ..envelope.clone() };
            let until = self.kernel.now + ANSWER_MAX;
            self.passing.insert(
                (me, here.tag),
                ForwardedRequest { request: envelope, group, life, until, leader: None },
            );
            return Some(here);
        }
        let Some(passing) = self.passing.remove(&(me, envelope.tag)) else { return Some(envelope) };
        let mut reply = decode::<R::Reply>(&envelope.parts).filter(|_| passing.life == life)?;
        if let Some(leader) = passing.leader {
            reply = relay::back::<R>(reply, self.store_of(leader)?);
        } else if let Some(leader) = self.followed(me, passing.group).filter(|_| R::needs_leader(&reply)) {
            // Forward the caller's pass too.
            let mut parts = passing.request.parts.clone();
            parts[0] = encode(&relay::onward(&decode::<R>(&parts)?));
            let tag = self.kernel.tag();
            self.passed_for.insert(passing.request.from);
            self.kernel.send(Envelope { from: me, to: leader, tag, rpc: envelope.rpc, reply: false, parts });
            self.passing.insert((me, tag), ForwardedRequest { leader: Some(leader), ..passing });
            return None;
        }
        let Envelope { from, tag, rpc, .. } = passing.request;
        self.kernel.send(Envelope { from: me, to: from, tag, rpc, reply: true, parts: vec![encode(&reply)] });
        None
    }

    fn followed(&mut self, node: NodeId, group: GroupId) -> Option<NodeId> {
        with_store!(&mut self.nodes[node.0], |host| host.store.leader_of(group)).flatten()
    }

    /// Hands forwarded requests back to the store's own handler if the store no longer follows the leader
    /// that they were sent to.
    pub(crate) fn cancel_stale_forwards(&mut self, node: NodeId) {
        let life = self.nodes[node.0].me().life;
        let now = self.kernel.now;
        let waiting = self.passing.range((node, 0)..=(node, u64::MAX));
        let waiting: Vec<_> = waiting.map(|(&key, passing)| (key, passing.group, passing.leader)).collect();
        for (key, group, leader) in waiting {
            let is_replaced = leader.is_some() && leader != self.followed(node, group);
            let Some(passing) = self.passing.remove(&key) else { continue };
            if passing.life != life || passing.until < now {
                continue;
            }
            if is_replaced {
                self.kernel.at(now, Event::Deliver(passing.request));
            } else {
                self.passing.insert(key, passing);
            }
        }
    }
}
