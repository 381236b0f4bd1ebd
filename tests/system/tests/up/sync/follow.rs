//! Tests for `sync --source-login`, which copies between two clusters, and for `--follow`, which keeps a
//! second site up to date.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use eggs_client::{Client, Login};
use eggs_tests::{
    Ctl, Process, TOO_LONG, Up, bytes, default_disks, flip_block, runtime, scratch, stored_blocks, until,
    until_hard_links_are_allowed, write_private,
};
use rustix::process::Signal;
use serde_json::Value;

/// The size of the files that must not be sent twice.
const LARGE: usize = 100_000;
/// Number of files that never change. Only the first rounds may compare them.
const STILL_FILES: u64 = 40;

struct Site {
    up: Up,
    ctl: Ctl,
}

impl Site {
    fn start(folder: &Path, name: &str) -> Site {
        let up = Up::start(&folder.join(name));
        until_hard_links_are_allowed(&up);
        Site { ctl: up.ctl(), up }
    }

    /// Adds a user, and returns the path of the user's login file.
    fn login(&self, name: &str, role: &str) -> PathBuf {
        let file = self.up.data().with_extension(name);
        write_private(&file, &self.ctl.add_user(name, role));
        file
    }

    fn change(&self, commands: &[&str]) {
        commands.iter().for_each(|command| drop(self.ctl.ok(command)));
    }

    /// Writes a file, and returns the instant at which it got its name.
    fn put(&self, path: &str, size: usize) -> u64 {
        let number = path.bytes().map(u64::from).sum();
        self.ctl.run_with(["put", "-", path], &bytes(size, number)).ok();
        self.ctl.ok(&format!("stat --json {path}")).json()["created_at_ns"].as_u64().unwrap()
    }

    /// Returns the attributes of every entry in `/data`, and the first name of each file.
    fn tree(&self, options: &str) -> BTreeMap<String, String> {
        let Value::Array(mut rows) = self.ctl.ok(&format!("find --json {options} /data")).json() else {
            panic!()
        };
        rows.sort_by_key(|row| row["path"].to_string());
        let described = |row: &Value| {
            let first = rows.iter().find(|other| other["inode"] == row["inode"]).unwrap();
            let mtime = if row["type"] == "DIRECTORY" { &Value::Null } else { &row["mtime_ns"] };
            let fields = ["type", "size", "crc", "mode", "uid", "gid"].map(|field| row[field].to_string());
            (row["path"].as_str().unwrap().to_owned(), format!("{fields:?} {mtime} {}", first["path"]))
        };
        rows.iter().map(described).collect()
    }

    fn snapshots(&self, prefix: &str) -> Vec<String> {
        let all = self.ctl.ok("snapshot ls --json").json();
        let names = all.as_array().unwrap().iter().map(|row| row["name"].as_str().unwrap().to_owned());
        names.filter(|name| name.starts_with(prefix)).collect()
    }

    fn follow(&self, login: &Path, options: &str) -> Process {
        let mut command = self.ctl.command(["sync", "--follow", "--json", "eggs:/data", "eggs:/data"]);
        Process::spawn("follower", command.args(options.split_whitespace()).arg("--source-login").arg(login))
    }

    /// Runs a follower for one round, and stops it before the next. Returns the snapshot.
    fn follow_once(&self, login: &Path, options: &str) -> String {
        until("a follower is stopped between rounds", TOO_LONG, || {
            let mut follower = self.follow(login, &format!("--every 8s {options}"));
            let round = round_after(&follower, 0);
            stop(&mut follower);
            let record = self.ctl.ok("key get /data/.follow").json();
            let is_between = record["own_until_ns"] == record["complete"]["ended_ns"];
            is_between.then(|| round["snapshot"].as_str().unwrap().to_owned())
        })
    }

    /// Asserts that a follower exits asking for `--yes`, without changing anything.
    fn assert_asks(&self, login: &Path, words: &str) {
        let before = self.tree("");
        let mut follower = self.follow(login, "--every 1s");
        assert_eq!(follower.wait(TOO_LONG).code(), Some(1), "{}", follower.said());
        assert!(follower.said().contains(words) && follower.said().contains("--yes"), "{}", follower.said());
        assert_eq!(self.tree(""), before);
    }
}

