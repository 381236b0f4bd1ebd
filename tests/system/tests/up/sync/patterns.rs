//! Tests for exclusion patterns as people write them for rsync, restic and git.

use std::fs;

use eggs_tests::{Up, scratch};

use super::{counts, sync};

#[test]
fn patterns_accept_familiar_spellings_and_warn_if_they_match_nothing() {
    let folder = scratch();
    let at = |name: &str| folder.path().join(name);
    for name in ["src/cache/x", "src/deep/cache/y", "src/a.log", "src/keep.log", "src/b.tmp"] {
        fs::create_dir_all(at(name).parent().unwrap()).unwrap();
        fs::write(at(name), name).unwrap();
    }
    let up = Up::start(&at("data"));
    let ctl = up.ctl().in_folder(folder.path());
    let added = |plan: String| {
        let files =
            plan.lines().filter_map(|line| line.strip_prefix("+ ")).filter(|path| !path.ends_with('/'));
        let mut files: Vec<&str> = files.collect();
        files.sort_unstable();
        files.join(" ")
    };
    let planned = |words: &str| added(ctl.ok(&format!("sync --dry-run {words}")).text());
    let planned_with_list = |list: &str, source: &str, destination: &str| {
        let words = ["sync", "--dry-run", "--exclude-from", "-", source, destination];
        added(ctl.run_with(words, list.as_bytes()).code(0).text())
    };

    let without_cache = "a.log b.tmp deep/cache/y keep.log";
    for pattern in ["./cache", "./cache/", "src/cache", "/src/cache", at("src/cache").to_str().unwrap()] {
        assert_eq!(planned(&format!("--exclude {pattern} src eggs:/data/d")), without_cache, "{pattern}");
    }
    let assert_unmatched = |pattern: &str, destination: &str| {
        let words = ["sync", "--dry-run", "--exclude", pattern, "src", destination];
        ctl.run(words).code(0).says(&["matched nothing"]);
    };
    // Only the source's absolute path can turn a pattern into "everything".
    for pattern in ["src/*", "/src/**", "src/***", "/data/d/*"] {
        assert_unmatched(pattern, "eggs:/data/d");
    }
    assert_eq!(planned(&format!("--exclude {}/* src eggs:/data/d", at("src").display())), "");
    assert_unmatched("backup/*.log", "eggs:/backup");
    // The paths in a list do not begin with the source's name, but can be absolute.
    let list = format!("src/cache\n/src/*\n/src/a.log\n{}", at("src/deep").display());
    assert_eq!(planned_with_list(&list, "src", "eggs:/data/d"), "a.log b.tmp cache/x keep.log");
    // If the destination has the first name, a pattern refers to that entry.
    ctl.ok("mkdir -p /other/src");
    assert_unmatched("src/cache", "eggs:/other");
    assert_eq!(planned("--exclude *.tmp,*.log src eggs:/data/d"), "cache/x deep/cache/y");
    assert_eq!(planned("--exclude * --include */ --include *.log src eggs:/data/d"), "a.log keep.log");
    for list in ["\u{feff}# git\r\n*.log \r\n!keep.log\r\n\r\ncache/\r\n", "+ keep.log\n- *.log\n- cache/"] {
        fs::write(at("list"), list).unwrap();
        assert_eq!(planned("--exclude-from list src eggs:/data/d"), "b.tmp keep.log", "{list}");
    }
    assert_eq!(planned("--exclude-from list --exclude keep.log src eggs:/data/d"), "b.tmp");

    for (options, warning) in [
        ("--include *.log", "add --exclude '*' --include '*/'"),
        ("--exclude cahce", "'cahce' matched nothing"),
        ("--exclude *\t", "the blanks or line endings around it are part of the pattern"),
        ("--exclude cache,deep", "a comma does not separate patterns"),
        ("--exclude cache/y", "unless it begins with **/"),
    ] {
        ctl.run(format!("sync {options} src eggs:/data/d").split(' ')).code(0).says(&[warning]);
    }
    let from_input = ["sync", "--exclude-from", "-", "src", "eggs:/data/d"];
    ctl.run_with(from_input, b"one\n*.log\ntwo").code(0).says(&["matched nothing: 'one', 'two'"]);
    ctl.run_with(from_input, b"one\n[two").code(2).says(&["line 2"]);
    ctl.refused("sync --exclude-from none src eggs:/data/d", &["none", "no such file"]);

    ctl.ok("sync src eggs:/top");
    assert_eq!(planned_with_list("/top/*\ntop/cache", "eggs:/top", "new"), planned("eggs:/top new"));

    // Each spelling also protects the destination's entries from removal, whatever else the tree contains.
    let assert_protected = || {
        let absolute = at("src/cache");
        let in_source = ["./cache", "d/cache", "/data/d/cache", "eggs:/data/d/cache"];
        let in_destination = ["src/cache", "link/cache", absolute.to_str().unwrap()];
        for pattern in in_source.into_iter().chain(in_destination) {
            let report = sync(&ctl, &format!("--delete --exclude {pattern} eggs:/data/d link"));
            assert_eq!(counts(&report)[3], 0, "{pattern}");
        }
    };
    std::os::unix::fs::symlink("src", at("link")).unwrap();
    ctl.ok("rm /data/d/cache/x");
    assert_protected();
    ctl.ok(&format!(
        "mkdir -p /data/d/d /data/d/src /data/d/link /data/d/data/d /data/d{}",
        at("src").display()
    ));
    assert_protected();
    ctl.ok("rm -r /data/d/cache");
    assert_protected();

    // A dry run also finds the matches inside a directory that only the destination has.
    ctl.ok("sync --dry-run --delete --exclude x eggs:/data/d src");
    assert!(at("src/cache/x").exists());

    // A file cannot replace an excluded directory.
    ctl.run_with(["put", "-", "/data/d/cache"], b"file").ok();
    for words in ["--dry-run --delete", "--delete"] {
        let said =
            ctl.run(format!("sync {words} --exclude cache/ eggs:/data/d src").split(' ')).code(1).stderr;
        assert!(said.contains("src/cache: not copied: the destination has an excluded directory"), "{said}");
    }
    ctl.ok("rm /data/d/cache");

    // If the source has an entry with its own name, a pattern refers to that entry.
    fs::create_dir_all(at("src/src/cache")).unwrap();
    fs::write(at("src/src/cache/z"), "z").unwrap();
    assert_eq!(planned("--exclude src/cache src eggs:/data/d"), "cache/x");
    up.stop();
}
