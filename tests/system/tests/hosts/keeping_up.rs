//! Checks that collection keeps up with writers and is cheap, and that the health status reports when it
//! falls behind (GC-10, GC-11).
//!
//! The two ignored tests are benchmarks and need a release build. `docs/internals/hacking.md` has their
//! commands.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use eggs_client::{Client, Replace, SmallFile};
use eggs_tests::{
    Ctl, Daemons, Process, TOO_LONG, Up, metric, run, runtime, scratch, sized, until, until_upgraded,
};
use serde_json::Value;

/// Timeout for the collector on a busy machine.
const LIMIT: Duration = Duration::from_secs(120);
/// How long the clusters of these tests keep everything, in seconds.
const GRACE: u64 = 4;

fn status(ctl: &Ctl) -> Value {
    ctl.ok("gc status --json").json()
}

fn freed(ctl: &Ctl) -> u64 {
    status(ctl)["freed_names"].as_u64().unwrap()
}

/// Sets a policy, and waits until the janitor has visited all existing directories.
fn set_policy(up: &Up, words: &str) {
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    runtime.block_on(until_upgraded(&client));
    up.ctl().ok(&format!("policy set {words} --now"));
    until("the job of the policy is done", 10 * LIMIT, || {
        let jobs = runtime.block_on(client.cluster_map()).unwrap().jobs;
        jobs.iter().all(|job| job.progress.as_ref().is_some_and(|progress| progress.done)).then_some(())
    });
}

/// Pauses or resumes collection through the client, because `gc run` would also start a job.
fn pause(up: &Up, paused: bool) {
    runtime().block_on(async {
        let client = up.client().await;
        client.pause_collection(paused).await.unwrap();
        let reported = client.wait_for(LIMIT, |map| {
            (map.janitor.as_ref()?.tasks.iter().any(|task| task.paused) == paused).then_some(())
        });
        reported.await.unwrap().expect("the janitor reports whether it has paused");
    });
}

fn until_due(ctl: &Ctl, directory: &str, names: usize) {
    until("all are due", LIMIT, || {
        let due = ctl.ok(&format!("gc run --dry-run --json {directory}")).json();
        (due.as_array().unwrap().len() >= names).then_some(())
    });
}

/// Puts files of 100 bytes into a directory, which is made if it is missing.
async fn fill(client: &Client, path: &str, files: u64) {
    let file = |n| SmallFile {
        name: format!("file-{n}").into(),
        contents: vec![b'e'; 100].into(),
        replace: Replace::File,
        ..SmallFile::default()
    };
    client.mkdir_all(path).await.unwrap();
    for put in client.directory(path).await.unwrap().put_many((0..files).map(file).collect()).await {
        put.unwrap();
    }
}

/// `versions=0` makes everything deleted due immediately. If a visit leaves something in a directory, the
/// next visit is a day later.
#[test]
fn deleted_tree_is_collected_in_one_visit() {
    const LEVELS: usize = 60;
    let folder = scratch();
    let up = Up::start_to_collect_after(&folder.path().join("data"), GRACE);
    let ctl = up.ctl();
    let runtime = runtime();
    ctl.ok("mkdir /d");
    set_policy(&up, "/d keep=30d versions=0");
    pause(&up, true);
    let client = runtime.block_on(up.client());
    let mut path = "/d".to_owned();
    for level in 0..LEVELS {
        // The first deletion in each directory precedes the deletions below it, so that directory is also
        // visited first.
        (0..2).for_each(|_| runtime.block_on(fill(&client, &path, 1)));
        path.push_str("/below");
        // The entries of these directories are on another shard.
        if level % 20 == 10 {
            ctl.ok(&format!("mkdir --spread {path}"));
        }
    }
    ctl.ok("rm -r /d/below");
    ctl.ok("rm /d/file-0");
    let names = 3 * LEVELS - 1;
    until_due(&ctl, "/d", names);
    pause(&up, false);
    until("nothing is left", LIMIT, || {
        (ctl.ok("ls --dead --json /d").json() == Value::Array(vec![])).then_some(())
    });
    until("all were counted", LIMIT, || (freed(&ctl) == names as u64).then_some(()));
    ctl.assert_clean();
    up.stop();
}

