//! The upgrade from 0.1.0, which changes the level of the cluster and the format of its data directories.

use std::path::Path;
use std::sync::Arc;

use eggs_client::CreateOptions;
use eggs_proto::limits::LEVEL_PAST;
use eggs_proto::{Device, SpecialFile};
use eggs_tests::{Ctl, Hosts, HostsConfig, Network, TOO_LONG, old_programs, runtime, until, until_upgraded};

use super::{
    HOSTS, Upgrade, an_earlier_version_is_refused, closed, formats, install, until_placeholders_work,
    with_release,
};

fn start(folder: &Path, network: &Arc<Network>, old: &Path) -> Hosts {
    let programs = Some(old.to_owned());
    let network = Some(Arc::clone(network));
    Hosts::start(folder, HostsConfig { programs, network, ..HostsConfig::new(HOSTS) })
}

#[test]
fn hosts_are_upgraded_one_by_one_under_load() {
    with_release("0.1.0", |network, old, folder| {
        let mut upgrade = Upgrade::begin(start(folder, network, old), old, None);
        upgrade.install(0, None);
        upgrade.install(1, None);
        upgrade.compare_replicas();
        assert_eq!(formats(&upgrade.hosts), ["eggsfs 2"; 9], "until here every host can go back");
        upgrade.install(2, None);
        upgrade.runtime.block_on(async { until_upgraded(&upgrade.hosts.client().await).await });
        assert_eq!(formats(&upgrade.hosts), ["eggsfs 7"; 9]);
        upgrade.wait_for_progress();
        upgrade.compare_replicas();
        upgrade.finish();
    });
}

#[test]
fn host_can_be_downgraded_under_load() {
    with_release("0.1.0", |network, old, folder| {
        let mut upgrade = Upgrade::begin(start(folder, network, old), old, None);
        upgrade.install(1, None);
        upgrade.compare_replicas();
        upgrade.install(1, Some(old));
        upgrade.compare_replicas();
        upgrade.install(1, None);
        upgrade.compare_replicas();
        upgrade.finish();
    });
}

#[test]
fn mixed_0_2_0_and_current_hosts_use_highest_common_feature_level() {
    let between = old_programs("0.2.0");
    with_release("0.1.0", |network, old, folder| {
        let runtime = runtime();
        let mut hosts = start(folder, network, old);
        install(&mut hosts, 0, None);
        install(&mut hosts, 1, Some(&between));
        install(&mut hosts, 2, None);
        let level = || runtime.block_on(async { hosts.client().await.cluster_map().await.unwrap().level });
        until("the level of 0.2.0", TOO_LONG, || (level() == LEVEL_PAST).then_some(()));
        assert_eq!(formats(&hosts), ["eggsfs 3"; 9]);
        install(&mut hosts, 1, None);
        until_placeholders_work(&hosts, &runtime);
        hosts.ctl().assert_clean();
    });
}

#[test]
fn upgraded_cluster_supports_new_features_and_can_be_closed() {
    with_release("0.1.0", |network, old, folder| {
        let runtime = runtime();
        let mut hosts = start(folder, network, old);
        let ctl = hosts.ctl();
        let old_ctl = hosts.ctl().with_programs(old);
        old_ctl.run_with(["put", "-", "/before"], b"of 0.1.0").ok();
        (0..HOSTS).for_each(|host| install(&mut hosts, host, None));
        runtime.block_on(async { until_upgraded(&hosts.client().await).await });

        the_new_level_works(&ctl);
        until_placeholders_work(&hosts, &runtime);
        old_ctl.run_with(["put", "-", "/new/from-old"], b"still").ok();
        assert_eq!(old_ctl.ok("cat /new/from-old").text(), "still");
        // Version 0.1.0 sees a pipe as an empty file.
        runtime.block_on(async {
            let directory = hosts.client().await.directory("/new").await.unwrap();
            let pipe = SpecialFile::Fifo;
            let device = Device::default();
            directory.mknod("pipe", pipe, device, &CreateOptions::default()).await.unwrap();
        });
        assert!(old_ctl.ok("ls /new").text().contains("pipe\n"));
        assert_eq!(old_ctl.ok("cat /new/pipe").text(), "");
        an_earlier_version_is_refused(&mut hosts, old);
        assert_eq!(ctl.ok("cat /new/from-old").text(), "still");
        assert_eq!(ctl.ok("cat /before").text(), "of 0.1.0");
        closed::close_under_load(&hosts, network, &runtime);
        assert_ne!(old_ctl.run(["ls", "/", "--timeout", "2s"]).code, Some(0), "0.1.0 has no logins");
        (0..HOSTS).for_each(|host| hosts.stop_host(host));
    });
}

/// Exercises the features that are available only once all hosts are upgraded.
fn the_new_level_works(ctl: &Ctl) {
    ctl.ok("mkdir /new");
    ctl.ok("mkdir /new/a /new/b");
    let shard = |path: &str| ctl.ok(&format!("stat --json {path}")).json()["shard"].clone();
    assert_eq!([shard("/new/a"), shard("/new/b")], [shard("/new"), shard("/new")]);
    ctl.run_with(["put", "-", "/new/a/f"], b"then").ok();
    let at = ctl.ok("snapshot create --json before /new").json()["at_ns"].clone();
    ctl.ok("mv /new/a/f /new/b/g");
    let log = ctl.ok("log /new/a/f").text();
    assert!(log.contains("moved to /new/b/g"), "{log}");
    assert_eq!(ctl.ok(&format!("cat --at {at} /new/a/f")).text(), "then");
    ctl.ok("policy set /new keep=30d");
}
