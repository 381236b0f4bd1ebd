//! Chooses the block services for the blocks of a span.
//!
//! The rules, in order of priority:
//! 1. Every block goes to a different service (SH-19). If the span's layout is automatically chosen (fitted),
//!    every block also goes to a different drive (SH-32).
//! 2. A failure domain gets as many blocks of a new fitted span as it needs so that its capacity does not go
//!    unused. These blocks are *due* to the domain.
//! 3. Failure domains are used evenly: no domain gets a second block of the span while another domain that
//!    could take it has fewer. If a domain does get a second block, the writer is told that the span is
//!    under-spread. After domains, drives are used evenly.
//! 4. Drives to which a block is due come before the others.
//! 5. Services keep a reserve free as long as equally suitable services have free space. In addition, each
//!    block service has a reserve of its own that is never used (BL-10).
//! 6. Ties are broken randomly, weighted by free space, so that disks become equally full. No disk is more
//!    than [`WEIGHT_RATIO_MAX`] times as likely as another, because new data is read most and an empty disk
//!    among full ones would have to serve all of it. Slow disks have less weight, as do the domains and disks
//!    to which the writer is sending the most.
//! 7. If the writer is sending nothing else, domains take turns in receiving long blocks, in proportion to their
//!    weights ([`crate::rotation`]).

use std::collections::BTreeMap;

use eggs_proto::ShardError;
use eggs_proto::limits::{CLASS_CLOUD, DISK_RESERVE_SHARE};
use eggs_proto::policy::class_name;
use eggs_rules::hardware::{DiskPool, SLOW_SHARE};

use crate::cluster::{Candidate, Cluster, Domain};
use crate::rotation::DomainRotation;

/// Maximum ratio between the free-space weights of two disks (rule 6 above). Four new disks next to forty
/// full ones still get a fair share of all writes.
const WEIGHT_RATIO_MAX: u64 = 8;

/// Each block that the writer is sending to a domain or disk, beyond the number sent to the least busy one,
/// makes it this many times less likely to be chosen.
const BUSY_FACTOR: u64 = 32;
/// Maximum number of blocks to which `BUSY_FACTOR` applies.
const BUSY_BLOCKS_MAX: usize = 3;

/// Minimum size of blocks for which domains take turns. Smaller blocks do not occupy a link for long.
const ROTATED_BLOCK_BYTES_MIN: u64 = 512 << 10;

/// The blocks to place, and the constraints on their placement.
pub(crate) struct PlacementRequest<'a> {
    pub pool: DiskPool,
    pub blocks: usize,
    pub block_size: u64,
    /// Services that already hold blocks of the span. They are not chosen, and their domains count as used.
    pub holding: &'a [u64],
    /// Services not to use.
    pub avoid: &'a [u64],
    /// The disk of each block that the writer is currently sending. See `NewBlocks`.
    pub busy: &'a [u64],
    /// If not empty, only these services may be chosen.
    pub only: &'a [u64],
    /// Maximum number of the span's blocks in one failure domain.
    pub per_domain: usize,
    pub is_fitted: bool,
    /// Whether to exclude slow services.
    pub spares_slow: bool,
}

