//! Tests that data being read or written through a mount is never destroyed (MT-21, MT-22). The programs are
//! in `in_use.py`.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;

use eggs_client::upkeep::Upkeep;
use eggs_client::{Client, Options};
use eggs_tests::{
    Ctl, MountedDirectory, Process, TOO_LONG, Up, bytes, checkout, reserve_port, runtime, scratch, until,
    until_upgraded, write_private,
};
use rustix::process::Signal;

use super::two_mounts;

/// Mount options under which files are streamed once they reach 1 MiB.
const EARLY_STREAMS: &[&str] = &["--staging-size", "4MiB"];
const STREAMED_BYTES: usize = 2_200_000;
/// The files of `writers`, each with its name, the number of bytes written, and the number of trailing zeros.
const WRITTEN: [(&str, usize, usize); 4] = [
    ("staged", 10_000, 0),
    ("parked", STREAMED_BYTES, 0),
    ("streamed", STREAMED_BYTES, 0),
    ("extended", STREAMED_BYTES, 100_000),
];

/// The files of `users` that are deleted, and still open.
const OPEN: [&str; 7] = [
    "reads_what_it_has_unlinked",
    "reads_what_another_host_has_unlinked",
    "reads_what_another_host_has_replaced",
    "reads_what_it_has_replaced",
    "reads_a_deleted_file",
    "changes_what_it_has_unlinked",
    "follows",
];

/// A scenario that removes or replaces a directory while files in it are being written.
struct RemovalScenario {
    directory: &'static str,
    commands: &'static [&'static str],
    /// The directory in which the files can be undeleted.
    kept_in: &'static str,
}

/// The scenarios to test. `/unshared` has `share=off`, and the mount that writes in `/ann` has a grant for
/// that directory only.
const SCENARIOS: [RemovalScenario; 5] = [
    RemovalScenario { directory: "/removed", commands: &["rm -r /removed"], kept_in: "" },
    RemovalScenario { directory: "/a/b/purged", commands: &["rm -r /a/b", "purge /a --yes"], kept_in: "/a" },
    RemovalScenario {
        directory: "/site",
        commands: &["mkdir /next", "publish /next /site"],
        kept_in: "/site",
    },
    RemovalScenario {
        directory: "/unshared/copied",
        commands: &["rm -r /unshared/copied"],
        kept_in: "/unshared",
    },
    RemovalScenario {
        directory: "/ann/granted",
        commands: &["rm -r /ann/granted", "purge /ann --yes"],
        kept_in: "/ann",
    },
];

fn cluster(folder: &Path, options: &[&str]) -> Up {
    let up = Up::start_with(&folder.join("data"), options);
    runtime().block_on(async { until_upgraded(&up.client().await).await });
    up
}

/// Starts a function of `in_use.py`, and returns once it has opened its files.
fn begin(function: &str, arguments: [&Path; 2]) -> Process {
    let script = checkout().join("tests/system/tests/root/mount/in_use.py");
    let program = Process::spawn(function, Command::new("python3").arg(script).arg(function).args(arguments));
    program.wait_for("open files", TOO_LONG, |line| (line == "ready").then_some(()));
    program
}

fn finish(mut program: Process) {
    program.signal(Signal::USR1);
    assert!(program.wait(TOO_LONG).success(), "{}", program.said());
}

fn assert_undeleted(ctl: &Ctl, path: &str, original: &Path) {
    ctl.ok(&format!("undelete {path}"));
    assert!(ctl.ok(&format!("cat {path}")).stdout == fs::read(original).unwrap(), "{path}");
}

/// The number of entries that a purge would spare because they are open.
fn in_use(ctl: &Ctl, path: &str) -> u64 {
    ctl.run(["purge", "--json", path]).json()["spared"]["in_use"].as_u64().unwrap_or(0)
}

#[test]
fn purge_spares_open_files_until_they_are_closed() {
    let folder = scratch();
    let up = cluster(folder.path(), &[]);
    let ctl = up.ctl();
    ctl.ok("mkdir /d");
    let [one, other] = two_mounts(up.address(), folder.path(), &[]);
    let users = begin("users", [&one.path().join("d"), &other.path().join("d")]);
    ctl.ok("mkdir -p /d/removed/below");
    ctl.run_with(["put", "-", "/d/removed/below/f"], &bytes(100_000, 1)).ok();
    let reader = fs::File::open(one.path().join("d/removed/below/f")).unwrap();
    ctl.ok("rm -r /d/removed");
    for name in OPEN.into_iter().chain(["removed"]) {
        until(name, TOO_LONG, || (in_use(&ctl, &format!("/d/{name}")) > 0).then_some(()));
    }
    // Only a purge that names the file fails.
    let refused = ctl.run(["purge", "/d/reads_what_it_has_unlinked", "--yes"]).code(1);
    assert!(refused.stderr.contains("a program has it open"), "{}", refused.stderr);
    let purged = ctl.run(["purge", "/d", "--yes"]).code(0).text();
    assert!(purged.contains("kept by a running program"), "{purged}");
    assert_eq!(in_use(&ctl, "/d/removed"), 1);
    drop(reader);
    finish(users);
    ctl.ok("rm -r /d");
    until("nothing is in use", TOO_LONG, || {
        let purged = ctl.run(["purge", "/", "--yes"]);
        (purged.code == Some(0) && !purged.text().contains("spared")).then_some(())
    });
    assert_eq!(ctl.ok("ls --dead /").text(), "");
    one.stop();
    other.stop();
    assert_eq!(ctl.assert_clean()["nameless_files"], 0);
    up.stop();
}