fn round_after(follower: &Process, instant: u64) -> Value {
    follower.wait_for("a round", TOO_LONG, |line| {
        serde_json::from_str::<Value>(line).ok().filter(|round| round["at_ns"].as_u64() >= Some(instant))
    })
}

fn copied_bytes(follower: &Process) -> usize {
    let said = follower.said();
    let rounds = said.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    rounds.map(|round| round["copied_bytes"].as_u64().unwrap() as usize).sum()
}

fn wait_for(follower: &Process, words: &str) {
    follower.wait_for(words, TOO_LONG, |line| line.contains(words).then_some(()));
}

fn stop(follower: &mut Process) {
    follower.signal(Signal::TERM);
    assert_eq!(follower.wait(TOO_LONG).code(), Some(143), "{}", follower.said());
}

#[test]
fn follower_sends_only_changes_and_standby_takes_over() {
    let folder = scratch();
    let [first, second] = ["first", "second"].map(|name| Site::start(folder.path(), name));
    let login = first.login("site", "reader");
    first.change(&["mkdir -p /data/still /data/a/deep /data/logs /data/links/x /data/links/y /data/links/z"]);
    let still = (0..STILL_FILES).map(|number| format!("/data/still/{number}")).collect::<Vec<_>>();
    first.change(&[&format!("touch {}", still.join(" ")), "ln -s a/f /data/link"]);
    for file in ["a/f", "a/deep/g", "logs/log", "logs/log.1", "links/x/f", "one"] {
        first.put(&format!("/data/{file}"), LARGE);
    }
    let mut follower = second.follow(&login, "--every 200ms");
    let catch_up = |follower: &Process| round_after(follower, first.put("/data/stamp", 1));
    catch_up(&follower);
    assert_eq!(second.tree(""), first.tree(""));

    let sent = copied_bytes(&follower);
    let steps: [&[&str]; 3] = [
        &["ln /data/links/x/f /data/links/y/f", "mkdir /data/new", "mv /data/a /data/new/b", "mkdir /data/a"],
        &[
            "mv /data/logs/log.1 /data/logs/log.2",
            "mv /data/logs/log /data/logs/log.1",
            "touch /data/logs/log",
        ],
        &["mv --exchange /data/one /data/new/b/deep", "chmod 700 /data/new/b", "chown 7:8 /data/new/b/f"],
    ];
    for step in steps {
        first.change(step);
        catch_up(&follower);
        assert_eq!(second.tree(""), first.tree(""), "{step:?}");
    }
    until("a round skips what has not changed", TOO_LONG, || {
        (catch_up(&follower)["same_files"].as_u64().unwrap() < STILL_FILES).then_some(())
    });
    // Adding this link does not change the directories that have the other two names.
    first.change(&["ln /data/links/x/f /data/links/z/f", "rm /data/link"]);
    catch_up(&follower);
    assert_eq!(second.tree(""), first.tree(""));
    assert!(copied_bytes(&follower) - sent < LARGE, "{}", follower.said());
    stop(&mut follower);

    // The bandwidth limit makes this round last for minutes.
    first.change(&["mv /data/new /data/newer", "touch /data/logs/brief"]);
    first.put("/data/slow", 16 << 20);
    let mut slow = second.follow(&login, "--every 200ms --bwlimit 100K");
    until("the round has begun", TOO_LONG, || {
        second.ctl.names("/data").contains(&"newer".to_owned()).then_some(())
    });
    let mut standby = second.follow(&login, "--every 200ms");
    wait_for(&standby, "another follower is running");
    second.change(&["rm /data/still/0"]);
    slow.kill();
    first.change(&["rm /data/logs/brief", "mv /data/newer /data/newest"]);
    // Remove the key to avoid waiting for it to expire.
    second.ctl.run(["key", "rm", "/data/.follower"]);
    catch_up(&standby);
    assert_eq!(second.tree(""), first.tree(""));
    stop(&mut standby);
    assert!((1..=2).contains(&second.snapshots("").len()), "{:?}", second.snapshots(""));
    assert!(!second.ctl.ok("events --audit").text().contains("follow-"));
    second.ctl.assert_clean();
}