impl PlacementRequest<'_> {
    /// Creates a request for all blocks of a span whose layout is fixed rather than automatically chosen.
    pub fn new(storage_class: u32, blocks: usize, block_size: u64) -> PlacementRequest<'static> {
        PlacementRequest {
            pool: DiskPool::Class(storage_class),
            blocks,
            block_size,
            holding: &[],
            avoid: &[],
            busy: &[],
            only: &[],
            per_domain: usize::MAX,
            is_fitted: false,
            spares_slow: false,
        }
    }

    pub fn is_object(&self) -> bool {
        self.pool == DiskPool::Class(CLASS_CLOUD.into()) && self.blocks == 1 && self.holding.is_empty()
    }

    fn can_take(&self, service: &Candidate) -> bool {
        service.available_bytes >= self.block_size && self.may_take(service)
    }

    /// Returns whether the service may be chosen, ignoring its free space.
    fn may_take(&self, service: &Candidate) -> bool {
        let id = service.id.0;
        !self.avoid.contains(&id)
            && !self.holding.contains(&id)
            && (!self.spares_slow || !service.is_slow)
            && (self.only.is_empty() || self.only.contains(&id))
    }

    /// Returns whether the service can take one more block without using its reserve.
    fn has_room(&self, service: &Candidate) -> bool {
        let reserve = service.capacity_bytes / DISK_RESERVE_SHARE;
        service.available_bytes.saturating_sub(self.block_size) >= reserve
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Placement {
    /// One service per block.
    pub services: Vec<u64>,
    /// Whether several blocks of the span share a failure domain.
    pub under_spread: bool,
}

/// Chooses a service for each block. Returns `None` if there are not enough services.
pub(crate) fn choose(
    cluster: &Cluster,
    wanted: &PlacementRequest<'_>,
    entropy: &mut dyn FnMut() -> u64,
) -> Option<Placement> {
    choose_in_turn(cluster, wanted, entropy, None)
}

/// Like [`choose`], but also applies rule 7 if there is a `rotation`.
pub(crate) fn choose_in_turn(
    cluster: &Cluster,
    wanted: &PlacementRequest<'_>,
    entropy: &mut dyn FnMut() -> u64,
    rotation: Option<&mut DomainRotation>,
) -> Option<Placement> {
    let mut rotation =
        rotation.filter(|_| wanted.busy.is_empty() && wanted.block_size >= ROTATED_BLOCK_BYTES_MIN);
    let usable = || cluster.writable_in(wanted.pool).filter(|service| wanted.can_take(service));
    let least_weight = usable().map(free_mib).max().unwrap_or(0) / WEIGHT_RATIO_MAX;
    let dues = cluster.hardware.required_placements(
        wanted.pool,
        wanted.blocks + wanted.holding.len(),
        wanted.per_domain,
    );
    let mut domains: BTreeMap<Domain, DomainCandidates> = BTreeMap::new();
    let mut busy_domains = BTreeMap::<Domain, usize>::new();
    for service in wanted.busy.iter().filter_map(|disk| cluster.services.get(disk)) {
        *busy_domains.entry(service.domain).or_default() += 1;
    }
    let load = |service: &Candidate| {
        busy_domains
            .get(&service.domain)
            .map_or(0, |blocks| blocks + usize::from(wanted.busy.contains(&service.id.0)))
    };
    let least_load = usable().map(load).min().unwrap_or(0);
    for service in usable() {
        let idleness = BUSY_FACTOR.pow(BUSY_BLOCKS_MAX.saturating_sub(load(service) - least_load) as u32);
        let share = if service.is_slow { SLOW_SHARE.into() } else { 1 };
        domains.entry(service.domain).or_default().candidates.push(WeightedCandidate {
            id: service.id.0,
            drive: service.drive,
            on_drive: 0,
            weight: free_mib(service).max(least_weight).div_ceil(share).min(u32::MAX.into()) * idleness,
            is_due: dues.drives.contains(&service.drive) && !service.is_slow,
            roomy: wanted.has_room(service),
        });
    }
    for (disk, due) in dues.domains.iter().filter(|_| wanted.is_fitted && wanted.only.is_empty()) {
        if let Some(service) = cluster.services.get(disk) {
            domains.entry(service.domain).or_default().due = *due;
        }
    }
    for &holding in wanted.holding {
        if let Some(service) = cluster.services.get(&holding) {
            domains.entry(service.domain).or_default().add_block(cluster.domains.drive(holding), wanted);
        }
    }
    let ids: Vec<Domain> = domains.keys().copied().collect();
    let mut domains: Vec<DomainCandidates> = domains.into_values().collect();
    let mut choose_domain = |weights: Vec<u64>, entropy: &mut dyn FnMut() -> u64| match &mut rotation {
        Some(rotation) => rotation.choose(&Vec::from_iter(ids.iter().copied().zip(weights)), entropy),
        None => weighted(weights.into_iter(), entropy()),
    };
    let services: Option<Vec<u64>> =
        (0..wanted.blocks).map(|_| pick(&mut domains, wanted, entropy, &mut choose_domain)).collect();
    let under_spread = domains.iter().any(|domain| domain.used > 1);
    services.map(|services| Placement { services, under_spread })
}

/// Returns whether the blocks can be placed without using any service's reserve.
pub(crate) fn has_room(cluster: &Cluster, wanted: &PlacementRequest<'_>) -> bool {
    let services = cluster.writable_in(wanted.pool);
    services.filter(|service| wanted.can_take(service) && wanted.has_room(service)).count() >= wanted.blocks
}

/// Returns a human-readable explanation of why there are not enough services. `layout` names the span's
/// layout.
pub(crate) fn shortage(cluster: &Cluster, wanted: &PlacementRequest<'_>, layout: &str) -> String {
    let services = cluster.writable_in(wanted.pool).collect::<Vec<_>>();
    let needed = wanted.blocks;
    let class = match wanted.pool {
        DiskPool::Class(class) => class_name(class),
        DiskPool::Mixed => "FLASH or HDD".to_owned(),
    };
    let other = if wanted.holding.is_empty() { "" } else { "other " };
    let (disks, take) = if needed == 1 { ("disk", "that takes") } else { ("disks", "that take") };
    let there_are =
        |count: usize| if count == 1 { "there is 1".to_owned() } else { format!("there are {count}") };
    // Allow a margin. A writer avoids a disk that has refused its block as full, but the cluster map may
    // still show a little free space on that disk.
    let is_full = |service: &Candidate| {
        !wanted.holding.contains(&service.id.0) && service.available_bytes < 2 * wanted.block_size
    };
    let free = services.iter().filter(|service| wanted.may_take(service) || is_full(service)).count();
    let roomy = services.iter().filter(|service| wanted.can_take(service)).count();
    if wanted.is_object() {
        "no bucket takes blocks: see `eggsctl status`".to_owned()
    } else if free < needed {
        format!("{layout} needs {needed} {other}{class} {disks} {take} blocks, {}", there_are(free))
    } else if roomy < needed {
        let size = wanted.block_size;
        let are = there_are(roomy);
        full(&format!("{layout} needs {needed} {other}{class} {disks} with {size} bytes free, {are}"))
    } else {
        format!(
            "{layout} needs {needed} {other}{class} {disks} in failure domains that have fewer of its blocks"
        )
    }
}

/// Formats the error message for a full cluster. Clients recognize the condition by the start of this
/// message.
pub(crate) fn full(why: &str) -> String {
    format!("{}: the cluster is full ({why})", ShardError::NoSpace)
}

#[derive(Default)]
struct DomainCandidates {
    /// Number of the span's blocks in this domain. `due` is the number that it should get.
    used: usize,
    due: usize,
    candidates: Vec<WeightedCandidate>,
}

struct WeightedCandidate {
    id: u64,
    drive: u64,
    /// Number of the span's blocks on this drive.
    on_drive: usize,
    weight: u64,
    is_due: bool,
    /// Whether the service has free space beyond its reserve.
    roomy: bool,
}

impl DomainCandidates {
    fn add_block(&mut self, drive: u64, wanted: &PlacementRequest<'_>) {
        self.used += 1;
        self.candidates.retain_mut(|service| {
            service.on_drive += usize::from(service.drive == drive);
            self.used < wanted.per_domain && (service.on_drive == 0 || !wanted.is_fitted)
        });
    }

    /// Returns the sort key for the rules at the top of this file. The lowest key wins.
    fn rank(&self, service: &WeightedCandidate) -> impl Ord + use<> {
        (self.used >= self.due, self.used, service.on_drive, !service.is_due, !service.roomy)
    }
}

fn pick(
    domains: &mut [DomainCandidates],
    wanted: &PlacementRequest<'_>,
    entropy: &mut dyn FnMut() -> u64,
    choose_domain: &mut impl FnMut(Vec<u64>, &mut dyn FnMut() -> u64) -> Option<usize>,
) -> Option<u64> {
    let ranks =
        domains.iter().flat_map(|domain| domain.candidates.iter().map(|service| domain.rank(service)));
    let best = ranks.min()?;
    let weight = |domain: &DomainCandidates, service: &WeightedCandidate| {
        if domain.rank(service) == best { service.weight } else { 0 }
    };
    let domain_weight =
        |domain: &DomainCandidates| domain.candidates.iter().map(|service| weight(domain, service)).sum();
    let domain = choose_domain(domains.iter().map(domain_weight).collect(), entropy)?;
    let domain = &mut domains[domain];
    let service = weighted(domain.candidates.iter().map(|service| weight(domain, service)), entropy())?;
    let service = domain.candidates.swap_remove(service);
    domain.add_block(service.drive, wanted);
    Some(service.id)
}

/// Returns the free space in MiB, plus one so that a full disk that is still a candidate has a nonzero
/// weight.
fn free_mib(service: &Candidate) -> u64 {
    (service.available_bytes >> 20) + 1
}

/// Picks a random index with a probability proportional to its weight. Returns `None` if all weights are 0.
fn weighted(weights: impl Iterator<Item = u64> + Clone, random: u64) -> Option<usize> {
    let total: u128 = weights.clone().map(u128::from).sum();
    let mut at = (u128::from(random) * total) >> 64;
    for (index, weight) in weights.enumerate() {
        let weight = u128::from(weight);
        if at < weight {
            return Some(index);
        }
        at -= weight;
    }
    None
}

#[cfg(test)]
mod tests {
    use eggs_proto::{flags, pb};
    use proptest::prelude::*;

    use super::*;

    fn info(id: u64, domain: &str, available_bytes: u64) -> pb::BlockServiceInfo {
        pb::BlockServiceInfo {
            id,
            storage_class: 3,
            failure_domain: domain.to_owned(),
            available_bytes,
            key: vec![1; 32].into(),
            ..Default::default()
        }
    }

    fn cluster(block_services: Vec<pb::BlockServiceInfo>) -> Cluster {
        Cluster::from_map(&pb::ClusterMapReply { block_services, ..Default::default() })
    }

    #[test]
    fn shortage_message_explains_what_is_missing() {
        let few = cluster((1..=4).map(|id| info(id, "a", 1 << 30)).collect());
        let said = |cluster: &Cluster, wanted: &PlacementRequest<'_>| {
            assert_eq!(choose(cluster, wanted, &mut || 0), None);
            shortage(cluster, wanted, "4+2")
        };
        assert_eq!(said(&few, &wanted(6, &[], &[])), "4+2 needs 6 FLASH disks that take blocks, there are 4");
        let others = wanted(2, &[1, 2, 3], &[]);
        assert_eq!(said(&few, &others), "4+2 needs 2 other FLASH disks that take blocks, there is 1");
        let full = cluster((1..=6).map(|id| info(id, "a", if id < 3 { 0 } else { 1 << 30 })).collect());
        let lacks = "no space left on device: the cluster is full (4+2 needs 6 FLASH disks with 1048576 bytes free, there are 4)";
        assert_eq!(said(&full, &wanted(6, &[], &[])), lacks);
        let one = wanted(1, &[1, 2, 3, 4], &[]);
        assert_eq!(said(&few, &one), "4+2 needs 1 other FLASH disk that takes blocks, there are 0");
        let apart = PlacementRequest { per_domain: 1, ..wanted(1, &[1], &[]) };
        assert!(said(&few, &apart).contains("failure domains"));
    }

    fn wanted<'a>(blocks: usize, holding: &'a [u64], avoid: &'a [u64]) -> PlacementRequest<'a> {
        PlacementRequest { holding, avoid, ..PlacementRequest::new(3, blocks, 1 << 20) }
    }

    fn chosen(cluster: &Cluster, wanted: &PlacementRequest<'_>, seed: u64) -> Option<Vec<u64>> {
        choose(cluster, wanted, &mut entropy(seed)).map(|placement| placement.services)
    }

    /// A small random number generator. The algorithm does not matter.
    fn entropy(mut state: u64) -> impl FnMut() -> u64 {
        move || {
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut z = state;
            z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            z ^ (z >> 31)
        }
    }

    proptest! {
        #[test]
        fn domains_are_used_evenly_and_services_once(
            domains in prop::collection::vec(0u64..4, 0..20), blocks in 1usize..10, seed: u64,
            avoid in 1u64..20, holding in 1u64..20,
        ) {
            let infos = domains.iter().zip(1..).map(|(d, id)| info(id, &format!("d{d}"), 1 << 30)).collect();
            let cluster = cluster(infos);
            let avoid = [avoid];
            let holding = [holding];
            let chosen = choose(&cluster, &wanted(blocks, &holding, &avoid), &mut entropy(seed));
            let free = (1..=domains.len() as u64).filter(|id| *id != avoid[0] && *id != holding[0]).count();
            prop_assert_eq!(chosen.is_some(), free >= blocks);
            let Some(Placement { services: chosen, under_spread }) = chosen else { return Ok(()) };
            let mut used = [0usize; 4];
            let mut capacity = [0usize; 4];
            for (domain, id) in domains.iter().zip(1..) {
                capacity[*domain as usize] += usize::from(id != avoid[0] && id != holding[0]);
            }
            for id in chosen.iter().chain(&holding).filter(|id| **id <= domains.len() as u64) {
                used[domains[*id as usize - 1] as usize] += 1;
                prop_assert!(*id != avoid[0] || *id == holding[0]);
            }
            prop_assert_eq!(under_spread, used.iter().any(|used| *used > 1));
            if let Some(&held) = holding.iter().find(|id| **id <= domains.len() as u64) {
                capacity[domains[held as usize - 1] as usize] += 1;
            }
            let mut distinct = chosen.clone();
            distinct.sort_unstable();
            distinct.dedup();
            prop_assert_eq!(distinct.len(), blocks);
            // A domain that could take another block has at most one block fewer than any other domain.
            for (mine, room) in used.iter().zip(&capacity) {
                if mine < room {
                    prop_assert!(used.iter().all(|other| *other <= mine + 1), "{:?} {:?}", used, capacity);
                }
            }
        }
    }

    #[test]
    fn unsuitable_services_get_no_blocks() {
        let mut infos: Vec<_> = (1..=9).map(|id| info(id, &format!("d{id}"), 1 << 30)).collect();
        infos[8].read_only = true;
        infos[0].flags = flags::NO_WRITE;
        infos[1].flags = flags::STALE;
        infos[2].flags = flags::LOST;
        infos[3].flags = flags::DECOMMISSIONED;
        infos[4].available_bytes = 10;
        infos[5].key = Default::default();
        infos[6].storage_class = 2;
        let cluster = cluster(infos);
        assert_eq!(chosen(&cluster, &wanted(1, &[], &[]), 1), Some(vec![8]));
        assert_eq!(chosen(&cluster, &wanted(2, &[], &[]), 1), None);
    }

    #[test]
    fn choice_is_weighted_by_free_space() {
        let cluster = cluster(vec![info(1, "a", 3 << 30), info(2, "b", 1 << 30)]);
        let mut random = entropy(7);
        let first =
            (0..1000).filter(|_| chosen(&cluster, &wanted(1, &[], &[]), random()) == Some(vec![1])).count();
        assert!((650..850).contains(&first), "{first} of 1000 went to three quarters of the space");
    }

    #[test]
    fn an_empty_disk_does_not_get_everything() {
        let cluster = cluster(vec![info(1, "a", 1000 << 30), info(2, "b", 1 << 30)]);
        let mut random = entropy(7);
        let second =
            (0..1000).filter(|_| chosen(&cluster, &wanted(1, &[], &[]), random()) == Some(vec![2])).count();
        assert!((60..170).contains(&second), "{second} of 1000 went to the full disk, a ninth should");
    }

    #[test]
    fn reserve_is_used_only_when_no_alternative_exists() {
        let with_reserve = |id: u64, domain: &str, available_bytes| pb::BlockServiceInfo {
            capacity_bytes: 1 << 40,
            ..info(id, domain, available_bytes)
        };
        let full = (1 << 40) / DISK_RESERVE_SHARE;
        let roomy = 1 << 39;
        let infos = vec![
            with_reserve(1, "a", full),
            with_reserve(2, "a", roomy),
            with_reserve(3, "b", full),
            with_reserve(4, "c", roomy),
        ];
        let cluster = cluster(infos);
        for seed in 0..100 {
            let mut two = chosen(&cluster, &wanted(2, &[], &[]), seed).unwrap();
            two.sort_unstable();
            assert_eq!(two, [2, 4], "of two domains with room each one block, none on a full service");
            let three = chosen(&cluster, &wanted(3, &[], &[]), seed).unwrap();
            assert!(three.contains(&3), "another domain is worth more than the reserve: {three:?}");
        }
        assert_eq!(chosen(&cluster, &wanted(1, &[2, 4], &[]), 1), Some(vec![3]));
    }

    /// A span's block on a service that accepts no new blocks still counts against that service's domain.
    #[test]
    fn read_only_services_count_against_their_domain() {
        let mut infos = vec![info(1, "a", 1 << 30), info(2, "a", 1 << 30), info(3, "b", 1 << 30)];
        infos[0].flags = flags::NO_WRITE;
        let cluster = cluster(infos);
        for seed in 0..50 {
            assert_eq!(chosen(&cluster, &wanted(1, &[1], &[]), seed), Some(vec![3]));
        }
        let both = choose(&cluster, &wanted(2, &[1], &[]), &mut entropy(1)).unwrap();
        assert!(both.under_spread);
    }

    #[test]
    fn allow_list_restricts_candidate_disks() {
        let cluster = cluster((1..=5).map(|id| info(id, &format!("d{id}"), 1 << 30)).collect());
        let only = PlacementRequest { only: &[2, 4], ..wanted(2, &[], &[]) };
        let mut two = choose(&cluster, &only, &mut entropy(1)).unwrap().services;
        two.sort_unstable();
        assert_eq!(two, [2, 4]);
        let none = PlacementRequest { only: &[2, 4], ..wanted(1, &[2], &[4]) };
        assert_eq!(choose(&cluster, &none, &mut entropy(1)), None);
    }
}
