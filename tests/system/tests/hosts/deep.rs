//! Checks that every recursive command reaches the bottom of local and cluster trees that are deeper than the
//! maximum path length.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use eggs_tests::{Ctl, Outcome, TOO_LONG, Up, assert_same_tree, program, run, scratch, sized};

/// Path length of one chain of directories. The test moves one chain into another, so that the combined path
/// is too long.
const CHAIN_BYTES: usize = 2500;
/// Directories that `mkdir -p` makes in one request.
const DIRECTORIES_PER_MKDIR: usize = 250;
/// File size, too large to be stored inline in the metadata.
const BYTES: usize = 10_000;

/// Returns the number of directories in a chain: 250, or 1250 in a long run.
fn depth() -> usize {
    sized("EGGS_TEST_DEPTH", 250) as usize
}

/// Returns the name of each directory in a chain.
fn name() -> String {
    "d".repeat(CHAIN_BYTES / depth() - 1)
}

/// Runs a command that visits all directories, one after the other.
fn long(up: &Up, words: &str) -> Outcome {
    let mut command = program("eggsctl");
    command.env("EGGS_SHUCKLE", up.address().to_string());
    command.env("EGGS_SECRET_FILE", up.data().join("secret")).args(words.split(' '));
    run(&mut command, b"", 10 * TOO_LONG)
}

/// Runs a long command that must succeed. The command may print its progress.
fn done(up: &Up, words: &str) -> Outcome {
    long(up, words).code(0)
}

/// Creates a chain of directories below `root`, and returns the deepest one.
fn chain(ctl: &Ctl, root: &str) -> String {
    let mut path = root.to_owned();
    for _ in 0..depth() / DIRECTORIES_PER_MKDIR {
        path.push_str(&format!("/{}", name()).repeat(DIRECTORIES_PER_MKDIR));
        ctl.run(["mkdir", "-p", &path]).ok();
    }
    path
}

/// A local tree that is removed on drop, without recursing as deep as the tree.
struct LocalDeepTree(PathBuf);

impl Drop for LocalDeepTree {
    fn drop(&mut self) {
        let _ = Command::new("rm").arg("-rf").arg(&self.0).status();
    }
}

fn local_chain(root: &Path) -> PathBuf {
    let deepest = root.join(std::iter::repeat_n(name(), depth()).collect::<PathBuf>());
    fs::create_dir_all(&deepest).unwrap();
    fs::write(deepest.join("f"), "down here").unwrap();
    deepest
}

#[test]
fn every_command_handles_a_tree_deeper_than_the_path_length_limit() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let above = chain(&ctl, "/a");
    // The file's history stays below `/a`, so no other policy keeps the restripe from lowering its
    // redundancy.
    let below = chain(&ctl, "/a/b");
    let all = 2 * depth() + 2;
    ctl.run_with(["put", "-", &format!("{below}/file")], &[b'x'; BYTES]).ok();
    ctl.run(["mv", "/a/b", &format!("{above}/b")]).ok();
    let verified = |path: &str| done(&up, &format!("verify -r {path} --json")).json();
    let directories = |path: &str| {
        let listed = done(&up, &format!("ls -R {path}")).stdout;
        listed.split(|&byte| byte == b'\n').filter(|line| line.ends_with(b":")).count()
    };

    assert_eq!(directories("/a"), all);
    done(&up, "cp -r /a /copy");
    assert_eq!(verified("/copy")["files"], 1);

    done(&up, "rm -r /a");
    let back = done(&up, "undelete -r /a --json").json();
    assert_eq!((&back["directories"], &back["files"]), (&all.into(), &1.into()), "{back}");
    assert_eq!(directories("/a"), all);

    done(&up, "rm -r /copy");
    let gone = done(&up, "purge /copy --yes --json").json();
    assert_eq!((&gone["directories"], &gone["files"]), (&all.into(), &1.into()), "{gone}");

    // Inherited policies reach the bottom of the tree.
    assert_eq!(verified("/a")["blocks"], 3);
    done(&up, "policy set /a span=64K:mirror2,1M:2+1");
    done(&up, "restripe /a --wait");
    assert_eq!(verified("/a")["blocks"], 2);

    let local = LocalDeepTree(folder.path().join("out"));
    done(&up, &format!("get -r /a {}", local.0.display()));
    done(&up, &format!("put -r {} /again", local.0.display()));
    assert_eq!(verified("/again")["files"], 1);
    done(&up, "rm -r /again");
    let report = done(&up, "fsck --json").json();
    assert_eq!(
        (&report["clean"], &report["directories_reached"]),
        (&true.into(), &(all + 1).into()),
        "{report}"
    );
    up.stop();
}

#[test]
fn deep_local_trees_survive_put_and_get() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let [local, back] = ["local", "back"].map(|name| LocalDeepTree(folder.path().join(name)));
    local_chain(&local.0);
    done(&up, &format!("put -r {} /in", local.0.display()));
    done(&up, &format!("get -r /in {}", back.0.display()));
    assert_same_tree(&local.0, &back.0);
    up.stop();
}
