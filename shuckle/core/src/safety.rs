//! Computes the current fault tolerance from the cluster map: how many arbitrary hosts or disks may fail
//! while every file stays readable (RG-28).
//!
//! The shards count spans by their layout and spread (shape), and a shape does not say which disks a span is
//! on. A missing disk therefore counts against every span, so the result may be too low, but never too high.
//! Disks that share a physical device are handled in `devices`.

mod devices;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use eggs_proto::spread::{domain_id, has_room};
use eggs_proto::{Time, flags, pb, policy};
use eggs_rules::hardware::Hardware;

pub use self::devices::{Devices, RecoveryBackup};
use crate::repairs::{Emptying, count, emptying};

/// Maximum number of failure domains listed by name. Further ones are only counted.
const NAMED_MAX: usize = 4;

/// The failures that the cluster can currently survive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Safety {
    pub spare: Result<Spare, Unknown>,
    /// The fault tolerance in terms of physical devices. Set whenever `spare` is known.
    pub devices: Option<Devices>,
    /// Failure domains whose loss would destroy files, each with the number of files, largest first.
    pub needed: Vec<(String, u64)>,
    /// The span counts, or `None` below feature level 3.
    pub spans: Option<Spans>,
}

/// The number of hosts, or alternatively disks, that may fail at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Spare {
    pub hosts: u32,
    /// Number of disks with blocks that may fail. `None` if no file has blocks.
    pub disks: Option<u32>,
    /// Number of hosts that the metadata alone could lose.
    pub metadata_hosts: u32,
}

/// The reason why the fault tolerance is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unknown {
    /// The cluster is below feature level 3, so shards do not count spans.
    Upgrade,
    /// This many shards have no leader, or are still counting their spans.
    Shards(u32),
}

/// Counts of spans with blocks, over all files that are published or being written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Spans {
    pub all: u64,
    /// Under-spread spans that still survive the loss of any failure domain, or that have no parity.
    pub crowded: u64,
    /// Under-spread spans that would be lost if a single failure domain failed.
    pub exposed: u64,
    pub without_parity: u64,
}

impl Spans {
    /// Counts the spans in the cluster map. Returns `None` below feature level 3.
    pub fn of(map: &pb::ClusterMapReply) -> Option<Spans> {
        let sum = |counts: fn(&pb::Shape) -> bool| {
            shapes(map)
                .filter(|(shape, _)| counts(shape))
                .map(|(_, spans)| spans)
                .fold(0, u64::saturating_add)
        };
        map.spans.as_ref().map(|_| Spans {
            all: sum(|_| true),
            crowded: sum(|shape| shape.is_under_spread() && !shape.is_exposed()),
            exposed: sum(pb::Shape::is_exposed),
            without_parity: sum(|shape| shape.parity == 0),
        })
    }
}

impl Safety {
    pub fn of(map: &pb::ClusterMapReply) -> Safety {
        let counted = match &map.spans {
            None => Err(Unknown::Upgrade),
            Some(spans) if spans.shards_unknown > 0 => Err(Unknown::Shards(spans.shards_unknown)),
            Some(_) => Ok(spare(map)),
        };
        let (spare, devices) = match counted {
            Ok((spare, devices)) => (Ok(spare), Some(devices)),
            Err(unknown) => (Err(unknown), None),
        };
        Safety { spare, devices, needed: needed(map), spans: Spans::of(map) }
    }

    /// Returns the physical devices if the cluster tolerates fewer device failures than disk failures.
    /// Devices are then reported instead of disks.
    pub fn shared_devices(&self) -> Option<&Devices> {
        let disks = self.spare.ok()?.disks;
        self.devices.as_ref().filter(|devices| devices.spare < disks)
    }

    /// Returns remarks about shared devices and metadata replicas that qualify the reported fault tolerance.
    fn remarks(&self) -> Vec<String> {
        let (Ok(spare), Some(devices)) = (self.spare, &self.devices) else { return Vec::new() };
        let shared = self.shared_devices().filter(|devices| !devices.has_everything);
        let shared = shared.map(|devices| format!("{} disks share one device", devices.disks_max));
        let outcome = devices.outcome();
        let metadata = match (spare.metadata_hosts, devices.metadata_spare) {
            (0, _) if outcome.is_none() || !devices.is_single => Some("the metadata has no spare replica"),
            (1.., 0) if outcome.is_none() => Some("replicas of the metadata share one device"),
            _ => None,
        };
        [shared, metadata.map(str::to_owned), outcome].into_iter().flatten().collect()
    }
}

