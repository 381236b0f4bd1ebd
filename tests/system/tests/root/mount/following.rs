//! Tests of what another host sees of a file before its writer closes it, and which changes an open file
//! follows (MT-17).

use std::fs::{self, File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;
use std::process::Command;

use eggs_tests::{Process, TOO_LONG, Up, bytes, scratch, until};

use super::writing::script;
use super::{names, two_mounts};

/// Runs a test with the same directory in two mounts.
fn on_two_hosts(options: &[&str], test: impl FnOnce(&Path, &Path)) {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let [one, other] = two_mounts(up.address(), folder.path(), options);
    test(one.path(), other.path());
    other.stop();
    one.stop();
    up.stop();
}

fn append(path: &Path, line: &str) {
    OpenOptions::new().append(true).create(true).open(path).unwrap().write_all(line.as_bytes()).unwrap();
}

/// Continues reading like `tail -f`, and asserts that `expected` comes next.
#[track_caller]
fn assert_next(mut file: &File, expected: &str) {
    let mut read = String::new();
    until(expected, TOO_LONG, || {
        file.read_to_string(&mut read).unwrap();
        (read.len() >= expected.len()).then_some(())
    });
    assert_eq!(read, expected);
}

#[test]
fn open_file_follows_appends_but_not_rewrites() {
    on_two_hosts(&["--meta-ttl", "0"], |here, there| {
        append(&here.join("log"), "first\n");
        let mut tail = File::open(there.join("log")).unwrap();
        let number = tail.metadata().unwrap().ino();
        assert_next(&tail, "first\n");
        for n in 0..9 {
            let line = format!("line {n}\n").repeat(1 + 200 * n);
            append(&here.join("log"), &line);
            // A listing or an open may meet the new version first.
            match n % 3 {
                0 => assert_eq!(names(there), ["log"]),
                1 => assert!(fs::read_to_string(there.join("log")).unwrap().ends_with(&line)),
                _ => {}
            }
            assert_next(&tail, &line);
            assert_eq!(fs::metadata(there.join("log")).unwrap().ino(), number);
        }

        fs::rename(here.join("log"), here.join("log.1")).unwrap();
        append(&here.join("log"), "another file\n");
        append(&here.join("log.1"), "rotated\n");
        assert_next(&tail, "rotated\n");

        let size = tail.metadata().unwrap().len();
        let rewritten = bytes(200_000, 1);
        fs::write(here.join("log.1"), &rewritten).unwrap();
        append(&here.join("log.1"), "more\n");
        assert_eq!((tail.metadata().unwrap().len(), tail.read(&mut [0]).unwrap()), (size, 0));
        assert!(fs::read(there.join("log.1")).unwrap().starts_with(&rewritten));
    });
}

#[test]
fn a_log_that_both_hosts_append_to_is_followed() {
    on_two_hosts(&[], |here, there| {
        let here = here.join("log");
        let there = there.join("log");
        append(&here, "first\n");
        let tail = File::open(&there).unwrap();
        assert_next(&tail, "first\n");
        for _ in 0..2 {
            append(&here, "far\n");
            append(&there, "near\n");
            assert_next(&tail, "far\nnear\n");
            append(&here, "far again\n");
            assert_next(&tail, "far again\n");
        }
    });
}

#[test]
fn growing_log_is_visible_before_close_but_a_copy_is_not() {
    on_two_hosts(&[], |here, there| {
        let long = "an earlier line\n".repeat(200_000);
        fs::write(here.join("long"), &long).unwrap();
        let mut copy = File::create(here.join("copy")).unwrap();
        let logs = [File::create(here.join("new")), OpenOptions::new().append(true).open(here.join("long"))]
            .map(Result::unwrap);
        let tails = ["new", "long"].map(|name| File::open(there.join(name)).unwrap());
        assert_next(&tails[1], &long);
        for line in ["epoch 1\n", "epoch 2\n"] {
            copy.write_all(&long.as_bytes()[..32 << 10]).unwrap();
            logs.iter().for_each(|mut log| log.write_all(line.as_bytes()).unwrap());
            tails.iter().for_each(|tail| assert_next(tail, line));
        }
        assert!(fs::read(there.join("copy")).unwrap().is_empty());
        drop(copy);
        assert_eq!(fs::read(there.join("copy")).unwrap().len(), 64 << 10);
    });
}

#[test]
fn the_first_line_replaces_an_older_log_unless_the_job_is_killed() {
    on_two_hosts(&[], |here, there| {
        let shows = |text: &str| {
            until(text, TOO_LONG, || (fs::read_to_string(there.join("log")).unwrap() == text).then_some(()));
        };
        fs::write(here.join("log"), "yesterday\n").unwrap();
        let modified = fs::metadata(here.join("log")).unwrap().modified().unwrap();
        let mut job = Command::new("sh");
        job.args(["-c", r#"exec >"$0"; echo started; exec sleep 1000"#]).arg(here.join("log"));
        let mut job = Process::spawn("job", &mut job);
        shows("started\n");
        job.kill();
        shows("yesterday\n");
        assert_eq!(File::open(there.join("log")).unwrap().metadata().unwrap().modified().unwrap(), modified);
    });
}

/// Kernels before 6.16 do not wait for the pages of a mapping.
#[test]
fn mmap_writes_are_stored_when_the_program_exits() {
    on_two_hosts(&[], |here, there| {
        for byte in 1..=5u8 {
            script("mapping.py", &[&here.join("f"), Path::new(&byte.to_string())]).ok();
            assert!(
                fs::read(there.join("f")).unwrap() == [[byte; 4096], [0; 4096]].concat().repeat(128),
                "{byte}"
            );
        }
    });
}

#[test]
fn open_log_keeps_attributes_set_by_another_host() {
    on_two_hosts(&["--meta-ttl", "0"], |here, there| {
        let mut log = OpenOptions::new().append(true).create(true).open(here.join("log")).unwrap();
        let there = there.join("log");
        log.write_all(b"first\n").unwrap();
        assert_next(&File::open(&there).unwrap(), "first\n");
        log.sync_all().unwrap();
        fs::set_permissions(&there, fs::Permissions::from_mode(0o600)).unwrap();
        chown(&there, Some(7), None).unwrap();
        for _ in 0..3 {
            log.write_all(b"more\n").unwrap();
            log.sync_all().unwrap();
            let found = fs::metadata(&there).unwrap();
            assert_eq!((found.mode() & 0o777, found.uid()), (0o600, 7));
        }
    });
}

#[test]
fn open_log_keeps_showing_appends_after_it_moves_to_another_shard() {
    on_two_hosts(&["--meta-ttl", "0"], |here, there| {
        let mut log = here.join("log");
        append(&log, "first\n");
        let tail = File::open(there.join("log")).unwrap();
        assert_next(&tail, "first\n");
        for directory in ["a", "b"].map(|name| here.join(name)) {
            fs::create_dir(&directory).unwrap();
            fs::rename(log, directory.join("log")).unwrap();
            log = directory.join("log");
            append(&log, "moved\n");
            assert_next(&tail, "moved\n");
        }
    });
}
