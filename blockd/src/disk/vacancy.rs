//! Decides what to do when a configured path has no disk (BL-6).
//!
//! An empty directory may be a new disk, or the mount point of a disk that is not mounted yet, in which case
//! anything written there would be hidden after the mount. The two cases look the same locally. The cluster
//! can tell them apart, because it remembers every disk and its path until an administrator tells it to
//! forget the disk.

use std::path::Path;

use eggs_proto::address::host;
use eggs_proto::flags::{LOST, STALE};
use eggs_proto::{BlockServiceId, pb};

use super::Disk;
use crate::store::{Contents, OpenProblem, inspect};

/// The action to take if there is no disk at the configured path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Vacant {
    /// Format a new disk when the disks are opened.
    Format,
    /// Ask the cluster, and format a new disk if the cluster remembers no disk at this path, other than the
    /// disks in `replaced`.
    Ask { replaced: Vec<BlockServiceId> },
    /// A disk was at this path before, so treat it as lost until it is back.
    Lost,
}

/// Identifies this process when it asks the cluster about missing disks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct QueryingProcess {
    /// The address that this process registers.
    pub address: String,
    /// The time of this process's first query about missing disks, by the registry's clock. A disk that has
    /// sent no heartbeat since then may have been on this host.
    pub since: u64,
}

impl QueryingProcess {
    /// Returns whether another process serves the disk and has sent a heartbeat since this process first
    /// asked.
    pub fn is_elsewhere(&self, info: &pb::BlockServiceInfo) -> bool {
        info.address != self.address && info.flags & (STALE | LOST) == 0 && info.last_seen > self.since
    }

    /// Returns whether no other process serves the disk.
    fn is_free(&self, info: &pb::BlockServiceInfo) -> bool {
        info.address == self.address || info.flags & (STALE | LOST) != 0
    }
}

/// A configured disk path on this host.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DiskSite<'a> {
    pub path: &'a Path,
    pub failure_domain: &'a str,
    pub replaced: &'a [BlockServiceId],
}

/// The cluster's record of which disk was at a path.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum RememberedDisk<'a> {
    /// No disk is missing from this path.
    Nothing,
    /// The cluster cannot tell yet whether a disk was at this path, or is at the same path on another host.
    /// In the latter case the cluster will soon receive a heartbeat from that host.
    Unclear,
    /// The disk that was at this path, or the most recent one if there were several.
    Disk(&'a pb::BlockServiceInfo),
}

impl DiskSite<'_> {
    pub fn recall<'a>(&self, map: &'a pb::ClusterMapReply, asker: &QueryingProcess) -> RememberedDisk<'a> {
        let here = |info: &&pb::BlockServiceInfo| {
            Path::new(&info.path) == self.path
                && (host(&info.address) == host(&asker.address) || info.failure_domain == self.failure_domain)
                && !self.replaced.contains(&BlockServiceId(info.id))
                && !asker.is_elsewhere(info)
        };
        match map.block_services.iter().filter(here).max_by_key(|info| info.registered_at) {
            None => RememberedDisk::Nothing,
            Some(info) if asker.is_free(info) => RememberedDisk::Disk(info),
            Some(_) => RememberedDisk::Unclear,
        }
    }
}

impl Disk {
    /// Returns whether the process should keep running and wait for this disk, even if it has no other disk,
    /// because `problem` shows that the disk may come back or is new. All other problems need an
    /// administrator.
    pub fn is_waited_for(&self, problem: &OpenProblem) -> bool {
        match self.config.vacant {
            Vacant::Format => false,
            Vacant::Ask { .. } => matches!(problem, OpenProblem::Missing | OpenProblem::NotFormatted),
            Vacant::Lost => problem.is_loss(),
        }
    }

    /// Returns a human-readable message that says why the disk is not served and what the administrator can
    /// do.
    pub(super) fn why(&self, problem: &OpenProblem) -> String {
        let vacant = matches!(problem, OpenProblem::Missing | OpenProblem::NotFormatted);
        if !vacant || !matches!(self.config.vacant, Vacant::Ask { .. }) {
            return match problem {
                OpenProblem::NotFormatted => format!("{problem}, or its drive is not mounted"),
                _ => problem.to_string(),
            };
        }
        match self.state.lock().missed {
            Some(id) => format!(
                "{problem}, but disk {id} was previously at this path: is it mounted? If it does not come back, run `eggsctl doctor` for advice"
            ),
            None => {
                format!("{problem}; checking with the cluster whether a disk was previously at this path")
            }
        }
    }

