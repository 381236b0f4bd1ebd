//! Tests the upgrade from 0.3.0. All features of 0.3.0 work while versions are mixed, and its clients work
//! after the switch to level 4.

use eggs_daemon::VERSION;
use eggs_proto::limits::LEVEL_PLACEHOLDERS;
use eggs_tests::{Ctl, bytes, runtime, until_level, until_upgraded};

use super::{Upgrade, an_earlier_version_is_refused, create_closed, formats, with_release};

/// Large enough for a copy to share its contents.
const SIZE: usize = 2 << 20;

/// Fills a new directory using features that the load does not cover: shared contents, a hard link, a quota
/// and a key.
pub fn fill(ctl: &Ctl, directory: &str) {
    ctl.ok(&format!("mkdir {directory}"));
    ctl.ok(&format!("policy set {directory} share=on"));
    ctl.run_with(["put", "-", &format!("{directory}/file")], &bytes(SIZE, 1)).ok();
    ctl.ok(&format!("cp {directory}/file {directory}/copy"));
    ctl.ok(&format!("ln {directory}/file {directory}/link"));
    ctl.ok(&format!("quota set {directory} --files 1000"));
    ctl.ok(&format!("key put {directory}/key 17"));
}

pub fn assert_filled(ctl: &Ctl, directory: &str) {
    for name in ["file", "copy", "link"] {
        assert!(ctl.ok(&format!("cat {directory}/{name}")).stdout == bytes(SIZE, 1), "{directory}/{name}");
    }
    assert_eq!(ctl.ok(&format!("quota get --json {directory}")).json()["limit_files"], 1000);
    assert_eq!(ctl.ok(&format!("key get {directory}/key")).text().trim_end(), "17");
}

#[test]
fn hosts_are_upgraded_one_by_one_under_load() {
    with_release("0.3.0", |network, old, folder| {
        let (hosts, login) = create_closed(folder, network, old);
        runtime().block_on(async { until_level(&hosts.client().await, LEVEL_PLACEHOLDERS).await });
        let ctl = hosts.ctl();
        let old_ctl = ctl.with_programs(old);
        fill(&old_ctl, "/before");
        let mut upgrade = Upgrade::begin(hosts, old, Some(login));

        upgrade.install(0, None);
        let said = ctl.run(["doctor"]).code(1).text();
        assert!(said.contains("0.3.0") && said.contains(VERSION), "{said}");
        assert!(said.contains("hosts that run an earlier version") && said.contains("in use"), "{said}");
        fill(&ctl, "/mixed");
        upgrade.install(1, None);
        upgrade.compare_replicas();
        assert_eq!(formats(&upgrade.hosts), ["eggsfs 4"; 9], "until here every host can go back");
        upgrade.install(2, None);
        upgrade.runtime.block_on(async { until_upgraded(&upgrade.hosts.client().await).await });
        upgrade.wait_for_progress();
        fill(&old_ctl, "/after");

        let mut hosts = upgrade.finish();
        assert_eq!(formats(&hosts), ["eggsfs 7"; 9]);
        an_earlier_version_is_refused(&mut hosts, old);
        for directory in ["/before", "/mixed", "/after"] {
            assert_filled(&ctl, directory);
            assert_filled(&old_ctl, directory);
        }
    });
}
