//! `status`: the health of the cluster, by the rules of the registry itself.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use eggs_client::Client;
use eggs_proto::{GroupId, Time, pb};
use eggs_shuckle_core::safety::{self, Safety};
use eggs_shuckle_core::{State, Summary, groups_of, summarize};
use serde::Serialize;

use super::close;
use super::df::{JsonDisk, disk_table, in_order};
use super::gc::{JsonCollection, old_policies};
use super::host::{JsonHost, host_table, json_hosts};
use crate::cli::JsonFlag;
use crate::context::{Context, failure};
use crate::failure::{Failure, Outcome};
use crate::members::{View, heard_map, is_settled};
use crate::output::count;
use crate::progress::Line;

/// Print the health of the cluster: what it can lose, replicas, leaders, hosts, disks
///
/// For scripts: eggsctl status --check
#[derive(Debug, Args)]
pub struct Status {
    #[command(flatten)]
    json: JsonFlag,
    /// Exit with 1 unless the cluster is healthy and every group has a leader and all of its replicas, none of them far
    /// behind. In a healthy cluster no file depends on one host, unless the disks allow nothing better
    #[arg(long)]
    check: bool,
    /// Wait until that is so, without end unless --timeout is given
    #[arg(long)]
    wait: bool,
}

/// A replica that is at most this many entries behind counts as caught up: a busy group applies as many while
/// heartbeats travel.
const BEHIND_MAX: u64 = 1000;
/// How long `--check` waits for the shards to report the files that were written before it. That takes two heartbeats.
const COUNTED_WITHIN: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize)]
struct JsonStatus {
    cluster_id: String,
    access: JsonAccess,
    health: &'static str,
    problems: Vec<String>,
    can_lose: JsonCanLose,
    /// The number of replicas that every group should have.
    replicas: u32,
    groups: JsonGroups,
    shards: JsonShards,
    crossdir: JsonService,
    shuckle: JsonService,
    hosts: Vec<JsonHost>,
    disks: Vec<JsonDisk>,
    /// The removal of deleted files.
    collection: JsonCollection,
}

/// What may fail now without the loss of a file.
#[derive(Debug, Serialize)]
struct JsonCanLose {
    text: String,
    /// So many hosts, or else so many disks with blocks. Null if that is not known; `disks` also if no file has blocks.
    hosts: Option<u32>,
    disks: Option<u32>,
    exposed: Vec<JsonExposed>,
}

/// Files that would be lost with a failure domain.
#[derive(Debug, Serialize)]
struct JsonExposed {
    failure_domain: String,
    files: u64,
}

impl JsonCanLose {
    fn of(safety: Safety) -> JsonCanLose {
        let (text, spare) = (safety.to_string(), safety.spare.ok());
        let exposed =
            safety.needed.into_iter().map(|(failure_domain, files)| JsonExposed { failure_domain, files });
        let (hosts, disks) = (spare.map(|spare| spare.hosts), spare.and_then(|spare| spare.disks));
        JsonCanLose { text, hosts, disks, exposed: exposed.collect() }
    }
}

/// Who may use the cluster.
#[derive(Debug, Serialize)]
struct JsonAccess {
    /// Only those with a login. An open cluster answers everybody.
    closed: bool,
    /// Null, as the next two, if the registry is of an earlier version.
    users: Option<u32>,
    /// Of new hosts, that can still be used.
    invitations: Option<u32>,
    /// Connections over which programs on other hosts ask the registry in plain text.
    plain_connections: Option<u32>,
}

impl JsonAccess {
    fn of(map: &pb::ClusterMapReply) -> JsonAccess {
        let counts = map.access_counts.as_ref();
        JsonAccess {
            closed: close::is_closed(map),
            users: counts.map(|counts| counts.users),
            invitations: counts.map(|counts| counts.invitations),
            plain_connections: counts.map(|counts| counts.plain_connections),
        }
    }
}

