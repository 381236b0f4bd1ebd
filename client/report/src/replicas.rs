//! Changes the replicas and leaders of replication groups, and waits until that is done.

use std::ops::ControlFlow::{Break, Continue};

use eggs_client::Client;
use eggs_proto::{GroupId, StoreId, pb};
use eggs_shuckle_core::kind_of;

use crate::view::{View, is_settled, lag, same_set, wanted};
use crate::{Error, Result, Wait};

/// A change to the replicas of a group. Hosts are given by their names.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum ReplicaChange<'a> {
    Add(&'a str),
    Remove(&'a str),
    Move {
        from: &'a str,
        to: &'a str,
    },
    /// Makes the replica on this host the leader.
    Lead(&'a str),
}

impl ReplicaChange<'_> {
    /// Validates the change for all groups, and then requests it from the registry for each group. `force` is
    /// passed to [`Client::set_replicas`].
    pub async fn request(self, client: &Client, groups: &[GroupId], force: bool) -> Result<Vec<Goal>> {
        let map = client.cluster_map().await?;
        let view = View::new(&map);
        let goals = groups.iter().map(|&group| self.goal(&view, group)).collect::<Result<Vec<Goal>>>()?;
        for goal in &goals {
            client.set_replicas(goal.group, &goal.wanted, goal.leader, force).await?;
        }
        Ok(goals)
    }

    fn goal(self, view: &View<'_>, group: GroupId) -> Result<Goal> {
        let place = view.group(group).ok_or(Error::NoGroup(group))?;
        let mut goal =
            Goal { group, wanted: wanted(place).iter().copied().map(StoreId).collect(), leader: None };
        match self {
            ReplicaChange::Add(host) => {
                let new = store_on(view, host, group)?;
                if !goal.wanted.contains(&new) {
                    goal.wanted.push(new);
                }
            }
            ReplicaChange::Remove(host) => {
                let old = replica_on(view, place, group, host)?;
                goal.wanted.retain(|&store| store != old);
                if goal.wanted.is_empty() {
                    return Err(Error::OnlyReplica(group));
                }
            }
            ReplicaChange::Move { from, to } => {
                let old = replica_on(view, place, group, from)?;
                let new = store_on(view, to, group)?;
                if goal.wanted.contains(&new) {
                    return Err(Error::HasReplica { group, host: to.to_owned() });
                }
                goal.wanted.retain(|&store| store != old);
                goal.wanted.push(new);
                // If the preferred leader's replica is moved, the new replica becomes the preferred leader.
                goal.leader = (place.preferred == old.0).then_some(new);
            }
            ReplicaChange::Lead(host) => {
                goal.leader = Some(replica_on(view, place, group, host)?);
                // Leave the list of voters out of the request, because sending the voters from this cluster
                // map would undo a repair or a move that has begun since.
                goal.wanted.clear();
            }
        }
        Ok(goal)
    }
}

/// Returns the metadata store on `host` that can hold a replica of `group`: the live store, else the most
/// recently registered store.
fn store_on(view: &View<'_>, host: &str, group: GroupId) -> Result<StoreId> {
    let on_host = || view.map.stores.iter().filter(|store| store.host == host);
    if on_host().next().is_none() {
        let known = view.map.stores.iter().map(|store| store.host.clone()).collect();
        return Err(Error::NoHost { host: host.to_owned(), known });
    }
    let fitting = on_host().filter(|store| Some(store.kind()) == kind_of(group));
    let best = fitting.max_by_key(|store| (store.alive, store.registered_at));
    best.map(|store| StoreId(store.id)).ok_or_else(|| Error::NoStore { host: host.to_owned(), group })
}

/// Returns the metadata store on `host` that has a replica of the group. This may be an older store of the
/// host.
fn replica_on(view: &View<'_>, place: &pb::GroupPlace, group: GroupId, host: &str) -> Result<StoreId> {
    let on_host = |store: &&u64| view.store(**store).is_some_and(|store| store.host == host);
    if let Some(&store) = wanted(place).iter().find(on_host) {
        return Ok(StoreId(store));
    }
    store_on(view, host, group)?;
    Err(Error::NoReplica { group, host: host.to_owned(), hosts: view.hosts(wanted(place)) })
}

/// Number of consecutive cluster maps that must show other wanted replicas or another leader before a
/// requested change counts as overruled. One map is not enough, because it may be older than the request.
const OVERRULED_POLLS: u32 = 5;

/// The requested replicas and leader of a group.
#[derive(Debug)]
pub struct Goal {
    group: GroupId,
    /// The requested voters. If empty, any voters that the registry wants are accepted.
    wanted: Vec<StoreId>,
    leader: Option<StoreId>,
}

impl Goal {
    fn voters(&self, place: &pb::GroupPlace) -> Vec<u64> {
        if self.wanted.is_empty() {
            wanted(place).to_vec()
        } else {
            self.wanted.iter().map(|store| store.0).collect()
        }
    }

    /// Whether the group has the wanted members and leader.
    fn is_reached(&self, place: &pb::GroupPlace) -> bool {
        let wanted = self.voters(place);
        let place = pb::GroupPlace { wanted, ..place.clone() };
        is_settled(&place) && self.leader.is_none_or(|leader| leader.0 == place.leader)
    }

    /// Returns whether the registry now wants other voters or another leader.
    fn is_overruled(&self, place: &pb::GroupPlace) -> bool {
        let goal = self.voters(place);
        let other_leader = |leader: StoreId| place.preferred != 0 && place.preferred != leader.0;
        !same_set(&goal, wanted(place)) || self.leader.is_some_and(other_leader)
    }
}

/// Progress towards the requested replicas and leader of a group (a `Goal`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GoalState {
    /// The group does not have the requested replicas and leader yet. `overruled` counts the consecutive
    /// cluster maps in which the registry has wanted different ones.
    Open {
        overruled: u32,
    },
    /// The group has reached the requested replicas and leader. Later changes by the cluster itself do not
    /// matter.
    Reached,
    Overruled,
}

