//! Checks that the registry's report on the spans is true, and that the cluster survives the losses that it
//! claims to tolerate (RG-28, SH-25).
//!
//! No files change during the check. The disks of one host are moved to another failure domain, and the map
//! is polled until the shards have recounted. Whenever the map reports a number, the number must be correct.

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::{InodeId, pb};
use eggs_shard_core::schema::Key;
use eggs_shuckle_core::safety::Safety;
use prost::Message;

use crate::kernel::{MILLISECOND, SECOND};
use crate::violation::{Check, Violation};
use crate::world::World;

/// How long the map is polled after a change.
const WATCHED: u64 = 6 * SECOND;
const POLL_INTERVAL: u64 = 200 * MILLISECOND;
/// The time by which the map must report a number.
const KNOWN_AFTER: u64 = 60 * SECOND;

pub(crate) fn check(world: &mut World) -> Result<(), Violation> {
    let spans = spans_on_disks(world, |row| row.expired)?;
    world.move_to_rack();
    let begun = world.kernel.now;
    loop {
        let is_known = world.map().map_or(Ok(false), |map| is_true(&map, &spans));
        let is_known = is_known.map_err(|why| Check::Safety.violated(why))?;
        match world.kernel.now - begun {
            waited if waited >= WATCHED && is_known => return Ok(()),
            waited if waited >= KNOWN_AFTER => {
                return Err(Check::Safety.violated("what the cluster can lose stays unknown"));
            }
            _ => world.run_for(POLL_INTERVAL)?,
        }
    }
}

/// Returns the on-disk spans of all files, except for the pending files that match `is_left_out`.
pub(super) fn spans_on_disks(
    world: &World,
    is_left_out: fn(pb::EdenRow) -> bool,
) -> Result<Vec<(InodeId, pb::Blocks)>, Violation> {
    let mut spans: Vec<(InodeId, pb::Blocks)> = Vec::new();
    for shard in world.cluster.shards() {
        let host = world
            .shard_host(shard)
            .ok_or_else(|| Check::Safety.violated(format!("shard {shard} is not led")))?;
        // The rows of pending files sort before the rows of spans.
        let mut left_out = BTreeSet::new();
        for (key, value) in host.store.rows(shard.into()) {
            match Key::parse(&key) {
                Some(Key::Eden(file)) if pb::EdenRow::decode(value.clone()).is_ok_and(is_left_out) => {
                    left_out.insert(file);
                }
                Some(Key::Span(file, _)) if !left_out.contains(&file) => {
                    let on_disks = pb::Span::decode(value).ok().filter(|span| !span.is_object());
                    spans.extend(on_disks.and_then(|span| Some((file, span.blocks?))));
                }
                _ => {}
            }
        }
    }
    Ok(spans)
}

/// Returns false if the map gives no number.
fn is_true(map: &pb::ClusterMapReply, spans: &[(InodeId, pb::Blocks)]) -> Result<bool, String> {
    let safety = Safety::of(map);
    let (Ok(spare), Some(said)) = (safety.spare, safety.spans) else { return Ok(false) };
    let disks: BTreeMap<u64, &pb::BlockServiceInfo> =
        map.block_services.iter().map(|disk| (disk.id, disk)).collect();
    let mut crowded = 0;
    let mut exposed = 0;
    let mut needed: BTreeMap<String, BTreeSet<InodeId>> = BTreeMap::new();
    for (file, span) in spans {
        let holders = || span.blocks.iter().filter_map(|block| disks.get(&block.block_service));
        let domains = fullest(holders().map(|disk| &disk.failure_domain[..]));
        let fatal = domains.iter().filter(|(blocks, _)| span.parity > 0 && *blocks > span.parity);
        for (_, domain) in fatal.clone() {
            needed.entry((*domain).to_owned()).or_default().insert(*file);
        }
        match fatal.count() {
            0 => crowded += u64::from(domains.len() < holders().count()),
            _ => exposed += 1,
        }
        let hosts = fullest(
            holders().map(|disk| if disk.host.is_empty() { &disk.failure_domain[..] } else { &disk.host }),
        );
        let with_hosts: u32 = hosts.iter().take(spare.hosts as usize).map(|(blocks, _)| blocks).sum();
        if with_hosts > span.parity || spare.disks.is_none_or(|disks| disks > span.parity) {
            return Err(format!("the cluster can lose {safety}, but not a span of {file} on {hosts:?}"));
        }
    }
    let needed: BTreeMap<String, u64> =
        needed.into_iter().map(|(domain, files)| (domain, files.len() as u64)).collect();
    let truth = ((spans.len() as u64, crowded, exposed), needed);
    let said = ((said.all, said.crowded, said.exposed), safety.needed.into_iter().collect());
    if said != truth {
        return Err(format!("all, crowded and exposed spans are {truth:?}, and the registry says {said:?}"));
    }
    Ok(true)
}

/// Returns the number of occurrences of each place, most frequent first.
fn fullest<'a>(places: impl Iterator<Item = &'a str>) -> Vec<(u32, &'a str)> {
    let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
    places.for_each(|place| *counts.entry(place).or_default() += 1);
    let mut counts: Vec<(u32, &str)> = counts.into_iter().map(|(place, count)| (count, place)).collect();
    counts.sort_unstable_by(|a, b| b.cmp(a));
    counts
}
