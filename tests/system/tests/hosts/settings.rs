//! Checks that plausible-looking settings are either interpreted as intended or refused.

use std::fs;

use eggs_tests::{Ctl, Process, TOO_LONG, Up, program, reserve_port, run, scratch};

#[test]
fn audit_log_is_written_at_every_log_level() {
    for level in ["warning", "off", "eggs_shard=debug"] {
        let folder = scratch();
        let config = folder.path().join("shuckle.toml");
        let address = reserve_port();
        fs::write(&config, format!("log = \"{level}\"\nclosed = true\nlisten = \"{address}\"\n")).unwrap();
        let mut command = program("eggs-shuckle");
        command.arg("--config").arg(&config).arg("--data").arg(folder.path().join("data"));
        let shuckle = Process::spawn("shuckle", &mut command);
        eggs_tests::until("it listens", TOO_LONG, || std::net::TcpStream::connect(address).ok());
        Ctl::new(address).add_user("ann", "reader");
        shuckle.wait_for("the audit log", TOO_LONG, |line| line.contains("audit: changed").then_some(()));
        assert_eq!(shuckle.said().contains("ready"), level.contains('='), "{level}: {}", shuckle.said());
    }
}

#[test]
fn up_parses_its_log_filter_like_the_services() {
    let folder = scratch();
    let data = folder.path().join("data");
    let mut command = program("eggsctl");
    command.args(["up", "--listen", "127.0.0.1:0", "--data"]).arg(&data);
    run(command.env("EGGS_LOG", "verbose"), b"", TOO_LONG).code(2).says(&["EGGS_LOG", "'verbose'"]);
    assert!(!data.exists());
    let mut up = Up::ready(Process::spawn("up", command.env("EGGS_LOG", "warning")), &data);
    up.ctl().add_user("ann", "reader");
    assert!(!up.process().said().contains("audit:"), "the screen shows only warnings");
    // Other commands only warn and continue, as they did in 0.2.0.
    let listed = run(up.ctl().command(["ls", "/"]).env("EGGS_LOG", "verbose"), b"", TOO_LONG).code(0);
    listed.says(&["warning", "EGGS_LOG", "'verbose'"]);
    up.stop();
    let log = fs::read_to_string(data.join("log/eggsctl.log")).unwrap();
    let infos: Vec<&str> = log.lines().filter(|line| line.contains(" INFO ")).collect();
    assert!(!infos.is_empty() && infos.iter().all(|line| line.contains("audit: changed")), "{log}");
}

#[test]
fn invalid_settings_are_refused_before_creating_a_folder() {
    let folder = scratch();
    let settings = scratch();
    let config = settings.path().join("settings.toml");
    for (name, setting, words) in [
        ("eggs-blockd", r#"disk = "a:HDD, b:HDD""#, "looks like a list"),
        ("eggs-blockd", r#"disk = ["a:HDD,b:HDD"]"#, "looks like a list"),
        ("eggs-blockd", r#"disk = "a:HDD b:HDD""#, "looks like a list"),
        ("eggs-shuckle", r#"log = "warn,eggs_shard:debug""#, "not a valid log filter"),
        ("eggs-blockd", r#"disk = "a, b""#, "PATH:CLASS"),
        ("eggs-blockd", "disk = []", "the list is empty"),
        ("eggs-shard", "shuckle = []", "the list is empty"),
        ("eggs-shuckle", r#"data = "$HOME/eggs""#, "the full path"),
        ("eggs-shuckle", r#"log = "info debug""#, "not a valid log filter"),
    ] {
        fs::write(&config, setting).unwrap();
        let mut command = program(name);
        run(command.current_dir(folder.path()).arg("--config").arg(&config), b"", TOO_LONG)
            .code(2)
            .says(&[words]);
    }
    let blockd = || {
        let mut command = program("eggs-blockd");
        run(
            command.current_dir(folder.path()).args(["--secret-file", "none", "--disk", "a,b:HDD"]),
            b"",
            TOO_LONG,
        )
    };
    blockd().code(2).says(&["looks like a list"]);
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    // A disk that an earlier version has made under such a name is still served.
    fs::create_dir(folder.path().join("a,b")).unwrap();
    blockd().refused(&["secret file"]);
    // A dead disk with a comma in its name does not stop the service.
    let dead = format!("{}/wd,1/eggs:HDD", folder.path().display());
    let mut command = program("eggs-blockd");
    command.current_dir(folder.path()).args(["--secret-file", "none", "--disk", &dead]);
    run(&mut command, b"", TOO_LONG).refused(&["secret file"]);
}
