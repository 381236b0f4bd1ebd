//! Checks whether the other replicas have what a store with a damaged log held.
//!
//! An acknowledged entry is on a majority of a group's voters. If one of them forgets it, the others must
//! still be a majority that has it. So a store gives up what it holds only once the registry's map says, for
//! every group in which the store is a voter, that there is a majority without it, and a leader. After a
//! power cut of many hosts the map may be older than the cut, so only reports that the registry got since the
//! store began to ask count.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_daemon::registry::Registry;
use eggs_daemon::{CancellationToken, Secret};
use eggs_proto::{ClusterId, GroupId, StoreId, pb};
use tokio::time::Instant;

/// How long to wait for the others: hosts that lost power together are back within this time.
const ASK_MAX: Duration = Duration::from_secs(30);
/// Time between looks at the map; heartbeats are rarer.
const ASK_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) const NO_OTHER: &str =
    "there is no other replica of what it held, restore the cluster with `eggsctl restore`";

/// What to do with a store that has forgotten what it held.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    /// The other replicas have what the store held.
    GiveUp,
    /// The other replicas are not known to have it. The text says why.
    Wait(String),
    /// No other store had it.
    Keep,
}

/// Asks the registry until the others have what `store` held.
///
/// # Errors
/// Advice for the operator, if they do not have it in time.
pub(crate) async fn have_it(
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
                "shuckle at {} cannot be reached to ask whether other replicas have what it held; start again when it can, \
                 or, if it is lost for good, restore the cluster with `eggsctl restore`",
                shuckle.join(", ")
            ));
        }
    };
    let mut first = None;
    loop {
        let why = match registry.map(false).await {
            Ok(map) => match judge(store, first.get_or_insert_with(|| map.clone()), &map) {
                Verdict::GiveUp => return Ok(()),
                Verdict::Keep => return Err(NO_OTHER.to_owned()),
                Verdict::Wait(why) => why,
            },
            Err(error) if error.is_fatal() => return Err(error.to_string()),
            Err(error) => error.to_string(),
        };
        if Instant::now() >= deadline {
            return Err(format!(
                "the other replicas may not have what it held: {why}; nothing was changed: start the other hosts, then this \
                 one again; if they are lost for good, restore the cluster with `eggsctl restore`"
            ));
        }
        tokio::time::sleep(ASK_INTERVAL).await;
    }
}

/// `first` is the map from when `store` began to ask.
fn judge(store: StoreId, first: &pb::ClusterMapReply, map: &pb::ClusterMapReply) -> Verdict {
    // A time that differs from the one in `first` is newer. That is also true if another registry leads by
    // now, because all the reports that the new leader has from stores came after `first`.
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
        // Members change, and the leader reports the current ones. Until it does, the wanted and the
        // founding ones count.
        let said = [&place.voters, &place.wanted, &place.founding];
        if !said.iter().any(|stores| stores.contains(&store.0)) {
            continue;
        }
        let voters = said.into_iter().find(|stores| !stores.is_empty()).map_or(&[][..], Vec::as_slice);
        if voters == [store.0] {
            return Verdict::Keep;
        }
        let others = voters.iter().filter(|&&voter| voter != store.0);
        let (here, away): (Vec<u64>, Vec<u64>) =
            others.partition(|voter| there.contains(voter) && is_as_far(place, **voter));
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
    let Some(&group) = waiting.first() else { return Verdict::GiveUp };
    let group = u16::try_from(group).map_or_else(|_| group.to_string(), |group| GroupId(group).to_string());
    let host = |id: &u64| {
        let info = map.stores.iter().find(|info| info.id == *id);
        info.map_or_else(|| format!("of store {}", StoreId(*id)), |info| info.host.clone())
    };
    let mut why = match waiting.len() {
        1 => format!("{group} has no majority with a leader without it"),
        count => format!("{group} and {} more groups have no majority with a leader without it", count - 1),
    };
    if !missing.is_empty() {
        let hosts: BTreeSet<String> = missing.iter().map(host).collect();
        why += &format!("; missing hosts {}", hosts.into_iter().collect::<Vec<_>>().join(", "));
    }
    Verdict::Wait(why)
}

