//! Tests of `eggsctl lock`, `eggsctl key` and the library's guards, with holders and clusters that die or
//! stall.

use std::process::Command;
use std::time::Duration;

use eggs_client::{Refusal, Replace};
use eggs_proto::lease::shard_of;
use eggs_proto::pb;
use eggs_tests::{
    Ctl, Hosts, HostsConfig, Process, TOO_LONG, Up, binary, bytes, rounds, run, runtime, scratch, until,
};
use rustix::process::Signal;

/// A TTL that is short enough to wait for, and long enough to be renewed on a busy machine.
const BRIEF: &str = "--ttl 10s";
/// Script that starts a child process and runs until it gets TERM.
const HOLD: &str =
    "trap 'echo told; exit 7' TERM; sleep 600 & echo holds $EGGS_FENCE $! ${EGGS_SLOT:-0}; wait";

fn script(ctl: &Ctl, words: &str, script: &str) -> Command {
    ctl.command(words.split_whitespace().chain(["--", "sh", "-c", script]))
}

struct Holder {
    process: Process,
    number: u64,
    child: u64,
    slot: u64,
}

impl Holder {
    fn start(ctl: &Ctl, words: &str) -> Holder {
        Holder::once_granted(Holder::ask(ctl, words))
    }

    fn ask(ctl: &Ctl, words: &str) -> Process {
        Process::spawn(words, &mut script(ctl, words, HOLD))
    }

    fn once_granted(process: Process) -> Holder {
        let said: Vec<u64> = process.wait_for("a grant", TOO_LONG, |line| {
            line.strip_prefix("holds ")?.split(' ').map(|word| word.parse().ok()).collect()
        });
        // Wait until the child has become `sleep`. Until then, it is a shell that may drop a signal.
        let name = || std::fs::read_to_string(format!("/proc/{}/comm", said[1])).ok();
        until("a child", TOO_LONG, || name().filter(|name| name == "sleep\n"));
        Holder { process, number: said[0], child: said[1], slot: said[2] }
    }

    fn stop(mut self) {
        self.process.signal(Signal::TERM);
        self.ends_with(Some(7));
    }

    fn ends_with(&mut self, code: Option<i32>) {
        assert_eq!(self.process.wait(TOO_LONG).code(), code, "{}", self.process.said());
        until("the end of its child", TOO_LONG, || {
            std::fs::read_link(format!("/proc/{}/exe", self.child)).err()
        });
    }
}

fn wait_for_output(process: &Process, words: &str) {
    process.wait_for(words, TOO_LONG, |line| line.contains(words).then_some(()));
}

fn is_taken(ctl: &Ctl, words: &str) {
    ctl.refused(&format!("lock --wait 0 {words} -- true"), &["locked by process"]);
}

#[test]
fn counter_under_a_lock_loses_no_increments() {
    let folder = scratch();
    let rounds = rounds(3);
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    // The first commands race to create the file, and each one replaces the file that it has locked.
    let add = r#"echo $EGGS_FENCE >> numbers; echo $(($("$CTL" cat /n) + 1)) | "$CTL" put - /n"#;
    std::thread::scope(|scope| {
        let add =
            |_| drop(run(script(&ctl, "lock /n", add).env("CTL", binary("eggsctl")), b"", TOO_LONG).code(0));
        (0..4).for_each(|_| drop(scope.spawn(move || (0..rounds).for_each(add))));
    });
    assert_eq!(ctl.ok("cat /n").text(), format!("{}\n", 4 * rounds));
    let numbers = std::fs::read_to_string(folder.path().join("numbers")).unwrap();
    assert!(numbers.lines().is_sorted_by(|a, b| a < b), "{numbers}");
    ctl.assert_clean();
    up.stop();
}

#[test]
fn lock_command_supports_slots_shared_locks_exit_codes_and_terminals() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let [first, second] = [0, 1].map(|_| Holder::start(&ctl, "lock --slots 2 /l"));
    let third = Holder::ask(&ctl, "lock --slots 2 /l");
    is_taken(&ctl, "--slots 2 /l");
    ctl.refused("lock --wait 200ms /l -- true", &["locked by process"]);
    first.stop();
    let third = Holder::once_granted(third);
    assert_eq!((second.slot, third.slot), (1, 0));
    [second, third].into_iter().for_each(Holder::stop);

    let reader = Holder::start(&ctl, "lock --shared /l");
    for words in ["lock --shared --wait 0 /l -- true", "mkdir /d", "mv /l /d/moved", "ln -s d/moved /link"] {
        ctl.ok(words);
    }
    is_taken(&ctl, "/link");
    reader.stop();

    ctl.refused("lock /d -- true", &["is a directory"]);
    ctl.refused("lock /no/l -- true", &["/no: no such file"]);
    for (words, code) in [("-- /no", 127), ("-- /", 126), ("--ttl 10ms -- true", 2), ("", 2), ("-- true", 0)]
    {
        let _ = ctl.with(&format!("lock --wait 0 /l {words}"), &[]).code(code);
    }
    assert_eq!(run(&mut script(&ctl, "lock /l", "cat; kill $$"), b"in", TOO_LONG).code(143).text(), "in");
    let mut typist =
        ctl.command(["lock", "/outer", "--", "python3", "-c", include_str!("leases/terminal.py")]);
    run(typist.arg(binary("eggsctl")), b"", TOO_LONG).ok();
    up.stop();
}

