//! Tests that the janitor hands settings over on behalf of users, even if the user's command was killed, and
//! never exceeds the user's rights (SE-1, SE-2).
//!
//! The test matrix of all settings is in `tests/system`.

use std::path::Path;
use std::task::Poll;
use std::time::Duration;

use eggs_client::upkeep::Handover;
use eggs_client::{Client, KeyChange};
use eggs_proto::limits::{LEVEL_0_4_0, LEVEL_0_5_0};
use eggs_tests::{Ctl, TOO_LONG, Up, runtime, scratch, sized, until, until_level, write_private};

const DENIED: &str = "permission denied";

fn user(up: &Up, folder: &Path, name: &str, role: &str) -> Ctl {
    write_private(&folder.join(name), &up.ctl().add_user(name, role));
    up.ctl().with_login(folder.join(name))
}

/// The test simulates a janitor that dies after each of its steps.
#[test]
fn publish_is_finished_after_its_command_and_the_janitor_were_killed() {
    let folder = scratch();
    let data = folder.path().join("data");
    let up = Up::start_with(&data, &["--no-janitor"]);
    let runtime = runtime();
    let client = runtime.block_on(up.client_with_secret());
    runtime.block_on(until_level(&client, LEVEL_0_4_0));
    let writer = user(&up, folder.path(), "walt", "writer");
    let file_request = |new: &str, old: &str, earlier: usize| {
        let mut publish = writer.command(["publish", new, old]).spawn().unwrap();
        let request = until("the request is filed", TOO_LONG, || {
            runtime.block_on(Handover::unfinished(&client)).unwrap().get(earlier).cloned()
        });
        publish.kill().unwrap();
        publish.wait().unwrap();
        request
    };
    for steps in 0..4 {
        up.ctl().ok(&format!("mkdir -p /site{steps}/d /next{steps}/d/new"));
        up.ctl().ok(&format!("quota set /site{steps}/d --files 9"));
        up.ctl().ok(&format!("snapshot create s /site{steps}/d"));
        up.ctl().ok(&format!("key put /site{steps}/d/k early"));
        let request = file_request(&format!("/next{steps}"), &format!("/site{steps}"), steps);
        runtime.block_on(async {
            let mut handover = Handover::plan(&client, request.clone()).await.unwrap();
            if steps >= 1 {
                handover.report_running().await.unwrap();
                handover.copy().await.unwrap();
            }
            client.key(format!("/site{steps}/d/k")).await.unwrap().put("late").await.unwrap();
            if steps >= 2 {
                handover.switch().await.unwrap();
            }
            if steps >= 3 {
                handover.finish().await.unwrap();
            }
        });
    }
    writer.refused("publish /next2 /site2", &["the janitor has not finished"]);

    // This handover is interrupted twice, and then rejected because its target has moved.
    for command in [
        "mkdir -p /live/d /staged/d",
        "quota set /live/d --files 9",
        "policy set /live/d keep=90d stripe=1M",
        "policy set /staged/d stripe=1M",
        "key put /live/d/k 1",
        "key put /staged/d/own 1",
    ] {
        let _ = up.ctl().run(command.split(' ')).code(0);
    }
    let request = file_request("/staged", "/live", 4);
    runtime.block_on(async {
        for _ in 0..2 {
            let mut handover = Handover::plan(&client, request.clone()).await.unwrap();
            handover.report_running().await.unwrap();
            handover.copy().await.unwrap();
        }
    });
    up.ctl().ok("mv /live /elsewhere");

    up.ctl().ok("mkdir /limited /fresh");
    up.ctl().ok("quota set /limited --files 9");
    file_request("/fresh", "/limited", 5);
    up.kill();

    let up = Up::start(&data);
    let client = runtime.block_on(up.client_with_secret());
    until("all are done", TOO_LONG, || {
        runtime.block_on(Handover::unfinished(&client)).unwrap().is_empty().then_some(())
    });
    let ctl = up.ctl();
    let writer = ctl.with_login(folder.path().join("walt"));
    for steps in 0..4 {
        assert_eq!(ctl.names(&format!("/site{steps}/d")), ["new"]);
        assert_eq!(ctl.ok(&format!("key get /site{steps}/d/k")).text().trim(), "late");
        ctl.ok(&format!("snapshot rm s /site{steps}/d"));
        writer.refused(&format!("publish /next{steps} /site{steps}"), &["interrupted"]);
        writer.ok(&format!("rm -r /next{steps}"));
        writer.refused(&format!("rm -r /site{steps}"), &["its quota"]);
    }
    assert!(!runtime.block_on(client.cluster_map()).unwrap().has_unfinished_handovers);
    assert!(runtime.block_on(client.stat("/staged/d")).unwrap().policies.unwrap().stripe.is_some());
    ctl.ok("key get /staged/d/own");
    ctl.refused("key get /staged/d/k", &["no such key"]);
    writer.ok("rm -r /staged");

    // An old tree that is published again is protected again.
    ctl.ok("mv /fresh /back");
    ctl.ok("publish /back /limited");
    writer.refused("rm -r /limited", &["its quota"]);
    up.stop();
}

