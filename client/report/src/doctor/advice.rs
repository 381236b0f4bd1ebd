//! Advice that is long, or that other commands give too. For hosts and disks that are down, it names
//! each case, then its commands in their order.

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::address::{host, is_local};
use eggs_proto::pb::{BlockServiceInfo, ClusterMapReply, GroupPlace};
use eggs_proto::{BlockServiceId, flags};
use futures_util::future::join_all;

use super::probe;

/// What `status` and `doctor` say of an open cluster.
pub const OPEN: &str = "this cluster is open: everybody who reaches it can read, change and delete files";

/// What [`eggs_client::MountWarnings::closers_unknown`] means, and what helps.
pub const CLOSERS_UNKNOWN: &str =
    "cannot tell who closes files, so a killed program may replace older contents with half a file";
pub const CLOSERS_ADVICE: &str = "run the mount on Linux 5.14 or later, in the pid namespace of its programs and with CAP_SYS_PTRACE (docs/use/mount.md, \"In containers\")";
/// What to do if most replicas of the registry are down.
pub const QUORUM_ADVICE: &str = "if hosts are down, start them: the cluster works while more than half of its replicas do. If most \
                             hosts are lost for good, `eggsctl recover` lets the last one continue (docs/operating.md, \"Lose a host\")";

/// What to do about a cluster that serves no request. Registries that run, but of which none leads, most likely lack a quorum.
pub async fn advice_without_answer(shuckle: &[String]) -> Option<&'static str> {
    let answers = join_all(shuckle.iter().map(|address| probe::ask_in_time(address))).await;
    let one_leads = answers.into_iter().flatten().filter_map(|answer| answer.leads).max()?;
    (!one_leads).then_some(QUORUM_ADVICE)
}

/// What closes the cluster at these addresses, to type as it is.
pub fn close_command(shuckle: &[String]) -> String {
    format!("eggsctl close --shuckle {}", shuckle.join(","))
}

/// A host that answers, while all of its disks are lost: most likely a new machine with the name of the old one.
#[derive(Debug, PartialEq, Eq)]
pub struct ReplacedHost {
    pub name: String,
    pub disks: Vec<BlockServiceId>,
}

/// If a host has a single disk, it may have lost only that.
const DISKS_MIN: usize = 2;

pub fn replaced_hosts(map: &ClusterMapReply) -> Vec<ReplacedHost> {
    // A cluster on one machine needs other commands than those below.
    let answering = map.stores.iter().filter(|store| store.alive && !is_local(&store.address));
    let names: BTreeSet<&str> = answering.map(|store| store.host.as_str()).collect();
    let hosts = names.into_iter().filter_map(|name| {
        let disks = disks_of(map, name);
        let replaced = disks.len() >= DISKS_MIN && disks.iter().all(|disk| disk.flags & flags::LOST != 0);
        let disks = disks.iter().map(|disk| BlockServiceId(disk.id)).collect();
        replaced.then(|| ReplacedHost { name: name.to_owned(), disks })
    });
    hosts.collect()
}

/// The disks in a failure domain with the host's name, or at an address that no other host has.
fn disks_of<'a>(map: &'a ClusterMapReply, name: &str) -> Vec<&'a BlockServiceInfo> {
    let addresses = |own: bool| {
        let stores = map.stores.iter().filter(move |store| (store.host == name) == own);
        stores.map(|store| host(&store.address)).collect::<BTreeSet<&str>>()
    };
    let (own, others) = (addresses(true), addresses(false));
    let is_there = |disk: &&BlockServiceInfo| {
        let address = host(&disk.address);
        disk.failure_domain == name || own.contains(address) && !others.contains(address)
    };
    map.block_services.iter().filter(|disk| !flags::is_bucket(disk.flags)).filter(is_there).collect()
}

/// Hosts with silent stores that a group wants, and that have no vote in it although it has too few voters. `eggsctl recover` leaves the
/// lost hosts like that.
pub fn hosts_without_vote(map: &ClusterMapReply) -> BTreeSet<&str> {
    let silent = map.stores.iter().filter(|store| !store.alive);
    let silent: BTreeMap<u64, &str> = silent.map(|store| (store.id, store.host.as_str())).collect();
    let mut hosts: BTreeSet<&str> = BTreeSet::new();
    // The members of a group are unknown until its leader reports them. Groups that only move to another host keep their voters
    // meanwhile.
    let has_lost_votes =
        |place: &&GroupPlace| !place.voters.is_empty() && place.voters.len() < place.wanted.len();
    for place in map.groups.iter().filter(has_lost_votes) {
        let members = place.wanted.iter().chain(&place.learners);
        let without_vote = members.filter(|store| !place.voters.contains(store));
        hosts.extend(without_vote.filter_map(|store| silent.get(store).copied()));
    }
    hosts
}

