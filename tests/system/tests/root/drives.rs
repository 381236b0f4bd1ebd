//! Tests of clusters on dedicated file systems without a policy, growing from one drive to three hosts and
//! filling unequal drives (ADR 0084).

pub(super) mod health;
mod model;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use eggs_tests::{
    Ctl, MountedDirectory, Process, TOO_LONG, Up, bytes, program, remove_folder, reserve_port, runtime,
    scratch, until,
};

const MIB: u64 = 1 << 20;
const LARGE_BYTES: usize = 700_000;

/// A tmpfs, which counts as a separate device. Mounting one over another hides the lower one until the upper
/// one is dropped.
struct Drive(PathBuf);

impl Drive {
    fn mount(at: PathBuf, mib: u64) -> Drive {
        fs::create_dir_all(&at).unwrap();
        let mut mount = Command::new("mount");
        assert!(
            mount
                .args(["-t", "tmpfs", "-o", &format!("size={mib}m"), "tmpfs"])
                .arg(&at)
                .status()
                .unwrap()
                .success()
        );
        Drive(at)
    }

    fn flag(&self, directory: &str) -> String {
        fs::create_dir_all(self.0.join(directory)).unwrap();
        format!("--disk={}/{directory}:HDD", self.0.display())
    }
}

impl Drop for Drive {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

fn ctl_of(address: impl std::fmt::Display, data: &Path) -> Ctl {
    Ctl::new(address).with_secret(data.join("secret"))
}

fn start(data: &Path, flags: &[String]) -> (Up, Ctl) {
    let up = Up::start_with(data, &flags.iter().map(String::as_str).collect::<Vec<_>>());
    let ctl = ctl_of(up.address(), data);
    (up, ctl)
}

/// The contents of the files `/0`, `/1`, …. Even-numbered files are large.
#[derive(Default)]
struct Files(Vec<Vec<u8>>);

impl Files {
    /// Adds a large and a small file, and returns the layout of the large one.
    fn add_two(&mut self, ctl: &Ctl) -> String {
        for size in [LARGE_BYTES, 20_000] {
            let contents = bytes(size, self.0.len() as u64);
            let _ = ctl.run_with(["put", "-", &format!("/{}", self.0.len())], &contents).code(0);
            self.0.push(contents);
        }
        layout(ctl, &format!("/{}", self.0.len() - 2))
    }

    fn read(&self, ctl: &Ctl) {
        let paths = (0..self.0.len()).map(|number| format!("/{number}"));
        assert!(ctl.run(["cat".to_owned()].into_iter().chain(paths)).code(0).stdout == self.0.concat());
    }

