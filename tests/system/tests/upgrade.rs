//! Tests rolling upgrades of three hosts from an earlier release, under load from clients of both versions.
//!
//! This module contains exactly the tests that need the executables of a release (`cargo xtask old RELEASE`).
//! They also need root, network namespaces and a loop device. Each test's path contains its release, as in
//! `0_2_0`.

mod closed;
mod from_0_1_0;
mod from_0_2_0;
mod from_0_3_0;
mod from_0_4_0;
mod from_0_5_0;
mod old_clients;
mod plain_text;
mod sharing;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_client::{CreateOptions, Login};
use eggs_proto::limits::SHARDS;
use eggs_tests::{
    Ctl, Hosts, HostsConfig, Load, LoadOptions, Network, SlowDisk, TOO_LONG, get, old_programs, runtime,
    scratch, seed, until, write_private,
};
use tokio::runtime::Runtime;

use self::old_clients::OldClients;

const HOSTS: usize = 3;
/// Services whose data directory cannot be opened by earlier versions after an upgrade.
const REPLICATED: [&str; 3] = ["shuckle", "shard", "crossdir"];
const DISK_BYTES: u64 = 8 << 30;
/// Numbers of clients that use the current library in this process, and of clients that run the earlier
/// `eggsctl`.
const CLIENTS: usize = 4;
const OLD_CLIENTS: u64 = 2;
/// Services whose consensus groups sleep when idle, each with its number of groups.
const SLEEPERS: [(&str, u16); 2] = [("shard", SHARDS), ("crossdir", 1)];
/// The metric of sleeping groups is updated every five seconds.
const METRIC_AGE_MAX: Duration = Duration::from_secs(6);

/// A cluster that is upgraded, and its clients.
struct Upgrade {
    hosts: Hosts,
    runtime: Runtime,
    load: Load,
    old_clients: OldClients,
}

/// Runs a test on the client side of a new network. Passes it the folder with a release's executables and a
/// folder for the hosts.
fn with_release(release: &str, test: impl FnOnce(&Arc<Network>, &Path, &Path) + Send) {
    let old = old_programs(release);
    seed();
    let network = Network::new(HOSTS);
    let network = Arc::new(network);
    // Releases report the free space of the machine's disk, which may be nearly full.
    let folder = scratch();
    let _disk = SlowDisk::mount(folder.path(), DISK_BYTES);
    // All clients are started from this thread, and inherit its network namespace.
    network.on_client(|| test(&network, &old, folder.path()));
}

/// Creates a closed cluster using only the executables in `old`. Returns the cluster and its admin's login.
fn create_closed(folder: &Path, network: &Arc<Network>, old: &Path) -> (Hosts, Login) {
    let programs = Some(old.to_owned());
    let network = Some(Arc::clone(network));
    let config = HostsConfig { programs, network, closed: true, ..HostsConfig::new(HOSTS) };
    let mut hosts = Hosts::prepare(folder, config);
    hosts.launch(0, "shuckle");
    let first = Ctl::new(hosts.address(0, "shuckle")).with_secret(hosts.secret()).with_programs(old);
    let login = hosts.on_host(0, || first.add_user("admin", "admin"));
    write_private(&hosts.login(), &login);
    for host in 1..HOSTS {
        let invitation = hosts.on_host(0, || first.run(["host", "invite"]).code(0).text());
        let join = format!("host join {} --secret-file", invitation.trim());
        let file = hosts.secret_of(host);
        let _ = hosts.on_host(host, || first.with(&join, &[file.as_os_str()])).code(0);
    }
    (0..HOSTS).for_each(|host| hosts.spawn_host(host));
    hosts.wait_until_whole();
    (hosts, Login::parse(&login).expect("a login"))
}

/// Stops a host cleanly, and restarts it with other executables on the same data and ports. `None` selects
/// the current build.
fn install(hosts: &mut Hosts, host: usize, programs: Option<&Path>) {
    hosts.stop_host(host);
    hosts.install(host, programs);
    hosts.launch_host(host);
    hosts.wait_until_whole();
}

/// Returns the format line of each data directory.
fn formats(hosts: &Hosts) -> Vec<String> {
    let parts = (0..HOSTS).flat_map(|host| REPLICATED.map(|part| hosts.data(host, part)));
    let first_line = |data: PathBuf| {
        let format = std::fs::read_to_string(data.join("FORMAT")).expect("FORMAT");
        format.lines().next().unwrap_or_default().to_owned()
    };
    parts.map(first_line).collect()
}

