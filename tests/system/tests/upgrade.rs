//! Three hosts of a release are upgraded one by one, under a load of clients of both versions.
//!
//! Every test that needs the programs of a release (`cargo xtask old RELEASE`) is in this module, and no
//! other test is. They also need root, network namespaces and a loop device. Each test has its release in its
//! path, as in `0_2_0`.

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
/// Parts of a host whose data directory is closed to earlier versions.
const REPLICATED: [&str; 3] = ["shuckle", "shard", "crossdir"];
const DISK_BYTES: u64 = 8 << 30;
/// Clients of today's library in this process, and those that run the earlier `eggsctl`.
const CLIENTS: usize = 4;
const OLD_CLIENTS: u64 = 2;
/// Parts whose groups sleep when nothing is asked of them, and the number of these groups.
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

/// Runs a test in the clients' part of a new network, with the folder of a release's programs and one for the
/// hosts.
fn with_release(release: &str, test: impl FnOnce(&Arc<Network>, &Path, &Path) + Send) {
    let old = old_programs(release);
    seed();
    let network = Network::new(HOSTS);
    let network = Arc::new(network);
    // Releases report the free space of the machine's disk, which may be nearly full.
    let folder = scratch();
    let _disk = SlowDisk::mount(folder.path(), DISK_BYTES);
    // All clients begin in this thread, and stay in its network.
    network.on_client(|| test(&network, &old, folder.path()));
}

/// Creates a closed cluster with the programs in `old` alone. Returns it, and the login of its admin.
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

/// Stops a host in order, and starts it with other programs on the same data and ports. `None`: today's.
fn install(hosts: &mut Hosts, host: usize, programs: Option<&Path>) {
    hosts.stop_host(host);
    hosts.install(host, programs);
    hosts.launch_host(host);
    hosts.wait_until_whole();
}

/// What the data directories say of their format.
fn formats(hosts: &Hosts) -> Vec<String> {
    let parts = (0..HOSTS).flat_map(|host| REPLICATED.map(|part| hosts.data(host, part)));
    let first_line = |data: PathBuf| {
        let format = std::fs::read_to_string(data.join("FORMAT")).expect("FORMAT");
        format.lines().next().unwrap_or_default().to_owned()
    };
    parts.map(first_line).collect()
}

/// The directories of an upgraded host are closed to a release, which says so and changes nothing.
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

/// Whether the shard of the root has level 3 or more: a placeholder is not in its past.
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
    /// Starts today's clients, with the login of a closed cluster, and clients that run the `eggsctl` in
    /// `old`.
    fn begin(hosts: Hosts, old: &Path, login: Option<Login>) -> Upgrade {
        let runtime = runtime();
        let options =
            LoadOptions { shuckle: hosts.shuckles(), clients: CLIENTS, root: "/load".to_owned(), login };
        let load = Load::start_while_upgraded(&runtime, &options);
        let old_clients = OldClients::start(&hosts.ctl().with_programs(old), "/old", OLD_CLIENTS);
        let upgrade = Upgrade { hosts, runtime, load, old_clients };
        upgrade.goes_on();
        upgrade
    }

    /// As [`install`], and waits until the clients have worked with the host.
    fn install(&mut self, host: usize, programs: Option<&Path>) {
        let what = if programs.is_some() { "back" } else { "upgrade" };
        let phase = format!("{what}: {}", self.hosts.name(host));
        println!("{phase}");
        self.load.phase(phase);
        install(&mut self.hosts, host, programs);
        self.load.phase("calm");
        self.goes_on();
    }

    /// Stops the clients, and checks all that was acknowledged to them.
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

    /// Waits until clients of both versions have done more.
    fn goes_on(&self) {
        let answers = self.load.acknowledged();
        let rounds = self.old_clients.rounds();
        until("work of clients of both versions", 2 * TOO_LONG, || {
            let is_more =
                self.load.acknowledged() > answers + 50 && self.old_clients.rounds() > rounds + OLD_CLIENTS;
            is_more.then_some(())
        });
    }

    /// Waits until all replicas sleep. A replica does so only if its state has the hash of its leader's, and
    /// its process ends if the state differs once more after it was rebuilt.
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

    /// How many groups of a part of a host sleep.
    fn asleep(&self, host: usize, part: &str) -> Option<u16> {
        let metrics = get(self.hosts.address(host, part), "/metrics").body;
        let line = metrics.lines().find(|line| line.starts_with("eggs_consensus_groups_asleep{"))?;
        line.rsplit(' ').next()?.parse().ok()
    }
}