    /// Decides from the cluster map whether a missing disk is lost or new. Returns true if a new disk must be
    /// formatted.
    pub(crate) fn settle(&self, map: &pb::ClusterMapReply, asker: &QueryingProcess) -> bool {
        if !self.is_missing() {
            return false;
        }
        let (asks, replaced) = match &self.config.vacant {
            Vacant::Ask { replaced } => (true, replaced.as_slice()),
            Vacant::Format | Vacant::Lost => (false, &[][..]),
        };
        if asks {
            // A disk is no longer expected at this path if an administrator has made the cluster forget it or
            // has replaced it, or if it is now in another host.
            let is_given_up = |id: BlockServiceId| {
                let info = map.block_services.iter().find(|info| info.id == id.0);
                replaced.contains(&id) || info.is_none_or(|info| asker.is_elsewhere(info))
            };
            if let Some((id, _)) = self.state.lock().known.take_if(|(id, _)| is_given_up(*id)) {
                self.ids.lock().remove(&id);
            }
        }
        let place = DiskSite { path: self.path(), failure_domain: &self.config.failure_domain, replaced };
        let memory = place.recall(map, asker);
        self.state.lock().missed = match memory {
            RememberedDisk::Disk(info) => Some(BlockServiceId(info.id)),
            RememberedDisk::Nothing | RememberedDisk::Unclear => None,
        };
        match memory {
            RememberedDisk::Disk(info) if info.storage_class == u32::from(self.config.storage_class) => {
                if let Ok(key) = <[u8; 32]>::try_from(info.key.as_ref()) {
                    self.remember(BlockServiceId(info.id), key);
                }
                false
            }
            RememberedDisk::Nothing => asks && self.id().is_none(),
            RememberedDisk::Disk(_) | RememberedDisk::Unclear => false,
        }
    }

    /// Formats a new disk if the directory has none, and otherwise changes nothing. This function may block.
    /// Returns immediately if the disk is already being checked.
    pub(crate) fn make_new(&self) {
        if !self.begin_check() {
            return;
        }
        if matches!(inspect(self.path()), Ok(Contents::Absent | Contents::Empty)) {
            match self.format() {
                Ok(()) => self.try_reopen(),
                Err(error) => self.lose(&error.problem.to_string()),
            }
        }
        self.end_check();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_path_is_matched_to_its_former_disk_unless_that_is_served_elsewhere() {
        let asker = QueryingProcess { address: "a:5003".to_owned(), since: 100 };
        let place = DiskSite { path: Path::new("/disks/0"), failure_domain: "rack", replaced: &[] };
        let info = |id, path: &str, address: &str, flags| pb::BlockServiceInfo {
            id,
            path: path.to_owned(),
            address: address.to_owned(),
            failure_domain: "rack".to_owned(),
            flags,
            registered_at: id,
            last_seen: 100,
            ..Default::default()
        };
        let found = |place: DiskSite<'_>, block_services: &[pb::BlockServiceInfo]| {
            let map = pb::ClusterMapReply { block_services: block_services.to_vec(), ..Default::default() };
            match place.recall(&map, &asker) {
                RememberedDisk::Nothing => "nothing".to_owned(),
                RememberedDisk::Unclear => "unclear".to_owned(),
                RememberedDisk::Disk(info) => info.id.to_string(),
            }
        };
        assert_eq!(found(place, &[info(1, "/disks/1", "a:5003", STALE)]), "nothing", "another place");
        assert_eq!(found(place, &[info(1, "/disks/0", "a:5003", 0)]), "1", "it was here a moment ago");
        assert_eq!(found(place, &[info(1, "/disks/0/", "a:7", LOST)]), "1", "at another port");
        // The address may be this host's former address, or another host in the rack.
        let other = info(1, "/disks/0", "b:5003", 0);
        assert_eq!(found(place, std::slice::from_ref(&other)), "unclear");
        let heard = pb::BlockServiceInfo { last_seen: 101, ..other.clone() };
        assert_eq!(found(place, &[heard]), "nothing", "it is there");
        let silent = pb::BlockServiceInfo { flags: STALE, ..other };
        assert_eq!(found(place, std::slice::from_ref(&silent)), "1");
        assert_eq!(found(DiskSite { failure_domain: "a", ..place }, &[silent]), "nothing", "of another host");

        let both = [info(3, "/disks/0", "a:5003", STALE), info(2, "/disks/0", "a:5003", STALE)];
        assert_eq!(found(place, &both), "3");
        let replaced = [BlockServiceId(3), BlockServiceId(2)];
        assert_eq!(found(DiskSite { replaced: &replaced[..1], ..place }, &both), "2");
        assert_eq!(found(DiskSite { replaced: &replaced, ..place }, &both), "nothing");
    }
}