impl Goal {
    fn next_state(&self, stage: GoalState, view: &View<'_>) -> GoalState {
        let (GoalState::Open { overruled }, Some(place)) = (stage, view.group(self.group)) else {
            return stage;
        };
        if self.is_reached(place) {
            GoalState::Reached
        } else if !self.is_overruled(place) {
            GoalState::Open { overruled: 0 }
        } else if overruled + 1 >= OVERRULED_POLLS {
            GoalState::Overruled
        } else {
            GoalState::Open { overruled: overruled + 1 }
        }
    }
}

impl Wait<'_> {
    /// Waits until every group has its requested replicas and leader, or something else has changed that
    /// request ([`Error::Overruled`]).
    pub async fn until_reached(self, goals: &[Goal]) -> Result<()> {
        let mut stages = vec![GoalState::Open { overruled: 0 }; goals.len()];
        let overruled = self.until(|map| {
            let view = View::new(map);
            goals.iter().zip(&mut stages).for_each(|(goal, stage)| *stage = goal.next_state(*stage, &view));
            let mut open =
                goals.iter().zip(&stages).filter(|(_, stage)| matches!(stage, GoalState::Open { .. }));
            let Some((first, _)) = open.next() else {
                let mut overruled =
                    goals.iter().zip(&stages).filter(|(_, stage)| **stage == GoalState::Overruled);
                return Break(
                    overruled.next().map(|(goal, _)| overruled_message(&view, goal, overruled.count())),
                );
            };
            let about =
                view.group(first.group).map_or_else(|| "-".to_owned(), |place| missing(&view, first, place));
            Continue(match goals.len() {
                1 => format!("{}: {about}", first.group),
                all => format!("{} of {all} done; {}: {about}", all - 1 - open.count(), first.group),
            })
        });
        overruled.await?.map_or(Ok(()), |words| Err(Error::Overruled(words)))
    }
}

fn overruled_message(view: &View<'_>, goal: &Goal, more: usize) -> String {
    let now = match view.group(goal.group) {
        Some(place) if place.preferred != 0 => {
            format!("on {}, led by {}", view.hosts(wanted(place)), view.host(place.preferred))
        }
        Some(place) => format!("on {}", view.hosts(wanted(place))),
        None => "nowhere".to_owned(),
    };
    let more = if more == 0 { String::new() } else { format!(" (and {more} more)") };
    format!(
        "{}{more}: the cluster or another command has since changed the target placement: it will be {now}",
        goal.group
    )
}

