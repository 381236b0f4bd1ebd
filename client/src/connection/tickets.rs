//! Caches the access tickets that shards return for blocks and other objects (`eggs_proto::ticket`). Only
//! users with grants receive tickets.
//!
//! A ticket that was evicted or has expired is obtained again by rereading the metadata that it came with.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};

use eggs_proto::pb;
use eggs_proto::ticket::Subject;
use parking_lot::Mutex;

/// Size of one cache generation. The cache keeps at least this many recent tickets, and at most twice as many
/// (about 15 MiB). No reply contains more tickets than one generation.
const RECENT: usize = 1 << 17;

#[derive(Debug, Default)]
pub(crate) struct TicketCache {
    is_used: AtomicBool,
    /// Whether a ticket for a block was ever received. A user who may read the whole cluster gets none.
    needs_block_tickets: AtomicBool,
    /// Two generations of cached ticket seals: first those that were recently received or used, then the
    /// older ones.
    seals: Mutex<[HashMap<Subject, TicketSeal>; 2]>,
}

/// The seal and access area of a [`pb::Ticket`].
#[derive(Debug, Clone, Copy)]
struct TicketSeal {
    seal: u64,
    area: u64,
}

fn keep(seals: &mut [HashMap<Subject, TicketSeal>; 2], subject: Subject, seal: TicketSeal) {
    if seals[0].len() == RECENT {
        seals[1] = std::mem::take(&mut seals[0]);
    }
    seals[0].insert(subject, seal);
}

impl TicketCache {
    pub fn add(&self, tickets: Vec<pb::Ticket>) {
        if !tickets.is_empty() {
            let mut seals = self.seals.lock();
            if tickets.iter().any(|ticket| ticket.kind() == pb::TicketKind::TicketBlock) {
                self.needs_block_tickets.store(true, Ordering::Release);
            }
            for ticket in tickets {
                keep(
                    &mut seals,
                    (ticket.kind(), ticket.subject),
                    TicketSeal { seal: ticket.seal, area: ticket.area },
                );
            }
            self.is_used.store(true, Ordering::Release);
        }
    }

    /// Returns the `wanted` tickets that are in the cache.
    pub fn show<I: IntoIterator<Item = Subject>>(&self, wanted: impl FnOnce() -> I) -> Vec<pb::Ticket> {
        if !self.is_used.load(Ordering::Acquire) {
            return Vec::new();
        }
        let (wanted, mut seals) = (wanted(), self.seals.lock());
        let ticket = |(kind, subject): Subject| {
            let seal = *seals.iter().find_map(|seals| seals.get(&(kind, subject)))?;
            keep(&mut seals, (kind, subject), seal);
            Some(pb::Ticket { kind: kind.into(), subject, seal: seal.seal, area: seal.area })
        };
        wanted.into_iter().filter_map(ticket).collect()
    }

    pub fn for_blocks(&self, blocks: impl IntoIterator<Item = u64>) -> Vec<pb::Ticket> {
        self.show(|| blocks.into_iter().map(|block| (pb::TicketKind::TicketBlock, block)))
    }

    /// Returns whether the cache has the tickets that this client needs to fetch `blocks`.
    pub fn suffice_for(&self, blocks: impl Iterator<Item = u64> + Clone) -> bool {
        !self.needs_block_tickets.load(Ordering::Acquire)
            || self.for_blocks(blocks.clone()).len() == blocks.count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_tickets_are_needed_only_by_a_client_that_receives_them() {
        let ticket =
            |kind: pb::TicketKind, subject| pb::Ticket { kind: kind.into(), subject, seal: 1, area: 0 };
        let tickets = TicketCache::default();
        tickets.add(vec![ticket(pb::TicketKind::TicketIdentity, 1)]);
        assert!(tickets.suffice_for(1..3));
        tickets.add(vec![ticket(pb::TicketKind::TicketBlock, 1)]);
        assert!(tickets.suffice_for(1..2));
        assert!(!tickets.suffice_for(1..3));
    }
}
