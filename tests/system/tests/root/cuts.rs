//! Tests of partial network partitions: a client cannot reach one of three hosts, or two hosts cannot reach
//! each other (CL-18, RG-30, WI-15).
//!
//! Needs root and network namespaces. `EGGS_TEST_SECONDS` sets the minimum duration of each cut.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use eggs_client::{CreateOptions, Replace};
use eggs_proto::pb::registry_service_client::RegistryServiceClient;
use eggs_proto::{GroupId, pb};
use eggs_tests::{
    Ctl, Hosts, HostsConfig, Load, LoadOptions, Loss, Network, Process, TOO_LONG, get, program, runtime,
    scratch, seed, until, write_private,
};
use tokio::runtime::Runtime;

const HOSTS: usize = 3;
const CLIENTS: usize = 8;
/// Number of directories to create. New directories in the root are assigned to shards round-robin, so every
/// host leads some of them.
const DIRECTORIES: usize = 6;
/// A file size that is split into blocks on all hosts.
const FILE_BYTES: usize = 300_000;
/// Number of names that these files cycle through, and the pause between files. Both limit the data written
/// by long runs.
const FILES: u64 = 4;
const FILE_PAUSE: Duration = Duration::from_millis(100);

struct Cluster {
    network: Arc<Network>,
    hosts: Hosts,
    runtime: Runtime,
}

impl Cluster {
    fn new(folder: &std::path::Path, closed: bool) -> Cluster {
        let network = Arc::new(Network::new(HOSTS));
        let config = HostsConfig { network: Some(Arc::clone(&network)), closed, ..HostsConfig::new(HOSTS) };
        let mut hosts = Hosts::prepare(folder, config);
        if closed {
            hosts.launch(0, "shuckle");
            let first = Ctl::new(hosts.address(0, "shuckle")).with_secret(hosts.secret());
            write_private(&hosts.login(), &network.on_host(0, || first.add_user("ada", "admin")));
            let secret = std::fs::read_to_string(hosts.secret()).expect("a secret");
            (1..HOSTS).for_each(|host| write_private(&hosts.secret_of(host), &secret));
        }
        (0..HOSTS).for_each(|host| hosts.spawn_host(host));
        hosts.wait_until_whole();
        Cluster { runtime: network.client_runtime(), network, hosts }
    }

    fn load(&self) -> Load {
        let shuckle = self.hosts.shuckles();
        let root = "/load".to_owned();
        let load = Load::start(&self.runtime, &LoadOptions { shuckle, clients: CLIENTS, root, login: None });
        self.hosts.on_client(|| self.hosts.ctl().run_with(["put", "-", "/before"], &contents()).ok());
        load
    }

    fn map(&self) -> pb::ClusterMapReply {
        let map = async { self.hosts.client().await.cluster_map().await.expect("a map") };
        self.hosts.on_client(|| runtime().block_on(map))
    }

    fn leader(&self, group: GroupId) -> usize {
        until("a leader", TOO_LONG, || {
            let map = self.map();
            let place = map.groups.iter().find(|place| place.group == u32::from(group.0))?;
            let store = map.stores.iter().find(|store| store.id == place.leader)?;
            (0..HOSTS).find(|&host| self.hosts.name(host) == store.host)
        })
    }

    /// Returns the total number of requests that the replicas have forwarded so far.
    fn passed_on(&self) -> u64 {
        let of = |host, part| {
            let page = self.network.on_host(host, || get(self.hosts.address(host, part), "/metrics"));
            let lines = page.body.lines().filter(|line| line.starts_with("eggs_passed_on_total{"));
            lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum::<u64>()
        };
        (0..HOSTS).flat_map(|host| ["shuckle", "shard", "crossdir"].map(|part| of(host, part))).sum()
    }

