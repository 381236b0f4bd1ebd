//! Tests that POSIX ACLs behave as they do on the scratch directory's file system, which is usually ext4.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use eggs_tests::{MountedDirectory, TOO_LONG, Up, run, scratch, seed, until};

use super::writing::script;

#[test]
fn acls_behave_as_on_a_local_disk() {
    let folder = scratch();
    fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).unwrap();
    let at = |name: &str| folder.path().join(name);
    let shell =
        |line: &str| run(Command::new("sh").args(["-ec", line]).current_dir(at("")), b"", TOO_LONG).ok();
    let up = Up::start(&at("data"));
    let ctl = up.ctl().in_folder(folder.path());
    let mounts = ["close", "fsync"].map(|durable| {
        MountedDirectory::start(up.address(), &at(durable), &["--allow-other", "--durable", durable])
    });

    for (name, here, there) in [("1", "close", "fsync"), ("2", "fsync", "close")] {
        shell(&format!("mkdir {name} {here}/{name}"));
        let seed = format!("{}{name}", seed());
        script("acls.py", &[Path::new(&seed), &at(name), &at(here).join(name), &at(there).join(name)]).ok();
    }
    // rsync changes an ACL that has a mask but names no user or group, so its copy on the disk is the
    // reference.
    shell(
        "rsync -aA 1/ rsync; rsync -aA 1/ close/rsync; rsync -aA close/1/ back; cp -a 1 cp; cp -a 1 fsync/cp",
    );
    shell("sync fsync/cp");
    script("acls.py", &[&at("rsync"), &at("fsync/rsync"), &at("back")]).ok();
    script("acls.py", &[&at("cp"), &at("close/cp")]).ok();

    // The mode is 0660 now, but the group has no rights.
    shell("mkdir put; touch put/f; chgrp 2001 put/f; chmod 600 put/f; setfacl -m u:1003:rw put/f");
    ctl.ok("put -r put /put");
    let reads = |uid, gid| {
        Command::new("cat").arg(at("close/put/f")).uid(uid).gid(gid).output().unwrap().status.success()
    };
    assert!(reads(1003, 2003));
    assert!(!reads(1001, 2001));
    shell("setfacl -m g::r fsync/put/f");
    until("the ACL of another host applies", TOO_LONG, || reads(1001, 2001).then_some(()));
    ctl.ok("chmod 620 /put/f");
    until("the mode of another client is the mask", TOO_LONG, || (!reads(1003, 2003)).then_some(()));

    mounts.into_iter().for_each(MountedDirectory::stop);
    up.stop();
}
