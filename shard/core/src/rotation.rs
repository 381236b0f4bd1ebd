//! Lets failure domains take turns in receiving long blocks (ADR 0087).
//!
//! With independent random choices, concurrent writers would overload some hosts while others are idle. A daemon
//! therefore remembers how far each domain is behind its share of the blocks, and prefers the domain that is
//! furthest behind. This is smooth weighted round-robin. In the long run, each domain gets as many blocks as
//! with random choices. The state is only a hint, so it is neither stored nor replicated.

use std::collections::BTreeMap;

use crate::cluster::Domain;

/// The credit that corresponds to one block.
const BLOCK: u64 = 1 << 20;
/// Maximum random amount that is added to each credit for a choice. Without it, the same groups of domains would
/// share all spans, and only a few hosts could help to repair a lost one.
const JITTER: u64 = BLOCK / 2;

/// How far each failure domain is behind its share of the long blocks that one daemon has placed.
#[derive(Debug, Default)]
pub struct DomainRotation {
    credits: BTreeMap<Domain, i64>,
}

impl DomainRotation {
    /// Chooses the domain for one block, and returns its position in `weights`. A domain with weight 0 is never
    /// chosen, so the result is `None` if all weights are 0.
    pub(crate) fn choose(
        &mut self,
        weights: &[(Domain, u64)],
        entropy: &mut dyn FnMut() -> u64,
    ) -> Option<usize> {
        let total: u128 = weights.iter().map(|&(_, weight)| u128::from(weight)).sum();
        let mut random = entropy();
        let mut distributed = 0;
        let mut best = None;
        for (position, &(domain, weight)) in weights.iter().enumerate().filter(|(_, (_, weight))| *weight > 0)
        {
            let share = (u128::from(weight) * u128::from(BLOCK) / total) as i64;
            let credit = self.credits.entry(domain).or_default();
            *credit += share;
            distributed += share;
            random = next_random(random);
            let jitter = ((random >> 32) % JITTER) as i64;
            best = best.max(Some((*credit + jitter, position)));
        }
        let (_, position) = best?;
        *self.credits.entry(weights[position].0).or_default() -= distributed;
        Some(position)
    }
}

/// Steps a linear congruential generator (Knuth's MMIX), because the leader's entropy costs a system call for each
/// number.
fn next_random(random: u64) -> u64 {
    random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use eggs_proto::pb;

    use super::*;
    use crate::cluster::Cluster;
    use crate::placement::{PlacementRequest, choose_in_turn};

    /// Places spans of six blocks on hosts with one disk each, which have this many free GiB.
    fn place(free_gib: &[u64], spans: usize) -> Vec<Vec<u64>> {
        let info = |(id, free_gib): (u64, &u64)| pb::BlockServiceInfo {
            id,
            storage_class: 3,
            failure_domain: format!("host {id}"),
            available_bytes: free_gib << 30,
            key: vec![1; 32].into(),
            ..Default::default()
        };
        let block_services = (1..).zip(free_gib).map(info).collect();
        let cluster = Cluster::from_map(&pb::ClusterMapReply { block_services, ..Default::default() });
        let mut rotation = DomainRotation::default();
        let mut random = 1;
        let mut entropy = || {
            random = next_random(random);
            random.rotate_left(29)
        };
        let wanted = PlacementRequest::new(3, 6, 4 << 20);
        let span = |_| choose_in_turn(&cluster, &wanted, &mut entropy, Some(&mut rotation)).unwrap().services;
        (0..spans).map(span).collect()
    }

    fn blocks_on(host: u64, spans: &[Vec<u64>]) -> usize {
        spans.iter().filter(|span| span.contains(&host)).count()
    }

    #[test]
    fn consecutive_spans_load_equal_hosts_evenly_but_in_varying_groups() {
        let spans = place(&[100; 12], 300);
        for concurrent in spans.windows(12) {
            for host in 1..=12 {
                assert!((4..=8).contains(&blocks_on(host, concurrent)), "host {host}: {concurrent:?}");
            }
        }
        let groups: BTreeSet<BTreeSet<&u64>> = spans.iter().map(BTreeSet::from_iter).collect();
        assert!(groups.len() > 150, "{} groups", groups.len());
    }

    #[test]
    fn hosts_with_more_free_space_still_get_more_blocks() {
        let spans = place(&[[100; 20], [200; 20]].concat(), 1000);
        // Each of the smaller hosts has a 60th of the space, and would get 100 of the 6,000 blocks if a span could
        // use a host twice.
        assert!((1..=20).all(|host| (98..=110).contains(&blocks_on(host, &spans))));
        assert!((21..=40).all(|host| (190..=202).contains(&blocks_on(host, &spans))));
    }
}
