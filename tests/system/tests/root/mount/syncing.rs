//! Tests of sync(2). They run alone, because the call also publishes the open files of other tests.

use std::fs::{self, File};
use std::io::Write as _;

use eggs_tests::{MountedDirectory, Up, scratch};

#[test]
fn sync_stores_open_files_and_queued_changes_but_no_partial_whole_file() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let mut queuing =
        MountedDirectory::start(up.address(), &folder.path().join("m"), &["--durable", "fsync"]);
    let whole = MountedDirectory::start(up.address(), &folder.path().join("whole"), &["--whole-files"]);
    fs::create_dir(queuing.path().join("d")).unwrap();
    // The files are written in one large block, so that they are not published as logs.
    let contents = "x".repeat(1 << 20);
    let open_files = [queuing.path().join("open"), whole.path().join("partial")].map(|path| {
        let mut file = File::create(path).unwrap();
        file.write_all(contents.as_bytes()).unwrap();
        file
    });
    (0..50).for_each(|n| fs::write(queuing.path().join(format!("d/{n}")), "queued").unwrap());

    rustix::fs::sync();
    queuing.process().kill();

    assert!(ctl.ok("cat /open").text() == contents);
    assert_eq!(ctl.ok("cat /partial").text(), "");
    assert_eq!(ctl.ok("cat /d/49").text(), "queued");
    assert_eq!(ctl.names("/d").len(), 50);
    drop(open_files);
    whole.stop();
    up.stop();
}
