//! fsx changes a file in a mount, while the janitor restripes, collects and repairs its versions.

use std::fs;
use std::process::Command;

use eggs_tests::{MountedDirectory, TOO_LONG, rng, rounds, run, until};
use rand::RngExt as _;

use super::{Cluster, LIMIT};

/// Changes in one run of fsx.
const CHANGES: &str = "600";
/// The fsx configuration. Every fifth step publishes the file or drops it from the kernel's cache.
const FSX: &str = "
flen = 3000000

[opsize]
min = 1
max = 200000

[weights]
read = 20
write = 20
copy_file_range = 20
truncate = 2
punch_hole = 3
mapread = 3
mapwrite = 1
posix_fadvise = 5
close_open = 6
fsync = 8
";

#[test]
fn file_stays_correct_under_random_changes_while_the_janitor_works() {
    let cluster = Cluster::start();
    let ctl = &cluster.ctl;
    let folder = cluster.folder.path();
    fs::write(folder.join("fsx.toml"), FSX).unwrap();
    ctl.ok("policy set /a keep=0s --now");
    let mut random = rng("fsx");
    std::thread::scope(|scope| {
        let upkeep = scope.spawn(|| {
            until("there are blocks", LIMIT, || (cluster.disks()[0].0 > 0).then_some(()));
            cluster.lose_a_disk();
            for layout in ["3+2", "4+2"].iter().cycle().take(4 * rounds(1) as usize) {
                ctl.ok(&format!("policy set /a span=4K:inline,1M:{layout}"));
                cluster.restripe("/a");
                ctl.assert_clean();
            }
            until("versions were collected", LIMIT, || {
                (ctl.ok("gc status --json").json()["freed_bytes"].as_u64() > Some(0)).then_some(())
            });
        });
        while !upkeep.is_finished() {
            let mount = MountedDirectory::start(cluster.up.address(), &folder.join("m"), &[]);
            let seed = random.random::<u64>().to_string();
            let file = mount.path().join("a/f");
            let mut fsx = Command::new("fsx");
            fsx.args(["-N", CHANGES, "-S", &seed, "-f", "fsx.toml", "-P", "."]).arg(&file);
            drop(run(fsx.current_dir(folder), b"", 3 * TOO_LONG).code(0));
            assert!(
                ctl.run(["cat", "/a/f"]).code(0).stdout == fs::read(&file).unwrap(),
                "the cluster has another file"
            );
            mount.stop();
        }
    });
    cluster.leaves_nothing();
}