#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct JsonGroups {
    total: usize,
    /// Groups with a leader.
    alive: usize,
    /// Groups with a leader and exactly the voters that they should have.
    settled: usize,
    /// Those among them in which every voter has all entries, but for those on their way.
    caught_up: usize,
    /// Groups that cannot change anything, because too many of their voters are away.
    quorum_lost: Vec<u16>,
    /// Groups with fewer live voters than they should have.
    under_replicated: Vec<u16>,
}

#[derive(Debug, Serialize)]
struct JsonShards {
    total: u32,
    alive: u32,
    hosts: Vec<Leads>,
}

/// The groups that a host leads.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Leads {
    host: String,
    address: String,
    /// `0-127,200`.
    shards: String,
    alive: usize,
    log_bytes: u64,
}

#[derive(Debug, Serialize)]
struct JsonService {
    host: Option<String>,
    address: String,
    alive: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    transactions: Option<u32>,
}

impl Status {
    pub async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await?;
        let (mut map, well) = match (self.wait, self.check) {
            (true, _) => wait(context, client).await?,
            (false, true) => check(client).await?,
            (false, false) => (heard_map(client).await?, true),
        };
        in_order(&mut map.block_services);
        let (summary, groups) = (summarize(&map), groups(&map));
        let mut out = context.out();
        if self.json.json {
            out.json(&json(client.cluster_id().to_string(), &summary, &map))?;
        } else {
            let shuckle = context.global.shuckle();
            out.line(format_args!("cluster      {} at {}", client.cluster_id(), shuckle.join(", ")))?;
            out.line(text(&summary, &groups, &map, &shuckle))?;
            let collection = JsonCollection::of(&map);
            out.line(format_args!("collected    {}", collection.line()))?;
            if let Some(old) = collection.old_words() {
                out.line(format_args!("             {old}"))?;
                let paths = old_policies(client, &map).await;
                for line in paths.into_iter().chain(collection.more_old()) {
                    out.line(format_args!("             {line}"))?;
                }
            }
            if !map.stores.is_empty() {
                out.line("")?;
                out.line(host_table(&map))?;
            }
            if !map.block_services.is_empty() {
                out.line("")?;
                out.line(disk_table(&map.block_services, Time(map.now)))?;
            }
        }
        out.finish()?;
        if well { Ok(()) } else { Err(Failure::Reported) }
    }
}

fn is_well(summary: &Summary, groups: &JsonGroups) -> bool {
    summary.state == State::Healthy && groups.caught_up == all()
}

/// A map, and whether the cluster is healthy and complete, with the files that were written a moment ago.
async fn check(client: &Client) -> Outcome<(pb::ClusterMapReply, bool)> {
    let first = heard_map(client).await?;
    let is_good = |map: &pb::ClusterMapReply| is_well(&summarize(map), &groups(map));
    let judge = |map: &pb::ClusterMapReply| {
        if is_good(map) {
            return safety::is_current(map, Time(first.now)).then(|| (map.clone(), true));
        }
        // New leaders know their counts and hosts a moment later, so these alone are a reason to wait.
        let spans = map.spans.clone().map(|spans| pb::ClusterSpans { shards_unknown: 0, ..spans });
        (!is_good(&pb::ClusterMapReply { spans, listening: false, suspects_cut: false, ..map.clone() }))
            .then(|| (map.clone(), false))
    };
    if let Some(judged) = judge(&first) {
        return Ok(judged);
    }
    if let Some(judged) = client.wait_for(COUNTED_WITHIN, judge).await.map_err(|error| failure("", error))? {
        return Ok(judged);
    }
    match heard_map(client).await? {
        map if is_good(&map) => {
            Err(Failure::refused("status", "not all shards have reported how their files are spread"))
        }
        map => Ok((map, false)),
    }
}

