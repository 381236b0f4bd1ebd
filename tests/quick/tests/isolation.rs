//! Checks that tests do not touch the files of the user who runs them, and that every active test hook logs a
//! warning.

use std::fs;

use eggs_client::Login;
use eggs_tests::{Home, Process, Up, program, scratch};

#[test]
fn programs_store_files_in_a_per_test_home_directory() {
    let home = Home::current();
    let data = home.path().join(".local/share/eggsfs");
    let mut command = program("eggsctl");
    command.args(["up", "--listen", "127.0.0.1:0"]);
    let up = Up::ready(Process::spawn("up", &mut command), &data);
    assert!(data.join("secret").is_file());

    let ctl = up.ctl();
    let _ = ctl.run(["login", &ctl.add_user("ann", "reader")]).code(0);
    assert!(home.path().join(".config/eggsfs/login").is_file());
    let other = std::thread::spawn(Home::current).join().unwrap();
    assert!(!other.path().join(".config").exists());
    up.stop();
}

#[test]
fn the_library_does_not_see_the_login_of_the_user() {
    let file = Login::file().unwrap();
    assert!(file.starts_with(Home::current().path().parent().unwrap()), "{}", file.display());
    assert!(Login::find().unwrap().is_none());
}

#[test]
fn test_hook_logs_one_warning_only_when_set() {
    let hooks = [eggs_tests::DISK_BYTES, ("EGGS_TEST_GRACE_SECONDS", "5")];
    for (set, value) in hooks {
        let folder = scratch();
        let mut command = Up::command(folder.path(), &[]);
        command.env_remove(eggs_tests::DISK_BYTES.0).env(set, value);
        Up::ready(Process::spawn("up", &mut command), folder.path()).stop();
        let log = fs::read_to_string(folder.path().join("log/eggsctl.log")).unwrap();
        for (hook, _) in hooks {
            let warnings = log.lines().filter(|line| line.contains("WARN") && line.contains(hook));
            assert_eq!(warnings.count(), usize::from(hook == set), "{hook}: {log}");
        }
    }
}
