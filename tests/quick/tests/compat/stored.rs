//! Describes a cluster's contents using the output of `eggsctl` commands.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use eggs_tests::Ctl;
use serde_json::{Value, json};

/// Returns all cluster state that does not depend on when or where it is queried: names, attributes, content
/// checksums and dead entries.
///
/// Releases after 0.1.0 add special files, versions, snapshots and users. Releases after 0.2.0 add quotas, a
/// key and grants, and releases after 0.3.0 add groups. Locks and snapshots that expire are checked by
/// [`super::since_0_4_0`].
pub fn describe(release: &str, ctl: &Ctl) -> Value {
    let entries = ctl.ok("ls -R --json /").json();
    let of_type = |kind: &str| -> Vec<OsString> {
        let rows = entries.as_array().expect("rows").iter();
        rows.filter(|row| row["type"] == kind).map(path_of).collect()
    };
    let mut directories = of_type("DIRECTORY");
    let files = of_type("FILE");
    let links = of_type("SYMLINK");
    directories.insert(0, "/".into());
    let ask = |words: &str, paths: &[OsString]| {
        let paths: Vec<_> = paths.iter().map(OsString::as_os_str).collect();
        ctl.with(words, &paths).ok().json()
    };
    let special = ["FIFO", "SOCKET", "CHARACTER_DEVICE", "BLOCK_DEVICE"].map(of_type).concat();
    let attributes = ask("stat --json", &[&directories[..], &files, &links, &special].concat());
    let mut held = json!({
        "entries": entries,
        // The janitor may move blocks.
        "attributes": without(attributes, &["spans", "locked_until", "locked_until_ns"]),
        "dead": ask("ls --dead --json", &directories),
        "checksums": ask("checksum -a sha256 --json", &files),
        "fsck": ctl.ok("fsck --json").json()["clean"],
        "faults": ctl.ok("verify -r / --json").json()["faults"],
    });
    if is_since(release, "0.2.0") {
        let log = |file| ask("log --json", std::slice::from_ref(file));
        let versions = |file| without(log(file), &["command", "locked_until", "locked_until_ns"]);
        held["versions"] = files.iter().map(versions).collect();
        let snapshots = ctl.ok("snapshot ls --json").json();
        let lasting = snapshots.as_array().expect("rows").iter().filter(|row| row["until"].is_null());
        held["snapshots"] = lasting.cloned().collect();
        held["kept"] = held["snapshots"].as_array().expect("rows").iter().map(|row| kept(ctl, row)).collect();
        held["users"] = without(ctl.ok("user ls --json").json(), &["used_at", "used_at_ns"]);
    }
    if is_since(release, "0.3.0") {
        held["quotas"] = ctl.ok("quota ls --json /").json();
        held["key"] = ctl.ok("key get --json /teams/x/version").json();
        // Whether the path was found in time depends on the load.
        held["grants"] = without(ctl.ok("grants --json").json(), &["found"]);
    }
    if is_since(release, "0.4.0") {
        held["groups"] = ctl.ok("group ls --json").json();
    }
    held
}

/// Returns whether `release` is `first` or later.
pub fn is_since(release: &str, first: &str) -> bool {
    let number = |part: &str| part.parse::<u32>().expect("a version");
    release.split('.').map(number).ge(first.split('.').map(number))
}

/// Returns the names and file contents in a snapshot.
fn kept(ctl: &Ctl, snapshot: &Value) -> Value {
    let ask =
        |words: &str, path: OsString| ctl.with(&format!("{words} --at {}", snapshot["at_ns"]), &[&path]).ok();
    let entries = ask("ls -R --json", path_of(snapshot)).json();
    let files = entries.as_array().expect("rows").iter().filter(|row| row["type"] == "FILE");
    let contents: Vec<String> = files.map(|row| ask("cat", path_of(row)).text()).collect();
    json!({ "entries": entries, "contents": contents })
}

fn without(mut documents: Value, fields: &[&str]) -> Value {
    for document in documents.as_array_mut().expect("documents") {
        document.as_object_mut().expect("a document").retain(|field, _| !fields.contains(&field.as_str()));
    }
    documents
}

fn path_of(row: &Value) -> OsString {
    match row["path_hex"].as_str() {
        Some(hex) => {
            let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal");
            OsString::from_vec((0..hex.len()).step_by(2).map(byte).collect())
        }
        None => row["path"].as_str().expect("a path").into(),
    }
}

/// Returns the paths and contents of two removed files. One was removed on its own, the other with its
/// directory.
fn removed() -> [(&'static str, Vec<u8>); 2] {
    [("/tree/gone", lines("gone", 90_000)), ("/tree/old-dir/file", lines("in", 35))]
}

/// Generates contents the same way as for the stored files: numbered lines, truncated to `bytes`.
fn lines(word: &str, bytes: usize) -> Vec<u8> {
    (0..).flat_map(|n| format!("{word} {n}\n").into_bytes()).take(bytes).collect()
}

/// Undeletes the removed files and writes new ones.
pub fn change(ctl: &Ctl) {
    ctl.ok("undelete /tree/gone");
    ctl.ok("undelete -r /tree/old-dir");
    ctl.ok("cp -r /tree/deep /tree/copy");
    assert_changed(ctl);
}

/// # Panics
/// Panics if the changes made by [`change`] are missing.
pub fn assert_changed(ctl: &Ctl) {
    for (path, contents) in removed() {
        assert!(ctl.run(["cat", path]).ok().stdout == contents, "{path} has other contents");
    }
    for copy in ["mirrored", "er/coded", "er/still/long"] {
        let [old, new] =
            ["deep", "copy"].map(|folder| ctl.run(["cat", &format!("/tree/{folder}/{copy}")]).ok().stdout);
        assert!(old == new, "{copy} is another file in the copy");
    }
}

/// Returns the differences between `expected` and `found`. Extra fields in a found object are allowed.
pub fn differences(expected: &Value, found: &Value) -> Vec<String> {
    let mut differences = Vec::new();
    compare(expected, found, "", &mut differences);
    differences
}

fn compare(expected: &Value, found: &Value, place: &str, differences: &mut Vec<String>) {
    match (expected, found) {
        (Value::Object(expected), Value::Object(found)) => {
            for (key, expected) in expected {
                let found = found.get(key).unwrap_or(&Value::Null);
                compare(expected, found, &format!("{place}.{key}"), differences);
            }
        }
        (Value::Array(expected), Value::Array(found)) if expected.len() == found.len() => {
            for (n, (expected, found)) in expected.iter().zip(found).enumerate() {
                compare(expected, found, &format!("{place}[{n}]"), differences);
            }
        }
        _ if expected == found => {}
        _ => differences.push(format!("{place}: {found} instead of {expected}")),
    }
}

#[test]
fn missing_or_changed_values_are_reported_as_differences() {
    let expected = json!({ "a": [{ "b": 1 }, { "b": null }], "c": "d" });
    assert!(differences(&expected, &json!({ "a": [{ "b": 1, "new": 2 }, {}], "c": "d", "e": 3 })).is_empty());
    for found in [
        json!({ "a": [{ "b": 2 }, { "b": null }], "c": "d" }),
        json!({ "a": [{ "b": 1 }], "c": "d" }),
        json!({ "a": [{ "b": 1 }, {}] }),
        json!([]),
    ] {
        assert_eq!(differences(&expected, &found).len(), 1, "{found}");
    }
}
