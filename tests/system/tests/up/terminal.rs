//! Tests of what `eggsctl` shows at a terminal, and of the first guesses of people who know other tools.

use std::fs;

use eggs_tests::{Ctl, TOO_LONG, Up, bytes, scratch, until};

/// Returns what a terminal of 80 columns shows, with `#` for each number that has two or more digits.
fn shown(ctl: &Ctl, words: &str) -> String {
    let text = ctl.at_terminal(words, 80, "").text().replace("\r\n", "\n");
    assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    // On a busy machine, a notice about the slow cluster may come first.
    let after_notice = text.split_once("is slow or").and_then(|(_, rest)| rest.split_once(" s\n"));
    let text = after_notice.map_or(text.as_str(), |(_, rest)| rest);
    let runs = text.as_bytes().chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit());
    let masked = runs.flat_map(|run| if run[0].is_ascii_digit() && run.len() > 1 { b"#" } else { run });
    String::from_utf8(masked.copied().collect()).unwrap()
}

fn labels(text: &str) -> Vec<&str> {
    text.lines().filter_map(|line| line.split("  ").next()).filter(|label| !label.is_empty()).collect()
}

#[test]
fn output_at_a_terminal_answers_first_and_hides_internals() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    fs::create_dir_all(folder.path().join("photos/raw")).unwrap();
    for day in ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"] {
        fs::write(folder.path().join(format!("photos/beach-{day}.jpg")), bytes(1 << 20, 1)).unwrap();
    }
    assert_eq!(shown(&ctl, "put -r photos /photos"), "copied 7 files (7.0 MiB)\n");
    ctl.ok("put photos/beach-monday.jpg /photos");
    ctl.ok("chown -R 0:0 /photos");
    ctl.ok("chmod 644 /photos/beach-monday.jpg");

    assert_eq!(
        shown(&ctl, "ls -F /photos"),
        "beach-friday.jpg  beach-saturday.jpg  beach-thursday.jpg  beach-wednesday.jpg\n\
         beach-monday.jpg  beach-sunday.jpg    beach-tuesday.jpg   raw/\n"
    );
    assert_eq!(shown(&ctl, "ls -1 /photos"), ctl.ok("ls /photos").text());
    assert_eq!(
        shown(&ctl, "ls -lh /photos/*mon*"),
        "-rw-r--r-- root root 1.0 MiB #-#-# #:#:# /photos/beach-monday.jpg\n"
    );
    assert!(ctl.ok("ls -l /photos/*mon*").text().starts_with("-rw-r--r-- 0 0 1048576 "));
    assert_eq!(
        shown(&ctl, "stat /photos/beach-monday.jpg"),
        "path      /photos/beach-monday.jpg\n\
         size      1.0 MiB (1,#,# bytes)\n\
         modified  #-#-# #:#:#\n\
         stored    #-#-# #:#:#\n\
         owner     root, group root, -rw-r--r--\n\
         versions  2; `eggsctl log /photos/beach-monday.jpg` lists them\n\
         survives  no failure: losing one drive can lose this file\n"
    );
    let piped = ctl.ok("stat /photos/beach-monday.jpg").text();
    let with_blocks = ctl.at_terminal("stat --blocks /photos/beach-monday.jpg", 80, "").text();
    assert!(piped.starts_with("inode=") && with_blocks.replace('\r', "").ends_with(&piped), "{with_blocks}");
    assert!(shown(&ctl, "policy set /photos keep=9w").starts_with("/photos now has keep=#d\nnote: "));

    let nested = shown(&ctl, "sync -n photos/ eggs:/photos/");
    assert!(nested.starts_with("eggsctl: sync: note: the copy is eggs:/photos/photos, because"), "{nested}");

    let status = until("a healthy cluster", TOO_LONG, || {
        Some(shown(&ctl, "status")).filter(|status| status.starts_with("health     healthy\n"))
    });
    assert!(status.lines().count() <= 9 && !status.contains("groups"), "{status}");
    assert!(ctl.at_terminal("status --all", 80, "").text().contains("258 of 258"));
    let df = shown(&ctl, "df");
    assert!(df.starts_with("used        7.0 MiB in 7 files\nhistory     1.0 MiB in 1 deleted file"), "{df}");
    assert_eq!(labels(&df), ["used", "history", "free", "redundancy", "more"]);
    assert_eq!(
        shown(&ctl, "restore /notes.md"),
        "eggsctl: restore: /notes.md: not the directory of a disk: `restore` recovers a\n  \
         lost cluster. `eggsctl undelete /notes.md` brings back a deleted file, and\n  \
         `eggsctl log /notes.md` lists its older versions\n"
    );
    up.stop();
}

