//! Adds and replaces the disks of this host.

use std::fmt;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use eggs_blockd::args::DiskSpec;
use eggs_client::Client;
use eggs_daemon::args::HostArgs;
use eggs_proto::limits::{CLASS_CLOUD, CLASS_FLASH, CLASS_HDD};
use eggs_proto::{BlockServiceId, flags, pb};
use eggs_report::{Wait, heard_map};

use crate::plan::check_visible;
use crate::service::HostService;
use crate::settings::ServiceSettingsFile;
use crate::{Error, Plan, Result, Setup, about, foreign, machine, secret};

const FORGET_ATTEMPTS: u32 = 3;

/// A folder or a bucket, with its storage class. The text form is `PATH:CLASS`, and a folder without a class
/// is `FLASH`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    pub(crate) path: String,
    class: u8,
}

impl FromStr for Disk {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Disk, String> {
        let has_class =
            text.contains("://") || text.rsplit('/').next().is_some_and(|name| name.contains(':'));
        let spec: DiskSpec = if has_class { text.parse() } else { format!("{text}:FLASH").parse() }?;
        let path = spec.path.to_string_lossy().into_owned();
        if (spec.path.is_absolute() || spec.storage_class == CLASS_CLOUD) && !path.contains(char::is_control)
        {
            Ok(Disk { path, class: spec.storage_class })
        } else if path.starts_with("eggs-invite") {
            Err("the invitation must come before --disk".to_owned())
        } else {
            Err("expected an absolute path, such as /disks/0 or /disks/0:HDD".to_owned())
        }
    }
}

impl fmt::Display for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.class {
            CLASS_HDD => write!(f, "{}:HDD", self.path),
            CLASS_FLASH => write!(f, "{}:FLASH", self.path),
            _ if self.is_bucket() => write!(f, "{}:CLOUD", self.path),
            class => write!(f, "{}:{class}", self.path),
        }
    }
}

impl Disk {
    pub(crate) fn all(settings: &ServiceSettingsFile) -> Result<Vec<Disk>> {
        let wrong = |why| Error::Refused(format!("{}: disk: {why}", settings.path().display()));
        settings.texts("disk").iter().map(|text| text.parse().map_err(wrong)).collect()
    }

    /// Returns whether the disk's folder does not exist yet. It will then be created on the parent folder's
    /// file system.
    pub fn is_missing(&self) -> bool {
        !self.is_bucket() && !Path::new(&self.path).exists()
    }

    pub(crate) fn is_bucket(&self) -> bool {
        self.path.contains("://")
    }

    fn is_at(&self, path: &str) -> bool {
        Path::new(&self.path) == Path::new(path)
    }

    /// Refuses disks that have the same folder, or of which one is inside another.
    pub(crate) fn check_apart(disks: &[Disk]) -> Result {
        for (n, one) in disks.iter().enumerate() {
            let is_in = |inner: &Disk, outer: &Disk| Path::new(&inner.path).starts_with(&outer.path);
            if let Some(other) = disks[..n].iter().find(|other| is_in(one, other) || is_in(other, one)) {
                return Err(Error::Refused(format!(
                    "{one} and {other} are the same directory, or one is inside the other"
                )));
            }
        }
        Ok(())
    }

    /// Checks and returns the disk's folder, or `None` for a bucket. The folder must be empty or already a
    /// disk, because everything in it is handed over to the services' user.
    pub(crate) fn checked_folder(&self) -> Result<Option<PathBuf>> {
        let folder = PathBuf::from(&self.path);
        if self.is_bucket() {
            return Ok(None);
        }
        check_visible(&folder.canonicalize().unwrap_or_else(|_| folder.clone()))?;
        let is_only_roots = |above: &&Path| {
            above.metadata().is_ok_and(|found| (found.uid(), found.gid(), found.mode() & 0o001) == (0, 0, 0))
        };
        if let Some(above) =
            folder.ancestors().skip(1).filter(|above| *above != Path::new(machine::STATE)).find(is_only_roots)
        {
            return Err(Error::Refused(format!("{}: only root may enter {}", self.path, above.display())));
        }
        if machine::is_unmounted(&folder) {
            return Err(Error::Refused(format!(
                "{}: its file system is listed in /etc/fstab, but is not mounted",
                self.path
            )));
        }
        if folder.exists() && eggs_blockd::inspect::identity(&folder).is_err() {
            let mut entries = folder.read_dir().map_err(about(&folder))?.flatten();
            if entries.any(|entry| entry.file_name() != "lost+found") {
                return Err(Error::Refused(format!("{}: a new disk needs an empty directory", self.path)));
            }
        }
        Ok(Some(folder))
    }

