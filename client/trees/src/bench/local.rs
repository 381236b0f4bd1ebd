//! The benchmark operations, implemented with system calls.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::path::Path;

use rustix::fs::{Advice, fadvise};

use super::contents::{BenchContents, compare};
use super::{BenchOperation, BenchStep};
use crate::{About, Result};

pub(super) fn run(directory: &Path, work: &BenchOperation, contents: &mut BenchContents) -> Result {
    work.check_not_stopped()?;
    let path = directory.join(work.name());
    match work.step {
        BenchStep::WriteLarge | BenchStep::WriteSmall => write(&path, work, contents),
        BenchStep::ReadLarge | BenchStep::ReadSmall => read(&path, work, contents),
        BenchStep::Stat => fs::metadata(&path).map(drop).about(path.display()),
        BenchStep::Rename => fs::rename(&path, directory.join(work.new_name())).about(path.display()),
        BenchStep::Remove => fs::remove_file(directory.join(work.new_name())).about(path.display()),
    }
}

fn write(path: &Path, work: &BenchOperation, contents: &mut BenchContents) -> Result {
    let mut file = File::create_new(path).about(path.display())?;
    for chunk in work.chunks() {
        let (offset, length) = chunk?;
        file.write_all(contents.of(work.file, offset, length)).about(path.display())?;
    }
    file.sync_all().about(path.display())
}

fn read(path: &Path, work: &BenchOperation, contents: &mut BenchContents) -> Result {
    let mut file = File::open(path).about(path.display())?;
    let mut read = Vec::new();
    // Evict the file, so that the read is not served from the page cache. An in-memory filesystem ignores the
    // advice.
    let _ = fadvise(&file, 0, None, Advice::DontNeed);
    compare(file.metadata().about(path.display())?.len(), work.bytes, path.display())?;
    for chunk in work.chunks() {
        let (offset, length) = chunk?;
        read.resize(length, 0);
        file.read_exact(&mut read).about(path.display())?;
        compare(&read[..], contents.of(work.file, offset, length), path.display())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    #[test]
    fn read_detects_changed_byte_and_wrong_file() {
        let folder = tempfile::tempdir().unwrap();
        let mut contents = BenchContents::new();
        let work = |step, file| BenchOperation { step, file, bytes: 1_500_001, stop: Default::default() };
        let mut run = |step, file| {
            run(folder.path(), &work(step, file), &mut contents).map_err(|error| error.to_string())
        };
        run(BenchStep::WriteLarge, 0).unwrap();
        run(BenchStep::ReadLarge, 0).unwrap();
        let first = folder.path().join("file-0");
        fs::copy(&first, folder.path().join("file-1")).unwrap();
        assert!(run(BenchStep::ReadLarge, 1).unwrap_err().contains("differs"));
        let last = !fs::read(&first).unwrap()[1_500_000];
        File::options().write(true).open(first).unwrap().write_all_at(&[last], 1_500_000).unwrap();
        assert!(run(BenchStep::ReadLarge, 0).unwrap_err().contains("differs"));
    }
}