#[test]
fn the_copy_survives_the_loss_of_its_source_and_takes_its_place() {
    let folder = scratch();
    let [first, second] = ["first", "second"].map(|name| Site::start(folder.path(), name));
    let login = first.login("site", "none");
    let back = second.login("site", "reader");
    first.change(&["mkdir -p /data/a", "touch /data/a/f /data/g", "grant site /data reader"]);
    first.put("/data/a/large", LARGE);
    let source_login = format!("sync --source-login {}", login.display());
    first.ctl.run(format!("{source_login} eggs:/data eggs:/data").split(' ')).code(2).says(&["destination"]);
    second.ctl.refused(&format!("{source_login} --follow eggs:/data/none eggs:/data"), &["no such file"]);
    assert_eq!(second.ctl.names("/"), [""; 0]);
    second.ctl.ok(&format!("{source_login} eggs:/data eggs:/data"));
    assert_eq!(second.tree(""), first.tree(""));
    second.assert_asks(&login, "not empty");
    second.follow_once(&login, "--yes");

    first.change(&["mv /data/a /data/b", "rm /data/g"]);
    first.ctl.ok("purge /data --yes");
    let snapshot = second.follow_once(&login, "");
    let complete = first.tree("");
    assert_eq!(second.tree(""), complete, "the history of the source was purged");
    assert_eq!(second.snapshots("follow-"), std::slice::from_ref(&snapshot));

    first.change(&["rm /data/b/f /data/b/large"]);
    let mut follower = second.follow(&login, "--every 200ms");
    wait_for(&follower, "the source has no files");
    assert_eq!(second.tree(""), complete);
    stop(&mut follower);

    first.change(&["touch /data/lost"]);
    second.put("/data/b/own", 1);
    second.assert_asks(&login, "modified since the last sync, for example at /data/b/own");

    first.up.kill();
    let mut follower = second.follow(&login, "--every 200ms --timeout 3s");
    follower.try_wait_for(TOO_LONG, |line| line.contains("unreachable").then_some(())).unwrap();
    follower.kill();
    second.ctl.ok(&format!("sync --delete --at {snapshot} eggs:/data eggs:/data"));
    assert_eq!(second.tree(""), complete);
    second.put("/data/newer", LARGE);

    // A new cluster stands in for one that was restored from a backup, because both have a new ID.
    let restored = Site::start(folder.path(), "restored");
    restored.change(&["mkdir /data", "touch /data/older"]);
    second.assert_asks(&restored.login("site", "reader"), "the copy may be newer");
    let older = restored.tree("");
    restored.assert_asks(&back, "not empty");
    restored.follow_once(&back, "--yes");
    assert_eq!(restored.tree(""), second.tree(""));
    assert_eq!(restored.tree(&format!("--at {}", restored.snapshots("before-follow-")[0])), older);
}

#[test]
fn follower_updates_directory_times_and_repairs_unchanged_directories() {
    let folder = scratch();
    let [first, second] = ["first", "second"].map(|name| Site::start(folder.path(), name));
    first.change(&["mkdir -p /data/a/still"]);
    first.put("/data/a/still/f", LARGE);
    let mut follower = second.follow(&first.login("site", "reader"), "--every 200ms");
    let catch_up = || round_after(&follower, first.put("/data/stamp", 1));
    let until_skipped = || {
        until("a round skips the directory", TOO_LONG, || (catch_up()["same_files"] == 0).then_some(()));
    };
    catch_up();
    until_skipped();
    first.change(&["touch --date 2019-05-01 /data/a/still"]);
    catch_up();
    let mtime = |site: &Site| site.ctl.ok("stat --json /data/a/still").json()["mtime_ns"].clone();
    assert_eq!(mtime(&second), mtime(&first));

    until_skipped();
    let blocks = default_disks(second.up.data()).into_iter().flat_map(|disk| stored_blocks(&disk));
    blocks.for_each(|block| flip_block(&block));
    until("the damaged copy is replaced", TOO_LONG, || {
        // A failed read reports the damage.
        let read = second.ctl.run(["cat", "/data/a/still/f"]);
        catch_up();
        (read.code == Some(0)).then_some(())
    });
    wait_for(&follower, "/data/a/still/f: it has lost data");
    stop(&mut follower);
}

