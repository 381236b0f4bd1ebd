//! Tests of an access key and buckets that are configured through environment variables and files.

use std::fs;
use std::process::Command;

use eggs_tests::{Process, TOO_LONG, Up, files_below, reserve_port, run, scratch};

#[test]
fn eggsctl_up_accepts_only_the_root_key_from_its_latest_start() {
    let folder = scratch();
    let address = reserve_port();
    let data = folder.path().join("data");
    let command = |name: &str, value: &str| {
        let mut command = Up::command(&data, &["-vv", &format!("--s3={address}")]);
        command.envs([("EGGS_S3_ACCESS_KEY", "admin"), ("EGGS_S3_BUCKETS", "one, two"), (name, value)]);
        command
    };
    let status = |secret: Option<&str>, method: &str, path: &str| {
        let mut curl = Command::new("curl");
        curl.args([
            "-so/dev/null",
            "-w%{http_code}",
            "--noproxy",
            "*",
            "-X",
            method,
            &format!("http://{address}/{path}"),
        ]);
        if let Some(secret) = secret {
            curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &format!("admin:{secret}")]);
            curl.args(["-Hx-amz-content-sha256: UNSIGNED-PAYLOAD", "-Hcontent-length: 0"]);
        }
        run(&mut curl, b"", TOO_LONG).ok().text()
    };
    for weak in ["", "short"] {
        run(&mut command("EGGS_S3_SECRET_KEY", weak), b"", TOO_LONG).code(1).says(&["at least 8"]);
    }

    let [first, second] = ["first-passphrase", "second-passphrase"];
    let up = Up::ready(Process::spawn("up", &mut command("EGGS_S3_SECRET_KEY", first)), &data);
    up.ctl().ok("ls /two");
    assert_eq!(status(None, "GET", "minio/health/ready"), "200");
    assert_eq!(
        [Some(first), Some(second), None].map(|secret| status(secret, "PUT", "two/key")),
        ["200", "403", "403"]
    );
    up.stop();

    let file = folder.path().join("secret");
    fs::write(&file, format!("{second}\r\n")).unwrap();
    let mut up = Up::ready(
        Process::spawn("up", &mut command("EGGS_S3_SECRET_KEY_FILE", file.to_str().unwrap())),
        &data,
    );
    assert_eq!([first, second].map(|secret| status(Some(secret), "GET", "two/key")), ["403", "200"]);
    let add = ["s3", "key", "add", "s3-root", "--access-key=admin", "--secret-key-file"];
    up.ctl().run(add.into_iter().chain(file.to_str())).code(1).says(&["access key admin already"]);
    assert_eq!(up.ctl().ok("s3 key ls --json").json().as_array().unwrap().len(), 1);
    assert_eq!(up.ctl().names("/"), ["one", "two"]);
    assert!(!up.process().said().contains("passphrase"));
    up.stop();
    for log in files_below(&data.join("log")) {
        assert!(!fs::read_to_string(log).unwrap().contains("passphrase"));
    }
}
