//! Tests that no login can remove data from a locked snapshot (BK-7). An admin tries every method, both with
//! `eggsctl` and with raw requests that bypass the library's checks.

use eggs_client::Client;
use eggs_proto::access::Role;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{InodeId, flags, pb};
use eggs_tests::{
    Ctl, TOO_LONG, Up, bytes, runtime, scratch, until, until_hard_links_are_allowed, until_level,
    write_private,
};
use serde_json::Value;

use super::needs::{deaths, request_purge};
use super::plain::Plain;
use super::rights::limited;

/// A file size at which a copy shares the original's bytes.
const SIZE: usize = 70_000;
/// The files of the snapshot `safe`, in `/near/d`. All have the same contents.
const FILES: [&str; 5] = ["copy", "linked", "moved", "plain", "sub/inner"];
const NAMES_LOCK: &str = "the snapshot safe is locked until 20";

/// Runs several commands, which must succeed but may print warnings.
fn run_all(ctl: &Ctl, commands: &str) {
    commands.split("; ").for_each(|command| drop(ctl.run(command.split(' ')).code(0)));
}

fn listed(ctl: &Ctl, name: &str) -> Option<Value> {
    let all = ctl.ok("snapshot ls --json").json();
    all.as_array()?.iter().find(|row| row["name"].as_str().is_some_and(|own| own.starts_with(name))).cloned()
}

/// Locks a snapshot. Checks that only a cluster admin can do so, and that a lock can only be extended.
fn lock(admin: &Ctl, ann: &Ctl) {
    ann.refused("snapshot create own /auto --for 1d --locked", &["locking snapshots needs the role admin"]);
    ann.refused("policy set /auto locked=off", &["admin in the whole cluster"]);
    for (options, missing) in [("--locked", "--for"), ("--locked --for 2y", "--yes")] {
        let said = admin.run(format!("snapshot create safe /near/d {options}").split(' ')).code(2).stderr;
        assert!(said.contains(missing), "{said}");
    }
    let create = |options: &str| admin.ok(&format!("snapshot create safe /near/d --json {options}")).json();
    assert_eq!(create("")["locked_until"], Value::Null);
    let long = create("--at safe --for 30d --locked");
    assert!(long["locked_until"].is_string() && long["until"].is_null(), "{long}");
    assert_eq!(create("--at safe --for 1h --locked"), long);
    assert_eq!(listed(admin, "safe"), Some(long));
    assert!(admin.ok("snapshot ls /near/d").text().contains("(locked until 20"));
}

/// Tries the registry requests that are refused to a login while a lock exists.
async fn attack_registry(thief: &Plain, client: &Client, directory: InodeId) {
    let disk = client.cluster_map().await.unwrap().block_services[0].id;
    let flag =
        |set| Op::SetFlags(pb::SetFlags { block_services: vec![disk], set, clear: 0, ..Default::default() });
    let delete = pb::DeletePin { name: "safe".to_owned(), directory: directory.0, ..Default::default() };
    let export = pb::Export { directory: directory.0, bucket: "s3://b".to_owned(), ..Default::default() };
    let remove_bucket = pb::change_backups::Change::RemoveBucket(true);
    for (op, said) in [
        (Op::DeletePin(delete.clone()), NAMES_LOCK),
        (Op::DeletePin(pb::DeletePin { breaks_lock: true, ..delete }), "needs the cluster secret"),
        (invitation(), NAMES_LOCK),
        (flag(flags::NO_READ), NAMES_LOCK),
        (flag(flags::NO_WRITE), NAMES_LOCK),
        (flag(flags::DECOMMISSIONED), NAMES_LOCK),
        (Op::SetReplicas(pb::SetReplicas { force: true, ..Default::default() }), NAMES_LOCK),
        (
            Op::ChangeExport(pb::ChangeExport { change: Some(pb::change_export::Change::Add(export)) }),
            NAMES_LOCK,
        ),
        (Op::ChangeBackups(pb::ChangeBackups { change: Some(remove_bucket) }), NAMES_LOCK),
    ] {
        let answer = thief.registry(op.clone()).await.unwrap();
        assert!(
            matches!(&answer, Answer::Error(error) if error.message.contains(said)),
            "{op:?}: {answer:?}"
        );
    }
}

fn invitation() -> Op {
    Op::Invite(pb::Invite { number_hash: vec![1; 32].into() })
}

