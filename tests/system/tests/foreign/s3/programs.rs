//! rclone and restic, on trees of files.

use std::fs;
use std::path::Path;

use eggs_tests::{assert_same_tree, bytes, files_below};

use super::{Cluster, passes};

const MIB: usize = 1 << 20;

/// Creates empty, inline, mirrored, erasure-coded and multipart files, with names that S3 sorts or encodes
/// specially.
fn make_files(folder: &Path) {
    let names = ["a/empty", "a-b", "a/b/c/deep", "ü +%20&<?#.txt", "a.b/coded", "parts"];
    let large = names.map(str::to_owned).into_iter().zip([0, 1, 4097, 300_000, 2 * MIB, 11 * MIB + 5]);
    let small = (0..60).map(|n| (format!("many/{}/{n}", n % 7), 100 * n));
    for (number, (name, size)) in (0..).zip(large.chain(small)) {
        let path = folder.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes(size, number)).unwrap();
    }
}

fn assert_same_contents(left: &Path, right: &Path) {
    let contents = |top: &Path| {
        let read = |path: &Path| (path.strip_prefix(top).unwrap().to_owned(), fs::read(path).unwrap());
        files_below(top).iter().map(|path| read(path)).collect::<Vec<_>>()
    };
    assert!(contents(left) == contents(right), "{} differs from {}", left.display(), right.display());
}

#[test]
fn rclone_syncs_checks_moves_and_purges() {
    let cluster = Cluster::start();
    let rclone = |words: &str| {
        let mut rclone = cluster.client("rclone");
        rclone.args(words.split(' ')).arg(format!("--s3-endpoint=http://{}", cluster.address));
        rclone.args(["--s3-provider=Other", "--s3-env-auth", "--retries=1", "--low-level-retries=1"]);
        passes(rclone.args(["--s3-upload-cutoff=5M", "--s3-copy-cutoff=5M", "--s3-list-chunk=7"]))
    };
    rclone("mkdir :s3:bucket");
    let source = cluster.path("source");
    make_files(&source);
    rclone("sync source :s3:bucket/first");
    rclone("check source :s3:bucket/first");
    // A second sync copies nothing, which shows that sizes and times were preserved.
    let again = rclone("sync source :s3:bucket/first --combined=-");
    assert_eq!(again.lines().filter(|line| line.starts_with("= ")).count(), files_below(&source).len());

    fs::remove_dir_all(source.join("a")).unwrap();
    fs::write(source.join("a"), "was a directory").unwrap();
    fs::write(source.join("a-b"), "changed").unwrap();
    rclone("sync source :s3:bucket/first --fast-list");
    rclone("move :s3:bucket/first :s3:bucket/second");
    assert_eq!(cluster.ctl.names("/bucket"), [".eggs-uploads", "second"]);
    rclone("copy :s3:bucket/second back --multi-thread-cutoff=1M");
    assert_same_contents(&source, &cluster.path("back"));

    // Both versions have the same size, and their ETag is not an MD5.
    for contents in ["limit=100", "limit=999"] {
        std::fs::write(cluster.path("conf"), contents).unwrap();
        cluster.ctl.ok(&format!("put {} /bucket/conf", cluster.path("conf").display()));
        rclone("copyto --checksum :s3:bucket/conf backup");
        assert_eq!(std::fs::read_to_string(cluster.path("backup")).unwrap(), contents);
    }
    rclone("purge :s3:bucket");
    assert_eq!(cluster.ctl.names("/"), [""; 0]);
    cluster.ctl.assert_clean();
}

#[test]
fn restic_backs_up_checks_prunes_and_restores() {
    let cluster = Cluster::start();
    let restic = |words: &str| {
        let mut restic = cluster.client("restic");
        restic.env("RESTIC_REPOSITORY", format!("s3:http://{}/backups/restic", cluster.address));
        passes(restic.env("RESTIC_PASSWORD", "password").arg("--no-cache").args(words.split(' ')))
    };
    restic("init");
    let source = cluster.path("source");
    make_files(&source);
    restic("backup source");
    fs::write(source.join("a.b/coded"), bytes(3 * MIB, 1000)).unwrap();
    restic("backup source");
    restic("forget --keep-last=1 --prune --max-unused=0");
    restic("check --read-data");
    restic("restore latest --target=back");
    assert_same_tree(&source, &cluster.path("back/source"));
    cluster.ctl.assert_clean();
}
