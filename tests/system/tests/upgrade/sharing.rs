//! Tests for features that 0.2.0 lacks. Locks and keys require the new level, and shared contents must also
//! be enabled by an admin.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use eggs_tests::{Ctl, MountedDirectory, bytes};

const SIZE: usize = 2 << 20;
/// The commands that need the new level.
const NEW: [&str; 3] = ["lock /site/index -- true", "key put /site/key value", "policy set /site share=on"];

pub fn is_refused_before_the_switch(ctl: &Ctl) {
    for command in NEW {
        ctl.refused(command, &["until all hosts are upgraded"]);
    }
}

/// Checks that 0.2.0 clients can read every file until an admin sets `share`. After that, their reads of
/// files with shared pieces are rejected.
pub fn waits_for_an_admin(ctl: &Ctl, old: &Ctl, folder: &Path) {
    let old = old.in_folder(folder);
    let source = bytes(SIZE, 1);
    old.run_with(["put", "-", "/source"], &source).ok();
    let before = copy_and_change(ctl, folder, "before");
    for command in NEW {
        ctl.ok(command);
    }
    let after = copy_and_change(ctl, folder, "after");

    let mount = MountedDirectory::start_by(&old, &folder.join("old-mount"), "/", &[]);
    let in_mount = |path: &str| fs::read(mount.path().join(&path[1..]));
    for (path, contents) in before.into_iter().chain([("/source".to_owned(), source)]) {
        assert!(old.run(["cat", &path]).ok().stdout == contents, "{path}");
        assert!(in_mount(&path).unwrap() == contents, "{path}");
    }
    for (path, contents) in after {
        assert!(ctl.run(["cat", &path]).ok().stdout == contents, "{path}");
        for command in [format!("cat {path}"), format!("get {path} refused"), format!("cp {path} /refused")] {
            assert_eq!(old.refused(&command, &["upgrade this program"]).text(), "");
        }
        assert!(in_mount(&path).is_err(), "{path}");
    }
    // Small files in a tree are read through a different code path.
    drop(old.run(["get", "-r", "/site/after", "tree"]).code(1));
    assert!(!folder.join("refused").exists() && !folder.join("tree/small").exists());
    mount.stop();

    old.ok("rm /source");
    old.ok("purge --yes /source");
    assert!(ctl.ok("cat /site/after/copy").stdout == bytes(SIZE, 1));
    old.assert_clean();
}

/// Creates files in a new directory, using each method that may share contents. Returns their paths and
/// contents.
fn copy_and_change(ctl: &Ctl, folder: &Path, name: &str) -> Vec<(String, Vec<u8>)> {
    ctl.ok(&format!("mkdir /site/{name}"));
    ctl.ok(&format!("cp /source /site/{name}/copy"));
    let mut files = vec![(format!("/site/{name}/copy"), bytes(SIZE, 1))];
    let mount = MountedDirectory::start_by(ctl, &folder.join(name), "/", &[]);
    fs::copy(mount.path().join("source"), mount.path().join(format!("site/{name}/ranges"))).unwrap();
    files.push((format!("/site/{name}/ranges"), bytes(SIZE, 1)));
    for (file, size) in [("large", SIZE), ("small", 200_000)] {
        let path = format!("site/{name}/{file}");
        let mut contents = bytes(size, 2);
        fs::write(mount.path().join(&path), &contents).unwrap();
        let file = File::options().write(true).open(mount.path().join(&path)).unwrap();
        file.write_all_at(b"changed", 0).unwrap();
        file.sync_all().unwrap();
        contents[..7].copy_from_slice(b"changed");
        files.push((format!("/{path}"), contents));
    }
    mount.stop();
    files
}
