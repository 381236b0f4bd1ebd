//! Tests for copies of a cluster, trial restores, and backups that are damaged or outdated (BK-8, BK-9).

use std::path::{Path, PathBuf};
use std::process::Command;

use eggs_tests::{
    Ctl, TOO_LONG, Up, backup_files, bytes, default_disks, flip_file, has_backup, metric, remove_folder, run,
    scratch, until,
};

const SIZE: usize = 300_000;

fn put(ctl: &Ctl, path: &str, seed: u64) {
    ctl.run_with(["put", "-", path], &bytes(SIZE, seed)).ok();
}

fn has(ctl: &Ctl, path: &str, seed: u64) -> bool {
    ctl.run(["cat", path]).ok().stdout == bytes(SIZE, seed)
}

fn shell(folder: &Path, script: &str) -> String {
    run(Command::new("sh").args(["-ec", script]).current_dir(folder), b"", TOO_LONG).ok().text()
}

fn fingerprint(folder: &Path) -> String {
    shell(folder, "find . -printf '%p %T@\\n' -type f -exec cksum {} + | sort")
}

fn blocks(ctl: &Ctl) -> u64 {
    let disks = ctl.ok("disk ls --json").json();
    disks.as_array().unwrap().iter().map(|disk| disk["blocks"].as_u64().unwrap()).sum()
}

#[test]
fn copied_cluster_does_not_use_disks_of_original() {
    let folder = scratch();
    let disks = |site: &str| {
        ["a", "b"].map(|name| format!("--disk={}", folder.path().join(site).join(name).display()))
    };
    let theirs = disks("original");
    let ours = disks("copy");
    let [original, copy] = ["original/data", "copy/data"].map(|name| folder.path().join(name));
    let up = Up::start_with(&original, &[&theirs[0], &theirs[1]]);
    put(&up.ctl(), "/file", 1);
    up.stop();
    shell(folder.path(), "cp -a original copy");
    let before = fingerprint(&folder.path().join("original"));
    for options in [&[][..], &[&*theirs[0], &theirs[1]], &[&ours[0]]] {
        run(&mut Up::command(&copy, options), b"", TOO_LONG).code(1).says(&["it is a copy of", "--disk"]);
    }
    let up = Up::start_with(&copy, &[&ours[0], &ours[1], "--garbage-interval=200ms"]);
    let ctl = up.ctl();
    assert!(has(&ctl, "/file", 1));
    ctl.ok("rm /file");
    ctl.run(["purge", "/", "--yes"]).code(1).says(&["is running from a copy"]);
    drop(ctl.run(["gc", "run"]).code(0));
    ctl.ok("purge / --yes");
    until("the blocks are erased", TOO_LONG, || (blocks(&ctl) == 0).then_some(()));
    up.stop();
    assert_eq!(fingerprint(&folder.path().join("original")), before);
    assert!(has(&Up::start(&original).ctl(), "/file", 1));
}

#[test]
fn read_only_restore_runs_beside_cluster_and_modifies_nothing() {
    let folder = scratch();
    let data = folder.path().join("data");
    let living = Up::start(&data);
    let ctl = living.ctl();
    put(&ctl, "/file", 1);
    ctl.ok("snapshot create then /");
    ctl.back_up();
    let rehearse = |name: &str| {
        let trial = folder.path().join(name);
        drop(ctl.restore(&default_disks(&data), &trial, "--read-only").code(0));
        let up = Up::start(&trial);
        let trial = up.ctl();
        assert!(has(&trial, "/file", 1) && trial.ok("cat --at then /file").stdout.len() == SIZE);
        for change in ["rm /file", "mkdir /new", "touch /new", "gc run"] {
            trial.refused(change, &["read-only restore"]);
        }
        assert!(trial.ok("status --check").text().contains("read-only restore"));
        up.stop();
    };
    rehearse("beside");
    put(&ctl, "/later", 2);
    living.stop();
    let before = fingerprint(&data);
    ctl.restore(&default_disks(&data), &data, "--read-only").code(1).says(&["empty or new"]);
    rehearse("alone");
    assert_eq!(fingerprint(&data), before);
}

#[test]
fn backup_now_replaces_damaged_backups() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    put(&up.ctl(), "/file", 1);
    up.ctl().back_up();
    for kind in ["run", "manifest"] {
        let places = default_disks(up.data()).into_iter().filter(|disk| has_backup(disk));
        places.flat_map(|disk| backup_files(&disk, kind)).for_each(|file| flip_file(&file));
        up.ctl().back_up();
        up.assert_backup_is_whole();
    }
}

