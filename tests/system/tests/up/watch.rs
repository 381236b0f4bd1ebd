//! Tests that `watch` delivers every change at least once, and fails when it cannot.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use eggs_tests::{Ctl, Process, TOO_LONG, Up, now, odd_names, scratch, until, write_private};
use rustix::process::Signal;
use serde_json::Value;

/// Script that stores its batch. If a file named `kill` exists, the script then kills the watch before the
/// watch can save its cursor.
const STORE_BATCH: &str = r#"cat > "new.$$" && mv "new.$$" "batch.$EGGS_SINCE.$EGGS_AT.$$" &&
if [ -e kill ]; then rm kill; kill -9 $PPID; fi"#;

/// A description of the entry at each path.
type Tree = BTreeMap<Vec<u8>, String>;

fn tree_at(ctl: &Ctl, at: &str) -> Tree {
    let entry = |row: &Value| {
        let path = match row["path_hex"].as_str() {
            Some(hex) => hex.as_bytes().chunks(2).map(byte_of).collect(),
            None => row["path"].as_str().unwrap().as_bytes().to_vec(),
        };
        let fields: &[&str] = if row["type"] == "DIRECTORY" { &["type"] } else { &["inode", "mode"] };
        (path, fields.iter().map(|field| row[field].to_string()).collect::<String>())
    };
    ctl.ok(&format!("find --json --at {at} /d")).json().as_array().unwrap().iter().map(entry).collect()
}

fn byte_of(digits: &[u8]) -> u8 {
    u8::from_str_radix(str::from_utf8(digits).unwrap(), 16).unwrap()
}

fn unescaped(field: &str) -> Vec<u8> {
    let mut parts = field.trim_end_matches('/').split('\\');
    let mut path = parts.next().unwrap().as_bytes().to_vec();
    for part in parts {
        path.push(byte_of(&part.as_bytes()[1..3]));
        path.extend(&part.as_bytes()[3..]);
    }
    path
}

/// Applies a batch as the manual describes: removes the old paths, then fetches the new ones.
fn apply(copy: &mut Tree, lines: &[Vec<&str>], original: &Tree) {
    let is_within = |path: &[u8], top: &[u8]| path == top || path.starts_with(&[top, b"/"].concat());
    for line in lines {
        if let ["removed", old] | ["moved", _, old] = line[..] {
            let old = unescaped(old);
            copy.retain(|path, _| !is_within(path, &old));
        }
    }
    for line in lines.iter().filter(|line| line[0] != "removed") {
        let new = unescaped(line[1]);
        let is_fetched = |path: &[u8]| if line[0] == "moved" { is_within(path, &new) } else { path == new };
        copy.extend(original.clone().into_iter().filter(|(path, _)| is_fetched(path)));
    }
}

/// Returns the names and contents of the stored batches, in order.
fn batches(folder: &Path) -> BTreeMap<String, String> {
    let names = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let stored = names.filter(|name| name.starts_with("batch."));
    stored.map(|name| (name.clone(), fs::read_to_string(folder.join(name)).unwrap())).collect()
}

#[test]
fn batches_reproduce_tree_at_each_cursor_despite_kills() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("mkdir -p /d/odd /d/a/deep");
    let from = now(&up).to_string();
    let mut copy = tree_at(&ctl, &from);
    let start = || {
        let options = ["watch", "/d", "--every", "100ms", "--cursor", "cursor", "--from", &from];
        Process::spawn("watch", ctl.command(options).args(["--", "sh", "-c", STORE_BATCH]))
    };
    let mut names = odd_names();
    names.extend([r"new\x0aline", "x\nremoved\t", "a -> b"].map(Into::into));
    let paths = names.iter().map(|name| [b"/d/odd/", name.as_bytes()].concat()).collect::<Vec<_>>();
    ctl.with("touch", &paths.iter().map(|path| OsStr::from_bytes(path)).collect::<Vec<_>>()).ok();

    // Each step has the changes made before the watch starts and those made while it runs. `brief` is already
    // deleted when its batch is repeated.
    let steps: [[&[&str]; 2]; 4] = [
        [&["touch /d/brief /d/a/f /d/a/deep/g"], &[]],
        [&["rm /d/brief", "mv /d/a /d/b"], &["mv /d/b/f /d/f", "chmod 600 /d/b/deep/g", "touch /d/a"]],
        [&["mv /d/odd /d/b/odd", "ln -s f /d/link"], &["mv --exchange /d/f /d/b/deep"]],
        [&["rm /d/a", "mv /d/b /d/a"], &["mkdir /d/b", "cp /d/f/g /d/a/deep", "rm -r /d/a/odd"]],
    ];
    for (number, [before, meanwhile]) in steps.into_iter().enumerate() {
        let is_killed_by_command = number % 2 == 0;
        before.iter().for_each(|change| drop(ctl.ok(change)));
        if is_killed_by_command {
            fs::write(folder.path().join("kill"), "").unwrap();
        }
        let mut watch = start();
        meanwhile.iter().for_each(|change| drop(ctl.ok(change)));
        if is_killed_by_command {
            assert_eq!(watch.wait(TOO_LONG).code(), None, "{}", watch.said());
        }
        watch.kill();
    }
    let mut watch = start();
    ctl.ok("touch /d/last");
    let has_last = |batch: &String| batch.contains("added\t/d/last\n");
    until("the last change is handed out", TOO_LONG, || batches(folder.path()).into_values().find(has_last));
    watch.signal(Signal::TERM);
    assert_eq!(watch.wait(TOO_LONG).code(), Some(143), "{}", watch.said());

    let batches = batches(folder.path());
    for (name, batch) in &batches {
        let mut lines = Vec::from_iter(batch.lines().map(|line| line.split('\t').collect::<Vec<_>>()));
        let at = name.split('.').nth(2).unwrap();
        assert_eq!(lines.pop().unwrap(), ["at", at]);
        let original = tree_at(&ctl, at);
        apply(&mut copy, &lines, &original);
        assert_eq!(copy, original, "after {name}:\n{batch}");
    }
    assert_eq!(copy, tree_at(&ctl, "now"));
    assert!(batches.values().filter(|batch| batch.contains("added\t/d/brief\n")).count() > 1, "{batches:?}");
    up.stop();
}