/// The cost of collecting a name is mostly its share of a consensus command.
#[test]
fn collection_uses_one_command_per_directory_and_batches_large_ones() {
    const DIRECTORIES: u64 = 200;
    const LARGE: u64 = 10_000;
    let folder = scratch();
    let up = Up::start_to_collect_after(&folder.path().join("data"), GRACE);
    let ctl = up.ctl();
    let runtime = runtime();
    ctl.ok("mkdir /d");
    set_policy(&up, "/d keep=0s");
    pause(&up, true);
    let client = runtime.block_on(up.client());
    runtime.block_on(fill(&client, "/d/tree", LARGE));
    (0..DIRECTORIES).for_each(|n| runtime.block_on(fill(&client, &format!("/d/tree/{n}"), 5)));
    ctl.ok("rm -r /d/tree");
    let names = LARGE + 6 * DIRECTORIES + 1;
    until_due(&ctl, "/d", names as usize);
    let commands = || metric(up.address(), "eggs_consensus_commands_total", "") as u64;
    let before = commands();
    pause(&up, false);
    until("all are gone", LIMIT, || (freed(&ctl) == names).then_some(()));
    let commands = commands() - before;
    // The bound allows for the smallest batches, and for second visits to the two parent directories.
    assert!(commands <= DIRECTORIES + LARGE / 32 + 50, "{commands} commands for {names} names");
    ctl.assert_clean();
    up.stop();
}

/// The collector removes nothing while it cannot ask the coordinator for its transactions.
#[test]
fn health_reports_when_collection_is_behind() {
    const BEHIND: &str = "behind: `eggsctl gc status` shows";
    let folder = scratch();
    let mut daemons = Daemons::start(folder.path());
    let ctl = daemons.ctl();
    runtime().block_on(async { until_upgraded(&daemons.client().await).await });
    let _janitor =
        Process::spawn("janitor", daemons.command("janitor").args(["--collect-interval", "100ms"]));
    ctl.run_with(["put", "-", "/f"], b"1").ok();
    ctl.ok("rm /f");
    daemons.kill("crossdir");
    ctl.ok("gc run /");
    until("it is behind", LIMIT, || (status(&ctl)["falls_behind"] == true).then_some(()));
    for command in ["status", "doctor"] {
        let said = ctl.run([command]).text();
        assert!(said.contains(BEHIND), "{command}: {said}");
    }
    let late = || metric(daemons.shuckle(), "eggs_shuckle_collection_late_seconds", "");
    until("the registry's metric has it", LIMIT, || (late() > 0.0).then_some(()));
    daemons.launch("crossdir");
    until("it has caught up", LIMIT, || (!ctl.run(["status"]).text().contains(BEHIND)).then_some(()));
}

/// JA-15
#[test]
fn three_janitors_share_collection_and_take_over_from_a_dead_one() {
    const JANITORS: [&str; 3] = ["janitor-a", "janitor-b", "janitor-c"];
    const DIRECTORIES: u64 = 24;
    const FILES: u64 = 5;
    let folder = scratch();
    let runtime = runtime();
    let mut daemons = Daemons::start_to_collect_after(folder.path(), 1);
    let ctl = daemons.ctl();
    let client = runtime.block_on(daemons.client());
    runtime.block_on(until_upgraded(&client));
    for janitor in JANITORS {
        daemons.launch_with(janitor, &["--collect-interval", "200ms"]);
    }
    let map = || runtime.block_on(client.cluster_map()).unwrap();
    // The index of each janitor's share, once `count` of them have one.
    let shares = |count: usize| {
        until("the janitors have their shares", LIMIT, || {
            let members = map().janitor?.members.into_iter();
            let shares = members.filter_map(|member| Some((member.host, member.upkeep_share?.index)));
            Some(shares.collect::<BTreeMap<_, _>>()).filter(|shares| shares.len() == count)
        })
    };
    let indexes = shares(3);
    ctl.ok("mkdir /d");
    let paths = (0..DIRECTORIES).map(|n| format!("/d/{n}")).collect::<Vec<_>>();
    ctl.ok(&format!("mkdir --spread {}", paths.join(" ")));
    let fill_all = || paths.iter().for_each(|path| runtime.block_on(fill(&client, path, FILES)));
    fill_all();
    ctl.ok("policy set /d keep=0s --now");
    until("all have done their parts of the policy's job", LIMIT, || {
        map().jobs.iter().all(|job| job.progress.as_ref().is_some_and(|progress| progress.done)).then_some(())
    });
    let collected = |daemons: &Daemons, janitor: &str| {
        metric(daemons.address(janitor), "eggs_janitor_collected_entries_total", "") as u64
    };
    fill_all();
    until("the status adds up all shares", LIMIT, || (freed(&ctl) == DIRECTORIES * FILES).then_some(()));
    let shard = |path: &String| runtime.block_on(client.directory(path.as_str())).unwrap().inode().shard();
    let shards = paths.iter().map(shard).collect::<Vec<_>>();
    for janitor in JANITORS {
        let own = shards.iter().filter(|shard| u32::from(shard.0) % 3 == indexes[janitor]).count() as u64;
        assert_eq!(collected(&daemons, janitor), own * FILES, "{janitor}");
    }
    let of_two = |daemons: &Daemons| collected(daemons, JANITORS[0]) + collected(daemons, JANITORS[1]);
    let before = of_two(&daemons);
    daemons.kill(JANITORS[2]);
    fill_all();
    shares(2);
    until("the others have collected all", LIMIT, || {
        (of_two(&daemons) >= before + DIRECTORIES * FILES).then_some(())
    });
    for path in &paths {
        until("no old version is left", LIMIT, || {
            (ctl.ok(&format!("ls --dead --json {path}")).json() == Value::Array(vec![])).then_some(())
        });
        assert_eq!(ctl.names(path).len() as u64, FILES);
    }
}

