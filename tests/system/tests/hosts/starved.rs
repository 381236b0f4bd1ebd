//! A cluster that is short of CPU becomes slow, but does not fail (ADR 0033).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eggs_tests::{Up, bytes, scratch, sized};
use rustix::process::{Pid, Signal, kill_process};

/// The cluster gets `1 / CORE_PARTS` of a core. The soak sets `EGGS_TEST_CORE_PARTS=10`. A development build
/// needs several times the CPU of a release build, so a tenth of a slow core would be too close to its limit
/// for a test that must never fail by chance.
const CORE_PARTS: u64 = 5;
/// The unit of the CPU times in /proc.
const CLOCK_TICK: Duration = Duration::from_millis(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Startup timeout, which only serves to end a hung test. A development build starts in about a minute.
const START_MAX: Duration = Duration::from_secs(600);

/// Limits the CPU time of a process with SIGSTOP and SIGCONT, until it is dropped. Unlike a cgroup, this
/// needs no privileges.
struct Throttle {
    is_done: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Throttle {
    fn new(process: u32) -> Throttle {
        let is_done = Arc::new(AtomicBool::new(false));
        let done = Arc::clone(&is_done);
        Throttle { is_done, thread: Some(std::thread::spawn(move || throttle(process, &done))) }
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        self.is_done.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn throttle(process: u32, is_done: &AtomicBool) {
    let pid = Pid::from_raw(process.cast_signed()).expect("a process id");
    let core_parts = u32::try_from(sized("EGGS_TEST_CORE_PARTS", CORE_PARTS)).expect("a small number");
    let mut paid_until = Instant::now();
    let mut charged = Duration::ZERO;
    while !is_done.load(Ordering::Relaxed)
        && let Some(used) = cpu_time(process)
    {
        // An idle process saves up no more than one tick.
        paid_until = paid_until.max(Instant::now().checked_sub(CLOCK_TICK * core_parts).expect("uptime"));
        paid_until += used.saturating_sub(charged) * core_parts;
        charged = used;
        if let Some(debt) = paid_until.checked_duration_since(Instant::now()) {
            let _ = kill_process(pid, Signal::STOP);
            std::thread::sleep(debt);
            let _ = kill_process(pid, Signal::CONT);
        }
        std::thread::sleep(CHECK_INTERVAL);
    }
}

/// Returns the user and system time of all threads, or `None` once the process is gone.
fn cpu_time(process: u32) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    Some(CLOCK_TICK * times.map(|ticks| ticks.parse::<u32>().ok()).sum::<Option<u32>>()?)
}

#[test]
fn three_hosts_start_and_serve_on_a_fraction_of_a_core() {
    let folder = scratch();
    let data = folder.path().join("data");
    let process = Up::spawn(&data, &["--replicas", "3"]);
    let throttle = Throttle::new(process.id());
    let up = Up::ready_within(process, &data, START_MAX);
    // How long a command takes depends on the machine's cores, so the user's own limit must not end it.
    let ctl = up.ctl().with_variables(&[("EGGS_TIMEOUT", "100".to_owned())]);

    let contents = bytes(300_000, 1);
    std::thread::scope(|scope| {
        scope.spawn(|| ctl.run_with(["put", "-", "/file"], &contents).ok());
        scope.spawn(|| ctl.ok("mkdir /directory"));
    });
    assert_eq!(ctl.ok("cat /file").stdout, contents);

    drop(throttle);
    assert_eq!(ctl.names("/"), ["directory", "file"]);
    up.stop();
}