/// Describes the next step that the group needs to reach `goal`.
fn missing(view: &View<'_>, goal: &Goal, place: &pb::GroupPlace) -> String {
    if !place.alive {
        return "it has no leader".to_owned();
    }
    let goal_stores = goal.voters(place);
    let new = goal_stores.iter().find(|store| !place.voters.contains(store));
    if let Some(&new) = new {
        let host = view.host(new);
        return match place.progress.iter().find(|progress| progress.store == new) {
            _ if !view.is_alive(new) => format!("waiting for {host}, which is down"),
            Some(progress) if progress.snapshot_total > 0 => {
                let percent = progress.snapshot_sent.saturating_mul(100) / progress.snapshot_total;
                format!("{host} is receiving a snapshot, {percent} %")
            }
            Some(progress) => format!("{host} is catching up, {} behind", lag(place, progress)),
            None if place.learners.contains(&new) => format!("{host} is receiving a snapshot"),
            None => format!("{host} will be added"),
        };
    }
    if let Some(&old) = place.voters.iter().find(|store| !goal_stores.contains(store)) {
        return format!("{} will be removed", view.host(old));
    }
    match goal.leader {
        Some(leader) if leader.0 != place.leader => {
            format!("led by {}, will be led by {}", view.host(place.leader), view.host(leader.0))
        }
        _ => "waiting for its leader".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use eggs_report_fixture::map;

    use super::*;

    #[test]
    fn host_name_resolves_to_store_of_matching_kind() {
        let mut map = map();
        let old = pb::StoreInfo { id: 99, alive: false, registered_at: 9, ..map.stores[0].clone() };
        map.stores.push(old);
        let only_disks = pb::StoreInfo { id: 98, host: "d".into(), ..map.stores[1].clone() };
        map.stores.push(only_disks);
        let view = View::new(&map);
        assert_eq!(store_on(&view, "a", GroupId(0)).unwrap(), StoreId(11), "the live one");
        assert_eq!(store_on(&view, "a", GroupId::SHUCKLE).unwrap(), StoreId(31));
        let line = |outcome: Result<StoreId>| outcome.unwrap_err().to_string();
        assert!(
            line(store_on(&view, "x", GroupId(0))).contains("no such host; the known hosts are a, b, c, d")
        );
        assert!(line(store_on(&view, "d", GroupId(0))).contains("cannot hold shard 0"));
    }

    #[test]
    fn progress_is_described_at_each_step_of_a_move() {
        let mut map = map();
        let new = pb::StoreInfo { id: 14, host: "d".into(), ..map.stores[3].clone() };
        map.stores.push(new);
        let goal = Goal {
            group: GroupId(0),
            wanted: vec![StoreId(12), StoreId(13), StoreId(14)],
            leader: Some(StoreId(14)),
        };
        let mut place = map.groups[0].clone();
        let step = |place: &pb::GroupPlace| (goal.is_reached(place), missing(&View::new(&map), &goal, place));
        assert_eq!(step(&place), (false, "d will be added".to_owned()));
        place.learners = vec![14];
        assert_eq!(step(&place), (false, "d is receiving a snapshot".to_owned()));
        place.progress.push(pb::ReplicaProgress { store: 14, matched_index: 58, ..Default::default() });
        assert_eq!(step(&place), (false, "d is catching up, 42 behind".to_owned()));
        (place.learners, place.voters) = (vec![], vec![11, 12, 13, 14]);
        assert_eq!(step(&place), (false, "a will be removed".to_owned()));
        place.voters = vec![12, 13, 14];
        assert_eq!(step(&place), (false, "led by b, will be led by d".to_owned()));
        place.leader = 14;
        assert!(step(&place).0);
    }

    #[test]
    fn leader_transfer_leaves_voters_to_the_registry() {
        let mut map = map();
        let goal = ReplicaChange::Lead("b").goal(&View::new(&map), GroupId(0)).unwrap();
        assert_eq!(goal.wanted, []);
        let place = &mut map.groups[0];
        place.wanted = vec![12, 13, 14];
        assert!(!goal.is_overruled(place));
        place.voters = place.wanted.clone();
        assert!(goal.is_reached(place));
    }

    #[test]
    fn wait_ends_when_goal_is_reached_or_overruled() {
        let map = map();
        let goal = |wanted: &[u64], leader| Goal {
            group: GroupId(0),
            wanted: wanted.iter().copied().map(StoreId).collect(),
            leader,
        };
        let begin = GoalState::Open { overruled: 0 };
        let two = goal(&[11, 12], None);
        let stages = (0..OVERRULED_POLLS).scan(begin, |stage, _| {
            *stage = two.next_state(*stage, &View::new(&map));
            Some(*stage)
        });
        assert_eq!(stages.last(), Some(GoalState::Overruled));
        assert_eq!(
            overruled_message(&View::new(&map), &two, 2),
            "shard 0 (and 2 more): the cluster or another command has since changed the target placement: it will be on a, b, c, led by b"
        );
        let led = goal(&[11, 12, 13], Some(StoreId(12)));
        assert_eq!(led.next_state(begin, &View::new(&map)), GoalState::Reached);
        let other = goal(&[11, 12, 13], Some(StoreId(13)));
        assert_eq!(other.next_state(begin, &View::new(&map)), GoalState::Open { overruled: 1 });
        assert_eq!(other.next_state(GoalState::Reached, &View::new(&map)), GoalState::Reached, "it was so");
    }
}
