//! Checks that `eggsctl doctor` on a real cluster reports the faults that exist, and no others.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use eggs_daemon::directory::free_and_capacity;
use eggs_tests::{
    Ctl, Daemons, Process, SlowDisk, TOO_LONG, Up, bytes, flip_block, program, remove_folder, reserve_port,
    runtime, scratch, stored_blocks, until,
};

use crate::hosts::clocks::{AHEAD, ask_at, wall};

/// Waits until `doctor` has named each of these faults.
fn until_named(ctl: &Ctl, faults: &[&str]) {
    let mut left = faults.to_vec();
    let deadline = Instant::now() + TOO_LONG;
    while !left.is_empty() {
        let report = ctl.run(["doctor"]).text();
        left.retain(|fault| !report.contains(*fault));
        assert!(left.is_empty() || Instant::now() < deadline, "not named: {left:?}\n{report}");
    }
}

/// Returns the subjects of the problems that `doctor` finds.
fn problems(ctl: &Ctl) -> Vec<String> {
    let report = ctl.run(["doctor", "--json"]).json();
    let about = report["problems"].as_array().unwrap().iter().map(|problem| &problem["about"]);
    about.map(|about| about.as_str().unwrap().to_owned()).collect()
}

/// Starts a server that claims to be a service of another version, and returns its address.
fn other_version() -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.set_read_timeout(Some(Duration::from_secs(1)));
            if stream.read(&mut [0; 1024]).is_ok_and(|read| read > 0) {
                let _ = stream.write_all(b"HTTP/1.1 200 OK\r\n\r\neggs_build_info{version=\"0.0.1\"} 1\n");
            }
        }
    });
    address
}

/// Returns an address with no listener.
fn closed_port() -> String {
    reserve_port().to_string()
}

/// Starts another service of the cluster on its own port.
fn join(daemons: &Daemons, name: &str, words: &[&str]) -> Process {
    let mut command = program(&format!("eggs-{name}"));
    command.args(["--listen", "127.0.0.1:0"]).args(words);
    command.arg("--secret-file").arg(daemons.secret());
    Process::spawn(name, command.arg("--shuckle").arg(daemons.shuckle().to_string()))
}

/// Returns the folders of the disks that store a file's blocks.
fn holders(ctl: &Ctl, file: &str) -> Vec<PathBuf> {
    let stat = ctl.run(["stat", "--json", file]).ok().json();
    let disks = ctl.ok("disk ls --json").json();
    let folder_of = |block: &serde_json::Value| -> PathBuf {
        let mut disks = disks.as_array().unwrap().iter();
        let disk = disks.find(|disk| disk["id"] == block["block_service"]).unwrap();
        disk["path"].as_str().unwrap().into()
    };
    stat["spans"][0]["blocks"].as_array().unwrap().iter().map(folder_of).collect()
}

