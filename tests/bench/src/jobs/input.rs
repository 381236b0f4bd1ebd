//! The input of the jobs: a tree of real files, an archive of it, and large files with random contents.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use super::list::{CHECKPOINTS, PHOTOS, PROGRAMS, Unit};

/// Paths excluded from the tree: the git repository, and files that installations add to Python's library.
const LEFT_OUT: [&str; 4] = ["./.git", "./config-*", "./site-packages", "./sitecustomize.py"];

/// A local directory that contains `tree` and `tree.tar`.
#[derive(Debug)]
pub struct Input {
    pub directory: PathBuf,
    files: usize,
}

impl Input {
    /// Copies `tree`, or else Python's standard library, into the new `directory`.
    pub fn prepare(tree: Option<&Path>, directory: PathBuf) -> Result<Input> {
        for program in PROGRAMS {
            output(Command::new(program).arg("--version"))?;
        }
        let source = match tree {
            Some(tree) => tree.to_owned(),
            None => standard_library()?,
        };
        let copy = directory.join("tree");
        let archive = directory.join("tree.tar");
        std::fs::create_dir_all(&copy)?;
        let tar = |mode: &str, tree: &Path| {
            let mut tar = Command::new("tar");
            tar.arg(mode).arg(&archive).arg("-C").arg(tree);
            tar
        };
        // git refuses a tree that belongs to another user.
        let mut pack = tar("-cf", &source);
        pack.args(["--owner=0", "--group=0"]).args(LEFT_OUT.map(|name| format!("--exclude={name}")));
        output(pack.arg("."))?;
        output(&mut tar("-xf", &copy))?;
        let files = eggs_tests::files_below(&copy).len();
        ensure!(files > 0, "{} has no files", source.display());
        eprintln!("{files} files of {}", source.display());
        Ok(Input { directory, files })
    }

    /// Adds the directories `photos` and `checkpoints`.
    pub fn add_large_files(&self) -> Result<()> {
        for (name, (files, mib)) in [("photos", PHOTOS), ("checkpoints", CHECKPOINTS)] {
            let directory = self.directory.join(name);
            std::fs::create_dir(&directory)?;
            for number in 0..files {
                let mut file = File::create(directory.join(format!("{name}-{number}")))?;
                std::io::copy(&mut File::open("/dev/urandom")?.take(mib << 20), &mut file)?;
                // Writing the file back later would slow down a job.
                file.sync_all()?;
            }
        }
        Ok(())
    }

    /// Returns the number of units in a job.
    pub fn count(&self, unit: Unit) -> f64 {
        match unit {
            Unit::File => self.files as f64,
            Unit::Steps(steps) => steps as f64,
        }
    }
}

fn standard_library() -> Result<PathBuf> {
    let mut python = Command::new("python3");
    python.args(["-c", "import sysconfig; print(sysconfig.get_path('stdlib'))"]);
    Ok(output(&mut python)?.trim_end().into())
}

/// Runs a program to completion and returns its stdout. If it fails, the error includes its stderr.
pub fn output(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot run {}", command.get_program().display()))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim_end());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
