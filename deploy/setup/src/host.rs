//! Founds a cluster on this machine, or sets the machine up as an additional host or as the replacement for a
//! lost one.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use eggs_client::{Client, Invitation, Login, UserRole};
use eggs_daemon::args::{HostArgs, advertised_address};
use eggs_proto::{BlockServiceId, ClusterId, flags, pb};
use eggs_report::{Wait, heard_map};
use eggs_trees::path::quoted;

use crate::disk::is_on;
use crate::service::HostService;
use crate::settings::ServiceSettingsFile;
use crate::{Disk, Error, Plan, Result, Setup, foreign, machine, secret};

/// The number of metadata stores on a host: the registry, the shards and the coordinator.
const STORES: usize = 3;

/// The desired configuration of this machine.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Host {
    /// The host's name. Defaults to the system's host name.
    pub name: Option<String>,
    /// The name or address at which others reach the host. Defaults to its name if that resolves to this
    /// machine, and otherwise to its address. A host that is already set up changes its address only if this
    /// is set.
    pub advertise: Option<String>,
    pub disks: Vec<Disk>,
    /// Whether the host runs `eggs-host` instead of five separate services.
    pub one_process: bool,
}

/// A host that has joined the cluster and is running.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Joined {
    pub cluster: ClusterId,
    pub name: String,
    /// The address of the host's registry.
    pub address: String,
    /// The number of hosts that must still join before the cluster serves files.
    pub hosts_missing: usize,
    /// The number of writable disks on all hosts.
    pub disks: usize,
    /// An invitation for each missing host, if this host founded the cluster.
    pub invitations: Vec<Invitation>,
    /// The admin that this user is now logged in as. `None` means that the user already had a login, which is
    /// kept.
    pub login: Option<String>,
}

/// The settings of all services of a host. The first service is the one that runs the registry.
struct Services {
    name: String,
    address: String,
    /// The address that the registry had before, if it changes.
    old_address: Option<String>,
    all: Vec<ServiceSettingsFile>,
}

impl Host {
    /// Builds the settings for the host's services. `others` are the registries of the cluster that it joins.
    fn services(&self, others: &[String]) -> Result<Services> {
        Disk::check_apart(&self.disks)?;
        let name = HostArgs { host: self.name.clone() }.name().map_err(Error::Refused)?;
        let host = self.advertise.clone().map_or_else(|| machine::address(&name, others), Ok)?;
        let wrong = |_| Error::Refused(format!("{host}: expected a name or an address without a port"));
        let address =
            advertised_address(&format!("{host}:{}", HostService::Shuckle.port())).map_err(wrong)?;
        // Put this host's address last, because a host that is not first in its list of peers never founds a
        // cluster.
        let peers =
            others.iter().filter(|other| **other != address).chain([&address]).cloned().collect::<Vec<_>>();
        let services: &[HostService] =
            if self.one_process { &[HostService::Host] } else { &HostService::SEPARATE };
        let unused = if self.one_process { HostService::Shuckle } else { HostService::Host };
        if ServiceSettingsFile::read(unused)?.has("advertise")
            || self.one_process && ServiceSettingsFile::read(HostService::Blockd)?.has("disk")
        {
            return Err(Error::Refused(format!("this host is set up already, with {}", unused.program())));
        }
        let old_address =
            ServiceSettingsFile::read(services[0])?.texts("advertise").pop().filter(|old| *old != address);
        let mut all = Vec::new();
        for &service in services {
            let port = service.port();
            let mut settings = ServiceSettingsFile::read(service)?;
            let mut before = settings.clone();
            if !before.has("host") {
                before.set("host", HostArgs { host: None }.name().unwrap_or_default());
            }
            settings.set("host", &name[..]);
            settings.set("listen", format!("{}:{port}", machine::wildcard_address(&host)));
            settings.set("advertise", format!("{host}:{port}"));
            if let Some(old) = &old_address {
                settings.replace("peers", old, &address);
                settings.replace("shuckle", old, &address);
            }
            match service {
                HostService::Shuckle | HostService::Host if others.is_empty() => {}
                HostService::Shuckle | HostService::Host => settings.set("peers", peers.clone()),
                _ if others.is_empty() => settings.add("shuckle", [address.clone()]),
                _ => settings.set("shuckle", peers.clone()),
            }
            if matches!(service, HostService::Blockd | HostService::Host) {
                settings.set("disk", self.disks.iter().map(Disk::to_string).collect::<Vec<_>>());
            }
            if machine::has_data() {
                self.check_unchanged(&before, &settings)?;
            }
            all.push(settings);
        }
        Ok(Services { name, address, old_address, all })
    }

