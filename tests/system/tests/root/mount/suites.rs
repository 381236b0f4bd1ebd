//! Third-party test suites. pjdfstest checks POSIX semantics of names and attributes. fsx changes a file at
//! random and compares it with the expected contents.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use eggs_tests::{
    MountedDirectory, SlowDisk, TOO_LONG, Up, checkout, rng, rounds, run, runtime, scratch, until_upgraded,
};
use rand::RngExt as _;

/// File that lists the pjdfstest cases that fail in a mount but not on ext4, each with the reason.
const DIFFERENCES: &str = "tests/system/tests/root/mount/differences.txt";
/// Size of the reference filesystem. ext4 stores sub-second timestamps only on filesystems that are large
/// enough.
const EXT4_BYTES: u64 = 1 << 30;
/// pjdfstest configuration, with the features that both filesystems support. The two users exist on Linux
/// systems.
const PJDFSTEST: &str = r#"
[features]
posix_fallocate = {}
rename_ctime = {}
utime_now = {}
utimensat = {}

[settings]
naptime = 0.01

[dummy_auth]
entries = [["bin", "bin"], ["daemon", "daemon"]]
"#;

/// Number of operations in one fsx run.
const CHANGES: &str = "4000";
/// fsx configuration, with the weight of each operation. Operations that publish the file are rare, because
/// they wait for the cluster.
const FSX: &str = "
flen = 300000

[opsize]
min = 1

[weights]
read = 20
write = 20
truncate = 5
punch_hole = 5
copy_file_range = 5
sendfile = 3
posix_fadvise = 3
posix_fallocate = 2
close_open = 1
fsync = 1
fdatasync = 1
";
const NOT_MAPPED: &str = "mapread = 0\nmapwrite = 0\n";
/// Weights for memory-mapped I/O. Every write to mapped memory publishes the file.
const MAPPED: &str = "mapread = 20\nmapwrite = 3\ninvalidate = 1\n";

/// Prefix of the reason for a test that fails only in some runs.
const FLAKY_PREFIX: &str = "at times: ";

#[test]
fn pjdfstest_results_match_ext4() {
    let folder = scratch();
    let ext4 = folder.path().join("ext4");
    let _disk = SlowDisk::mount(&ext4, EXT4_BYTES);
    let settings = folder.path().join("pjdfstest.toml");
    fs::write(&settings, PJDFSTEST).unwrap();
    let up = Up::start(&folder.path().join("data"));
    // Directories track their change times only after the cluster has upgraded.
    runtime().block_on(async { until_upgraded(&up.client().await).await });
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &["--allow-other"]);

    let on_ext4 = failures(&ext4, &settings);
    let mut differences = failures(mount.path(), &settings);
    differences.retain(|name, _| !on_ext4.contains_key(name));
    let accepted = fs::read_to_string(checkout().join(DIFFERENCES)).unwrap();
    let lines = accepted.lines().filter(|line| !line.starts_with('#'));
    let accepted: BTreeMap<&str, &str> = lines.filter_map(|line| line.split_once(": ")).collect();
    let new: Vec<String> = differences
        .iter()
        .filter(|(name, _)| !accepted.contains_key(name.as_str()))
        .map(|(name, why)| format!("{name}: {why}"))
        .collect();
    let always = accepted.into_iter().filter(|(_, why)| !why.starts_with(FLAKY_PREFIX)).map(|(name, _)| name);
    let gone: Vec<&str> = always.filter(|name| !differences.contains_key(*name)).collect();
    assert!(
        new.is_empty() && gone.is_empty(),
        "{DIFFERENCES} lacks these lines, for which people would have to accept a reason:\n{}\n\n\
         and has these, which are no differences (any more):\n{}\n",
        new.join("\n"),
        gone.join("\n")
    );
    mount.stop();
    up.stop();
}

/// Runs pjdfstest in a directory. Returns the failed tests with their output.
fn failures(directory: &Path, settings: &Path) -> BTreeMap<String, String> {
    let mut suite = Command::new("pjdfstest");
    suite.arg("-c").arg(settings).arg("-p").arg(directory);
    suite.env("NO_COLOR", "1").env_remove("CLICOLOR_FORCE").env_remove("RUST_BACKTRACE");
    let outcome = run(&mut suite, b"", 3 * TOO_LONG);
    let text = outcome.text();
    assert!(text.contains("\nSummary: "), "pjdfstest has not got to its end:\n{text}{}", outcome.stderr);
    failed(&text)
}

/// Parses the failed tests from pjdfstest's output. Each test has a line with its name and result, followed
/// by indented lines with its output.
fn failed(text: &str) -> BTreeMap<String, String> {
    let mut failed = BTreeMap::<String, String>::new();
    let mut last = None;
    for line in text.lines() {
        if !line.starts_with(char::is_whitespace) {
            last = line.strip_suffix("FAILED").map(|name| name.trim_end().to_owned());
            if let Some(name) = &last {
                failed.insert(name.clone(), String::new());
            }
        } else if let Some(said) = last.as_ref().and_then(|name| failed.get_mut(name)) {
            let blank = if said.is_empty() { "" } else { " " };
            said.extend([blank, line.trim()]);
        }
    }
    failed
}

#[test]
fn pjdfstest_failures_are_parsed_with_their_output() {
    let text = "a::b  ok\na::c::dir  FAILED\n\tnot so\n  left: 1\na::d  skipped\n\tno reason\na::e  FAILED\n";
    let expected = [("a::c::dir", "not so left: 1"), ("a::e", "")];
    let expected = expected.map(|(name, said)| (name.to_owned(), said.to_owned()));
    assert_eq!(failed(text), BTreeMap::from(expected));
}

#[test]
fn fsx_finds_no_corruption() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let mut random = rng("fsx");
    for _ in 0..rounds(1) {
        let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
        for (name, mapped) in [("plain", NOT_MAPPED), ("mapped", MAPPED)] {
            let settings = folder.path().join("fsx.toml");
            let file = mount.path().join(name);
            fs::write(&settings, [FSX, mapped].concat()).unwrap();
            let seed = random.random::<u64>().to_string();
            let mut fsx = Command::new("fsx");
            fsx.args(["-N", CHANGES, "-S", &seed, "-f"]).arg(&settings);
            fsx.arg("-P").arg(folder.path()).arg(&file);
            drop(run(&mut fsx, b"", 2 * TOO_LONG).code(0));
            let published = up.ctl().run(["cat", &format!("/{name}")]).ok().stdout;
            assert!(published == fs::read(&file).unwrap(), "the cluster has another {name}");
        }
        mount.stop();
    }
    up.stop();
}
