//! Restores a cluster that has lost all its metadata and two disks, using the backups on the remaining disks.

use std::fs;
use std::path::{Path, PathBuf};

use eggs_tests::{
    Ctl, TOO_LONG, Up, assert_same_tree, backup_files, bytes, files_below, flip_file, has_backup, listing,
    run, scratch, until_hard_links_are_allowed, write_private,
};
use serde_json::{Value, json};

/// File sizes that give two inline, two mirrored and two erasure-coded files.
const SIZES: [usize; 6] = [0, 100, 4097, 65_536, 65_537, 3_333_333];

#[test]
fn restore_recovers_from_losing_all_metadata_and_two_disks() {
    let folder = scratch();
    let at = |name: &str| folder.path().join(name);
    let data = at("data");
    let disks = (0..8).map(|number| data.join(format!("disks/{number:02}"))).collect::<Vec<_>>();
    let up = Up::start(&data);
    until_hard_links_are_allowed(&up);
    let ctl = up.ctl().in_folder(folder.path());
    fill(&ctl, folder.path());
    ctl.ok("get -r /d before");
    let before = non_file_state(&ctl);
    ctl.back_up();
    drill(&ctl, folder.path());
    ctl.restore(&disks, &at("other"), "--yes").refused(&["in use"]);
    assert!(!at("other").exists());
    up.kill();
    ctl.restore(&disks, &data, "--yes").refused(&["looks complete"]);
    a_damaged_log_and_another_secret_are_noticed(&ctl, &disks, &data, &at("other.secret"));

    // Lose two disks: one holds a backup, and the other leaves an empty mount point behind. The coordinator's
    // store remains in place.
    let (places, others): (Vec<&PathBuf>, Vec<&PathBuf>) = disks.iter().partition(|disk| has_backup(disk));
    fs::create_dir(at("old")).unwrap();
    for store in ["shuckle", "shard"] {
        fs::rename(data.join(store), at("old").join(store)).unwrap();
    }
    fs::remove_dir_all(places[0]).unwrap();
    fs::remove_dir_all(others[0]).unwrap();
    fs::create_dir(others[0]).unwrap();
    let refused = run(&mut Up::command(&data, &[]), b"", TOO_LONG).code(1).stderr;
    let command = refused.split("eggsctl restore ").nth(1).unwrap_or_else(|| panic!("{refused}"));
    assert!(command.contains(places[1].to_str().unwrap()) && command.contains("--data"), "{refused}");

    let untouched = listing(&data);
    let told = ctl.restore(&disks, &data, "--json").ok().json();
    assert_eq!((&told["restored"], &told["users"]), (&json!(false), &json!(["ann"])), "{told}");
    assert_eq!(
        (told["missing"].as_array().unwrap().len(), &told["unreadable_files"]),
        (2, &json!(0)),
        "{told}"
    );
    // A single disk is not enough to read any erasure-coded file or a copy of one. The mirrored files may be
    // readable.
    let alone = ctl.restore(&[places[1].clone()], &data, "--json").ok().json();
    assert!((3..=5).contains(&alone["unreadable_files"].as_u64().unwrap()), "{alone}");
    assert_eq!(listing(&data), untouched);

    let best = Path::new(told["place"].as_str().unwrap());
    backup_files(best, "run").iter().for_each(|file| flip_file(file));
    let said = ctl.restore(&disks, &data, "--yes").ok().text();
    for words in ["skipped", "wrong checksum", "6 of the cluster's 8", "eggsctl up --data"] {
        assert!(said.contains(words), "{words}: {said}");
    }
    assert!(!said.contains(&format!("from {}", best.display())), "{said}");

    let up = Up::start(&data);
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("get -r /d after");
    assert_same_tree(&at("before"), &at("after"));
    assert_eq!(non_file_state(&ctl), before);
    let ann = ctl.with_login(at("ann"));
    ann.run_with(["put", "-", "/d/new"], &bytes(1 << 20, 9)).ok();
    assert_eq!(ann.ok("cat /d/new").stdout, bytes(1 << 20, 9));
    ann.refused("mkdir /elsewhere", &["permission denied"]);
    ctl.assert_clean();
    up.stop();

    old_cluster_is_refused(&data, &at("old"));
}

