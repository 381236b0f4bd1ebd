//! Checks that the features first stored by 0.4.0 still work: versions, locks, a group, a share link and a
//! large directory.
//!
//! The link and the locks expire, so their checks depend on the current date. The system tests read lifecycle
//! and CORS rules through S3.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use eggs_tests::{Ctl, Up, get, scratch, write_private};

/// Expiry of the share link: 2028-01-02 15:54:30 UTC. The link in the cluster with three replicas expires a
/// little later.
const LINK_ENDS: Duration = Duration::from_secs(1_830_441_270);
/// Expiry of the locks and the locked snapshot: 2077-01-01 03:54:30 UTC. They expire a little later in the
/// cluster with three replicas.
const LOCKS_END: Duration = Duration::from_secs(3_376_698_870);
/// Number of files in `/lab/many`, enough for the directory to get an index. The directory was removed after
/// the locked snapshot was taken.
const MANY: usize = 3000;

pub fn assert_in_effect(up: &Up) {
    let ctl = up.ctl();
    assert_versions_and_locks(&ctl);
    assert_group(&ctl);
    assert_link(up);
    assert_large_directory(&ctl);
}

/// Returns whether `end` has passed. Call this after the cluster has replied: anything that has not expired
/// by now had not expired when the request was handled.
pub fn has_passed(end: Duration) -> bool {
    SystemTime::now() >= UNIX_EPOCH + end
}

/// Returns the expected contents of `/lab/result`.
pub fn result() -> String {
    (1..=100).map(|n| format!("{n}\n")).collect()
}

fn assert_versions_and_locks(ctl: &Ctl) {
    let first = &ctl.ok("log --json /versions/note").json()[2];
    assert_eq!(ctl.ok(&format!("cat --at {} /versions/note", first["created_at_ns"])).text(), "note 1");
    ctl.refused("mv /versions/note /versions/moved", &["legal hold"]);
    for command in ["mv /versions/locked /versions/moved", "snapshot rm locked"] {
        let outcome = ctl.run(command.split(' '));
        if !has_passed(LOCKS_END) {
            outcome.refused(&["locked until 2077-01-01"]);
        }
    }
}

fn assert_group(ctl: &Ctl) {
    let home = scratch();
    let login = home.path().join("login");
    write_private(&login, &ctl.ok("cat /examples/member").text());
    let member = ctl.with_login(login);
    assert_eq!(member.ok("cat /lab/result").text(), result());
    assert_eq!(member.run(["cat", "/versions/note"]).code(1).text(), "");
}

fn assert_link(up: &Up) {
    let page = get(up.address(), up.ctl().ok("cat /examples/link").text().trim());
    let has_expired = page.status == 404 && has_passed(LINK_ENDS);
    assert!(has_expired || page.body == result(), "{page:?}");
}

fn assert_large_directory(ctl: &Ctl) {
    let names: String = (0..MANY).map(|n| format!("{n:04}\n")).collect();
    let listed = ctl.run("ls --at locked /lab/many".split(' '));
    let read = ctl.run("cat --at locked /lab/many/0000 /lab/many/2999".split(' '));
    if !has_passed(LOCKS_END) {
        assert_eq!(listed.ok().text(), names);
        assert_eq!(read.ok().text(), "1\n3000\n");
    }
}