/// As [`check`]: the first map with a healthy and complete cluster, or the last one when the time is over.
async fn wait(context: &Context, client: &Client) -> Outcome<(pb::ClusterMapReply, bool)> {
    let (mut line, mut since) = (Line::start(), None);
    let well = client.wait_for(context.global.wait_timeout(), |map| {
        let (summary, groups) = (summarize(map), groups(map));
        let well = !map.listening && is_well(&summary, &groups);
        // Files that were written until the cluster became well count, too.
        since = well.then(|| since.unwrap_or(Time(map.now)));
        if !well {
            let first =
                summary.reasons.first().map(|reason| format!(", {}", reason.text)).unwrap_or_default();
            line.say(&format!(
                "{}: {} of {} groups have all replicas{first}",
                summary.state,
                groups.caught_up,
                all()
            ));
        }
        since.filter(|&since| safety::is_current(map, since)).map(|_| map.clone())
    });
    match well.await.map_err(|error| failure("", error))? {
        Some(map) => Ok((map, true)),
        None => check(client).await,
    }
}

/// The number of groups of a cluster.
fn all() -> usize {
    use pb::StoreKind::{StoreCrossdir, StoreShard, StoreShuckle};
    [StoreShard, StoreCrossdir, StoreShuckle].into_iter().map(|kind| groups_of(kind).count()).sum()
}

/// Whether every voter has nearly all entries of the leader, so that any of them may lead next.
fn is_caught_up(place: &pb::GroupPlace) -> bool {
    place.voters.iter().filter(|&&store| store != place.leader).all(|&store| {
        let progress = place.progress.iter().find(|progress| progress.store == store);
        progress.is_some_and(|progress| progress.matched_index + BEHIND_MAX >= place.applied_index)
    })
}

fn groups(map: &pb::ClusterMapReply) -> JsonGroups {
    let view = View::new(map);
    let mut groups = JsonGroups { total: map.groups.len(), ..JsonGroups::default() };
    for place in &map.groups {
        let number = u16::try_from(place.group).unwrap_or(u16::MAX);
        let alive = |stores: &[u64]| stores.iter().filter(|&&store| view.is_alive(store)).count();
        groups.alive += usize::from(place.alive);
        groups.settled += usize::from(is_settled(place));
        groups.caught_up += usize::from(is_settled(place) && is_caught_up(place));
        if alive(&place.voters) * 2 <= place.voters.len() && !place.voters.is_empty() {
            groups.quorum_lost.push(number);
        }
        if alive(&place.voters) < crate::members::wanted(place).len() {
            groups.under_replicated.push(number);
        }
    }
    groups
}

fn text(summary: &Summary, groups: &JsonGroups, map: &pb::ClusterMapReply, shuckle: &[String]) -> String {
    let access = match close::is_closed(map) {
        true => "closed: only those with a login get in".to_owned(),
        false => close::advice(shuckle),
    };
    let mut lines = vec![format!("access       {access}")];
    lines.extend(map.access_counts.as_ref().map(|counts| format!("             {}", who(counts))));
    lines.push(format!("health       {}", summary.state));
    lines.extend(summary.reasons.iter().map(|reason| format!("             {}", reason.text)));
    lines.push(format!("can lose     {}", Safety::of(map)));
    lines.push(format!("shards       {} of {} served", summary.shards_alive, summary.shards));
    for host in leads(map) {
        lines.push(format!("             {} at {}: {}", host.host, host.address, host.shards));
    }
    lines.push(format!("coordinator  {}", coordinator(map)));
    lines.push(format!("registry     {}", led_by(map, GroupId::SHUCKLE)));
    lines.push(format!("replicas     {}", replicas(groups, map)));
    let usable = summary.total.disks_writable;
    lines.push(format!("disks        {usable} of {} take new blocks", map.block_services.len()));
    lines.join("\n")
}

/// Who could get in, and who must change something before the cluster is closed.
fn who(counts: &pb::AccessCounts) -> String {
    let pb::AccessCounts { users, invitations, plain_connections } = *counts;
    let users = count(users.into(), "user", "users");
    let mut text = format!("{users}, {}", count(invitations.into(), "open invitation", "open invitations"));
    if plain_connections > 0 {
        let plain = count(plain_connections.into(), "connection", "connections");
        text.push_str(&format!("; {plain} from other hosts in plain text, without a login"));
    }
    text
}

