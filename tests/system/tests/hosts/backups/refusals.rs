//! A refused restore changes nothing, and a killed restore can be run again.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use eggs_proto::Time;
use eggs_tests::{
    Ctl, Process, TOO_LONG, Up, assert_same_shown, backup_files, bytes, default_disks, flip_file, has_backup,
    listing, now, read_trees, rng, rounds, run, runtime, scratch,
};
use rand::RngExt as _;
use rustix::process::Signal;

use super::{copy_disks, cut};

/// Paths that a restore changes, in order: when it starts, when it takes over the disks, and when it moves
/// the stores into place.
const MILESTONES: [&str; 6] =
    ["restoring", "disks/00/identity", "shuckle", "crossdir", "secret", "cluster.toml"];
/// Polling interval. The last steps of a restore take only a few milliseconds each.
const POLL_INTERVAL: Duration = Duration::from_micros(200);

/// Copies of a cluster's disks, in a data directory that has nothing else.
struct SurvivingDisks {
    ctl: Ctl,
    data: PathBuf,
    disks: Vec<PathBuf>,
}

impl SurvivingDisks {
    /// Asserts that a restore is refused and changes nothing. `stranger` is the data directory of another
    /// cluster, one of whose disks is also passed to the restore.
    fn assert_refused(&self, stranger: Option<&Path>, words: &[&str]) {
        let mut disks = self.disks.clone();
        disks.extend(stranger.map(|data| default_disks(data).remove(0)));
        let files = || (listing(&self.data), stranger.map(listing));
        let before = files();
        self.ctl.restore(&disks, &self.data, "--yes").refused(words);
        assert_eq!(files(), before, "{words:?}");
    }

    /// Flips a bit in every run, because a backup location has two manifests that share some runs.
    fn flip_all_runs(&self) {
        let places = self.disks.iter().filter(|disk| has_backup(disk));
        places.flat_map(|disk| backup_files(disk, "run")).for_each(|file| flip_file(&file));
    }

    /// Damages the manifest that a restore would use.
    fn one_flipped_bit_is_passed_over(&self, not_before: Time) {
        let plan = || self.ctl.restore(&self.disks, &self.data, "--json").ok().json();
        let first = plan();
        assert_eq!(first["notes"].as_array().unwrap().len(), 0, "{first}");
        let best = Path::new(first["place"].as_str().unwrap());
        flip_file(&backup_files(best, "manifest").pop().unwrap());
        let second = plan();
        assert!(second["notes"][0].as_str().unwrap().contains("wrong checksum"), "{second}");
        assert!(second["place"] != first["place"] || cut(&second) < cut(&first), "{second}");
        assert!(cut(&second) >= not_before, "{second}");
    }

    /// Kills a restore once `is_due` returns true, unless it has finished by then. Returns whether the
    /// restore was left unfinished.
    fn kill_restore(&self, is_due: impl Fn() -> bool) -> bool {
        let mut restore =
            Process::spawn("restore", &mut self.ctl.restore_command(&self.disks, &self.data, "--yes"));
        let began = Instant::now();
        while restore.is_running() && !is_due() {
            assert!(began.elapsed() < TOO_LONG, "{}", restore.said());
            std::thread::sleep(POLL_INTERVAL);
        }
        restore.kill();
        let code = restore.wait(TOO_LONG).code();
        assert!(matches!(code, None | Some(0)), "{}", restore.said());
        let is_unfinished = self.data.join("restoring").exists();
        if is_unfinished {
            let refused = run(&mut Up::command(&self.data, &[]), b"", TOO_LONG).code(1).stderr;
            assert!(refused.contains("`eggsctl restore` again"), "{refused}");
        }
        is_unfinished
    }

    fn kill_restores(&self) {
        let mut unfinished = 0;
        let mut longest = Duration::ZERO;
        for name in MILESTONES {
            let inode = || fs::metadata(self.data.join(name)).ok().map(|found| found.ino());
            let before = inode();
            let began = Instant::now();
            unfinished += usize::from(self.kill_restore(|| inode() != before));
            longest = longest.max(began.elapsed());
        }
        let mut rng = rng("kills");
        for _ in 0..rounds(2) {
            let due = Instant::now() + longest.mul_f64(rng.random());
            unfinished += usize::from(self.kill_restore(|| Instant::now() >= due));
        }
        assert!(unfinished > 0, "every kill came too late");
    }
}

/// `EGGS_TEST_ROUNDS` sets the number of kills at random moments.
#[test]
fn refused_or_killed_restore_loses_nothing() {
    let folder = scratch();
    let runtime = runtime();
    let [site, stranger, data] = ["site", "stranger", "data"].map(|name| folder.path().join(name));
    let tree =
        |up: &Up| runtime.block_on(async { read_trees(&up.client().await.at(Time::ZERO), &["/"]).await });
    let mut up = Up::start(&site);
    let ctl = up.ctl();
    ctl.ok("mkdir /a /b");
    for (path, size) in [("/inline", 100), ("/a/mirrored", 5000), ("/b/coded", 100_000)] {
        ctl.run_with(["put", "-", path], &bytes(size, 1)).ok();
    }
    let asked_at = Time(now(&up));
    ctl.back_up();
    up.process().hold();
    copy_disks(&site, &data);
    up.process().signal(Signal::CONT);
    let expected = tree(&up);
    let remains = SurvivingDisks { ctl, disks: default_disks(&data), data };

    // The copied disks have no lock that would show that their cluster is still running.
    remains.assert_refused(None, &["is still responding at", &up.address().to_string()]);
    up.stop();
    Up::start(&stranger).stop();
    remains.assert_refused(Some(&stranger), &["different clusters"]);
    remains.flip_all_runs();
    remains.assert_refused(None, &["no backup can be used", "wrong checksum"]);
    remains.flip_all_runs();
    remains.one_flipped_bit_is_passed_over(asked_at);

    remains.kill_restores();
    remains.ctl.restore(&remains.disks, &remains.data, "--yes").ok();
    let up = Up::start(&remains.data);
    assert_same_shown(&expected, &tree(&up));
    up.ctl().run_with(["put", "-", "/b/new"], &bytes(100_000, 2)).ok();
    up.ctl().ok("verify -r /");
    up.ctl().assert_clean();
    up.stop();
}
