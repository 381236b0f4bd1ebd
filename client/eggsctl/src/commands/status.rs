//! `status`: prints the health of the cluster, evaluated with the same rules that the registry uses.

mod summary;

use clap::Args;
use eggs_client::Client;
use eggs_proto::{GroupId, pb};
use eggs_report::view::View;
use eggs_report::{GroupCounts, Status as Report, check_health, heard_map, old_policies};
use serde_json::json;

use crate::args::JsonFlag;
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::count;
use crate::own_part::OwnPart;
use crate::tables::{self, collection_line, disk_table, host_table, more_old_policies, sort_disks};

/// The width of the labels in the detailed output.
const LABEL_WIDTH: usize = 13;

/// Print the health of the cluster, and the failures that it survives
///
/// On a terminal, prints a summary and the hosts and disks that have a problem. --all prints every host and disk,
/// and the state of the replicas, as output to a pipe always does.
///
/// Users without a role in the cluster get their granted directories instead.
///
/// For scripts: eggsctl status --check
#[derive(Debug, Args)]
pub struct StatusArgs {
    #[command(flatten)]
    json: JsonFlag,
    /// On a terminal, print all details instead of a summary
    #[arg(short, long)]
    all: bool,
    /// Exit with 1 unless the cluster is healthy and every group has a leader and all of its replicas, none
    /// of them far behind. In a healthy cluster no file depends on one host, unless the disks allow nothing
    /// better
    #[arg(long)]
    check: bool,
    /// Wait until --check would succeed, indefinitely unless --timeout is given. Does not wait for exports
    /// and backups
    #[arg(long)]
    wait: bool,
}

impl StatusArgs {
    pub fn waits(&self) -> bool {
        self.wait
    }

    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        // A user without a cluster role cannot see the cluster's health, so `--check` and `--wait` fail for
        // that user instead of printing the granted directories.
        if client.is_limited() && !self.wait && !self.check {
            return self.print_own_part(context, client).await;
        }
        let (mut map, well) = match (self.wait, self.check) {
            (true, _) => tables::wait(context, client).until_healthy().await?,
            (false, true) => check_health(client).await?,
            (false, false) => (heard_map(client).await?, true),
        };
        sort_disks(&mut map);
        if !self.check && !self.wait {
            context.trees().await?.renew_space_advice(&mut map).await;
        }
        let status = Report::of(client.cluster_id(), &map);
        let out = &context.out;
        if !well || self.check && !status.reasons.is_empty() {
            out.fail();
        }
        if self.json.json {
            out.json(&status)?;
        } else if out.is_terminal() && !self.all && context.global.verbose == 0 {
            out.facts(&summary::facts(&status, &map, &context.global.shuckle()))?;
        } else {
            let shuckle = context.global.shuckle();
            out.line(format_args!("cluster      {} at {}", client.cluster_id(), shuckle.join(", ")))?;
            out.prose(LABEL_WIDTH, text(&status, &map, &shuckle))?;
            let collection = &status.collection;
            out.prose(LABEL_WIDTH, format_args!("collected    {}", collection_line(collection)))?;
            if collection.old_policies_total > 0 {
                let directories = count(collection.old_policies_total, "directory keeps", "directories keep");
                out.line(format_args!(
                    "             {directories} everything, under a policy set by an earlier version; `eggsctl policy set PATH keep=…` sets it again"
                ))?;
                for line in old_policies(client, &map).await.into_iter().chain(more_old_policies(collection))
                {
                    out.line(format_args!("             {line}"))?;
                }
            }
            if !map.stores.is_empty() {
                out.line("")?;
                out.line(host_table(&map))?;
            }
            if !map.block_services.is_empty() {
                out.line("")?;
                out.line(disk_table(&map.block_services))?;
            }
        }
        Ok(())
    }

    async fn print_own_part(&self, context: &CommandContext, client: &Client) -> Outcome {
        let own = OwnPart::read(context, client).await?;
        let cluster = client.cluster_id().to_string();
        let user = client.login().map_or("", |login| login.name.as_str());
        let out = &context.out;
        if self.json.json {
            return out.json(&json!({ "cluster": cluster, "user": user, "directories": own.json() }));
        }
        out.line(format_args!("cluster  {cluster} at {}", context.global.shuckle().join(", ")))?;
        out.sentence(format_args!(
            "user     {user}; viewing hosts, disks and their health requires a role in the cluster"
        ))?;
        out.line("")?;
        out.line(own.text())
    }
}

fn text(status: &Report, map: &pb::ClusterMapReply, shuckle: &[String]) -> String {
    let access = if status.access.closed {
        "closed: authentication is required".to_owned()
    } else {
        tables::close_advice(shuckle)
    };
    let mut lines = vec![format!("access       {access}")];
    lines.extend(map.access_counts.as_ref().map(|counts| format!("             {}", access_summary(counts))));
    lines.push(format!("health       {}", status.health));
    lines.extend(status.reasons.iter().map(|reason| format!("             {}", reason.text)));
    lines.extend(status.warnings.iter().map(|text| format!("warning      {text}")));
    lines.push(format!("can lose     {}", status.can_lose.text));
    lines.extend(status.backups.iter().map(|backups| format!("backups      {}", backups.text)));
    lines.push(format!("shards       {} of {} served", status.shards.alive, status.shards.total));
    for host in &status.shards.hosts {
        lines.push(format!("             {} at {}: {}", host.host, host.address, host.shards));
    }
    lines.push(format!("coordinator  {}", coordinator(map)));
    lines.push(format!("registry     {}", led_by(map, GroupId::SHUCKLE)));
    lines.push(format!("replicas     {}", replicas(&status.groups, map)));
    let usable = status.disks_writable;
    let disks = map.block_services.iter().filter(|info| !eggs_proto::flags::is_bucket(info.flags)).count();
    lines.push(format!("disks        {usable} of {disks} take new blocks"));
    lines.join("\n")
}