/// Runs a command for as long as it takes.
fn long(ctl: &Ctl, words: &str) {
    drop(run(&mut ctl.command(words.split(' ')), b"", 100 * TOO_LONG).code(0));
}

/// Creates a directory tree named `tree` in a local folder.
fn local_tree(folder: &Path, directories: u64, files: u64) {
    for directory in (0..directories).map(|n| folder.join(format!("tree/{n}"))) {
        std::fs::create_dir_all(&directory).unwrap();
        (0..files).for_each(|n| std::fs::write(directory.join(format!("file-{n}")), [b'e'; 100]).unwrap());
    }
}

/// Creates files below `/loaded`, a thousand in each directory, unless they already exist.
async fn load(client: &Client, files: u64) {
    const WRITERS: u64 = 4;
    let writer = async |first: u64| {
        for directory in (first..files / 1000).step_by(WRITERS as usize) {
            let path = format!("/loaded/{directory}");
            if client.resolve(format!("{path}/file-999")).await.is_err() {
                fill(client, &path, 1000).await;
            }
        }
    };
    tokio::join!(writer(0), writer(1), writer(2), writer(3));
}

/// Returns one pass of a writer workload, to be run in a loop. Each pass returns the number of names that it
/// deleted or replaced.
fn writer(kind: &str, up: &Up, folder: &Path) -> Box<dyn Fn() -> u64 + Send> {
    let ctl = up.ctl().in_folder(folder);
    let (directories, files) = match kind {
        "versions" | "trees" => (1000, 10),
        "directory" => (1, 10_000),
        "name" => (1, 1),
        _ => panic!("EGGS_TEST_WRITER is versions, trees, directory or name, not '{kind}'"),
    };
    local_tree(folder, directories, files);
    long(&ctl, "put -r tree /steady/tree");
    match kind {
        "trees" => Box::new(move || {
            long(&ctl, "rm -r /steady/tree");
            long(&ctl, "put -r tree /steady/tree");
            directories * (files + 1) + 1
        }),
        "name" => {
            let runtime = runtime();
            let client = runtime.block_on(up.client());
            Box::new(move || {
                (0..100).map(|_| runtime.block_on(fill(&client, "/steady/tree/0", 1))).count() as u64
            })
        }
        _ => Box::new(move || {
            long(&ctl, "put -r tree /steady/tree");
            directories * files
        }),
    }
}

