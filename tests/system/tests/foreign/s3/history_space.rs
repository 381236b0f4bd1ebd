//! Checks that every figure for history is the space that a purge frees, however the files were written, and that
//! the advice for a full cluster makes it writable again.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use eggs_client::upkeep::Upkeep;
use eggs_client::{Client, ClusterSecret, Options};
use eggs_daemon::Secret;
use eggs_proto::{InodeId, ShardId};
use eggs_tests::{
    FileSystem, LoopDrive, MountedDirectory, TOO_LONG, binary, bytes, rounds, run, runtime, scratch, seed,
    until,
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;

use super::{Cluster, QUICK, passes};

const MIB: usize = 1 << 20;
/// Directories of the bucket, each before the directories above it.
const DIRECTORIES: [&str; 4] = ["b/x/deep", "b/x", "b/y", "b"];

impl Cluster {
    /// Sends a signed S3 request, and returns the response with its headers.
    fn request(&self, method: &str, target: &str, body: &[u8]) -> String {
        fs::write(self.path("body"), body).unwrap();
        let mut curl = self.client("curl");
        curl.args(["--silent", "--show-error", "--include", "--request", method, "--data-binary", "@body"]);
        curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user"]);
        curl.arg(format!("{}:{}", self.key.id, self.key.secret));
        curl.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "--header", "content-type: a/b"]);
        passes(curl.arg(format!("http://{}/{target}", self.address)))
    }

    /// Starts a multipart upload with one part. Returns its id and the response to the part.
    fn begin_upload(&self, object: &str, contents: &[u8]) -> (String, String) {
        let begun = self.request("POST", &format!("{object}?uploads="), b"");
        let id = between(&begun, "<UploadId>", "<").to_owned();
        let part = self.request("PUT", &format!("{object}?partNumber=1&uploadId={id}"), contents);
        (id, part)
    }

    fn upload_in_parts(&self, object: &str, contents: &[u8]) {
        let (id, part) = self.begin_upload(object, contents);
        let etag = between(&part, "etag: ", "\r");
        let list = format!(
            "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>"
        );
        let completed = self.request("POST", &format!("{object}?uploadId={id}"), list.as_bytes());
        assert!(completed.contains("<CompleteMultipartUploadResult"), "{completed}");
    }

    fn mount(&self) -> MountedDirectory {
        MountedDirectory::start_by(&self.ctl, &self.path("mount"), "/", &[])
    }

    /// Adds up the spans of all files that exist, with or without a name.
    fn stored_bytes(&self) -> u64 {
        runtime().block_on(async {
            let secret = Secret::load(&self.up.data().join("secret")).unwrap().to_bytes();
            let secret = Some(ClusterSecret::new(secret));
            let options = Options { secret, ..Options::new(self.up.address().to_string()) };
            let upkeep = Upkeep::new(&Client::connect(options).await.unwrap());
            let mut bytes = 0;
            for shard in ShardId::all() {
                let page = upkeep.files_of_shard(shard, InodeId::NULL, 1000).await.unwrap();
                assert!(!page.more);
                bytes += page.files.iter().map(|file| file.size).sum::<u64>();
            }
            bytes
        })
    }

    /// Runs a command line of the advice in a shell.
    fn follow(&self, line: &str) {
        let eggsctl = self.ctl.command([""; 0]);
        let mut shell = Command::new("/bin/sh");
        shell.envs(eggsctl.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let programs = binary("eggsctl").with_file_name("");
        shell.env("PATH", programs).arg("-c").arg(line);
        let _ = run(&mut shell, b"", TOO_LONG).code(0);
    }
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    let (_, rest) = text.split_once(start).unwrap_or_else(|| panic!("no {start} in {text}"));
    rest.split(end).next().unwrap()
}

fn purgeable(figures: &Value) -> u64 {
    figures["past_bytes"].as_u64().unwrap() - figures["snapshot_bytes"].as_u64().unwrap()
}

