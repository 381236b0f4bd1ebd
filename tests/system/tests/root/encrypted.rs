//! Tests that traffic between hosts is encrypted. `upgrade/plain_text.rs` covers the exception, which is
//! hosts running 0.1.0.
//!
//! Needs root and network namespaces.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use eggs_client::{Client, ClusterSecret, CreateOptions, Options};
use eggs_daemon::Secret;
use eggs_tests::{Hosts, HostsConfig, Network, scratch, seed};

const HOSTS: usize = 3;
/// Enough directories that every host leads some of their shards.
const DIRECTORIES: usize = 12;

/// Stores files, small and large ones, with `word` in their names and contents.
pub fn store(network: &Arc<Network>, hosts: &Hosts, secret: Option<&Secret>, word: &'static str) {
    let secret = secret.map(|secret| ClusterSecret::new(secret.to_bytes()));
    let options = Options { shuckle: hosts.shuckles(), secret, ..Options::default() };
    let runtime = network.client_runtime();
    // The runtime's worker threads run in the clients' network namespace.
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

pub fn secret_of(hosts: &Hosts) -> Secret {
    Secret::load(&hosts.secret()).expect("a secret")
}

#[test]
fn traffic_between_hosts_is_encrypted() {
    seed();
    let network = Network::new(HOSTS);
    let network = Arc::new(network);
    let folder = scratch();
    let config = HostsConfig { network: Some(Arc::clone(&network)), ..HostsConfig::new(HOSTS) };
    // The raw bytes of the secret are also valid text.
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
    // A client without the secret uses plain text, like the clients of 0.1.0.
    let hosts = (0..HOSTS).map(|host| network.address(host)).collect::<BTreeSet<Ipv4Addr>>();
    assert!(!seen[1].is_empty());
    assert!(seen[1].iter().all(|(from, to)| !hosts.contains(from) || !hosts.contains(to)), "{:?}", seen[1]);
}