/// Creates one of every kind of object under `/d`, and a login for `ann`.
fn fill(ctl: &Ctl, folder: &Path) {
    ctl.ok("mkdir -p /d/sub");
    for size in SIZES {
        ctl.run_with(["put", "-", &format!("/d/{size}")], &bytes(size, 1)).ok();
    }
    ctl.run_with(["put", "-", "/d/note"], b"first").ok();
    ctl.ok("snapshot create early /d");
    ctl.run_with(["put", "-", "/d/note"], b"second").ok();
    write_private(&folder.join("ann"), &ctl.add_user("ann", "none"));
    for command in [
        "ln /d/65537 /d/sub/link",
        "ln -s ../note /d/sub/symlink",
        "cp /d/3333333 /d/sub/copy",
        "policy set /d/sub keep=30d",
        "quota set /d --bytes 1G",
        "grant ann /d writer",
    ] {
        ctl.ok(command);
    }
    assert!(ctl.ok("stat --json /d/sub/copy").json()["pieces"].is_array(), "the copy shares its contents");
}

/// Returns the state that a copy of the files does not capture: snapshot contents, history, link count,
/// policy, quota and grant.
fn non_file_state(ctl: &Ctl) -> Value {
    let ask = |words: &str| ctl.ok(words).json();
    let grant = &ask("grants --json")[0];
    json!({
        "early": ctl.ok("cat --at early /d/note").text(),
        "history": ask("log --json /d/note"),
        "links": ask("stat --json /d/sub/link")["links"],
        "policy": ask("policy get --json /d/sub"),
        "quota": ask("quota get --json /d")["limit_bytes"],
        "grant": [grant["user"], grant["path"], grant["role"]],
    })
}

fn drill(ctl: &Ctl, folder: &Path) {
    fs::create_dir(folder.join("drill")).unwrap();
    let drilled = &ctl.ok("backup verify --read 100% --scratch drill --json").json()[0];
    assert_eq!((&drilled["passed"], &drilled["spans_read"]), (&json!(true), &drilled["spans"]), "{drilled}");
    assert!(drilled["bytes_read"].as_u64().unwrap() > 3_333_333, "{drilled}");
    assert_eq!(folder.join("drill").read_dir().unwrap().count(), 0);
    let status = ctl.ok("backup status").text();
    assert!(status.contains(": passed"), "{status}");
}

/// Checks that `restore` notices a damaged log and a mismatched secret. Leaves the data directory unchanged.
fn a_damaged_log_and_another_secret_are_noticed(ctl: &Ctl, disks: &[PathBuf], data: &Path, secret: &Path) {
    let is_log = |file: &PathBuf| file.extension().is_some_and(|extension| extension == "raftlog");
    let newest = files_below(&data.join("shard/log")).into_iter().filter(is_log).max().unwrap();
    let whole = fs::read(&newest).unwrap();
    fs::write(&newest, "").unwrap();
    write_private(secret, &"07".repeat(32));
    let told = ctl.restore(disks, data, &format!("--secret-file {}", secret.display())).ok().text();
    assert!(told.contains("differs from the secret") && told.contains("Nothing was changed"), "{told}");
    fs::write(&newest, whole).unwrap();
}

/// Rebuilds the old data directory from the files that the restore moved away, gives it the disks, and checks
/// that the old cluster refuses to start.
fn old_cluster_is_refused(data: &Path, old: &Path) {
    let mut entries = data.read_dir().unwrap().map(|entry| entry.unwrap());
    let aside = entries.find(|entry| entry.file_name().as_encoded_bytes().starts_with(b"before-restore-"));
    let aside = aside.expect("what was left is moved aside").path();
    for name in ["FORMAT", "cluster.toml", "crossdir"] {
        fs::rename(aside.join(name), old.join(name)).unwrap();
    }
    for name in ["secret", "disks"] {
        fs::rename(data.join(name), old.join(name)).unwrap();
    }
    let refused = run(&mut Up::command(old, &[]), b"", TOO_LONG).code(1).stderr;
    assert!(refused.contains("taken over"), "{refused}");
}
