//! The `random_reads` row: eight processes read many small files twice in random order, as model training
//! does.

use std::fs::File;
use std::path::Path;

use anyhow::Result;
use rand::SeedableRng as _;
use rand::seq::SliceRandom as _;
use rand_chacha::ChaCha8Rng;

use super::input::Input;
use super::list::{Job, Unit};
use super::place::{Kind, Place};
use crate::data::random_bytes;
use crate::mount::drop_caches;
use crate::tiers::in_threads;

pub const ROW: &str = "random_reads";
pub const PROCESSES: u32 = 8;
const FILE_BYTES: usize = 100 << 10;
const FILES_PER_DIRECTORY: u64 = 1000;
const PASSES: [&str; 2] = ["order-1", "order-2"];
/// Each line of an order file lists the files for one `cat`. Lines are limited to this many files, so that
/// all processes stay busy until the end.
const FILES_PER_LINE_MAX: usize = 250;
const SCRIPT: &str = r#"for order in "$IN"/order-*; do xargs -a "$order" -P 8 -L 1 cat; done"#;

/// Writes the files once to every filesystem, then reads them from each in turn in every round.
pub fn measure(places: &mut [&mut Place], input: &Input, files: u64, rounds: u32) -> Result<()> {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    for pass in PASSES {
        std::fs::write(input.directory.join(pass), order(files, &mut random))?;
    }
    let directory = format!("eggsfs-bench-{}-reads", std::process::id());
    for place in &*places {
        eprintln!("{ROW}{}: writing {files} files", place.suffix);
        place.within(&directory, |path| write(path, files))?;
    }
    let job = Job { row: ROW, script: SCRIPT, unit: Unit::Steps(files * PASSES.len() as u64) };
    for round in 0..rounds as usize {
        for turn in 0..places.len() {
            let number = (round + turn) % places.len();
            let place = &mut *places[number];
            place.remount()?;
            drop_caches()?;
            place.run(job, &directory, input)?;
        }
    }
    // Only peers need cleaning up. The other files are removed with the scratch directory.
    for place in places.iter().filter(|place| matches!(place.kind, Kind::Peer(_))) {
        place.within(&directory, |path| Ok(std::fs::remove_dir_all(path)?))?;
    }
    Ok(())
}

fn name(number: u64) -> String {
    format!("{}/{number}", number / FILES_PER_DIRECTORY)
}

/// Returns all names, shuffled and split into lines.
fn order(files: u64, random: &mut ChaCha8Rng) -> String {
    let mut names = (0..files).map(name).collect::<Vec<_>>();
    names.shuffle(random);
    let per_line = (names.len() / PROCESSES as usize).clamp(1, FILES_PER_LINE_MAX);
    names.chunks(per_line).map(|line| line.join(" ") + "\n").collect()
}

/// Writes the files. They all differ, so that no system can deduplicate them.
fn write(top: &Path, files: u64) -> Result<()> {
    for directory in 0..files.div_ceil(FILES_PER_DIRECTORY) {
        std::fs::create_dir_all(top.join(directory.to_string()))?;
    }
    let random = random_bytes();
    in_threads(0..u64::from(PROCESSES), |first| {
        let mut contents = random[..FILE_BYTES].to_vec();
        for number in (first..files).step_by(PROCESSES as usize) {
            contents[..8].copy_from_slice(&number.to_le_bytes());
            std::fs::write(top.join(name(number)), &contents)?;
        }
        Ok(())
    })?;
    Ok(File::open(top)?.sync_all()?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn order_lists_each_file_once_with_enough_lines_for_all_processes() {
        for files in [8, 1001, 5000] {
            let order = order(files, &mut ChaCha8Rng::seed_from_u64(1));
            let names = order.split_whitespace().collect::<Vec<_>>();
            assert_eq!(names.len() as u64, files);
            assert_eq!(BTreeSet::from_iter(names).len() as u64, files);
            assert!(order.lines().count() >= PROCESSES as usize);
        }
    }
}
