//! Files that are mostly holes.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use eggs_tests::{Up, scratch};

/// The file is so large that reading all its zeros would take far too long.
#[test]
fn huge_sparse_file_is_copied_quickly() {
    const BYTES: u64 = 300 << 30;
    let folder = scratch();
    let local = folder.path().join("image");
    let file = File::create(&local).unwrap();
    file.set_len(BYTES).unwrap();
    file.write_all_at(b"in the middle", BYTES / 2).unwrap();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("put image /image");
    assert_eq!(ctl.ok("stat --json /image").json()["size"], BYTES);
    let offset = (BYTES / 2).to_string();
    assert_eq!(ctl.ok(&format!("cat /image --offset {offset} --length 13")).stdout, b"in the middle");
    up.stop();
}
