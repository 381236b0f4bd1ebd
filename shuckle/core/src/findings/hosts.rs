//! Findings about hosts: services that are down or failing, clocks, and drains.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_proto::limits::CLOCK_LEAD_MAX;
use eggs_proto::text::duration;
use eggs_proto::{Time, pb};

use super::{Finding, Severity};
use crate::hosts::clock_off;
use crate::{HostSummary, Kind, View, kind_name};

/// A clock that is off by this much is not synchronized. This raises a warning before the offset is large
/// enough to stop the host from leading.
const CLOCK_WARNING: Duration = Duration::from_millis(100);

const HOST_DOWN: &str = "\
if the host is intact, start its services: it catches up by itself
if you replace the machine, run `eggsctl host invite` here, and \
`eggsctl host replace NAME LINE --disk DIRECTORY…` on the new one
if it is gone permanently, other hosts take over its replicas after --replace-after. Then remove its disks, \
as described below";

const HOST_WITHOUT_VOTE: &str = "If `eggsctl recover` removed it, never start it with its old metadata: there would be two conflicting clusters. First empty the directories shuckle, shard and crossdir in /var/lib/eggsfs there, or install a new machine. Disks that are still readable can be reused unchanged: they still hold file data\notherwise, start its services";

const CATCHES_UP: &str = "it catches up automatically when it is back online. If it stays unreachable, its replicas move to a host that has none of them";

pub(super) fn find(view: &View<'_>, hosts: &[HostSummary]) -> Vec<Finding> {
    let mut found = view.map.stores.iter().filter_map(store_problem).collect::<Vec<_>>();
    let down = hosts.iter().filter(|host| host.stores_alive < host.stores);
    found.extend(down.map(|host| unreachable(view, host)));
    found.extend(clock_ahead(view.map));
    for host in hosts {
        found.extend(clock(host));
        found.extend(drain(host));
    }
    found
}

fn store_problem(info: &pb::StoreInfo) -> Option<Finding> {
    // Skip a problem caused by a wrong clock, which is reported once for the whole host.
    if !info.alive || info.problem.is_empty() || clock_off(info.clock_offset) {
        return None;
    }
    let text = format!("{} on host {}: {}", kind_name(info.kind()), info.host, info.problem);
    Some(Finding::degraded(Kind::StoreProblem, text, "check that service's log").on_hosts([&info.host]))
}

/// Returns one finding for all unreachable stores of a host.
fn unreachable(view: &View<'_>, host: &HostSummary) -> Finding {
    let name = &host.name;
    let stores = view.map.stores.iter().filter(|info| info.host == *name && !view.is_gone(info));
    let (alive, silent): (Vec<_>, Vec<_>) = stores.partition(|info| info.alive);
    let since = match silent.iter().map(|info| info.last_seen).max() {
        None | Some(0) => "since the registry elected its leader".to_owned(),
        Some(seen) => format!("for {}", duration(Time(view.map.now).since(Time(seen)).as_secs())),
    };
    let services = silent.iter().map(|info| kind_name(info.kind())).collect::<Vec<_>>();
    let text = format!("host {name} unreachable {since}: {}", services.join(", "));
    let are_replaced = silent.iter().all(|old| alive.iter().any(|new| new.kind == old.kind));
    let finding = if are_replaced {
        let advice = "these services are running with new data directories, which will take over the replicas of the old ones";
        Finding::degraded(Kind::HostDown, text, advice)
    } else if host.alive {
        let advice =
            "start these services; their logs show why they stopped, as in `journalctl -u eggs-shard`";
        Finding::degraded(Kind::ServiceDown, text, advice).with_next(CATCHES_UP)
    } else if has_lost_votes(view.map, &silent) {
        Finding::degraded(
            Kind::HostWithoutVote,
            text,
            format!("{name} is no longer a voter. {HOST_WITHOUT_VOTE}"),
        )
    } else {
        Finding::degraded(Kind::HostDown, text, HOST_DOWN)
            .with_next(CATCHES_UP)
            .with_command("eggsctl host invite")
    };
    let title = format!("host {name} is {}", if host.alive { "partly down" } else { "down" });
    Finding { reason_kind: Kind::HostDown, ..finding.with_title(title).on_hosts([name]) }
}