#[test]
#[ignore = "takes twenty minutes"]
fn collection_backlog_stays_bounded_under_a_steady_writer() {
    const SAMPLE: Duration = Duration::from_secs(30);
    /// The collector works as hard as it can when it is 90 s late. No name may wait for longer than this many
    /// samples.
    const SAMPLES_LATE_MAX: usize = 8;
    let folder = scratch();
    let seconds = Duration::from_secs(sized("EGGS_TEST_SECONDS", 1200));
    let data = std::env::var_os("EGGS_TEST_DATA").map_or_else(|| folder.path().join("data"), PathBuf::from);
    let up = Up::start_to_collect_with(&data, GRACE, &[]);
    let ctl = up.ctl();
    let files = sized("EGGS_TEST_FILES", 100_000);
    let began = Instant::now();
    ctl.ok("mkdir -p --spread /loaded");
    runtime().block_on(async { load(&up.client().await, files).await });
    println!("{files} files are there after {} s", began.elapsed().as_secs());
    // Leftovers from an earlier run would count as collected.
    if ctl.names("/").iter().any(|name| name == "steady") {
        long(&ctl, "rm -r /steady");
        long(&ctl, "purge /steady --yes");
    }
    ctl.ok("mkdir /steady");
    set_policy(&up, "/steady keep=1s");
    let pass =
        writer(&std::env::var("EGGS_TEST_WRITER").unwrap_or("versions".to_owned()), &up, folder.path());
    let collected = || metric(up.address(), "eggs_janitor_collected_entries_total", "") as u64;
    let died = AtomicU64::new(0);
    let first = collected();
    let began = Instant::now();
    let mut samples = VecDeque::from([(0, 0)]);
    std::thread::scope(|scope| {
        let died = &died;
        let writing = scope.spawn(move || {
            while began.elapsed() < seconds {
                died.fetch_add(pass(), Ordering::Relaxed);
            }
        });
        while began.elapsed() < seconds && !writing.is_finished() {
            std::thread::sleep(SAMPLE);
            let now = (died.load(Ordering::Relaxed), collected() - first);
            let status = status(&ctl);
            let last = samples[samples.len() - 1];
            let waiting = now.0.saturating_sub(now.1);
            let [dying, going] = [now.0 - last.0, now.1 - last.1].map(|names| names / SAMPLE.as_secs());
            let second = began.elapsed().as_secs();
            let late = &status["seconds_late"];
            println!(
                "{second:>5} s: {waiting:>8} names wait, {late} s late; {dying:>6} die and {going:>6} go in a second"
            );
            assert_ne!(status["falls_behind"], true, "{status}");
            samples.push_back(now);
            if samples.len() > SAMPLES_LATE_MAX {
                let (died_then, _) = samples.pop_front().unwrap();
                assert!(now.1 >= died_then, "{} names are gone, and {died_then} had died long ago", now.1);
            }
        }
    });
    let died = died.into_inner();
    until("all are gone", 2 * LIMIT, || (collected() - first >= died).then_some(()));
    println!("all {died} names are gone after {} s", began.elapsed().as_secs());
    up.stop();
}

/// Returns the CPU seconds used by a process, and by its exited children.
fn cpu_seconds(process: u32) -> [f64; 2] {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap();
    // The fields after the name are fixed, and count hundredths of a second (proc(5)).
    let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
    [11, 13]
        .map(|at| fields[at..at + 2].iter().map(|ticks| ticks.parse::<f64>().unwrap()).sum::<f64>() / 100.0)
}

#[test]
#[ignore = "measures"]
fn collecting_a_name_costs_about_twice_as_much_as_removing_it() {
    /// Changes are written to sled within seconds.
    const SETTLED: Duration = Duration::from_secs(8);
    let folder = scratch();
    let runtime = runtime();
    let mut up = Up::start_to_collect_with(&folder.path().join("data"), GRACE, &[]);
    let ctl = up.ctl();
    let client = runtime.block_on(up.client());
    let cluster = up.process().id();
    let files = sized("EGGS_TEST_FILES", 500_000);
    let in_each = sized("EGGS_TEST_FILES_IN_EACH", 40);
    let names = files / in_each * (in_each + 1) + 1;
    ctl.ok("mkdir /d");
    set_policy(&up, "/d keep=1s");
    pause(&up, true);
    (0..files / in_each).for_each(|n| runtime.block_on(fill(&client, &format!("/d/tree/{n}"), in_each)));
    let micros_for_each = |work: &dyn Fn()| {
        let before = cpu_seconds(cluster)[0];
        work();
        std::thread::sleep(SETTLED);
        (cpu_seconds(cluster)[0] - before) * 1e6 / names as f64
    };
    std::thread::sleep(SETTLED);
    let commands_before = cpu_seconds(std::process::id())[1];
    let in_cluster = micros_for_each(&|| long(&ctl, "rm -r /d/tree"));
    let in_command = (cpu_seconds(std::process::id())[1] - commands_before) * 1e6 / names as f64;
    let began = Instant::now();
    let collected = micros_for_each(&|| {
        runtime.block_on(client.pause_collection(false)).unwrap();
        while metric(up.address(), "eggs_janitor_collected_entries_total", "") < names as f64 {
            std::thread::sleep(Duration::from_secs(5));
        }
    });
    let seconds = (began.elapsed() - SETTLED).as_secs();
    let ratio = collected / (in_cluster + in_command);
    println!(
        "{names} names. `rm -r`: {in_cluster:.0} µs for each in the cluster, and {in_command:.0} µs in eggsctl"
    );
    println!("collected in {seconds} s: {collected:.0} µs for each, {ratio:.1} times as much");
    assert!(ratio < 3.0);
    up.stop();
}
