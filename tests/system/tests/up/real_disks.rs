//! Tests for `up --disk`, and for `up` after the metadata is lost.

use std::fs;
use std::path::{Path, PathBuf};

use eggs_tests::{
    Outcome, Process, TOO_LONG, Up, bytes, listing, program, remove_folder, run, scratch, until,
};
use serde_json::Value;

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn flags(disks: &[PathBuf]) -> Vec<&str> {
    disks.iter().flat_map(|disk| ["--disk", text(disk)]).collect()
}

/// Runs `up` in `folder` until it fails or detaches.
fn up_in(folder: &Path, data: &Path, options: &[&str]) -> Outcome {
    run(Up::command(data, options).current_dir(folder), b"", TOO_LONG)
}

/// Asserts that `up` fails with a one-line error, and that nothing below `folder` changes except the process
/// IDs in lock files.
fn refused(folder: &Path, data: &Path, options: &[&str], words: &[&str]) {
    let files =
        || listing(folder).into_iter().filter(|(path, _)| !path.ends_with(b"LOCK")).collect::<Vec<_>>();
    let before = files();
    let outcome = up_in(folder, data, options).refused(words);
    assert!(before == files(), "{}", outcome.stderr);
}

/// The id of the working disk at this path.
fn id_at(up: &Up, path: &Path) -> String {
    until("the disk works", TOO_LONG, || {
        let disks = up.ctl().ok("disk ls --json").json();
        let works = |disk: &&Value| disk["path"] == text(path) && disk["flags"] == serde_json::json!([]);
        Some(disks.as_array()?.iter().find(works)?["block_service"].as_str()?.to_owned())
    })
}

#[test]
fn disks_given_by_path_are_remembered_and_can_be_moved_or_replaced() {
    let folder = scratch();
    let folder = folder.path();
    let contents = bytes(300_000, 1);
    let data = folder.join("data");
    let disks = ["a", "b", "c", "d", "e", "f", "g"].map(|name| folder.join(name));
    let up = Up::start_with(&data, &flags(&disks[..6]));
    up.ctl().run_with(["put", "-", "/f"], &contents).ok();
    let ids = disks[..6].iter().map(|disk| id_at(&up, disk)).collect::<Vec<_>>();
    up.stop();
    assert!(!data.join("disks").exists());

    fs::create_dir_all(folder.join("photos/holiday")).unwrap();
    std::os::unix::fs::symlink("g", folder.join("link")).unwrap();
    fs::create_dir(&disks[6]).unwrap();
    for (options, words) in [
        (&["--disk", "g", "--disks", "7"][..], "--disks 7"),
        (&["--disks", "7"], "specified with --disk"),
        (&["--disk", "g", "--disk", "link/"], "given twice"),
        (&["--disk", "a/below"], "inside the other"),
        (&["--disk", "a:HDD"], "formatted as FLASH"),
        (&["--disk", "photos"], "neither empty nor an EggsFS disk"),
    ] {
        refused(folder, &data, options, &[words]);
    }
    refused(
        folder,
        &folder.join("other"),
        &["--disk", "a"],
        &[&format!("eggsctl up --data {}", text(&data))],
    );

    // One disk is not mounted, one has moved, and one is added.
    remove_folder(&disks[0]);
    fs::create_dir(&disks[0]).unwrap();
    let moved = folder.join("moved");
    fs::rename(&disks[1], &moved).unwrap();
    let mut up = Up::start_with(&data, &flags(&[disks[0].clone(), moved.clone(), disks[6].clone()]));
    let advice = format!("--replaced {}", ids[0]);
    up.process().wait_for("the advice", TOO_LONG, |line| line.ends_with(&advice).then_some(()));
    assert_eq!(id_at(&up, &moved), ids[1]);
    let added = id_at(&up, &disks[6]);
    assert!(up.ctl().ok("cat /f").stdout == contents);
    up.kill();
    assert_eq!(fs::read_dir(&disks[0]).unwrap().count(), 0);
    assert!(!disks[1].exists());

    let up = Up::start_with(&data, &["--replaced", &ids[0]]);
    until("a new disk", TOO_LONG, || (id_at(&up, &disks[0]) != ids[0]).then_some(()));
    assert_eq!([id_at(&up, &moved), id_at(&up, &disks[6])], [ids[1].clone(), added]);
    assert!(up.ctl().ok("cat /f").stdout == contents);
    up.stop();
}

/// Guard that stops a cluster started with `--detach`, even if the test fails.
struct Detached<'a>(&'a Path);

impl Drop for Detached<'_> {
    fn drop(&mut self) {
        drop(run(program("eggsctl").arg("down").arg("--data").arg(self.0), b"", TOO_LONG));
    }
}

