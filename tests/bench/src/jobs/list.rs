//! The jobs, as a person would type them.

/// A script that runs in a directory of the filesystem being measured. Its input is in `$IN`.
#[derive(Debug, Clone, Copy)]
pub struct Job {
    pub row: &'static str,
    pub script: &'static str,
    pub unit: Unit,
}

/// The unit by which a job's request counts are divided.
#[derive(Debug, Clone, Copy)]
pub enum Unit {
    /// The files of the tree, however often the job visits each.
    File,
    /// This many commits, lines, reads or large files.
    Steps(u64),
}

const fn of_tree(row: &'static str, script: &'static str) -> Job {
    Job { row, script, unit: Unit::File }
}

/// The number and size in MiB of the files in `$IN/photos`.
pub const PHOTOS: (u64, u64) = (80, 3);
/// The number and size in MiB of the files in `$IN/checkpoints`.
pub const CHECKPOINTS: (u64, u64) = (3, 128);
/// The jobs that work on small files.
pub const SMALL_JOBS: &[Job] = JOBS.split_at(12).0;

/// The jobs in order. Each job works on the files left by the previous ones.
pub const JOBS: [Job; 14] = [
    of_tree("untar", r#"mkdir tree; tar xf "$IN/tree.tar" -C tree"#),
    of_tree("list", "ls -lR tree"),
    // grep exits with 1 if nothing matches.
    of_tree("grep", "for _ in 1 2 3; do grep -rc import tree || test $? = 1; done"),
    of_tree(
        "imports",
        "for _ in $(seq 10); do PYTHONPATH=$PWD/tree python3 -c 'import argparse, asyncio, email.mime.text, \
         http.server, logging.handlers, unittest, xml.dom.minidom, zipfile'; done",
    ),
    of_tree("copy", "cp -a tree copy"),
    of_tree("rsync", r#"rsync -a "$IN/tree/" synced"#),
    // In a large tree, git would pack its objects in the background, during the next jobs.
    of_tree(
        "git_add",
        "cd copy; git init -q; git add .; \
         git -c gc.auto=0 -c user.name=bench -c user.email=bench@example.org commit -qm all",
    ),
    of_tree("git_status", "cd copy; for _ in 1 2 3 4 5; do git status -s; done"),
    of_tree("git_clone", "git clone -q --no-hardlinks copy clone"),
    Job {
        row: "sqlite",
        script: "{ echo 'create table t(x);'; seq -f 'insert into t values(%g);' 300; } | sqlite3 -bail database",
        unit: Unit::Steps(300),
    },
    Job {
        row: "appends",
        script: "for n in $(seq 1000); do echo line $n >>log; done",
        unit: Unit::Steps(1000),
    },
    of_tree("remove", "rm -rf tree copy synced clone database log"),
    Job { row: "photos", script: r#"cp "$IN"/photos/* ."#, unit: Unit::Steps(PHOTOS.0) },
    Job { row: "checkpoints", script: r#"cp "$IN"/checkpoints/* ."#, unit: Unit::Steps(CHECKPOINTS.0) },
];

/// Programs that the scripts need, in addition to coreutils.
pub const PROGRAMS: [&str; 7] = ["tar", "grep", "python3", "rsync", "git", "sqlite3", "xargs"];
