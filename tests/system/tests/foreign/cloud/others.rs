//! Tests for buckets filled by other programs, and for objects and names that servers handle differently.

use std::fs;
use std::process::Command;

use eggs_proto::properties::RECORD;
use eggs_testkit::{BucketServer, Fault, Software};
use eggs_tests::{Ctl, MountedDirectory, Readiness, TOO_LONG, run, runtime, until};

use super::{Cloud, write};

impl Cloud {
    fn shell(&self, script: &str) -> String {
        run(Command::new("sh").args(["-ec", script]).current_dir(&self.folder), b"", TOO_LONG).code(0).text()
    }
}

fn assert_nothing_to_do(ctl: &Ctl, ends: &str) {
    let plan = ctl.run(format!("sync --dry-run --delete {ends}").split(' ')).code(0).text();
    assert!(!plan.lines().any(|line| line.starts_with(['+', '~', '-'])), "{ends}: {plan}");
}

#[test]
fn objects_from_s3fs_and_rclone_are_imported_unchanged() {
    let cloud = Cloud::start(Software::Minio);
    let (up, ctl) = cloud.up_with(&[], &[]);
    cloud.shell(
        "mkdir -p mount tree/closed tree/hollow; cd tree; : >empty; echo icon >'Icon\r'
         for mode in 400 600 644 664 755; do echo $mode >closed/$mode; chmod $mode closed/$mode; done
         ln -s closed/600 link; chmod 700 closed; touch -h -d @1500000000 * closed/*",
    );
    let mountpoint = cloud.path("mount").canonicalize().unwrap();
    let options = format!("url=http://{},use_path_request_style", cloud.server.address());
    let mut s3fs = Command::new("s3fs");
    s3fs.arg(BucketServer::BUCKET).arg(&mountpoint).args(["-f", "-o", &options]).envs(cloud.variables());
    s3fs.env("AWSACCESSKEYID", &cloud.variables()[0].1).env("AWSSECRETACCESSKEY", BucketServer::SECRET);
    let mount = MountedDirectory::start_program(&mut s3fs, &mountpoint, Readiness::Answers, TOO_LONG);
    cloud.shell("cp -a tree mount/s3fs");
    drop(mount);
    drop(cloud.rclone("copy --metadata --skip-links tree :rclone").code(0));

    // rclone stores only files.
    for (program, kinds) in [("s3fs", "f,d,l"), ("rclone", "f")] {
        let ends = format!("s3://eggs/{program} eggs:/{program}");
        ctl.ok(&format!("sync {ends}"));
        assert_nothing_to_do(&ctl, &ends);
        ctl.ok(&format!("sync eggs:/{program} {program}"));
        let described = |folder| {
            cloud.shell(&format!(
                "cd {folder}; find * -type {kinds} -printf '%p %M %l\\n' -type f -printf '%p %Ts\\n' -exec cksum {{}} + | sort"
            ))
        };
        assert_eq!(described(program), described("tree"), "{program}");
    }
    up.stop();
}

/// Returns the error output of a sync whose objects keep failing until the timeout. The timeout is short, so
/// the run is repeated if the machine stalled.
fn failures_of_sync(ctl: &Ctl, source: &str, destination: &str) -> String {
    until("a run without a stall", TOO_LONG, || {
        let said = ctl.run(["sync", "--cloud-timeout=4s", source, destination]).code(1).stderr;
        (!said.contains("no bytes were transferred")).then_some(said)
    })
}

#[test]
fn sync_reports_failing_objects_by_name_and_copies_the_rest() {
    const UNPACKED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n";
    const ENCRYPTED: &str = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 3\r\n\
        etag: \"0123456789abcdef0123456789abcdef\"\r\nlast-modified: Fri, 01 Jan 2021 00:00:00 GMT\r\n\
        x-amz-server-side-encryption: aws:kms\r\n\r\nkms";
    let cloud = Cloud::start(Software::Garage);
    let (up, ctl) = cloud.up_with(&[], &[]);
    for name in [
        "both/below",
        "damaged",
        "denied",
        "dropped",
        "garbled",
        "gzip",
        "hidden/below",
        "kms",
        "line\nbreak/Icon\r",
        "z",
    ] {
        write(&cloud.path("tree").join(name), name);
    }
    ctl.ok("sync tree eggs:/a");
    cloud
        .proxy
        .set_rule(|asked| if asked.target.ends_with("/denied") { Fault::Status(403) } else { Fault::None });
    let said = ctl.run(["sync", "eggs:/a", "s3://eggs/p"]).code(1).stderr;
    assert!(said.contains("s3://eggs/p/denied: "), "{said}");
    assert_eq!(cloud.keys("p").len(), 9);
    cloud.behave();
    ctl.ok("sync eggs:/a s3://eggs/p");
    assert_nothing_to_do(&ctl, "eggs:/a s3://eggs/p");
    drop(cloud.rclone("copyto --no-check-dest tree/z :p/both").code(0));

    cloud.proxy.set_rule(|asked| match asked.target.rsplit('/').next().unwrap() {
        "damaged" => Fault::Status(500),
        "denied" => Fault::Status(403),
        "dropped" => Fault::Dropped,
        "garbled" => Fault::Answer(UNPACKED),
        "gzip" if !asked.accepts_gzip => Fault::Answer(UNPACKED),
        "kms" => Fault::Answer(ENCRYPTED),
        _ if asked.is_listing() && asked.target.contains("hidden") => Fault::Status(403),
        _ => Fault::None,
    });
    let said = failures_of_sync(&ctl, "s3://eggs/p", "eggs:/b");
    for name in ["damaged", "denied", "dropped", "garbled", "hidden/"] {
        assert!(said.contains(&format!("s3://eggs/p/{name}: ")), "{name}: {said}");
    }
    for name in ["both/below", "gzip", "kms", "line\nbreak/Icon\r", "z"] {
        assert_eq!(ctl.run(["cat", &format!("/b/{name}")]).code(0).text(), name);
    }
    let encrypted = runtime().block_on(async { up.client().await.stat("/b/kms").await.unwrap() });
    let (_, record) = encrypted.xattrs.iter().find(|(name, _)| name == RECORD).unwrap();
    let record: serde_json::Value = serde_json::from_slice(record).unwrap();
    assert_eq!(record["etag"], "0123456789abcdef0123456789abcdef-1", "it must not look like an MD5");

    cloud.proxy.set_rule(|asked| match (&asked.method[..], asked.target.rsplit('/').next().unwrap()) {
        ("HEAD", "damaged") => Fault::Status(500),
        ("HEAD", "denied") => Fault::Status(403),
        ("HEAD", "dropped") => Fault::Dropped,
        _ => Fault::None,
    });
    let sent = cloud.proxy.bytes_up();
    let said = failures_of_sync(&ctl, "eggs:/a", "s3://eggs/p");
    let is_named = |name| said.contains(&format!("s3://eggs/p/{name}: "));
    assert_eq!(["damaged", "denied", "dropped"].map(is_named), [false, true, true], "{said}");
    assert!(cloud.proxy.bytes_up() > sent, "the damaged object is replaced");

    cloud.behave();
    ctl.run(["rm", "-r", "/a/line\nbreak"]).ok();
    ctl.ok("sync --delete eggs:/a s3://eggs/p");
    assert_eq!(
        cloud.keys("p"),
        ["both/below", "damaged", "denied", "dropped", "garbled", "gzip", "hidden/below", "kms", "z"]
    );
    up.stop();
}

#[test]
fn sync_aborts_only_after_many_consecutive_denials() {
    const FILES: usize = 100;
    let cloud = Cloud::start(Software::Garage);
    let (up, ctl) = cloud.up_with(&[], &[]);
    for n in 0..FILES {
        write(&cloud.path(&format!("tree/{n:02}")), "x");
    }
    ctl.ok("sync tree eggs:/a");
    let denials = |ends: &str| {
        let said = ctl.run(format!("sync {ends}").split(' ')).code(1).stderr;
        said.matches("access is denied").count()
    };
    for ends in ["eggs:/a s3://eggs/p", "s3://eggs/p eggs:/b"] {
        cloud.proxy.set_rule(|asked| if asked.is_listing() { Fault::None } else { Fault::Status(403) });
        let denied = denials(ends);
        assert!((1..FILES / 2).contains(&denied), "{ends}: {denied}");
        cloud.behave();
        ctl.ok(&format!("sync {ends}"));
    }

    // Every second file is unchanged.
    let odd = (1..FILES).step_by(2).map(|n| format!(" /b/{n:02}")).collect::<String>();
    ctl.ok(&format!("rm{odd}"));
    cloud.proxy.set_rule(|asked| if asked.is_listing() { Fault::None } else { Fault::Status(403) });
    let denied = denials("s3://eggs/p eggs:/b");
    assert!(denied >= FILES / 2, "{denied}");
    up.stop();
}

#[test]
fn sync_handles_azure_naming_ordering_and_folders() {
    let cloud = Cloud::start(Software::Azurite);
    let (up, ctl) = cloud.up_with(&[], &[]);
    let kept = ["a", "aＡ", "a😀", "b", "Ａ", "😀", "😀Ａ", "😀😀"];
    let left_out = ["final.", "my\\x2ddata.mount"];
    for name in kept.iter().chain(&left_out) {
        write(&cloud.path("tree").join(name), name);
    }
    ctl.ok("sync tree eggs:/a");
    let said = ctl.run(["sync", "--delete", "eggs:/a", "az://eggs/p"]).code(1).stderr;
    assert_eq!(said.matches("skipped").count(), left_out.len(), "{said}");
    assert_eq!(cloud.keys("p"), kept);
    for name in left_out {
        fs::remove_file(cloud.path("tree").join(name)).unwrap();
    }
    ctl.ok("sync --delete tree eggs:/a");
    assert_nothing_to_do(&ctl, "eggs:/a az://eggs/p");
    ctl.ok("sync az://eggs/p eggs:/b");
    assert_eq!(ctl.names("/b"), kept);
    assert_nothing_to_do(&ctl, "az://eggs/p eggs:/b");

    // Create the layout that blobfuse uses.
    for (key, contents, mark) in [
        ("d", "", "hdi_isfolder"),
        ("d.txt", "", "other"),
        ("d/f", "f", "other"),
        ("hollow", "", "hdi_isfolder"),
        ("link", "d/f", "is_symlink"),
    ] {
        write(&cloud.path("blob"), contents);
        let copy =
            format!("copyto --no-check-dest --retries=1 -M --metadata-set={mark}=true blob :fuse/{key}");
        // rclone stores a folder, and then complains that it is not a file.
        drop(cloud.rclone(&copy));
    }
    // Simulate an earlier release that imported the folder as a file.
    ctl.ok("mkdir /fuse");
    ctl.run_with(["put", "-", "/fuse/d"], b"").ok();
    ctl.ok("sync --delete az://eggs/fuse eggs:/fuse");
    ctl.ok("sync --delete az://eggs/fuse eggs:/fuse");
    ctl.ok("sync eggs:/fuse fuse");
    let found = cloud.shell("cd fuse; find * -printf '%y %p\\n' | LC_ALL=C sort");
    assert_eq!(found, "d d\nd hollow\nf d.txt\nf d/f\nl link\n");
    assert_eq!(fs::read(cloud.path("fuse/link")).unwrap(), b"f");
    let plan = ctl.run("sync --dry-run --delete eggs:/fuse az://eggs/fuse".split(' ')).code(0).text();
    assert!(!plan.lines().any(|line| line.starts_with('-')), "{plan}");
    up.stop();
}
