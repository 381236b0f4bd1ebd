//! Tests a cluster that starts after a month without power (ADR 0085). A preloaded library fakes the date and
//! the kernel's clock synchronization status for the process. The machine's own clock is not changed.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use eggs_tests::{Process, TOO_LONG, Up, run, scratch, until};

const LIBRARY: &str = r#"
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/timex.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME) time->tv_sec -= 86400L * atoi(getenv("DAYS_AGO"));
    return result;
}

int adjtimex(struct timex *state) {
    state->maxerror = access(getenv("SYNCHRONIZED_FILE"), F_OK) == 0 ? 1000 : 16000000;
    return 0;
}
"#;

fn start(folder: &Path, days_ago: u32) -> Up {
    let data = folder.join("data");
    let mut command = Up::command(&data, &[]);
    command.env("LD_PRELOAD", folder.join("clock.so"));
    command.env("DAYS_AGO", days_ago.to_string());
    command.env("SYNCHRONIZED_FILE", folder.join("synchronized"));
    Up::ready(Process::spawn("up", &mut command), &data)
}

#[test]
fn new_files_get_the_right_date_once_the_clock_is_synchronized() {
    let folder = scratch();
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-xc", "-", "-o"]).arg(folder.path().join("clock.so"));
    run(&mut compiler, LIBRARY.as_bytes(), TOO_LONG).ok();
    start(folder.path(), 31).stop();

    let up = start(folder.path(), 0);
    let ctl = up.ctl();
    let status = || ctl.run(["status"]).text();
    let advice = ["or the cluster was off for that long", "run `eggsctl gc run --trust-clock` now"];
    until("status names the next step", TOO_LONG, || {
        let status = status();
        advice.iter().all(|words| status.contains(words)).then_some(())
    });

    fs::write(folder.path().join("synchronized"), "").unwrap();
    let before = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    ctl.run_with(["put", "-", "/new"], b"new").ok();
    let created_at = ctl.ok("stat /new --json").json()["created_at_ns"].as_u64().unwrap();
    assert!(u128::from(created_at) >= before.as_nanos());
    until("the doubt ends without a command", TOO_LONG, || {
        let status = status();
        (status.contains("was down for 31 days") && !status.contains("jumped")).then_some(())
    });
    up.stop();
}
