//! Tests the upgrade from 0.4.0. All features of 0.4.0 work while versions are mixed, and its clients work
//! after the switch to level 5.

use eggs_daemon::VERSION;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_tests::{Ctl, runtime, until_level, until_upgraded};

use super::{Upgrade, an_earlier_version_is_refused, create_closed, formats, from_0_3_0, with_release};

/// Fills a new directory using features that the load does not cover. 0.4.0 added versions and object locks.
pub fn fill(ctl: &Ctl, directory: &str) {
    from_0_3_0::fill(ctl, directory);
    ctl.ok(&format!("mkdir {directory}/versions"));
    let _ = ctl.run(["policy", "set", &format!("{directory}/versions"), "object-lock=on"]).code(0);
    let file = format!("{directory}/versions/file");
    for contents in ["first", "second"] {
        ctl.run_with(["put", "-", &file], contents.as_bytes()).ok();
    }
    ctl.ok(&format!("object-lock {file} --for 1d"));
}

pub fn assert_filled(ctl: &Ctl, directory: &str) {
    from_0_3_0::assert_filled(ctl, directory);
    let file = format!("{directory}/versions/file");
    let first = &ctl.ok(&format!("log --json {file}")).json()[1];
    assert_eq!(ctl.ok(&format!("cat --at {} {file}", first["created_at_ns"])).text(), "first");
    ctl.refused(&format!("mv {file} {file}-moved"), &["locked"]);
}

#[test]
fn hosts_are_upgraded_one_by_one_under_load() {
    with_release("0.4.0", |network, old, folder| {
        let (hosts, login) = create_closed(folder, network, old);
        runtime().block_on(async { until_level(&hosts.client().await, LEVEL_0_4_0).await });
        let ctl = hosts.ctl();
        let old_ctl = ctl.with_programs(old);
        fill(&old_ctl, "/before");
        let mut upgrade = Upgrade::begin(hosts, old, Some(login));

        upgrade.install(0, None);
        let said = ctl.run(["doctor"]).code(1).text();
        assert!(said.contains("0.4.0") && said.contains(VERSION), "{said}");
        fill(&ctl, "/mixed");
        upgrade.install(1, None);
        upgrade.compare_replicas();
        assert_eq!(formats(&upgrade.hosts), ["eggsfs 5"; 9], "until here every host can go back");
        upgrade.install(2, None);
        upgrade.runtime.block_on(async { until_upgraded(&upgrade.hosts.client().await).await });
        upgrade.wait_for_progress();
        fill(&ctl, "/fitted");
        fill(&old_ctl, "/after");

        let mut hosts = upgrade.finish();
        assert_eq!(formats(&hosts), ["eggsfs 7"; 9]);
        an_earlier_version_is_refused(&mut hosts, old);
        for directory in ["/before", "/mixed", "/fitted", "/after"] {
            assert_filled(&ctl, directory);
            assert_filled(&old_ctl, directory);
        }
    });
}