#[test]
fn dead_or_stalled_holders_lose_their_locks() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    let alive = runtime.block_on(client.lock("/a").lifetime(Duration::from_secs(10)).take()).unwrap();
    let [mut killed, mut stopped] =
        ["/k", "/s"].map(|path| Holder::start(&ctl, &format!("lock {BRIEF} {path}")));
    killed.process.send_kill();
    killed.ends_with(None);
    stopped.process.hold();
    let next = ["lock /k", "lock /s"].map(|words| Holder::start(&ctl, words));
    assert!(next[0].number > killed.number && next[1].number > stopped.number);
    stopped.process.signal(Signal::CONT);
    stopped.ends_with(Some(1));
    wait_for_output(&stopped.process, "lost while the command ran");
    is_taken(&ctl, "/s");
    // This lock was taken first, so it has survived only through renewals.
    runtime.block_on(alive.release()).unwrap();
    up.stop();
}

#[test]
fn outage_stops_commands_run_under_a_lock_but_loses_no_locks() {
    let folder = scratch();
    let runtime = runtime();
    let mut hosts = Hosts::start(folder.path(), HostsConfig::new(3));
    let ctl = hosts.ctl();
    let client = runtime.block_on(hosts.client());
    let patient = Holder::start(&ctl, "lock --ttl 10m /patient");
    let waiter = Holder::ask(&ctl, "lock --timeout 5m /patient");
    let watch = Process::spawn("watch", &mut ctl.command(["key", "watch", "/k"]));
    let guard = runtime.block_on(client.lock("/guard").lifetime(Duration::from_secs(10)).take()).unwrap();
    let mut worker = Holder::start(&ctl, &format!("key put {BRIEF} /k v"));
    wait_for_output(&watch, "put\t/k");
    hosts.kill_all();
    // The worker tries to release its key for one lease lifetime, so both leases are past their deadlines by
    // the time it exits.
    worker.ends_with(Some(1));
    wait_for_output(&worker.process, "told");
    assert!(!guard.is_held());
    (0..3).for_each(|host| hosts.spawn_host(host));
    wait_for_output(&watch, "rm\t/k");
    runtime.block_on(client.make("/guard").replace(Replace::File).fence(guard.fence()).file("x")).unwrap();
    runtime.block_on(guard.release()).unwrap();
    is_taken(&ctl, "/patient");
    patient.stop();
    Holder::once_granted(waiter).stop();
}

#[test]
fn keys_are_set_compared_watched_and_expire() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir /d");
    let first = ctl.ok("key put --if-absent /d/a one").text();
    let watch = Process::spawn("watch", &mut ctl.command(["key", "watch", "--json", "/d/"]));
    wait_for_output(&watch, first.trim());
    ctl.refused("key put --if-absent /d/a two", &["key exists"]);
    let second =
        ctl.run_with(["key", "put", "--json", "--if", first.trim(), "/d/a", "-"], b"\xff\0").ok().json();
    ctl.refused(&format!("key rm --if {first} /d/a"), &["changed"]);
    ctl.run_with(["key", "put", "/d/a", "-"], &[0; 4097]).refused(&["cannot exceed 4096 bytes"]);
    assert_eq!(ctl.ok("key get /d/a").stdout, b"\xff\0");
    assert_eq!(ctl.ok("key ls --json /d").json()[0]["number"], second["number"]);
    wait_for_output(&watch, r#""value_hex":"ff00""#);
    ctl.ok("key put --ttl 1s /d/a brief");
    wait_for_output(&watch, r#""removed":true"#);

    Holder::start(&ctl, "key put /d/a mine").stop();
    ctl.refused("key get /d/a", &["no such key"]);
    let mut replaced = Holder::start(&ctl, "key put --ttl 1h /d/a mine");
    ctl.ok("key put /d/a theirs");
    replaced.ends_with(Some(1));

    ctl.ok("rmdir /d");
    ctl.refused("key get /d/a", &["/d: no such file"]);
    ctl.ok("undelete /d");
    assert_eq!(ctl.ok("key get /d/a").text(), "theirs");
    ctl.ok("key rm /d/a");
    ctl.refused("key rm /d/a", &["no such key"]);
    ctl.assert_clean();
    up.stop();
}

#[test]
fn fencing_token_is_valid_only_while_its_lock_is_held() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    runtime().block_on(async {
        let client = up.client().await;
        let guard = client.lock("/l").lifetime(Duration::from_secs(3600)).take().await.unwrap();
        let fence = guard.fence();
        let save = |size| client.make("/l").replace(Replace::File).fence(fence.clone()).file(bytes(size, 1));
        for size in [1, 100_000] {
            save(size).await.unwrap();
            let refused = client.lock("/l").wait(Duration::ZERO).take().await.unwrap_err();
            assert_eq!(refused.refusal(), Some(Refusal::Busy));
        }
        drop(guard);
        client.lock("/l").wait(TOO_LONG).take().await.unwrap().release().await.unwrap();
        for size in [2, 200_000] {
            assert!(save(size).await.unwrap_err().is_lease_lost());
        }
        let file = client.stat("/l").await.unwrap();
        assert_eq!(file.size, 100_000);

        // A waiter must not end up holding the lock of a file that was removed while it waited.
        let mount = client.lease(shard_of(file.identity), TOO_LONG, "a mount", true).await.unwrap();
        let lock = pb::FileLock { identity: file.identity, kind: 0, range: Some(pb::LockRange::whole(true)) };
        mount.set_lock(pb::LockAction::Try, lock).await.unwrap();
        let remove = async {
            while mount.news(0).await.unwrap().wanted.is_empty() {}
            client.unlink("/l").await.unwrap();
            mount.end().await.unwrap();
        };
        let _guard = tokio::join!(client.lock("/l").take(), remove).0.unwrap();
        is_taken(&up.ctl(), "/l");
    });
    up.stop();
}
