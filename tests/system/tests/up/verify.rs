//! Tests for the commands that inspect files: their integrity, their checksums, how a read was served, and
//! how they are stored.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use eggs_tests::{
    Outcome, TOO_LONG, Up, bytes, flip_block, remove_folder, run, scratch, stored_blocks, until,
    until_hard_links_are_allowed,
};

/// Asserts that the standard output contains all of `words`.
fn prints(outcome: &Outcome, words: &[&str]) {
    for word in words {
        assert!(outcome.text().contains(word), "no '{word}' in: {}", outcome.text());
    }
}

/// Flips one bit in every block of a disk. Returns the number of blocks.
fn flip(up: &Up, disk: &str) -> usize {
    let blocks = stored_blocks(&up.data().join("disks").join(disk));
    blocks.iter().for_each(flip_block);
    blocks.len()
}

/// Waits until `count` disks are marked as lost. A removed disk keeps serving reads until its daemon checks
/// it.
fn wait_for_lost(up: &Up, count: usize) {
    until("the lost disks are known", TOO_LONG, || {
        let disks = up.ctl().ok("status --json").json()["disks"].clone();
        let is_lost = |disk: &&serde_json::Value| disk["flags"].as_array().unwrap().contains(&"LOST".into());
        (disks.as_array().unwrap().iter().filter(is_lost).count() == count).then_some(())
    });
}

#[test]
fn verify_finds_and_reports_damage() {
    let folder = scratch();
    // Run without a janitor, so that the damage is not repaired before it is checked.
    let up = Up::start_with(&folder.path().join("data"), &["--disks", "6", "--no-janitor"]);
    let ctl = up.ctl();
    ctl.ok("mkdir -p /d/below");
    for (name, size) in
        [("/d/inline", 100), ("/d/below/mirrored", 20_000), ("/d/coded", 3_000_000), ("/d/empty", 0)]
    {
        ctl.run_with(["put", "-", name], &bytes(size, 1)).ok();
    }
    prints(&ctl.ok("verify -r /"), &["4 files", "9 blocks", "nothing is wrong"]);
    let clean = ctl.ok("verify -r /d --json").json();
    assert_eq!(clean["faults"], 0);
    assert_eq!(clean["bytes"], 3_020_100);
    ctl.ok("ln -s /d/coded /d/link");
    for (args, words) in [
        (vec!["verify", "/d"], ["/d", "is a directory"]),
        (vec!["verify", "/nope"], ["/nope", "no such file or directory"]),
    ] {
        let refused = ctl.run(args.iter().copied()).refused(&words);
        prints(&refused, &["0 files", "NOT VERIFIED: 1 refused"]);
        assert!(!refused.text().contains("nothing is wrong"), "{}", refused.text());
    }
    prints(&ctl.ok("verify /d/link"), &["1 file,", "nothing is wrong"]);
    let part = ctl.run(["verify", "/nope", "/d/coded", "--json"]).refused(&["/nope"]).json();
    assert_eq!((&part["files"], &part["faults"], &part["not_verified"]), (&1.into(), &0.into(), &1.into()));
    assert_eq!(part["refused"][0]["path"], "/nope");
    assert_eq!(part["refused"][0]["reason"], "no such file or directory");
    assert_eq!(clean["refused"].as_array().map(Vec::len), Some(0), "{clean}");

    assert!(flip(&up, "02") > 0, "six disks: (4,2) is on each");
    let wrong = ctl.run(["verify", "-r", "/", "--report=false"]).code(1);
    prints(&wrong, &["/d/coded: faults: 1 corrupt\n", "no data lost"]);
    assert!(!wrong.text().contains("span at"), "a line for each file: {}", wrong.text());
    let each = ctl.run(["verify", "-rv", "/", "--report=false"]).code(1);
    prints(&each, &["/d/coded: span at 0: block", "corrupt", "disks/02", "no data lost"]);
    let reported = || -> u64 {
        let disks = ctl.ok("status --json").json()["disks"].clone();
        disks.as_array().unwrap().iter().map(|disk| disk["reported_blocks"].as_u64().unwrap()).sum()
    };
    assert_eq!(reported(), 0, "not asked to");
    let found = ctl.run(["verify", "/d/coded", "--json"]).code(1).json();
    assert_eq!((found["faults"].as_u64(), found["files_lost"].as_u64()), (Some(1), Some(0)), "{found}");
    assert_eq!(found["findings"][0]["kind"], "corrupt");
    assert!(found["findings"][0]["block"]["path"].as_str().unwrap().ends_with("disks/02"));
    assert_eq!(reported(), 1);

    // Parity blocks are verified too, whichever disks hold them.
    for disk in ["03", "04"] {
        remove_folder(up.data().join("disks").join(disk));
    }
    wait_for_lost(&up, 2);
    let lost = ctl.run(["verify", "/d/coded"]).code(1);
    prints(&lost, &["too few blocks are intact", "in 1 file, data lost in 1 file"]);
    up.stop();
}