async fn attack_loans(thief: &Plain, loan: pb::Loan) {
    let ops = [
        pb::write_op::Op::ReturnLoans(pb::ReturnLoans { loans: vec![loan] }),
        pb::write_op::Op::TrustLoans(pb::TrustLoans::default()),
    ];
    for op in ops {
        let write = pb::Write { ops: vec![pb::WriteOp { op: Some(op) }], ..Default::default() };
        let reply = format!("{:?}", thief.about(loan.lender, pb::shard_request::Op::Write(write)).await);
        assert!(reply.contains(NAMES_LOCK), "{reply}");
    }
}

#[test]
fn admin_login_cannot_remove_data_from_a_locked_snapshot() {
    let folder = scratch();
    let up = Up::start_with(&folder.path().join("data"), &["--closed"]);
    let ctl = up.ctl();
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    until_hard_links_are_allowed(&up);
    runtime.block_on(until_level(&client, LEVEL_0_4_0));
    write_private(&folder.path().join("admin"), &ctl.add_user("adam", "admin"));
    let admin = ctl.with_login(folder.path().join("admin"));
    let ann = limited(&ctl, folder.path(), "ann");
    run_all(&admin, "mkdir -p /near/d/sub; mkdir /far; mkdir -p /auto/d; grant ann /auto admin");
    run_all(&admin, "policy set /auto locked=on; policy set /auto/d daily=2");
    let contents = bytes(SIZE, 1);
    let put = |path: &str| drop(admin.run_with(["put", "-", path], &contents).ok());
    put("/far/lender");
    admin.ok("cp /far/lender /near/d/copy");
    FILES[1..].iter().for_each(|file| put(&format!("/near/d/{file}")));
    let inode = |path: &str| runtime.block_on(client.resolve(path)).unwrap();
    let directories = ["/near/d/sub", "/near/d", "/near", "/far", "/"].map(inode);
    let loan = pb::Loan { lender: inode("/far/lender").0, borrower: inode("/near/d/copy").0 };
    assert_ne!(InodeId(loan.lender).shard(), InodeId(loan.borrower).shard());
    assert!(!runtime.block_on(client.pieces(InodeId(loan.borrower))).unwrap().is_empty());
    lock(&admin, &ann);

    let stranger = runtime.block_on(Plain::connect(up.address()));
    let thief = stranger.in_role(&up, Role::Admin);
    admin.refused("snapshot rm safe /near/d", &[NAMES_LOCK]);
    runtime.block_on(attack_registry(&thief, &client, directories[1]));
    let spans = |file| runtime.block_on(client.spans(file)).unwrap();
    let plain = inode("/near/d/plain");
    let before = spans(plain)[0].blocks.as_ref().unwrap().parity;
    run_all(&admin, "policy set /near span=64M:mirror1; restripe /near --wait");
    assert_eq!(spans(plain)[0].blocks.as_ref().unwrap().parity, before);

    put("/near/d/later");
    run_all(&admin, "mv /near/d/moved /near/d/sub /far; ln /near/d/linked /far/second");
    run_all(&admin, "rm -r /near /far/moved /far/sub /far/second /far/lender");
    let said = admin.run(["purge", "--yes", "/far/moved"]).code(1).stderr;
    assert!(said.contains("the snapshot safe keeps it, and is locked until 20"), "{said}");
    // A purge can change which entry owns a file, so try every purge twice.
    for directory in directories.repeat(2) {
        for death in runtime.block_on(deaths(&client, directory)) {
            runtime.block_on(request_purge(&thief, death));
        }
    }
    let is_left = |directory, name: &str| {
        runtime.block_on(deaths(&client, directory)).iter().any(|death| death.name == name)
    };
    assert!(
        !is_left(directories[1], "later") && !is_left(directories[3], "lender"),
        "the rest can be purged"
    );
    runtime.block_on(attack_loans(&thief, loan));

    assert_eq!(ctl.ok("ls --at safe /near/d").text(), "copy\nlinked\nmoved\nplain\nsub\n");
    for file in FILES {
        assert!(ctl.ok(&format!("cat --at safe /near/d/{file}")).stdout == contents, "{file}");
    }
    let daily = until("the policy has made a snapshot", TOO_LONG, || listed(&ctl, "daily-"));
    assert!(daily["until"].is_string() && daily["locked_until"] == daily["until"], "{daily}");

    let invited = runtime.block_on(stranger.in_role(&up, Role::Daemon).registry(invitation())).unwrap();
    assert!(matches!(invited, Answer::Authority(_)), "{invited:?}");
    run_all(&ctl.with_secret(up.data().join("secret")), "snapshot rm --force safe /near/d");
    run_all(&admin, "purge --yes /far/moved");
    up.stop();
}
