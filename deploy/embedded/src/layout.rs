//! The locations of each host's stores and disks, and checks that what is found there may be used.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use eggs_blockd::store::Options;
use eggs_blockd::{DiskConfig, Vacant};
use eggs_daemon::DataDirectory;
use eggs_daemon::directory::{DirectoryError, Problem};
use eggs_proto::flags::{LOST, STALE, is_written_off};
use eggs_proto::limits::{CLASS_FLASH, REPLICAS};
use eggs_proto::{BlockServiceId, ClusterId, pb};
use eggs_shuckle_core::repairs::{Emptying, emptying};

use crate::error::{StartError, refused};
use crate::manifest::{Manifest, NamedRow};
use crate::named::{NamedDisk, NamedDiskState};
use crate::survey::survey;

/// The names of a host's metadata stores: the registry, the shards and the coordinator.
pub(crate) const PARTS: [&str; 3] = ["shuckle", "shard", "crossdir"];

/// The hosts and disks that make up a cluster.
#[derive(Debug, Clone)]
pub(crate) struct ClusterLayout {
    pub data: PathBuf,
    pub hosts: u32,
    pub disks: usize,
    /// The disks with explicitly given paths (named disks), by disk number. All other disks are in the
    /// default folders.
    pub named: BTreeMap<usize, NamedDisk>,
    /// The number of disks that the cluster had before this start.
    previous_disks: usize,
    /// The numbers of the existing disk slots whose disk is permanently gone.
    free: BTreeSet<usize>,
    /// Whether the cluster's creation was ever completed.
    pub complete: bool,
    /// Whether the cluster was created by `eggsctl restore`.
    pub is_restored: bool,
    /// Whether the cluster comes from a read-only restore. See [`Manifest`].
    pub is_read_only: bool,
}

impl ClusterLayout {
    /// Creates the layout for a directory in which the creation of a cluster was never completed. The layout
    /// has no disks yet.
    pub fn new(data: &Path, hosts: u32) -> ClusterLayout {
        ClusterLayout {
            data: data.to_owned(),
            hosts,
            disks: 0,
            named: BTreeMap::new(),
            previous_disks: 0,
            free: BTreeSet::new(),
            complete: false,
            is_restored: false,
            is_read_only: false,
        }
    }

    /// Creates the layout recorded in the directory's manifest.
    pub fn remembered(data: &Path, manifest: &Manifest) -> ClusterLayout {
        let named = |row: &NamedRow| NamedDisk {
            path: data.join(&row.path),
            id: row.id.parse().unwrap_or(BlockServiceId(0)),
            class: row.class,
            mount: row.mount.clone(),
            state: NamedDiskState::Present,
        };
        ClusterLayout {
            disks: manifest.disks,
            named: manifest.rows.iter().map(|row| (row.number, named(row))).collect(),
            previous_disks: manifest.disks,
            free: manifest.free.clone(),
            complete: true,
            is_restored: manifest.restored,
            is_read_only: manifest.read_only,
            ..ClusterLayout::new(data, manifest.hosts)
        }
    }

    /// Builds the manifest for the next start. `free` is the result of [`ClusterLayout::free`].
    pub fn manifest(&self, mut free: BTreeSet<usize>) -> Manifest {
        let row = |(&number, named): (&usize, &NamedDisk)| NamedRow {
            number,
            class: named.class,
            id: named.id.to_string(),
            mount: named.mount.clone(),
            // Store a relative path if possible, because the data directory may be moved together with the
            // disks in it.
            path: named.path.strip_prefix(&self.data).unwrap_or(&named.path).to_owned(),
        };
        free.extend((0..self.disks).filter(|&n| self.is_retired(n)));
        let rows = self.named.iter().map(row).collect();
        let manifest =
            Manifest::new(self.hosts, self.disks).with_free(free).with_named(rows, self.is_restored);
        Manifest { read_only: self.is_read_only, ..manifest }
    }

