//! Refuses to start when the metadata is lost, and explains how to recover it. This module does not modify
//! any files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use eggs_daemon::DataDirectory;
use eggs_proto::ClusterId;
use eggs_proto::limits::REPLICAS;
use eggs_trees::path::quoted;

use crate::error::{StartError, refused};
use crate::layout::ClusterLayout;
use crate::stores::Lost;
use crate::survey::{Site, SurveyedDisk, resolve, survey};
use crate::{copies, grown, locate, stores};

/// The folder in which `eggsctl restore` works until it has finished.
const RESTORING: &str = "restoring";

/// Refuses a data directory whose restore is unfinished, or that lacks the metadata for existing disks,
/// whether these are its own disks or the `given` ones.
pub(crate) fn check(data: &Path, given: &[PathBuf]) -> Result<(), StartError> {
    if data.join(RESTORING).is_dir() {
        let why = "a restore into this directory has not finished: run the same `eggsctl restore` again, or wait if it is still running";
        return Err(refused(data, why));
    }
    let manifest = copies::manifest(data);
    let lost = match &manifest {
        Some(manifest) => stores::lost(&ClusterLayout::remembered(data, manifest)),
        None if REPLICAS.iter().any(|&hosts| stores::lost(&ClusterLayout::new(data, hosts)).is_none()) => {
            None
        }
        None => stores::lost(&ClusterLayout::new(data, 1)),
    };
    let Some(mut lost) = lost else { return Ok(()) };
    let sites = disks(data, given);
    let cluster = DataDirectory::peek(data, "embedded").ok().flatten();
    let is_unused =
        |disk: &SurveyedDisk| Some(disk.owner.cluster) == cluster && !disk.has_backup && !disk.has_segments;
    // An interrupted first start may have created some disks but not all stores.
    let is_new = manifest.is_none() && sites.iter().filter_map(Site::disk).all(is_unused);
    if sites.is_empty() || is_new {
        return Ok(());
    }
    if !data.exists() {
        "the directory does not exist".clone_into(&mut lost.what);
    }
    Err(elsewhere(data, &sites).unwrap_or_else(|| without_metadata(data, &lost, &sites)))
}

/// Prevents a host without a registry in `data` from founding a cluster that could not use the host's disks,
/// because they belong to an earlier cluster.
pub(crate) fn check_founding(data: &Path, disks: &[PathBuf]) -> Result<(), StartError> {
    if data.join("shuckle/FORMAT").exists() {
        return Ok(());
    }
    let sites = survey(disks).into_iter().filter(|site| site.disk().is_some()).collect::<Vec<_>>();
    if sites.is_empty() {
        return Ok(());
    }
    let lost = Lost { what: "the registry is missing".to_owned(), left: Vec::new() };
    Err(without_metadata(data, &lost, &sites))
}

/// Adds recovery instructions to an error which reports that the only replica of some metadata is damaged.
pub(crate) fn explain(layout: &ClusterLayout, error: StartError) -> StartError {
    use eggs_shard::StartError::Damaged;
    use eggs_shuckle::OpenError;
    let (what, store) = match &error {
        _ if layout.hosts > 1 => return error,
        StartError::Shard(Damaged { path, why, .. })
        | StartError::Crossdir(Damaged { path, why, .. })
        | StartError::Shuckle(OpenError::Start(Damaged { path, why, .. })) => {
            (format!("the log in {} is damaged ({why})", path.display()), path.clone())
        }
        StartError::Shuckle(damaged @ OpenError::Damaged { directory, .. }) => {
            (damaged.to_string(), directory.into())
        }
        StartError::Shuckle(OpenError::Alone { directory, .. }) => {
            (format!("{directory} has lost the registry"), directory.into())
        }
        _ => return error,
    };
    let sites = disks(&layout.data, &[]);
    if sites.is_empty() {
        return error;
    }
    // If the log is damaged, do not tell the user to move the store aside, because `eggsctl restore` notices
    // that damage by itself.
    let left = if eggs_consensus::is_log_damaged(&store) { Vec::new() } else { vec![store] };
    without_metadata(&layout.data, &Lost { what, left }, &sites)
}