    /// Describes the first of these disks that `host` does not serve yet.
    pub(crate) fn missing(disks: &[Disk], host: &str, map: &pb::ClusterMapReply) -> Option<String> {
        disks.iter().find_map(|disk| {
            let is_it = |info: &&pb::BlockServiceInfo| {
                disk.is_at(&info.path) && (disk.is_bucket() || is_on(info, host))
            };
            let found = map.block_services.iter().filter(is_it).collect::<Vec<_>>();
            let why =
                found.iter().find(|info| !info.problem.is_empty()).map(|info| format!(": {}", info.problem));
            let is_served = found.iter().any(|info| flags::readable(info.flags) && info.last_seen != 0);
            (!is_served).then(|| format!("waiting for {}{}", disk.path, why.unwrap_or_default()))
        })
    }
}

/// Returns whether a block service is a disk on `host`. Block services from 0.2.0 report no host, so their
/// failure domain is used.
pub(crate) fn is_on(info: &pb::BlockServiceInfo, host: &str) -> bool {
    !flags::is_bucket(info.flags)
        && if info.host.is_empty() { info.failure_domain == host } else { info.host == host }
}

/// Returns whether the directory of a disk on this host still holds that disk.
fn is_present(info: &pb::BlockServiceInfo) -> bool {
    eggs_blockd::inspect::identity(Path::new(&info.path)).is_ok_and(|found| found.service.0 == info.id)
}

/// A planned change to this host's disks.
#[derive(Debug)]
pub struct DiskChange {
    client: Client,
    host: String,
    settings: ServiceSettingsFile,
    new: Vec<Disk>,
    /// The disk that is being replaced.
    old: Option<pb::BlockServiceInfo>,
    /// Whether restarting the disk service waits until this host can be stopped safely.
    is_careful: bool,
}

impl DiskChange {
    /// The client of the cluster whose disks change.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Makes the change restart the disk service immediately, even if files are unreadable meanwhile.
    #[must_use]
    pub fn at_once(self) -> DiskChange {
        DiskChange { is_careful: false, ..self }
    }

    /// Returns what the change would do on this machine.
    ///
    /// # Errors
    /// Fails if a folder cannot be used, or this machine has no disk service.
    pub fn plan(&self) -> Result<Plan> {
        Plan::of(std::slice::from_ref(&self.settings), &self.new)
    }

    fn keep(&mut self, keeps: impl Fn(&Disk) -> bool) -> Result {
        let kept = Disk::all(&self.settings)?.into_iter().filter(keeps).map(|disk| disk.to_string());
        self.settings.set("disk", kept.collect::<Vec<_>>());
        Ok(())
    }

    fn add(&mut self, new: Vec<Disk>) -> Result {
        let mut all = Disk::all(&self.settings)?;
        let more = new.iter().filter(|disk| !all.contains(disk)).cloned().collect::<Vec<_>>();
        self.settings.add("disk", more.iter().map(Disk::to_string));
        all.extend(more);
        self.new = new;
        Disk::check_apart(&all)
    }
}