fn replicas(groups: &JsonGroups, map: &pb::ClusterMapReply) -> String {
    let JsonGroups { total, settled, under_replicated, quorum_lost, .. } = groups;
    let mut text =
        format!("{} of each; {settled} of {total} groups have theirs and a leader", map.replicas.max(1));
    for (what, groups) in [("under-replicated", under_replicated), ("quorum lost", quorum_lost)] {
        if !groups.is_empty() {
            text.push_str(&format!("; {} {what}", groups.len()));
        }
    }
    text
}

fn place(map: &pb::ClusterMapReply, group: GroupId) -> Option<&pb::GroupPlace> {
    map.groups.iter().find(|place| place.group == u32::from(group.0))
}

fn led_by(map: &pb::ClusterMapReply, group: GroupId) -> String {
    let view = View::new(map);
    match place(map, group) {
        None => "it has no replicas yet".to_owned(),
        Some(place) if !place.alive => format!("no live leader; replicas on {}", view.hosts(&place.voters)),
        Some(place) => match view.store(place.leader) {
            Some(store) => format!("led by {} at {}", store.host, store.address),
            None => format!("led by {}", view.host(place.leader)),
        },
    }
}

fn coordinator(map: &pb::ClusterMapReply) -> String {
    let led = led_by(map, GroupId::CROSSDIR);
    match place(map, GroupId::CROSSDIR) {
        Some(place) if place.alive => format!("{led}, {} transactions in flight", map.crossdir_transactions),
        _ => led,
    }
}

/// The shards that each host leads.
fn leads(map: &pb::ClusterMapReply) -> Vec<Leads> {
    let view = View::new(map);
    let mut led = BTreeMap::<(&str, &str), Vec<&pb::GroupPlace>>::new();
    let shards = map.groups.iter().filter(|place| place.alive && place.group < GroupId::CROSSDIR.0.into());
    for place in shards {
        if let Some(store) = view.store(place.leader) {
            led.entry((&store.host, &store.address)).or_default().push(place);
        }
    }
    let leads = |((host, address), places): ((&str, &str), Vec<&pb::GroupPlace>)| Leads {
        host: host.to_owned(),
        address: address.to_owned(),
        alive: places.len(),
        log_bytes: places.iter().map(|place| place.log_bytes).fold(0, u64::saturating_add),
        shards: ranges(places.iter().map(|place| place.group).collect()),
    };
    led.into_iter().map(leads).collect()
}

/// `0-2,7`.
fn ranges(mut numbers: Vec<u32>) -> String {
    /// Leaders are spread evenly, so a list of all shards would tell nothing.
    const RUNS_MAX: usize = 8;
    numbers.sort_unstable();
    numbers.dedup();
    let runs: Vec<&[u32]> = numbers.chunk_by(|a, b| a.checked_add(1) == Some(*b)).collect();
    let texts = runs.iter().take(RUNS_MAX).map(|run| match run {
        [one] => one.to_string(),
        [first, .., last] => format!("{first}-{last}"),
        [] => String::new(),
    });
    let text = texts.collect::<Vec<_>>().join(",");
    if runs.len() > RUNS_MAX { format!("{text},… ({} shards)", numbers.len()) } else { text }
}