/// Covers every way in which a file can enter history, so that everything `status` counts as lost has a name
/// that can be purged.
#[test]
fn verify_reports_lost_files_in_history() {
    let folder = scratch();
    let up = Up::start_with(&folder.path().join("data"), &["--disks", "6", "--no-janitor"]);
    let ctl = up.ctl();
    until_hard_links_are_allowed(&up);
    ctl.ok("mkdir -p /d/tree/below");
    for name in ["deleted", "replaced", "tree/below/file", "moved", "linked", "unlinked"] {
        ctl.run_with(["put", "-", &format!("/d/{name}")], &bytes(100_000, 1)).ok();
    }
    ctl.ok("ln /d/linked /link");
    ctl.ok("ln /d/unlinked /d/tree/link");
    ctl.ok("mv /d/moved /moved");
    ctl.ok("ln -s /d/replaced /symlink");
    for disk in ["00", "01", "02"] {
        assert_eq!(flip(&up, disk), 6);
    }
    ctl.run_with(["put", "-", "/d/replaced"], b"small").ok();
    super::links::save(&up, "/d/linked", b"small");
    ctl.ok("rm -r /d/deleted /d/tree /d/unlinked /moved");
    prints(&ctl.ok("verify -r /"), &["3 files", "nothing is wrong"]);

    let lost = |arguments: &str| {
        let found = ctl.run(format!("verify --history --json {arguments}").split(' ')).code(1).json();
        let findings = found["findings"].as_array().unwrap();
        assert!(findings.iter().all(|finding| finding["died_at"].is_string()), "{found}");
        let paths = findings.iter().map(|finding| finding["path"].as_str().unwrap().to_owned());
        Vec::from_iter(paths.collect::<BTreeSet<_>>()).join(" ")
    };
    let all = lost("-r /");
    assert_eq!(all, "/d/deleted /d/replaced /d/tree/below/file /d/tree/link /d/unlinked /link /moved");
    assert_eq!(lost("/d/deleted /d/replaced /link"), "/d/deleted /d/replaced /link");
    assert_eq!(lost("/symlink"), "/d/replaced");
    assert_eq!(lost("-r /d/tree"), "/d/tree/below/file /d/tree/link");
    assert_eq!(lost("/d/tree/below/file"), "/d/tree/below/file");
    assert_eq!(lost("-r /d/tree/below"), "/d/tree/below/file");
    prints(
        &ctl.run(["verify", "-r", "/", "--history"]).code(1),
        &["/moved (in history, until ", "DATA IS LOST"],
    );
    let _ = ctl.run(["verify", "--history", "/d/tree"]).refused(&["/d/tree", "was a directory"]);
    for path in ["/d/never", "/d/moved", "/d/tree/never", "/d/never/file"] {
        let _ = ctl.run(["verify", "--history", path]).refused(&[path, "no such file or directory"]);
    }

    // A pattern matches deleted names, but not `/d/moved`.
    assert_eq!(lost("/d/[dmr]*"), "/d/deleted /d/replaced");
    assert_eq!(lost("/?/deleted"), "/d/deleted");
    let matched = ctl.run(["verify", "--history", "--json", "/d/[dm]*"]).code(1).json();
    assert_eq!(matched["refused"], serde_json::json!([]));

    // A name keeps its history when it gets another type.
    ctl.ok("ln -s /d/replaced /d/deleted");
    assert_eq!(lost("/d/deleted"), "/d/deleted /d/replaced");
    ctl.ok("ln /link /d/tree");
    assert_eq!(lost("/d/tree"), "/d/tree");
    assert_eq!(lost("/d/tree/below/file"), "/d/tree/below/file");
    ctl.ok("rm /d/deleted /d/tree");
    ctl.ok("ln -s /gone/file /d/deleted");
    assert_eq!(lost("/d/deleted"), "/d/deleted");
    ctl.ok("rm /d/deleted");

    // A deleted name that looks like a pattern is taken literally.
    ctl.run_with(["put", "-", "/d/delete[d]"], b"small").ok();
    ctl.ok("rm /d/delete[d]");
    for path in ["/d/delete[d]", "/?/delete[d]"] {
        prints(&ctl.ok(&format!("verify --history {path}")), &["1 file, 5 B", "nothing is wrong"]);
        prints(&ctl.ok(&format!("ls --dead {path}")), &["delete[d]"]);
    }

    ctl.ok("purge / --yes");
    prints(&ctl.ok("verify -r / --history"), &["3 files", "nothing is wrong"]);
    up.stop();
}