/// # Disks
impl Setup<'_> {
    async fn disks_as_they_are(&self) -> Result<DiskChange> {
        let all =
            [ServiceSettingsFile::read(HostService::Host)?, ServiceSettingsFile::read(HostService::Blockd)?];
        let why = "this machine has no disks configured in /etc/eggsfs: run this on a cluster host. If `eggsctl up` runs here, stop it, and restart it with the new disk: `eggsctl up --disk PATH`";
        let none = || Error::Refused(why.to_owned());
        let settings =
            all.into_iter().find(|settings| !settings.texts("disk").is_empty()).ok_or_else(none)?;
        let keys: &[&str] =
            if settings.service == HostService::Host { &["advertise", "peers"] } else { &["shuckle"] };
        let mut addresses = keys.iter().flat_map(|key| settings.texts(key)).collect::<Vec<_>>();
        addresses.extend(addresses.is_empty().then(|| eggs_client::DEFAULT_SHUCKLE.to_owned()));
        let host = HostArgs { host: settings.texts("host").pop() }.name().map_err(Error::Refused)?;
        let client = secret::connect(&addresses, self.start_timeout()).await?;
        Ok(DiskChange { client, host, settings, new: Vec::new(), old: None, is_careful: true })
    }

    /// Prepares a change that adds disks.
    ///
    /// # Errors
    /// Fails if this machine is not a host, or a disk is inside another disk's folder.
    pub async fn adding_disks(&self, new: Vec<Disk>) -> Result<DiskChange> {
        let mut change = self.disks_as_they_are().await?;
        change.add(new).map(|()| change)
    }

    /// Prepares a change that replaces a disk. `old` is an ID or a folder. If `new` is `None`, the new disk
    /// is expected to be mounted in the old one's place. If `is_careful` is set, this refuses to write off a
    /// disk that is merely unresponsive, or one of several that are down, and restarts the disk service only
    /// when this host can be stopped safely.
    ///
    /// # Errors
    /// Fails if the old disk is on another host, or is still working at the new disk's path.
    pub async fn replacing_disk(&self, old: &str, new: Option<Disk>, is_careful: bool) -> Result<DiskChange> {
        let mut change = self.disks_as_they_are().await?;
        let whole = heard_map(&change.client).await?;
        let mut map = whole.clone();
        map.block_services.retain(|info| is_on(info, &change.host));
        // After an interrupted replacement, the new disk is registered with the same folder as the old one,
        // so prefer the disk that is lost.
        let lost = map
            .block_services
            .iter()
            .find(|info| Path::new(&info.path) == Path::new(old) && !flags::readable(info.flags));
        let id = lost.map_or_else(|| eggs_report::disks::find(&map, old), |info| Ok(info.id));
        let old = id.ok().and_then(|id| map.block_services.iter().find(|info| info.id == id));
        let old = old.cloned().ok_or_else(|| {
            Error::Refused(format!("{} has no such disk: run this on the disk's host", change.host))
        })?;
        let new = new.unwrap_or(Disk { path: old.path.clone(), class: old.storage_class as u8 });
        if !flags::readable(old.flags) {
            if is_careful && old.flags & flags::DECOMMISSIONED == 0 {
                if old.flags & flags::LOST == 0 {
                    return Err(Error::Refused(format!(
                        "{} is not reported as lost: start its service, or pass --yes",
                        old.path
                    )));
                }
                eggs_report::disks::check_removal(&whole, &[old.id])?;
            }
            change.keep(|disk| !disk.is_at(&old.path) || *disk == new)?;
            change.settings.add("replaced", [BlockServiceId(old.id).to_string()]);
        } else if new.is_at(&old.path) {
            let why = "still works: specify the new disk's directory. To replace it at the same path, first run `eggsctl disk drain --wait`, and stop its service during the swap";
            return Err(Error::Refused(format!("{} {why}", old.path)));
        }
        change.old = Some(old);
        change.is_careful = is_careful;
        change.add(vec![new]).map(|()| change)
    }

    /// Restarts the disk service, and waits until the new disks are served and the old one is removed from
    /// the cluster. Returns the new disks.
    ///
    /// # Errors
    /// Fails if a wait times out. The cluster continues the work that was started.
    pub async fn change_disks(&mut self, mut change: DiskChange) -> Result<Vec<pb::BlockServiceInfo>> {
        machine::check()?;
        foreign::check_for_cluster(
            &change.new,
            change.client.cluster_id(),
            &change.client.cluster_map().await?,
        )?;
        self.restart(&change, &change.plan()?).await?;
        // A registry that has restarted too lists the old disk as working at first, so the directory decides.
        let gone = change.old.as_ref().filter(|old| !is_present(old)).map(|old| old.id);
        let without_gone = |mut map: pb::ClusterMapReply| {
            map.block_services.retain(|info| Some(info.id) != gone);
            map
        };
        let missing =
            |map: &pb::ClusterMapReply| Disk::missing(&change.new, &change.host, &without_gone(map.clone()));
        let map = without_gone(self.until(&change.client, missing).await?);
        let is_new = |info: &pb::BlockServiceInfo| {
            let is_ours =
                flags::readable(info.flags) && (is_on(info, &change.host) || flags::is_bucket(info.flags));
            is_ours && change.new.iter().any(|disk| disk.is_at(&info.path))
        };
        let new = map.block_services.into_iter().filter(is_new).collect::<Vec<_>>();
        // Do not remove the old disk if it has come back at its path.
        let Some(old) = change.old.take().filter(|old| new.iter().all(|new| new.id != old.id)) else {
            return Ok(new);
        };
        self.empty(&change.client, &[old.id], flags::readable(old.flags)).await?;
        if flags::readable(old.flags) {
            change.keep(|disk| !disk.is_at(&old.path))?;
            let plan = Plan::of(std::slice::from_ref(&change.settings), &[])?;
            self.restart(&change, &plan).await?;
        }
        self.forget(&change.client, &[old.id]).await.map(|()| new)
    }

    async fn restart(&mut self, change: &DiskChange, plan: &Plan) -> Result {
        if change.is_careful && plan.restarts() {
            // Tell the user how to skip the wait, because the repair being waited for may need the new disk's
            // capacity.
            let flag = if change.old.is_some() { "--yes" } else { "--now" };
            let on_progress = &mut self.on_progress;
            let say = move |left: &str| on_progress(&format!("{left} ({flag} does not wait)"));
            let wait = Wait::new(&change.client, self.timeout).on_progress(say);
            wait.until_may_stop(&change.host).await?;
        }
        plan.apply(false)
    }

    /// Empties disks and waits until that is done. Their blocks are moved to other disks if they still work,
    /// and rebuilt there otherwise.
    pub(crate) async fn empty(&mut self, client: &Client, ids: &[u64], they_work: bool) -> Result {
        client.set_flags(ids, flags::DECOMMISSIONED | if they_work { 0 } else { flags::NO_READ }, 0).await?;
        Ok(Wait::new(client, self.timeout).on_progress(&mut self.on_progress).until_empty(ids).await?)
    }

    /// Takes empty disks off the list once they are down. A registry that has just become the leader lists
    /// every disk as working for a moment, so a refused request is repeated after another wait.
    pub(crate) async fn forget(&mut self, client: &Client, ids: &[u64]) -> Result {
        let mut attempts_left = FORGET_ATTEMPTS;
        loop {
            self.until_down_and_empty(client, ids).await?;
            attempts_left -= 1;
            match client.forget_block_services(ids).await {
                Err(error) if attempts_left > 0 && !error.is_unreachable() => {}
                outcome => return Ok(outcome?),
            }
        }
    }

    async fn until_down_and_empty(&mut self, client: &Client, ids: &[u64]) -> Result {
        let is_served = |info: &&pb::BlockServiceInfo| {
            ids.contains(&info.id) && info.flags & (flags::STALE | flags::LOST) == 0
        };
        self.until(client, |map| {
            map.block_services
                .iter()
                .find(is_served)
                .map(|info| format!("waiting until {} is no longer served", info.path))
        })
        .await?;
        // A janitor that has restarted with the disk service has to count the blocks again.
        Ok(Wait::new(client, self.timeout).on_progress(&mut self.on_progress).until_empty(ids).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_class_defaults_to_flash() {
        let text = |typed: &str| typed.parse::<Disk>().map(|disk| disk.to_string()).ok();
        assert_eq!(
            [text("/a:b/c"), text("/a:hdd")],
            [Some("/a:b/c:FLASH".to_owned()), Some("/a:HDD".to_owned())]
        );
        assert_eq!(text("s3://b/p:CLOUD").unwrap(), "s3://b/p:CLOUD");
        assert_eq!(["a", "/a:TAPE", "/a\nb", "s3://b"].map(text), [None, None, None, None]);
    }
}
