//! Plans the layout for a start, from the directory's manifest, the requested settings, and the contents of
//! the disks.

use std::path::{Path, PathBuf};

use eggs_daemon::DataDirectory;
use eggs_proto::{ClusterId, pb};

use crate::cluster::{Config, More};
use crate::error::{StartError, refused};
use crate::layout::ClusterLayout;
use crate::manifest::{Manifest, disks_default};
use crate::named::{Given, NamedDisk, NamedDiskState, Naming, is_foreign};
use crate::survey::{resolve, survey};
use crate::{locate, loss, mishaps};

impl ClusterLayout {
    /// Plans the layout without changing anything on disk. `cluster` is the directory's cluster, if it has
    /// one.
    pub fn plan(
        data: &Path,
        cluster: Option<ClusterId>,
        config: &Config,
        more: &More,
    ) -> Result<ClusterLayout, StartError> {
        let manifest =
            Manifest::read(data).map_err(|error| StartError::Io { path: data.to_owned(), error })?;
        let mut layout = match &manifest {
            Some(manifest) => ClusterLayout::remembered(data, manifest),
            None => ClusterLayout::new(data, config.replicas.unwrap_or(1)),
        };
        if let Some(asked) = config.replicas.filter(|&asked| asked != layout.hosts) {
            return Err(StartError::OtherReplicas { path: data.to_owned(), held: layout.hosts, asked });
        }
        if layout.is_read_only && !(more.disks.is_empty() && more.replaced.is_empty()) {
            return Err(refused(
                data,
                "disks cannot be added to a read-only restore: it uses only the disks that it was restored with",
            ));
        }
        if more.disks.is_empty() {
            layout.count_folders(config.disks)?;
        } else {
            layout.drop_unmade_folders();
        }
        let mut sites = survey(&(0..layout.disks).map(|n| layout.place(n)).collect::<Vec<_>>());
        let given = survey(&absolute_paths(more)).into_iter().zip(&more.disks);
        let given = given.map(|(site, disk)| Given { site, class: disk.storage_class }).collect::<Vec<_>>();
        if let Some(cluster) = cluster.filter(|_| !layout.is_read_only) {
            loss::refuse_taken_over(&layout, cluster, &sites)?;
            mishaps::leave_original(data, cluster, &mut sites, &given)?;
        }
        let (_, real) = resolve(data);
        Naming { layout: &mut layout, sites, data: real, cluster, replaced: &more.replaced }.apply(&given)?;
        Ok(layout)
    }

    /// Sets the number of default disk folders from the `--disks` option.
    fn count_folders(&mut self, asked: Option<usize>) -> Result<(), StartError> {
        let held = self.disks;
        self.disks = asked.unwrap_or(if held == 0 { disks_default(self.hosts) } else { held });
        if self.disks < held {
            return Err(StartError::FewerDisks { path: self.data.clone(), held, asked: self.disks });
        }
        if self.disks > held && !self.named.is_empty() {
            let why = "its disks were specified with --disk PATH, so add more the same way: --disks would create folders in the data directory";
            return Err(refused(&self.data, why));
        }
        if !self.complete && self.has_served_without_folders() {
            return Err(refused(
                &self.data,
                "cluster.toml, which lists the disks, is missing: specify every disk with --disk",
            ));
        }
        Ok(())
    }

    /// Returns whether the cluster has run before without any default disk folders. A shard store learns its
    /// cluster only after its host's disks were created.
    fn has_served_without_folders(&self) -> bool {
        let has_served = matches!(DataDirectory::peek(&self.folder(0).join("shard"), "shard"), Ok(Some(_)));
        has_served && !self.folder(0).join("disks").exists()
    }

    /// Reads the IDs of the disks that this start has created.
    pub fn learn_new_disks(&mut self) -> Result<(), StartError> {
        let new =
            self.named.values_mut().filter(|named| named.state == NamedDiskState::New).collect::<Vec<_>>();
        let sites = survey(&new.iter().map(|named| named.path.clone()).collect::<Vec<_>>());
        for (named, site) in new.into_iter().zip(sites) {
            let disk = site.disk().ok_or_else(|| refused(&site.path, "it could not be formatted"))?;
            *named = NamedDisk::found(&site, disk, NamedDiskState::Present);
        }
        Ok(())
    }

    pub fn has_foreign_disks(&self) -> bool {
        self.named.values().any(|named| named.state == NamedDiskState::Foreign)
    }

    /// Refuses a disk of another cluster, unless the backup from which this cluster was restored lists it.
    pub fn refuse_unlisted(&self, map: &pb::ClusterMapReply) -> Result<(), StartError> {
        let is_listed = |named: &NamedDisk| map.block_services.iter().any(|disk| disk.id == named.id.0);
        let unlisted =
            self.named.values().filter(|named| named.state == NamedDiskState::Foreign && !is_listed(named));
        let sites = survey(&unlisted.map(|named| named.path.clone()).collect::<Vec<_>>());
        let refusal = sites
            .iter()
            .find_map(|site| Some(is_foreign(&site.path, site.disk()?.owner.cluster, sites.iter())));
        refusal.map_or(Ok(()), Err)
    }

    /// Records the location of the data directory on each disk that was named with `--disk`.
    pub fn leave_notes(&self) {
        if self.is_read_only {
            return;
        }
        let there = self
            .named
            .values()
            .filter(|named| matches!(named.state, NamedDiskState::Present | NamedDiskState::Foreign));
        locate::leave_notes(&there.map(|named| named.path.clone()).collect::<Vec<_>>(), &self.data);
    }
}

/// Returns the absolute paths of the `--disk` arguments.
pub(crate) fn absolute_paths(more: &More) -> Vec<PathBuf> {
    more.disks.iter().map(|disk| absolute(&disk.path)).collect()
}

/// Makes a path absolute, and removes any trailing slash.
pub(crate) fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).as_deref().unwrap_or(path).components().collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::write_restored;

    #[test]
    fn named_disks_replace_uncreated_default_folders_after_restore() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        let disk = directory.path().join("disk");
        fs::create_dir(&data).unwrap();
        fs::create_dir(&disk).unwrap();
        let cluster = ClusterId([7; 16]);
        write_restored(&data, cluster, &[]).unwrap();
        let listen = "127.0.0.1:0".parse().unwrap();
        let config = Config {
            data: data.clone(),
            listen,
            disks: None,
            replicas: None,
            read_lease: false,
            janitor: None,
        };
        let count = |more: &More| ClusterLayout::plan(&data, Some(cluster), &config, more).unwrap().disks;
        let named = More { disks: vec![disk.into()], ..More::default() };
        assert_eq!(count(&More::default()), 8);
        assert_eq!(count(&named), 1);

        fs::create_dir_all(data.join("disks/03/something")).unwrap();
        assert_eq!(count(&named), 9);
    }
}