    /// Cuts `from` (the clients, if `None`) off from host `to`, runs `meanwhile`, and then repairs the cut.
    /// In addition to the load, a program at `from` writes and reads files with blocks. Every operation that
    /// has started finishes before the cut is repaired.
    fn cut(
        &self,
        load: &Load,
        (from, to, loss): (Option<usize>, usize, Loss),
        meanwhile: impl FnOnce() + Send,
    ) {
        let seconds = std::env::var("EGGS_TEST_SECONDS").map_or(0, |text| text.parse().expect("a number"));
        let name = format!("{loss:?}");
        let passed = self.passed_on();
        let files = AtomicU64::new(0);
        let ctl = self.hosts.ctl();
        let count = || files.load(Ordering::Relaxed);
        let lasts = || {
            until("a file", TOO_LONG, || (count() > 0).then_some(()));
            let begun = Instant::now();
            load.phase(format!("{name}: to {}", self.hosts.name(to)));
            self.network.separate(from, to, loss);
            self.at(from, || commands_work(&ctl, &name));
            meanwhile();
            std::thread::sleep(Duration::from_secs(seconds).saturating_sub(begun.elapsed()));
            let answered = load.acknowledged() + 4 * CLIENTS as u64;
            let written = count();
            until("answers", TOO_LONG, || {
                (load.acknowledged() > answered && count() > written).then_some(())
            });
        };
        std::thread::scope(|scope| {
            let lasts = scope.spawn(lasts);
            let write = async {
                let client = self.hosts.client().await;
                let options = CreateOptions { replace: Replace::File, ..CreateOptions::default() };
                while !lasts.is_finished() {
                    let path = format!("/{name}-file-{}", count() % FILES);
                    client.put_bytes(&path, contents().into(), &options).await.expect("a file is written");
                    let reader = client.open(&path).await.expect("a file is opened");
                    assert!(
                        reader.read_all(2 * FILE_BYTES as u64).await.expect("a file is read") == contents()
                    );
                    files.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(FILE_PAUSE).await;
                }
            };
            self.at(from, || runtime().block_on(write));
            lasts.join().expect("the cut");
        });
        drop(load.pause(&self.runtime));
        assert!(self.passed_on() > passed);
        println!("{name}: {} files with blocks were written and read", count());
        self.network.rejoin(from, to, loss);
        load.phase("mended");
    }

    fn at<T: Send>(&self, host: Option<usize>, run: impl FnOnce() -> T + Send) -> T {
        match host {
            Some(host) => self.network.on_host(host, run),
            None => self.network.on_client(run),
        }
    }

    fn finish(&self, load: Load) {
        until("no request is passed on any more", TOO_LONG, || {
            let passed = self.passed_on();
            let answered = load.acknowledged();
            until("answers", TOO_LONG, || (load.acknowledged() > answered + 100).then_some(()));
            (self.passed_on() == passed).then_some(())
        });
        let report = load.finish(&self.runtime);
        println!("\n{}", report.table());
        println!(
            "{} operations answered, {} failed; {} given up by clients that wait for 1.5 s; {} requests passed on",
            report.acknowledged,
            report.failures.len(),
            report.unknown,
            self.passed_on()
        );
        report.assert_right();
    }
}

fn contents() -> Vec<u8> {
    (0..FILE_BYTES).map(|at| (at % 251) as u8).collect()
}

/// Checks that commands started during the cut can use blocks, the coordinator, and shards on all hosts.
fn commands_work(ctl: &Ctl, name: &str) {
    let directories: Vec<String> = (0..DIRECTORIES).map(|number| format!("/{name}-{number}")).collect();
    ctl.ok(&format!("mkdir {}", directories.join(" ")));
    let from = format!("{}/file", directories[0]);
    let to = format!("{}/file", directories[1]);
    ctl.run_with(["put", "-", &from], &contents()).ok();
    ctl.ok(&format!("mv {from} {to}"));
    assert!(ctl.ok(&format!("cat {to} /before")).stdout == contents().repeat(2));
}

#[test]
fn client_cut_off_from_one_host_can_use_the_whole_tree() {
    seed();
    let folder = scratch();
    let cluster = Cluster::new(folder.path(), false);
    let load = cluster.load();
    for (group, loss) in [(GroupId::SHUCKLE, Loss::Dropped), (GroupId::CROSSDIR, Loss::Refused)] {
        cluster.cut(&load, (None, cluster.leader(group), loss), || {});
    }
    cluster.finish(load);
}

#[test]
fn locks_and_watches_are_forwarded_when_the_leader_is_unreachable() {
    let folder = scratch();
    let cluster = Cluster::new(folder.path(), false);
    cluster.network.separate(None, cluster.leader(eggs_proto::InodeId::ROOT.shard().into()), Loss::Refused);
    let calls = async {
        let client = cluster.hosts.client().await;
        let (first, key) = (client.lock("/l").take().await?, client.key("/k").await?);
        let mut watch = key.watch();
        assert_eq!(watch.changes().await?, []);
        let hand_over = async { key.put("v").await.and(first.release().await) };
        let (second, changes, ()) = tokio::try_join!(client.lock("/l").take(), watch.changes(), hand_over)?;
        assert_eq!(changes.len(), 1);
        second.release().await
    };
    cluster.hosts.on_client(|| runtime().block_on(calls)).expect("locks and keys");
    assert!(cluster.passed_on() > 0);
}

#[test]
fn cluster_keeps_working_when_two_hosts_lose_all_packets_between_them() {
    hosts_are_cut(Loss::Dropped);
}

#[test]
fn cluster_keeps_working_when_one_host_cannot_connect_to_another() {
    hosts_are_cut(Loss::Refused);
}

