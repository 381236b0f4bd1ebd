//! The spans that 0.5.0 stored are still fitted to the drives, so they get more parity when the cluster
//! should survive more losses.

use eggs_tests::{TOO_LONG, Up, scratch, unpack_cluster, until};

#[test]
fn stored_spans_with_automatic_layout_follow_the_number_of_tolerated_losses() {
    let data = scratch();
    unpack_cluster("0.5.0", "one-killed", data.path());
    let up = Up::start(data.path());
    let ctl = up.ctl();
    let parity = |path: &str| ctl.ok(&format!("stat --json {path}")).json()["spans"][0]["parity"].clone();
    let files = [("/fitted/mirrored", 5000), ("/fitted/coded", 30_000)];
    for (path, _) in files {
        assert_eq!(parity(path), 1, "{path}");
    }

    ctl.ok("disk set-losses 2");
    for (path, lines) in files {
        until("a second parity block", TOO_LONG, || (parity(path) == 2).then_some(()));
        let contents: String = (1..=lines).map(|n| format!("{n}\n")).collect();
        assert!(ctl.ok(&format!("cat {path}")).text() == contents, "{path}");
    }
    up.stop();
}
