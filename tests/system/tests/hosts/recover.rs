//! Tests of recovery after all hosts but one have permanently lost their metadata.

use eggs_tests::{
    Ctl, Hosts, HostsConfig, Outcome, Process, TOO_LONG, bytes, program, remove_folder, run, runtime,
    scratch, seed, until, until_upgraded,
};

use crate::hosts::loans::lose_loan;

const FILES: u64 = 40;
const LEFT: usize = 2;

fn recover(hosts: &Hosts, arguments: &[&str]) -> Outcome {
    let mut command = program("eggsctl");
    run(command.arg("recover").arg(hosts.folder(LEFT)).args(arguments), b"", TOO_LONG)
}

fn prints(outcome: &Outcome, words: &[&str]) {
    let text = outcome.text();
    assert!(words.iter().all(|word| text.contains(word)), "not all of {words:?} in: {text}");
}

/// Copies `/lender` to another shard, and leaves the cluster as if the loan had not reached the last host.
fn copy_without_loan(hosts: &Hosts) {
    runtime().block_on(async {
        let client = hosts.client().await;
        until_upgraded(&client).await;
        hosts.ctl().run_with(["put", "-", "/lender"], &bytes(2_000_000, 2)).ok();
        hosts.ctl().ok("cp /lender /a/b/copy");
        let lender = client.resolve("/lender").await;
        let copy = client.resolve("/a/b/copy").await;
        lose_loan(&client, lender.unwrap(), copy.unwrap()).await;
    });
}

/// Checks that no purged file is freed until the janitor's fsck has restored the shared references (loans).
/// Returns the janitor.
fn purges_wait_for_fsck(hosts: &Hosts) -> Process {
    let ctl = hosts.ctl();
    ctl.ok("rm /lender /a/f1");
    assert_eq!(ctl.ok("purge --yes --json /").json()["shared_files"], 2);
    let mut janitor = program("eggs-janitor");
    janitor.args([
        "--listen",
        "127.0.0.1:0",
        "--garbage-interval",
        "1s",
        "--shuckle",
        &hosts.shuckles()[LEFT],
    ]);
    let janitor = Process::spawn("janitor", janitor.arg("--secret-file").arg(hosts.secret()));
    janitor.wait_for("fsck", 2 * TOO_LONG, |line| line.contains("restored=1 findings=0").then_some(()));
    let report = ctl.assert_clean();
    assert!(report["loans_restored"] == 0 && report["nameless_files"] == 1, "{report}");
    ctl.ok("rm /a/f2");
    assert_eq!(ctl.ok("purge --yes --json /").json()["shared_files"], 0);
    janitor
}

#[test]
fn last_host_recovers_alone_and_others_rejoin() {
    seed();
    let folder = scratch();
    let mut hosts = Hosts::start(folder.path(), HostsConfig::new(3));
    let ctl = hosts.ctl();
    ctl.ok("mkdir -p /a/b");
    for n in 0..FILES {
        ctl.run_with(["put", "-", &format!("/a/f{n}")], &bytes(1000, n)).ok();
    }
    copy_without_loan(&hosts);
    ctl.run_with(["put", "-", "/large"], &bytes(3_000_000, 1)).ok();
    hosts.wait_until_whole();
    recover(&hosts, &[]).refused(&["in use"]);

    // Names that were acknowledged without this host would be lost.
    hosts.kill_host(LEFT);
    recover(&hosts, &["--lost", "host-1,host-2", "--yes"]).refused(&["it is not lost"]);
    hosts.kill_all();
    for host in 0..LEFT {
        for part in ["shuckle", "shard", "crossdir"] {
            remove_folder(hosts.data(host, part));
        }
    }
    prints(&recover(&hosts, &[]).ok(), &["host-1", "host-2", "258"]);
    recover(&hosts, &["--lost", "nobody"]).refused(&["host-1, host-2"]);
    prints(&recover(&hosts, &["--lost", "host-1", "--yes"]).ok(), &["258 groups have a majority"]);
    prints(&recover(&hosts, &["--lost", "host-1,host-2"]).ok(), &["With --yes", "files over 64 KiB"]);
    let done = recover(&hosts, &["--lost", "host-1,host-2", "--yes", "--json"]).ok().json();
    assert_eq!((&done["alone"], &done["recovered"]), (&258.into(), &true.into()));
    let repeated: [&[&str]; 2] = [&[], &["--lost", "host-1,host-2", "--yes"]];
    for again in repeated {
        prints(&recover(&hosts, again).ok(), &["nothing has to be recovered"]);
    }

    hosts.launch_host(LEFT);
    until("an answer", TOO_LONG, || (ctl.run(["ls", "/a"]).code == Some(0)).then_some(()));
    for n in 0..FILES {
        assert!(ctl.ok(&format!("cat /a/f{n}")).stdout == bytes(1000, n), "file {n}");
    }
    until("doctor forbids to start the lost hosts as they were", TOO_LONG, || {
        let report = ctl.run(["doctor"]).text();
        let is_named = [1, 2].iter().all(|n| report.contains(&format!("host-{n} is no longer a voter")));
        is_named.then(|| assert!(!report.contains("if the host is intact"), "{report}"))
    });
    let status = ctl.ok("status").text();
    assert!(!status.contains("never"), "{status}");
    ctl.ok("mkdir -p /c/d/e");
    ctl.ok("mv /a/f0 /c/d/f0");
    ctl.run_with(["put", "-", "/c/new"], &bytes(1000, FILES)).ok();
    // Keep the janitor running, because a cluster that has lost its janitor does not count as healthy.
    let janitor = purges_wait_for_fsck(&hosts);

    for host in 0..LEFT {
        hosts.launch_host(host);
    }
    hosts.wait_until_whole();
    drop(janitor);
    hosts.kill_host(LEFT);
    assert!(ctl.ok("cat /large").stdout == bytes(3_000_000, 1));
    assert!(ctl.ok("cat /a/b/copy").stdout == bytes(2_000_000, 2));
    assert!(ctl.ok("cat /c/new").stdout == bytes(1000, FILES));
    assert_eq!(ctl.names("/c/d"), ["e", "f0"]);
    ctl.assert_clean();

    hosts.kill_host(0);
    until("doctor says how to go on without a quorum", TOO_LONG, || {
        let outcome = ctl.run(["doctor", "--timeout", "3s"]);
        let is_said = ["no quorum", "`eggsctl recover`"].iter().all(|words| outcome.stderr.contains(words));
        is_said.then(|| drop(outcome.code(3)))
    });
    let port = eggs_testkit::reserve_port();
    let nowhere = Ctl::new(port).run(["doctor", "--timeout", "1s"]).code(3);
    assert!(!nowhere.stderr.contains("recover"), "no registry runs there: {}", nowhere.stderr);
}