    /// Rejects settings that would give a running host another name or other disks, or an address that the
    /// admin has not asked for.
    fn check_unchanged(&self, before: &ServiceSettingsFile, after: &ServiceSettingsFile) -> Result {
        let differs = |key: &&str| !before.texts(key).is_empty() && before.texts(key) != after.texts(key);
        let address = self.advertise.is_none().then_some("advertise");
        let Some(key) = ["host", "disk"].into_iter().chain(address).find(differs) else { return Ok(()) };
        let advice = match key {
            "advertise" => "To change its address, add --advertise ADDRESS",
            _ => "To change its disks, use `eggsctl disk add` or `disk replace`",
        };
        let file = before.path();
        let value = before.texts(key).join(", ");
        Err(Error::Refused(format!(
            "this host is set up already: {} has {key} {value}. {advice}",
            file.display()
        )))
    }

    fn founding(&self, replicas: u32) -> Result<Services> {
        let mut services = self.services(&[])?;
        foreign::check_for_founding(&self.disks)?;
        let registry = &mut services.all[0];
        if machine::has_data() {
            // Refuse an open cluster, because its ports would be exposed to the network.
            if !secret::load(Path::new(machine::SECRET))?.gate().is_closed() {
                return Err(Error::Refused(
                    "this host has an open cluster (no login required): run `eggsctl close` first".to_owned(),
                ));
            }
        } else {
            if registry.has("peers") || registry.has("founded") || Path::new(machine::SECRET).exists() {
                let why = "this host has the settings or the secret of a cluster: use `eggsctl host join` or `host replace`";
                return Err(Error::Refused(why.to_owned()));
            }
            registry.set("replicas", replicas);
            if !self.one_process {
                registry.set("closed", true);
            }
        }
        Ok(services)
    }

    /// Returns what [`Setup::init`] would do on this machine.
    ///
    /// # Errors
    /// Fails if the machine is already set up differently, or a disk cannot be used.
    pub fn plan_init(&self, replicas: u32) -> Result<Plan> {
        Plan::of(&self.founding(replicas)?.all, &self.disks)
    }

    /// Returns what [`Setup::join`] would do on this machine. [`Setup::replace`] additionally lists the old
    /// disks.
    ///
    /// # Errors
    /// See [`Host::plan_init`].
    pub fn plan_join(&self, invitation: &Invitation) -> Result<Plan> {
        Plan::of(&self.services(&invitation.addresses)?.all, &self.disks)
    }
}

