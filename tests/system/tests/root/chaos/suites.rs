//! Runs third-party test suites in a mount: pjdfstest for names and attributes, and fsx for contents.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use eggs_tests::{rng, rounds};
use rand::RngExt as _;

use super::{ChaosFixture, finish};

/// Configuration for pjdfstest. The users `bin` and `daemon` both exist on Linux.
const PJDFSTEST: &str = r#"
features = { posix_fallocate = {}, rename_ctime = {}, utime_now = {}, utimensat = {} }
settings = { naptime = 0.01 }
dummy_auth = { entries = [["bin", "bin"], ["daemon", "daemon"]] }
"#;
const FSX: &str = "
flen = 100000
opsize = { min = 1 }
weights = { read = 9, write = 9, mapread = 9, mapwrite = 3, truncate = 3, punch_hole = 3, posix_fallocate = 1, close_open = 1 }
";

#[test]
fn pjdfstest_fails_no_more_in_a_chaos_mount_than_in_its_backing_directory() {
    let mut scene = ChaosFixture::new();
    fs::set_permissions(scene.path(""), fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(scene.path("settings"), PJDFSTEST).unwrap();
    let mount = scene.mount("a", "--preset none --allow-other");
    // Runs the tests whose names contain one of `parts`, or all tests if it is empty. Returns the failed
    // tests.
    let failed = |directory: &Path, parts: &[String]| -> Vec<String> {
        let mut suite = Command::new("pjdfstest");
        suite.arg("-c").arg(scene.path("settings")).arg("-p").arg(directory).args(parts);
        let said = finish(suite.env("NO_COLOR", "1").env_remove("CLICOLOR_FORCE")).text();
        assert!(said.contains("Summary: "), "pjdfstest has not got to its end:\n{said}");
        said.lines().filter_map(|line| Some(line.strip_suffix("FAILED")?.trim().to_owned())).collect()
    };
    let in_mount = failed(&mount, &[]);
    assert!(in_mount.is_empty() || in_mount == failed(&scene.path("backing"), &in_mount), "{in_mount:#?}");
}

/// The `classic` preset runs with a second client, for which the old bytes are kept. The writer must never
/// see those bytes (CH-2).
#[test]
fn client_reads_its_own_writes() {
    let mut scene = ChaosFixture::new();
    fs::write(scene.path("settings"), FSX).unwrap();
    let mut random = rng("fsx");
    for preset in ["none", "classic", "nfs"] {
        let file = scene.mount(preset, &format!("--preset {preset}")).join(preset);
        for _ in 0..rounds(1) {
            let mut fsx = Command::new("fsx");
            fsx.args(["-N", "1000", "-S", &random.random::<u64>().to_string(), "-f"])
                .arg(scene.path("settings"));
            drop(finish(fsx.arg("-P").arg(scene.path("")).arg(&file)).code(0));
            assert!(
                fs::read(&file).unwrap() == fs::read(scene.path("backing").join(preset)).unwrap(),
                "{preset}"
            );
        }
    }
}
