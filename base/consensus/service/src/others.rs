//! Checks whether the other replicas have the data of a store whose log is damaged.
//!
//! An acknowledged entry is stored on a majority of a group's voters. If one of them loses the entry, the
//! remaining voters must still form a majority that has it. A store therefore discards its data only once the
//! registry's map shows that every group in which the store is a voter has a leader and a majority without
//! that store. After a power cut on many hosts, the map may predate the outage. For that reason, only reports
//! that the registry received after the store began the check are counted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_daemon::registry::Registry;
use eggs_daemon::{CancellationToken, Secret};
use eggs_proto::{ClusterId, GroupId, StoreId, pb};
use tokio::time::Instant;

/// How long to wait for the other replicas. Hosts that lost power together are back within this time.
const ASK_MAX: Duration = Duration::from_secs(30);
/// Interval between polls of the cluster map. Heartbeats are less frequent than this.
const ASK_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) const NO_OTHER: &str =
    "there is no other replica of its data; restore the cluster with `eggsctl restore`";

/// Whether a metadata store that has lost its data may be replaced by an empty one.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ReplacementDecision {
    /// The other replicas have the store's data, so the store can be replaced.
    Replace,
    /// The other replicas are not yet known to have the store's data. The string gives the reason.
    Wait(String),
    /// The store held the only replica of a group, so it must be kept.
    Keep,
}

/// Polls the registry until the other replicas are known to have the data of `store`.
///
/// # Errors
/// Returns advice for the operator if that is not confirmed in time.
pub(crate) async fn wait_for_other_replicas(
    store: StoreId,
    shuckle: &[String],
    secret: &Secret,
    cluster: Option<ClusterId>,
) -> Result<(), String> {
    let deadline = Instant::now() + ASK_MAX;
    let stop = CancellationToken::new();
    let joining = Registry::join(shuckle, Some(secret.clone()), cluster, &stop);
    let registry = match tokio::time::timeout_at(deadline, joining).await {
        Ok(joined) => joined.map_err(|error| error.to_string())?,
        Err(_) => {
            return Err(format!(
                "shuckle at {} cannot be reached to check whether other replicas have this store's data; start again when it is reachable, or, if it is permanently lost, restore the cluster with `eggsctl restore`",
                shuckle.join(", ")
            ));
        }
    };
    let mut first = None;
    loop {
        let why = match registry.map(false).await {
            Ok(map) => match judge(store, first.get_or_insert_with(|| map.clone()), &map) {
                ReplacementDecision::Replace => return Ok(()),
                ReplacementDecision::Keep => return Err(NO_OTHER.to_owned()),
                ReplacementDecision::Wait(why) => why,
            },
            Err(error) if error.is_fatal() => return Err(error.to_string()),
            Err(error) => error.to_string(),
        };
        if Instant::now() >= deadline {
            return Err(format!(
                "the other replicas may not have this store's data: {why}; nothing was changed: start the other hosts, then this one again; if they are permanently lost, restore the cluster with `eggsctl restore`"
            ));
        }
        tokio::time::sleep(ASK_INTERVAL).await;
    }
}

/// Decides from the cluster map `map` whether the damaged `store` can be replaced by an empty one. `first` is
/// the map from the time when `store` began to check the other replicas.
fn judge(store: StoreId, first: &pb::ClusterMapReply, map: &pb::ClusterMapReply) -> ReplacementDecision {
    // Treat a report as recent if its time differs from the time in the `first` cluster map. This is also
    // correct if the registry's leader has changed since, because the new leader received all its store
    // reports after `first`.
    let heard_stores: BTreeMap<u64, u64> =
        first.stores.iter().map(|info| (info.id, info.last_seen)).collect();
    let heard_groups: BTreeMap<u32, u64> =
        first.groups.iter().map(|place| (place.group, place.last_seen)).collect();
    let is_there = |info: &&pb::StoreInfo| {
        info.alive && info.last_seen != 0 && heard_stores.get(&info.id) != Some(&info.last_seen)
    };
    let there: BTreeSet<u64> = map.stores.iter().filter(is_there).map(|info| info.id).collect();
    let mut waiting = Vec::new();
    let mut missing = BTreeSet::new();
    for place in &map.groups {
        // Membership changes over time, and the group's leader reports the current voters. Until it has
        // reported, use the desired voters or the initial voters.
        let said = [&place.voters, &place.wanted, &place.founding];
        if !said.iter().any(|stores| stores.contains(&store.0)) {
            continue;
        }
        let voters = said.into_iter().find(|stores| !stores.is_empty()).map_or(&[][..], Vec::as_slice);
        if voters == [store.0] {
            return ReplacementDecision::Keep;
        }
        let others = voters.iter().filter(|&&voter| voter != store.0);
        let (here, away): (Vec<u64>, Vec<u64>) =
            others.partition(|voter| there.contains(voter) && is_caught_up(place, **voter));
        let led = place.alive
            && there.contains(&place.leader)
            && place.leader != store.0
            && heard_groups.get(&place.group) != Some(&place.last_seen);
        let majority = !voters.contains(&store.0) || here.len() > voters.len() / 2;
        if !led || !majority {
            waiting.push(place.group);
            missing.extend(away);
        }
    }
    let Some(&group) = waiting.first() else { return ReplacementDecision::Replace };
    let group = u16::try_from(group).map_or_else(|_| group.to_string(), |group| GroupId(group).to_string());
    let host = |id: &u64| {
        let info = map.stores.iter().find(|info| info.id == *id);
        info.map_or_else(|| format!("of store {}", StoreId(*id)), |info| info.host.clone())
    };
    let mut why = match waiting.len() {
        1 => format!("{group} has no quorum and leader without this store"),
        count => {
            format!("{group} and {} more groups have no quorum and leader without this store", count - 1)
        }
    };
    if !missing.is_empty() {
        let hosts: BTreeSet<String> = missing.iter().map(host).collect();
        why += &format!("; missing hosts {}", hosts.into_iter().collect::<Vec<_>>().join(", "));
    }
    ReplacementDecision::Wait(why)
}

