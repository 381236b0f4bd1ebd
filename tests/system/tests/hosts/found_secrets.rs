//! Checks that a secret or login which `eggsctl` discovers by itself is used only for its own cluster.

use std::fs;

use eggs_tests::{Daemons, Home, Up, remove_folder, scratch};

#[test]
fn local_up_cluster_does_not_affect_commands_for_another_cluster() {
    let folder = scratch();
    let daemons = Daemons::start(folder.path());
    let ctl = daemons.ctl();
    let answers = || {
        let link = ctl.run(["dashboard"]).code(0).text();
        let refused = ctl.run(["user", "add", "ann", "--role", "reader"]).code(1);
        assert!(refused.stderr.contains("--secret-file"), "{}", refused.stderr);
        assert!(!refused.stderr.contains("a different cluster secret"), "{}", refused.stderr);
        link
    };
    let before = answers();

    let data = Home::current().path().join(".local/share/eggsfs");
    let secret = data.join("secret");
    let up = Up::start(&data);
    assert_eq!(answers(), before);
    let _ = up.ctl().run(["login", &up.ctl().add_user("bob", "admin")]).code(0);
    assert_eq!(answers(), before);
    up.stop();
    assert_eq!(answers(), before);

    // An explicitly named secret is used, even if it is the wrong one.
    let named = ctl.with_secret(&secret).run(["dashboard"]).code(1);
    assert!(named.stderr.contains("a different cluster secret"), "{}", named.stderr);

    // Once `FORMAT` is removed, only the cluster can detect that the secret is not its own.
    fs::remove_file(data.join("FORMAT")).unwrap();
    assert_eq!(answers(), before);

    // A copy of the right secret is still found there.
    remove_folder(&data);
    fs::create_dir(&data).unwrap();
    fs::copy(daemons.secret(), &secret).unwrap();
    ctl.add_user("ann", "reader");
}
