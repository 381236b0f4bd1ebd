//! Tests that a local port is not trusted, because another program may own it or forward it.

use std::io::copy;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use eggs_proto::limits::HEARTBEAT_INTERVAL;
use eggs_tests::{
    Ctl, Daemons, Hosts, HostsConfig, Network, OtherUser, Process, TOO_LONG, Up, bytes, old_programs,
    program, run, runtime, scratch, until, until_upgraded, write_private,
};

use super::NOT_LET_IN;
use super::forger::Forger;

/// Number of connections after which every service has tried at least twice.
const TRIES: usize = 12;

fn take_port(address: SocketAddr) -> Forger {
    Forger::start(TcpListener::bind(address).expect("the port is free"))
}

/// WI-14: covers passes, heartbeats, logins and invitations.
#[test]
fn impostor_on_a_service_port_receives_no_credentials() {
    let folder = scratch();
    let login = folder.path().join("login");
    let joined = folder.path().join("joined");
    let network = Network::new(1);
    network.on_host(0, || {
        // Invitations are only made by a cluster that other hosts can reach.
        let address = SocketAddr::from((network.address(0), 5000));
        let mut command = program("eggs-shuckle");
        command
            .args(["--closed", "--listen", &address.to_string(), "--data"])
            .arg(folder.path().join("data"));
        let mut shuckle = Process::spawn("shuckle", &mut command);
        let secret = folder.path().join("data/secret");
        shuckle.wait_for("its start", TOO_LONG, |line| line.contains("ready").then_some(()));
        let ctl = Ctl::new(address).with_secret(&secret);
        write_private(&login, &ctl.add_user("ann", "admin"));
        let invitation = ctl.run(["host", "invite"]).code(0).text();
        let mut command = program("eggs-shard");
        command.args(["--shuckle", &address.to_string(), "--listen", &format!("{}:5001", address.ip())]);
        command.arg("--secret-file").arg(&secret).arg("--data").arg(folder.path().join("shard"));
        let shard = Process::spawn("shard", &mut command);
        shard.wait_for("its registration", TOO_LONG, |line| line.contains("registered").then_some(()));

        shuckle.kill();
        let forger = take_port(address);
        until("the shard has tried again", TOO_LONG, || (forger.count() > 2).then_some(()));
        drop(shard);
        let why = ["does not use encryption"];
        ctl.with_login(&login).run(["ls", "/", "--timeout", "500ms"]).says(&why);
        ctl.with(
            &format!("host join {} --timeout 500ms --secret-file", invitation.trim()),
            &[joined.as_os_str()],
        )
        .says(&why);
        assert!(forger.count() > 4);
    });
}

/// The cluster secret is sent at the start of streams between stores, and in heartbeats.
#[test]
fn upgraded_open_cluster_never_sends_its_secret_unencrypted() {
    let folder = scratch();
    let mut hosts = Hosts::start(folder.path(), HostsConfig::new(3));
    runtime().block_on(async {
        let client = hosts.client().await;
        until_upgraded(&client).await;
        // Block services request the level with every report.
        let known = client.cluster_map().await.unwrap().now + 3 * HEARTBEAT_INTERVAL.as_nanos() as u64;
        while client.cluster_map().await.unwrap().block_services.iter().any(|disk| disk.last_seen < known) {
            tokio::time::sleep(HEARTBEAT_INTERVAL / 10).await;
        }
    });
    // Once the quorum is lost, every service tries every registry.
    hosts.kill_host(0);
    hosts.kill_host(1);
    let forgers = ["shuckle", "shard"].map(|part| take_port(hosts.address(0, part)));
    until("the others have tried", TOO_LONG, || {
        (forgers[0].count() > 2 * TRIES && forgers[1].count() > 2).then_some(())
    });
}

/// WI-14: a process must know of the upgrade before the registry has replied.
#[test]
fn process_knows_at_startup_that_cluster_was_upgraded() {
    let folder = scratch();
    let mut daemons = Daemons::start(folder.path());
    for name in Daemons::names() {
        daemons.kill(name);
    }
    let forger = take_port(daemons.shuckle());
    let is_careful = |name| {
        let process = daemons.spawn(name);
        let refuses = |line: &str| line.contains("the cluster was upgraded").then_some(());
        until(name, TOO_LONG, || refuses(&process.said()).filter(|()| forger.count() > 0));
    };
    is_careful("blockd-a");
    is_careful("janitor");
    let ctl = Ctl::new(daemons.shuckle());
    ctl.with("gc pause --timeout 500ms --secret-file", &[daemons.secret().as_os_str()])
        .says(&["was upgraded"]);
    // A store does not need the marker file next to the secret.
    std::fs::remove_file(daemons.secret().with_extension("upgraded")).unwrap();
    is_careful("shard");
    assert!(forger.count() > 3);
}

