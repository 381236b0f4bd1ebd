//! Tests that `publish` atomically replaces a tree with a finished one, and that repeating the command loses
//! nothing that was staged.

use eggs_client::{AttributeChanges, Client, ListOptions, PublishError, Replace};
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::{InodeId, Time};
use eggs_tests::{Ctl, Up, runtime, scratch, until_level, write_private};

/// Creates a tree with one file that contains `which`, to identify the tree.
fn tree(ctl: &Ctl, path: &str, which: &str) {
    ctl.ok(&format!("mkdir -p {path}/below"));
    ctl.run_with(["put", "-", &format!("{path}/below/f")], which.as_bytes()).ok();
}

fn assert_is(ctl: &Ctl, path: &str, which: &str) {
    assert_eq!(ctl.ok(&format!("cat {path}/below/f")).text(), which);
}

/// Performs the first step of `publish`, which notes the old tree on the new one. Returns the inodes of the
/// new and the old tree.
async fn note(client: &Client, staging: &str) -> (InodeId, InodeId) {
    let new = client.resolve(staging).await.unwrap();
    let old = client.resolve("/site").await.unwrap();
    let note = vec![("eggs.replaces".into(), old.to_string().into())];
    let changes = AttributeChanges { set_xattrs: note, ..AttributeChanges::default() };
    client.set_attributes_inode(new, changes).await.unwrap();
    (new, old)
}

/// Simulates a `publish` that is killed right after the exchange.
async fn exchange(client: &Client, staging: &str) {
    let both = note(client, staging).await;
    client.exchange_expected(staging, "/site", both).await.unwrap();
}

#[test]
fn new_tree_replaces_old_tree() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    // If there is no old tree, publishing is a move.
    tree(&ctl, "/next", "one");
    ctl.ok("publish /next /site");
    assert_is(&ctl, "/site", "one");
    // Stage the tree next to the destination, in another directory, and under the longest possible name.
    let longest = format!("/{}", "n".repeat(255));
    for (staging, which) in [("/next", "two"), ("/work/next", "three"), (longest.as_str(), "four")] {
        tree(&ctl, staging, which);
        ctl.ok(&format!("publish {staging} /site"));
        assert_is(&ctl, "/site", which);
        ctl.refused(&format!("ls {staging}"), &[staging, "no such file"]);
        // Publishing again without a newly staged tree is an error, regardless of earlier publishes.
        ctl.refused(
            &format!("publish {staging} /site"),
            &[staging, "no such file", "/site has been in place"],
        );
        assert_is(&ctl, "/site", which);
    }
    // The old trees can be undeleted.
    ctl.ok("undelete -r /next.replaced-by-publish --to /old");
    assert_is(&ctl, "/old", "one");

    ctl.refused("publish /never /site", &["/never", "no such file"]);
    ctl.refused("publish /site /site", &["/site", "the same file"]);
    ctl.run_with(["put", "-", "/file"], b"new").ok();
    ctl.run_with(["put", "-", "/other"], b"old").ok();
    ctl.ok("publish /file /other");
    assert_eq!(ctl.ok("cat /other").text(), "new");
    // A single file must not replace a whole tree.
    ctl.refused("publish /other/x /site", &["/other/x: not a directory"]);
    ctl.refused("publish /site /other/x", &["/other/x: not a directory"]);
    ctl.refused(
        "publish /other /site",
        &["/site", "only be replaced by a directory", "moves /other into it"],
    );
    assert_is(&ctl, "/site", "four");
    assert_eq!(ctl.names("/"), ["old", "other", "site", "work"]);
    ctl.assert_clean();
    up.stop();
}