    /// Returns every possible host folder of a multi-host cluster.
    pub fn host_folders(data: &Path) -> impl Iterator<Item = PathBuf> {
        let most = REPLICAS.iter().copied().max().unwrap_or(1);
        (0..most).map(move |host| data.join(ClusterLayout::name(host)))
    }

    /// Returns the name of a host.
    pub fn name(host: u32) -> String {
        format!("host-{}", host + 1)
    }

    /// A host's folder; hosts are numbered from 0.
    pub fn folder(&self, host: u32) -> PathBuf {
        if self.hosts == 1 { self.data.clone() } else { self.data.join(ClusterLayout::name(host)) }
    }

    /// A host's disks.
    pub fn disks_of(&self, host: u32) -> Vec<DiskConfig> {
        let disk = |n: usize| DiskConfig {
            path: self.place(n),
            storage_class: self.named.get(&n).map_or(CLASS_FLASH, |named| named.class),
            failure_domain: self.domain(n),
            vacant: if self.is_new(n) { Vacant::Format } else { Vacant::Lost },
            options: Options {
                is_borrowed: self.is_read_only && self.named.contains_key(&n),
                ..Options::default()
            },
        };
        let own = (0..self.disks).filter(|n| n % self.hosts as usize == host as usize);
        own.filter(|&n| !self.is_retired(n)).map(disk).collect()
    }

    /// A disk's folder; all disks are numbered from 0.
    pub fn place(&self, n: usize) -> PathBuf {
        match self.named.get(&n) {
            Some(named) => named.path.clone(),
            None => self.folder(self.host_of(n)).join("disks").join(format!("{n:02}")),
        }
    }

    /// Returns the failure domain of a disk. With one host, only disks can fail independently. With several
    /// hosts, whole hosts can be stopped.
    pub fn domain(&self, n: usize) -> String {
        if self.hosts == 1 { format!("disk-{n:02}") } else { ClusterLayout::name(self.host_of(n)) }
    }

    fn host_of(&self, n: usize) -> u32 {
        (n % self.hosts as usize) as u32
    }

    /// Returns whether a new disk may be created in this slot.
    fn is_new(&self, n: usize) -> bool {
        match self.named.get(&n) {
            Some(named) => named.state == NamedDiskState::New,
            None => n >= self.previous_disks || (self.is_free(n) && is_vacant(&self.place(n))),
        }
    }

    /// Returns whether the disk in this slot was permanently gone when the cluster last ran.
    pub fn is_free(&self, n: usize) -> bool {
        self.free.contains(&n)
    }

    pub fn is_retired(&self, n: usize) -> bool {
        self.named.get(&n).is_some_and(|named| named.state == NamedDiskState::Retired)
    }

    /// Drops the default disk folders that were planned by a restore without disks, unless one of them was
    /// already created. Disks with explicitly given paths then take their place, as in a new cluster.
    pub fn drop_unmade_folders(&mut self) {
        let is_unmade = |n| self.is_free(n) && is_vacant(&self.place(n));
        if self.is_restored && self.named.is_empty() && (0..self.disks).all(is_unmade) {
            self.disks = 0;
            self.previous_disks = 0;
            self.free.clear();
        }
    }

    /// Returns the numbers of the disk slots whose default folder is empty or missing.
    pub fn vacant(&self) -> Vec<usize> {
        (0..self.disks).filter(|n| !self.named.contains_key(n) && is_vacant(&self.place(*n))).collect()
    }