/// Returns whether one of `stores` is a non-voting member of a group that has too few voters. `eggsctl
/// recover` leaves lost hosts in this state.
fn has_lost_votes(map: &pb::ClusterMapReply, stores: &[&pb::StoreInfo]) -> bool {
    let stores = stores.iter().map(|info| info.id).collect::<BTreeSet<_>>();
    // The members of a group are unknown until its leader reports them. A group that is only moving to
    // another host keeps its voters in the meantime.
    let lacks_voters =
        |place: &&pb::GroupPlace| !place.voters.is_empty() && place.voters.len() < place.wanted.len();
    map.groups.iter().filter(lacks_voters).any(|place| {
        let mut members = place.wanted.iter().chain(&place.learners);
        members.any(|store| stores.contains(store) && !place.voters.contains(store))
    })
}

/// Reports that a wrong clock has pushed the cluster's time ahead. That time never goes back, so the finding
/// remains until the hosts' clocks have caught up.
fn clock_ahead(map: &pb::ClusterMapReply) -> Option<Finding> {
    let alive = map.stores.iter().filter(|info| info.alive);
    let lead = Duration::from_nanos(alive.map(|info| info.clock_lead).max()?);
    // A large lead is treated as a suspected clock jump (doubt), which has its own finding.
    if lead < CLOCK_WARNING || map.doubts.is_some_and(|doubts| doubts.lead_seconds != 0) {
        return None;
    }
    let title = format!("the cluster's time is {:.1} s ahead of its hosts' clocks", lead.as_secs_f64());
    let text = format!("{title}, until they have caught up: an incorrect clock moved it forward");
    let advice = "find the host whose clock was ahead. The cluster's time does not advance meanwhile";
    Some(
        Finding::degraded(Kind::ClockAhead, text, advice)
            .with_title(title)
            .degrading_only_if(lead > CLOCK_LEAD_MAX),
    )
}

fn clock(host: &HostSummary) -> Option<Finding> {
    let text = format!("the clock of host {} is off by {:+} ms", host.name, host.clock_offset / 1_000_000);
    let advice = "synchronize it, with chrony or systemd-timesyncd; a host that is off by more than 500 ms cannot be a leader";
    let finding = if clock_off(host.clock_offset) {
        Finding::degraded(Kind::ClockOff, format!("{text}: the host cannot be a leader"), advice)
    } else if host.alive && Duration::from_nanos(host.clock_offset.unsigned_abs()) >= CLOCK_WARNING {
        Finding::new(Kind::ClockOff, Severity::Warning, text, advice)
    } else {
        return None;
    };
    Some(finding.on_hosts([&host.name]))
}

fn drain(host: &HostSummary) -> Option<Finding> {
    if !host.draining {
        return None;
    }
    let name = &host.name;
    let undo = format!("eggsctl drain {name} --undo");
    let finding = if let Some(left) = host.drain() {
        let advice = format!(
            "`eggsctl drain` moves its replicas to other hosts, and its disks accept no new blocks. Replicas that are still waiting to move need another host: add one, or put {name} back into use: `{undo}`"
        );
        Finding::degraded(Kind::DrainingHost, format!("draining host {name}: {left}"), advice)
            .with_title(format!("host {name} is being drained"))
            .with_next("its replicas move to other hosts")
    } else {
        let text = format!("{name} was drained: it gets no replicas, and its disks accept no new blocks");
        let advice =
            format!("remove it (docs/operate/hosts-and-disks.md), or put it back into use: `{undo}`");
        Finding::new(Kind::DrainedHost, Severity::Note, text, advice)
            .with_title(format!("host {name} is drained: it has no replicas left"))
    };
    Some(finding.on_hosts([name]).with_command(undo))
}