/// Formats the text that follows "can lose", as in `any 1 host or 2 disks`.
impl fmt::Display for Safety {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts = |hosts: u32| count(hosts.into(), "host", "hosts");
        let shared = self.shared_devices();
        let (one, several) = if shared.is_some() { ("device", "devices") } else { ("disk", "disks") };
        let disks = |disks: u32| count(disks.into(), one, several);
        match self.spare.map(|spare| (spare.hosts, shared.map_or(spare.disks, |devices| devices.spare))) {
            Err(Unknown::Upgrade) => write!(f, "not known until all hosts are upgraded")?,
            Err(Unknown::Shards(shards)) => write!(f, "not known yet: {}", uncounted(shards))?,
            Ok((0, None)) => write!(f, "no host")?,
            Ok((0, Some(0))) => write!(f, "no host and no {one}")?,
            Ok((0, Some(spare))) => write!(f, "any {}, but no host", disks(spare))?,
            Ok((spare, None)) => write!(f, "any {}", hosts(spare))?,
            Ok((spare, Some(0))) => write!(f, "any {}, but no {one}", hosts(spare))?,
            Ok((spare, Some(or))) => write!(f, "any {} or {}", hosts(spare), disks(or))?,
        }
        let without = self.spans.map(|spans| spans.without_parity).filter(|&spans| spans > 0);
        let without = without.map(|spans| format!("{} no parity", count(spans, "span has", "spans have")));
        // The number of files is only a lower bound, because the shards count files as if no disk were
        // missing.
        let at_least = if self.spare.is_ok_and(|spare| spare.disks == Some(0)) { "at least " } else { "" };
        let needed = needed_words(&self.needed).map(|words| format!("{at_least}{words}"));
        [needed, without].into_iter().flatten().chain(self.remarks()).try_for_each(|why| write!(f, "; {why}"))
    }
}

/// Returns whether the span counts include all spans certified up to `since` on the registry's clock, and the
/// shards place new blocks according to this map. Always true for a cluster with a single drive, where
/// neither makes a difference.
pub fn is_current(map: &pb::ClusterMapReply, since: Time) -> bool {
    let has_drives = map.block_services.windows(2).any(|pair| pair[0].drive() != pair[1].drive());
    !(has_choice(map) || has_drives) || map.spans.as_ref().is_none_or(|spans| spans.counted_at >= since.0)
}

/// Describes the files that depend on a single failure domain although the disks allow a better placement. A
/// cluster that cannot do better is healthy.
pub fn exposed(map: &pb::ClusterMapReply) -> Option<String> {
    let hardware = Hardware::of(map);
    let is_avoidable = |shape: &pb::Shape| {
        if shape.is_fitted() {
            can_survive_domain(shape, &hardware, map)
        } else {
            shape.is_exposed() && shape.can_be_safe(&room(map, shape.storage_class))
        }
    };
    let needed = shapes(map).any(|(shape, _)| is_avoidable(shape)).then(|| needed(map))?;
    Some(format!("exposed: {}", needed_words(&needed)?))
}

/// Counts the spans that have one copy and are about to get more. Their failure domains are not known.
pub fn awaiting_parity(map: &pb::ClusterMapReply) -> u64 {
    let hardware = Hardware::of(map);
    let awaits = |shape: &pb::Shape| shape.parity == 0 && can_survive_domain(shape, &hardware, map);
    shapes(map).filter(|(shape, _)| awaits(shape)).map(|(_, spans)| spans).fold(0, u64::saturating_add)
}

/// Returns whether spans with an automatically chosen layout would be lost with a single failure domain, and
/// the janitor can fix that.
fn can_survive_domain(shape: &pb::Shape, hardware: &Hardware, map: &pb::ClusterMapReply) -> bool {
    if shape.spare_domains() > 0 || !shape.is_fitted() {
        return false;
    }
    let room = places(map, shape.storage_class, pb::BlockServiceInfo::drive);
    let Some(stronger) = hardware.stronger(shape, shape.nominal_size(), 0) else {
        return shape.can_be_safe(&room) && !hardware.needs_crowding(shape);
    };
    let pb::SpanLayout { data, parity, .. } = stronger.layout;
    stronger.protection.survives_domain || pb::Shape { data, parity, ..Default::default() }.can_be_safe(&room)
}

