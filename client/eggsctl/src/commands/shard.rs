//! `shard`: shows and changes the replicas and leaders of the shards, the coordinator and the registry.

use clap::{Args, Subcommand};
use eggs_proto::limits::SHARDS;
use eggs_proto::{GroupId, pb};
use eggs_report::view::{View, all_groups, is_settled, lag, wanted};
use eggs_report::{Error, GroupReplicas, ReplicaChange};

use crate::args::{JsonFlag, SecretArgs};
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::table;
use crate::tables;

/// Show the replicas of metadata, add, remove and move them, and choose leaders
///
/// Every shard, the coordinator (crossdir) and the registry (shuckle) is a group of replicas on different
/// hosts. The cluster maintains the number of replicas and spreads them automatically. You need these
/// commands only to override that placement.
#[derive(Debug, Args)]
pub struct ShardArgs {
    #[command(subcommand)]
    command: ShardCommand,
}

#[derive(Debug, Subcommand)]
enum ShardCommand {
    /// Print the leader and the replicas of each group, and how far behind each replica is
    ///
    /// Example: eggsctl shard replicas 0-15,crossdir
    #[command(visible_aliases = ["ls", "list"])]
    Replicas {
        #[arg(value_name = "SHARD", value_parser = GroupSelection::parse, help = format!("{GROUPS_HELP} [default: all]"))]
        groups: Vec<GroupSelection>,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Add a replica to a group; it votes once it has a copy
    ///
    /// Example: eggsctl shard add-replica 7 host-d
    AddReplica(OneHost),
    /// Remove a replica from a host
    ///
    /// Fails if too few replicas would be left to be safe; --force removes the replica anyway. Example:
    /// eggsctl shard remove-replica 7 host-a
    RemoveReplica(OneHost),
    /// Move a replica to another host; the old one is removed once the new one has a copy and a vote
    ///
    /// Example: eggsctl shard move-replica 0-15 host-a host-d
    MoveReplica(TwoHosts),
    /// Make the replica on a host the leader
    ///
    /// The group prefers this leader, even after the host has been down, until the cluster rebalances its
    /// leaders. Example: eggsctl shard transfer-leader 0-85 host-a
    TransferLeader(OneHost),
    /// Raise the number of replicas of every group, for example after a restore. The cluster needs that many
    /// hosts
    ///
    /// The number cannot be lowered. `eggsctl status --wait` waits until the replicas are created. Example:
    /// eggsctl shard set-replicas 3
    SetReplicas {
        /// The new number of replicas: 3 or 5
        #[arg(value_name = "COUNT")]
        replicas: u32,
        #[command(flatten)]
        secret: SecretArgs,
    },
}

#[derive(Debug, Args)]
struct OneHost {
    #[arg(value_name = "SHARD", value_parser = GroupSelection::parse, help = GROUPS_HELP)]
    groups: GroupSelection,
    /// The host, by name: `eggsctl host ls` lists them
    #[arg(value_name = "HOST")]
    host: String,
    #[command(flatten)]
    change: ReplicaChangeArgs,
}

#[derive(Debug, Args)]
struct TwoHosts {
    #[arg(value_name = "SHARD", value_parser = GroupSelection::parse, help = GROUPS_HELP)]
    groups: GroupSelection,
    /// The host that has the replica
    #[arg(value_name = "FROM")]
    from: String,
    /// The host that the replica moves to
    #[arg(value_name = "TO")]
    to: String,
    #[command(flatten)]
    change: ReplicaChangeArgs,
}

#[derive(Debug, Args)]
struct ReplicaChangeArgs {
    /// Make the change even if too few replicas would be left to be safe, or if a host is down
    #[arg(long)]
    force: bool,
    /// Do not wait until the change is complete
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    json: JsonFlag,
    #[command(flatten)]
    secret: SecretArgs,
}

impl ShardArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        match self.command {
            ShardCommand::Replicas { groups: typed, json } => {
                let map = context.client().await?.cluster_map().await?;
                let view = View::new(&map);
                let mut groups = GroupSelection::of(&typed);
                // If no groups were named, list only the groups that exist.
                groups.retain(|&group| !typed.is_empty() || view.group(group).is_some());
                print(context, &map, &groups, json)
            }
            ShardCommand::SetReplicas { replicas, secret } => {
                Ok(context.admin(&secret).await?.raise_replicas(replicas).await?)
            }
            ShardCommand::AddReplica(OneHost { groups, host, change }) => {
                change.run(context, groups, ReplicaChange::Add(&host)).await
            }
            ShardCommand::RemoveReplica(OneHost { groups, host, change }) => {
                change.run(context, groups, ReplicaChange::Remove(&host)).await
            }
            ShardCommand::MoveReplica(TwoHosts { groups, from, to, change }) => {
                change.run(context, groups, ReplicaChange::Move { from: &from, to: &to }).await
            }
            ShardCommand::TransferLeader(OneHost { groups, host, change }) => {
                change.run(context, groups, ReplicaChange::Lead(&host)).await
            }
        }
    }
}

