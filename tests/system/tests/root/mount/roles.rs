//! A mount with the login of a user whose role changes.

use std::fs;
use std::io::ErrorKind;

use eggs_tests::{MountedDirectory, TOO_LONG, Up, bytes, runtime, scratch, until, write_private};

#[test]
fn mount_follows_role_changes_and_appears_in_top() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let login = folder.path().join("ann");
    write_private(&login, &ctl.add_user("ann", "reader"));
    let ann = ctl.with_login(login);
    let mount = MountedDirectory::start_by(&ann, &folder.path().join("m"), "/", &[]);
    let write = || fs::write(mount.path().join("f"), bytes(100_000, 1));
    assert_eq!(write().unwrap_err().kind(), ErrorKind::PermissionDenied);
    runtime().block_on(async { eggs_tests::until_upgraded(&up.client().await).await });
    ctl.ok("user role ann writer");
    until("the mount writes", TOO_LONG, || write().ok());
    let seen = until("top shows the mount", TOO_LONG, || {
        write().unwrap();
        let top = ctl.ok("top --once --json").json();
        let client = top["clients"].as_array()?.iter().find(|client| client["kind"] == "mount")?.clone();
        (client["written_bytes_per_second"].as_f64()? > 0.0).then_some(client)
    });
    assert_eq!(
        [&seen["kind"], &seen["name"], &seen["user"]],
        ["mount", mount.path().to_str().unwrap(), "ann"]
    );

    let directory = mount.path().to_str().unwrap();
    let bench =
        ann.run(["bench", directory, "--no-local", "--size", "3M", "--files", "20", "--json"]).code(0).json();
    assert_eq!(bench[0]["stays_deleted"], true);
    assert_eq!(fs::read_dir(mount.path()).unwrap().count(), 1);

    ctl.ok("user role ann reader");
    until("the mount refuses", TOO_LONG, || {
        write().err().filter(|error| error.kind() == ErrorKind::PermissionDenied)
    });
    mount.stop();
    up.stop();
}

#[test]
fn expired_login_is_reported_and_renewed_login_is_reloaded() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let login = folder.path().join("login");
    write_private(&login, &ctl.add_user("ann", "writer"));
    let ann = ctl.with_login(&login);
    let mount = MountedDirectory::start_by(&ann, &folder.path().join("m"), "/", &[]);
    let mountpoint = mount.path().to_str().unwrap();
    let mut names = 0..;
    let mut write = || fs::write(mount.path().join(names.next().unwrap().to_string()), bytes(100_000, 1));
    let rejection = || {
        let mounts = ctl.ok("mounts --here --json").json();
        let mount = mounts.as_array().unwrap().iter().find(|mount| mount["path"] == mountpoint).unwrap();
        mount["login_rejected"].as_str().map(str::to_owned)
    };
    write().unwrap();
    assert_eq!(rejection(), None);

    ctl.ok("user set ann --expires 1ms");
    let problem = until("`mounts` shows the login", TOO_LONG, || write().err().and_then(|_| rejection()));
    assert!(problem.contains("ann") && problem.contains(login.to_str().unwrap()), "{problem}");
    // The user's own commands are rejected too, but this host's mounts are still listed. `mounts` waits only
    // three seconds for the registry, and exits with a different code if that times out.
    let listed = until("`mounts` fails with exit code 1", TOO_LONG, || {
        let outcome = ann.run(["mounts"]);
        (outcome.code == Some(1)).then(|| outcome.text())
    });
    assert!(listed.contains("login rejected") && listed.contains("eggsctl user renew"), "{listed}");
    assert!(ann.run(["doctor"]).code(1).stderr.contains("expired"));
    let problems = ctl.run(["doctor", "--json"]).code(1).json()["problems"].clone();
    let found = problems.as_array().unwrap().iter().find(|found| found["kind"] == "login_rejected").unwrap();
    assert!(found["what"].as_str().unwrap().contains(mountpoint), "{found}");

    write_private(&login, &ctl.add_user("bob", "writer"));
    assert!(write().is_err(), "a mount never changes its user");
    write_private(&login, &ctl.run(["user", "renew", "ann", "--expires", "1d"]).code(0).text());
    until("the mount writes again", TOO_LONG, || write().ok());
    until("`mounts` shows no problem", TOO_LONG, || rejection().is_none().then_some(()));
    mount.stop();
    up.stop();
}
