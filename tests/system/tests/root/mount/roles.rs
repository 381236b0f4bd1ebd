//! A mount with the login of a user whose role changes.

use std::fs;
use std::io::ErrorKind;

use eggs_tests::{MountedDirectory, TOO_LONG, Up, bytes, runtime, scratch, until, write_private};

#[test]
fn a_mount_follows_the_role_of_its_login_and_is_seen_in_top() {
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
