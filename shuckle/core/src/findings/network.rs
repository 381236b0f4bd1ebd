//! Findings about hosts that are running but may be unable to reach each other.

use std::collections::BTreeSet;

use eggs_proto::address::{host, is_local};
use eggs_proto::{flags, pb};

use super::{Finding, names};
use crate::{HostSummary, Kind, cuts};

pub(super) fn cut(map: &pb::ClusterMapReply) -> Option<Finding> {
    let text = cuts::words(map)?;
    let advice = "these hosts are up: check cables, routes and firewalls between them. Meanwhile other hosts forward their requests, so keep those running";
    let hosts = map.cuts.iter().flat_map(|cut| [&cut.from, &cut.to]);
    Some(Finding::degraded(Kind::NetworkCut, text, advice).on_hosts(hosts))
}

/// Reports that a new leader cannot rule out a network partition yet (RG-30).
pub(super) fn new_leader(map: &pb::ClusterMapReply, hosts: &[HostSummary]) -> Option<Finding> {
    let is_new = map.suspects_cut || map.listening && hosts.len() > 1;
    let text = "the registry has a new leader, which does not know yet whether all hosts reach each other";
    is_new.then(|| Finding::degraded(Kind::NewLeader, text, "check again in a few seconds"))
}

/// Reports daemons with loopback addresses in a cluster that spans several hosts. A single-machine cluster
/// may mix both kinds of address.
///
/// A daemon refuses to start with a loopback address if shuckle is on another host. A daemon on shuckle's
/// host cannot know that other hosts will join, but the map shows it.
pub(super) fn local_addresses(map: &pb::ClusterMapReply) -> Option<Finding> {
    let stores = map.stores.iter().filter(|info| info.alive).map(|info| info.address.as_str());
    let heard = |info: &&pb::BlockServiceInfo| info.flags & (flags::STALE | flags::LOST) == 0;
    let disks = map.block_services.iter().filter(heard).map(|info| info.address.as_str());
    let (hidden, open): (BTreeSet<&str>, BTreeSet<&str>) =
        stores.chain(disks).filter(|address| !address.is_empty()).partition(|address| is_local(address));
    let hosts: BTreeSet<&str> = open.into_iter().map(host).collect();
    if hidden.is_empty() || hosts.len() < 2 {
        return None;
    }
    let named = names(&hidden);
    let text = format!(
        "the daemons at {named} are reachable only from their own host: start them with --listen and an address of that host"
    );
    let advice = "check --listen and --advertise in the settings of these services";
    Some(Finding::degraded(Kind::LocalAddress, text, advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_address_is_reported_only_with_several_hosts() {
        let store =
            |address: &str| pb::StoreInfo { alive: true, address: address.to_owned(), ..Default::default() };
        let disk = |address: &str| pb::BlockServiceInfo { address: address.to_owned(), ..Default::default() };
        let said = |stores: &[&str], disks: &[&str]| {
            let stores = stores.iter().copied().map(store).collect();
            let block_services = disks.iter().copied().map(disk).collect();
            local_addresses(&pb::ClusterMapReply { stores, block_services, ..Default::default() })
                .map(|finding| finding.text)
        };
        assert_eq!(said(&["127.0.0.1:1", "127.0.0.2:1", "[::1]:1"], &["localhost:2"]), None);
        assert_eq!(said(&["10.0.0.1:1", "127.0.0.1:2"], &["127.0.0.1:3"]), None, "one machine");
        assert_eq!(said(&["a:1", "b:1"], &["a:3", "c:3"]), None);
        let text = said(&["a:1", "b:1"], &["127.0.0.1:3", "127.0.0.1:3", "c:3"]).unwrap();
        assert!(text.contains("the daemons at 127.0.0.1:3 are reachable only"), "{text}");
        assert!(said(&["10.0.0.1:1", "[::1]:2"], &["10.0.0.2:3"]).unwrap().contains("at [::1]:2 are"));
        let away = pb::StoreInfo { alive: false, ..store("127.0.0.1:1") };
        let map =
            pb::ClusterMapReply { stores: vec![away, store("a:1"), store("b:1")], ..Default::default() };
        assert_eq!(local_addresses(&map), None);
    }
}
