//! Hosts that run 0.1.0 cannot encrypt. Newer hosts use plain text with them, and only with them.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use eggs_tests::{Hosts, HostsConfig, Network};

use super::{HOSTS, install};
use crate::root::encrypted::{secret_of, store};

#[test]
fn plain_text_is_used_only_with_0_1_0_hosts() {
    super::with_release("0.1.0", go_on_in_plain_text);
}

fn go_on_in_plain_text(network: &Arc<Network>, old: &Path, folder: &Path) {
    let programs = Some(old.to_owned());
    let config = HostsConfig { network: Some(Arc::clone(network)), programs, ..HostsConfig::new(HOSTS) };
    let mut hosts = Hosts::start(folder, config);
    let secret = secret_of(&hosts);
    install(&mut hosts, 0, None);
    install(&mut hosts, 1, None);
    install(&mut hosts, 1, Some(old));
    install(&mut hosts, 1, None);

    let tap = network.tap(&["mixed"]);
    store(network, &hosts, Some(&secret), "mixed");
    let seen = tap.finish().remove(0);
    let last = network.address(2);
    assert!(!seen.is_empty());
    assert!(seen.iter().all(|(from, to)| *from == last || *to == last), "{seen:?}");

    install(&mut hosts, 2, None);
    let tap = network.tap(&["upgraded"]);
    store(network, &hosts, Some(&secret), "upgraded");
    assert_eq!(tap.finish(), [BTreeSet::new()]);
}
