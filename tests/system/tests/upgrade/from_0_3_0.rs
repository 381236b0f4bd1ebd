//! The upgrade from 0.3.0. It has today's level and format, so everything works while versions are mixed.

use eggs_daemon::VERSION;
use eggs_tests::{Ctl, bytes, runtime, until_upgraded};

use super::{Upgrade, create_closed, formats, with_release};

/// Large enough for a copy to share its contents.
const SIZE: usize = 2 << 20;

/// Fills a new directory with what the load does not use: shared contents, a hard link, a quota and a key.
fn fill(ctl: &Ctl, directory: &str) {
    ctl.ok(&format!("mkdir {directory}"));
    ctl.ok(&format!("policy set {directory} share=on"));
    ctl.run_with(["put", "-", &format!("{directory}/file")], &bytes(SIZE, 1)).ok();
    ctl.ok(&format!("cp {directory}/file {directory}/copy"));
    ctl.ok(&format!("ln {directory}/file {directory}/link"));
    ctl.ok(&format!("quota set {directory} --files 1000"));
    ctl.ok(&format!("key put {directory}/key 17"));
}

fn assert_filled(ctl: &Ctl, directory: &str) {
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
        runtime().block_on(async { until_upgraded(&hosts.client().await).await });
        let ctl = hosts.ctl();
        let old_ctl = ctl.with_programs(old);
        fill(&old_ctl, "/before");
        let mut upgrade = Upgrade::begin(hosts, old, Some(login));

        upgrade.install(0, None);
        let said = ctl.run(["doctor"]).code(1).text();
        assert!(said.contains("0.3.0") && said.contains(VERSION), "{said}");
        fill(&ctl, "/mixed");
        upgrade.install(1, None);
        upgrade.compare_replicas();
        upgrade.install(2, None);
        fill(&old_ctl, "/after");

        let hosts = upgrade.finish();
        assert_eq!(formats(&hosts), ["eggsfs 4"; 9]);
        for directory in ["/before", "/mixed", "/after"] {
            assert_filled(&ctl, directory);
            assert_filled(&old_ctl, directory);
        }
    });
}