/// Summarizes who could access the cluster (users and invitations), and how many connections without a login
/// must change before the cluster is closed.
fn access_summary(counts: &pb::AccessCounts) -> String {
    let pb::AccessCounts { users, invitations, plain_connections } = *counts;
    let users = count(users.into(), "user", "users");
    let mut text = format!("{users}, {}", count(invitations.into(), "open invitation", "open invitations"));
    if plain_connections > 0 {
        let plain = count(plain_connections.into(), "connection", "connections");
        text.push_str(&format!("; {plain} from other hosts in plain text, without a login"));
    }
    text
}

fn replicas(groups: &GroupCounts, map: &pb::ClusterMapReply) -> String {
    let GroupCounts { total, settled, under_replicated, quorum_lost, .. } = groups;
    let mut text = format!(
        "{} of each; {settled} of {total} groups have all replicas and a leader",
        map.replicas.max(1)
    );
    for (what, groups) in [("under-replicated", under_replicated), ("quorum lost", quorum_lost)] {
        if !groups.is_empty() {
            text.push_str(&format!("; {} {what}", groups.len()));
        }
    }
    text
}

fn led_by(map: &pb::ClusterMapReply, group: GroupId) -> String {
    let view = View::new(map);
    match view.group(group) {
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
    match View::new(map).group(GroupId::CROSSDIR) {
        Some(place) if place.alive => format!(
            "{led}, {} in flight",
            count(map.crossdir_transactions.into(), "transaction", "transactions")
        ),
        _ => led,
    }
}

#[cfg(test)]
mod tests {
    use eggs_report_fixture::map;

    use super::*;

    fn report(map: &pb::ClusterMapReply) -> Report {
        Report::of(eggs_proto::ClusterId([1; 16]), map)
    }

    #[test]
    fn golden_text() {
        let mut map = pb::ClusterMapReply { spans: Some(pb::ClusterSpans::default()), ..map() };
        for disk in &mut map.block_services {
            (disk.capacity_bytes, disk.available_bytes) = (1000, 500);
        }
        assert_eq!(
            text(&report(&map), &map, &["b:5000".to_owned()]),
            "access       this cluster is open: everybody who reaches it can read, change and delete files. `eggsctl close --shuckle b:5000` closes it\n\
             health       healthy\n\
             can lose     any 1 host\n\
             shards       256 of 256 served\n             b at b:5000: 0-255\n\
             coordinator  led by b at b:5000, 0 transactions in flight\n\
             registry     led by b at b:5000\n\
             replicas     3 of each; 258 of 258 groups have all replicas and a leader\n\
             disks        2 of 2 take new blocks"
        );
        map.access = Some(pb::Access { closed: true, ..pb::Access::default() });
        map.access_counts = Some(pb::AccessCounts { users: 3, invitations: 1, plain_connections: 0 });
        let closed = text(&report(&map), &map, &[]);
        assert!(closed.starts_with("access       closed: "), "{closed}");
        assert!(closed.contains("\n             3 users, 1 open invitation\nhealth "), "{closed}");
        let open = pb::AccessCounts { users: 0, invitations: 0, plain_connections: 2 };
        assert_eq!(
            access_summary(&open),
            "0 users, 0 open invitations; 2 connections from other hosts in plain text, without a login"
        );
        let mut full = map;
        full.block_services[0].available_bytes = 0;
        full.block_services[1].read_only = true;
        assert!(text(&report(&full), &full, &[]).ends_with("disks        0 of 2 take new blocks"));
    }

    #[test]
    fn unhealthy_groups_are_counted() {
        let mut map = map();
        map.stores.iter_mut().filter(|store| store.host == "a").for_each(|store| store.alive = false);
        let found = GroupCounts::of(&map);
        assert_eq!((found.total, found.alive, found.settled, found.caught_up), (258, 258, 258, 258));
        map.groups[0].applied_index = 10_000;
        map.groups[1].progress.truncate(1);
        assert_eq!((GroupCounts::of(&map).settled, GroupCounts::of(&map).caught_up), (258, 256));
        assert_eq!((found.under_replicated.len(), found.quorum_lost.len()), (258, 0));
        map.stores.iter_mut().filter(|store| store.host == "b").for_each(|store| store.alive = false);
        map.groups.iter_mut().for_each(|place| place.alive = false);
        let found = GroupCounts::of(&map);
        assert_eq!((found.alive, found.settled, found.quorum_lost.len()), (0, 0, 258));
        let text = text(&report(&map), &map, &[]);
        for part in ["unavailable", "quorum lost", "hosts a, b", "no live leader; replicas on a, b, c"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(GroupCounts::of(&map).total == eggs_report::view::all_groups().count());
    }
}
