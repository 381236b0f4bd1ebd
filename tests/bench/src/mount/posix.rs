//! Runs the operations in a local directory, on whichever filesystem is mounted there, using ordinary system
//! calls.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;

use super::contestant::Files;
use super::phases::{GIB, Operation, SMALL_BYTES, TREE, TREE_DIRECTORIES, TREE_FILES};
use crate::data::raw::chunks;

/// Size of each read.
const READ_BYTES: usize = 1 << 20;

/// The data that is written to files.
#[derive(Debug, Clone)]
pub struct Contents {
    /// Random bytes. Large files cycle through them, and small files contain a prefix.
    pub random: Bytes,
    /// CRC of a whole large file.
    large_crc: u32,
    /// The archive that `tar` unpacks.
    archive: PathBuf,
}

impl Contents {
    /// Makes the archive in `scratch`.
    pub fn prepare(random: Bytes, scratch: &Path) -> Result<Contents> {
        let mut crc = crc32fast::Hasher::new();
        chunks(GIB, &random).for_each(|chunk| crc.update(&chunk));
        let (tree, archive) = (scratch.join(TREE), scratch.join("tree.tar"));
        for directory in 0..TREE_DIRECTORIES {
            let directory = tree.join(format!("directory-{directory}"));
            std::fs::create_dir_all(&directory)?;
            for file in 0..TREE_FILES / TREE_DIRECTORIES {
                std::fs::write(directory.join(format!("file-{file}")), &random[..SMALL_BYTES])?;
            }
        }
        stdout_of(Command::new("tar").arg("-C").arg(scratch).arg("-cf").arg(&archive).arg(TREE))?;
        std::fs::remove_dir_all(&tree)?;
        Ok(Contents { random, large_crc: crc.finalize(), archive })
    }
}

/// A directory of this host.
#[derive(Debug)]
pub struct Posix {
    pub contents: Contents,
}

impl Files for Posix {
    fn sync(&self, directory: &str) -> Result<()> {
        Ok(std::fs::File::open(directory)?.sync_all()?)
    }

    fn operate(&self, operation: &Operation) -> Result<()> {
        match operation {
            Operation::Create(path) => {
                new_file(path)?;
            }
            Operation::Mkdir(path) => std::fs::create_dir(path)?,
            Operation::Stat(path) => {
                std::fs::metadata(path)?;
            }
            Operation::Rename(from, to) => std::fs::rename(from, to)?,
            Operation::Unlink(path) => std::fs::remove_file(path)?,
            Operation::WriteSmall(path) => new_file(path)?.write_all(&self.contents.random[..SMALL_BYTES])?,
            Operation::ReadSmall(path) => {
                let read = std::fs::read(path)?;
                ensure!(read.len() == SMALL_BYTES, "{} bytes were read", read.len());
                let is_right = read == self.contents.random[..SMALL_BYTES];
                ensure!(is_right, "not what was written");
            }
            Operation::WriteLarge(path) => {
                let mut file = new_file(path)?;
                for chunk in chunks(GIB, &self.contents.random) {
                    file.write_all(&chunk)?;
                }
                file.sync_all()?;
            }
            Operation::ReadLarge(path) => self.read_large(path)?,
            Operation::Unpack(path) => {
                stdout_of(Command::new("tar").arg("-C").arg(path).arg("-xf").arg(&self.contents.archive))?;
            }
            Operation::Find(path) => {
                let found = stdout_of(Command::new("find").arg(path))?;
                let lines = found.iter().filter(|&&byte| byte == b'\n').count();
                // The first line is the root of the tree.
                ensure!(lines == (1 + TREE_DIRECTORIES + TREE_FILES) as usize, "{lines} names were found");
            }
        }
        Ok(())
    }
}

impl Posix {
    fn read_large(&self, path: &str) -> Result<()> {
        let mut file = File::open(path)?;
        let mut buffer = vec![0; READ_BYTES];
        let mut crc = crc32fast::Hasher::new();
        let mut length = 0;
        loop {
            let read = file.read(&mut buffer)?;
            if read == 0 {
                break;
            }
            crc.update(&buffer[..read]);
            length += read as u64;
        }
        ensure!(length == GIB, "{length} bytes were read");
        ensure!(crc.finalize() == self.contents.large_crc, "not what was written");
        Ok(())
    }
}

fn new_file(path: &str) -> std::io::Result<File> {
    File::options().write(true).create_new(true).open(path)
}

/// Runs a program that must succeed, and returns its stdout.
fn stdout_of(command: &mut Command) -> Result<Vec<u8>> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("cannot run {program}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program}: {}", errors.trim());
    Ok(output.stdout)
}

#[cfg(test)]
mod tests {
    use super::super::phases::{TURNS, directories};
    use super::*;

    #[test]
    fn phases_succeed_when_run_in_order() {
        let folder = tempfile::tempdir().unwrap();
        let at = folder.path().join("turn").to_str().unwrap().to_owned();
        let contents =
            Contents { random: Bytes::from(vec![7; SMALL_BYTES]), large_crc: 0, archive: PathBuf::new() };
        let files = Posix { contents };
        for path in directories(&at, 2) {
            files.operate(&Operation::Mkdir(path)).unwrap();
        }
        for phase in TURNS[0].phases {
            for (thread, n) in [(0, 0), (0, 1), (1, 0)] {
                let operation = (phase.operation)(&at, thread, n);
                files.operate(&operation).unwrap_or_else(|error| panic!("{operation:?}: {error:#}"));
            }
        }
    }
}
