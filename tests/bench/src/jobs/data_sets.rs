//! The `data_sets` rows: four processes write files of one size, and read them with cold caches.

use std::fs::File;
use std::io::{Read as _, copy};

use anyhow::Result;

use super::input::Input;
use super::list::{Job, Unit};
use super::place::Place;
use crate::mount::drop_caches;

pub const ROW: &str = "data_sets";
pub const PROCESSES: u32 = 4;
const SOURCE_BYTES: u64 = 1 << 30;
const READ: &str = "ls | shuf | xargs -P 4 -n $(( ($(ls | wc -l) + 3) / 4 )) cat";

/// Each process splits its own part of the source into files.
macro_rules! split {
    ($mib_each:literal, $file_size:literal) => {
        concat!(
            r#"seq 0 3 | xargs -P 4 -I {} bash -o pipefail -c 'dd if="$IN/source" bs=1M status=none skip=$((256 * {})) count="#,
            $mib_each,
            " | split -a 4 -b ",
            $file_size,
            " - {}'"
        )
    };
}

const fn job(row: &'static str, script: &'static str, files: u64) -> Job {
    Job { row, script, unit: Unit::Steps(files) }
}

/// The write job and the read job of each data set.
pub const SETS: [[Job; 2]; 4] = [
    [job("write_100k", split!(50, "100K"), 2048), job("read_100k", READ, 2048)],
    [job("write_3m", split!(129, "3M"), 172), job("read_3m", READ, 172)],
    [job("write_64m", split!(128, "64M"), 8), job("read_64m", READ, 8)],
    // All processes load the same weights.
    [
        job("write_1g", r#"cp "$IN/source" weights"#, 1),
        job("read_1g", "seq 4 | xargs -P 4 -I {} cat weights", 1),
    ],
];

pub fn measure(places: &mut [&mut Place], input: &Input, rounds: u32) -> Result<()> {
    let source = input.directory.join("source");
    copy(&mut File::open("/dev/urandom")?.take(SOURCE_BYTES), &mut File::create(&source)?)?;
    for round in 0..rounds as usize {
        for [write, read] in SETS {
            for turn in 0..places.len() {
                let number = (round + turn) % places.len();
                let place = &mut *places[number];
                eprintln!("round {} of {rounds}: {}{}", round + 1, write.row, place.suffix);
                let directory = format!("eggsfs-bench-{}-{round}-{}", std::process::id(), write.row);
                place.within(&directory, |path| Ok(std::fs::create_dir(path)?))?;
                // Load the source into the page cache.
                copy(&mut File::open(&source)?, &mut std::io::sink())?;
                place.run(write, &directory, input)?;
                place.remount()?;
                drop_caches()?;
                place.run(read, &directory, input)?;
                place.within(&directory, |path| Ok(std::fs::remove_dir_all(path)?))?;
            }
        }
    }
    Ok(())
}