fn json(cluster_id: String, summary: &Summary, map: &pb::ClusterMapReply) -> JsonStatus {
    let view = View::new(map);
    let service = |group, transactions| {
        let place = place(map, group);
        let leader = place.filter(|place| place.alive).and_then(|place| view.store(place.leader));
        JsonService {
            host: leader.map(|leader| leader.host.clone()),
            address: leader.map(|leader| leader.address.clone()).unwrap_or_default(),
            alive: place.is_some_and(|place| place.alive),
            transactions,
        }
    };
    JsonStatus {
        cluster_id,
        access: JsonAccess::of(map),
        health: summary.state.as_str(),
        problems: summary.reasons.iter().map(|reason| reason.text.clone()).collect(),
        can_lose: JsonCanLose::of(Safety::of(map)),
        replicas: map.replicas,
        groups: groups(map),
        shards: JsonShards { total: summary.shards, alive: summary.shards_alive, hosts: leads(map) },
        crossdir: service(GroupId::CROSSDIR, Some(map.crossdir_transactions)),
        shuckle: service(GroupId::SHUCKLE, None),
        hosts: json_hosts(map),
        disks: map.block_services.iter().map(JsonDisk::of).collect(),
        collection: JsonCollection::of(map),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::tests::map;

    #[test]
    fn golden_text() {
        let mut map = pb::ClusterMapReply { spans: Some(pb::ClusterSpans::default()), ..map() };
        for disk in &mut map.block_services {
            (disk.capacity_bytes, disk.available_bytes) = (1000, 500);
        }
        assert_eq!(
            text(&summarize(&map), &groups(&map), &map, &["b:5000".to_owned()]),
            "access       this cluster is open: everybody who reaches it can read, change and delete files. `eggsctl close --shuckle b:5000` closes it\n\
             health       healthy\n\
             can lose     any 1 host\n\
             shards       256 of 256 served\n             b at b:5000: 0-255\n\
             coordinator  led by b at b:5000, 0 transactions in flight\n\
             registry     led by b at b:5000\n\
             replicas     3 of each; 258 of 258 groups have theirs and a leader\n\
             disks        2 of 2 take new blocks"
        );
        map.access = Some(pb::Access { closed: true, ..pb::Access::default() });
        map.access_counts = Some(pb::AccessCounts { users: 3, invitations: 1, plain_connections: 0 });
        let closed = text(&summarize(&map), &groups(&map), &map, &[]);
        assert!(closed.starts_with("access       closed: "), "{closed}");
        assert!(closed.contains("\n             3 users, 1 open invitation\nhealth "), "{closed}");
        let open = pb::AccessCounts { users: 0, invitations: 0, plain_connections: 2 };
        assert_eq!(
            who(&open),
            "0 users, 0 open invitations; 2 connections from other hosts in plain text, without a login"
        );
        let mut full = map;
        full.block_services[0].available_bytes = 0;
        full.block_services[1].read_only = true;
        assert!(
            text(&summarize(&full), &groups(&full), &full, &[])
                .ends_with("disks        0 of 2 take new blocks")
        );
    }

    #[test]
    fn groups_in_trouble_are_counted() {
        let mut map = map();
        map.stores.iter_mut().filter(|store| store.host == "a").for_each(|store| store.alive = false);
        let found = groups(&map);
        assert_eq!((found.total, found.alive, found.settled, found.caught_up), (258, 258, 258, 258));
        map.groups[0].applied_index = 10_000;
        map.groups[1].progress.truncate(1);
        assert_eq!((groups(&map).settled, groups(&map).caught_up), (258, 256));
        assert_eq!((found.under_replicated.len(), found.quorum_lost.len()), (258, 0));
        map.stores.iter_mut().filter(|store| store.host == "b").for_each(|store| store.alive = false);
        map.groups.iter_mut().for_each(|place| place.alive = false);
        let found = groups(&map);
        assert_eq!((found.alive, found.settled, found.quorum_lost.len()), (0, 0, 258));
        let text = text(&summarize(&map), &found, &map, &[]);
        for part in ["unavailable", "quorum lost", "hosts a, b", "no live leader; replicas on a, b, c"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(groups(&map).total == all());
    }

    #[test]
    fn shards_are_ranges() {
        assert_eq!(ranges(vec![]), "");
        assert_eq!(ranges(vec![2, 1, 0, 7, 9, 10]), "0-2,7,9-10");
        assert_eq!(ranges(vec![u32::MAX]), u32::MAX.to_string());
        let spread = ranges((0..86).map(|n| 3 * n).collect());
        assert_eq!(spread, "0,3,6,9,12,15,18,21,… (86 shards)");
    }
}
