//! Runs the target that `EGGS_FUZZ_TARGET` names under libFuzzer, after adding its seeds to the current
//! directory, which is the corpus. Without that variable it prints the names of all targets.

#![no_main]

use std::sync::LazyLock;

use eggs_fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let Ok(name) = std::env::var("EGGS_FUZZ_TARGET") else {
        TARGETS.iter().for_each(|target| println!("{}", target.name));
        std::process::exit(0);
    };
    TARGETS.iter().find(|target| target.name == name).expect("the name of a target")
});

fn write_seeds() {
    for (number, seed) in (TARGET.seeds)().iter().enumerate() {
        std::fs::write(format!("seed-{number}"), seed).expect("a writable corpus");
    }
}

libfuzzer_sys::fuzz_target!(init: write_seeds(), |input| {
    (TARGET.check)(input);
});
