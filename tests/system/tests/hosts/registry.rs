//! Tests of the registry with real clients and hosts: the cost of many clients, a lost reply, and a leader
//! change.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use eggs_client::{Client, ClusterSecret, CreateOptions, MountReport, Options};
use eggs_daemon::Secret;
use eggs_proto::limits::MOUNT_HEARTBEAT;
use eggs_proto::{GroupId, InodeId, StoreId, Time, pb};
use eggs_tests::{
    Hosts, HostsConfig, TOO_LONG, Up, bytes, get, json, problems, remove_folder, runtime, scratch, until,
};
use prost::Message;

/// Returns the value of a metric series, if the port exports it.
fn metric(address: SocketAddr, series: &str) -> Option<f64> {
    let page = get(address, "/metrics").body;
    page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

fn sized(variable: &str, default: u32) -> u32 {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

/// Simulates a quiet mount, which looks up a name every 2 s to keep its routes in use, and sends heartbeats.
async fn as_a_mount(client: Client, number: u32, after: Duration) {
    const PAUSE: Duration = Duration::from_secs(2);
    tokio::time::sleep(after).await;
    let report = MountReport {
        started_at: Time(1),
        host: format!("h{number}"),
        mountpoint: "/m".into(),
        ..Default::default()
    };
    loop {
        client.report_mount(report.clone(), false).await.unwrap();
        for _ in 0..MOUNT_HEARTBEAT.as_secs() / PAUSE.as_secs() {
            client.stat("/").await.unwrap();
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// RG-32. `EGGS_TEST_CLIENTS` and `EGGS_TEST_SECONDS` scale the test up.
#[test]
fn many_clients_cause_few_cluster_map_builds() {
    let count = sized("EGGS_TEST_CLIENTS", 100);
    let seconds = sized("EGGS_TEST_SECONDS", 10);
    eggs_daemon::descriptors::raise_limit();
    let folder = scratch();
    // Run without a janitor, so that only the clients and two daemons request maps.
    let up = Up::start_with(&folder.path().join("data"), &["--no-janitor"]);
    let series = [
        "eggs_shuckle_requests_total{op=\"map\"}",
        "eggs_shuckle_map_builds_total",
        "eggs_shuckle_map_bytes_total",
        "process_cpu_seconds_total",
    ];
    let figures = || series.map(|series| metric(up.address(), series).unwrap_or(f64::NAN));
    runtime().block_on(async {
        let writer = up.client().await;
        let mut mounts = tokio::task::JoinSet::new();
        for number in 0..count {
            mounts.spawn(as_a_mount(up.client().await, number, Duration::from_secs(5) * number / count));
        }
        while writer.mounts().await.unwrap().mounts.len() < count as usize {
            assert!(mounts.try_join_next().is_none(), "a client has failed");
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        let whole = writer.cluster_map().await.unwrap().encoded_len() as f64;
        let began = std::time::Instant::now();
        let before = figures();
        let mut written = 0;
        while began.elapsed().as_secs() < seconds.into() || figures()[0] - before[0] < count.into() {
            assert!(mounts.try_join_next().is_none(), "a client has failed");
            writer
                .put_bytes(format!("/{written}"), bytes(10_000, written).into(), &CreateOptions::default())
                .await
                .unwrap();
            written += 1;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        let after = figures();
        let took = began.elapsed().as_secs_f64();
        let [requests, builds, sent, cpu] = std::array::from_fn(|n| after[n] - before[n]);
        println!(
            "{count} clients for {took:.0} s: {requests} requests for the map, {builds} builds, {sent} bytes \
             (a whole map: {whole}), {cpu:.1} s of CPU in the whole cluster"
        );
        // Allow five builds per second because the map has aged, and a few more for registry writes and
        // metrics.
        assert!(builds <= 8.0 * took);
        assert!(sent <= 64.0 * requests + whole * took);
    });
    up.stop();
}

/// Starts a proxy to `to`. Instead of forwarding the first reply that contains `mark`, the proxy closes the
/// connection and sets the returned flag.
fn losing_port(to: SocketAddr, mark: &'static [u8]) -> (SocketAddr, Arc<AtomicBool>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let has_lost = Arc::new(AtomicBool::new(false));
    let lost = Arc::clone(&has_lost);
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let Ok(mut server) = TcpStream::connect(to) else { return };
            let mut requests = client.try_clone().unwrap();
            let mut onwards = server.try_clone().unwrap();
            std::thread::spawn(move || std::io::copy(&mut requests, &mut onwards));
            let lost = Arc::clone(&lost);
            std::thread::spawn(move || {
                let mut buffer = vec![0; 1 << 16];
                while let Ok(length @ 1..) = server.read(&mut buffer) {
                    let is_marked = buffer[..length].windows(mark.len()).any(|window| window == mark);
                    if is_marked && !lost.swap(true, Ordering::SeqCst)
                        || client.write_all(&buffer[..length]).is_err()
                    {
                        break;
                    }
                }
                client.shutdown(Shutdown::Both)
            });
        }
    });
    (address, has_lost)
}

/// RG-31.
#[test]
fn snapshot_removal_succeeds_when_the_reply_is_lost() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    up.ctl().ok("snapshot create before-lunch /");
    let (port, has_lost) = losing_port(up.address(), b"before-lunch");
    runtime().block_on(async {
        let client = Client::connect(Options::new(port.to_string())).await.unwrap();
        assert_eq!(client.remove_snapshot(InodeId::ROOT, "before-lunch").await.unwrap().name, "before-lunch");
        assert!(has_lost.load(Ordering::SeqCst));
        client.remove_snapshot(InodeId::ROOT, "before-lunch").await.expect_err("a new request");
    });
    up.stop();
}

fn used_bytes(ctl: &eggs_tests::Ctl) -> u64 {
    ctl.ok("df --json").json()["classes"][0]["used_bytes"].as_u64().unwrap()
}

fn disks_of(up: &Up) -> Vec<pb::BlockServiceInfo> {
    runtime().block_on(async { up.client().await.cluster_map().await }).unwrap().block_services
}

/// Returns the used bytes excluding backups, because backups grow while a test runs.
fn bytes_of_blocks(disks: &[pb::BlockServiceInfo]) -> u64 {
    disks.iter().map(|disk| disk.used_bytes - disk.backup_bytes).sum()
}

#[test]
fn lost_disk_keeps_its_used_space_and_reports_when_repair_begins() {
    let folder = scratch();
    let data = folder.path().join("data");
    let up = Up::start(&data);
    up.ctl().run_with(["put", "-", "/f"], &bytes(1_000_000, 1)).ok();
    let disks = until("all blocks and backups are counted", TOO_LONG, || {
        let disks = disks_of(&up);
        let places = disks.iter().filter(|disk| disk.backup_bytes > 0).count();
        (places >= 3 && bytes_of_blocks(&disks) >= 1_500_000).then_some(disks)
    });
    let disk = disks.iter().find(|disk| disk.blocks != 0 && disk.backup_bytes == 0).unwrap();
    let host = &disk.host;
    let path = &disk.path;
    up.stop();
    remove_folder(path);

    let up = Up::start(&data);
    let said = until("the repair is announced", TOO_LONG, || {
        problems(&json(up.address(), "/api/v1/status"))
            .into_iter()
            .find(|text| text.contains("repair begins in 1"))
    });
    assert!(said.starts_with(&format!("1 disk lost: {host}:{path} (")), "{said}");
    assert_eq!(bytes_of_blocks(&disks_of(&up)), bytes_of_blocks(&disks));
    until("all show the same used space, and no lost spans", TOO_LONG, || {
        let used: u64 = disks_of(&up).iter().map(|disk| disk.used_bytes).sum();
        let space = runtime().block_on(async { up.client().await.space().await }).unwrap().unwrap();
        let series = ["eggs_shuckle_used_bytes{class=\"FLASH\"}", "eggs_shuckle_lost_spans"];
        let metrics = series.map(|series| metric(up.address(), series));
        let is_same = [used_bytes(&up.ctl()), space.used] == [used; 2];
        (is_same && metrics == [Some(used as f64), Some(0.0)]).then_some(())
    });
    up.stop();
}

#[test]
fn only_the_leader_shows_the_metrics_of_the_cluster() {
    let folder = scratch();
    let hosts = Hosts::start(folder.path(), HostsConfig::new(3));
    let shows = |host: usize| {
        let page = get(hosts.address(host, "shuckle"), "/metrics").body;
        let is_own = |line: &str| line.starts_with("eggs_shuckle_leader") || line.contains("_total");
        page.lines().any(|line| line.starts_with("eggs_shuckle_") && !is_own(line))
    };
    let runtime = runtime();
    let secret = Some(ClusterSecret::new(Secret::load(&hosts.secret()).unwrap().to_bytes()));
    let options = Options { shuckle: hosts.shuckles(), secret, ..Options::default() };
    let client = runtime.block_on(Client::connect(options)).unwrap();
    for leader in [1, 2] {
        let stores = runtime.block_on(client.stores()).unwrap();
        let address = hosts.address(leader, "shuckle").to_string();
        let store = stores.iter().find(|store| store.address == address).map(|store| StoreId(store.id));
        runtime.block_on(client.set_replicas(GroupId::SHUCKLE, &[], store, false)).unwrap();
        until("one host shows them", TOO_LONG, || {
            (0..3).all(|host| shows(host) == (host == leader)).then_some(())
        });
    }
}
