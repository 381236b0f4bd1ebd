//! Finds hosts that keep the cluster below the current feature level: hosts that run 0.1.0, and hosts with a
//! metadata daemon of a later release that is still too old.

use std::collections::BTreeSet;

use eggs_proto::address::host;
use eggs_proto::limits::{LEVEL, LEVEL_0_4_0, LEVEL_0_5_0, LEVEL_0_6_0, LEVEL_PAST, LEVEL_PLACEHOLDERS};
use eggs_proto::pb::{ClusterMapReply, StoreInfo};
use eggs_shuckle_core::Kind;
use eggs_shuckle_core::findings::{Finding, Severity};

use super::finding::named;
use super::probe::Probed;

/// Each feature level, with what the cluster lacks below that level.
const LEVELS: [(u32, &str); 5] = [
    (LEVEL_PAST, "the cluster has only the features of that version, and cannot be closed"),
    (LEVEL_PLACEHOLDERS, "each file created through a mount leaves an empty version in the history"),
    (LEVEL_0_4_0, "a purge also removes files that are in use"),
    (LEVEL_0_5_0, "layouts do not adapt to the available drives"),
    (LEVEL_0_6_0, "a drive that was written off is not used again, and damage records are lost on restart"),
];
const _: () = assert!(matches!(LEVELS, [.., (LEVEL, _)]), "a new level needs a row of its own");

/// Returns a finding that names the hosts with the oldest version. The finding is a problem if other services
/// are already upgraded, and only a note before the upgrade begins.
pub fn find(map: &ClusterMapReply, probed: &Probed) -> Option<Finding> {
    let mut levels = LEVELS.into_iter().map(|(level, lack)| (level, lack, earlier_hosts(map, probed, level)));
    let (level, lack, earlier) = levels.find(|(.., earlier)| !earlier.is_empty())?;
    let has_begun = map.stores.iter().any(|store| store.alive && !is_earlier(map, probed, store, level));
    let what = format!("hosts that run an earlier version: {}", named(earlier));
    let advice = format!("upgrade them first (docs/operate/upgrade.md): until then {lack}");
    let severity = if has_begun { Severity::Warning } else { Severity::Note };
    Some(Finding::new(Kind::EarlierVersion, severity, what, advice))
}

/// Returns whether all hosts have been upgraded from 0.1.0. Until then, the registry refuses to close the
/// cluster.
pub fn is_finished(map: &ClusterMapReply, probed: &Probed) -> bool {
    map.level >= LEVEL_PAST && earlier_hosts(map, probed, LEVEL_PAST).is_empty()
}

/// Returns whether the metadata store `store` is below the feature level `level`. Stores report their level,
/// but a 0.1.0 registry does not pass it on. In that case the probe results are used.
fn is_earlier(map: &ClusterMapReply, probed: &Probed, store: &StoreInfo, level: u32) -> bool {
    let has_level = map.access.is_some() && store.last_seen != 0;
    has_level && store.level < level || probed.earlier.contains(&store.address)
}

fn earlier_hosts(map: &ClusterMapReply, probed: &Probed, level: u32) -> BTreeSet<String> {
    let stores = map.stores.iter().filter(|store| store.alive && is_earlier(map, probed, store, level));
    let stores = stores.map(|store| store.host.clone());
    // The cluster map does not contain the feature level of block services, so use the probe results.
    let disks = map.block_services.iter().filter(|disk| probed.earlier.contains(&disk.address));
    stores.chain(disks.map(|disk| host_at(map, &disk.address))).collect()
}

/// Returns the name of the host at an address, or the address itself if several hosts share it.
fn host_at(map: &ClusterMapReply, address: &str) -> String {
    let stores = map.stores.iter().filter(|store| host(&store.address) == host(address));
    let names: BTreeSet<&str> = stores.map(|store| store.host.as_str()).collect();
    match (names.first(), names.len()) {
        (Some(name), 1) => (*name).to_owned(),
        _ => address.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::pb::{Access, BlockServiceInfo};

    use super::*;

    /// Returns a map with hosts a and b, each with a store and a disk, after the upgrade.
    fn upgraded() -> ClusterMapReply {
        let hosts = [("a", "10.0.0.1"), ("b", "10.0.0.2")];
        let stores = hosts.map(|(name, ip)| StoreInfo {
            host: name.to_owned(),
            address: format!("{ip}:5001"),
            alive: true,
            last_seen: 1,
            level: LEVEL,
            ..StoreInfo::default()
        });
        let disks = hosts
            .map(|(_, ip)| BlockServiceInfo { address: format!("{ip}:5003"), ..BlockServiceInfo::default() });
        ClusterMapReply {
            stores: stores.into(),
            block_services: disks.into(),
            access: Some(Access::default()),
            level: LEVEL,
            ..ClusterMapReply::default()
        }
    }

    fn probed(earlier: &[&str]) -> Probed {
        Probed { earlier: earlier.iter().map(|&address| address.to_owned()).collect(), ..Probed::default() }
    }

    #[test]
    fn host_with_earlier_version_is_reported() {
        let mut map = upgraded();
        assert!(find(&map, &probed(&[])).is_none() && is_finished(&map, &probed(&[])));
        // Only the block service of host b is old.
        let found = find(&map, &probed(&["10.0.0.2:5003"])).unwrap();
        assert_eq!((found.text.as_str(), found.is_note()), ("hosts that run an earlier version: b", false));
        assert!(!is_finished(&map, &probed(&["10.0.0.2:5003"])));
        // The registry passes on what the store reports.
        (map.level, map.stores[0].level) = (0, 0);
        let found = find(&map, &probed(&[])).unwrap();
        assert!(found.text.ends_with(": a") && !found.is_note(), "{}", found.text);
    }

    #[test]
    fn hosts_of_0_2_0_are_reported_but_do_not_block_requiring_logins() {
        let mut map = upgraded();
        (map.level, map.stores[0].level) = (LEVEL_PAST, LEVEL_PAST);
        let found = find(&map, &probed(&[])).unwrap();
        assert!(found.text.ends_with(": a") && !found.is_note(), "{}", found.text);
        assert!(is_finished(&map, &probed(&[])));
        map.stores[1].level = LEVEL_PAST;
        assert!(find(&map, &probed(&[])).unwrap().is_note(), "no host is upgraded");
    }

    #[test]
    fn probes_find_old_hosts_if_registry_reports_no_levels() {
        let mut map = upgraded();
        (map.level, map.access) = (0, None);
        map.stores.iter_mut().for_each(|store| store.level = 0);
        let found = find(&map, &probed(&["10.0.0.1:5001"])).unwrap();
        assert!(found.text.ends_with(": a") && !found.is_note(), "{}", found.text);
        let found = find(&map, &probed(&["10.0.0.1:5001", "10.0.0.2:5001"])).unwrap();
        assert!(found.text.ends_with(": a, b") && found.is_note(), "no host is upgraded: {}", found.text);
        assert!(!is_finished(&map, &probed(&[])));
    }
}
