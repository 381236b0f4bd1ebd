//! Tests that run commands as the first process of a PID namespace, where the parent ID and the process group
//! ID are 0.

use std::process::Command;

use eggs_tests::{TOO_LONG, Up, binary, reserve_port, run, scratch};

fn in_pid_namespace(inner: &Command) -> Command {
    let mut outer = Command::new("unshare");
    outer.args(["--pid", "--kill-child"]).arg(inner.get_program()).args(inner.get_args());
    for (name, value) in inner.get_envs() {
        match value {
            Some(value) => outer.env(name, value),
            None => outer.env_remove(name),
        };
    }
    outer
}

#[test]
fn lock_runs_its_command_and_releases_the_lock() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let lock = ctl.command(["lock", "/l", "--", "sh", "-c", "echo $PPID"]);
    let outcome = run(&mut in_pid_namespace(&lock), b"", TOO_LONG).ok();
    assert_eq!(outcome.text().trim(), "1");
    ctl.ok("lock --wait 0 /l -- true");
    up.stop();
}

/// The namespace hides the clusters of other tests, which could be about to take the port.
#[test]
fn command_without_a_cluster_gives_up_unless_it_has_a_timeout() {
    let address = reserve_port().to_string();
    let complaint = |more: &[&str]| {
        let mut unshare = Command::new("unshare");
        unshare.args(["--pid", "--fork", "--mount-proc"]).arg(binary("eggsctl"));
        unshare.args(["ls", "--shuckle", &address]).args(more).env_remove("EGGS_TIMEOUT");
        run(&mut unshare, b"", TOO_LONG).code(3).stderr
    };
    let at_once = complaint(&[]);
    assert!(at_once.contains("No cluster is running on this machine: `eggsctl up --detach`"), "{at_once}");
    let after_waiting = complaint(&["--timeout", "2s"]);
    assert!(
        after_waiting.contains("trying for 2 s") && !after_waiting.contains("No cluster is"),
        "{after_waiting}"
    );
}
