//! Rejects disks that belong to another cluster, before a service is set up with them. The usual cause is a
//! reinstalled system, so the error message includes the command that restores the disks' cluster.

use std::path::Path;

use eggs_blockd::DiskOwner;
use eggs_blockd::offline::peek;
use eggs_proto::{ClusterId, pb};
use eggs_trees::path::quoted;

use crate::machine::{self, STATE};
use crate::{Disk, Error, Result};

/// Checks the disks of `host init`.
pub(crate) fn check_for_founding(disks: &[Disk]) -> Result {
    if !machine::has_data() {
        return check(disks, |_, _| false);
    }
    // A restored cluster is not checked, because only its running registry knows which disks it takes over.
    let own = machine::cluster().filter(|_| !machine::is_restored());
    check(disks, |_, owner| own.is_none_or(|own| own == owner.cluster))
}

/// Checks disks that are added to the running `cluster` with this `map`.
pub(crate) fn check_for_cluster(disks: &[Disk], cluster: ClusterId, map: &pb::ClusterMapReply) -> Result {
    check(disks, |path, _| eggs_blockd::offline::is_usable_by(path, cluster, map))
}

fn check(disks: &[Disk], is_usable: impl Fn(&Path, DiskOwner) -> bool) -> Result {
    let folders = disks.iter().filter(|disk| !disk.is_bucket());
    let owned = folders.filter_map(|disk| Some((&disk.path, peek(Path::new(&disk.path))?.owner)));
    let foreign = owned.filter(|(path, owner)| !is_usable(Path::new(path), *owner)).collect::<Vec<_>>();
    let Some(&(first, DiskOwner { cluster, .. })) = foreign.first() else { return Ok(()) };
    let theirs = foreign.iter().filter(|(_, owner)| owner.cluster == cluster);
    let paths = theirs.map(|(path, _)| quoted(path)).collect::<Vec<_>>().join(" ");
    let advice = if machine::has_data() {
        format!(
            "Leave it out, or empty it if you no longer need its files. If that cluster has lost its metadata, restore it into a new \
             directory: eggsctl restore {paths} --data DIRECTORY"
        )
    } else {
        format!(
            "Nothing was set up. If other hosts of that cluster still run, use `eggsctl host replace` with an invitation from them. If you \
             no longer need its files, empty the disks. Otherwise, as after a reinstall, restore it and then run `eggsctl host init`; \
             logins stay valid if you add --secret-file with a copy of the old secret: eggsctl restore {paths} --data {STATE}"
        )
    };
    Err(Error::Refused(format!("{first} is a disk of another cluster ({cluster}). {advice}")))
}