#[test]
fn cp_copies_in_and_out_unless_the_command_is_valid_within_the_cluster() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    let here = folder.path().to_str().unwrap();
    let local = |name: &str| fs::read_to_string(folder.path().join(name)).ok();
    fs::create_dir_all(folder.path().join("tree/below")).unwrap();
    fs::create_dir(folder.path().join("back")).unwrap();
    fs::write(folder.path().join("tree/below/f"), "local").unwrap();

    ctl.ok("mkdir /d");
    for copy in ["cp tree/below/f eggs:/f", "cp -r tree /d", "cp -a tree eggs:/new", "cp -r tree/. eggs:/d/"]
    {
        ctl.ok(copy);
    }
    ctl.ok(&format!("cp {here}/tree/below/f eggs:/d"));
    let mut stored: Vec<_> = ctl.ok("find --type f").text().lines().map(str::to_owned).collect();
    stored.sort();
    assert_eq!(stored, ["/d/below/f", "/d/f", "/d/tree/below/f", "/f", "/new/below/f"]);
    for copy in ["cp eggs:/f .", "cp -r /new back", "cp -r /new renamed", &format!("cp eggs:/f {here}/out")] {
        ctl.ok(copy);
    }
    ctl.ok("cp -r eggs:/new/. back/");
    for name in ["back/below/f", "f", "back/new/below/f", "renamed/below/f", "out"] {
        assert_eq!(local(name).as_deref(), Some("local"), "{name}");
    }
    drop(ctl.run(["cp", "f", "g"]).code(2));

    // Once the cluster has the same directory, the absolute paths mean what they have always meant.
    ctl.ok(&format!("mkdir -p {here}"));
    ctl.run_with(["put", "-", &format!("{here}/f")], b"cluster").ok();
    ctl.ok(&format!("cp {here}/f eggs:/g"));
    ctl.ok(&format!("cp eggs:/g {here}/h"));
    assert_eq!((ctl.ok(&format!("cat {here}/h")).text().as_str(), local("h")), ("cluster", None));
    ctl.ok(&format!("rm -r {here}"));
    ctl.refused(&format!("cp eggs:/g {here}/f"), &["no such file"]);
    assert_eq!(local("f").as_deref(), Some("local"));
    up.stop();
}

#[test]
fn verbose_commands_list_their_files_without_changing_their_output() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    fs::create_dir(folder.path().join("t")).unwrap();
    fs::write(folder.path().join("t/f"), "f").unwrap();
    for (words, listed, output) in [
        ("put -rv t /t", &["copied /t/f"][..], ""),
        ("cp -v /t/f /t/g", &["copied /t/g"], ""),
        ("get -v /t/g g", &["copied g"], ""),
        ("mv -v /t/g /h", &["moved /t/g to /h"], ""),
        ("rm -rv /t", &["removed /t/f", "removed /t"], ""),
        ("undelete -v /t/f", &["restored /t", "restored /t/f"], ""),
        ("rm -v /t/f", &["removed /t/f"], ""),
        ("sync -v t eggs:/t", &["+ f"], "1 file (1 B) copied, 0 unchanged, 0 removed\n"),
        ("mv -v /h /t/h", &["moved /h to /t/h"], ""),
        ("sync -v --delete t eggs:/t", &["- h"], "0 files (0 B) copied, 1 unchanged, 1 removed\n"),
    ] {
        let outcome = ctl.run(words.split(' ')).code(0);
        assert_eq!((&outcome.complaints()[..], outcome.text().as_str()), (listed, output), "{words}");
    }
    ctl.run(["rm", "/t/*"]).code(1).says(&["no such file", "add --glob", "1 path"]);
    ctl.run(["mv", "/t/?", "/"]).code(1).says(&["no such file", "add --glob"]);

    for path in ["/t", "/t/f", "/t/f"] {
        drop(ctl.run(["share", path, "--expires", "1h"]).code(0));
    }
    ctl.ok("share rm /t/f");
    let links = ctl.ok("share ls --json").json();
    assert_eq!((links.as_array().unwrap().len(), links[0]["path"].as_str()), (1, Some("/t")));
    ctl.refused("share rm /t/f", &["no link shows this path"]);
    up.stop();
}
