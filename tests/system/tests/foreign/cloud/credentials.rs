//! Tests with restricted users of MinIO: the manual's policy, missing permissions, and keys that are
//! replaced.

use std::fs;

use eggs_testkit::{Fault, Software};
use eggs_tests::{Ctl, TOO_LONG, bytes, run, seed};

use super::export::until_complete;
use super::versions::{mc, mc_command};
use super::{Cloud, MIB, write};

const MANUAL: &str = include_str!("../../../../../docs/use/cloud.md");
const SECRET: &str = "secret-of-a-user";

/// Returns the manual's minimal policy, for the prefix `p` of the test's bucket.
fn minimal_policy() -> String {
    let (_, rest) = MANUAL.split_once("```json\n").unwrap();
    let (policy, _) = rest.split_once("```").unwrap();
    policy.replace("BUCKET", "eggs").replace("PREFIX", "p")
}

fn add_user(cloud: &Cloud, name: &str, policy: &str) {
    let file = cloud.path("policy.json");
    write(&file, policy);
    mc(cloud, &format!("admin user add server {name} {SECRET}"));
    mc(cloud, &format!("admin policy create server {name} {}", file.display()));
    mc(cloud, &format!("admin policy attach server {name} --user {name}"));
}

fn credentials_of(user: &str) -> String {
    format!(
        "[default]\r\naws_access_key_id = \"{user}\"\r\naws_secret_access_key = '{SECRET}' # a comment\r\n"
    )
}

/// Returns the variables that make a program take its keys from the file `credentials`.
fn keys_in_file(cloud: &Cloud) -> Vec<(&'static str, String)> {
    let unset = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_PROFILE", "AWS_DEFAULT_PROFILE"];
    let mut variables = Vec::from(unset.map(|name| (name, String::new())));
    for (name, file) in [("AWS_SHARED_CREDENTIALS_FILE", "credentials"), ("AWS_CONFIG_FILE", "config")] {
        variables.push((name, cloud.path(file).display().to_string()));
    }
    variables
}

#[test]
fn the_minimal_policy_is_enough_and_replaced_keys_are_picked_up() {
    let cloud = Cloud::start(Software::Minio);
    for user in ["first", "second"] {
        add_user(&cloud, user, &minimal_policy());
    }
    let file = cloud.path("credentials");
    write(&file, credentials_of("first"));
    let (up, ctl) = cloud.up_with(&["--disk=s3://eggs/p/disk:CLOUD"], &keys_in_file(&cloud));
    let ctl = ctl.with_variables(&keys_in_file(&cloud));
    ctl.ok("mkdir /cold");
    ctl.ok("policy set /cold block=CLOUD");
    let large = bytes(9 * MIB, seed());
    ctl.run_with(["put", "-", "/cold/large"], &large).ok();
    ctl.ok("export add /cold s3://eggs/p/export");
    until_complete(&ctl);

    // Replace the keys when the copy sends its first part. The daemons have the old keys too.
    let mut removal = Some(mc_command(&cloud, "admin user rm server first"));
    cloud.proxy.set_rule(move |asked| {
        if let Some(mut removal) = removal.take_if(|_| asked.target.contains("copy/large?partNumber")) {
            write(&file, credentials_of("second"));
            assert!(removal.output().unwrap().status.success());
        }
        Fault::None
    });
    ctl.ok("sync eggs:/cold s3://eggs/p/copy");
    ctl.run_with(["put", "-", "/cold/later"], &large[..5000]).ok();
    ctl.ok("rm /cold/large");
    until_complete(&ctl);
    assert_eq!(cloud.keys("p/export"), ["later"]);
    ctl.ok("sync s3://eggs/p/copy eggs:/back");
    assert!(ctl.ok("cat /back/large").stdout == large);

    assert_missing_permissions_are_named(&cloud, &ctl);
    up.stop();
}

fn assert_missing_permissions_are_named(cloud: &Cloud, ctl: &Ctl) {
    for (action, ends) in [
        ("ListBucket", "s3://eggs/p/copy eggs:/other"),
        ("GetObject", "s3://eggs/p/copy eggs:/other"),
        ("PutObject", "eggs:/cold s3://eggs/p/other"),
        ("DeleteObject", "eggs:/cold s3://eggs/p/copy"),
    ] {
        let policy = minimal_policy().replace(&format!("\"s3:{action}\""), "\"s3:GetBucketLocation\"");
        add_user(cloud, action, &policy);
        // Use another file, because the daemons must keep their keys.
        let file = cloud.path(action);
        fs::write(&file, credentials_of(action)).unwrap();
        let ctl = ctl.with_variables(&[("AWS_SHARED_CREDENTIALS_FILE", file.display().to_string())]);
        let said = ctl.run(format!("sync --delete {ends}").split(' ')).code(1).stderr;
        assert!(said.contains(&format!("have the permission s3:{action}\n")), "{said}");
    }
}

/// AWS denies the read of a missing object unless the credentials may list the whole bucket. MinIO does not,
/// so the proxy does.
#[test]
fn a_denied_read_of_a_missing_object_is_not_an_error() {
    let cloud = Cloud::start(Software::Minio);
    let is_missing = |target: &str| target.ends_with("/conflict") || target.ends_with("/p/gone");
    cloud
        .proxy
        .set_rule(move |asked| if is_missing(&asked.target) { Fault::Status(403) } else { Fault::None });
    let storage_class = [("AWS_S3_STORAGE_CLASS", "REDUCED_REDUNDANCY".to_owned())];
    let (up, ctl) = cloud.up();
    ctl.ok("mkdir /cold /copy");
    ctl.ok("policy set /cold block=CLOUD");
    ctl.run_with(["put", "-", "/cold/kept"], &bytes(5000, seed())).ok();
    assert_eq!(cloud.keys("flat/blocks").len(), 1);

    ctl.with_variables(&storage_class).ok("sync eggs:/cold s3://eggs/p");
    let listed = run(&mut mc_command(&cloud, "ls --json server/eggs/p/kept"), b"", TOO_LONG).code(0).text();
    assert!(listed.contains("REDUCED_REDUNDANCY"), "{listed}");
    ctl.run_with(["put", "-", "/copy/gone"], b"gone").ok();
    ctl.ok("sync --delete s3://eggs/p eggs:/copy");
    assert_eq!(ctl.names("/copy"), ["kept"]);
    up.stop();
}