/// Writes files during a scenario, and checks that they can be undeleted. `folder` contains the original
/// files.
fn write_through(fate: &RemovalScenario, admin: &Ctl, user: &Ctl, folder: &Path) {
    let (_, case) = fate.directory.rsplit_once('/').unwrap();
    admin.ok(&format!("mkdir -p {}", fate.directory));
    let mount = MountedDirectory::start_by(user, &folder.join(case), "/", EARLY_STREAMS);
    let writers =
        begin("writers", [&mount.path().join(&fate.directory[1..]).join(format!("{case}-")), folder]);
    for command in fate.commands {
        drop(admin.run(command.split(' ')).code(0));
    }
    finish(writers);
    mount.stop();
    let suffix = if fate.kept_in == fate.directory { "" } else { ".unfinished" };
    for (name, ..) in WRITTEN {
        assert_undeleted(user, &format!("{}/{case}-{name}{suffix}", fate.kept_in), &folder.join(name));
    }
}

/// Waits until a mount has reported that it writes the file.
fn until_written(cluster: SocketAddr, path: &str) {
    let runtime = runtime();
    let client = runtime.block_on(Client::connect(Options::new(cluster.to_string()))).unwrap();
    let inode = runtime.block_on(client.stat(path)).unwrap().inode;
    until("the mount's report", TOO_LONG, || {
        let found = runtime.block_on(Upkeep::new(&client).attributes_of(inode)).unwrap();
        found.filter(|found| found.written_until > client.now().0)
    });
}

/// The move is refused while a file is being written, whether that is new or not.
fn move_to_another_area(ctl: &Ctl, cluster: SocketAddr, folder: &Path) {
    ctl.ok("mkdir -p /moved/below");
    for (name, ..) in WRITTEN {
        ctl.run_with(["put", "-", &format!("/moved/older-{name}")], b"older").ok();
    }
    let mount = MountedDirectory::start_by(ctl, &folder.join("moved"), "/", EARLY_STREAMS);
    let original = folder.join("staged");
    let writer = begin("writer", [&mount.path().join("moved/below/new"), &original]);
    for source in ["/moved", "/moved/below/new"] {
        let refused = ctl.run(["mv", source, "/area/moved"]).code(1);
        assert!(refused.stderr.contains("/moved/below/new: a mount has not finished"), "{}", refused.stderr);
    }
    assert_eq!(ctl.ok("ls /area").text(), "");
    finish(writer);

    // The move removes what a killed move of the same directory has left, and no other copy.
    let [own, other] = ["/moved", "/moved/below"].map(|path| {
        let found = ctl.ok(&format!("stat --json {path}")).json();
        format!(".eggs-moving-{}-1", found["inode"].as_str().unwrap())
    });
    ctl.ok(&format!("mkdir -p /area/{own}/below /area/{other}"));
    let writers = begin("writers", [&mount.path().join("moved/older-"), folder]);
    until_written(cluster, "/moved/older-staged");
    let refused = ctl.run(["mv", "/moved", "/area/moved"]).code(1);
    assert!(refused.stderr.contains("a mount has not finished"), "{}", refused.stderr);
    finish(writers);
    mount.stop();
    drop(ctl.run(["mv", "/moved", "/area/moved"]).code(0));
    assert_eq!(ctl.names("/area"), [other.as_str(), "moved"]);
    assert!(ctl.ok("cat /area/moved/below/new").stdout == fs::read(original).unwrap());
    ctl.run_with(["put", "-", "/small"], b"small").ok();
    drop(ctl.run(["mv", "/small", "/area/small"]).code(0));
    assert_copies_were_guarded(ctl, "/area");
    for (name, ..) in WRITTEN {
        let moved = ctl.ok(&format!("cat /area/moved/older-{name}")).stdout;
        assert!(moved == fs::read(folder.join(name)).unwrap(), "{name}");
    }
}

/// Checks in history that the directory by which the janitor finds a killed move has outlived each hidden
/// copy.
fn assert_copies_were_guarded(ctl: &Ctl, directory: &str) {
    let dead = ctl.ok(&format!("ls --dead --json {directory}")).json();
    let died_at = |entry: &serde_json::Value| {
        (entry["name"].as_str().unwrap().to_owned(), entry["died_at"].as_str().unwrap().to_owned())
    };
    let deaths = BTreeMap::from_iter(dead.as_array().unwrap().iter().map(died_at));
    // The test itself has made the copies whose names end with `-1`.
    let is_copy = |name: &str| ["-mover", "-old", "-1"].iter().all(|end| !name.ends_with(end));
    let copies = Vec::from_iter(deaths.iter().filter(|(name, _)| is_copy(name)));
    assert!(copies.len() >= 2, "{deaths:?}");
    for (name, died_at) in copies {
        assert!(deaths.get(&format!("{name}-mover")) > Some(died_at), "{name}: {deaths:?}");
    }
}