/// A process that has only a copy of the secret cannot know whether its open cluster still has 0.1.0
/// programs.
#[test]
fn secret_is_not_sent_to_a_port_of_another_user_with_0_1_0() {
    /// A system account, such as a web server's.
    const SYSTEM: u32 = 333;
    let user = OtherUser::new();
    let old = old_programs("0.1.0");
    let network = Network::new(1);
    let theirs = user.home().join("old");
    std::fs::copy(old.join("eggsctl"), &theirs).unwrap();
    chown(user.home(), Some(SYSTEM), None).unwrap();
    // Connections to this second address come from the host's first address.
    let [a, b, c, _] = network.address(0).octets();
    let second = Ipv4Addr::new(a, b, c, 199);
    network.on_host(0, || {
        let mut add = Command::new("ip");
        assert!(
            add.args(["address", "add", &format!("{second}/24"), "dev", "eth0"]).status().unwrap().success()
        );
        for ip in [Ipv4Addr::LOCALHOST, second] {
            let data = user.home().join(ip.to_string());
            let copy = user.home().join(format!("{ip}.secret"));
            let mut command = Command::new(&theirs);
            command.args(["up", "--listen", &format!("{ip}:0"), "--data"]).arg(&data);
            user.runs(&mut command);
            let up = Up::ready(Process::spawn("up", command.uid(SYSTEM)), &data);
            let words = "gc pause --timeout 1s --secret-file";
            let secret = data.join("secret");
            std::fs::copy(&secret, &copy).unwrap();
            up.ctl()
                .with(words, &[copy.as_os_str()])
                .says(&["does not use encryption", "is run by user 333"]);
            // The file's owner already has the secret, just as the `eggsfs` user does when root runs a
            // command.
            let said = up.ctl().with(words, &[secret.as_os_str()]).stderr;
            assert!(!said.contains("does not use encryption"), "{said}");
        }
    });
}

/// Forwards the connections of `listener` with `connect`, as `ssh -L` and `docker -p` do, for as long as
/// `during` runs.
fn forward(listener: &TcpListener, connect: impl Fn() -> TcpStream + Sync, during: impl FnOnce() + Send) {
    listener.set_nonblocking(true).unwrap();
    std::thread::scope(|scope| {
        let during = scope.spawn(during);
        while !during.is_finished() {
            let Ok((near, _)) = listener.accept() else {
                std::thread::sleep(std::time::Duration::from_millis(2));
                continue;
            };
            let far = connect();
            for (mut from, mut to) in [(near.try_clone().unwrap(), far.try_clone().unwrap()), (far, near)] {
                to.set_nodelay(true).unwrap();
                scope.spawn(move || {
                    let _ = copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Write);
                });
            }
        }
    });
}

fn stores_and_reads(ctl: &Ctl) {
    let contents = bytes(300_000, 1);
    ctl.run_with(["put", "-", "/f"], &contents).ok();
    assert!(ctl.ok("cat /f").stdout == contents);
}

/// The user who runs the cluster makes the connections to it, as with `ssh -L`. The client cannot reach the
/// address in the map.
#[test]
fn login_keeps_its_own_role_through_a_forwarded_port() {
    let network = Network::new(1);
    let folder = scratch();
    let up = network.on_host(0, || Up::start(&folder.path().join("data")));
    let [ann, rita] = [("ann", "writer"), ("rita", "reader")].map(|(name, role)| {
        let file = folder.path().join(name);
        write_private(&file, &network.on_host(0, || up.ctl().add_user(name, role)));
        file
    });
    let port = up.address();
    let listener = network.on_client(|| TcpListener::bind("127.0.0.1:0")).unwrap();
    let forwarded = listener.local_addr().unwrap().to_string();
    let ctl = Ctl::new(&forwarded);
    let secret = up.data().join("secret");
    let connect = || network.on_host(0, || TcpStream::connect(port)).unwrap();
    forward(&listener, connect, || {
        network.on_client(|| {
            stores_and_reads(&ctl.with_login(&ann));
            ctl.with_login(&rita).refused("rm /f", &["rita is a reader"]);
            ctl.with("gc pause --secret-file", &[secret.as_os_str()]).ok();
            let with_secret = Ctl::new(format!("127.0.0.1:1,{forwarded}")).with_secret(&secret);
            stores_and_reads(&with_secret);

            // The saved login remembers the forwarded address.
            let person = |words: &[&str]| {
                let mut command = program("eggsctl");
                command.env_remove("EGGS_SHUCKLE").env("XDG_CONFIG_HOME", folder.path());
                run(command.args(words), b"", TOO_LONG)
            };
            let line = std::fs::read_to_string(&ann).unwrap();
            assert!(person(&["login", &line, "--shuckle", &forwarded]).ok().text().contains(&forwarded));
            assert_eq!(person(&["cat", "/f"]).ok().stdout.len(), 300_000);
        });
    });
}

