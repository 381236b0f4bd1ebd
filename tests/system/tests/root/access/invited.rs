//! Tests that each host of a closed cluster must be invited and encrypts its traffic to other hosts.
//!
//! Needs root and network namespaces.

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use eggs_daemon::Secret;
use eggs_proto::pass::{self, Pass};
use eggs_proto::pb::{self, registry_request};
use eggs_tests::{
    Ctl, Hosts, HostsConfig, Network, Outcome, Process, TOO_LONG, get, program, run, scratch, until,
    write_private,
};
use tonic::Code;

use super::NOT_LET_IN;
use super::forger::Forger;
use super::plain::Plain;

const HOSTS: usize = 3;
/// Index of an extra host on the network, which is not invited.
const UNINVITED: usize = HOSTS;

#[test]
fn closed_cluster_admits_only_invited_hosts_over_tls() {
    let network = Network::new(HOSTS + 1);
    let network = Arc::new(network);
    let folder = scratch();
    let config = HostsConfig { network: Some(Arc::clone(&network)), closed: true, ..HostsConfig::new(HOSTS) };
    // The raw bytes of the secret are also valid text.
    let secret = "^U\x10N".repeat(8);
    let tap = network.tap(&[&secret, "quiet"]);
    let mut hosts = Hosts::prepare(folder.path(), config);
    hosts.launch(0, "shuckle");
    let first = Ctl::new(hosts.address(0, "shuckle")).with_secret(hosts.secret());
    write_private(&hosts.login(), &network.on_host(0, || first.add_user("quiet-admin", "admin")));
    for host in 1..HOSTS {
        invite(&network, &hosts, &first, host);
    }
    for host in 0..HOSTS {
        hosts.spawn_host(host);
    }
    hosts.wait_until_whole();

    let ctl = Ctl::new(hosts.shuckles().join(",")).with_login(hosts.login());
    let contents = "quiet".repeat(60_000);
    network.on_client(|| {
        ctl.ok("mkdir /quiet");
        ctl.run_with(["put", "-", "/quiet/file"], contents.as_bytes()).ok();
        assert!(ctl.ok("cat /quiet/file").text() == contents);
    });
    assert_eq!(
        tap.finish(),
        [BTreeSet::new(), BTreeSet::new()],
        "nobody reads the secret, names or contents"
    );

    an_uninvited_host_is_refused(&network, &hosts, folder.path());
    plain_text_is_refused(&network, &hosts);
    no_downgrade_to_plain_text(&network, &mut hosts);
}

/// Invites `host` and joins it, then checks that no other host can reuse the invitation.
fn invite(network: &Network, hosts: &Hosts, first: &Ctl, host: usize) {
    let said = network.on_host(0, || first.run(["host", "invite"]).code(0).text());
    let invitation = said.split_whitespace().find(|word| word.starts_with("eggs-invite-"));
    let invitation = invitation.unwrap_or_else(|| panic!("no invitation in: {said}"));
    let join = |host: usize, file: &Path| -> Outcome {
        let words = format!("host join {invitation} --secret-file");
        network.on_host(host, || first.with(&words, &[file.as_os_str()]))
    };
    let file = hosts.secret_of(host);
    let _ = join(host, &file).code(0);
    assert_eq!(fs::metadata(&file).expect("the secret").permissions().mode() & 0o777, 0o600);
    let secret = |host| Secret::load(&hosts.secret_of(host)).expect("a secret");
    assert!(secret(host) == secret(0));

    let second = hosts.folder(host).join("second");
    join(UNINVITED, &second).refused(&["invitation"]);
    assert!(!second.exists());
}

fn an_uninvited_host_is_refused(network: &Network, hosts: &Hosts, folder: &Path) {
    let shuckle = hosts.address(0, "shuckle").to_string();
    let secret = folder.join("uninvited-secret");
    write_private(&secret, &"7".repeat(64));
    let data = folder.join("uninvited");
    let mut command = program("eggs-shard");
    command.args(["--log", "off", "--host", "uninvited", "--shuckle", &shuckle]);
    command.arg("--listen").arg(format!("{}:5001", network.address(UNINVITED)));
    command.arg("--secret-file").arg(secret).arg("--data").arg(data);
    network.on_host(UNINVITED, || run(&mut command, b"", TOO_LONG)).refused(&["cluster", "secret"]);
    network.on_host(UNINVITED, || Ctl::new(&shuckle).run(["ls", "/"])).refused(&NOT_LET_IN);
}

/// Checks that unencrypted requests are refused even if they carry a daemon's pass.
fn plain_text_is_refused(network: &Arc<Network>, hosts: &Hosts) {
    let shuckle = hosts.address(0, "shuckle");
    let shard = hosts.address(0, "shard");
    let key = pass::key(&Secret::load(&hosts.secret()).expect("a secret").to_array());
    let runtime = network.client_runtime();
    // The runtime's worker threads run in the clients' network namespace.
    let asked = runtime.spawn(async move {
        let daemon = Plain::open(shuckle).await.with_pass(&Pass::of_daemon().sign(&key));
        let hello = daemon.registry(registry_request::Op::Hello(pb::Hello {})).await;
        [hello.expect_err("a refusal").code(), daemon.at(shard).await.stat().await]
    });
    let codes = runtime.block_on(asked).expect("a client");
    let is_refusal = |code: &Code| matches!(code, Code::PermissionDenied | Code::Unauthenticated);
    assert!(codes.iter().all(is_refusal), "{codes:?}");
    for (page, expected) in [("/healthz", &[200][..]), ("/metrics", &[200]), ("/api/v1/status", &[401, 403])]
    {
        let status = network.on_client(|| get(shuckle, page).status);
        assert!(expected.contains(&status), "{page}: {status}");
    }
}

/// Checks that programs which know the cluster is closed do not fall back to plain text for a peer that looks
/// like an earlier version.
fn no_downgrade_to_plain_text(network: &Network, hosts: &mut Hosts) {
    let forger = Forger::start(
        network.on_client(|| TcpListener::bind((network.client_address(), 0))).expect("a port"),
    );
    let ctl = Ctl::new(forger.address).with_login(hosts.login());
    let outcome = network.on_host(0, || ctl.run(["ls", "/", "--timeout", "2s"]));
    assert_ne!(outcome.code, Some(0), "{outcome:?}");
    let people = forger.count();
    assert!(people > 0);

    // A service learns from its data directory that the cluster is closed.
    hosts.kill(2, "crossdir");
    let mut command = program("eggs-crossdir");
    command.args(["--host", &hosts.name(2), "--shuckle", &forger.address.to_string()]);
    command.arg("--listen").arg(hosts.address(2, "crossdir").to_string());
    command.arg("--secret-file").arg(hosts.secret_of(2)).arg("--data").arg(hosts.data(2, "crossdir"));
    let mut service = network.on_host(2, || Process::spawn("crossdir", &mut command));
    until("it has asked twice, or given up", TOO_LONG, || {
        (forger.count() > people + 1 || !service.is_running()).then_some(())
    });
    assert!(forger.count() > people, "{}", service.said());
}
