//! Tests that a change transfers only the changed data and that a copy transfers none, measured in the bytes
//! that a mount sends to and fetches from disks.

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::PathBuf;

use eggs_tests::{Ctl, MountedDirectory, TOO_LONG, Up, bytes, get, reserve_port, scratch, until};
use rustix::fs::{FallocateFlags, SeekFrom, copy_file_range, fallocate, seek};

const MIB: usize = 1 << 20;
const STORED: &str = "eggs_client_block_written_bytes_total";
const FETCHED: &str = "eggs_client_block_read_bytes_total";

/// One mount writes, and another one reads.
struct Hosts {
    ctl: Ctl,
    here: PathBuf,
    there: PathBuf,
    metrics: SocketAddr,
}

impl Hosts {
    fn run(test: impl FnOnce(&Hosts)) {
        let folder = scratch();
        let up = Up::start(&folder.path().join("data"));
        let here = folder.path().join("one");
        let there = folder.path().join("other");
        let metrics = reserve_port();
        // Files are streamed from 4 MiB on.
        let one = MountedDirectory::start(
            up.address(),
            &here,
            &["--metrics", &metrics.to_string(), "--staging-size", "16MiB"],
        );
        let other = MountedDirectory::start(up.address(), &there, &[]);
        test(&Hosts { ctl: up.ctl(), here, there, metrics });
        other.stop();
        one.stop();
        up.ctl().assert_clean();
        up.stop();
    }

    /// Returns how much `work` increases a counter of the writing mount.
    fn count(&self, counter: &str, work: impl FnOnce()) -> usize {
        let value = || -> usize {
            let page = get(self.metrics, "/metrics").body;
            let series = page.lines().filter(|line| line.starts_with(counter));
            series.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()).sum()
        };
        let before = value();
        work();
        value() - before
    }

    /// Writes a file. Returns its contents, and the bytes that they take with their parity.
    fn write(&self, name: &str, size: usize) -> (Vec<u8>, usize) {
        let contents = bytes(size, size as u64);
        let stored = self.count(STORED, || fs::write(self.here.join(name), &contents).unwrap());
        assert!(stored >= size, "{stored}");
        (contents, stored)
    }

    fn open(&self, name: &str) -> File {
        OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(self.here.join(name))
            .unwrap()
    }

    #[track_caller]
    fn assert_has(&self, name: &str, contents: &[u8]) {
        assert!(fs::read(self.there.join(name)).unwrap() == contents, "{name} on the other host");
        assert!(fs::read(self.here.join(name)).unwrap() == contents, "{name}");
    }
}

fn patch(file: &File, contents: &mut Vec<u8>, offset: usize, data: &[u8]) {
    file.write_all_at(data, offset as u64).unwrap();
    contents.resize(contents.len().max(offset + data.len()), 0);
    contents[offset..][..data.len()].copy_from_slice(data);
}

fn copy(from: &File, at: usize, to: &File, offset: usize, length: usize) {
    assert_eq!(
        copy_file_range(from, Some(&mut (at as u64)), to, Some(&mut (offset as u64)), length),
        Ok(length)
    );
}

#[test]
fn change_stores_only_the_changed_data() {
    Hosts::run(|hosts| {
        let (mut contents, whole) = hosts.write("f", 8 * MIB);
        let stored = hosts.count(STORED, || {
            for _ in 0..10 {
                OpenOptions::new()
                    .append(true)
                    .open(hosts.here.join("f"))
                    .unwrap()
                    .write_all(b"line\n")
                    .unwrap();
                contents.extend(b"line\n");
            }
            let file = hosts.open("f");
            for n in 0..20 {
                patch(&file, &mut contents, n * 397 % 2048 * 4096, &bytes(4096, n as u64));
                file.sync_all().unwrap();
            }
        });
        assert!(stored < MIB, "{stored}");
        hosts.assert_has("f", &contents);

        let stored = hosts.count(STORED, || {
            let mut file = hosts.open("streamed");
            file.write_all(&contents).unwrap();
            patch(&file, &mut contents, 8, b"a header");
        });
        assert!(stored < whole + MIB, "{stored} of {whole}");
        hosts.assert_has("streamed", &contents);
    });
}

#[test]
fn holes_beside_data_are_not_stored() {
    Hosts::run(|hosts| {
        let mut contents = vec![0; 24 * MIB];
        let stored = hosts.count(STORED, || {
            let file = hosts.open("image");
            fallocate(&file, FallocateFlags::empty(), 0, contents.len() as u64).unwrap();
            (0..12).for_each(|n| patch(&file, &mut contents, n * MIB, &bytes(16384, n as u64)));
            file.sync_all().unwrap();
            fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 4096, 3 << 19).unwrap();
            contents[4096..][..3 << 19].fill(0);
        });
        assert!(stored < 2 * MIB, "{stored}");
        hosts.assert_has("image", &contents);
        let file = File::open(hosts.there.join("image")).unwrap();
        assert_eq!(
            (seek(&file, SeekFrom::Hole(0)), seek(&file, SeekFrom::Data(4096))),
            (Ok(4096), Ok(2 << 20))
        );
    });
}