/// Formats a text such as `20 files would be lost with eggs1, 20 with eggs2`.
fn needed_words(needed: &[(String, u64)]) -> Option<String> {
    let ((first, files), others) = needed.split_first()?;
    let mut text = format!("{} would be lost with {first}", count(*files, "file", "files"));
    for (domain, files) in others.iter().take(NAMED_MAX - 1) {
        text.push_str(&format!(", {files} with {domain}"));
    }
    if needed.len() > NAMED_MAX {
        let more = count((needed.len() - NAMED_MAX) as u64, "other domain", "other domains");
        text.push_str(&format!(", and some with {more}"));
    }
    Some(text)
}

pub(crate) fn uncounted(shards: u32) -> String {
    format!("{} not reported how files are spread", count(shards.into(), "shard has", "shards have"))
}

pub(crate) fn shapes(map: &pb::ClusterMapReply) -> impl Iterator<Item = (&pb::Shape, u64)> {
    let counts = map.spans.iter().flat_map(|spans| &spans.counts).flat_map(|counts| &counts.shapes);
    counts.filter_map(|count| Some((count.shape.as_ref()?, count.spans)))
}

fn needed(map: &pb::ClusterMapReply) -> Vec<(String, u64)> {
    let names: BTreeSet<&str> = map.block_services.iter().map(|disk| &disk.failure_domain[..]).collect();
    let names: BTreeMap<u64, &str> = names.into_iter().map(|name| (domain_id(name), name)).collect();
    let name =
        |domain: u64| (*names.get(&domain).unwrap_or(&"a failure domain that no longer exists")).to_owned();
    let needed = map.spans.iter().flat_map(|spans| &spans.counts).flat_map(|counts| &counts.needed);
    let mut needed: Vec<(String, u64)> = needed.map(|needed| (name(needed.domain), needed.files)).collect();
    needed.sort_by(|a, b| (b.1, &a.0).cmp(&(a.1, &b.0)));
    needed
}

fn spare(map: &pb::ClusterMapReply) -> (Spare, Devices) {
    let empty = emptying(map).into_iter().filter(|(_, state)| *state == Emptying::Empty);
    let empty: BTreeSet<u64> = empty.map(|(disk, _)| disk.id).collect();
    let used = || {
        map.block_services.iter().filter(|disk| !empty.contains(&disk.id) && !flags::is_bucket(disk.flags))
    };
    let mut domains_of: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for disk in used() {
        domains_of.entry(host(disk)).or_default().insert(&disk.failure_domain);
    }
    // The maximum number of failure domains that are lost with one host.
    let most = domains_of.values().map(BTreeSet::len).max().unwrap_or(1) as u32;
    // A reported bad block may belong to any span, so its disk counts as missing, like a disk that is down.
    let (missing, present): (Vec<&pb::BlockServiceInfo>, Vec<_>) =
        used().partition(|disk| disk.may_lack_blocks());
    let left: Vec<pb::Shape> = shapes(map).map(|(shape, _)| without(shape, &missing)).collect();
    let losses_max = parity_of_new_spans(map);
    let metadata_hosts = metadata_hosts(map);
    let buckets = map
        .block_services
        .iter()
        .filter(|info| flags::is_bucket(info.flags) && info.blocks > 0 && !empty.contains(&info.id));
    let spare = Spare {
        hosts: left
            .iter()
            .map(|shape| shape.spare_domains() / most)
            .chain(buckets.map(spare_servers))
            .fold(metadata_hosts.min(losses_max), u32::min),
        disks: left.iter().map(|shape| shape.spare_disks().min(losses_max)).min(),
        metadata_hosts,
    };
    let mut devices = Devices::of(map, &present, &left);
    devices.spare = devices.spare.map(|spare| spare.min(losses_max));
    (spare, devices)
}

/// Returns the least parity that a new span with an automatically chosen layout would get in the disk pools
/// of the existing such spans, or `u32::MAX` if there are none. A writer, or the janitor during a drain, can
/// store such a span at any moment, and the shards' counts show it only later.
fn parity_of_new_spans(map: &pb::ClusterMapReply) -> u32 {
    let hardware = Hardware::of(map);
    let parity_min = policy::fitting(&policy::of_root(map)).map_or(0, |fitting| fitting.parity_min);
    let pools: BTreeSet<_> =
        shapes(map).filter(|(shape, _)| shape.is_fitted()).map(|(shape, _)| shape.pool()).collect();
    let writable = pools.into_iter().filter(|&pool| hardware.drives_alive(pool) > 0);
    writable.map(|pool| hardware.protection(pool, parity_min).parity).min().unwrap_or(u32::MAX)
}