#[test]
fn config_file_assigns_disks_to_three_detached_hosts() {
    let folder = scratch();
    let data = folder.path().join("data");
    let _detached = Detached(&data);
    fs::write(folder.path().join("up.toml"), "disk = [\"a\", \"b\", \"c:HDD\"]\nreplicas = 3\n").unwrap();
    let ready = up_in(folder.path(), &data, &["--config", "up.toml", "--detach"]).code(0);
    let ready = ready.text();
    let address = ready.split("http://").nth(1).unwrap().split('/').next().unwrap();
    let disks = eggs_tests::Ctl::new(address).ok("disk ls --json").json();
    for (name, host) in [("a", "host-1"), ("b", "host-2"), ("c", "host-3")] {
        let path = folder.path().canonicalize().unwrap().join(name);
        let disk = disks.as_array().unwrap().iter().find(|disk| disk["path"] == text(&path));
        assert_eq!(disk.unwrap()["failure_domain"], host, "{disks}");
    }
    // `down` finds the data directory through the disks.
    run(program("eggsctl").args(["down", "--shuckle", address]), b"", TOO_LONG).ok();
}

#[test]
fn without_metadata_up_prints_the_command_that_restores_it() {
    let folder = scratch();
    let root = folder.path().join("root");
    let aside = folder.path().join("aside");
    let data = root.join("data");
    let up = Up::start_with(&data, &["--disks", "3"]);
    up.ctl().run_with(["put", "-", "/f"], &bytes(5000, 1)).ok();
    up.stop();
    let disks = ["00", "01", "02"].map(|name| data.join("disks").join(name));
    let command = |data: &Path| {
        format!(
            "eggsctl restore {} --data {}\n",
            disks.each_ref().map(|disk| text(disk)).join(" "),
            text(data)
        )
    };

    for lost in ["shuckle", "shard", "crossdir", "shard/FORMAT"] {
        fs::rename(data.join(lost), &aside).unwrap();
        refused(&root, &data, &[], &[&format!("{lost} is missing"), &command(&data)]);
        fs::rename(&aside, data.join(lost)).unwrap();
    }
    fs::create_dir(data.join("restoring")).unwrap();
    refused(&root, &data, &[], &["`eggsctl restore` again"]);
    fs::remove_dir(data.join("restoring")).unwrap();

    // The top-level `FORMAT` file can be lost, because the stores have the same information.
    fs::remove_file(data.join("FORMAT")).unwrap();
    let up = Up::start(&data);
    assert_eq!(up.ctl().names("/"), ["f"]);
    up.stop();

    fs::remove_dir_all(data.join("shuckle/log")).unwrap();
    let said = up_in(&root, &data, &[]).code(1).stderr;
    assert!(said.ends_with(&format!(": {}", command(&data))), "{said}");

    fs::rename(data.join("disks"), &aside).unwrap();
    remove_folder(&data);
    fs::create_dir(&data).unwrap();
    fs::rename(&aside, data.join("disks")).unwrap();
    refused(&root, &data, &[], &["No new cluster", &command(&data)]);
    let new = root.join("new");
    refused(&root, &new, &flags(&disks), &["does not exist", &command(&new)]);
}

#[test]
fn disks_keep_their_names_in_a_restore() {
    let folder = scratch();
    let data = folder.path().join("data");
    let disks = ["a", "b", "c"].map(|name| folder.path().join(name));
    let up = Up::start_with(&data, &flags(&disks));
    up.ctl().back_up();
    up.stop();
    remove_folder(&data);
    remove_folder(&disks[0]);
    let restore = ["restore", text(&disks[2]), text(&disks[1]), "--yes", "--data", text(&data)];
    drop(run(program("eggsctl").args(restore), b"", TOO_LONG).code(0));

    Up::start(&data).stop();
    let up = Up::start(&data);
    id_at(&up, &disks[1]);
    let listed = up.ctl().ok("disk ls --json").json();
    let listed = listed.as_array().unwrap();
    assert_eq!(listed.len(), 3);
    for (path, name) in disks.iter().zip(["disk-00", "disk-01", "disk-02"]) {
        let disk = listed.iter().find(|disk| disk["path"] == text(path));
        assert_eq!(disk.unwrap()["failure_domain"], name);
    }
    up.stop();
}

#[test]
fn start_warns_when_earlier_s3_or_address_options_are_missing() {
    let folder = scratch();
    let data = folder.path().join("data");
    let mut first = program("eggsctl");
    first.args(["up", "--data", text(&data), "--s3", "127.0.0.1:0"]);
    first.args(["--listen", "0.0.0.0:0", "--advertise", "127.0.0.1", "--closed"]);
    Up::ready(Process::spawn("up", &mut first), &data).stop();
    let _detached = Detached(&data);
    let said = up_in(folder.path(), &data, &["--detach"]).code(0).stderr;
    assert!(said.contains("previously started with --listen 0.0.0.0:0 --advertise 127.0.0.1:"), "{said}");
    assert!(
        said.contains("S3 is off, but the cluster was previously started with --s3 127.0.0.1:0"),
        "{said}"
    );
}
