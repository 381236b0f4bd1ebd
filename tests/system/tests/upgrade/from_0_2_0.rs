//! Tests the upgrade from 0.2.0 of a cluster that was created closed. Hosts and clients of both versions use
//! encryption, and accept each other's logins and passes.

use eggs_client::CreateOptions;
use eggs_daemon::VERSION;
use eggs_tests::{Ctl, runtime, until_upgraded};

use super::{
    HOSTS, Upgrade, an_earlier_version_is_refused, create_closed, formats, placeholders_work, sharing,
    until_placeholders_work, with_release,
};

#[test]
fn hosts_are_upgraded_one_by_one_under_load() {
    with_release("0.2.0", |network, old, folder| {
        let (hosts, login) = create_closed(folder, network, old);
        let ctl = hosts.ctl();
        let old_ctl = hosts.ctl().with_programs(old);
        let mut upgrade = Upgrade::begin(hosts, old, Some(login));
        old_ctl.ok("mkdir /site");
        old_ctl.run_with(["put", "-", "/site/index"], b"then").ok();
        let at = old_ctl.ok("snapshot create --json before /site").json()["at_ns"].clone();

        upgrade.install(0, None);
        let said = ctl.run(["doctor"]).code(1).text();
        assert!(said.contains("versions: 0.2.0 at ") && said.contains(&format!("; {VERSION} at ")), "{said}");
        assert!(
            said.contains("hosts that run an earlier version") && said.contains("empty version"),
            "{said}"
        );
        ctl.run_with(["put", "-", "/site/index"], b"now").ok();
        upgrade.install(1, None);
        assert!(!placeholders_work(&upgrade.hosts, &upgrade.runtime));
        sharing::is_refused_before_the_switch(&ctl);
        upgrade.compare_replicas();
        assert_eq!(formats(&upgrade.hosts), ["eggsfs 3"; 9], "until here every host can go back");
        upgrade.install(2, None);
        until_placeholders_work(&upgrade.hosts, &upgrade.runtime);
        upgrade.wait_for_progress();
        let mut hosts = upgrade.finish();
        an_earlier_version_is_refused(&mut hosts, old);
        runtime().block_on(async { until_upgraded(&hosts.client().await).await });
        sharing::waits_for_an_admin(&ctl, &old_ctl, folder);

        for ctl in [ctl, old_ctl] {
            assert_eq!(ctl.ok("cat /site/index").text(), "now");
            assert_eq!(ctl.ok(&format!("cat --at {at} /site/index")).text(), "then");
            assert_eq!(ctl.ok("snapshot ls --json").json()[0]["at_ns"], at);
        }
        Ctl::new(hosts.shuckles().join(",")).refused("ls /", &["eggsctl login"]);
    });
}

#[test]
fn old_block_services_and_clients_work_after_the_feature_level_is_raised() {
    with_release("0.2.0", |network, old, folder| {
        let (runtime, (mut hosts, _)) = (runtime(), create_closed(folder, network, old));
        for host in 0..HOSTS {
            hosts.stop_host(host);
            hosts.launch(host, "blockd");
            hosts.install(host, None);
            hosts.spawn_host(host);
            hosts.wait_until_whole();
        }
        until_placeholders_work(&hosts, &runtime);
        let old_ctl = hosts.ctl().with_programs(old);
        let contents = "0.2.0".repeat(100_000);
        runtime.block_on(async {
            let root = hosts.client().await.directory("/").await.unwrap();
            root.put_placeholder("f", &CreateOptions::default()).await.unwrap();
        });
        assert_eq!(old_ctl.ok("cat /f").text(), "");
        old_ctl.run_with(["put", "-", "/f"], contents.as_bytes()).ok();
        assert_eq!(hosts.ctl().ok("cat /f").text(), contents);
        old_ctl.assert_clean();
    });
}

#[test]
fn host_can_be_downgraded_under_load() {
    with_release("0.2.0", |network, old, folder| {
        let (hosts, login) = create_closed(folder, network, old);
        let mut upgrade = Upgrade::begin(hosts, old, Some(login));
        upgrade.install(1, None);
        upgrade.compare_replicas();
        upgrade.install(1, Some(old));
        upgrade.compare_replicas();
        upgrade.install(1, None);
        upgrade.compare_replicas();
        upgrade.finish();
    });
}