/// The old tree is deleted next to the staging path, but it belongs to the history of the destination.
#[test]
fn purge_of_staging_directory_keeps_history_of_destination() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    runtime().block_on(async { until_level(&up.client().await, LEVEL_0_4_0).await });
    let login = folder.path().join("login");
    write_private(&login, &ctl.add_user("ann", "none"));
    ctl.ok("mkdir /all /area");
    ctl.ok("grant ann /area admin");
    for (user, top) in [(up.ctl(), "/all"), (ctl.with_login(&login), "/area")] {
        let put = |path: &str, text: &str| {
            user.run_with(["put", "-", &format!("{top}/{path}")], text.as_bytes()).ok()
        };
        let spared = |path: &str| {
            let purged = user.run(["purge", "--yes", "--json", &format!("{top}{path}")]).code(0);
            purged.json()["spared"].clone()
        };
        tree(&user, &format!("{top}/prod/site"), "old");
        tree(&user, &format!("{top}/stage/next"), "new");
        put("prod/file", "old");
        put("stage/file", "new");
        let before = runtime().block_on(async {
            up.client().await.at(Time::ZERO).lookup(format!("{top}/stage/file")).await.unwrap().created_at.0
        });
        user.ok(&format!("publish {top}/stage/next {top}/prod/site"));
        user.ok(&format!("publish {top}/stage/file {top}/prod/file"));

        let ran = user.run(["purge", "--yes", &format!("{top}/stage")]).code(0);
        ran.says(&["purge the path that ends with .replaced-by-publish"]);
        // Two names are kept for each replaced entry: its last name, and the staging name that leads back
        // from there.
        assert_eq!(spared("/stage")["old_name"], 4);
        user.refused(
            &format!("purge --yes {top}/stage/next"),
            &["the retention policy of its former location"],
        );
        for path in ["site/below/f", "file"] {
            assert_eq!(user.ok(&format!("cat --at {before} {top}/prod/{path}")).text(), "old");
        }

        assert!(spared("/stage/next.replaced-by-publish")["old_name"].is_null());
        user.refused(&format!("cat --at {before} {top}/prod/site/below/f"), &[]);
        assert_eq!(spared("/stage")["old_name"], 2);
        assert!(spared("")["old_name"].is_null());
        user.refused(&format!("cat --at {before} {top}/prod/file"), &[]);
    }

    // Here the removal of the old tree has only just started.
    tree(&ctl, "/site", "old");
    tree(&ctl, "/work/next", "new");
    let before = runtime().block_on(async {
        let client = up.client().await;
        let before = client.at(Time::ZERO).lookup("/work/next/below/f").await.unwrap().created_at.0;
        exchange(&client, "/work/next").await;
        client.rename("/work/next", "/work/next.replaced-by-publish", Replace::Refuse).await.unwrap();
        before
    });
    ctl.ok("rm /work/next.replaced-by-publish/below/f");
    let purged = ctl.run(["purge", "--yes", "--json", "/work"]).code(0);
    assert_eq!(purged.json()["spared"]["old_name"], 2);
    assert_eq!(ctl.ok(&format!("cat --at {before} /site/below/f")).text(), "old");
    // A grant that is added later does not allow purging the history of another directory.
    ctl.ok("rm -r /work/next.replaced-by-publish");
    ctl.ok("grant ann /work admin");
    ctl.with_login(&login)
        .refused("purge --yes /work/next.replaced-by-publish", &["an admin of both directories"]);
    assert_eq!(ctl.ok(&format!("cat --at {before} /site/below/f")).text(), "old");
    ctl.assert_clean();
    up.stop();
}

/// A command that is killed right after the exchange leaves the old tree at the staging path. The old tree
/// cannot be distinguished from newly staged files, so neither is published or removed.
#[test]
fn interrupted_exchange_is_neither_reverted_nor_removed() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    for staging in ["/next", "/work/next"] {
        tree(&ctl, staging, "new");
        tree(&ctl, "/site", "old");
        runtime().block_on(async { exchange(&up.client().await, staging).await });
        let command = format!("publish {staging} /site");
        ctl.refused(&command, &[staging, "interrupted", &format!("eggsctl rm -r {staging}`")]);
        assert_is(&ctl, staging, "old");
        // The script that stages and publishes runs again.
        tree(&ctl, staging, "newest");
        ctl.refused(&command, &[staging, "interrupted"]);
        assert_is(&ctl, staging, "newest");
        assert_is(&ctl, "/site", "new");
        ctl.ok(&format!("rm -r {staging}"));
        tree(&ctl, staging, "newest");
        ctl.ok(&command);
        assert_is(&ctl, "/site", "newest");
        ctl.ok("rm -r /site");
    }
    // A note alone has no effect, because the exchange never happened.
    tree(&ctl, "/next", "new");
    tree(&ctl, "/site", "old");
    runtime().block_on(async { note(&up.client().await, "/next").await });
    ctl.ok("publish /next /site");
    assert_is(&ctl, "/site", "new");
    up.stop();
}

/// A command that is killed while removing the old tree leaves the remainder under a name that marks it as
/// replaced.
#[test]
fn remainder_of_old_tree_is_not_mistaken_for_new_tree() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let interrupt = || {
        tree(&ctl, "/next", "new");
        runtime().block_on(async {
            let client = up.client().await;
            exchange(&client, "/next").await;
            client.rename("/next", "/next.replaced-by-publish", Replace::Refuse).await.unwrap();
        });
    };
    tree(&ctl, "/site", "old");
    interrupt();
    tree(&ctl, "/next", "newest");
    ctl.ok("publish /next /site");
    assert_is(&ctl, "/site", "newest");
    assert_eq!(ctl.names("/"), ["site"]);
    // If no new tree is staged, the command fails but still removes the old tree.
    interrupt();
    ctl.refused("publish /next /site", &["/next", "no such file"]);
    assert_is(&ctl, "/site", "new");
    assert_eq!(ctl.names("/"), ["site"]);
    up.stop();
}