/// Returns whether `voter` has caught up with the leader, according to the leader's report. A voter that has
/// just come back may still be catching up.
fn is_caught_up(place: &pb::GroupPlace, voter: u64) -> bool {
    let progress = place.progress.iter().find(|progress| progress.store == voter);
    progress.is_none_or(|progress| progress.matched_index >= place.applied_index)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: StoreId = StoreId(1);

    /// Builds a map from `stores`, given as (id, time of last report), and one group that has all of them as
    /// voters.
    fn map(stores: &[(u64, u64)], leader: u64, led_at: u64) -> pb::ClusterMapReply {
        let info = |&(id, last_seen): &(u64, u64)| pb::StoreInfo {
            id,
            host: format!("host-{id}"),
            alive: last_seen != 0,
            last_seen,
            ..Default::default()
        };
        let voters = stores.iter().map(|(id, _)| *id).collect();
        let place = pb::GroupPlace {
            group: 7,
            leader,
            alive: leader != 0,
            last_seen: led_at,
            voters,
            ..Default::default()
        };
        pb::ClusterMapReply {
            stores: stores.iter().map(info).collect(),
            groups: vec![place],
            ..Default::default()
        }
    }

    #[track_caller]
    fn waits(first: &pb::ClusterMapReply, now: &pb::ClusterMapReply, words: &[&str]) {
        match judge(ME, first, now) {
            ReplacementDecision::Wait(why) => assert!(words.iter().all(|word| why.contains(word)), "{why}"),
            verdict => panic!("{verdict:?}"),
        }
    }

    #[test]
    fn store_is_replaced_only_if_a_majority_with_a_leader_remains() {
        let first = map(&[(1, 50), (2, 50), (3, 50)], 2, 50);
        // Reports that the registry got before this store asked may predate a power cut of all hosts.
        waits(&first, &first, &["shard 7", "host-2, host-3"]);
        waits(&first, &map(&[(1, 50), (2, 60), (3, 50)], 2, 60), &["missing hosts host-3"]);
        waits(&first, &map(&[(1, 50), (2, 60), (3, 0)], 2, 60), &["missing hosts host-3"]);
        // The stores are back, but the group has no leader, no newer report of one, or this store as leader.
        waits(&first, &map(&[(1, 50), (2, 60), (3, 60)], 0, 50), &["leader"]);
        waits(&first, &map(&[(1, 50), (2, 60), (3, 60)], 2, 50), &["leader"]);
        waits(&first, &map(&[(1, 60), (2, 60), (3, 60)], 1, 60), &["leader"]);
        assert_eq!(
            judge(ME, &first, &map(&[(1, 50), (2, 60), (3, 60)], 2, 60)),
            ReplacementDecision::Replace
        );

        // Host 3 is back, but does not have the newest entries yet.
        let mut behind = map(&[(1, 50), (2, 60), (3, 60)], 2, 60);
        behind.groups[0].applied_index = 9;
        behind.groups[0].progress =
            vec![pb::ReplicaProgress { store: 3, matched_index: 8, ..Default::default() }];
        waits(&first, &behind, &["host-3"]);
        behind.groups[0].progress[0].matched_index = 9;
        assert_eq!(judge(ME, &first, &behind), ReplacementDecision::Replace);

        let five = map(&[(1, 50), (2, 50), (3, 50), (4, 50), (5, 50)], 2, 50);
        waits(&five, &map(&[(1, 50), (2, 60), (3, 60), (4, 50), (5, 0)], 2, 60), &["host-4, host-5"]);
        let three_left = map(&[(1, 50), (2, 60), (3, 60), (4, 60), (5, 0)], 2, 60);
        assert_eq!(judge(ME, &five, &three_left), ReplacementDecision::Replace);
        // While a fourth voter is being added, two live voters are not a majority.
        let four = map(&[(1, 50), (2, 50), (3, 50), (4, 50)], 2, 50);
        waits(&four, &map(&[(1, 50), (2, 60), (3, 60), (4, 50)], 2, 60), &["host-4"]);
    }

    #[test]
    fn sole_voter_is_kept_and_non_member_is_replaced() {
        let alone = map(&[(1, 50)], 1, 50);
        assert_eq!(judge(ME, &alone, &alone), ReplacementDecision::Keep);
        let mut others = map(&[(2, 50), (3, 50), (4, 50)], 2, 50);
        assert_eq!(judge(ME, &others, &others), ReplacementDecision::Replace);
        // This store is wanted as a voter and may already be one. Only a report from the leader can settle
        // that.
        others.groups[0].wanted = vec![1, 2, 3];
        waits(&others, &others, &["shard 7"]);
        // The group has been created, but no leader has reported yet.
        let mut new = map(&[(1, 50)], 0, 0);
        new.groups[0].voters.clear();
        new.groups[0].founding = vec![1];
        assert_eq!(judge(ME, &new, &new), ReplacementDecision::Keep);
        new.groups[0].founding = vec![1, 2, 3];
        waits(&new, &new, &["shard 7"]);
    }
}
