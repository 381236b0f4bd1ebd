//! Tests of closing an open cluster, both while it is in use and after an upgrade.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use eggs_client::{Client, ClusterSecret, CreateOptions, Options};
use eggs_daemon::Secret;
use eggs_tests::{
    Ctl, Daemons, OtherUser, TOO_LONG, Up, bytes, checkout, runtime, scratch, unpack, until, until_upgraded,
};
use tokio::runtime::Runtime;

use super::NOT_LET_IN;

const SIZE: usize = 100_000;

fn is_closed(ctl: &Ctl) -> bool {
    ctl.ok("status --json").json()["access"]["closed"].as_bool().expect("whether it is closed")
}

/// Stores a file through the library and reads it back.
fn use_library(runtime: &Runtime, client: &Client, name: &str, round: u64) {
    let path = format!("/{name}-{round}");
    let contents = bytes(SIZE, round);
    runtime.block_on(async {
        let stored = client.put_bytes(&path, contents.clone().into(), &CreateOptions::default()).await;
        stored.unwrap_or_else(|error| panic!("{path}: {error}"));
        let file = client.open(&path).await.unwrap_or_else(|error| panic!("{path}: {error}"));
        assert!(file.read_all(SIZE as u64).await.expect("contents")[..] == contents[..], "{path}");
    });
}

/// Stores a file through `eggsctl` and reads it back.
fn use_commands(ctl: &Ctl, name: &str, round: u64) {
    let path = format!("/{name}-{round}");
    let contents = bytes(SIZE, round);
    ctl.run_with(["put", "-", &path], &contents).ok();
    assert!(ctl.run(["cat", &path]).ok().stdout == contents, "{path}");
}

/// Guard that stops the client programs when dropped, even if the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn clients_keep_working_while_the_cluster_starts_to_require_logins() {
    let ann = OtherUser::new();
    let stranger = OtherUser::new();
    let folder = scratch();
    let mut daemons = Daemons::start(folder.path());
    let ctl = daemons.ctl().with_secret(daemons.secret());
    let ann = daemons.ctl().run_by(&ann);
    let stranger = daemons.ctl().run_by(&stranger);
    let _ = ann.run(["login", &ctl.add_user("ann", "writer")]).code(0);
    stranger.ok("mkdir /by-a-stranger");
    assert!(!is_closed(&ctl));

    let runtime = runtime();
    let secret = Secret::load(&daemons.secret()).expect("a secret").to_bytes();
    let options =
        Options { secret: Some(ClusterSecret::new(secret)), ..Options::new(daemons.shuckle().to_string()) };
    let with_secret = runtime.block_on(Client::connect(options)).expect("connect");
    let of_local_user = runtime.block_on(daemons.client());
    let programs: [&(dyn Fn(u64) + Sync); 3] = [
        &|round| use_library(&runtime, &with_secret, "secret", round),
        &|round| use_library(&runtime, &of_local_user, "local", round),
        &|round| use_commands(&ann, "login", round),
    ];
    let stop = AtomicBool::new(false);
    let rounds = [const { AtomicU64::new(0) }; 3];
    std::thread::scope(|scope| {
        let _stop = Stop(&stop);
        for (program, round) in programs.into_iter().zip(&rounds) {
            let stop = &stop;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    program(round.load(Ordering::Relaxed));
                    round.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let all_go_on = |when: &str| {
            let before = rounds.each_ref().map(|round| round.load(Ordering::Relaxed));
            let is_on =
                || rounds.iter().zip(before).all(|(round, old)| round.load(Ordering::Relaxed) > old + 1);
            until(&format!("work of all programs {when}"), TOO_LONG, || is_on().then_some(()));
        };
        all_go_on("before");
        let closed = ctl.run(["close", "--yes"]).code(0).text();
        assert!(!closed.contains("A new secret"), "no earlier version has sent it: {closed}");
        until("a stranger is refused", TOO_LONG, || {
            (stranger.run(["ls", "/"]).code == Some(1)).then_some(())
        });
        all_go_on("after it");
        // Every service has learned of the change by now, and connections have been re-established.
        all_go_on("later");
    });
    assert!(is_closed(&ctl));

    for name in Daemons::names() {
        daemons.kill(name);
    }
    for name in Daemons::names() {
        daemons.launch(name);
    }
    daemons.wait_until_healthy();
    stranger.refused("ls /", &NOT_LET_IN);
    use_commands(&ann, "login-again", 0);
}

#[test]
fn cluster_of_an_earlier_version_requires_no_login_until_an_admin_closes_it() {
    let user = OtherUser::new();
    let folder = scratch();
    let data = folder.path().join("one-stopped");
    unpack(&checkout().join("tests/compat/0.1.0/stored.tar.zst"), "one-stopped", &data);
    let up = Up::start(&data);
    runtime().block_on(async { until_upgraded(&up.client().await).await });
    let theirs = up.ctl().run_by(&user);
    let names = theirs.names("/");
    assert!(names.contains(&"tree".to_owned()), "{names:?}");
    theirs.ok("mkdir /by-a-stranger");
    assert!(!is_closed(&theirs));
    // The status tells users which command to run.
    let status = theirs.ok("status").text();
    assert!(status.contains("eggsctl close"), "{status}");
    assert_ne!(theirs.run(["close", "--yes"]).code, Some(0), "this needs the secret");
    theirs.ok("ls /by-a-stranger");

    let closed = up.ctl().with_secret(data.join("secret")).run(["close", "--yes"]).code(0).text();
    // Anyone who captured the secret earlier can still forge any pass.
    let last = closed.lines().next_back().expect("a line");
    assert!(last.contains("unencrypted") && last.contains("A new secret"), "{closed}");
    theirs.refused("ls /", &NOT_LET_IN);
    up.kill();
    let up = Up::start(&data);
    up.ctl().run_by(&user).refused("ls /", &NOT_LET_IN);
    assert!(is_closed(&up.ctl()));
    assert!(up.ctl().names("/").contains(&"by-a-stranger".to_owned()));
    up.stop();
}