#[test]
fn policies_stay_with_their_paths() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /site/below /site/gone /site/own /next/below /next/own");
    ctl.ok("policy set /site keep=400d daily=3 span=64K:mirror3,8M:4+2");
    ctl.ok("policy set /site/below versions=10 keep=all share=off");
    for (path, stripe) in [("/site/gone", "1M"), ("/site/own", "1M"), ("/next/own", "64K")] {
        ctl.ok(&format!("policy set {path} stripe={stripe}"));
    }
    let own = |path: &str| ctl.ok(&format!("policy get --json {path}")).json()["own"].clone();
    let before = [own("/site"), own("/site/below"), own("/next/own")];
    assert_eq!(before[0]["retention"]["daily"], 3);
    let ran = ctl.run(["publish", "--json", "/next", "/site"]);
    assert_eq!(ran.code, Some(0), "{}", ran.stderr);
    assert_eq!([own("/site"), own("/site/below"), own("/site/own")], before);
    let dropped = ran.json()["dropped_policies"].clone();
    let mut paths: Vec<&str> =
        dropped.as_array().unwrap().iter().map(|one| one["path"].as_str().unwrap()).collect();
    paths.sort_unstable();
    assert_eq!(paths, ["/site/gone", "/site/own"]);
    assert!(ran.stderr.contains("/site/gone: the policy stripe is dropped"), "{}", ran.stderr);

    // A writer can still publish, and policies that only an admin can set are preserved too.
    let login = folder.path().join("login");
    write_private(&login, &ctl.add_user("walt", "writer"));
    ctl.ok("mkdir -p /next/own");
    ctl.with_login(&login).refused("publish /next /site", &["/site/below", "would end its retention"]);
    ctl.ok("mkdir /next/below");
    ctl.with_login(&login).ok("publish /next /site");
    assert_eq!([own("/site"), own("/site/below"), own("/site/own")], before);
    up.stop();
}

#[test]
fn publish_sets_no_policy_through_a_symlink() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /site/data/cache /shared/cache /next");
    ctl.ok("ln -s /shared /next/data");
    ctl.ok("policy set /site/data/cache versions=1");
    let own = || ctl.ok("policy get --json /shared/cache").json()["own"].clone();
    let before = own();
    let ran = ctl.run(["publish", "/next", "/site"]).code(0);
    ran.says(&["/site/data/cache: the policy versions is dropped: the new tree has no such directory"]);
    assert_eq!(own(), before);
    up.stop();
}

#[test]
fn old_tree_renamed_before_its_removal_is_kept() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    tree(&ctl, "/site", "old");
    tree(&ctl, "/next", "new");
    runtime().block_on(async {
        let client = up.client().await;
        let old = client.resolve("/site").await.unwrap();
        let rescued = {
            let mut publish = std::pin::pin!(client.publish("/next", "/site"));
            tokio::select! {
                published = &mut publish => panic!("there was no pause: {published:?}"),
                () = async { while !client.is_being_removed(old).await.unwrap() {} } => {}
            }
            // The publish future is not polled here, so the rename always lands within its pause.
            client.rename("/next.replaced-by-publish", "/rescued", Replace::Refuse).await.unwrap();
            publish.await.unwrap()
        };
        assert!(rescued.not_removed.is_none() && !client.is_being_removed(old).await.unwrap());
    });
    assert_is(&ctl, "/rescued", "old");
    up.stop();
}

#[test]
fn a_program_that_walks_through_the_old_tree_finds_all_of_it() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    tree(&ctl, "/site", "old");
    tree(&ctl, "/work/next", "new");
    runtime().block_on(async {
        let client = up.client().await;
        let view = client.at(Time::ZERO).with_whole_trees();
        let old = view.resolve("/site").await.unwrap();
        let below = view.resolve("/site/below").await.unwrap();
        let published = client.publish("/work/next", "/site").await.unwrap();
        assert!(published.replaced == Some(old) && published.not_removed.is_none());
        assert_eq!(client.at(published.at).resolve("/site").await.unwrap(), published.inode);
        for (directory, name) in [(below, "f"), (old, "below")] {
            let entries = view.list_inode(directory, ListOptions::default()).all().await.unwrap();
            assert_eq!(entries.iter().map(|entry| entry.name_lossy()).collect::<Vec<_>>(), [name]);
        }
        let again = client.publish("/work/next", "/site").await;
        assert!(matches!(again, Err(PublishError::NotStaged { since }) if since == Some(published.at)));
    });
    up.stop();
}

#[test]
fn expiry_of_staging_directory_does_not_apply_to_published_tree() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.ok("mkdir -p /staging/run /site");
    drop(ctl.run(["policy", "set", "/staging", "expire=1d"]).code(0));
    for destination in ["/site", "/new"] {
        ctl.refused(&format!("publish /staging {destination}"), &["would delete the published files"]);
    }
    ctl.ok("publish /staging/run /site");
    assert!(!ctl.ok("policy get /site").text().contains("expire"));
    drop(ctl.run(["policy", "set", "/site", "expire=1d"]).code(0));
    assert!(ctl.run(["publish", "/staging", "/site"]).code(0).stderr.contains("the `expire` policy deletes"));
}