#[test]
fn doctor_reports_real_faults_and_nothing_else() {
    let folder = scratch();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let _small = SlowDisk::mount(&folder.path().join("small"), 64 << 20);
    let mut daemons = Daemons::start(folder.path());
    let ctl = daemons.ctl().with_secret(daemons.secret());
    until("the janitor is missed, and nothing else", TOO_LONG, || {
        (problems(&ctl) == ["janitor"]).then_some(())
    });
    until_named(
        &ctl,
        &["janitor: no janitor is running", "this cluster is open", "metadata: there is only one copy"],
    );

    // A directory's policy requires disks that do not exist, and collection was left paused.
    ctl.ok("mkdir -p /w/h");
    drop(ctl.run(["policy", "set", "/w/h", "block=HDD"]).code(0));
    until("a pause", TOO_LONG, || (ctl.run(["gc", "pause"]).code == Some(0)).then_some(()));
    until_named(&ctl, &["/w/h: no HDD disk accepts blocks", "collection is paused"]);
    drop(ctl.run(["gc", "run"]).code(0));

    // Damage one of a file's six blocks, and remove the disks of two others.
    ctl.run_with(["put", "-", "/f"], &bytes(1_000_000, 1)).ok();
    let holders = holders(&ctl, "/f");
    stored_blocks(&holders[2]).iter().for_each(flip_block);
    drop(ctl.run(["verify", "/f"]).code(1));
    until_named(&ctl, &["1 block was reported missing or corrupt"]);
    holders[..2].iter().for_each(remove_folder);
    let vanished = [&holders[0], &holders[1]].map(|disk| disk.to_str().unwrap());
    until_named(&ctl, &[&vanished[..], &["disks: 2 disks lost"]].concat());
    daemons.launch("janitor-patient");

    // Move the coordinator to another host, then kill that host.
    let mut other_host = join(&daemons, "crossdir", &["--host", "host-b", "--data", &path("host-b")]);
    until("the coordinator is on another host", TOO_LONG, || {
        let moved = ctl.run(["shard", "move-replica", "crossdir", "host-a", "host-b"]);
        (moved.code == Some(0)).then_some(())
    });
    other_host.kill();
    // Add disks that are full, at an unreachable address, or of another version.
    let closed = closed_port();
    let old = other_version().to_string();
    let disks = [(path("small/disk:HDD"), &closed), (path("old:4"), &old)];
    let _disks = disks.map(|(disk, address)| {
        let process = join(&daemons, "blockd", &["--disk", &disk, "--advertise", address]);
        process.wait_for("its address", TOO_LONG, |line| line.contains("address=").then_some(()));
        process
    });
    let (free, _) = free_and_capacity(&folder.path().join("small")).unwrap();
    fs::write(path("small/filler"), vec![1; usize::try_from(free).unwrap() - (2 << 20)]).unwrap();
    until_named(&ctl, &["HDD disks are nearly full"]);
    drop(ctl.run(["policy", "set", "/", "span=64M:10+4"]).code(0));
    until_named(
        &ctl,
        &[
            "hosts: host host-b unreachable",
            "the coordinator cannot work without host host-b",
            &format!("this machine cannot reach {closed}: connection refused"),
            &format!("different versions: 0.0.1 at {old}"),
            "hosts that run an earlier version",
            "10+4 needs 14 FLASH disks",
            "no redundancy left in 1 file",
            "1 span has lost more blocks than its parity",
        ],
    );

    drop(ctl.run(["drain", "host-a", "--no-wait"]).code(0));
    until_named(&ctl, &["draining host host-a", "`eggsctl drain host-a --undo`"]);
    drop(ctl.run(["drain", "host-a", "--undo"]).code(0));

    // An old program has a wrong clock.
    let runtime = runtime();
    let client = runtime.block_on(daemons.client());
    drop(ask_at(daemons.address("shard"), &client.cluster_id().0, wall() + AHEAD));
    until_named(&ctl, &["s ahead of its hosts' clocks"]);

    // The shards still report to the registry, but this machine cannot reach them.
    daemons.stop("shard");
    let hidden = closed_port();
    let data = path("shard");
    let _shard = join(&daemons, "shard", &["--host", "host-a", "--data", &data, "--advertise", &hidden]);
    until_named(&ctl, &[&format!("this machine cannot reach {hidden}"), "/ cannot be read: "]);
}

#[test]
fn a_file_of_each_layout_is_stored_and_read_back() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let usual = ["inline", "mirror3 on FLASH", "4+2 on FLASH"];
    let report = ctl.run(["doctor", "--write"]).text();
    assert!(report.contains(&format!("stored and read back: {}\n", usual.join(", "))), "{report}");
    assert!(ctl.run(["doctor", "--json"]).json().get("written").is_none());

    // The write test leaves no living or dead name, and no block, behind.
    assert_eq!(ctl.ok("ls -a /").text() + &ctl.ok("ls --dead /").text(), "");
    let disks = ctl.ok("disk ls --json").json();
    let disks = disks.as_array().unwrap().iter().map(|disk| PathBuf::from(disk["path"].as_str().unwrap()));
    let disks: Vec<PathBuf> = disks.collect();
    until("the blocks are erased", TOO_LONG, || {
        disks.iter().all(|disk| stored_blocks(disk).is_empty()).then_some(())
    });
    ctl.assert_clean();

    // One directory has its own layout, and another requires disks that do not exist for its larger blocks.
    ctl.ok("mkdir /own /cold");
    drop(ctl.run(["policy", "set", "/own", "span=64M:2+1"]).code(0));
    drop(ctl.run(["policy", "set", "/cold", "block=1M:FLASH,HDD"]).code(0));
    let report = ctl.run(["doctor", "--write", "--json"]).code(1).json();
    assert_eq!(report["written"], serde_json::json!([&usual[..], &["2+1 on FLASH"]].concat()));
    let failed = report["problems"].as_array().unwrap().iter().filter(|problem| problem["about"] == "write");
    let failed: Vec<&str> = failed.map(|problem| problem["what"].as_str().unwrap()).collect();
    assert!(
        failed.len() == 1 && failed[0].starts_with("4+2 on HDD, in /cold: a file cannot be stored"),
        "{failed:?}"
    );
    up.stop();
}