pub const HOST_DOWN: &str = "\
if the host is intact, start its services: it catches up by itself
if you replace the machine, run `eggsctl host invite` here, and `eggsctl host replace NAME LINE --disk FOLDER…` on the new one
if it is gone for good, other hosts take over its replicas after --replace-after. Then remove its disks, as described below";

pub const HOST_WITHOUT_VOTE: &str = "\
if `eggsctl recover` removed them, never start them with their old metadata: there would be two clusters that contradict each \
other. First empty the folders shuckle, shard and crossdir in /var/lib/eggsfs there, or install new machines. Disks that can still be \
read may come back as they are: they still hold file data
otherwise, start their services";

pub fn disks_down(disks: &[BlockServiceId]) -> String {
    format!(
        "if the disks are intact, mount them and start eggs-blockd on their host: nothing else is needed\n\
         if they are gone for good, files that cannot be read now are lost with them. Rebuild the other blocks, and only then remove the disks from the list:\n{}",
        removal(disks)
    )
}

pub fn replaced(host: &ReplacedHost) -> String {
    format!(
        "if the disks are just unmounted, mount them: nothing else is needed\n\
         if the machine or all of its disks were replaced, run this on {}, as root:\n  \
           for id in {}; do eggsctl disk replace --yes $id; done",
        host.name,
        words(&host.disks),
    )
}

fn words(disks: &[BlockServiceId]) -> String {
    disks.iter().map(BlockServiceId::to_string).collect::<Vec<_>>().join(" ")
}

fn removal(disks: &[BlockServiceId]) -> String {
    let (ids, yes) = (words(disks), if disks.len() > 1 { " --yes" } else { "" });
    format!("  eggsctl disk remove{yes} --wait {ids}\n  eggsctl disk forget {ids}")
}

#[cfg(test)]
mod tests {
    use eggs_proto::pb::StoreInfo;

    use super::*;

    fn map(addresses: [&str; 2]) -> ClusterMapReply {
        let stores = ["a", "b"].into_iter().zip(addresses).map(|(name, address)| StoreInfo {
            host: name.into(),
            address: format!("{address}:5001"),
            alive: true,
            ..StoreInfo::default()
        });
        let disk = |id: u64| BlockServiceInfo {
            id,
            address: format!("{}:5003", addresses[id as usize % 2]),
            flags: if id % 2 == 1 { flags::LOST } else { 0 },
            ..BlockServiceInfo::default()
        };
        ClusterMapReply {
            stores: stores.collect(),
            block_services: (0..4).map(disk).collect(),
            ..ClusterMapReply::default()
        }
    }

    #[test]
    fn a_host_that_was_replaced_is_told_from_one_that_lost_a_disk() {
        let mut map = map(["10.0.0.1", "10.0.0.2"]);
        let [host] = &replaced_hosts(&map)[..] else { panic!("{:?}", replaced_hosts(&map)) };
        assert_eq!((host.name.as_str(), &host.disks[..]), ("b", &[BlockServiceId(1), BlockServiceId(3)][..]));
        map.block_services[3].flags = 0;
        assert!(replaced_hosts(&map).is_empty());
        map.block_services[3].flags = flags::STALE;
        assert!(replaced_hosts(&map).is_empty(), "eggs-blockd does not run there");
    }

    #[test]
    fn hosts_on_one_machine_are_not_told_apart() {
        for addresses in [["127.0.0.1", "127.0.0.1"], ["10.0.0.1", "10.0.0.1"]] {
            assert!(replaced_hosts(&map(addresses)).is_empty());
        }
    }

    #[test]
    fn commands_come_in_their_order() {
        let host = ReplacedHost { name: "b".into(), disks: vec![BlockServiceId(1), BlockServiceId(3)] };
        let ids = "0x0000000000000001 0x0000000000000003";
        assert!(
            replaced(&host)
                .ends_with(&format!("\n  for id in {ids}; do eggsctl disk replace --yes $id; done"))
        );
        assert!(
            disks_down(&host.disks)
                .ends_with(&format!("remove --yes --wait {ids}\n  eggsctl disk forget {ids}"))
        );
        assert!(disks_down(&host.disks[..1]).contains("remove --wait 0x"), "--yes is for several at once");
    }
}