#[test]
fn a_follower_continues_with_a_renewed_login() {
    let folder = scratch();
    let [first, second] = ["first", "second"].map(|name| Site::start(folder.path(), name));
    let login = first.login("site", "reader");
    first.change(&["mkdir /data", "touch /data/early"]);
    let mut follower = second.follow(&login, "--every 1s");
    round_after(&follower, 0);

    // A follower exits if it has no valid login, so pause it until the file contains the new one.
    follower.hold();
    let runtime = runtime();
    let old = runtime.block_on(Client::builder().login(Login::load(&login).unwrap()).connect()).unwrap();
    write_private(&login, &first.ctl.run(["user", "renew", "site"]).code(0).text());
    until("the passes of the old login have ended", TOO_LONG, || runtime.block_on(old.stat("/data")).err());
    follower.signal(Signal::CONT);
    round_after(&follower, first.put("/data/later", 10));
    stop(&mut follower);
}

#[test]
fn follower_snapshots_despite_unreadable_file_and_appears_in_status() {
    let folder = scratch();
    let [first, second] = ["first", "second"].map(|name| Site::start(folder.path(), name));
    let status_says =
        |words| until(words, TOO_LONG, || second.ctl.run(["status"]).text().contains(words).then_some(()));
    let login = first.login("site", "reader");
    first.change(&["mkdir /data", "touch /data/early"]);
    second.follow_once(&login, "");
    status_says("/data (its follower is not running)");

    first.put("/data/unreadable", LARGE);
    let blocks = default_disks(first.up.data()).into_iter().flat_map(|disk| stored_blocks(&disk));
    blocks.for_each(|block| flip_block(&block));
    first.put("/data/later", LARGE);
    let follower = second.follow(&login, "--every 1s");
    wait_for(&follower, "lacks the files listed above");
    let newest = second.snapshots("follow-").into_iter().max().unwrap();
    assert!(second.tree(&format!("--at {newest}")).contains_key("/data/later"));
    status_says("some files cannot be copied");
}

#[test]
fn follower_stays_within_quota_and_distinguishes_files_with_equal_crc() {
    let folder = scratch();
    let [first, second] = ["first", "second"].map(|name| Site::start(folder.path(), name));
    let put_with_own_crc = |seed| {
        let mut contents = bytes(2000, seed);
        contents.extend(crc32fast::hash(&contents).to_le_bytes());
        eggs_tests::runtime().block_on(async {
            let client = first.up.client().await;
            client
                .make("/data/zipped")
                .replace(eggs_client::Replace::File)
                .modified(std::time::UNIX_EPOCH)
                .file(contents.clone())
                .await
                .unwrap();
        });
        contents
    };
    first.change(&["mkdir /data"]);
    second.change(&["mkdir /data", "quota set /data --bytes 500K"]);
    put_with_own_crc(1);
    let at = first.put("/data/dump1", 300_000);
    let mut follower = second.follow(&first.login("site", "reader"), "--every 200ms");
    round_after(&follower, at);
    let zipped = put_with_own_crc(2);
    round_after(&follower, first.put("/data/stamp", 1));
    assert!(second.ctl.ok("cat /data/zipped").stdout == zipped);
    follower.signal(Signal::STOP);
    first.change(&["rm /data/dump1"]);
    let at = first.put("/data/dump2", 300_000);
    follower.signal(Signal::CONT);
    round_after(&follower, at);
    assert_eq!(second.tree(""), first.tree(""));
    stop(&mut follower);
}
