//! Tests that an idle cluster lets its data drives sleep. System calls are counted with strace, because a
//! library may sync without updating any metric.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use eggs_tests::{Process, TOO_LONG, Up, bytes, scratch, until};

/// How long the drives must stay idle. This is longer than the backup interval.
const REST: Duration = Duration::from_secs(11);
const CALLS: &str = "--trace=fsync,fdatasync,syncfs,sync_file_range,pwrite64,pwritev,fallocate,ftruncate";

#[test]
fn an_idle_cluster_neither_writes_nor_flushes_its_disks() {
    let folder = scratch();
    let trace = folder.path().join("trace");
    let up = Up::start(&folder.path().join("data"));
    let mut command = Command::new("strace");
    command
        .args(["-f", "-y", "--quiet=exit", "--signal=none", CALLS, "-p", &up.id().to_string(), "-o"])
        .arg(&trace);
    let mut strace = Process::spawn("strace", &mut command);
    strace.wait_for("its start", TOO_LONG, |line| line.contains("attached").then_some(()));
    up.ctl().run_with(["put", "-", "/f"], &bytes(300_000, 1)).ok();
    up.ctl().back_up();

    let mut calls = String::new();
    let mut called_at = Instant::now();
    until("the drives rest", TOO_LONG, || {
        let all = fs::read_to_string(&trace).unwrap();
        let found = all.lines().filter(|call| call.contains("/disks/")).collect::<String>();
        if found != calls {
            calls = found;
            called_at = Instant::now();
        }
        (called_at.elapsed() > REST).then_some(())
    });
    for written in ["/segments/", "/backup/"] {
        assert!(calls.contains(written), "{written}: {calls}");
    }
    strace.kill();
    up.stop();
}