#[test]
fn checksums_match_other_tools() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.run_with(["put", "-", "/abc"], b"abc").ok();
    prints(&ctl.ok("checksum /abc"), &["352441c2  /abc"]);
    prints(&ctl.ok("checksum -a crc32 --read /abc"), &["352441c2  /abc"]);
    prints(
        &ctl.ok("checksum -a sha256 /abc"),
        &["ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad  /abc"],
    );
    // Names that would break a line are escaped as `sha256sum` does it, so it can check the output.
    let local = folder.path().join("local");
    fs::create_dir(&local).unwrap();
    ctl.ok(&format!("mkdir -p {}", local.display()));
    let mut sums = Vec::new();
    for name in ["a\nb", "back\\slash", "return\r", "plain"] {
        let path = local.join(name);
        fs::write(&path, b"abc").unwrap();
        let path = path.to_str().unwrap();
        ctl.run_with(["put", "-", path], b"abc").ok();
        sums.extend(ctl.run(["checksum", "-a", "sha256", path]).ok().stdout);
    }
    assert_eq!(sums.iter().filter(|&&byte| byte == b'\n').count(), 4, "{}", String::from_utf8_lossy(&sums));
    let mut check = std::process::Command::new("sha256sum");
    let checked = run(check.args(["--check", "--strict"]), &sums, TOO_LONG).ok();
    assert_eq!(checked.text().matches(": OK").count(), 4, "{}", checked.text());
    let sums = ctl.run(["checksum", "-a", "blake3", "/abc", "/none", "--json"]).code(1);
    assert_eq!(
        sums.json()[0]["checksum"],
        "6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85"
    );
    up.stop();
}

#[test]
fn why_command_reports_fetched_and_rebuilt_blocks() {
    let folder = scratch();
    let up = Up::start_with(&folder.path().join("data"), &["--disks", "6"]);
    let ctl = up.ctl();
    ctl.run_with(["put", "-", "/f"], &bytes(3_000_000, 1)).ok();
    let told = ctl.ok("why /f --json").json();
    assert_eq!(told["read"]["crc_right"], true);
    assert_eq!(told["read"]["bytes"], 3_000_000);
    assert!(!told["resolve"]["hops"].as_array().unwrap().is_empty());
    let span = &told["spans"][0];
    assert_eq!(
        (&span["data"], &span["parity"], &span["under_spread"]),
        (&4.into(), &2.into(), &false.into())
    );
    let fetches = span["fetches"].as_array().unwrap();
    assert!(fetches.iter().all(|fetch| fetch["end"] == "fetched" || fetch["end"] == "given up"), "{told}");
    // A small read fetches only one cell. Retry, because a slow read is hedged and also fetches from other
    // disks.
    eggs_tests::until("a small read with one fetch", TOO_LONG, || {
        let small = ctl.ok("why /f --offset 1000 --length 10 --json").json();
        (small["spans"][0]["fetches"].as_array().unwrap().len() == 1).then_some(())
    });

    // Remove the disk that holds the first data block.
    let first = span["blocks"][0]["path"].as_str().unwrap().to_owned();
    remove_folder(&first);
    wait_for_lost(&up, 1);
    let told = ctl.ok("why /f --json").json();
    assert_eq!(told["read"]["crc_right"], true);
    assert!(told["spans"][0]["rebuilt"].as_array().unwrap().contains(&0.into()), "{told}");
    prints(&ctl.ok("why /f"), &["rebuilt from the others: data blocks 0", "the file's CRC is correct"]);
    prints(&ctl.ok("stat /f"), &["layout=4+2", "domain=", &first]);
    up.stop();
}

