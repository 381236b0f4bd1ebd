//! Handles disks named with `--disk`: which slot each path belongs to, and where a new disk may be created.
//!
//! Every disk of a cluster has a number, which determines its host. A named disk also has a path and an ID.
//! It is therefore recognised at a different path, and an empty folder at its own path is treated as a mount
//! point whose disk is missing (BL-6).

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use eggs_blockd::args::DiskSpec;
use eggs_proto::limits::CLASS_FLASH;
use eggs_proto::policy::class_name;
use eggs_proto::{BlockServiceId, ClusterId};

use crate::error::{StartError, refused};
use crate::layout::ClusterLayout;
use crate::loss::word;
use crate::manifest::DISKS_MAX;
use crate::survey::{Site, SiteContents, SurveyedDisk};

/// The folder of a disk, as in `/mnt/a` or `/mnt/a:HDD`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskPath {
    pub path: PathBuf,
    /// The storage class. If unset, an existing disk keeps its class and a new one gets FLASH.
    pub storage_class: Option<u8>,
}

impl From<PathBuf> for DiskPath {
    fn from(path: PathBuf) -> DiskPath {
        DiskPath { path, storage_class: None }
    }
}

impl FromStr for DiskPath {
    type Err = String;

    fn from_str(text: &str) -> Result<DiskPath, String> {
        if text.is_empty() {
            return Err("expected a directory, such as /mnt/a or /mnt/a:HDD".to_owned());
        }
        let has_class = text.rsplit('/').next().is_some_and(|name| name.contains(':'));
        if has_class && !Path::new(text).is_dir() {
            let DiskSpec { path, storage_class } = text.parse()?;
            return Ok(DiskPath { path, storage_class: Some(storage_class) });
        }
        eggs_daemon::args::folder(text.into()).map(DiskPath::from)
    }
}

/// Formats the disk's path and class in the syntax that parsing accepts.
impl fmt::Display for DiskPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.storage_class {
            Some(class) => write!(f, "{}:{class}", self.path.display()),
            // The trailing slash prevents a colon in the name from being read as the class separator.
            None => write!(f, "{}/", self.path.display()),
        }
    }
}

/// The layout's record (slot) of a disk whose path was given with `--disk`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NamedDisk {
    pub path: PathBuf,
    /// The disk's ID, or 0 until a new disk is created.
    pub id: BlockServiceId,
    pub class: u8,
    /// The mount point, as in [`Site`], from when the disk was last present.
    pub mount: String,
    pub state: NamedDiskState,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NamedDiskState {
    Present,
    /// The disk is created by this start.
    New,
    /// The disk belongs to another cluster. This cluster was restored from a backup, and takes the disk over
    /// if that backup lists it.
    Foreign,
    /// The disk counts as lost until it returns. The string tells the user why, and what to do.
    Missing(String),
    /// The disk is gone and no longer needed, so it is not served.
    Retired,
}

impl NamedDisk {
    /// Describes the disk found at `site`.
    pub fn found(site: &Site, disk: &SurveyedDisk, state: NamedDiskState) -> NamedDisk {
        NamedDisk {
            path: site.path.clone(),
            id: disk.id,
            class: disk.class,
            mount: site.mount.clone(),
            state,
        }
    }

    fn new(site: &Site, class: u8) -> NamedDisk {
        let path = site.path.clone();
        let mount = site.mount.clone();
        NamedDisk { path, id: BlockServiceId(0), class, mount, state: NamedDiskState::New }
    }
}

/// One `--disk` argument.
#[derive(Debug, Clone)]
pub(crate) struct Given {
    pub site: Site,
    pub class: Option<u8>,
}

/// Assigns the disks given with `--disk` to the slots of a cluster layout, without reading or changing any
/// files.
pub(crate) struct Naming<'a> {
    pub layout: &'a mut ClusterLayout,
    /// The contents of each disk slot of the layout.
    pub sites: Vec<Site>,
    /// The data directory, without symlinks.
    pub data: PathBuf,
    /// The cluster's ID, or `None` for a new cluster.
    pub cluster: Option<ClusterId>,
    pub replaced: &'a [BlockServiceId],
}