    /// Returns the empty slots whose disk is no longer needed, because it was forgotten, or was written off
    /// and holds no more data.
    pub fn free(&self, map: &pb::ClusterMapReply) -> BTreeSet<usize> {
        let gone = |info: &&pb::BlockServiceInfo| info.flags & (STALE | LOST) != 0;
        let empty: BTreeSet<u64> = emptying(map)
            .into_iter()
            .filter(|(info, state)| gone(info) && *state == Emptying::Empty)
            .map(|(info, _)| info.id)
            .collect();
        let missed: BTreeSet<&str> = map
            .block_services
            .iter()
            .filter(gone)
            .filter(|info| !empty.contains(&info.id))
            .map(|info| info.path.as_str())
            .collect();
        // A drive that the janitor has written off may return, so it is still looked for.
        let is_awaited =
            |info: &pb::BlockServiceInfo| !empty.contains(&info.id) || is_written_off(info.flags);
        let is_needed = |id: u64| map.block_services.iter().any(|info| info.id == id && is_awaited(info));
        let unneeded = self.named.iter().filter(|(_, named)| !is_needed(named.id.0));
        let (numbers, places): (Vec<usize>, Vec<PathBuf>) =
            unneeded.map(|(&n, named)| (n, named.path.clone())).unzip();
        // Check that the path really has no disk, because a disk that was just created is not in the cluster
        // map yet.
        let left = numbers.into_iter().zip(survey(&places)).filter(|(_, site)| site.disk().is_none());
        let mut free: BTreeSet<usize> = left.map(|(n, _)| n).collect();
        let paths: Vec<String> = (0..self.disks).map(|n| self.place(n).display().to_string()).collect();
        // If a missing disk's path matches no slot of this layout, its slot is unknown, so no default folder
        // can be treated as free.
        if map.listening || missed.iter().any(|missed| !paths.iter().any(|path| path == missed)) {
            return free;
        }
        free.extend(self.vacant().into_iter().filter(|&n| !missed.contains(paths[n].as_str())));
        free
    }

    /// Refuses metadata stores that are missing or belong to another cluster. This runs before any store is
    /// opened, because opening modifies them. A minority of a store's replicas may be missing, because they
    /// are rebuilt from the other replicas.
    pub fn check(&self, cluster: Option<ClusterId>) -> Result<(), StartError> {
        for part in PARTS {
            let mut missing = Vec::new();
            let mut stores = BTreeMap::new();
            for host in 0..self.hosts {
                let path = self.folder(host).join(part);
                if let Some(store) = DataDirectory::peek_store(&path, part)?
                    && let Some(original) = stores.insert(store, path.clone())
                {
                    return Err(StartError::Copy { path, original });
                }
                let own = DataDirectory::peek(&path, part)?;
                if let (Some(own), Some(wanted)) = (own, cluster)
                    && own != wanted
                {
                    return Err(
                        DirectoryError { path, problem: Problem::AnotherCluster { own, wanted } }.into()
                    );
                }
                if !path.exists() {
                    missing.push(path);
                } else if !path.join("FORMAT").exists() {
                    // The folder is empty, so the store would start without any data.
                    missing.push(path.join("FORMAT"));
                }
            }
            // An interrupted first start may have created only some of the stores.
            if self.complete && 2 * missing.len() >= self.hosts as usize {
                return Err(StartError::PartMissing(missing.swap_remove(0)));
            }
        }
        let secret = self.data.join("secret");
        if self.complete && !secret.exists() {
            let why = "it is missing: copy it back, or create a new one, which invalidates all logins (docs/operate/access.md#a-new-secret)";
            return Err(refused(&secret, why));
        }
        Ok(())
    }
}