/// The client connects to its own host, and the cluster sees a connection from another host, as with `docker
/// -p`.
#[test]
fn a_login_works_through_a_port_that_another_host_forwards() {
    let network = Network::new(1);
    let folder = scratch();
    let data = folder.path().join("data");
    let login = folder.path().join("login");
    let port = SocketAddr::from((network.address(0), 5000));
    let mut command = program("eggsctl");
    command.args(["up", "--listen", &port.to_string(), "--data"]).arg(&data);
    let _up = network.on_host(0, || {
        let up = Up::ready(Process::spawn("up", &mut command), &data);
        runtime().block_on(async { until_upgraded(&up.client().await).await });
        let ctl = up.ctl().with_secret(data.join("secret"));
        write_private(&login, &ctl.add_user("ann", "writer"));
        let _ = ctl.run(["close", "--yes"]).code(0);
        up
    });
    let listener = network.on_client(|| TcpListener::bind("127.0.0.1:0")).unwrap();
    let ctl = Ctl::new(listener.local_addr().unwrap());
    let connect = || network.on_client(|| TcpStream::connect(port)).unwrap();
    forward(&listener, connect, || {
        network.on_client(|| {
            stores_and_reads(&ctl.with_login(&login));
            ctl.refused("ls /", &NOT_LET_IN);
            stores_and_reads(&ctl.with_secret(data.join("secret")));
        });
    });
}

#[test]
fn login_falls_back_to_its_embedded_addresses() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let file = folder.path().join("login");
    let line = up.ctl().add_user("ann", "writer");
    let stale = eggs_tests::reserve_port();
    let said = Ctl::new(stale).with_login(&file).run(["login", &line, "--timeout", "1s"]).code(0).text();
    assert!(said.ends_with(&format!(" at {}\n", up.address())), "{said}");
}

/// Services of 0.2.0 use plain text within a host, and are upgraded one at a time.
#[test]
fn services_share_a_host_with_0_2_0() {
    services_share_a_host("0.2.0");
}

#[test]
fn services_share_a_host_with_0_5_0() {
    services_share_a_host("0.5.0");
}

fn services_share_a_host(release: &str) {
    let old = old_programs(release);
    let folder = scratch();
    let mut daemons = Daemons::start_closed(folder.path());
    // A cluster created by this version refuses stores of a lower level, so let the old release create a new
    // cluster.
    for name in Daemons::names() {
        daemons.kill(name);
        std::fs::remove_dir_all(daemons.data(name)).unwrap();
    }
    let [mut shuckle, _shard, _blockd] = ["shuckle", "shard", "blockd-a"].map(|name| {
        let new = daemons.command(name);
        let mut command =
            Command::new(old.join(std::path::Path::new(new.get_program()).file_name().unwrap()));
        let process = Process::spawn(name, command.args(new.get_args()));
        process.wait_for("its registration", TOO_LONG, |line| line.contains("registered").then_some(()));
        process
    });
    shuckle.kill();
    for name in ["shuckle", "crossdir", "blockd-b"] {
        daemons.launch(name);
    }
    let login = folder.path().join("login");
    write_private(&login, &daemons.ctl().add_user("ann", "writer"));
    let ctl = daemons.ctl().with_login(&login);
    for (ctl, directory) in [(ctl.with_programs(&old), "old"), (ctl, "new")] {
        ctl.ok(&format!("mkdir /{directory}"));
        stores_and_reads(&ctl);
    }
}
