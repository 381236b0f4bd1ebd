//! Closes the upgraded cluster while clients are using it.

use std::collections::BTreeSet;

use eggs_client::Login;
use eggs_tests::{Ctl, Hosts, Load, LoadOptions, Network, TOO_LONG, until};
use tokio::runtime::Runtime;

const CLIENTS: usize = 4;
/// A name that only these clients use. It must never appear in plain text on the network.
const NAME: &str = "unreadable";

/// Closes the cluster under load. Clients with a login keep working, and the others are rejected. This thread
/// and the runtime's threads must be in the clients' network namespace.
pub fn close_under_load(hosts: &Hosts, network: &Network, runtime: &Runtime) {
    let ctl = hosts.ctl();
    let stranger = Ctl::new(hosts.shuckles().join(","));
    let login = Login::parse(&ctl.add_user("load", "writer")).expect("a login");
    let shuckle = hosts.shuckles();
    let root = format!("/{NAME}");
    let options = LoadOptions { shuckle, clients: CLIENTS, root, login: Some(login) };
    let tap = network.tap(&[NAME]);
    let load = Load::start(runtime, &options);
    wait_for_progress(&load);
    stranger.ok("ls /new");

    load.phase("close");
    let _ = ctl.run(["close", "--yes"]).code(0);
    until("a stranger is told to log in", TOO_LONG, || {
        let said = stranger.run(["ls", "/new"]);
        (said.code == Some(1) && said.stderr.contains("eggsctl login")).then_some(())
    });
    wait_for_progress(&load);
    let report = load.finish(runtime);
    println!("\n{}", report.table());
    report.assert_right();
    assert_eq!(tap.finish(), [BTreeSet::new()], "hosts and clients encrypt");
}

fn wait_for_progress(load: &Load) {
    let before = load.acknowledged();
    until("work of clients with a login", TOO_LONG, || (load.acknowledged() > before + 100).then_some(()));
}
