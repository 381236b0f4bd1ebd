//! Suite `seeks`: counts the I/O requests that reach six HDD-class disks, which are ext4 on loop devices. The
//! metadata is stored elsewhere.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use eggs_tests::{MountedDirectory, Readiness, SlowDisk, measured_program};
use rustix::fs::{Advice, fadvise};

use crate::Setup;
use crate::cluster::Cluster;
use crate::report::Report;

const DISKS: usize = 6;
/// For each set of files: its name, the file size in KiB, the number of files, and the divisor for the
/// counts.
const SETS: [(&str, u32, u32, u32); 3] =
    [("128kib", 128, 400, 400), ("3mib", 3 << 10, 60, 60), ("each_mib", 512 << 10, 1, 512)];

pub fn run(setup: &Setup, report: &mut Report) -> Result<()> {
    let folder = setup.scratch.path().canonicalize()?;
    let paths = (0..DISKS).map(|disk| folder.join(format!("disk{disk}"))).collect::<Vec<_>>();
    let disks = paths.iter().map(|path| SlowDisk::mount(path, 3 << 30)).collect::<Vec<_>>();
    let cluster = Cluster::start_up(&setup.eggsctl, &setup.scratch.fresh("cluster")?, 1, |up| {
        up.args(paths.iter().map(|path| format!("--disk={}:HDD", path.display())));
    })?;
    let address = cluster.address()?;
    let at = folder.join("mount");
    std::fs::create_dir(&at)?;
    let requests = || [0, 1, 2].map(|kind| disks.iter().map(|disk| disk.requests()[kind]).sum::<u64>());
    // Each script runs with a new mount and cold caches.
    let count = |script: String| -> Result<[f64; 3]> {
        let mut mount = measured_program(&setup.eggsctl);
        mount
            .args(["--shuckle", address, "mount", "--foreground", "--cache-dir"])
            .arg(setup.scratch.fresh("cache")?)
            .arg(&at);
        let mount =
            MountedDirectory::start_program(&mut mount, &at, Readiness::Printed, Duration::from_secs(600));
        paths.iter().try_for_each(|path| forget(path))?;
        let before = requests();
        let mut shell = Command::new("sh");
        shell.args(["-ec", &script]).arg(&setup.eggsctl).env("EGGS_SHUCKLE", address).current_dir(&folder);
        ensure!(shell.status()?.success(), "{script} has failed");
        let after = requests();
        mount.stop();
        Ok([0, 1, 2].map(|kind| (after[kind] - before[kind]) as f64))
    };
    count(r#""$0" policy set / block=HDD >/dev/null"#.to_owned())?;
    for (set, kib, files, units) in SETS {
        let mut row = |name: &str, count: f64| {
            report.row(format!("{set}_{name}"), 0, "requests", &[(count / f64::from(units)).into()]);
        };
        let all = kib * files;
        let [_, writes, flushes] = count(format!(
            "mkdir {set}; head -c {all}K /dev/urandom | split -b {kib}K - {set}/; cp -r {set} mount/"
        ))?;
        row("writes", writes);
        row("flushes", flushes);
        let [reads, ..] = count(format!("find {set} -type f | shuf | xargs -P8 -I% cmp % mount/%"))?;
        row("reads", reads);
        let [reads, ..] = count(format!(r#""$0" verify -r /{set} >/dev/null"#))?;
        row("checks", reads);
    }
    cluster.stop();
    Ok(())
}

/// Evicts a disk's blocks from the page cache.
fn forget(disk: &Path) -> Result<()> {
    for segment in disk.join("segments").read_dir()? {
        fadvise(File::open(segment?.path())?, 0, None, Advice::DontNeed)?;
    }
    Ok(())
}