/// Whether a voter has everything that the leader has, as the leader reports: a voter that is back may still
/// be catching up.
fn is_as_far(place: &pb::GroupPlace, voter: u64) -> bool {
    let progress = place.progress.iter().find(|progress| progress.store == voter);
    progress.is_none_or(|progress| progress.matched_index >= place.applied_index)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: StoreId = StoreId(1);

    /// A map of these stores, each with the time it was last heard from, and of one group with all of them as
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
            Verdict::Wait(why) => assert!(words.iter().all(|word| why.contains(word)), "{why}"),
            verdict => panic!("{verdict:?}"),
        }
    }

    #[test]
    fn a_store_is_given_up_only_when_a_live_majority_with_a_leader_is_left() {
        let first = map(&[(1, 50), (2, 50), (3, 50)], 2, 50);
        // Reports that the registry got before this store asked may predate a power cut of all hosts.
        waits(&first, &first, &["shard 7", "host-2, host-3"]);
        waits(&first, &map(&[(1, 50), (2, 60), (3, 50)], 2, 60), &["missing hosts host-3"]);
        waits(&first, &map(&[(1, 50), (2, 60), (3, 0)], 2, 60), &["missing hosts host-3"]);
        // The stores are back, but the group has no leader, no newer report of one, or this store as leader.
        waits(&first, &map(&[(1, 50), (2, 60), (3, 60)], 0, 50), &["leader"]);
        waits(&first, &map(&[(1, 50), (2, 60), (3, 60)], 2, 50), &["leader"]);
        waits(&first, &map(&[(1, 60), (2, 60), (3, 60)], 1, 60), &["leader"]);
        assert_eq!(judge(ME, &first, &map(&[(1, 50), (2, 60), (3, 60)], 2, 60)), Verdict::GiveUp);

        // Host 3 is back, but does not have the newest entries yet.
        let mut behind = map(&[(1, 50), (2, 60), (3, 60)], 2, 60);
        behind.groups[0].applied_index = 9;
        behind.groups[0].progress =
            vec![pb::ReplicaProgress { store: 3, matched_index: 8, ..Default::default() }];
        waits(&first, &behind, &["host-3"]);
        behind.groups[0].progress[0].matched_index = 9;
        assert_eq!(judge(ME, &first, &behind), Verdict::GiveUp);

        let five = map(&[(1, 50), (2, 50), (3, 50), (4, 50), (5, 50)], 2, 50);
        waits(&five, &map(&[(1, 50), (2, 60), (3, 60), (4, 50), (5, 0)], 2, 60), &["host-4, host-5"]);
        let three_left = map(&[(1, 50), (2, 60), (3, 60), (4, 60), (5, 0)], 2, 60);
        assert_eq!(judge(ME, &five, &three_left), Verdict::GiveUp);
        // While a fourth voter is being added, two are not a majority without this one.
        let four = map(&[(1, 50), (2, 50), (3, 50), (4, 50)], 2, 50);
        waits(&four, &map(&[(1, 50), (2, 60), (3, 60), (4, 50)], 2, 60), &["host-4"]);
    }

    #[test]
    fn what_one_store_alone_has_is_kept_and_a_store_without_a_part_has_nothing_to_lose() {
        let alone = map(&[(1, 50)], 1, 50);
        assert_eq!(judge(ME, &alone, &alone), Verdict::Keep);
        let mut others = map(&[(2, 50), (3, 50), (4, 50)], 2, 50);
        assert_eq!(judge(ME, &others, &others), Verdict::GiveUp);
        // This store should become a voter, and may be one already; only the leader can say.
        others.groups[0].wanted = vec![1, 2, 3];
        waits(&others, &others, &["shard 7"]);
        // The group is founded, but no leader has reported yet.
        let mut new = map(&[(1, 50)], 0, 0);
        new.groups[0].voters.clear();
        new.groups[0].founding = vec![1];
        assert_eq!(judge(ME, &new, &new), Verdict::Keep);
        new.groups[0].founding = vec![1, 2, 3];
        waits(&new, &new, &["shard 7"]);
    }
}
