//! Small files whose contents wait in the metadata until the janitor moves them to blocks (SH-35).

use std::fs::{self, File};
use std::io::Write as _;
use std::os::fd::IntoRawFd as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use eggs_tests::{
    Ctl, Daemons, MountedDirectory, SlowDisk, TOO_LONG, Up, bytes, metric, rounds, scratch, until,
};
use serde_json::Value;

const LONGEST: usize = 128 << 10;
/// Number of the longest files that may wait in one shard.
const FILES_MAX: u64 = 256;

fn spans(ctl: &Ctl, path: &str) -> Vec<Value> {
    ctl.ok(&format!("stat --json {path}")).json()["spans"].as_array().unwrap().clone()
}

fn is_waiting(ctl: &Ctl, path: &str) -> bool {
    spans(ctl, path)[0]["class"] == "INLINE"
}

fn until_moved(ctl: &Ctl, path: &str) {
    until("the contents are in blocks", TOO_LONG, || (!is_waiting(ctl, path)).then_some(()));
}

/// Writes a file until its contents wait, which a new cluster accepts after a heartbeat.
fn until_contents_wait(ctl: &Ctl, mount: &MountedDirectory) {
    until("contents wait", TOO_LONG, || {
        fs::write(mount.path().join("first"), bytes(5000, 0)).unwrap();
        is_waiting(ctl, "/first").then_some(())
    });
}

/// Writes a file, and returns whether its `close` has succeeded.
fn write_and_close(path: &Path, contents: &[u8]) -> bool {
    let Ok(mut file) = File::create(path) else { return false };
    // SAFETY: `into_raw_fd` gives up the descriptor, so nothing else uses or closes it.
    file.write_all(contents).is_ok() && unsafe { libc::close(file.into_raw_fd()) } == 0
}

#[test]
fn limited_contents_wait_without_a_janitor_and_then_get_their_writers_layout() {
    let folder = scratch();
    let mut daemons = Daemons::start(&folder.path().join("cluster"));
    let ctl = daemons.ctl();
    let mount = MountedDirectory::start(daemons.shuckle(), &folder.path().join("m"), &[]);
    let write = |name: &str, size| fs::write(mount.path().join(name), bytes(size, 1)).unwrap();
    until_contents_wait(&ctl, &mount);

    let sizes = [4097, 16 << 10, (16 << 10) + 1, 100_000, LONGEST];
    for size in sizes {
        write(&size.to_string(), size);
        assert!(is_waiting(&ctl, &format!("/{size}")), "{size}");
        assert!(ctl.ok(&format!("cat /{size}")).stdout == bytes(size, 1), "{size}");
    }
    write("too-long", LONGEST + 1);
    assert!(!is_waiting(&ctl, "/too-long"));

    // A later version shares the waiting bytes, but a copy under another policy does not.
    write("log", 100_000);
    File::options().append(true).open(mount.path().join("log")).unwrap().write_all(b"more").unwrap();
    ctl.ok("mkdir /safer");
    ctl.ok("policy set /safer span=4K:inline,64M:mirror5");
    ctl.ok("cp /100000 /safer/copy");
    assert_eq!(spans(&ctl, "/safer/copy")[0]["parity"], 4);

    for number in 0..FILES_MAX {
        write(&format!("many-{number}"), LONGEST);
    }
    assert!(is_waiting(&ctl, "/many-200"));
    assert!(!is_waiting(&ctl, &format!("/many-{}", FILES_MAX - 1)), "the limit is not enforced");
    let reported = || metric(daemons.shuckle(), "eggs_shuckle_waiting_bytes", "");
    until("the metric counts the waiting contents", TOO_LONG, || (reported() > 30e6).then_some(()));
    mount.stop();
    daemons.kill("shard");
    daemons.launch("shard");
    daemons.launch("janitor");
    daemons.wait_until_healthy();

    let layout = |path: &str| {
        let spans = spans(&ctl, path);
        ["size", "storage_class", "data", "parity", "cell_size"].map(|field| spans[0][field].clone())
    };
    for size in sizes {
        until_moved(&ctl, &format!("/{size}"));
        ctl.run_with(["put", "-", &format!("/direct-{size}")], &bytes(size, 1)).ok();
        assert_eq!(layout(&format!("/{size}")), layout(&format!("/direct-{size}")));
        assert!(ctl.ok(&format!("cat /{size}")).stdout == bytes(size, 1), "{size}");
    }
    until_moved(&ctl, "/many-200");
    assert!(ctl.ok("cat /log").stdout == [bytes(100_000, 1), b"more".to_vec()].concat());
    ctl.ok("verify -r /");
    ctl.assert_clean();
}

/// How a round of [`closed_files_survive_power_cuts_and_restores_under_load`] ends.
#[derive(Debug, Clone, Copy)]
enum Disaster {
    PowerCut,
    LostMetadata,
}

#[test]
fn closed_files_survive_power_cuts_and_restores_under_load() {
    let folder = scratch();
    // Contents wait only on a metadata disk with 2 GiB of free space.
    let disk = SlowDisk::mount(&folder.path().join("disk"), 4 << 30);
    let data = folder.path().join("disk/data");
    let contents = |number: u64| bytes(5000 + (number as usize * 7919) % 60_000, number);
    let mut up = Up::start(&data);
    for round in 0..2 * rounds(1) {
        let disaster = [Disaster::PowerCut, Disaster::LostMetadata][round as usize % 2];
        let ctl = up.ctl();
        let mut mount = MountedDirectory::start(up.address(), &folder.path().join(format!("m{round}")), &[]);
        until_contents_wait(&ctl, &mount);
        let directory = mount.path().join(round.to_string());
        fs::create_dir(&directory).unwrap();
        let closed = AtomicU64::new(0);
        let promised = std::thread::scope(|scope| {
            scope.spawn(|| {
                let write =
                    |&number: &u64| write_and_close(&directory.join(number.to_string()), &contents(number));
                for number in (0..).take_while(write) {
                    closed.store(number + 1, Ordering::Relaxed);
                    // A steady pace bounds the work of a round on a fast machine.
                    std::thread::sleep(std::time::Duration::from_millis(10));
                }
            });
            // The disaster strikes while the janitor moves some files and others still wait.
            until("the first file", TOO_LONG, || (closed.load(Ordering::Relaxed) > 0).then_some(()));
            until_moved(&ctl, &format!("/{round}/0"));
            let before_backup = closed.load(Ordering::Relaxed);
            match disaster {
                Disaster::PowerCut => up.kill(),
                Disaster::LostMetadata => up.lose_stores_and_restore(),
            }
            mount.process().kill();
            match disaster {
                Disaster::PowerCut => closed.load(Ordering::Relaxed),
                Disaster::LostMetadata => before_backup,
            }
        });
        drop(mount);
        if let Disaster::PowerCut = disaster {
            disk.cut_power();
        }
        up = Up::start(&data);
        let ctl = up.ctl().in_folder(folder.path());
        until_moved(&ctl, &format!("/{round}/{}", promised - 1));
        // `get` warns about the file that was open when the mount was killed.
        let _ = ctl.run(["get", "-r", &format!("/{round}"), &format!("got{round}")]).code(0);
        for number in 0..promised {
            let found = fs::read(folder.path().join(format!("got{round}/{number}"))).unwrap();
            assert!(found == contents(number), "file {number} of {promised} after {disaster:?}");
        }
        ctl.ok("verify -r /");
    }
    up.ctl().assert_clean();
    up.stop();
}