/// Runs the load while the janitor's host cannot reach the registry's leader.
fn hosts_are_cut(loss: Loss) {
    seed();
    let folder = scratch();
    let cluster = Cluster::new(folder.path(), false);
    let hosts = &cluster.hosts;
    let load = cluster.load();
    let to = cluster.leader(GroupId::SHUCKLE);
    // The coordinator is on one of the two hosts, so some of its steps go to shards on the other.
    let from = Some(cluster.leader(GroupId::CROSSDIR)).filter(|&host| host != to).unwrap_or((to + 1) % HOSTS);
    cluster.cut(&load, (Some(from), to, loss), || {
        let mut janitor = program("eggs-janitor");
        janitor.args(["--listen", "127.0.0.1:0", "--shuckle", &hosts.shuckles().join(",")]);
        janitor.arg("--secret-file").arg(hosts.secret());
        let _janitor = hosts.on_host(from, || Process::spawn("janitor", &mut janitor));
        until("a janitor", TOO_LONG, || cluster.map().janitor.filter(|janitor| janitor.alive));
        until_cut_is_reported(hosts, from, to);
    });
    until("the cut is gone", TOO_LONG, || cluster.map().cuts.is_empty().then_some(()));
    cluster.finish(load);
}

/// Waits until the cut is reported. That only happens once it has lasted longer than a host may be
/// unresponsive.
fn until_cut_is_reported(hosts: &Hosts, from: usize, to: usize) {
    let ctl = hosts.ctl();
    let words = format!("{} does not reach {}", hosts.name(from), hosts.name(to));
    let names_only_the_cut = |said: &String| {
        said.contains(&words)
            && !["no live leader", "unreachable", " down: ", "start ", "any 1 host"]
                .iter()
                .any(|not| said.contains(not))
    };
    for command in ["status", "doctor"] {
        let said = || Some(hosts.on_client(|| ctl.run([command]).text())).filter(names_only_the_cut);
        println!("{}", until(&format!("{command} names only the cut"), TOO_LONG, said));
    }
    let dashboard = hosts.address(from, "shuckle");
    until("the dashboard names the cut", TOO_LONG, || {
        hosts.on_client(|| get(dashboard, "/api/v1/status")).body.contains(&words).then_some(())
    });
}

/// WI-15.
#[test]
fn forwarded_request_keeps_the_callers_role() {
    let folder = scratch();
    let mut cluster = Cluster::new(folder.path(), true);
    let leader = cluster.leader(GroupId::SHUCKLE);
    let near = (leader + 1) % HOSTS;
    let network = Arc::clone(&cluster.network);
    let hosts = &mut cluster.hosts;
    let login = |name: &str, login: &str| {
        let file = folder.path().join(name);
        write_private(&file, login);
        Ctl::new(hosts.shuckles().join(",")).with_login(file)
    };
    let ada = Ctl::new(hosts.shuckles().join(",")).with_login(hosts.login());
    network.separate(None, leader, Loss::Refused);
    network.on_client(|| {
        let rita = ada.add_user("rita", "reader");
        let walt = ada.add_user("walt", "writer");
        let rita = login("rita", &rita);
        let walt = login("walt", &walt);
        walt.ok("mkdir /a /b /c /d");
        assert_eq!(rita.names("/").len(), 4);
        rita.refused("mkdir /e", &["rita is a reader"]);
        walt.refused("user add eve --role admin", &["walt is a writer"]);
        ada.ok("user rm walt");
        walt.refused("ls /", &["walt"]);
    });

    // The local user presents no pass, so only the daemon on that host knows the caller's identity.
    let own = hosts.address(near, "shuckle").to_string();
    let passed_to = network.on_host(near, || runtime().block_on(remove_user_through(&own, "rita")));
    assert_eq!(format!("{passed_to:016x}"), hosts.store(leader, "shuckle"));

    let log = hosts.process(leader, "shuckle");
    for (user, object) in [("ada", "walt"), ("local user", "rita")] {
        let words = ["audit: changed", "remove_user", user, "admin", object];
        let is_it = |line: &str| words.iter().all(|word| line.contains(word));
        log.wait_for(&words.join(" "), TOO_LONG, |said| said.lines().any(is_it).then_some(()));
    }
}

/// Asks a replica to forward the removal of a user. Returns the store that replied.
async fn remove_user_through(address: &str, name: &str) -> u64 {
    let channel = eggs_daemon::channel::connect(address, None).expect("an address");
    let hello = eggs_daemon::registry::greet(address, channel.clone()).await.expect("a greeting");
    let version = hello.version;
    let cluster_id = hello.cluster_id;
    let header = Some(pb::RequestHeader { version, cluster_id, pass_on: true, ..Default::default() });
    let op = Some(pb::registry_request::Op::RemoveUser(pb::RemoveUser { name: name.to_owned() }));
    let reply = RegistryServiceClient::new(channel).call(pb::RegistryRequest { header, op }).await;
    let reply = reply.expect("a reply").into_inner();
    assert!(matches!(reply.result, Some(pb::registry_reply::Result::Registered(_))), "{reply:?}");
    reply.header.expect("a header").passed_to
}