fn wait_for(watch: &Process, words: &str) {
    watch.wait_for(words, TOO_LONG, |line| line.contains(words).then_some(()));
}

#[test]
fn watch_survives_outage_and_fails_on_history_gap() {
    let folder = scratch();
    let mut up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("mkdir -p /team/x /team/y");
    write_private(&folder.path().join("ann"), &ctl.add_user("ann", "none"));
    ctl.ok("grant ann /team/x reader");
    let ann = ctl.with_login(folder.path().join("ann"));
    ctl.refused("watch /team/z", &["no such file"]);
    ann.refused("watch /team/y", &["permission denied"]);
    ctl.refused("watch /team/x --cursor ann", &["not a valid watch cursor file"]);

    let from = now(&up).to_string();
    ctl.ok("touch /team/x/first");
    let failed =
        ann.run(["watch", "/team/x", "--cursor", "c", "--from", &from, "--", "sh", "-c", "cat; exit 7"]);
    let failed = failed.code(7);
    failed.says(&["exit code 7", &from]);
    assert!(failed.text().starts_with("added\t/team/x/first\nat\t"), "{failed:?}");
    ctl.refused("watch /team/y --cursor c", &["a watch of /team/x"]);

    // A slow machine may miss the short timeout at the start.
    let mut watch = until("the watch begins", TOO_LONG, || {
        let options = ["watch", "/team/x", "--cursor", "c", "--every", "100ms", "--timeout", "2s"];
        let watch = Process::spawn("watch", &mut ann.command(options));
        watch.try_wait_for(TOO_LONG, |line| (line == "added\t/team/x/first").then_some(())).map(|()| watch)
    });
    ann.refused("watch /team/x --cursor c", &["another watch"]);
    up.process().hold();
    wait_for(&watch, "trying again");
    up.process().signal(Signal::CONT);
    ctl.ok("touch /team/x/second");
    wait_for(&watch, "added\t/team/x/second");

    // A watch stays on its path when the directory moves, whereas a grant moves with the directory.
    let options = ["watch", "/team/x", "--json", "--every", "100ms", "--from", &from];
    let owner = Process::spawn("watch", &mut ctl.command(options));
    wait_for(&owner, "at_ns");
    ctl.ok("mv /team/x /team/z");
    wait_for(&owner, r#"{"change":"removed","path":"/team/x/second","#);
    assert_eq!(watch.wait(TOO_LONG).code(), Some(1), "{}", watch.said());
    assert!(watch.said().contains("permission denied"), "{}", watch.said());
    ctl.ok("mv /team/y /team/x");
    wait_for(&owner, r#"{"change":"added","path":"/team/x","#);
    drop(owner);

    // When the target directory of a symlink disappears, the watch reports a removal and keeps running.
    ctl.ok("ln -s x /team/link");
    let linked = now(&up).to_string();
    ctl.ok("mv /team/x /team/y");
    let options = ["watch", "/team/link", "--every", "100ms", "--from", &linked];
    let behind = Process::spawn("watch", &mut ctl.command(options));
    wait_for(&behind, "removed\t/team/link/");
    ctl.ok("mv /team/y /team/x");
    wait_for(&behind, "added\t/team/link/");
    drop(behind);

    let from = now(&up);
    ctl.ok("rm /team/z/first");
    ctl.ok("purge /team/z --yes");
    let gap = ctl.run(["watch", "/team/z", "--from", &from.to_string()]).code(1);
    assert!(gap.stdout.is_empty() && gap.stderr.contains("not all changes since"), "{gap:?}");
    up.stop();
}
