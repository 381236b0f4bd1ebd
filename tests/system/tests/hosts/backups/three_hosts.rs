//! A closed cluster of three hosts loses the host of its chosen janitor, and later the metadata and the
//! secret on all hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use eggs_daemon::Secret;
use eggs_daemon::clock::wall;
use eggs_proto::{Time, pb};
use eggs_tests::{
    Ctl, Hosts, HostsConfig, Layout, Shown, TOO_LONG, assert_same_shown, bytes, has_backup, read_trees,
    runtime, scratch, until, write_private,
};

use super::{cut, take_metadata};

const HOSTS: usize = 3;
/// One janitor for each host.
const JANITORS: [&str; HOSTS] = ["janitor-a-patient", "janitor-b-patient", "janitor-c-patient"];

fn disks(hosts: &Hosts, host: usize) -> Vec<PathBuf> {
    (0..Layout::Replicated.disks()).map(|number| hosts.disk(host, "blockd", number)).collect()
}

fn map(hosts: &Hosts) -> pb::ClusterMapReply {
    runtime().block_on(async { hosts.client().await.cluster_map().await.unwrap() })
}

fn tree(hosts: &Hosts) -> BTreeMap<String, Shown> {
    runtime().block_on(async { read_trees(&hosts.client().await.at(Time::ZERO), &["/"]).await })
}

/// Returns an `eggsctl` for the first host, which uses that host's secret and no login.
fn operator(hosts: &Hosts) -> Ctl {
    Ctl::new(hosts.address(0, "shuckle")).with_secret(hosts.secret())
}

fn launch(hosts: &mut Hosts, host: usize) {
    hosts.spawn_host(host);
    hosts.launch(host, JANITORS[host]);
}

/// Gives the other hosts the secret as `host join` does, and starts them. `host invite` refuses a cluster on
/// the loopback.
fn let_others_in(hosts: &mut Hosts) {
    for host in 1..HOSTS {
        fs::copy(hosts.secret(), hosts.secret_of(host)).unwrap();
        Secret::load(&hosts.secret_of(host)).unwrap().gate().learn_closed();
        launch(hosts, host);
    }
}

/// Writes a file, then waits until the janitor has automatically backed it up to three disks, on exactly the
/// `wanted` hosts.
fn until_backed_up_on(hosts: &Hosts, wanted: &[usize], path: &str) {
    let ctl = hosts.ctl();
    let began = wall();
    drop(ctl.run_with(["put", "-", path], &bytes(5000, began.0)).code(0));
    let wanted = wanted.iter().map(|&host| hosts.name(host)).collect::<BTreeSet<_>>();
    until(&format!("{wanted:?} have backups of {path}"), TOO_LONG, || {
        let mut places = ctl.backup_places();
        places.retain(|place| cut(place) > began);
        let found = places
            .iter()
            .filter_map(|place| Some(place["host"].as_str()?.to_owned()))
            .collect::<BTreeSet<_>>();
        (places.len() == 3 && found == wanted).then_some(())
    });
}

fn backups_outlive_the_host_of_the_janitor(hosts: &mut Hosts) {
    let all = [0, 1, 2];
    until_backed_up_on(hosts, &all, "/team/first");
    let chosen = map(hosts).janitor.unwrap().host;
    let lost = JANITORS.iter().position(|name| *name == chosen).unwrap();
    hosts.kill(lost, JANITORS[lost]);
    hosts.kill_host(lost);
    let others = all.into_iter().filter(|&host| host != lost).collect::<Vec<_>>();
    until_backed_up_on(hosts, &others, "/team/without-a-host");

    launch(hosts, lost);
    hosts.wait_until_whole();
    until_backed_up_on(hosts, &all, "/team/last");
    until("the disk that has stood in is cleared", TOO_LONG, || {
        let has_one = |host| disks(hosts, host).iter().filter(|disk| has_backup(disk)).count() == 1;
        all.into_iter().all(has_one).then_some(())
    });
}