#[test]
fn move_with_snapshots_is_rejected_without_janitor() {
    let folder = scratch();
    let up = Up::start_with(&folder.path().join("data"), &["--no-janitor"]);
    let runtime = runtime();
    let client = runtime.block_on(up.client_with_secret());
    runtime.block_on(until_level(&client, LEVEL_0_4_0));
    up.ctl().ok("mkdir /original /copy");
    up.ctl().ok("snapshot create s /original");
    let refusal = runtime.block_on(client.hand_over_to_copy(b"/original", b"/copy", b"/moved")).unwrap_err();
    assert!(refusal.to_string().contains("no janitor is running"), "{refusal}");
    up.stop();
}

#[test]
fn rollback_restores_settings_or_reports_why_not() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    runtime.block_on(until_level(&client, LEVEL_0_4_0));
    // Each case has the changes, the options of the rollback, and the reason why the quota of `T/a` is not
    // restored.
    let cases = [
        ("mv T/a T/b", "--delete", None),
        ("mv T/a T/kept/b; mv T/kept T/c", "--delete", None),
        ("mkdir /empty; publish /empty T", "", None),
        ("mv T/a /removed; rm -r /removed", "", Some("was deleted elsewhere")),
        ("mkdir /old; mv T/a /old/a; rm -r /old", "", Some("was deleted elsewhere")),
        ("mv T/a T/b", "", Some("stays at")),
        ("mv T/a T/b", "--delete --exclude b", Some("stays at")),
        ("mv T/a /outside", "--delete", Some("stays at /outside")),
        ("rmdir T/kept; mv T/a T/kept", "--delete", Some("stays at")),
        ("rm -r T/a; mkdir T/a", "--delete", Some("was replaced")),
    ];
    for (number, (changes, options, why)) in cases.into_iter().enumerate() {
        let top = format!("/top{number}");
        let run = |words: &str| ctl.run(words.replace('T', &top).split_whitespace()).code(0);
        let inode = || run("stat --json T/a").json()["inode"].clone();
        for command in ["mkdir -p T/a T/kept", "quota set T/a --files 9", "snapshot create s T"] {
            drop(run(command));
        }
        let original = inode();
        for command in changes.split("; ") {
            drop(run(command));
        }
        let rolled_back = run(&format!("sync --at s {options} eggs:T eggs:T"));
        match why {
            Some(why) => rolled_back.says(&[&format!("{top}/a: its quota could not be restored"), why]),
            None => {
                drop(rolled_back.ok());
                assert_eq!(ctl.names(&top), ["a", "kept"], "{changes}");
            }
        }
        assert_eq!(inode() == original, why.is_none(), "{changes} {options}");
    }
    up.stop();
}

#[test]
fn transferring_directory_settings_gives_the_user_no_extra_rights() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    runtime.block_on(until_level(&client, LEVEL_0_4_0));
    let writer = user(&up, folder.path(), "walt", "writer");
    let ann = user(&up, folder.path(), "ann", "none");
    ctl.ok("mkdir -p /q/site/d /empty /own/d /large/d/1/2 /wide/d /wide/1/2/3/4 /home/next/d /walts /short /next/d");
    for command in [
        "quota set /q --files 4",
        "quota set /q/site/d --files 1",
        "quota set /own/d --files 100",
        "key put /q/site/k 1",
        "grant ann /home writer",
        "grant ann /q/site reader",
        "grant walt /walts admin",
        "policy set /short keep=0s",
    ] {
        let _ = ctl.run(command.split(' ')).code(0);
    }
    writer.refused("publish /empty /q/site", &["/q/site/d", DENIED, "its quota", "no such directory"]);
    writer.refused("publish /own /q/site", &["/q/site/d", DENIED, "has its own"]);
    writer.refused("publish /large /q/site", &["disk quota exceeded"]);
    writer.refused("publish /empty /walts", &[DENIED, "make you an admin"]);
    ctl.ok("snapshot create s /large");
    for protected in ["/large", "/short"] {
        writer.refused(&format!("publish /walts {protected}"), &[DENIED, "its snapshots or policies"]);
    }
    ctl.refused("publish /walts /home", &["both it and the new directory"]);
    ann.refused("publish /home/next /q/site", &[DENIED, "no such grant"]);
    // Only the exchange step detects that this tree is too large, so all copied settings are rolled back.
    writer.refused("publish /wide /q/site", &["disk quota exceeded"]);
    ann.refused("ls /wide", &[DENIED]);
    ctl.refused("key get /wide/k", &["no such key"]);
    writer.ok("rm -r /wide");

    // The history of the new tree is kept as long as it would have been in `/`.
    writer.ok("publish /empty /short");
    let retention = runtime.block_on(client.stat("/short")).unwrap().policies.unwrap().retention.unwrap();
    let in_four_weeks = client.now().saturating_add(Duration::from_secs(28 * 24 * 3600));
    assert!(retention.before.iter().any(|former| former.until > in_four_weeks.0), "{retention:?}");

    // A watch follows the keys to the new tree, and sees no removal.
    let mut watch = runtime.block_on(client.directory("/q/site")).unwrap().watch_keys();
    runtime.block_on(watch.changes()).unwrap();
    writer.ok("publish /next /q/site");
    assert!(matches!(runtime.block_on(watch.changes()).unwrap()[..], [KeyChange::Put(_)]));
    ctl.refused("undelete -r --replace /next.replaced-by-publish --to /q/site", &["would remove the grants"]);
    ctl.assert_clean();
    up.stop();
}