/// # Hosts
impl Setup<'_> {
    /// Founds a closed cluster that keeps its metadata on `replicas` hosts, and invites the others.
    ///
    /// # Errors
    /// Fails like [`Host::plan_init`], and also if the services do not start.
    pub async fn init(&mut self, host: &Host, replicas: u32) -> Result<Joined> {
        let mut services = host.founding(replicas)?;
        let plan = Plan::of(&services.all, &host.disks)?;
        machine::check()?;
        machine::give_restored_state()?;
        plan.apply(false)?;
        let client = secret::connect(std::slice::from_ref(&services.address), self.start_timeout()).await?;
        services.all[0].set("founded", true);
        Plan::of(&services.all[..1], &[])?.write()?;
        let mut joined = self.started(&client, host, services).await?;
        for _ in 0..joined.hosts_missing {
            joined.invitations.push(client.invite_host().await?);
        }
        Ok(joined)
    }

    /// Adds this machine to the cluster as a new host. A restored cluster takes over any of the machine's
    /// disks that the backup lists.
    ///
    /// # Errors
    /// Fails like [`Setup::init`], and also if the cluster already has a host with this name.
    pub async fn join(&mut self, host: &Host, invitation: &Invitation) -> Result<Joined> {
        let (services, client, map) = self.redeem_invitation(host, invitation).await?;
        if !machine::has_data() && is_known(&map, &services.name) && !is_awaited(&map, &services.name) {
            let name = &services.name;
            return Err(Error::Refused(format!(
                "the cluster already has a host {name}: give this one another --name, or run `eggsctl host replace {name}` with the same invitation"
            )));
        }
        Plan::of(&services.all, &host.disks)?.apply(false)?;
        self.started(&client, host, services).await
    }

    /// Makes this machine the replacement for the lost host of the same name, and waits until the blocks of
    /// the lost disks are rebuilt.
    ///
    /// # Errors
    /// Fails like [`Setup::init`], and also if the cluster has no such host, or that host is still running.
    pub async fn replace(&mut self, host: &Host, invitation: &Invitation) -> Result<Joined> {
        let (mut services, client, map) = self.redeem_invitation(host, invitation).await?;
        let name = services.name.clone();
        if !is_known(&map, &name) {
            return Err(Error::Refused(format!(
                "the cluster has no host {name}: to add it, run `eggsctl host join` with the same invitation"
            )));
        }
        let is_ours = |address: &String| {
            machine::has_data()
                && services.all.iter().any(|settings| settings.texts("advertise").contains(address))
        };
        let is_there = |store: &pb::StoreInfo| store.alive && store.host == name && !is_ours(&store.address);
        if map.stores.iter().any(is_there) {
            return Err(Error::Refused(format!(
                "{name} is still running: stop its services, and run this command again"
            )));
        }
        let lost = |map: &pb::ClusterMapReply| {
            let is_lost = |info: &&pb::BlockServiceInfo| {
                is_on(info, &name) && info.flags & (flags::STALE | flags::LOST) != 0
            };
            map.block_services.iter().filter(is_lost).map(|info| info.id).collect::<Vec<_>>()
        };
        for settings in services.all.iter_mut().filter(|settings| !settings.texts("disk").is_empty()) {
            settings.add("replaced", lost(&map).into_iter().map(|id| BlockServiceId(id).to_string()));
        }
        Plan::of(&services.all, &host.disks)?.apply(true)?;
        let joined = self.started(&client, host, services).await?;
        // Determine the lost disks again, because any that were moved into this machine are now being served.
        let lost = lost(&heard_map(&client).await?);
        if !lost.is_empty() {
            self.empty(&client, &lost, false).await?;
            self.forget(&client, &lost).await?;
        }
        let (_, is_healthy) =
            Wait::new(&client, self.timeout).on_progress(&mut self.on_progress).until_healthy().await?;
        let not_yet = || {
            Error::Refused(format!(
                "{name} was replaced, but the cluster is not healthy yet: run `eggsctl doctor` for details"
            ))
        };
        is_healthy.then_some(joined).ok_or_else(not_yet)
    }

    /// Redeems an invitation. An invitation works only once, so all local checks run first.
    async fn redeem_invitation(
        &self,
        host: &Host,
        invitation: &Invitation,
    ) -> Result<(Services, Client, pb::ClusterMapReply)> {
        let services = host.services(&invitation.addresses)?;
        Plan::of(&services.all, &host.disks)?;
        machine::check()?;
        let had_secret = Path::new(machine::SECRET).exists();
        secret::obtain(invitation, self.start_timeout()).await?;
        let client = secret::connect(&invitation.addresses, self.start_timeout()).await?;
        machine::check_cluster(client.cluster_id())?;
        let map = heard_map(&client).await?;
        if let Err(refusal) = foreign::check_for_cluster(&host.disks, client.cluster_id(), &map) {
            if had_secret {
                return Err(refusal);
            }
            // Discard the secret just obtained, because a restore would mistake it for the secret of the
            // cluster that the disks belong to.
            secret::discard()?;
            return Err(Error::Refused(format!(
                "the invitation has been used and is no longer valid, but setup failed: {refusal}"
            )));
        }
        // Add the registries from the cluster map, because hosts may have joined since the invitation was
        // made.
        let registries = map
            .stores
            .iter()
            .filter(|store| store.kind() == pb::StoreKind::StoreShuckle && store.host != services.name);
        let mut others = invitation.addresses.clone();
        others.extend(
            registries
                .map(|store| store.address.clone())
                .filter(|address| !invitation.addresses.contains(address)),
        );
        Ok((host.services(&others)?, client, map))
    }

    /// Waits until this host's metadata services and disks have registered and, if the cluster has enough
    /// hosts, until the cluster is serving.
    async fn started(
        &mut self,
        client: &Client,
        host: &Host,
        Services { name, address, old_address, .. }: Services,
    ) -> Result<Joined> {
        let hosts_missing = |map: &pb::ClusterMapReply| {
            let hosts = map.stores.iter().map(|store| &store.host).collect::<std::collections::BTreeSet<_>>();
            (map.replicas as usize).saturating_sub(hosts.len())
        };
        let missing = |map: &pb::ClusterMapReply| {
            let stores = map.stores.iter().filter(|store| store.alive && store.host == name).count();
            let groups = eggs_report::GroupCounts::of(map);
            let is_served =
                hosts_missing(map) > 0 || groups.is_complete() || map.stores.iter().any(|store| !store.alive);
            (stores < STORES)
                .then(|| format!("{stores} of {STORES} metadata services have registered"))
                .or_else(|| Disk::missing(&host.disks, &name, map))
                .or_else(|| (!is_served).then(|| "replicas are being created".to_owned()))
        };
        let map = self.until(client, missing).await?;
        readdress_login(client, old_address.as_deref(), &address)?;
        Ok(Joined {
            cluster: client.cluster_id(),
            hosts_missing: hosts_missing(&map),
            disks: map
                .block_services
                .iter()
                .filter(|info| flags::writable(info.flags) && !flags::is_bucket(info.flags))
                .count(),
            invitations: Vec::new(),
            login: log_in(client, &name).await?,
            name,
            address,
        })
    }
}