impl Naming<'_> {
    pub fn apply(mut self, given: &[Given]) -> Result<(), StartError> {
        let mount_of = |(&n, named): (&usize, &NamedDisk)| (self.sites[n].real.clone(), named.mount.clone());
        let mounts: BTreeMap<PathBuf, String> = self.layout.named.iter().map(mount_of).collect();
        for (index, disk) in given.iter().enumerate() {
            check_given(disk, &given[..index])?;
        }
        self.follow_swaps();
        for disk in given {
            self.follow_move(&disk.site)?;
        }
        for n in self.layout.named.keys().copied().collect::<Vec<_>>() {
            let again = given.iter().find(|disk| disk.site.real == self.sites[n].real);
            let named = self.judge(n, again);
            self.layout.named.insert(n, named);
        }
        for disk in given {
            if self.place_of(&disk.site).is_none() {
                self.add(disk, mounts.get(&disk.site.real), given)?;
            }
        }
        given.iter().try_for_each(|disk| self.check_nesting(&disk.site))
    }

    fn place_of(&self, site: &Site) -> Option<usize> {
        self.sites.iter().position(|place| place.real == site.real)
    }

    fn is_ours(&self, disk: &SurveyedDisk) -> bool {
        Some(disk.owner.cluster) == self.cluster
    }

    /// Updates the slots of disks that were mounted at each other's paths. A disk that was displaced and is
    /// missing gets the path that became empty.
    fn follow_swaps(&mut self) {
        let numbers = self.layout.named.keys().copied().collect::<Vec<_>>();
        for &n in &numbers {
            let id = Some(self.layout.named[&n].id);
            let found = numbers.iter().find(|&&other| self.sites[other].id() == id);
            let Some(&other) = found.filter(|_| self.sites[n].id() != id) else { continue };
            self.sites.swap(n, other);
            let one = self.layout.named[&n].clone();
            let two = self.layout.named[&other].clone();
            self.layout
                .named
                .insert(n, NamedDisk { path: two.path.clone(), mount: two.mount.clone(), ..one.clone() });
            self.layout.named.insert(other, NamedDisk { path: one.path, mount: one.mount, ..two });
        }
    }

    /// If a known disk is found at this new path, updates its slot to use the path.
    fn follow_move(&mut self, site: &Site) -> Result<(), StartError> {
        let Some(disk) = site.disk().filter(|_| self.place_of(site).is_none()) else { return Ok(()) };
        if let Some(original) = self.sites.iter().find(|place| place.id() == Some(disk.id)) {
            return Err(is_copy(site, original));
        }
        let by_id = self.layout.named.iter().find(|(_, named)| named.id == disk.id).map(|(&n, _)| n);
        // The IDs of disks in default folders are not recorded, so recognise such a disk by its failure
        // domain.
        let was_here = |n: &usize| {
            let is_left =
                !self.layout.named.contains_key(n) && matches!(self.sites[*n].found, SiteContents::Vacant);
            is_left && self.is_ours(disk) && self.layout.domain(*n) == disk.domain
        };
        if let Some(n) = by_id.or_else(|| (0..self.sites.len()).find(was_here)) {
            self.layout.named.insert(n, NamedDisk::found(site, disk, NamedDiskState::Present));
            self.sites[n] = site.clone();
        }
        Ok(())
    }

    /// Determines the new state of slot `n`, which belongs to a disk named with `--disk`. `again` is set if
    /// the slot's path was also given for this start.
    fn judge(&self, n: usize, again: Option<&Given>) -> NamedDisk {
        let named = &self.layout.named[&n];
        let site = &self.sites[n];
        let is_free = self.layout.is_free(n);
        let is_replaced = self.replaced.contains(&named.id) || (is_free && again.is_some());
        let why = match &site.found {
            SiteContents::Disk(disk) if self.is_ours(disk) || disk.id == named.id => {
                return NamedDisk::found(site, disk, NamedDiskState::Present);
            }
            _ if is_free && !is_replaced => {
                return NamedDisk { state: NamedDiskState::Retired, ..named.clone() };
            }
            SiteContents::Disk(disk) => {
                format!("the disk there belongs to another cluster ({})", disk.owner.cluster)
            }
            SiteContents::Unusable(why) => why.clone(),
            SiteContents::Vacant if site.mount != named.mount => not_mounted(&named.mount),
            SiteContents::Vacant if !is_replaced => {
                format!(
                    "if the disk has failed and a new one is installed in its place, start with --replaced {}",
                    named.id
                )
            }
            SiteContents::Vacant if !site.is_writable => NOT_WRITABLE.to_owned(),
            SiteContents::Vacant => {
                return NamedDisk::new(site, again.and_then(|disk| disk.class).unwrap_or(named.class));
            }
        };
        NamedDisk { state: NamedDiskState::Missing(why), ..named.clone() }
    }

    /// Assigns the next disk number to a path. `mount` is the mount point recorded for a disk that used to be
    /// at this path and has moved.
    fn add(&mut self, given: &Given, mount: Option<&String>, all: &[Given]) -> Result<(), StartError> {
        let site = &given.site;
        let refuse = |why: &str| Err(refused(&site.path, why));
        let named = match &site.found {
            SiteContents::Disk(disk) if self.is_ours(disk) => {
                NamedDisk::found(site, disk, NamedDiskState::Present)
            }
            SiteContents::Disk(disk) if self.layout.is_restored => {
                NamedDisk::found(site, disk, NamedDiskState::Foreign)
            }
            SiteContents::Disk(disk) => {
                return Err(is_foreign(&site.path, disk.owner.cluster, all.iter().map(|given| &given.site)));
            }
            SiteContents::Unusable(why) => return refuse(why),
            SiteContents::Vacant if site.real.starts_with(&self.data) => {
                return refuse("it is inside the data directory: choose a path outside it, or use --disks N");
            }
            SiteContents::Vacant if let Some(mount) = mount.filter(|mount| **mount != site.mount) => {
                return refuse(&not_mounted(mount));
            }
            SiteContents::Vacant if !site.is_writable => return refuse(NOT_WRITABLE),
            SiteContents::Vacant => NamedDisk::new(site, given.class.unwrap_or(CLASS_FLASH)),
        };
        if self.layout.disks == DISKS_MAX {
            return refuse(&format!("a single-process cluster can have at most {DISKS_MAX} disks"));
        }
        self.layout.named.insert(self.layout.disks, named);
        self.layout.disks += 1;
        self.sites.push(site.clone());
        Ok(())
    }

    /// Checks that a disk's folder does not overlap another disk or contain the data directory.
    fn check_nesting(&self, site: &Site) -> Result<(), StartError> {
        if self.data.starts_with(&site.real) {
            let why = "the data directory must not be inside a disk's directory: use separate directories";
            return Err(refused(&site.path, why));
        }
        let mut used = self.sites.iter().enumerate().filter(|(n, _)| !self.layout.is_retired(*n));
        match used.find(|(_, other)| other.real != site.real && overlap(site, other)) {
            Some((_, other)) => Err(is_nested(site, other)),
            None => Ok(()),
        }
    }
}