    fn until_all_are(&self, ctl: &Ctl, wanted: &str) {
        for number in (0..self.0.len()).step_by(2) {
            until(wanted, TOO_LONG, || (layout(ctl, &format!("/{number}")) == wanted).then_some(()));
        }
    }
}

fn layout(ctl: &Ctl, path: &str) -> String {
    let said = ctl.ok(&format!("stat {path}")).text();
    said.split_whitespace().find_map(|word| word.strip_prefix("layout=")).unwrap().to_owned()
}

/// Waits until the cluster is healthy, and returns how many hosts or devices it reports that it can lose.
fn can_lose(ctl: &Ctl, what: &str) -> u64 {
    ctl.run(["status", "--wait", "--timeout=110s", "--json"]).code(0).json()["can_lose"][what]
        .as_u64()
        .unwrap()
}

fn until_finding(ctl: &Ctl, kind: &str) {
    until(kind, TOO_LONG, || {
        let status = ctl.run(["status", "--json"]).json();
        status["reasons"].as_array()?.iter().any(|reason| reason["kind"] == kind).then_some(())
    });
}

fn take_away(ctl: &Ctl, drives: &[Drive]) -> Vec<Drive> {
    let covers = drives.iter().map(|drive| Drive::mount(drive.0.clone(), 1)).collect();
    until("the drives are lost", TOO_LONG, || {
        let disks = ctl.ok("disk ls").text();
        let is_meant = |line: &&str| drives.iter().any(|drive| line.contains(drive.0.to_str().unwrap()));
        disks.lines().filter(is_meant).all(|line| line.contains("LOST")).then_some(())
    });
    covers
}

#[test]
fn existing_files_adapt_their_layout_as_drives_are_added_and_removed() {
    let folder = scratch();
    let data = folder.path().join("data");
    let mut files = Files::default();
    let drives = ["a", "b", "c", "e"].map(|name| Drive::mount(folder.path().join(name), 1024));
    let (mut up, ctl) = start(&data, &[drives[0].flag("0")]);
    up.process().wait_for("a word on it", TOO_LONG, |line| line.contains("one copy").then_some(()));
    assert_eq!(files.add_two(&ctl), "mirror1");
    // `status --wait` does not wait for the counts when there is only one drive.
    let counted = || ctl.run(["status", "--json"]).json()["can_lose"]["devices"].as_u64();
    assert_eq!(until("the counts", TOO_LONG, counted), 0);
    up.stop();

    // Several directories on one drive still count as one drive.
    let (up, ctl) = start(&data, &["0", "1", "2"].map(|directory| drives[1].flag(directory)));
    assert_eq!(can_lose(&ctl, "devices"), 1);
    let away = take_away(&ctl, &drives[..1]);
    files.read(&ctl);
    assert_eq!(files.add_two(&ctl), "mirror1");
    until_finding(&ctl, "low_parity");
    drop(away);
    files.until_all_are(&ctl, "mirror2");
    ctl.ok("mkdir /exact /exact/deleted /careful");
    ctl.ok("policy set /exact span=4K:inline,64K:mirror2,64M:mirror2");
    ctl.run_with(["put", "-", "/exact/f"], &bytes(LARGE_BYTES, 1)).ok();
    ctl.run_with(["put", "-", "/exact/deleted/f"], &bytes(LARGE_BYTES, 2)).ok();
    ctl.ok("rm -r /exact/deleted");
    up.kill();

    let (up, ctl) = start(&data, &[drives[2].flag("0"), drives[3].flag("0")]);
    files.until_all_are(&ctl, "3+1");
    assert!(
        ctl.ok("df")
            .text()
            .contains("`eggsctl disk set-losses auto` lets files survive the loss of 2 drives")
    );
    let _ = ctl.run(["disk", "set-losses", "auto"]).code(0);
    files.until_all_are(&ctl, "2+2");
    assert_eq!((can_lose(&ctl, "devices"), layout(&ctl, "/exact/f")), (1, "mirror2".to_owned()));
    ctl.ok("policy unset /exact span");
    let _ = ctl.run(["restripe", "/exact", "--wait"]).code(0);
    until("the restripe counts", TOO_LONG, || (can_lose(&ctl, "devices") == 2).then_some(()));
    ctl.ok("quota set /careful --min-parity 2");
    let first = take_away(&ctl, &drives[1..2]);
    assert_eq!(files.add_two(&ctl), "mirror3");
    let second = take_away(&ctl, &drives[..1]);
    files.read(&ctl);
    let refusal = ctl.run_with(["put", "-", "/careful/f"], &bytes(LARGE_BYTES, 1)).code(1).stderr;
    assert!(refusal.contains("needs 3 drives"), "{refusal}");
    drop((first, second));
    files.until_all_are(&ctl, "2+2");

    let _ = ctl.run(["disk", "drain", "--wait", drives[3].0.join("0").to_str().unwrap()]).code(0);
    files.until_all_are(&ctl, "2+1");
    ctl.ok("disk set-losses 2");
    files.until_all_are(&ctl, "mirror3");
    files.read(&ctl);
    ctl.assert_clean();
    up.assert_backup_is_whole();
}

/// Joins two hosts of one drive each, and reads everything without the first host.
fn grow_and_lose_the_first(up: Up, drives: &[Drive], files: &mut Files) {
    let folder = scratch();
    let data = up.data().to_owned();
    let addresses = [0, 1].map(|_| reserve_port());
    let _hosts = [0, 1].map(|number| {
        let name = format!("other{number}");
        let mut host = program("eggs-host");
        host.args(["--host", &name, "--listen", &addresses[number].to_string(), &drives[number].flag("0")]);
        host.arg("--data").arg(folder.path().join(&name)).arg("--secret-file").arg(data.join("secret"));
        Process::spawn(&name, host.arg(format!("--peers={},{}", up.address(), addresses[number])))
    });
    let ctl = ctl_of(format!("{},{}", up.address(), addresses[0]), &data);
    until("the new drives", TOO_LONG, || {
        let listed = ctl.run(["disk", "ls", "--json"]).json();
        let is_measured = |disk: &&serde_json::Value| disk["host"] != "host-1" && disk["capacity_bytes"] != 0;
        (listed.as_array()?.iter().filter(is_measured).count() == 2).then_some(())
    });
    until("three hosts", TOO_LONG, || {
        (ctl.run(["shard", "set-replicas", "3"]).code == Some(0)).then_some(())
    });
    let _ = ctl.run(["gc", "run"]).code(0);
    assert_eq!(can_lose(&ctl, "hosts"), 1);
    assert_eq!(files.add_two(&ctl), "2+2");
    ctl.back_up();
    assert!(!ctl.run(["host", "may-stop", "host-1", "--wait"]).code(0).stderr.contains("unreadable"));
    up.kill();
    files.read(&ctl);
}

#[test]
fn eggsctl_up_grows_to_three_hosts_before_and_after_a_restore() {
    let folder = scratch();
    let data = folder.path().join("data");
    let mut files = Files::default();
    let drives = ["a", "b", "c", "e", "f", "g"].map(|name| Drive::mount(folder.path().join(name), 1024));
    let (own, others) = drives.split_at(4);
    let (up, ctl) = start(&data, &own.iter().map(|drive| drive.flag("0")).collect::<Vec<_>>());
    files.add_two(&ctl);
    grow_and_lose_the_first(up, others, &mut files);

    ["shuckle", "shard", "crossdir"].into_iter().for_each(|store| remove_folder(data.join(store)));
    let _ =
        ctl.restore(&own.iter().map(|drive| drive.0.join("0")).collect::<Vec<_>>(), &data, "--yes").code(0);
    let (up, _) = start(&data, &own.iter().map(|drive| drive.flag("0")).collect::<Vec<_>>());
    grow_and_lose_the_first(up, others, &mut files);
}

#[test]
fn unequal_drives_hold_what_df_predicts_and_then_report_full() {
    let folder = scratch();
    let drives = [32, 64, 128, 256, 512].map(|mib| Drive::mount(folder.path().join(mib.to_string()), mib));
    let (up, ctl) = start(&folder.path().join("data"), &drives.each_ref().map(|drive| drive.flag("0")));
    can_lose(&ctl, "hosts");
    let promised = ctl.ok("df --json").json()["can_store"]["bytes"].as_u64().unwrap();
    // The expected space is three quarters, the share that blocks may use, of all drives except the two
    // largest.
    assert!(promised.abs_diff(168 * MIB) < 8 * MIB, "{promised}");
    fs::create_dir(folder.path().join("mount")).unwrap();
    let mount = MountedDirectory::start(up.address(), &folder.path().join("mount"), &[]);
    let space = rustix::fs::statvfs(mount.path()).unwrap();
    assert!((space.f_bavail * space.f_frsize).abs_diff(promised) < 4 * MIB, "{} blocks", space.f_bavail);

    let contents = bytes(MIB as usize, 1);
    let stored = runtime().block_on(async {
        let client = up.client().await;
        let mut stored = 0;
        loop {
            match client.put(format!("/{stored}"), &mut &contents[..], &Default::default(), &mut |_| {}).await
            {
                Ok(_) => stored += 1,
                Err(error) if error.is_full() => return stored,
                Err(error) => panic!("{error}"),
            }
        }
    });
    assert!((stored * MIB).abs_diff(promised) < promised / 10, "{stored} files, {promised} bytes promised");
    until_finding(&ctl, "full");
    assert_eq!([0, stored - 1].map(|number| layout(&ctl, &format!("/{number}"))), ["3+2", "mirror3"]);
    assert_eq!(ctl.run(["status", "--json"]).json()["can_lose"]["devices"], 2);
    mount.stop();
}
