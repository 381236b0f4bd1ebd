//! Tests of large files. A change copies the file, which takes no more memory than for a small file, and no
//! file is refused while the cluster has free space.

use std::fs::{self, File, OpenOptions};
use std::io::{Seek as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use eggs_tests::{MountedDirectory, TOO_LONG, Up, bytes, forget_peak, peak_bytes, scratch, until};
use rustix::fs::{FallocateFlags, fallocate};

const MIB: usize = 1 << 20;
/// Memory limit for writing one version while reading another sequentially. Each part includes the program's
/// own memory, as in `limits.rs`.
const COPY_MIB_MAX: usize = (2 * (64 + 32) + 64) + ((32 + 8) * 3 / 2 * 2 + 64);
/// A file size that exceeds the memory limit.
const LARGE_MIB: usize = COPY_MIB_MAX * 5 / 4;

#[test]
fn a_change_in_the_middle_of_a_large_file_takes_little_memory() {
    let folder = scratch();
    let local = folder.path().join("local");
    let part = bytes(MIB, 1);
    let mut file = File::create(&local).unwrap();
    (0..LARGE_MIB).for_each(|_| file.write_all(&part).unwrap());
    drop(file);
    let up = Up::start(&folder.path().join("data"));
    up.ctl().in_folder(folder.path()).ok("put local /large");
    fs::remove_file(&local).unwrap();

    let mut mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
    let process = mount.process().id();
    forget_peak(process);
    let file = OpenOptions::new().read(true).write(true).open(mount.path().join("large")).unwrap();
    let middle = LARGE_MIB / 2 * MIB;
    file.write_all_at(b"changed", middle as u64).unwrap();
    file.sync_all().unwrap();
    let peak = peak_bytes(process).unwrap() as usize / MIB;
    println!("a change in the middle of {LARGE_MIB} MiB took {peak} MiB");
    assert!(peak <= COPY_MIB_MAX, "at most {COPY_MIB_MAX} MiB");
    drop(file);

    let changed = File::open(mount.path().join("large")).unwrap();
    assert_eq!(changed.metadata().unwrap().len(), (LARGE_MIB * MIB) as u64);
    for (at, begins) in [(0, &part[..7]), (middle, &b"changed"[..]), ((LARGE_MIB - 1) * MIB, &part[..7])] {
        let mut found = vec![0; MIB];
        changed.read_exact_at(&mut found, at as u64).unwrap();
        assert!(found[..7] == *begins && found[7..] == part[7..], "at {at}");
    }
    drop(changed);
    mount.stop();
    up.stop();
}

#[test]
fn sequential_writes_never_reach_the_local_disk() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &[]);
    // The staging directory is recreated as soon as anything is staged on disk.
    let staging = folder.path().join("m.cache/staging");
    fs::remove_dir(&staging).unwrap();
    for (size, step) in [(3 * MIB + 1, 8000), (18 * MIB, MIB)] {
        let contents = bytes(size, 1);
        let mut file = File::create(mount.path().join("file")).unwrap();
        contents.chunks(step).for_each(|part| file.write_all(part).unwrap());
        drop(file);
        assert!(up.ctl().ok("cat /file").stdout == contents && !staging.exists(), "{size} bytes");
    }
    let file = File::create(mount.path().join("file")).unwrap();
    [100, 0].into_iter().for_each(|at| file.write_all_at(b"back", at).unwrap());
    assert!(staging.exists());
    drop(file);
    mount.stop();
    up.stop();
}

#[test]
fn third_large_copy_waits_until_one_of_two_streaming_uploads_ends() {
    /// Files longer than this are streamed to the cluster while they are written.
    const STREAMED_MIB: usize = 16;
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let room = (2 * STREAMED_MIB * MIB).to_string();
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &["--staging-size", &room]);
    let part = bytes(MIB, 1);
    let others = ["one", "other"].map(|name| {
        let mut file = File::create(mount.path().join(name)).unwrap();
        (0..=STREAMED_MIB).for_each(|_| file.write_all(&part).unwrap());
        file
    });
    let third = mount.path().join("third");
    let written = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let copying = scope.spawn(|| {
            let mut file = File::create(&third).unwrap();
            for _ in 0..4 * STREAMED_MIB {
                file.write_all(&part).unwrap();
                written.fetch_add(1, Ordering::Relaxed);
            }
        });
        until("a copy that waits", TOO_LONG, || {
            let before = written.load(Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(500));
            (before >= STREAMED_MIB && written.load(Ordering::Relaxed) == before).then_some(())
        });
        drop(others);
        copying.join().unwrap();
    });
    assert!(fs::read(&third).unwrap() == part.repeat(4 * STREAMED_MIB));
    mount.stop();
    up.stop();
}

#[test]
fn sequentially_written_files_can_exceed_the_staging_size() {
    const PARTS: usize = 24;
    const LENGTH: u64 = (PARTS * MIB) as u64;
    type Begin = fn(&mut File);
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &["--staging-size", "8M"]);
    let beginnings: [(&str, Begin); 8] = [
        ("plain", |_| {}),
        ("allocated", |file| fallocate(file, FallocateFlags::empty(), 0, LENGTH).unwrap()),
        ("zeroed", |file| fallocate(file, FallocateFlags::ZERO_RANGE, 0, LENGTH).unwrap()),
        ("too-long", |file| file.set_len(2 * LENGTH).unwrap()),
        ("synced", |file| file.write_all(b"header").and_then(|()| file.sync_all()).unwrap()),
        ("allocated-synced", |file| file.set_len(LENGTH + 5).and_then(|()| file.sync_all()).unwrap()),
        ("trailer", |file| file.write_all_at(b"trailer", LENGTH + 5).unwrap()),
        ("again", |file| file.write_all(&[7; 5 * MIB]).and_then(|()| file.rewind()).unwrap()),
    ];
    for (name, begin) in beginnings {
        for syncs_at in [None, Some(PARTS / 2)] {
            let [mounted, local] = [mount.path(), folder.path()].map(|directory| {
                let path = directory.join(format!("{name}-{syncs_at:?}"));
                let mut file = File::create(&path).unwrap();
                begin(&mut file);
                for n in 0..PARTS {
                    file.write_all(&vec![n as u8 + 1; MIB]).unwrap_or_else(|error| panic!("{name}: {error}"));
                    if syncs_at == Some(n) {
                        file.sync_all().unwrap();
                    }
                }
                file.sync_all().unwrap();
                path
            });
            let stored = up.ctl().ok(&format!("cat /{name}-{syncs_at:?}")).stdout;
            assert!(stored == fs::read(&local).unwrap(), "{}", mounted.display());
            fs::remove_file(local).unwrap();
        }
    }
    mount.stop();
    up.stop();
}
