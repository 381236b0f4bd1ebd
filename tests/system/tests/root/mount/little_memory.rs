//! A mount in a small cgroup slows down, and is not killed (MT-12).

use std::fs::{self, File};
use std::io::{Read as _, Seek as _, Write as _};
use std::path::Path;

use eggs_tests::{MemoryCgroup, MountedDirectory, Readiness, TOO_LONG, Up, bytes, peak_bytes, scratch};

const MIB: usize = 1 << 20;
/// The number of programs that read each file. Each program reads a different part.
const READERS: usize = 2;

/// Returns one MiB of a file. No two files or parts are alike.
fn part(random: &[u8], file: usize, number: usize) -> &[u8] {
    &random[file * 1000 + number..][..MIB]
}

fn write(path: &Path, random: &[u8], file: usize, mib: usize) {
    let mut output = File::create(path).unwrap();
    (0..mib).for_each(|number| output.write_all(part(random, file, number)).unwrap());
    output.sync_all().unwrap();
}

fn check(path: &Path, random: &[u8], file: usize, parts: std::ops::Range<usize>) {
    let mut input = File::open(path).unwrap();
    // The kernel has kept the pages that were written, and the mount would see no read.
    rustix::fs::fadvise(&input, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    input.seek_relative((parts.start * MIB) as i64).unwrap();
    let mut found = vec![0; MIB];
    for number in parts {
        input.read_exact(&mut found).unwrap();
        assert!(found == part(random, file, number), "MiB {number} of {}", path.display());
    }
}

/// Writes all files concurrently, and reads each as soon as it is written. `files` has the number of files of
/// each length in MiB. Returns the peak of the mount's memory in MiB, which includes the pages of its
/// program.
fn peak_mib_under_load(limit_mib: u64, files: [(usize, usize); 3]) -> u64 {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let mountpoint = folder.path().canonicalize().unwrap().join("m");
    fs::create_dir(&mountpoint).unwrap();
    let cgroup = MemoryCgroup::new(limit_mib << 20);
    let mut command = up.ctl().command(["mount", "--foreground", "--cache-dir"]);
    cgroup.confine(command.arg(folder.path().join("cache")).arg(&mountpoint));
    let mut mount =
        MountedDirectory::start_program(&mut command, &mountpoint, Readiness::Printed, 10 * TOO_LONG);

    let random = &bytes(2 * MIB, 1);
    let lengths = files.into_iter().flat_map(|(count, mib)| std::iter::repeat_n(mib, count));
    std::thread::scope(|scope| {
        for (file, mib) in lengths.enumerate() {
            let path = mountpoint.join(file.to_string());
            scope.spawn(move || {
                write(&path, random, file, mib);
                let readers = READERS.min(mib);
                for reader in 0..readers {
                    let path = path.clone();
                    let share = mib / readers;
                    scope.spawn(move || check(&path, random, file, reader * share..(reader + 1) * share));
                }
            });
        }
    });

    let peak = peak_bytes(mount.process().id()).unwrap();
    println!("the mount took {} MiB", peak >> 20);
    mount.stop();
    up.ctl().assert_clean();
    up.stop();
    peak >> 20
}

#[test]
fn parallel_writers_and_readers_fit_into_256_mib() {
    let peak = peak_mib_under_load(256, [(3, 48), (3, 6), (8, 1)]);
    // A development build has about 80 MiB of code in memory, which the cluster has loaded outside the
    // cgroup.
    assert!(peak < 256 + 32);
}

#[test]
fn three_long_copies_and_many_short_ones_fit_into_512_mib() {
    // The longest files have over two spans of the default length, and only two of them get a stream.
    let peak = peak_mib_under_load(512, [(3, 160), (6, 12), (24, 1)]);
    // The rest is for the caches of names, which this load does not fill.
    assert!(peak < 384);
}
