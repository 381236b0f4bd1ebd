//! Hosts that read from each other's caches.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use eggs_client::{Client, Login, PeerSettings};
use eggs_testkit::{Fault, Software};
use eggs_tests::{Ctl, Process, TOO_LONG, Up, bytes, files_below, json, runtime, until, write_private};
use rustix::process::Signal;

use super::{Cloud, MIB};

/// `eggsctl cache serve`, with the cache in the folder of `ctl`.
pub struct Host {
    pub process: Process,
    pub address: SocketAddr,
    /// An `eggsctl` that uses this host's cache.
    pub ctl: Ctl,
}

impl Host {
    pub fn start(ctl: &Ctl, name: &str) -> Host {
        let ctl = ctl.with_variables(&[("EGGS_CACHE_DIR", format!("{name}.cache"))]);
        let process = Process::spawn(
            name,
            &mut ctl.command(["cache", "serve", "--listen=127.0.0.1:0", "--host", name]),
        );
        let address = process.wait_for("its address", TOO_LONG, |line| {
            line.strip_prefix("serving the cache at ")?.parse().ok()
        });
        Host { process, address, ctl }
    }
}

/// Stores `/c/f` in the bucket.
fn store(ctl: &Ctl, size: usize) -> Vec<u8> {
    let contents = bytes(size, 1);
    ctl.ok("mkdir /c");
    ctl.ok("policy set /c block=CLOUD");
    ctl.run_with(["put", "-", "/c/f"], &contents).ok();
    contents
}

/// Reads `/c/f` without a local cache. Returns the number of bytes that came from peers.
async fn read(client: Client, contents: &[u8]) -> u64 {
    let mut settings = PeerSettings::default();
    settings.hybrid = false;
    client.use_peers(settings);
    assert!(client.open("/c/f").await.unwrap().read_all(u64::MAX).await.unwrap() == contents);
    client.metrics().cache.peer_bytes
}

fn read_with_new_client(up: &Up, contents: &[u8]) -> u64 {
    runtime().block_on(async { read(up.client().await, contents).await })
}

#[test]
fn four_hosts_fetch_a_cold_file_once() {
    let cloud = Cloud::start(Software::Minio);
    let (up, ctl) = cloud.up();
    let contents = store(&ctl, 40 * MIB);
    let hosts = ["a", "b", "c", "d"].map(|name| Host::start(&ctl, name));
    assert_eq!(json(up.address(), "/api/peers")["peers"].as_array().unwrap().len(), 4);
    cloud.proxy.set_rule(|_| Fault::Late(Duration::from_millis(20)));
    let before = cloud.proxy.bytes_down();
    std::thread::scope(|threads| {
        for host in &hosts {
            threads.spawn(|| assert!(host.ctl.ok("cat /c/f").stdout == contents));
        }
    });
    // Allow some duplicate fetches, because peers occasionally respond late on a busy machine.
    let times = (cloud.proxy.bytes_down() - before) as f64 / contents.len() as f64;
    assert!((1.0..2.0).contains(&times), "{times}");
    up.stop();
}

/// CA-1, CA-2.
#[test]
fn reads_succeed_with_damaged_stopped_or_killed_peer() {
    let cloud = Cloud::start(Software::Minio);
    let (up, ctl) = cloud.up();
    let contents = store(&ctl, 24 * MIB);
    let mut host = Host::start(&ctl, "a");
    assert!(read_with_new_client(&up, &contents) > 0);
    until("the peer has it", TOO_LONG, || {
        let found = json(host.address, "/api/files/location?path=/c/f");
        (found["peers"][0]["cached_bytes"] == contents.len()).then_some(())
    });
    for path in
        files_below(&cloud.path("a.cache")).iter().filter(|path| path.file_name().unwrap().len() == 16)
    {
        fs::write(path, bytes(path.metadata().unwrap().len() as usize, 2)).unwrap();
    }
    read_with_new_client(&up, &contents);
    host.process.signal(Signal::STOP);
    assert_eq!(read_with_new_client(&up, &contents), 0);
    host.process.kill();
    assert_eq!(read_with_new_client(&up, &contents), 0);
    until("it is forgotten", TOO_LONG, || {
        json(up.address(), "/api/peers")["peers"].as_array().unwrap().is_empty().then_some(())
    });
    up.stop();
}

/// CA-4.
#[test]
fn caches_are_shared_only_with_the_same_login() {
    let cloud = Cloud::start(Software::Minio);
    let (up, admin) = cloud.up();
    let contents = store(&admin, 5 * MIB);
    let [(ann, as_ann), (bob, as_bob)] = ["ann", "bob"].map(|name| {
        let login = admin.add_user(name, "reader");
        write_private(&cloud.path(name), &login);
        (login, cloud.ctl(&up.ctl().with_login(cloud.path(name))))
    });
    drop(admin.run(["close"]).code(0));
    let mut host = Host::start(&as_ann, "a");
    let from_peers = |login: &str| {
        let builder = Client::builder().address(up.address()).login(Login::parse(login).unwrap());
        runtime().block_on(async { read(builder.connect().await.unwrap(), &contents).await })
    };
    assert!(from_peers(&ann) > 0);
    assert_eq!(from_peers(&bob), 0);

    fs::write(cloud.path("ca.pem"), as_ann.ok("cache token --certificate").stdout).unwrap();
    let status = |method: &str, token: &str| {
        let header = format!("Authorization: Bearer {}", token.trim());
        let url = format!("https://{}/api/files/c/f", host.address);
        super::rest::curl(cloud.folder.path(), &["--cacert", "ca.pem", "-X", method, "-H", &header, &url]).0
    };
    let [of_ann, of_bob] = [&as_ann, &as_bob].map(|ctl| ctl.ok("cache token").text());
    assert_eq!(
        [status("GET", &of_ann), status("DELETE", &of_ann), status("GET", &of_bob), status("GET", "")],
        [200, 403, 401, 401]
    );

    admin.ok("user rm ann");
    assert!(!host.process.wait(TOO_LONG).success());
    up.stop();
}