/// The restore is given only a disk that stopped receiving backups early.
#[test]
fn newer_backups_and_their_blocks_are_kept_until_discarded() {
    let folder = scratch();
    let [data, restored] = ["data", "restored"].map(|name| folder.path().join(name));
    let up = Up::start(&data);
    let ctl = up.ctl();
    put(&ctl, "/old", 1);
    ctl.back_up();
    let of_one_file =
        until("the blocks are reported", TOO_LONG, || Some(blocks(&ctl)).filter(|&blocks| blocks > 0));
    up.stop();
    let early = default_disks(&data).into_iter().find(|disk| has_backup(disk)).unwrap();
    shell(&early, "cp -a backup ../../../early");
    let up = Up::start(&data);
    put(&up.ctl(), "/new", 2);
    up.ctl().back_up();
    up.stop();
    shell(&early, "rm -r backup; mv ../../../early backup");
    remove_folder(data.join("shard"));
    drop(ctl.restore(&[&early], &restored, "--yes").code(0));
    let others: Vec<PathBuf> = default_disks(&data).into_iter().filter(|disk| *disk != early).collect();
    let places = others.iter().filter(|disk| has_backup(disk));
    let newer = places.flat_map(|disk| backup_files(disk, "manifest")).collect::<Vec<_>>();
    let options = others.iter().map(|disk| format!("--disk={}", disk.display())).collect::<Vec<_>>();
    let up = Up::start_with(&restored, &options.iter().map(String::as_str).collect::<Vec<_>>());
    let ctl = up.ctl();
    until("status names the newer backup", TOO_LONG, || {
        ctl.run(["status"]).text().contains("missing from this cluster").then_some(())
    });
    ctl.refused("gc run", &["--discard-newer"]);
    (0..3).for_each(|_| drop(ctl.back_up()));
    assert!(!newer.is_empty() && newer.iter().all(|manifest| manifest.exists()));
    assert_eq!(blocks(&ctl), 2 * of_one_file);
    // The sweep lists each of the 256 shards on each disk, which takes minutes on a busy machine.
    until("the blocks of /new are erased", 3 * TOO_LONG, || {
        // Each disk's backup has its own cut, and each later cut that is found must be discarded separately.
        drop(ctl.run(["gc", "run", "--discard-newer"]).code(0));
        (blocks(&ctl) == of_one_file).then_some(())
    });
    assert!(has(&ctl, "/old", 1) && newer.iter().all(|manifest| !manifest.exists()));
}

#[test]
fn blocks_written_after_the_restored_backup_are_erased_once_discarded() {
    const FILES: u64 = 5;
    let folder = scratch();
    let data = folder.path().join("data");
    let fill = |ctl: &Ctl, line: u64| (0..FILES).for_each(|file| put(ctl, &format!("/{file}"), line + file));
    Up::start(&data).stop();
    shell(&data, "cp -a shard ../image");
    let up = Up::start(&data);
    put(&up.ctl(), "/first", 0);
    let reported = || Some(blocks(&up.ctl())).filter(|&blocks| blocks > 0);
    up.ctl().back_up();
    let of_one_file = until("the blocks are reported", TOO_LONG, reported);
    fill(&up.ctl(), 10);
    up.ctl().back_up();
    up.stop();
    // Keep the newer clock file, so that `up` starts the way separate hosts would.
    shell(&data, "cp shard/clock ../image; rm -r shard; mv ../image shard");
    let up = Up::start(&data);
    let ctl = up.ctl();
    until("a doubt", TOO_LONG, || {
        ctl.run(["status"]).text().contains("missing from this cluster").then_some(())
    });
    fill(&ctl, 20);
    ctl.back_up();
    up.stop();
    drop(ctl.restore(&default_disks(&data), &data, "--yes --line 2").code(0));
    let up = Up::start(&data);
    let ctl = up.ctl();
    until("only the blocks of this line are left", 3 * TOO_LONG, || {
        drop(ctl.run(["gc", "run", "--discard-newer"]).code(0));
        (blocks(&ctl) == (FILES + 1) * of_one_file).then_some(())
    });
    assert!((0..FILES).all(|file| has(&ctl, &format!("/{file}"), 10 + file)));
    ctl.ok("verify -r /");
}

#[test]
fn destructive_commands_print_the_resolved_time() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir /d");
    put(&ctl, "/file", 1);
    ctl.ok("rm /file");
    ctl.refused("purge / --older-than 6mo", &["nothing to purge", "(6 months ago)"]);
    ctl.refused("purge / --older-than 1ns", &["would purge 1 file deleted before"]);
    ctl.refused("purge / --older-than 2020-01-01", &["2020-01-01 00:00"]);
    assert!(ctl.ok("snapshot create --for 6min a /").text().contains("(in 6 minutes)"));
    assert!(ctl.ok("snapshot create --for 2099-01-01 b /").text().contains("expires at 2099-01-01 00:00"));
    let set = ctl.run(["policy", "set", "/d", "expire=6m", "keep=6mo"]).code(0).text();
    assert!(
        ["keep=6mo", "if it applied now: expire", "(6 minutes ago)", "(6 months ago)"]
            .iter()
            .all(|words| set.contains(words)),
        "{set}"
    );
}

#[test]
fn rollback_of_only_the_registry_is_detected() {
    let folder = scratch();
    let data = folder.path().join("data");
    Up::start(&data).stop();
    shell(&data, "cp -a shuckle ../image");
    let up = Up::start(&data);
    up.ctl().ok("snapshot create safe /");
    up.ctl().back_up();
    up.stop();
    shell(&data, "rm -r shuckle/*; cp -a ../image/* shuckle");
    let up = Up::start(&data);
    let is_in_doubt = || up.ctl().run(["status"]).text().contains("missing from this cluster");
    until("a doubt", TOO_LONG, || is_in_doubt().then_some(()));
    up.ctl().refused("gc run", &["--discard-newer"]);
    up.ctl().refused("gc run --trust-clock", &["--discard-newer"]);
    up.ctl().back_up();
    drop(up.ctl().run(["gc", "run", "--discard-newer"]).code(0));
    until("its end", TOO_LONG, || (!is_in_doubt()).then_some(()));
}

#[test]
fn purge_requests_grow_linearly_with_depth() {
    const DEPTH: usize = 128;
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok(&format!("mkdir -p {}", "/d".repeat(DEPTH)));
    ctl.ok("rm -r /d");
    let requests = || metric(up.address(), "eggs_shard_request_seconds_count", "") as usize;
    let before = requests();
    ctl.ok("purge / --yes");
    let needed = requests() - before;
    assert!((DEPTH..50 * DEPTH).contains(&needed), "{needed} requests");
}
