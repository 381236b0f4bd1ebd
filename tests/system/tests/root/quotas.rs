//! Tests that servers enforce a quota against independent writers, and never discard a change that a mount
//! has acknowledged.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::process::Command;
use std::thread;

use eggs_client::Replace;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::{pb, policy};
use eggs_tests::{
    MountedDirectory, TOO_LONG, Up, bytes, reserve_port, run, runtime, scratch, until, until_level,
};

use crate::hosts::dashboard::browser::Browser;

const LIMIT: u64 = 4 << 20;
const SIZE: usize = 60 << 10;

/// A function that writes a file into `/limited` through one interface. Its error is the rejection message.
type WriteFileFn<'a> = &'a (dyn Fn(&str) -> Result<(), String> + Sync);

/// Writes files until the quota rejects one, and returns how many were written.
fn fill(door: WriteFileFn<'_>, writer: usize) -> u64 {
    for count in 0..2 * LIMIT / SIZE as u64 {
        if let Err(refusal) = door(&format!("{writer}-{count}")) {
            assert!(refusal.to_lowercase().contains("quota"), "writer {writer}: {refusal}");
            return count;
        }
    }
    panic!("writer {writer} was never refused");
}

fn put_by_s3(gateway: &str, key: &str, name: &str, contents: &[u8]) -> Result<(), String> {
    let words = format!(
        "--fail-with-body --silent --show-error --noproxy * --aws-sigv4 aws:amz:us-east-1:s3 --user {key} \
         --header x-amz-content-sha256:UNSIGNED-PAYLOAD --request PUT --data-binary @- http://{gateway}/limited/{name}"
    );
    let outcome = run(Command::new("curl").args(words.split(' ')), contents, TOO_LONG);
    if outcome.code == Some(0) { Ok(()) } else { Err(outcome.text() + outcome.stderr.as_str()) }
}

#[test]
fn sixteen_writers_on_all_interfaces_share_one_quota() {
    let folder = scratch();
    let gateway = reserve_port().to_string();
    let up = Up::start_with(&folder.path().join("data"), &["--closed", &format!("--s3={gateway}")]);
    let ctl = up.ctl();
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    runtime.block_on(until_level(&client, LEVEL_0_4_0));
    ctl.add_user("walt", "writer");
    let key = ctl.run(["s3", "key", "add", "--json", "walt", "--root", "/"]).code(0).json();
    let key =
        format!("{}:{}", key["access_key_id"].as_str().unwrap(), key["secret_access_key"].as_str().unwrap());
    ctl.ok("mkdir -p /limited /out/tree");
    ctl.ok(&format!("quota set /limited --bytes {LIMIT}"));
    let mount = MountedDirectory::start_by(&ctl, &folder.path().join("m"), "/limited", &[]);
    let mounted = mount.path().to_owned();
    let browser = Browser::logged_in(&ctl, "--role writer");
    // These handles use policies without a quota, so the library does not check the quota itself.
    let [unchecked, out] = ["/limited", "/out"].map(|path| {
        let inode = runtime.block_on(client.resolve(path)).unwrap();
        client.directory_with(inode, policy::defaults(), path).unwrap()
    });
    let contents = bytes(SIZE, 1);

    let library = |name: &str| {
        let made = runtime.block_on(unchecked.make(name).file(contents.clone()));
        made.map(drop).map_err(|error| {
            if error.is_over_quota() { error.to_string() } else { format!("{:?}", error.refusal()) }
        })
    };
    let command = |name: &str| {
        let outcome = ctl.run_with(["put", "-", &format!("/limited/{name}")], &contents);
        if outcome.code == Some(0) { Ok(()) } else { Err(outcome.stderr) }
    };
    let program = |name: &str| {
        let written = File::create(mounted.join(name)).and_then(|mut file| {
            file.write_all(&contents)?;
            file.sync_all()
        });
        written.map_err(|error| error.to_string())
    };
    let s3 = |name: &str| put_by_s3(&gateway, &key, name, &contents);
    let dashboard = |name: &str| {
        let answer = browser.send("PUT", &format!("/files/content?path=/limited/{name}"), Some(&contents));
        if answer.status == 200 { Ok(()) } else { Err(String::from_utf8_lossy(&answer.body).into_owned()) }
    };
    let doors: [WriteFileFn<'_>; 5] = [&library, &command, &program, &s3, &dashboard];
    let counts: Vec<u64> = thread::scope(|scope| {
        let writers = (0..16)
            .map(|writer| scope.spawn(move || fill(doors[writer % doors.len()], writer)))
            .collect::<Vec<_>>();
        writers.into_iter().map(|writer| writer.join().unwrap()).collect()
    });
    let written: u64 = counts.iter().sum();
    let used = ctl.ok("quota get --json /limited").json()["used_bytes"].as_u64().unwrap();
    let ceiling = pb::Quota { bytes: Some(LIMIT), ..Default::default() }.ceiling().bytes;
    assert!(
        (LIMIT.max(written * SIZE as u64)..=ceiling).contains(&used),
        "{used} bytes after {written} files"
    );

    // The coordinator learns of the cluster's first quota only with its next map.
    ctl.run_with(["put", "-", "/out/tree/f"], &contents).ok();
    let refusal = until("a tree is refused", TOO_LONG, || {
        let moved = runtime.block_on(out.rename_to("tree", &unchecked, "tree", Replace::Refuse));
        moved.map(|_| ctl.ok("mv /limited/tree /out/tree")).err()
    });
    assert!(refusal.is_over_quota(), "{refusal}");

    ctl.ok(&format!("rm /limited/{}-0", counts.iter().position(|&count| count > 0).unwrap()));
    library("last").unwrap();
    library("beyond").unwrap_err();
    mount.stop();
}

#[test]
fn lowering_quota_keeps_changes_acknowledged_by_mount() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    runtime().block_on(async { until_level(&up.client().await, LEVEL_0_4_0).await });
    let ctl = up.ctl();
    ctl.ok("mkdir -p /q/sub");
    ctl.ok("quota set /q --files 1000000");
    let mount = MountedDirectory::start(up.address(), &folder.path().join("m"), &["--durable", "fsync"]);
    let write = |count: u64| fs::write(mount.path().join(format!("q/sub/{count}")), b"x");
    let mut count = 200;
    (0..count).for_each(|count| write(count).unwrap());
    ctl.ok("quota set /q --files 10");
    let refusal = until("a file is refused", TOO_LONG, || {
        (0..20).find_map(|_| write(count).map(|()| count += 1).err())
    });
    assert_eq!(refusal.kind(), ErrorKind::QuotaExceeded);
    mount.stop();
    let quota = ctl.ok("quota get --json /q").json();
    assert_eq!([&quota["used_bytes"], &quota["used_files"]], [count, count + 1]);
}
