//! The upgrade from 0.5.0. Both versions have level 5, so all features work while versions are mixed, and a host can return to 0.5.0
//! even after the last one was upgraded.

use eggs_daemon::VERSION;
use eggs_proto::limits::LEVEL_DRIVES;
use eggs_tests::{Ctl, runtime, until_level};

use super::{Upgrade, create_closed, formats, from_0_4_0, with_release};

/// Fills a new directory with features that the load does not use. Since 0.5.0, a version stays at its key when its file is moved.
fn fill(ctl: &Ctl, directory: &str) {
    from_0_4_0::fill(ctl, directory);
    ctl.run_with(["put", "-", &format!("{directory}/versions/from")], b"moved").ok();
    ctl.ok(&format!("mv {directory}/versions/from {directory}/versions/to"));
}

fn assert_filled(ctl: &Ctl, directory: &str) {
    from_0_4_0::assert_filled(ctl, directory);
    assert_eq!(ctl.ok(&format!("cat {directory}/versions/to")).text(), "moved");
    let version = &ctl.ok(&format!("log --json {directory}/versions/from")).json()[0];
    let read = format!("cat --at {} {directory}/versions/from", version["created_at_ns"]);
    assert_eq!(ctl.ok(&read).text(), "moved");
}

#[test]
fn hosts_are_upgraded_one_by_one_under_load() {
    with_release("0.5.0", |network, old, folder| {
        let (hosts, login) = create_closed(folder, network, old);
        runtime().block_on(async { until_level(&hosts.client().await, LEVEL_DRIVES).await });
        let ctl = hosts.ctl();
        let old_ctl = ctl.with_programs(old);
        fill(&old_ctl, "/before");
        let mut upgrade = Upgrade::begin(hosts, old, Some(login));

        upgrade.install(0, None);
        let said = ctl.run(["doctor"]).code(1).text();
        assert!(said.contains("0.5.0") && said.contains(VERSION), "{said}");
        fill(&ctl, "/mixed");
        upgrade.install(1, None);
        upgrade.compare_replicas();
        upgrade.install(2, None);
        fill(&ctl, "/upgraded");
        fill(&old_ctl, "/after");

        assert_eq!(formats(&upgrade.hosts), ["eggsfs 6"; 9], "every host can still go back");
        upgrade.install(0, Some(old));
        upgrade.compare_replicas();
        upgrade.install(0, None);

        let _hosts = upgrade.finish();
        for directory in ["/before", "/mixed", "/upgraded", "/after"] {
            assert_filled(&ctl, directory);
            assert_filled(&old_ctl, directory);
        }
    });
}