#[test]
fn du_does_not_count_holes() {
    const PART: usize = 128 << 10;
    const GIB: u64 = 1 << 30;
    Hosts::run(|hosts| {
        hosts.ctl.ok("mkdir /on /off");
        hosts.ctl.ok("policy set /off share=off");
        let assert_parts = |name: &str, parts: usize| {
            let used = |file: File| file.metadata().unwrap().blocks() as usize * 512;
            assert_eq!(used(File::open(hosts.there.join(name)).unwrap()), parts * PART, "{name}");
        };
        for share in ["on", "off"] {
            let name = &format!("{share}/image");
            let write = |offset: u64| hosts.open(name).write_all_at(&bytes(PART, offset), offset).unwrap();
            hosts.open(name).set_len(GIB).unwrap();
            assert_parts(name, 0);
            for n in 0..5 {
                write(n * GIB / 8);
                assert_parts(name, n as usize + 1);
            }
            write(GIB / 8);
            assert_parts(name, 5);
            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(hosts.open(name), punch, GIB / 16, GIB / 8).unwrap();
            assert_parts(name, 4);
            hosts.ctl.ok(&format!("cp /{name} /{name}.copy"));
            assert_parts(&format!("{name}.copy"), 4);
            hosts.open(name).set_len(GIB / 3).unwrap();
            assert_parts(name, 2);
        }
        // `tar --sparse` would not read a file without blocks.
        let open = hosts.open("unpublished");
        open.write_all_at(b"x", GIB).unwrap();
        assert_eq!(open.metadata().unwrap().blocks(), 1);
    });
}

#[test]
fn copy_shares_data_across_shards_and_with_snapshots() {
    Hosts::run(|hosts| {
        let (contents, _) = hosts.write("f", 3 * MIB);
        hosts.ctl.ok("snapshot create before /");
        let copy = |from: &str, to: &str| {
            let to = hosts.here.join(to);
            fs::create_dir_all(to.parent().unwrap()).unwrap();
            fs::copy(hosts.here.join(from), to).unwrap();
        };
        let stored = hosts.count(STORED, || {
            // Directories at the top are spread over the shards.
            copy("f", "a/f");
            copy("a/f", "b/f");
            fs::remove_file(hosts.here.join("f")).unwrap();
            copy(".eggs/at/before/f", "c/f");
        });
        assert_eq!(stored, 0);

        hosts.ctl.ok("mkdir /plain");
        hosts.ctl.ok("policy set /plain share=off");
        assert!(hosts.count(STORED, || copy("b/f", "plain/f")) >= contents.len());
        ["a/f", "b/f", "c/f", "plain/f"].iter().for_each(|name| hosts.assert_has(name, &contents));
    });
}

#[test]
fn copy_includes_earlier_writes_that_are_not_yet_stored() {
    Hosts::run(|hosts| {
        let mut source = bytes(6 * MIB, 1);
        let mut target = Vec::new();
        let mut from = hosts.open("from");
        let to = hosts.open("to");
        // Part of the source is streamed, part is staged, and part is a hole.
        from.write_all(&source).unwrap();
        patch(&from, &mut source, MIB + 5, b"changed");
        patch(&from, &mut source, 7 * MIB, b"end");
        let stored = hosts.count(STORED, || {
            patch(&to, &mut target, 0, &[1; 5000]);
            copy(&from, 7, &to, 100, source.len() - 7);
            target.splice(100.., source[7..].iter().copied());
            patch(&from, &mut source, MIB + 5, b"too late");
            patch(&to, &mut target, 2 * MIB, b"on top");
            for at in [3, MIB + 11] {
                copy(&to, at, &to, at + 4 * MIB + 1, 2 * MIB);
                target.resize(target.len().max(at + 6 * MIB + 1), 0);
                target.copy_within(at..at + 2 * MIB, at + 4 * MIB + 1);
                assert!(fs::read(hosts.here.join("to")).unwrap() == target);
                to.sync_all().unwrap();
            }
            drop((from, to));
        });
        assert!(stored < MIB, "{stored}");
        hosts.assert_has("from", &source);
        hosts.assert_has("to", &target);
    });
}

#[test]
fn changes_to_a_replaced_large_file_can_be_undeleted() {
    Hosts::run(|hosts| {
        hosts.open("f").set_len(1 << 30).unwrap();
        let file = hosts.open("f");
        file.write_all_at(b"changed", 500).unwrap();
        fs::write(hosts.there.join("new"), "another file").unwrap();
        fs::rename(hosts.there.join("new"), hosts.there.join("f")).unwrap();
        file.sync_all().unwrap_err();
        drop(file);
        let kept =
            until("the changes", TOO_LONG, || File::open(hosts.there.join(".eggs/dead/f.unfinished")).ok());
        let mut read = [0; 7];
        kept.read_exact_at(&mut read, 500).unwrap();
        assert_eq!((&read, kept.metadata().unwrap().len()), (b"changed", 1 << 30));
    });
}

#[test]
fn page_reads_of_a_writable_file_have_bounded_read_amplification() {
    Hosts::run(|hosts| {
        let contents = bytes(3 * MIB, 1);
        fs::write(hosts.there.join("f"), &contents).unwrap();
        let file = hosts.open("f");
        let fetched = hosts.count(FETCHED, || {
            for (n, expected) in contents.chunks(4096).enumerate().rev() {
                let mut page = [0; 4096];
                file.read_exact_at(&mut page, n as u64 * 4096).unwrap();
                assert!(page == expected, "page {n}");
            }
        });
        assert!((3 * MIB..30 * MIB).contains(&fetched), "{fetched}");
    });
}
