//! Names the hosts and disks that are being drained, and says how to continue or to stop.

use eggs_proto::pb::{BlockServiceInfo, ClusterMapReply};
use eggs_proto::{BlockServiceId, flags};
use eggs_shuckle_core::repairs::{Emptying, emptying};
use eggs_shuckle_core::{Kind, hosts};

use super::finding::{Finding, named, note, problem};

/// What is being drained is a problem, as in `eggsctl status`. What is empty is a note.
pub fn find(map: &ClusterMapReply) -> Vec<Finding> {
    let mut found: Vec<Finding> = Vec::new();
    for host in hosts(map).into_iter().filter(|host| host.draining) {
        let (name, undo) = (&host.name, format!("`eggsctl drain {} --undo`", host.name));
        if let Some(left) = host.drain() {
            let advice = format!(
                "`eggsctl drain` moves its replicas to other hosts, and its disks take no new blocks. \
                 Replicas that wait need another host: add one, or put {name} back into use: {undo}"
            );
            found.push(problem(Kind::DrainingHost, format!("{name} is being drained: {left}"), advice));
        } else {
            let what = format!("{name} was drained: it gets no replicas, and its disks take no new blocks");
            let advice = format!(
                "remove it (docs/operating.md, \"Remove a host or a disk\"), or put it back into use: {undo}"
            );
            found.push(note(Kind::DrainedHost, what, advice));
        }
    }
    // Disks that cannot be read are repaired, not drained.
    let disks = emptying(map).into_iter().filter(|(disk, _)| flags::readable(disk.flags));
    let (empty, going): (Vec<_>, Vec<_>) = disks.partition(|(_, state)| *state == Emptying::Empty);
    if !going.is_empty() {
        let disks = going.iter().map(|(disk, state)| format!("{} ({})", name(disk), state.words()));
        let what = format!("being drained: {}", named(disks));
        let advice = "`eggsctl disk drain` moves their blocks to other disks, and `eggsctl repairs --watch` shows the progress. \
             `eggsctl disk drain --undo ID` puts a disk back into use";
        found.push(problem(Kind::DrainingDisk, what, advice));
    }
    if !empty.is_empty() {
        let disks = empty.iter().map(|(disk, _)| name(disk));
        let what = format!("drained, and closed to new blocks: {}", named(disks));
        let advice = "remove them (docs/operating.md, \"Remove a host or a disk\"), or put them back into use: \
             `eggsctl disk drain --undo ID`";
        found.push(note(Kind::DrainedDisk, what, advice));
    }
    found
}

fn name(disk: &BlockServiceInfo) -> String {
    format!("{} {}", BlockServiceId(disk.id), eggs_shuckle_core::away::place(disk))
}

#[cfg(test)]
mod tests {
    use eggs_report_fixture::map;

    use super::*;

    #[test]
    fn hosts_and_disks_that_are_drained_come_with_the_way_back() {
        let mut map = map();
        assert!(find(&map).is_empty());
        map.stores.iter_mut().filter(|store| store.host == "b").for_each(|store| store.draining = true);
        map.block_services[1].flags = flags::DECOMMISSIONED;
        let [host, disk] = &find(&map)[..] else { panic!("{:?}", find(&map)) };
        assert!(host.what.starts_with("b is being drained: 258 replicas"), "{}", host.what);
        assert!(host.advice.contains("`eggsctl drain b --undo`") && !host.is_note, "{}", host.advice);
        assert!(disk.what.contains("waiting for the janitor") && !disk.is_note, "{}", disk.what);
        assert!(disk.advice.contains("`eggsctl disk drain --undo ID`"), "{}", disk.advice);
        // Nothing is left on it.
        map.groups.clear();
        map.stores.iter_mut().for_each(|store| store.replicas = 0);
        let [host, _] = &find(&map)[..] else { panic!("{:?}", find(&map)) };
        assert!(host.what.starts_with("b was drained") && host.is_note, "{}", host.what);
    }
}