impl ReplicaChangeArgs {
    async fn run(
        self,
        context: &CommandContext,
        groups: GroupSelection,
        change: ReplicaChange<'_>,
    ) -> Outcome {
        let client = context.admin(&self.secret).await?;
        let groups = GroupSelection::of(&[groups]);
        let goals = change.request(client, &groups, self.force).await?;
        if !self.no_wait {
            tables::wait(context, client).until_reached(&goals).await?;
        }
        let map = client.cluster_map().await?;
        print(context, &map, &groups, self.json)
    }
}

fn print(context: &CommandContext, map: &pb::ClusterMapReply, groups: &[GroupId], json: JsonFlag) -> Outcome {
    let view = View::new(map);
    let places = groups.iter().map(|&group| view.group(group).ok_or(Error::NoGroup(group)));
    let places = places.collect::<Result<Vec<_>, _>>()?;
    if json.json {
        context.out.json(&places.iter().map(|place| GroupReplicas::of(&view, place)).collect::<Vec<_>>())
    } else if places.is_empty() {
        context.out.line("no group has replicas yet: too few hosts have registered")
    } else {
        context.out.line(group_table(&view, &places))
    }
}

fn group_table(view: &View<'_>, places: &[&pb::GroupPlace]) -> String {
    let rows = places.iter().map(|place| {
        let leader = if place.alive { view.host(place.leader) } else { "-".to_owned() };
        let preferred = if place.preferred == 0 { "-".to_owned() } else { view.host(place.preferred) };
        [
            group_of(place).to_string(),
            leader,
            replicas(view, place, &place.voters),
            replicas(view, place, &place.learners),
            view.hosts(wanted(place)),
            preferred,
            state(view, place).to_owned(),
        ]
    });
    table(["GROUP", "LEADER", "VOTERS", "LEARNERS", "WANTED", "PREFERRED", "STATE"], &[], rows)
}

fn group_of(place: &pb::GroupPlace) -> GroupId {
    GroupId(u16::try_from(place.group).unwrap_or(u16::MAX))
}

