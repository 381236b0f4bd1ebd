//! Tests of hosts that restart with different addresses, since renumbering a network is routine.

use eggs_tests::{Ctl, Hosts, HostsConfig, bytes, scratch, seed};

const SIZE: usize = 1_000_000;

fn assert_file_intact(ctl: &Ctl) {
    assert!(ctl.ok("cat /a/b/file").stdout == bytes(SIZE, 1));
    ctl.assert_clean();
}

#[test]
fn cluster_survives_hosts_changing_addresses_together_or_one_by_one() {
    seed();
    let folder = scratch();
    let mut hosts = Hosts::start(folder.path(), HostsConfig::new(3));
    hosts.ctl().ok("mkdir -p /a/b");
    hosts.ctl().run_with(["put", "-", "/a/b/file"], &bytes(SIZE, 1)).ok();

    for host in 0..hosts.count() {
        hosts.stop_host(host);
    }
    for host in 0..hosts.count() {
        hosts.renumber(host);
    }
    for host in 0..hosts.count() {
        hosts.spawn_host(host);
    }
    hosts.wait_until_whole();
    assert_file_intact(&hosts.ctl());

    // Restart each host immediately, so that the registry has only just seen it at its old address.
    for host in 0..hosts.count() {
        hosts.kill_host(host);
        hosts.renumber(host);
        hosts.launch_host(host);
        hosts.wait_until_whole();
    }
    assert_file_intact(&hosts.ctl());
    hosts.ctl().ok("mkdir /a/c");
}