/// Kills the writer of a hard-linked file. The writer's stream belongs to the file's anchor, which no path
/// leads to.
fn kill_the_writer_of_a_linked_file(ctl: &Ctl, folder: &Path) {
    ctl.run_with(["put", "-", "/linked"], b"older").ok();
    ctl.ok("ln /linked /link");
    let mount = MountedDirectory::start_by(ctl, &folder.join("linked"), "/", EARLY_STREAMS);
    let original = folder.join("streamed");
    begin("writer", [&mount.path().join("linked"), &original]).kill();
    mount.stop();
    assert_undeleted(ctl, "/linked.unfinished", &original);
}

#[test]
fn written_data_can_be_undeleted_after_its_directory_is_removed() {
    let folder = scratch();
    let folder = folder.path();
    for (seed, (name, written, zeros)) in (1..).zip(WRITTEN) {
        fs::write(folder.join(name), [bytes(written, seed), vec![1], vec![0; zeros]].concat()).unwrap();
    }
    let up = cluster(folder, &["--closed"]);
    let admin = &up.ctl();
    write_private(&folder.join("login"), &admin.add_user("ann", "none"));
    let ann = &admin.with_login(folder.join("login"));
    for command in [
        "mkdir /ann /area /unshared",
        "grant ann /ann writer",
        "grant ann /area reader",
        "policy set /unshared share=off",
    ] {
        drop(admin.run(command.split(' ')).code(0));
    }
    std::thread::scope(|scope| {
        for fate in &SCENARIOS {
            let user = if fate.kept_in == "/ann" { ann } else { admin };
            scope.spawn(move || write_through(fate, admin, user, folder));
        }
        let address = up.address();
        scope.spawn(move || move_to_another_area(admin, address, folder));
        kill_the_writer_of_a_linked_file(admin, folder);
    });
    admin.assert_clean();
    up.stop();
}

/// Sends an unsigned request and returns the whole response. Each header in `headers` must include its line
/// ending.
fn ask_s3(gateway: SocketAddr, request: &str, headers: &str) -> String {
    let head = format!(
        "{request} HTTP/1.1\r\nHost: {gateway}\r\nConnection: close\r\nContent-Length: 0\r\n{headers}\r\n"
    );
    let mut stream = TcpStream::connect(gateway).unwrap();
    stream.set_read_timeout(Some(TOO_LONG)).unwrap();
    stream.write_all(head.as_bytes()).unwrap();
    io::read_to_string(stream).unwrap()
}

#[test]
fn new_file_is_invisible_to_s3_until_its_contents_are_first_stored() {
    let folder = scratch();
    let gateway = reserve_port();
    let up = cluster(folder.path(), &["--closed", &format!("--s3={gateway}")]);
    up.ctl().ok("mkdir /bucket");
    drop(up.ctl().run("grant anonymous /bucket writer".split(' ')).code(0));
    until("an object", TOO_LONG, || {
        ask_s3(gateway, "PUT /bucket/in/first", "").starts_with("HTTP/1.1 200").then_some(())
    });
    let mount = MountedDirectory::start_by(&up.ctl(), &folder.path().join("m"), "/bucket", &[]);
    fs::write(mount.path().join("empty"), "").unwrap();
    let original = folder.path().join("original");
    let contents = "x".repeat(500_000);
    fs::write(&original, &contents).unwrap();
    let writer = begin("writer", [&mount.path().join("in/scan"), &original]);

    for query in ["", "&prefix=in/&delimiter=/"] {
        let listed = ask_s3(gateway, &format!("GET /bucket?list-type=2{query}"), "");
        assert!(listed.contains("in/first") && !listed.contains("in/scan"), "{listed}");
    }
    for (request, headers, status) in [
        ("GET /bucket/empty", "", 200),
        ("GET /bucket/in/scan", "", 404),
        ("HEAD /bucket/in/scan", "", 404),
        ("GET /bucket/in/scan?tagging", "", 404),
        ("PUT /bucket/copy", "x-amz-copy-source: /bucket/in/scan\r\n", 404),
        ("PUT /bucket/in/scan", "If-None-Match: *\r\n", 409),
        ("DELETE /bucket/in/scan", "If-Match: *\r\n", 204),
        ("DELETE /bucket/in/scan", "", 204),
        ("DELETE /bucket/in/first", "", 204),
        ("DELETE /bucket/in/", "", 204),
    ] {
        let response = ask_s3(gateway, request, headers);
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{request}: {response}");
    }
    finish(writer);
    assert!(ask_s3(gateway, "GET /bucket/in/scan", "").ends_with(&contents));
    mount.stop();
    up.stop();
}