/// Runs `work` until it has yielded `times` times, about once per request, and then drops it to simulate a
/// kill. Returns whether it completed.
async fn stopped_after(mut times: usize, work: impl Future) -> bool {
    let mut work = Box::pin(work);
    std::future::poll_fn(|context| match work.as_mut().poll(context) {
        Poll::Ready(_) => Poll::Ready(true),
        Poll::Pending => times.checked_sub(1).map_or(Poll::Ready(false), |left| {
            times = left;
            Poll::Pending
        }),
    })
    .await
}

/// Runs the janitor's handover steps for a tree without grants.
async fn as_janitor(client: &Client, request: eggs_proto::pb::Handover) {
    let mut handover = Handover::plan(client, request).await.unwrap();
    handover.report_running().await.unwrap();
    handover.copy().await.unwrap();
    handover.protect().await.unwrap();
    handover.switch().await.unwrap();
    handover.finish().await.unwrap();
}

#[test]
fn directory_settings_survive_a_publish_interrupted_at_any_point() {
    let folder = scratch();
    let data = folder.path().join("data");
    let up = Up::start_with(&data, &["--no-janitor"]);
    let runtime = runtime();
    let client = runtime.block_on(up.client_with_secret());
    runtime.block_on(until_level(&client, LEVEL_0_5_0));
    let writer = user(&up, folder.path(), "walt", "writer");
    let mut sites = Vec::new();
    let mut prepare = |site: &str, more: &[&str]| {
        let lines =
            ["mkdir -p @/d @.next/d/new", "quota set @/d --files 9", "policy set @/d keep=90d versioning=on"];
        lines
            .iter()
            .chain(more)
            .for_each(|line| drop(up.ctl().run(line.replace('@', site).split(' ')).code(0)));
        sites.push((site.to_owned(), runtime.block_on(settings(&client, site))));
    };
    for stop in (0..).step_by(sized("EGGS_TEST_STRIDE", 3) as usize) {
        let site = format!("/by-client{stop}");
        prepare(&site, &[]);
        runtime.block_on(stopped_after(stop, client.publish(format!("{site}.next"), &site)));
        if up.ctl().names(&format!("{site}/d")) == ["new"] {
            break;
        }
    }
    for (earlier, stop) in (0..).step_by(sized("EGGS_TEST_STRIDE", 3) as usize).enumerate() {
        let site = format!("/by-janitor{stop}");
        prepare(
            &site,
            &["snapshot create s @/d", "key put @/d/k 1", "share @/d", "s3 key add walt --root @/d"],
        );
        let mut publish = writer.command(["publish", &format!("{site}.next"), &site]).spawn().unwrap();
        let filed = || runtime.block_on(Handover::unfinished(&client)).unwrap().get(earlier).cloned();
        let request = until("the request is filed", TOO_LONG, filed);
        publish.kill().and_then(|()| publish.wait()).unwrap();
        if runtime.block_on(stopped_after(stop, as_janitor(&client, request))) {
            break;
        }
    }
    up.kill();
    let up = Up::start(&data);
    let client = runtime.block_on(up.client_with_secret());
    until("all are done", TOO_LONG, || {
        runtime.block_on(Handover::unfinished(&client)).unwrap().is_empty().then_some(())
    });
    let again = |(site, _): &(String, _)| {
        up.ctl().command(["publish", &format!("{site}.next"), site]).spawn().unwrap()
    };
    sites.iter().map(again).collect::<Vec<_>>().iter_mut().for_each(|publish| drop(publish.wait()));
    for (site, before) in sites {
        assert_eq!(up.ctl().names(&format!("{site}/d")), ["new"], "{site}");
        assert_eq!(runtime.block_on(settings(&client, &site)), before, "{site}");
    }
}

/// Returns the kinds of settings on the directory `d` of a site, and its retention.
async fn settings(client: &Client, site: &str) -> String {
    let found = client.stat(format!("{site}/d")).await.unwrap();
    let own = found.policies.and_then(|own| own.retention).unwrap_or_default();
    format!("{:?} {:?} {:?}", client.settings_of(found.inode).await.unwrap(), own.kept, own.versioning)
}