fn state(view: &View<'_>, place: &pb::GroupPlace) -> &'static str {
    let voters = wanted(place);
    let alive = voters.iter().filter(|&&store| view.is_alive(store)).count();
    match () {
        () if alive * 2 <= voters.len() => "quorum lost",
        () if !place.alive => "no leader",
        () if !is_settled(place) => "changing",
        () if alive < voters.len() => "a replica is down",
        () => "ok",
    }
}

/// Formats the hosts of `stores` with their state, as in `a, b (12 behind), c (down)`.
fn replicas(view: &View<'_>, place: &pb::GroupPlace, stores: &[u64]) -> String {
    let one = |&store: &u64| {
        let host = view.host(store);
        let progress = place.progress.iter().find(|progress| progress.store == store);
        match progress {
            _ if !view.is_alive(store) => format!("{host} (down)"),
            Some(progress) if progress.snapshot_total > 0 => {
                let percent = crate::output::percent(progress.snapshot_sent, progress.snapshot_total);
                format!("{host} (copy {percent})")
            }
            Some(progress) if store != place.leader && lag(place, progress) > 0 => {
                format!("{host} ({} behind)", lag(place, progress))
            }
            _ => host,
        }
    };
    let mut texts: Vec<String> = stores.iter().map(one).collect();
    texts.sort_unstable();
    if texts.is_empty() { "-".to_owned() } else { texts.join(", ") }
}

/// Help text for the arguments that select groups.
const GROUPS_HELP: &str =
    "0 to 255, a range as in 0-15, `crossdir`, `shuckle`, `all`; separate several with commas";

/// Replication groups selected on the command line, such as `7`, `0-15`, `1,2,crossdir` or `all`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct GroupSelection(Vec<GroupId>);

impl GroupSelection {
    fn parse(text: &str) -> Result<GroupSelection, String> {
        let mut groups = Vec::new();
        for part in text.split(',') {
            match part.trim() {
                "crossdir" => groups.push(GroupId::CROSSDIR),
                "shuckle" => groups.push(GroupId::SHUCKLE),
                "all" => groups.extend(all_groups()),
                part => groups.extend(shards(part)?),
            }
        }
        Ok(GroupSelection(groups))
    }

    /// Returns the selected groups, sorted and deduplicated, or all groups if `typed` is empty.
    fn of(typed: &[GroupSelection]) -> Vec<GroupId> {
        let mut groups: Vec<GroupId> = typed.iter().flat_map(|groups| groups.0.iter().copied()).collect();
        if typed.is_empty() {
            groups = all_groups().collect();
        }
        groups.sort_unstable();
        groups.dedup();
        groups
    }
}

fn shards(part: &str) -> Result<impl Iterator<Item = GroupId>, String> {
    let wrong = || format!("'{part}' is not a valid shard; use {GROUPS_HELP}");
    let number = |text: &str| {
        let text = text.strip_prefix("shard").unwrap_or(text).trim();
        text.parse::<u16>().ok().filter(|&number| number < SHARDS).ok_or_else(wrong)
    };
    let (first, last) = match part.split_once("..").or_else(|| part.split_once('-')) {
        Some((first, last)) => (number(first)?, number(last.trim_start_matches('='))?),
        None => (number(part)?, number(part)?),
    };
    if first > last {
        return Err(wrong());
    }
    Ok((first..=last).map(GroupId))
}

#[cfg(test)]
mod tests {
    use eggs_report_fixture::map;

    use super::*;

    #[test]
    fn golden_replicas() {
        let mut map = map();
        map.stores[0].alive = false;
        let place = &mut map.groups[1];
        (place.learners, place.wanted) = (vec![14], vec![12, 13, 14]);
        place.progress.push(pb::ReplicaProgress {
            store: 14,
            snapshot_sent: 1,
            snapshot_total: 4,
            matched_index: 0,
        });
        map.groups[2].alive = false;
        let new = pb::StoreInfo { id: 14, host: "d".into(), ..map.stores[3].clone() };
        map.stores.push(new);
        let view = View::new(&map);
        let places: Vec<&pb::GroupPlace> = map.groups[..3].iter().chain(&map.groups[256..]).collect();
        assert_eq!(
            group_table(&view, &places),
            "GROUP     LEADER  VOTERS                    LEARNERS       WANTED   PREFERRED  STATE\n\
             shard 0   b       a (down), b, c (7 behind)  -              a, b, c  b          a replica is down\n\
             shard 1   b       a (down), b, c (7 behind)  d (copy 25 %)  b, c, d  b          changing\n\
             shard 2   -       a (down), b, c (7 behind)  -              a, b, c  b          no leader\n\
             crossdir  b       a, b, c (7 behind)         -              a, b, c  b          ok\n\
             shuckle   b       a, b, c (7 behind)         -              a, b, c  b          ok"
                .replace("VOTERS                    LEARNERS", "VOTERS                     LEARNERS")
        );
    }

    #[test]
    fn group_selection_parses_numbers_ranges_and_names() {
        let of = |text: &str| GroupSelection::parse(text).map(|groups| GroupSelection::of(&[groups]));
        let shards = |numbers: &[u16]| Ok(numbers.iter().copied().map(GroupId).collect::<Vec<_>>());
        assert_eq!(of("7"), shards(&[7]));
        assert_eq!(of("3-5,4,255"), shards(&[3, 4, 5, 255]));
        assert_eq!(of("3..5"), shards(&[3, 4, 5]));
        assert_eq!(of("crossdir"), Ok(vec![GroupId::CROSSDIR]));
        assert_eq!(of("shuckle,0"), Ok(vec![GroupId(0), GroupId::SHUCKLE]));
        assert_eq!(of("all").unwrap().len(), 258);
        assert_eq!(GroupSelection::of(&[]).len(), 258);
        for wrong in ["", "256", "5-3", "x", "-1", "1-", "0-256"] {
            assert!(GroupSelection::parse(wrong).is_err(), "{wrong}");
        }
    }
}