/// Returns whether a folder is missing or empty, and so cannot be a disk.
fn is_vacant(path: &Path) -> bool {
    match path.read_dir() {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::disks_default;
    use eggs_proto::flags::{DECOMMISSIONED, NO_READ};
    use eggs_proto::limits::NOTHING_AT_RISK;

    fn layout(hosts: u32, disks: usize) -> ClusterLayout {
        ClusterLayout { disks, ..ClusterLayout::new(Path::new("/d"), hosts) }
    }

    #[test]
    fn slot_is_free_only_when_its_disk_is_no_longer_needed() {
        let data = tempfile::tempdir().unwrap();
        let layout = ClusterLayout { data: data.path().to_owned(), previous_disks: 3, ..layout(1, 3) };
        std::fs::create_dir_all(layout.place(0)).unwrap();
        std::fs::write(layout.place(0).join("identity"), "a disk").unwrap();
        std::fs::create_dir_all(layout.place(1)).unwrap();
        assert_eq!(layout.vacant(), [1, 2]);
        let info = |id: u64, flags| pb::BlockServiceInfo {
            id: id + 1,
            flags,
            path: layout.place(id as usize).display().to_string(),
            ..Default::default()
        };
        let given_up = LOST | DECOMMISSIONED | NO_READ;
        let map = |services: Vec<pb::BlockServiceInfo>, empty: &[u64]| {
            let task = |&about| pb::JanitorTask {
                kind: pb::JanitorTaskKind::JanitorTaskRepair.into(),
                about,
                least_redundancy: NOTHING_AT_RISK,
                ..Default::default()
            };
            let janitor = pb::JanitorInfo { tasks: empty.iter().map(task).collect(), ..Default::default() };
            pb::ClusterMapReply { block_services: services, janitor: Some(janitor), ..Default::default() }
        };
        let free =
            |services, empty: &[u64]| layout.free(&map(services, empty)).into_iter().collect::<Vec<_>>();
        let all = |one, two| vec![info(0, 0), info(1, one), info(2, two)];
        assert_eq!(free(all(LOST, LOST), &[2, 3]), [0; 0], "not given up");
        assert_eq!(free(all(given_up, LOST), &[]), [0; 0], "not empty");
        assert_eq!(free(all(given_up, LOST), &[2]), [1]);
        assert_eq!(free(vec![info(0, 0), info(1, LOST)], &[]), [2], "forgotten");
        assert_eq!(free(vec![info(0, LOST)], &[]), [1, 2], "what has a disk is never free");
        let mut moved = info(1, LOST);
        moved.path = "/elsewhere/01".to_owned();
        assert_eq!(free(vec![info(0, 0), moved], &[]), [0; 0], "which place had it?");
        let listening = pb::ClusterMapReply { listening: true, ..map(vec![], &[]) };
        assert!(layout.free(&listening).is_empty());

        let expected = |layout: &ClusterLayout| -> Vec<bool> {
            layout.disks_of(0).iter().map(|disk| disk.vacant == Vacant::Lost).collect()
        };
        assert_eq!(expected(&layout), [true; 3]);
        let layout = ClusterLayout { free: BTreeSet::from([0, 1]), ..layout };
        assert_eq!(expected(&layout), [true, false, true], "0 has something in it");
    }

    #[test]
    fn disks_are_spread_evenly_and_keep_their_host() {
        let paths = |layout: ClusterLayout, host| -> Vec<String> {
            layout.disks_of(host).iter().map(|disk| disk.path.display().to_string()).collect()
        };
        assert_eq!(paths(layout(1, 2), 0), ["/d/disks/00", "/d/disks/01"]);
        assert_eq!(
            paths(layout(3, 8), 1),
            ["/d/host-2/disks/01", "/d/host-2/disks/04", "/d/host-2/disks/07"]
        );
        assert_eq!(paths(layout(3, 8), 2), ["/d/host-3/disks/02", "/d/host-3/disks/05"]);
        for hosts in [1, 3, 5] {
            let all: usize = (0..hosts).map(|host| layout(hosts, 10).disks_of(host).len()).sum();
            assert_eq!(all, 10);
            // RS(4,2) still finds six disks when one of several hosts is offline, and no host has three of
            // the six.
            let each = disks_default(hosts) / hosts as usize;
            assert!(hosts == 1 || disks_default(hosts) - each >= 6);
        }
        assert_eq!(layout(3, 8).disks_of(1)[0].failure_domain, "host-2");
        assert_eq!(layout(1, 8).disks_of(0)[1].failure_domain, "disk-01");
    }
}