/// Asserts that an earlier release refuses to open the directories of an upgraded host, reports why, and
/// changes nothing.
fn an_earlier_version_is_refused(hosts: &mut Hosts, old: &Path) {
    hosts.stop_host(0);
    hosts.install(0, Some(old));
    for part in REPLICATED {
        hosts.run(0, part, &[]).refused(&["has format 7", "newer build"]);
    }
    hosts.install(0, None);
    hosts.launch_host(0);
    hosts.wait_until_whole();
}

/// Returns whether the root's shard is at level 3 or higher, where placeholders do not appear in history.
fn placeholders_work(hosts: &Hosts, runtime: &Runtime) -> bool {
    runtime.block_on(async {
        let root = hosts.client().await.directory("/").await.unwrap();
        let made = root.put_placeholder("placeholder", &CreateOptions::default()).await.unwrap();
        root.unlink("placeholder").await.unwrap();
        root.at(made.created_at).lookup("placeholder").await.is_err_and(|error| error.is_not_found())
    })
}

fn until_placeholders_work(hosts: &Hosts, runtime: &Runtime) {
    until("the switch to today's level", TOO_LONG, || placeholders_work(hosts, runtime).then_some(()));
    assert_eq!(formats(hosts), ["eggsfs 7"; 9]);
}

impl Upgrade {
    /// Starts clients of the current version, with `login` if the cluster is closed, and clients that run the
    /// `eggsctl` in `old`.
    fn begin(hosts: Hosts, old: &Path, login: Option<Login>) -> Upgrade {
        let runtime = runtime();
        let options =
            LoadOptions { shuckle: hosts.shuckles(), clients: CLIENTS, root: "/load".to_owned(), login };
        let load = Load::start_while_upgraded(&runtime, &options);
        let old_clients = OldClients::start(&hosts.ctl().with_programs(old), "/old", OLD_CLIENTS);
        let upgrade = Upgrade { hosts, runtime, load, old_clients };
        upgrade.wait_for_progress();
        upgrade
    }

    /// Calls [`install`], then waits until the clients have made progress with the restarted host.
    fn install(&mut self, host: usize, programs: Option<&Path>) {
        let what = if programs.is_some() { "back" } else { "upgrade" };
        let phase = format!("{what}: {}", self.hosts.name(host));
        println!("{phase}");
        self.load.phase(phase);
        install(&mut self.hosts, host, programs);
        self.load.phase("calm");
        self.wait_for_progress();
    }

    /// Stops the clients, and verifies every operation that was acknowledged to them.
    fn finish(self) -> Hosts {
        let Upgrade { hosts, runtime, load, old_clients } = self;
        let report = load.finish(&runtime);
        let known = old_clients.finish();
        println!("\n{}", report.table());
        println!("{} operations answered, {} paths of earlier clients", report.acknowledged, known.count());
        report.assert_right();
        let wrong = runtime.block_on(async { known.wrong(&hosts.client().await).await });
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
        assert!(known.failures.is_empty(), "{}", known.failures.join("\n"));
        hosts.ctl().assert_clean();
        hosts.ctl().ok("verify -r /");
        hosts
    }

    /// Waits until clients of both versions have made progress.
    fn wait_for_progress(&self) {
        let answers = self.load.acknowledged();
        let rounds = self.old_clients.rounds();
        until("work of clients of both versions", 2 * TOO_LONG, || {
            let is_more =
                self.load.acknowledged() > answers + 50 && self.old_clients.rounds() > rounds + OLD_CLIENTS;
            is_more.then_some(())
        });
    }

    /// Waits until all replicas are asleep. A replica sleeps only if its state hash matches its leader's, and
    /// its process exits if the state differs again after a rebuild.
    fn compare_replicas(&self) {
        let paused = (self.load.pause(&self.runtime), self.old_clients.pause());
        let since = Instant::now();
        until("replicas with the state of their leaders", 2 * TOO_LONG, || {
            if since.elapsed() < METRIC_AGE_MAX {
                return None;
            }
            let sleep = |host| SLEEPERS.iter().all(|(part, groups)| self.asleep(host, part) == Some(*groups));
            (0..HOSTS).all(sleep).then_some(())
        });
        drop(paused);
        self.load.phase("calm");
    }

    /// Returns how many consensus groups of a host's service are asleep.
    fn asleep(&self, host: usize, part: &str) -> Option<u16> {
        let metrics = get(self.hosts.address(host, part), "/metrics").body;
        let line = metrics.lines().find(|line| line.starts_with("eggs_consensus_groups_asleep{"))?;
        line.rsplit(' ').next()?.parse().ok()
    }
}
