//! Buckets with versioning and Object Lock.

use std::process::Command;
use std::sync::mpsc;

use eggs_testkit::{Fault, Software};
use eggs_tests::{TOO_LONG, bytes, run, until};

use super::export::until_complete;
use super::{Cloud, MIB, write};

pub(super) fn mc(cloud: &Cloud, words: &str) {
    drop(run(&mut mc_command(cloud, words), b"", TOO_LONG).code(0));
}

/// Returns a command of MinIO's client, with the alias `server` set to the test server.
pub(super) fn mc_command(cloud: &Cloud, words: &str) -> Command {
    let [(_, id), (_, secret), ..] = &cloud.variables()[..] else { panic!("no keys") };
    let mut command = Command::new("mc");
    command.env("MC_HOST_server", format!("http://{id}:{secret}@{}", cloud.server.address()));
    command.env("MC_UPDATE", "off").arg("--config-dir").arg(cloud.path("mc"));
    command.args(words.split(' '));
    command
}

#[test]
fn doctor_reports_bucket_that_keeps_erased_blocks_until_fixed() {
    let cloud = Cloud::start(Software::Minio);
    mc(&cloud, "version enable server/eggs");
    mc(&cloud, "ilm rule add --prefix other/ --noncurrent-expire-days 1 server/eggs");
    let (up, ctl) = cloud.up();
    let until_doctor_says = |expected: &[&str]| {
        until(&format!("doctor says {expected:?}"), TOO_LONG, || {
            let said = ctl.run(["doctor"]).text();
            let found = ["keeping erased", "may keep erased"].into_iter().filter(|text| said.contains(text));
            (found.collect::<Vec<_>>() == expected).then_some(())
        });
    };
    ctl.ok("mkdir /c");
    ctl.ok("policy set /c block=CLOUD");
    ctl.run_with(["put", "-", "/c/f"], &bytes(5000, 1)).ok();
    ctl.ok("rm /c/f");
    ctl.ok("purge /c --yes");
    until_doctor_says(&["keeping erased"]);
    assert!(ctl.run(["doctor", "--json"]).code(1).text().contains("erased_blocks_kept"));

    mc(&cloud, "ilm rule add --prefix flat/ --noncurrent-expire-days 1 server/eggs");
    until_doctor_says(&[]);

    // Simulate an access key that may only read, write, list and delete objects.
    cloud.proxy.set_rule(|asked| {
        let is_denied = asked.target.contains("?version") || asked.target.contains("?lifecycle");
        if is_denied { Fault::Status(403) } else { Fault::None }
    });
    until_doctor_says(&["may keep erased"]);
    mc(&cloud, "ilm rule rm --all --force server/eggs");
    cloud.behave();
    until_doctor_says(&["keeping erased"]);

    mc(&cloud, "version suspend server/eggs");
    mc(&cloud, "rm --recursive --force --versions --non-current server/eggs/flat/blocks/");
    until_doctor_says(&[]);
    up.stop();
}

/// MinIO verifies a digest but does not require one, so the proxy rejects uploads without a digest, as AWS
/// does.
#[test]
fn bucket_with_default_retention_accepts_objects_and_parts() {
    let cloud = Cloud::start(Software::Minio);
    mc(&cloud, "rb server/eggs");
    mc(&cloud, "mb --with-lock server/eggs");
    mc(&cloud, "retention set --default governance 1d server/eggs");
    let (sender, refused) = mpsc::channel();
    cloud.proxy.set_rule(move |asked| {
        let is_refused = asked.method == "PUT" && !asked.has_md5 && sender.send(()).is_ok();
        if is_refused { Fault::Status(400) } else { Fault::None }
    });
    let (up, ctl) = cloud.up();
    write(&cloud.path("tree/empty"), "");
    write(&cloud.path("tree/parts"), bytes(9 * MIB, 1));
    ctl.ok("mkdir /c");
    ctl.ok("policy set /c block=CLOUD");
    ctl.ok("sync tree eggs:/c");
    assert_eq!(refused.try_iter().count(), 1, "the block service learns from its first refusal");
    ctl.ok(&format!("sync eggs:/c {}", cloud.server.url("copy")));
    cloud.assert_has("copy", "tree");

    ctl.ok("mkdir /e");
    ctl.ok(&format!("export add /e {}", cloud.server.url("exported")));
    let refusals = ["/e/first", "/e/second"].map(|path| {
        ctl.run_with(["put", "-", path], b"x").ok();
        until_complete(&ctl);
        refused.try_iter().count()
    });
    assert_eq!(refusals[1], 0, "an export remembers the refusals of earlier rounds");
    up.stop();
}

#[test]
fn import_reports_what_was_not_copied() {
    let cloud = Cloud::start(Software::Minio);
    let (up, ctl) = cloud.up_with(&[], &[]);
    mc(&cloud, "version enable server/eggs");
    mc(&cloud, "ilm rule add --expire-days 9 server/eggs");
    mc(&cloud, "anonymous set download server/eggs");
    for contents in ["old", "newer"] {
        write(&cloud.path("file"), contents);
        mc(&cloud, &format!("cp {} server/eggs/file", cloud.path("file").display()));
    }
    let moved = ctl.run(["sync", "s3://eggs", "eggs:/eggs"]).code(0).stderr;
    assert!(
        moved.contains("not copied: old versions, versioning, lifecycle rules, the access policy\n"),
        "{moved}"
    );
    assert_eq!(ctl.ok("cat /eggs/file").text(), "newer");
    up.stop();
}