/// Changes a few files in every way that creates history. Returns the snapshots that it has created.
fn write_randomly(cluster: &Cluster, random: &mut ChaCha8Rng, round: u32) -> Vec<String> {
    let mount = cluster.mount();
    let mut snapshots = Vec::new();
    for step in 0..60 {
        let mut pick = || format!("{}/{}", DIRECTORIES[random.random_range(0..3)], random.random_range(0..2));
        let (name, other) = (pick(), pick());
        let (path, other_path) = (mount.path().join(&name), mount.path().join(&other));
        let contents = bytes(random.random_range(300_000..700_000), random.random());
        let action = if path.exists() { random.random_range(0..12) } else { random.random_range(0..2) };
        println!("{step}: action {action} on {name} and {other}");
        match action {
            0 => fs::write(&path, contents).unwrap(),
            1 => cluster.upload_in_parts(&name, &contents),
            2 | 3 => {
                let file = File::options().write(true).open(&path).unwrap();
                file.write_all_at(&contents[..4096], random.random_range(0..200_000)).unwrap();
            }
            4 => File::options().append(true).open(&path).unwrap().write_all(&contents[..20_000]).unwrap(),
            5 | 6 if name != other => drop(cluster.ctl.ok(&format!("cp /{name} /{other}"))),
            7 if !other_path.exists() => fs::hard_link(&path, &other_path).unwrap(),
            8 => fs::rename(&path, &other_path).unwrap(),
            9 if step < 30 && snapshots.is_empty() => {
                snapshots.push(format!("s{round} /b/x"));
                cluster.ctl.ok(&format!("snapshot create {}", snapshots[0]));
            }
            // This leaves the parts without names, as the garbage collector does after an hour.
            10 => drop(cluster.ctl.run(["purge", "/b/.eggs-uploads", "--only", "below", "--yes"])),
            _ => fs::remove_file(&path).unwrap(),
        }
    }
    mount.stop();
    snapshots
}

/// Compares the figures for a directory with what purging it frees.
fn check_purge(cluster: &Cluster, path: &str, stored: &mut u64) {
    let ctl = &cluster.ctl;
    let all = ctl.ok("du --past --json /").json();
    let row = |rows: &Value| rows.as_array().unwrap().iter().find(|row| row["path"] == path).unwrap().clone();
    let figure = purgeable(&row(&ctl.ok(&format!("du --past --json -s {path}")).json()));
    assert_eq!(purgeable(&row(&all)), figure, "{path} as a part of {all}");
    if path == "/" {
        assert_eq!(purgeable(&ctl.ok("df --json").json()["totals"]), figure);
    }
    let purged = ctl.run(["purge", path, "--only", "below", "--yes", "--json"]).json();
    println!("{path}: du says {figure}, and purge says {purged}");
    *stored -= figure;
    // The janitor returns loans between shards a moment later.
    until(&format!("a purge of {path} frees {figure} bytes"), TOO_LONG, || {
        let now = cluster.stored_bytes();
        assert!(now >= *stored, "a purge of {path} freed {} bytes more than {figure}", *stored - now);
        (now == *stored).then_some(())
    });
}

#[test]
fn figures_of_a_random_history_are_what_a_purge_frees() {
    let cluster = Cluster::start_with(&QUICK, &[("EGGS_TEST_GRACE_SECONDS", "3600".to_owned())]);
    cluster.ctl.ok("mkdir -p /b/x/deep /b/y");
    let mut random = ChaCha8Rng::seed_from_u64(seed());
    for round in 0..rounds(1) {
        let snapshots = write_randomly(&cluster, &mut random, round);
        let mut stored = cluster.stored_bytes();
        for directory in DIRECTORIES.into_iter().filter(|_| random.random_bool(0.7)) {
            check_purge(&cluster, &format!("/{directory}"), &mut stored);
        }
        check_purge(&cluster, "/", &mut stored);
        let kept = cluster.ctl.ok("df --json").json()["totals"]["snapshot_bytes"].as_u64().unwrap();
        for snapshot in snapshots {
            cluster.ctl.ok(&format!("snapshot rm {snapshot}"));
        }
        let before = stored;
        check_purge(&cluster, "/", &mut stored);
        assert_eq!(before - stored, kept);
    }
}

#[test]
fn limit_on_history_counts_multipart_uploads_but_not_data_that_is_still_in_use() {
    let cluster = Cluster::start_with(&QUICK, &[("EGGS_TEST_GRACE_SECONDS", "2".to_owned())]);
    let ctl = &cluster.ctl;
    ctl.ok("mkdir -p /b/limited");
    ctl.ok("quota set /b/limited --history 1500K");
    ctl.run_with(["put", "-", "/b/limited/original"], &bytes(4 * MIB, 9)).ok();
    for version in 0..5 {
        cluster.upload_in_parts("b/limited/object", &bytes(MIB, version));
    }
    ctl.ok("cp /b/limited/original /b/limited/copy");
    ctl.ok("rm /b/limited/original");
    let used = || ctl.ok("quota get --json /b/limited").json()["used_history_bytes"].as_u64();
    let deleted = || ctl.ok("ls --deleted /b/limited").text();
    until("one old version is left", TOO_LONG, || {
        (deleted() == "object\noriginal\n" && used() == Some(MIB as u64)).then_some(())
    });
    let purged = ctl.run(["purge", "/b/limited", "--json"]).json();
    assert_eq!([&purged["freed_bytes"], &purged["shared_bytes"]], [MIB, 4 * MIB]);
}