/// Returns the command that updates this host to its current address. Returns `None` unless the host
/// advertises one of the `unreachable` addresses and no longer has that address.
pub fn readdress_command(unreachable: &[String]) -> Option<String> {
    let is_stale =
        |address: &String| unreachable.contains(address) && eggs_daemon::is_foreign_address(address);
    let mut registries = [HostService::Host, HostService::Shuckle]
        .into_iter()
        .filter_map(|service| ServiceSettingsFile::read(service).ok());
    let registry = registries.find(|settings| settings.texts("advertise").iter().any(is_stale))?;
    let name = HostArgs { host: registry.texts("host").pop() }.name().ok()?;
    let address = machine::address(&name, &[]).unwrap_or_else(|_| "ADDRESS".to_owned());
    let (layout, disks) = match registry.service {
        HostService::Host => (" --one-process", registry.texts("disk")),
        _ => ("", ServiceSettingsFile::read(HostService::Blockd).ok()?.texts("disk")),
    };
    let disks = disks.iter().map(quoted).collect::<Vec<_>>().join(" ");
    Some(format!(
        "eggsctl host init --advertise {} --name {}{layout} --disk {disks}",
        quoted(address),
        quoted(name)
    ))
}

/// Returns whether this machine was set up with `--one-process`.
pub fn runs_in_one_process() -> bool {
    ServiceSettingsFile::read(HostService::Host).is_ok_and(|settings| settings.has("advertise"))
}

/// Adds this host's new address to this user's login, if the login is for this cluster and lacks that
/// address.
fn readdress_login(client: &Client, old: Option<&str>, new: &str) -> Result {
    let (Some(file), Ok(Some(mut login))) = (Login::file(), Login::find()) else { return Ok(()) };
    let is_ours = client.trust().is_some_and(|trust| trust.authority() == login.authority);
    // Update the login file only if root owns it. Under sudo it may belong to another user, who could not
    // read its replacement.
    let is_roots = file.symlink_metadata().is_ok_and(|file| file.is_file() && file.uid() == 0);
    if is_ours && is_roots && !login.addresses.iter().any(|address| address == new) {
        login.addresses.retain(|address| Some(address.as_str()) != old);
        login.addresses.insert(0, new.to_owned());
        login.save(&file)?;
    }
    Ok(())
}

fn is_known(map: &pb::ClusterMapReply, name: &str) -> bool {
    map.stores.iter().any(|store| store.host == name)
        || map.block_services.iter().any(|info| is_on(info, name))
}

/// Whether a restored cluster knows this host only by its disks, which have not come back yet.
fn is_awaited(map: &pb::ClusterMapReply, name: &str) -> bool {
    let mut disks = map.block_services.iter().filter(|info| is_on(info, name));
    map.backup_settings.as_ref().is_some_and(|settings| settings.restores > 0)
        && map.stores.iter().all(|store| store.host != name)
        && disks.all(|info| info.flags & (flags::STALE | flags::LOST) != 0)
}

/// Creates an admin login for root, who already has the secret. A login lets commands find the cluster, and
/// gives the audit log a name.
async fn log_in(client: &Client, host: &str) -> Result<Option<String>> {
    let name = format!("root@{host}");
    let Some(file) = Login::file().filter(|file| !file.exists() && eggs_proto::names::user_name(&name))
    else {
        return Ok(None);
    };
    // Revoke the login left over from a lost host of the same name.
    if client.users().await?.iter().any(|user| user.name == name) {
        client.remove_user(&name).await?;
    }
    client.add_user(&name, UserRole::Admin).await?.save(&file)?;
    Ok(Some(name))
}