const NOT_WRITABLE: &str = "this user cannot write there";

/// Runs the checks that do not need a layout.
fn check_given(given: &Given, earlier: &[Given]) -> Result<(), StartError> {
    let site = &given.site;
    if site.path.to_str().is_none_or(|path| path.contains(char::is_control)) {
        return Err(refused(&site.path, "the path of a disk must be UTF-8, without control characters"));
    }
    for other in earlier.iter().map(|other| &other.site) {
        if other.real == site.real {
            return Err(refused(&site.path, "it is given twice"));
        } else if overlap(site, other) {
            return Err(is_nested(site, other));
        } else if site.id().is_some() && site.id() == other.id() {
            return Err(is_copy(site, other));
        }
    }
    match (site.disk(), given.class) {
        (Some(disk), Some(class)) if class != disk.class => {
            let why =
                format!("it was formatted as {}, which cannot be changed", class_name(disk.class.into()));
            Err(refused(&site.path, why))
        }
        _ => Ok(()),
    }
}

fn overlap(one: &Site, other: &Site) -> bool {
    one.real.starts_with(&other.real) || other.real.starts_with(&one.real)
}

fn not_mounted(mount: &str) -> String {
    format!("its file system was mounted at {mount}, but is no longer mounted")
}

fn is_nested(site: &Site, other: &Site) -> StartError {
    refused(
        &site.path,
        format!("{} is a disk, too, and one must not be inside the other", other.path.display()),
    )
}

fn is_copy(site: &Site, original: &Site) -> StartError {
    let why = format!(
        "it is the same disk as {}, or a copy: only one of them can be used",
        original.path.display()
    );
    refused(&site.path, why)
}

/// Builds the error for a disk that belongs to another `cluster`. The advice in the message names all of that
/// cluster's disks among `sites`.
pub(crate) fn is_foreign<'a>(
    path: &Path,
    cluster: ClusterId,
    sites: impl Iterator<Item = &'a Site>,
) -> StartError {
    let theirs = sites.filter(|site| site.disk().is_some_and(|disk| disk.owner.cluster == cluster));
    let paths = theirs.map(|site| word(&site.path)).collect::<Vec<_>>().join(" ");
    let why = format!(
        "it is a disk of another cluster ({cluster}). Empty it if you no longer need its data. If that cluster has lost its metadata, restore it into a new directory: eggsctl restore {paths} --data DIRECTORY"
    );
    refused(path, why)
}

#[cfg(test)]
mod tests;
