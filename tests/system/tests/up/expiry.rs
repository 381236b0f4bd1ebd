//! Tests for the `expire` policy: which files it deletes, which it keeps, and when a file's age starts
//! counting.

use std::time::Duration;

use eggs_client::{Client, SmallFile, Time};
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_tests::{Ctl, TOO_LONG, Up, runtime, scratch, until, until_level};

const AGE: Duration = Duration::from_secs(2);
/// Number of files that is large enough for the janitor to list only part of the directory.
const MANY: usize = 2100;
/// Files in places where nothing may expire.
const SPARED: [&str; 6] = [
    "/t/kept/f",
    "/t/.eggs-moving-1-1/f",
    "/t/copy/sub/f",
    "/t/.eggs-uploads/id/f",
    "/waits/f",
    "/t/leaves/f",
];

async fn make_files(client: &Client) {
    for path in SPARED.into_iter().chain(["/t/f", "/t/used", "/t/plain/f", "/enters/sub/f"]) {
        client.mkdir_all(path.rsplit_once('/').unwrap().0).await.unwrap();
        client.make(path).file("contents").await.unwrap();
    }
    for path in ["/t/implied", "/t/implied/deep", "/t/with-quota"] {
        client.make(path).xattr("eggs.s3.implied", "").directory().await.unwrap();
        client.make(format!("{path}/f")).file("contents").await.unwrap();
    }
    client.make("/t/link").symlink("f").await.unwrap();
    client.make("/t/open").placeholder().await.unwrap();
    let many = client.make("/t/many").directory().await.unwrap();
    let files = (0..MANY).map(|number| SmallFile { name: number.to_string().into(), ..SmallFile::default() });
    assert!(many.put_many(files.collect()).await.iter().all(Result::is_ok));
}

fn until_has(ctl: &Ctl, directory: &str, names: &[&str]) {
    until(directory, TOO_LONG, || (ctl.names(directory) == names).then_some(()));
}

#[test]
fn files_expire_by_the_time_since_they_got_their_paths() {
    let folder = scratch();
    let up = Up::start_with(&folder.path().join("data"), &["--tier-interval=100ms"]);
    let ctl = up.ctl().with_secret(up.data().join("secret"));
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    runtime.block_on(until_level(&client, LEVEL_0_4_0));
    runtime.block_on(make_files(&client));
    let exists = |path: &str| runtime.block_on(client.resolve(path)).is_ok();
    ctl.ok("quota set /t/with-quota --files 100");
    ctl.ok("key put /t/copy/.follow source");
    ctl.ok("policy set /t/kept expire=never");
    ctl.ok("policy set /waits expire=1s");

    let in_use = client.use_file(runtime.block_on(client.resolve("/t/used")).unwrap());
    runtime.block_on(in_use.report());

    ctl.ok("gc pause");
    ctl.ok("policy set /t expire=2s --now");
    let overdue_at = client.now().saturating_add(AGE + Duration::from_millis(500));
    until("the files are overdue", TOO_LONG, || (client.now() > overdue_at).then_some(()));
    assert!(exists("/t/f"), "collection is paused");
    ctl.ok("mv /t/leaves /left");
    ctl.ok("gc run /");
    for emptied in ["/t/plain", "/t/with-quota", "/t/many"] {
        until_has(&ctl, emptied, &[]);
    }
    for gone in ["/t/f", "/t/link", "/t/implied"] {
        until(gone, TOO_LONG, || (!exists(gone)).then_some(()));
    }

    // Old files that enter the tree get the full expiry period.
    let came_at = client.now();
    for command in ["undelete /t/f", "undelete /t/many/7", "mv /enters /t/entered"] {
        assert!(
            ctl.run(command.split(' ')).code(0).stderr.contains("the `expire` policy deletes"),
            "{command}"
        );
    }
    for path in ["/t/f", "/t/many/7", "/t/entered/sub/f"] {
        until(path, TOO_LONG, || (!exists(path)).then_some(()));
        let death = runtime.block_on(client.death_of(path, Time::ZERO)).unwrap();
        assert!(death.died_at.since(came_at) >= AGE, "{path}");
    }
    for path in SPARED.into_iter().chain(["/t/open", "/t/used"]) {
        assert!(exists(&path.replace("/t/leaves", "/left")), "{path}");
    }

    drop(in_use);
    until("the closed file expires", TOO_LONG, || (!exists("/t/used")).then_some(()));

    // A tree whose own policy is unset inherits the policy of its parent.
    ctl.ok("policy unset /t/kept expire --now");
    until_has(&ctl, "/t/kept", &[]);
    ctl.assert_clean();
    up.stop();
}