/// Returns how many of the hosts that serve a bucket can fail.
fn spare_servers(bucket: &pb::BlockServiceInfo) -> u32 {
    let hosts = bucket.also_at.iter().chain([&bucket.address]).map(|at| eggs_proto::address::host(at));
    if flags::readable(bucket.flags) { hosts.collect::<BTreeSet<_>>().len() as u32 - 1 } else { 0 }
}

/// Returns `shape` with the parity that remains if the `missing` disks hold as many of its blocks as
/// possible.
fn without(shape: &pb::Shape, missing: &[&pb::BlockServiceInfo]) -> pb::Shape {
    let missing = || missing.iter().filter(|disk| shape.pool().has(disk.storage_class));
    let domains: BTreeSet<&str> = missing().map(|disk| &disk.failure_domain[..]).collect();
    let drives = missing().map(|disk| disk.drive()).collect::<BTreeSet<_>>();
    let lost = blocks_on(shape, [domains.len(), drives.len(), missing().count()]);
    pb::Shape { parity: shape.parity.saturating_sub(lost), ..shape.clone() }
}

/// Returns the maximum number of a span's blocks on a set of disks, given how many domains, drives and disks
/// that set covers.
fn blocks_on(shape: &pb::Shape, [domains, drives, disks]: [usize; 3]) -> u32 {
    let in_domains = fullest(&shape.in_domains, domains);
    in_domains.min(fullest(shape.blocks_on_drives(), drives)).min(fullest(&shape.on_disks, disks))
}

/// Returns the maximum number of a span's blocks on `places` disks or domains. `shared` is the corresponding
/// list from the span's shape.
fn fullest(shared: &[u32], places: usize) -> u32 {
    shared.iter().copied().chain(std::iter::repeat(1)).take(places).fold(0, u32::saturating_add)
}

/// Returns how many hosts or devices a group can lose. `voters` yields the number of live voters on each.
fn spare_places(group: &pb::GroupPlace, voters: impl Iterator<Item = usize>) -> u32 {
    let voters = voters.collect::<Vec<_>>();
    let spare = voters.iter().sum::<usize>().saturating_sub(group.voters.len() / 2 + 1);
    (spare / voters.into_iter().max().unwrap_or(1)) as u32
}

/// Returns how many hosts can fail while every group keeps a majority of its voters.
fn metadata_hosts(map: &pb::ClusterMapReply) -> u32 {
    // A store that is still checking its replicas cannot stand in for another.
    let alive = map.stores.iter().filter(|store| store.alive && store.unchecked == 0);
    let hosts: BTreeMap<u64, &str> = alive.map(|store| (store.id, &store.host[..])).collect();
    let spare = |place: &pb::GroupPlace| {
        let mut on_host: BTreeMap<&str, usize> = BTreeMap::new();
        for host in place.voters.iter().filter_map(|voter| hosts.get(voter)) {
            *on_host.entry(host).or_default() += 1;
        }
        // Two hosts that cannot reach each other cannot both count towards one majority.
        for cut in &map.cuts {
            if on_host.contains_key(&cut.from[..]) {
                on_host.remove(&cut.to[..]);
            }
        }
        spare_places(place, on_host.into_values())
    };
    map.groups.iter().map(spare).min().unwrap_or(0)
}

/// Returns, for each failure domain, the number of disks of a storage class that blocks can be spread to.
fn room(map: &pb::ClusterMapReply, class: u32) -> Vec<u32> {
    places(map, class, |disk| disk.id)
}

/// Counts the usable disks of a storage class in each failure domain, like `room`, but disks for which
/// `place` returns the same value count as one.
fn places(map: &pb::ClusterMapReply, class: u32, place: fn(&pb::BlockServiceInfo) -> u64) -> Vec<u32> {
    let takes = |disk: &&pb::BlockServiceInfo| {
        disk.storage_class == class
            && has_room(disk.flags, disk.read_only, disk.available_bytes, disk.capacity_bytes)
    };
    let mut domains: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    for disk in map.block_services.iter().filter(takes) {
        domains.entry(&disk.failure_domain).or_default().insert(place(disk));
    }
    domains.values().map(|places| places.len() as u32).collect()
}

/// Whether the disks are on more than one host.
pub(crate) fn has_choice(map: &pb::ClusterMapReply) -> bool {
    map.block_services.windows(2).any(|pair| host(&pair[0]) != host(&pair[1]))
}

/// Returns the disk's host. Older block services do not report their host, but it is usually their failure
/// domain.
fn host(disk: &pb::BlockServiceInfo) -> &str {
    if disk.host.is_empty() { &disk.failure_domain } else { &disk.host }
}
