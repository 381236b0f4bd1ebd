//! Tests that revoking one grant does not affect work under other grants (AR-4).

use std::fs::{self, File};
use std::io::Write as _;
use std::time::Duration;

use eggs_client::{Client, Login};
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_tests::{MountedDirectory, Up, bytes, runtime, scratch, until_level};

use super::rights::limited;

/// A lease lifetime longer than the test, so that only the revoke can end a lease.
const LIFETIME: Duration = Duration::from_secs(600);

#[test]
fn locks_keys_and_uploads_survive_revoking_another_grant() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let runtime = runtime();
    runtime.block_on(async { until_level(&up.client().await, LEVEL_0_4_0).await });
    let user = limited(&ctl, folder.path(), "ann");
    // Both directories are on one shard, where a single lease could hold all the locks.
    for command in [
        "mkdir -p /all/team/kept /all/team/lost",
        "touch /all/team/kept/f /all/team/lost/f",
        "grant ann /all/team/kept writer",
        "grant ann /all/team/lost writer",
    ] {
        ctl.ok(command);
    }
    let mount =
        MountedDirectory::start_by(&user, &folder.path().join("mnt"), "/all/team", &["--lock-ttl=5s"]);
    let [mut kept, lost] = ["kept/f", "lost/f"].map(|name| {
        let file = File::options().append(true).open(mount.path().join(name)).unwrap();
        file.lock().unwrap();
        file
    });
    kept.write_all(b"before ").unwrap();
    let login = Login::parse(&fs::read_to_string(folder.path().join("ann")).unwrap()).unwrap();
    let ann = runtime.block_on(Client::builder().login(login).connect()).unwrap();
    let lock = |path: &str| runtime.block_on(ann.lock(path).lifetime(LIFETIME).take()).unwrap();
    let [kept_lock, lost_lock] = ["/all/team/kept/lock", "/all/team/lost/lock"].map(lock);
    let hold = |path: &str| {
        let key = runtime.block_on(ann.key(path)).unwrap().lifetime(LIFETIME);
        runtime.block_on(key.hold("here")).unwrap()
    };
    let [kept_key, lost_key] = ["/all/team/kept/key", "/all/team/lost/key"].map(hold);
    let contents = bytes(300_000, 1);
    let mut upload = runtime.block_on(ann.make("/all/team/kept/upload").writer()).unwrap();
    runtime.block_on(upload.write(&contents[..100_000])).unwrap();

    ctl.ok("revoke ann /all/team/lost");
    // The mount's lease in the revoked area expires.
    let _ = ctl.run(["lock", "--wait", "60s", "/all/team/lost/f", "--", "true"]).code(0);
    runtime.block_on(async {
        upload.write(&contents[100_000..]).await.unwrap();
        upload.finish().await.unwrap();
        for guard in [kept_lock, kept_key] {
            guard.release().await.unwrap();
        }
        for guard in [lost_lock, lost_key] {
            assert!(guard.release().await.unwrap_err().is_lease_lost());
        }
    });
    assert!(ctl.ok("cat /all/team/kept/upload").stdout == contents);
    kept.write_all(b"after").unwrap();
    kept.sync_all().unwrap();
    let _ = ctl.run(["lock", "--wait", "0s", "/all/team/kept/f", "--", "true"]).code(1);
    assert_eq!(ctl.ok("cat /all/team/kept/f").text(), "before after");
    drop((kept, lost));
    mount.stop();
    up.stop();
}