/// Gives the first host the newest backup. The disks make their backups independently, so another host could
/// otherwise hold a later one, which `gc run` would rightly refuse to discard.
fn back_up_on_first_host_only(hosts: &mut Hosts) {
    for host in 1..HOSTS {
        hosts.kill(host, "blockd");
    }
    let asked_at = runtime().block_on(async { hosts.client().await.ask_for_backup().await.unwrap() });
    until("the first host has the newest backup", TOO_LONG, || {
        hosts.ctl().backup_places().iter().any(|place| cut(place) >= asked_at).then_some(())
    });
}

/// Restores the first host and starts it with its old settings.
fn restore_first_host(hosts: &mut Hosts, aside: &Path) {
    hosts.kill_all();
    for host in 0..HOSTS {
        take_metadata(&hosts.folder(host), &aside.join(format!("lost-{host}")));
    }
    let restored = operator(hosts).restore(&disks(hosts, 0), &hosts.folder(0), "--yes --json").ok().json();
    assert_eq!(restored["missing"].as_array().unwrap().len(), 2 * Layout::Replicated.disks(), "{restored}");
    assert!(restored["unreadable_files"].as_u64() > Some(0), "one host has too few blocks: {restored}");
    assert!(
        restored["secret_file"].is_null() && restored["next"].to_string().contains("user renew"),
        "{restored}"
    );
    launch(hosts, 0);
}

#[test]
fn three_hosts_are_restored_from_the_disks_of_one() {
    let folder = scratch();
    let config = HostsConfig { closed: true, ..HostsConfig::new(HOSTS) };
    let mut hosts = Hosts::prepare(&folder.path().join("cluster"), config);
    let login_of_ann = folder.path().join("ann");
    hosts.launch(0, "shuckle");
    write_private(&hosts.login(), &operator(&hosts).add_user("admin", "admin"));
    launch(&mut hosts, 0);
    let_others_in(&mut hosts);
    hosts.wait_until_whole();
    let ctl = hosts.ctl();
    let ann = Ctl::new(hosts.shuckles().join(",")).with_login(&login_of_ann);
    let contents = bytes(300_000, 1);
    ctl.ok("mkdir /team /other");
    ctl.run_with(["put", "-", "/team/coded"], &contents).ok();
    ctl.run_with(["put", "-", "/other/inline"], b"not for ann").ok();
    write_private(&login_of_ann, &ctl.add_user("ann", "none"));
    drop(ctl.run(["grant", "ann", "/team", "writer"]).code(0));

    backups_outlive_the_host_of_the_janitor(&mut hosts);
    let expected = tree(&hosts);
    ctl.back_up();
    back_up_on_first_host_only(&mut hosts);
    restore_first_host(&mut hosts, folder.path());

    let renew = |name: &str| operator(&hosts).run(["user", "renew", name]).code(0).text();
    write_private(&hosts.login(), &renew("admin"));
    assert_eq!(ctl.names("/team"), ["coded", "first", "last", "without-a-host"]);
    assert_ne!(
        ann.run(["ls", "/team", "--timeout", "2s"]).code,
        Some(0),
        "her login has ended with the secret"
    );
    write_private(&login_of_ann, &renew("ann"));

    let_others_in(&mut hosts);
    until("there are enough hosts", TOO_LONG, || {
        (ctl.run(["shard", "set-replicas", "3"]).code == Some(0)).then_some(())
    });
    until("all groups have three replicas", 2 * TOO_LONG, || {
        map(&hosts).groups.iter().all(|group| group.voters.len() == HOSTS).then_some(())
    });
    ctl.ok("gc run");
    hosts.wait_until_whole();
    assert_same_shown(&expected, &tree(&hosts));
    ctl.ok("verify -r /");
    ctl.assert_clean();
    ann.run_with(["put", "-", "/team/new"], &contents).ok();
    ann.refused("cat /other/inline", &["permission denied"]);

    hosts.kill(0, JANITORS[0]);
    hosts.kill_host(0);
    for path in ["/team/coded", "/team/new"] {
        assert!(ann.run(["cat", path]).code(0).stdout == contents, "{path}");
    }
}
