//! What passes between hosts is encrypted, except to and from programs that cannot do that.
//!
//! Needs root and network namespaces; says so and passes where it has none.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use eggs_client::{Client, ClusterSecret, CreateOptions, Options};
use eggs_daemon::Secret;
use eggs_tests::{Hosts, HostsConfig, Network, old_programs, scratch, seed};

const HOSTS: usize = 3;
/// Enough that every host leads some of their shards.
const DIRECTORIES: usize = 12;

/// Stores files, small and large ones, with `word` in their names and contents.
fn store(network: &Arc<Network>, hosts: &Hosts, secret: Option<&Secret>, word: &'static str) {
    let secret = secret.map(|secret| ClusterSecret::new(secret.to_bytes()));
    let options = Options { shuckle: hosts.shuckles(), secret, ..Options::default() };
    let runtime = network.client_runtime();
    // The runtime's own threads are where the clients are.
    let stored = runtime.spawn(async move {
        let client = Client::connect(options).await.expect("connect");
        for number in 0..DIRECTORIES {
            let directory = format!("/{word}-{number}");
            client.mkdir_all(&directory).await.expect("mkdir");
            for (name, bytes) in [("small", 1 << 10), ("large", 1 << 18)] {
                let contents = word.repeat(bytes / word.len());
                let path = format!("{directory}/{name}");
                client.put_bytes(&path, contents.into(), &CreateOptions::default()).await.expect("put");
            }
        }
    });
    runtime.block_on(stored).expect("a client");
}

fn secret_of(hosts: &Hosts) -> Secret {
    Secret::load(&hosts.secret()).expect("a secret")
}

#[test]
fn nobody_on_the_network_reads_what_hosts_say() {
    seed();
    let Some(network) = Network::new(HOSTS) else { return };
    let network = Arc::new(network);
    let folder = scratch();
    let config = HostsConfig { network: Some(Arc::clone(&network)), ..HostsConfig::new(HOSTS) };
    // The bytes of the secret are text, too.
    let secret = "^U\x10N".repeat(8);
    let tap = network.tap(&["quiet", "loud", &secret]);
    let hosts = Hosts::start(folder.path(), config);
    assert_eq!(secret_of(&hosts).to_bytes(), secret);
    store(&network, &hosts, Some(&secret_of(&hosts)), "quiet");
    store(&network, &hosts, None, "loud");
    let ctl = hosts.ctl();
    let invited = network.on_host(0, || ctl.run(["host", "invite"]).code(0));
    assert!(invited.text().starts_with("eggs-invite-"));
    invited.says(&["this cluster is open", "eggsctl close"]);
    let seen = tap.finish();
    assert_eq!(seen[0], BTreeSet::new(), "a client with the secret encrypts, and so do the hosts");
    assert_eq!(seen[2], BTreeSet::new(), "the secret itself");
    // A client without the secret is one of those that 0.1.0 knows.
    let hosts = (0..HOSTS).map(|host| network.address(host)).collect::<BTreeSet<Ipv4Addr>>();
    assert!(!seen[1].is_empty());
    assert!(seen[1].iter().all(|(from, to)| !hosts.contains(from) || !hosts.contains(to)), "{:?}", seen[1]);
}

/// This needs the programs of an earlier version, as `upgrade.rs` does.
#[test]
fn hosts_of_an_earlier_version_go_on_in_plain_text() {
    let Some(old) = old_programs() else { return };
    seed();
    let Some(network) = Network::new(HOSTS) else { return };
    let network = Arc::new(network);
    let folder = scratch();
    let programs = Some(old.clone());
    let config = HostsConfig { network: Some(Arc::clone(&network)), programs, ..HostsConfig::new(HOSTS) };
    let mut hosts = Hosts::start(folder.path(), config);
    let secret = secret_of(&hosts);
    let install = |hosts: &mut Hosts, host: usize, programs: Option<&Path>| {
        hosts.stop_host(host);
        hosts.install(host, programs);
        hosts.launch_host(host);
        hosts.wait_until_whole();
    };
    install(&mut hosts, 0, None);
    install(&mut hosts, 1, None);
    install(&mut hosts, 1, Some(&old));
    install(&mut hosts, 1, None);

    let tap = network.tap(&["mixed"]);
    store(&network, &hosts, Some(&secret), "mixed");
    let seen = tap.finish().remove(0);
    let last = network.address(2);
    assert!(!seen.is_empty());
    assert!(seen.iter().all(|(from, to)| *from == last || *to == last), "{seen:?}");

    install(&mut hosts, 2, None);
    let tap = network.tap(&["upgraded"]);
    store(&network, &hosts, Some(&secret), "upgraded");
    assert_eq!(tap.finish(), [BTreeSet::new()]);
}
