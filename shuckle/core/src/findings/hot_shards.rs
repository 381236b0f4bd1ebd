//! Notes about a shard that has far more than its share of the requests or of the names (ADR 0068).

use eggs_proto::limits::SHARDS;
use eggs_proto::text::thousands;
use eggs_proto::{InodeId, balance, pb};

use super::{Finding, Severity};
use crate::Kind;

/// Minimum request rate of a hot shard. One leader easily handles less than this, whatever its share of all
/// requests.
const REQUESTS_PER_SECOND_MIN: u64 = 1000;
/// A hot shard gets at least this percentage of all requests, which is 64 times its fair share.
const REQUESTS_PERCENT_MIN: u64 = 25;
/// Minimum load-balancing weight at which a shard is reported as oversized, equivalent to 8 million files.
const WEIGHT_MIN: u64 = 500_000;
/// An oversized shard must also have at least this many times the mean weight of all shards.
const WEIGHT_TIMES_MIN: u64 = 8;

const SPREAD: &str = "eggsctl mkdir -p --spread DIR";

pub(super) fn find(map: &pb::ClusterMapReply) -> Vec<Finding> {
    busiest(map).into_iter().chain(heaviest(map)).collect()
}

fn shards(map: &pb::ClusterMapReply) -> impl Iterator<Item = &pb::GroupPlace> {
    map.groups.iter().filter(|place| place.group < u32::from(SHARDS))
}

fn busiest(map: &pb::ClusterMapReply) -> Option<Finding> {
    let place = shards(map).max_by_key(|place| place.requests_per_second)?;
    let all = shards(map).map(|place| place.requests_per_second).fold(0, u64::saturating_add);
    let percent = place.requests_per_second.saturating_mul(100).checked_div(all)?;
    if place.requests_per_second < REQUESTS_PER_SECOND_MIN || percent < REQUESTS_PERCENT_MIN {
        return None;
    }
    let rate = thousands(place.requests_per_second);
    let mut text =
        format!("shard {} is hot: it gets {percent} % of all requests, {rate} a second", place.group);
    if place.busiest_directory != 0 {
        text.push_str(&format!(", mostly for directory {}", InodeId(place.busiest_directory)));
    }
    Some(note(text, "`eggsctl top` shows who sends them"))
}

fn heaviest(map: &pb::ClusterMapReply) -> Option<Finding> {
    let place = shards(map).max_by_key(|place| place.weight)?;
    // Report nothing while a shard has no leader, because the mean weight would leave that shard out.
    if shards(map).any(|place| place.leader == 0) {
        return None;
    }
    let times = place.weight.checked_div(balance::mean(map))?;
    if place.weight < WEIGHT_MIN || times < WEIGHT_TIMES_MIN {
        return None;
    }
    let text = format!(
        "shard {} is oversized: it has {times} times as many names as the average shard",
        place.group
    );
    Some(note(text, "`eggsctl du --json DIR` counts files; deleted ones count until they are collected"))
}

fn note(text: String, search: &str) -> Finding {
    let advice = format!(
        "{search}. `eggsctl stat DIR` prints a directory's shard\nafter `{SPREAD}`, each new directory in DIR is placed on another shard, with its whole subtree. Existing directories keep their shard, even after `mv`: copy them into DIR with `eggsctl cp -r`, and remove the originals\nthe files of one directory are always on one shard: divide them among such new directories"
    );
    Finding::new(Kind::HotShard, Severity::Note, text, advice).with_command(SPREAD)
}
