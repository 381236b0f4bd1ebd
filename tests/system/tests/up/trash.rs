//! Tests of finding deleted names anywhere below a path, and of restoring several of them.

use std::fs;

use eggs_tests::{Ctl, Up, runtime, scratch, until_upgraded};
use eggs_trees::{ClusterPath, Trees};

fn put(ctl: &Ctl, paths: &str) {
    for path in paths.split(' ') {
        ctl.run_with(["put", "-", path], path.as_bytes()).ok();
    }
}

fn found(ctl: &Ctl, words: &str) -> String {
    let text = ctl.ok(&format!("find {words}")).text();
    let mut paths: Vec<&str> = text.lines().collect();
    paths.sort_unstable();
    paths.join(" ")
}

#[test]
fn deleted_names_are_found_and_restored_inside_deleted_directories() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /t/gone/deep /t/quiet");
    put(&ctl, "/t/gone/a.jpg /t/gone/deep/b.jpg /t/gone/deep/c.txt /t/d.jpg /t/e.jpg /t/quiet/f");
    put(&ctl, "/t/replaced.jpg /t/replaced.jpg /t/moved.jpg");
    ctl.ok("mv /t/moved.jpg /t/quiet");
    ctl.ok("rm -r /t/gone /t/d.jpg /t/e.jpg");

    assert_eq!(found(&ctl, "--deleted --name *.jpg"), "/t/d.jpg /t/e.jpg /t/gone/a.jpg /t/gone/deep/b.jpg");
    assert_eq!(found(&ctl, "--deleted /t --type d"), "/t/gone /t/gone/deep");
    assert_eq!(found(&ctl, "--deleted /t/gone --max-depth 1"), "/t/gone/a.jpg /t/gone/deep");
    assert!(ctl.ok("find --deleted --json --name c.txt").json()[0]["died_at_ns"].is_u64());
    ctl.refused("find --deleted /never", &["no such file"]);
    assert_eq!(ctl.ok("ls --deleted /t/gone/deep").text(), "b.jpg\nc.txt\n");
    let below = "/t/gone:\na.jpg\ndeep\n\n/t/gone/deep:\nb.jpg\nc.txt\n";
    assert_eq!(ctl.ok("ls -R --deleted /t/gone").text(), below);
    assert_eq!(
        ctl.ok("ls -R --deleted /").text(),
        format!("/t:\nd.jpg\ne.jpg\ngone\nreplaced.jpg\n\n{below}")
    );

    assert_eq!(ctl.ok("undelete /t/*.jpg").text(), "/t/d.jpg: restored\n/t/e.jpg: restored\n");
    ctl.ok("undelete --dry-run /t/gone/deep/b.jpg");
    assert_eq!(ctl.ok("undelete --json /t/gone/*/*.jpg").json()[0]["directories"], 2);
    assert_eq!(found(&ctl, "/t/gone --type f"), "/t/gone/deep/b.jpg");
    ctl.refused("undelete /t/never /t/gone/a.jpg", &["/t/never"]);
    assert_eq!(ctl.ok("cat /t/gone/a.jpg").text(), "/t/gone/a.jpg");
    ctl.ok("undelete -r /t/gone");
    assert_eq!(found(&ctl, "--deleted"), "");

    ctl.ok("rm -r /t/gone");
    let note = ctl.run(["undelete", "/t/gone"]).code(0).stderr;
    assert!(note.contains("3 files in it are still deleted; `eggsctl undelete -r /t/gone`"), "{note}");

    let note = ctl.run(["undelete", "/t/gone/deep"]).code(0).stderr;
    assert!(note.contains("`eggsctl undelete -r /t/gone/deep`"), "{note}");
    ctl.ok("undelete -r /t/gone/deep");
    assert_eq!(ctl.names("/t/gone/deep"), ["b.jpg", "c.txt"]);

    // A name that looks like a pattern is read literally if there is or was such a name.
    ctl.ok("mkdir -p /p[1]/old");
    put(&ctl, "/p[1]/a.jpg /p[1]/old/b[1] /p[1]/old/b1");
    ctl.ok("rm -r /p[1]/a.jpg /p[1]/old");
    ctl.ok("undelete /p[1]/*.jpg /p[1]/old/b[1]");
    assert_eq!(found(&ctl, "/p[1] --type f"), "/p[1]/a.jpg /p[1]/old/b[1]");
    up.stop();
}

#[test]
fn trash_is_paged_newest_first_also_in_a_directory_with_an_index() {
    const FILES: usize = 4500;
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    runtime.block_on(until_upgraded(&client));
    let ctl = up.ctl().in_folder(folder.path());
    fs::create_dir(folder.path().join("many")).unwrap();
    (0..FILES).for_each(|n| fs::write(folder.path().join(format!("many/{n}")), "x").unwrap());
    ctl.ok("put -r many /many");
    ctl.ok("mkdir /few");
    put(&ctl, "/few/first /few/last");
    ctl.ok("rm /few/first /many/7");
    ctl.ok("rm -r /many");
    ctl.ok("rm /few/last");

    let trees = Trees::new(&client);
    let root = ClusterPath::root();
    let mut entries = Vec::new();
    let mut before = None;
    loop {
        let page = runtime.block_on(trees.trash(&root, before, 700)).unwrap();
        assert!(page.entries.len() < 2000, "{} entries in one page", page.entries.len());
        entries.extend(page.entries);
        before = page.next;
        if before.is_none() {
            break;
        }
    }
    assert!(entries.is_sorted_by(|one, next| one.entry.died_at >= next.entry.died_at));
    let paths: Vec<String> = entries.iter().map(|listed| listed.path.to_string()).collect();
    assert_eq!(paths[..2], ["/few/last", "/many"]);
    assert_eq!(paths[paths.len() - 2..], ["/many/7", "/few/first"]);
    assert_eq!([paths.len(), std::collections::BTreeSet::from_iter(&paths).len()], [FILES + 3; 2]);
    up.stop();
}

#[test]
fn commands_say_that_m_means_minutes() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    put(&ctl, "/6m");
    for command in [
        "user add ann --role reader --expires 6m",
        "snapshot create s / --for=6m",
        "find --newer 6m",
        "policy set / keep=6m",
    ] {
        let said = ctl.run(command.split(' ')).stderr;
        assert!(said.contains("6m means 6 minutes; write 6mo for months"), "{command}: {said}");
    }
    ctl.ok("find --name 6m --newer 6min");
    // A snapshot keeps its meaning if its name has become a valid time.
    ctl.ok("snapshot create 30D /");
    ctl.ok("cat --at 30D /6m");
    up.stop();
}