#[test]
fn unfinished_multipart_uploads_are_shown_and_removed() {
    let cluster = Cluster::start();
    let ctl = &cluster.ctl;
    ctl.ok("mkdir /b");
    for object in ["b/one", "b/deep/two", "b/deep/three"] {
        cluster.begin_upload(object, &bytes(MIB, 1));
    }
    let df = ctl.ok("df").text();
    assert!(df.contains("live data:     0 B in 0 files"), "{df}");
    assert!(df.contains("3 unfinished multipart uploads use 3.0 MiB"), "{df}");
    let left = || ctl.ok("df --json").json()["multipart_uploads"]["count"].clone();

    ctl.refused("purge --uploads /b/deep", &["would remove 2 unfinished uploads", "--yes"]);
    ctl.ok("purge --uploads / --older-than 1d --yes");
    assert_eq!(left(), 3);
    cluster.follow(between(&df, "idle for a day: `", "`"));
    assert_eq!(left(), 3);
    let refusal = ctl.refused("rm --unfinished /b/deep/two", &["purge --uploads"]).stderr;
    cluster.follow(between(&refusal, "`", "`"));
    assert_eq!(left(), 2);
    ctl.ok("purge --uploads / --yes");
    assert_eq!(left(), 0);
    until("the parts are gone", TOO_LONG, || (cluster.stored_bytes() == 0).then_some(()));
    assert!(!cluster.request("GET", "b?uploads=", b"").contains("<Upload>"));
}

/// Fills a small cluster with `write`, which returns the error once it fails. Checks that the error and `doctor`
/// name the `cause` and the same command, and that writing works after that command.
fn fill_and_recover(cluster: &Cluster, cause: &str, mut write: impl FnMut(u64) -> Option<String>) {
    let error = (0..100).find_map(&mut write).expect("a full cluster");
    assert!(error.contains(cause), "{error}");
    let command = between(&error, "`eggsctl", "`").replace("&amp;", "&");
    let command = format!("eggsctl{command}");
    until("the finding", TOO_LONG, || {
        let report = cluster.ctl.run(["doctor", "--json"]).text();
        (report.contains(cause) && report.contains(&command)).then_some(())
    });
    cluster.follow(&command);
    until("free space", TOO_LONG, || {
        let is_written = cluster.ctl.run_with(["put", "-", "/after"], &bytes(4 * MIB, 0)).code == Some(0);
        is_written.then_some(())
    });
    cluster.ctl.ok("rm /after");
    cluster.ctl.ok("purge /after --yes");
    until("no warning", TOO_LONG, || (!cluster.ctl.run(["status"]).text().contains(" full")).then_some(()));
}

#[test]
fn advice_for_a_full_cluster_makes_it_writable_again() {
    let folder = scratch();
    // The cluster counts as full until a span of 64 MiB fits, so the drive must hold well more than that.
    let _drive = LoopDrive::mount(FileSystem::Ext4, folder.path(), 176 * MIB as u64);
    let disk = format!("--disk={}", folder.path().join("disk").display());
    let cluster = Cluster::start_with(&[QUICK[0], QUICK[1], &disk], &[]);
    let ctl = &cluster.ctl;
    ctl.ok("mkdir -p /b/models /b/notes /b/kept");
    for version in 0..2 {
        ctl.run_with(["put", "-", "/b/notes/small"], &bytes(100_000, version)).ok();
    }
    let failure = |response: String| response.contains("InsufficientStorage").then_some(response);

    fill_and_recover(&cluster, "most of it in /b/models (", |version| {
        failure(cluster.request("PUT", "b/models/checkpoint", &bytes(4 * MIB, version)))
    });
    assert_eq!(ctl.ok("ls --deleted /b/notes").text(), "small\n", "other history was purged too");

    let mut mount = cluster.mount();
    fill_and_recover(&cluster, "most of it in /b/build (", |number| {
        let directory = mount.path().join("b/build");
        fs::create_dir_all(&directory).unwrap();
        let mut file = File::create(directory.join("output")).unwrap();
        file.write_all(&bytes(4 * MIB, number)).and_then(|()| file.sync_all()).err()?;
        let advice = |line: &str| line.contains("for lack of space").then(|| line.to_owned());
        Some(mount.process().wait_for("the advice", TOO_LONG, advice))
    });
    mount.stop();

    fill_and_recover(&cluster, "unfinished multipart uploads use", |number| {
        failure(cluster.begin_upload("b/abandoned", &bytes(4 * MIB, number)).1)
    });

    let put = |path: &str, number| {
        let put = ctl.run_with(["put", "-", path], &bytes(4 * MIB, number));
        (put.code != Some(0)).then_some(put.stderr)
    };
    assert!((0..20).all(|number| put(&format!("/b/kept/{number}"), number).is_none()));
    ctl.ok("snapshot create before /b/kept");
    ctl.ok("rm --glob /b/kept/*");
    fill_and_recover(&cluster, "snapshots or object locks keep", |number| {
        put(&format!("/b/{number}"), number)
    });
}
