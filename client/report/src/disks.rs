//! Finds disks by the names that users type, and checks whether they can be removed.

use std::ops::ControlFlow::{Break, Continue};

use eggs_proto::{flags, pb};
use eggs_shuckle_core::repairs::{Emptying, emptying, lost};

use crate::{Error, Result, Wait, scrub_progress};

/// Returns the id of the disk that `typed` names by its id, by `HOST:/FOLDER`, or by its folder.
pub fn find(map: &pb::ClusterMapReply, typed: &str) -> Result<u64> {
    let number = typed.strip_prefix("0x").unwrap_or(typed);
    let id = u64::from_str_radix(number, 16).ok();
    // Folders may have colons too.
    let on_host = typed.split_once(":/").map(|(host, _)| (host, &typed[host.len() + 1..]));
    let fits = |info: &&pb::BlockServiceInfo| {
        Some(info.id) == id
            || info.path == typed
            || on_host.is_some_and(|(host, folder)| info.path == folder && is_on(info, host))
    };
    let mut found = map.block_services.iter().filter(fits);
    match (found.next(), found.next()) {
        (Some(info), None) => Ok(info.id),
        (Some(_), Some(_)) => Err(Error::AmbiguousDisk(typed.to_owned())),
        (None, _) => Err(Error::NoDisk(typed.to_owned())),
    }
}

/// Whether `host` is the name, failure domain or address of the disk's host. A bucket is on no host.
pub fn is_on(info: &pb::BlockServiceInfo, host: &str) -> bool {
    let names = [&info.host, &info.failure_domain, eggs_proto::address::host(&info.address)];
    !flags::is_bucket(info.flags) && names.contains(&host)
}

/// Returns the ids of a host's disks. Fails if the host has no disks.
pub fn on_host(map: &pb::ClusterMapReply, host: &str) -> Result<Vec<u64>> {
    let ids: Vec<u64> =
        map.block_services.iter().filter(|info| is_on(info, host)).map(|info| info.id).collect();
    if ids.is_empty() { Err(Error::NoDiskOnHost(host.to_owned())) } else { Ok(ids) }
}

/// Fails if removing these disks without a drain may lose files.
pub fn check_removal(map: &pb::ClusterMapReply, ids: &[u64]) -> Result<()> {
    let mut asked = map.block_services.iter().filter(|info| ids.contains(&info.id));
    if let Some(alive) = asked.find(|info| flags::readable(info.flags)) {
        return Err(Error::DiskReadable(alive.path.clone()));
    }
    let gone = emptying(map).into_iter().filter(|(info, state)| {
        *state != Emptying::Empty && !flags::readable(info.flags) && !ids.contains(&info.id)
    });
    match gone.count() + ids.len() {
        0 | 1 => Ok(()),
        gone => Err(Error::SeveralDisks(gone)),
    }
}

impl Wait<'_> {
    /// Waits until the janitor has checked all blocks of these disks, after
    /// [`eggs_client::Client::scrub_disks`].
    pub async fn until_scrubbed(self, ids: &[u64]) -> Result<()> {
        let judge = |map: &pb::ClusterMapReply| {
            let mut waited = map.block_services.iter().filter(|info| ids.contains(&info.id));
            match waited.find(|info| info.scrub.is_some_and(|scrub| !scrub.is_checked())) {
                Some(info) => {
                    Continue(format!("{}: {}", info.path, scrub_progress(info).unwrap_or_default()))
                }
                None => Break(()),
            }
        };
        self.until(judge).await
    }

    /// Waits until no file needs a block of these disks, which are being drained or were removed.
    pub async fn until_empty(self, ids: &[u64]) -> Result<()> {
        let judge = |map: &pb::ClusterMapReply| {
            let mut waited = emptying(map).into_iter().filter(|(info, _)| ids.contains(&info.id));
            let left = waited.find(|(_, state)| *state != Emptying::Empty);
            let Some((info, state)) = left else { return Break(()) };
            let mut words = format!("{}: {}", info.path, state.words());
            if let Some(lost) = lost(map) {
                words.push_str(&format!(
                    "; {lost}: bring the disks back online, or delete and purge the lost files"
                ));
            }
            Continue(words)
        };
        self.until(judge).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(flags: &[u32]) -> pb::ClusterMapReply {
        let info = |(id, &flags): (u64, &u32)| pb::BlockServiceInfo {
            id,
            flags,
            path: format!("/disks/{id}"),
            ..pb::BlockServiceInfo::default()
        };
        pb::ClusterMapReply { block_services: (0xa0..).zip(flags).map(info).collect(), ..Default::default() }
    }

    #[test]
    fn disks_are_found_by_id_and_folder() {
        let mut map = map(&[0, 0]);
        assert_eq!(find(&map, "0x00000000000000a1").unwrap(), 0xa1);
        assert_eq!(find(&map, "a1").unwrap(), 0xa1);
        assert_eq!(find(&map, "/disks/160").unwrap(), 0xa0);
        assert!(find(&map, "/disks/9").is_err());
        map.block_services[1].path = "/disks/160".to_owned();
        assert!(find(&map, "/disks/160").is_err(), "two have it");
        map.block_services[0].failure_domain = "one".to_owned();
        map.block_services[1].address = "other:5003".to_owned();
        assert_eq!(find(&map, "one:/disks/160").unwrap(), 0xa0);
        assert_eq!(find(&map, "other:/disks/160").unwrap(), 0xa1);
        assert!(find(&map, "third:/disks/160").is_err());
        map.block_services[1].path = "/mnt/pci:/3b".to_owned();
        assert_eq!(find(&map, "/mnt/pci:/3b").unwrap(), 0xa1);
    }

    #[test]
    fn removal_that_may_lose_data_is_rejected() {
        assert!(check_removal(&map(&[0, 0]), &[0xa0]).is_err(), "it is still readable");
        assert!(check_removal(&map(&[flags::LOST, 0]), &[0xa0]).is_ok());
        assert!(check_removal(&map(&[flags::LOST, flags::STALE]), &[0xa0, 0xa1]).is_err(), "two at once");
        assert!(
            check_removal(&map(&[flags::LOST, flags::LOST | flags::DECOMMISSIONED]), &[0xa0]).is_err(),
            "a second one"
        );
    }
}