#[test]
fn why_command_explains_failed_read_up_to_the_failure() {
    let folder = scratch();
    let up = Up::start_with(&folder.path().join("data"), &["--disks", "6"]);
    let ctl = up.ctl();
    ctl.ok("policy set / span=1M:2+1");
    ctl.run_with(["put", "-", "/f"], &bytes(4 << 20, 1)).ok();
    let spans = ctl.ok("stat /f --json").json()["spans"].clone();
    // Corrupt two blocks of the second span, and none of the other spans.
    for block in &spans[1]["blocks"].as_array().unwrap()[..2] {
        let disk = Path::new(block["path"].as_str().unwrap());
        let id = block["id"].as_str().unwrap();
        let mut stored = stored_blocks(disk).into_iter();
        flip_block(&stored.find(|stored| format!("{:#018x}", stored.id) == id).unwrap());
    }
    let told = ctl.run(["why", "/f"]).refused(&["/f", "data lost"]);
    prints(
        &told,
        &["found in", "fetched in", "span at 1048576", "CORRUPT", "1048576 bytes read in", "READ FAILED"],
    );
    let told = ctl.run(["why", "/f", "--json"]).refused(&["/f", "data lost"]).json();
    assert!(told["error"].as_str().unwrap().contains("data lost"), "{told}");
    assert_eq!(
        (&told["read"]["bytes"], &told["read"]["crc_right"]),
        (&(1 << 20).into(), &serde_json::Value::Null)
    );
    assert!(
        told["spans"][1]["fetches"].as_array().unwrap().iter().any(|fetch| fetch["end"] == "corrupt"),
        "{told}"
    );
    assert!(ctl.ok("why /f --length 1000 --json").json()["error"].is_null());
    up.stop();
}

#[test]
fn restripe_completes_despite_deleted_entries() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    for directory in ["/kept", "/deleted"] {
        ctl.ok(&format!("mkdir -p {directory}/directory"));
        ctl.run_with(["put", "-", &format!("{directory}/file")], &bytes(100_000, 1)).ok();
        ctl.ok(&format!("ln {directory}/file {directory}/link"));
        ctl.ok(&format!("ln -s file {directory}/symlink"));
    }
    ctl.ok("rm -r /kept/link /kept/symlink /kept/directory /deleted");
    let _ = ctl.run(["restripe", "/", "--wait"]).code(0);
    assert_eq!(ctl.ok("cat /kept/file").stdout, bytes(100_000, 1));
    up.stop();
}

#[test]
fn policy_set_accepts_the_syntax_in_which_policies_are_printed() {
    let folder = scratch();
    let up = Up::start_with(&folder.path().join("data"), &["--disks", "6"]);
    let ctl = up.ctl();
    ctl.ok("mkdir -p /p/below");
    let set = ctl.ok("policy set /p span=8K:mirror2,1M:2+1 stripe=64K snapshot=30d,5v");
    prints(&set, &["span=8K:mirror2,1M:2+1\n", "stripe=64K\n", "restripe /p"]);
    let got = ctl.ok("policy get /p/below --json").json();
    assert_eq!(got["text"]["span"], "8K:mirror2,1M:2+1");
    assert_eq!(got["text"]["snapshot"], "30d,5v");
    assert!(got["own"]["span"].is_null());
    ctl.run_with(["put", "-", "/p/below/f"], &bytes(1_500_000, 1)).ok();
    let spans = ctl.ok("stat /p/below/f --json").json()["spans"].clone();
    let layout =
        |n: usize| (spans[n]["size"].as_u64(), spans[n]["data"].as_u64(), spans[n]["parity"].as_u64());
    assert_eq!(layout(0), (Some(1 << 20), Some(2), Some(1)));
    assert_eq!(spans.as_array().unwrap().len(), 2);
    assert_eq!(ctl.ok("cat /p/below/f").stdout, bytes(1_500_000, 1));
    prints(&ctl.ok("policy set /p span=1M:10+4"), &["needs 14 FLASH disks, but there are 6"]);
    ctl.ok("ln -s /p /link");
    prints(&ctl.ok("policy set /link stripe=128K"), &["restripe /link"]);
    let secret = up.data().join("secret");
    ctl.with_secret(secret).ok("restripe /link");
    ctl.ok("policy unset /p all");
    prints(&ctl.ok("policy get /p"), &["span=4K:inline,64K:mirror3,64M:4+2 (inherited)"]);
    prints(&ctl.ok("policy get /p"), &["share=on (inherited)"]);
    prints(&ctl.ok("policy set /p share=off"), &["share=off\n", "keep=30d (inherited)"]);
    assert_eq!(ctl.ok("policy get /p/below --json").json()["effective"]["share"], false);
    prints(&ctl.ok("policy unset /p share"), &["share=on (inherited)"]);
    assert!(ctl.run(["policy", "set", "/p", "share=yes"]).code(2).stderr.contains("on or off"));
    let wrong = ctl.run(["policy", "set", "/p", "span=1M:inline"]).code(2);
    assert!(wrong.stderr.contains("over the limit"), "{}", wrong.stderr);
    ctl.refused("policy set /none span=1M:2+1", &["/none", "no such file or directory"]);
    up.stop();
}