/// Refuses a cluster whose disks were taken over by a later, restored cluster. `sites` describes what is in
/// each disk slot of `layout`.
pub(crate) fn refuse_taken_over(
    layout: &ClusterLayout,
    cluster: ClusterId,
    sites: &[Site],
) -> Result<(), StartError> {
    let own = sites.iter().filter_map(Site::disk).filter(|disk| disk.owner.cluster == cluster);
    let restores = own.map(|disk| disk.owner.restores).max().unwrap_or(0);
    let is_taken = |disk: &SurveyedDisk| {
        // The disks of a restored cluster were formatted by an earlier cluster, so `formatted_by` does not
        // identify them.
        let was_ours = disk.formatted_by == cluster || layout.is_restored;
        was_ours && disk.owner.cluster != cluster && disk.owner.restores > restores
    };
    let taken = sites.iter().filter(|site| site.disk().is_some_and(is_taken)).collect::<Vec<_>>();
    let Some(first) = taken.first() else { return Ok(()) };
    let next = match first.disk().and_then(|disk| locate::data_of_disk(&first.path, disk.owner.cluster)) {
        Some(other) => format!("Start the restored cluster: eggsctl up --data {}", word(&other)),
        None => "Start the restored cluster, with the --data directory used for that restore".to_owned(),
    };
    let why = format!(
        "`eggsctl restore` has taken over {} of this cluster's disks, such as {}, so this cluster can no longer run. {next}",
        taken.len(),
        first.path.display()
    );
    Err(refused(&layout.data, why))
}

/// Returns the disks that are in `given`, recorded in the data directory's manifest, or found in its default
/// folders, without duplicates.
fn disks(data: &Path, given: &[PathBuf]) -> Vec<Site> {
    let mut paths = given.to_vec();
    if let Some(manifest) = copies::manifest(data) {
        paths.extend(ClusterLayout::remembered(data, &manifest).named.into_values().map(|named| named.path));
    }
    for host in std::iter::once(data.to_owned()).chain(ClusterLayout::host_folders(data)) {
        let folders = host.join("disks").read_dir().into_iter().flatten().flatten();
        paths.extend(folders.map(|folder| folder.path()).collect::<BTreeSet<_>>());
    }
    let mut seen = BTreeSet::new();
    survey(&paths).into_iter().filter(|site| site.id().is_some_and(|id| seen.insert(id))).collect()
}

/// Returns the error for disks whose cluster has a different data directory, if that is the case.
fn elsewhere(data: &Path, sites: &[Site]) -> Option<StartError> {
    let (_, here) = resolve(data);
    sites.iter().find_map(|site| {
        let disk = site.disk()?;
        let other = locate::data_of_disk(&site.path, disk.owner.cluster)?;
        let how = if disk.owner.restores > 0 { "was restored into" } else { "has its data in" };
        let why = format!(
            "this disk belongs to a cluster that {how} another directory: eggsctl up --data {}",
            word(&other)
        );
        (resolve(&other).1 != here).then(|| refused(&site.path, why))
    })
}

/// Builds the error for disks whose metadata is missing. `sites` must be non-empty and contain only disks.
fn without_metadata(data: &Path, lost: &Lost, sites: &[Site]) -> StartError {
    let of_others = if grown::is_grown(data) {
        " If the other hosts have it, run `eggsctl host replace host-1` here (docs/operate/grow.md)."
    } else {
        ""
    };
    let has_backup = sites.iter().filter_map(Site::disk).any(|disk| disk.has_backup);
    let how = if has_backup {
        "Otherwise, restore it from the backup on the disks"
    } else {
        "These disks have no backup of it, so add the cluster's other disks to this command, or specify its bucket instead, and restore it"
    };
    let paths = sites.iter().map(|site| word(&site.path)).collect::<Vec<_>>().join(" ");
    let aside = |store: &PathBuf| format!("mv {} {} && ", word(store), word(&store.with_extension("old")));
    let what = &lost.what;
    let first = lost.left.iter().map(aside).collect::<String>();
    let why = format!(
        "the disks belong to a cluster whose metadata is not here: {what}. No new cluster was created. If the metadata is just unmounted or in another location, start with it.{of_others} {how}: {first}eggsctl restore {paths} --data {}",
        word(data)
    );
    refused(data, why)
}

/// Quotes a path for a shell.
pub(crate) fn word(path: &Path) -> String {
    quoted(path.as_os_str().as_encoded_bytes())
}
