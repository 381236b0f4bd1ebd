//! Suite `mount`: the performance that programs get from a mounted cluster, compared with the alternatives.
//!
//! The same [`phases`] run on every filesystem: the mount, a mount with `--durable fsync`, a directory on the
//! disk, the client library, and any other local mounts named with `--beside`. The filesystems take turns
//! within each round and ratios are computed per round, so other activity on the machine affects all of them
//! alike. Each round starts with a different filesystem, because background work left by one slows down the
//! next.
//!
//! `posix` and `library` execute the operations, `contestant` runs the turns, and `mounted` manages the
//! mounts.

mod contestant;
mod library;
pub mod mounted;
mod phases;
mod posix;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use eggs_tests::{Readiness, measured_program};
use tokio::runtime::Handle;

use super::cluster::Cluster;
use super::measure::median;
use super::report::{Report, Sample};
use super::{Setup, data};
use contestant::Contestant;
pub use contestant::drop_caches;
use library::Library;
use mounted::{Mounted, device};
use phases::{Phase, RatioBaseline, TURNS};
use posix::{Contents, Posix};

/// Row suffixes that are already in use, and so cannot name a filesystem.
const TAKEN: [&str; 6] = ["ext4", "fsync", "library", "shared", "across", "ratio"];

/// Another filesystem that is mounted on this host.
#[derive(Debug, Clone)]
pub struct Beside {
    name: String,
    directory: PathBuf,
}

impl Beside {
    /// Parses `NAME=DIR`.
    pub fn parse(text: &str) -> Result<Beside, String> {
        let (name, directory) = text.split_once('=').ok_or("say NAME=DIR")?;
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit()) {
            return Err("a name has lowercase letters and digits".to_owned());
        }
        if TAKEN.contains(&name) {
            return Err(format!("rows that end with {name} mean something else"));
        }
        Ok(Beside { name: name.to_owned(), directory: directory.into() })
    }

    /// Returns the suffix of this filesystem's row names.
    pub fn suffix(&self) -> String {
        format!("_{}", self.name)
    }

    /// Returns the directory, or an error if nothing is mounted there, because that would only measure the
    /// disk.
    pub fn mounted_directory(&self, scratch: &Path) -> Result<&Path> {
        let own = device(&self.directory)?;
        let is_mounted = own != device(scratch)? && own != device(Path::new("/"))?;
        ensure!(is_mounted, "nothing is mounted at {}", self.directory.display());
        Ok(&self.directory)
    }

    fn place(&self, scratch: &Path, contents: &Contents) -> Result<Contestant> {
        let mut place = local(&self.suffix(), self.mounted_directory(scratch)?, contents)?;
        place.baseline = Some(RatioBaseline::Beside);
        Ok(place)
    }
}

pub async fn run(setup: &Setup, report: &mut Report) -> Result<()> {
    // Do this first: it needs root, and would otherwise only fail after minutes.
    drop_caches()?;
    let scratch = setup.scratch.path();
    let contents = Contents::prepare(data::random_bytes(), scratch)?;
    let cluster = setup.cluster()?;
    cluster.settle().await;
    let client = cluster.client().await?;
    let [for_mount, for_library] =
        ["mount", "library"].map(|name| format!("/bench-{name}-{}", std::process::id()));
    client.make(&for_mount).directory().await?;
    client.make(&for_library).directory().await?;
    let [mountpoint, deferring, ext4] = ["mount", "fsync", "ext4"].map(|name| scratch.join(name));

    let mut mount = local("", &mountpoint, &contents)?;
    mount.mounted = Some(mount_cluster(setup, &cluster, (&for_mount, "close"), &mountpoint)?);
    let mut fsync = local("_fsync", &deferring, &contents)?;
    fsync.mounted = Some(mount_cluster(setup, &cluster, (&for_mount, "fsync"), &deferring)?);
    let files = Library::new(client.clone(), Handle::current(), contents.random.clone());
    let mut library = Contestant::new("_library", for_library, files);
    library.baseline = Some(RatioBaseline::Library);
    std::fs::create_dir(&ext4)?;
    let mut places = vec![mount, fsync, library, local("_ext4", &ext4, &contents)?];
    for beside in &setup.beside {
        places.push(beside.place(scratch, &contents)?);
    }

    take_turns(setup, &mut places)?;
    for turn in TURNS {
        for phase in turn.phases {
            rows(report, &places, phase, turn.threads);
        }
    }
    places.into_iter().filter_map(|place| place.mounted).for_each(Mounted::end);
    client.close().await;
    cluster.stop();
    Ok(())
}

/// Creates a contestant for a local directory.
fn local(suffix: &str, directory: &Path, contents: &Contents) -> Result<Contestant> {
    let files = Posix { contents: contents.clone() };
    Ok(Contestant::new(suffix, text(directory)?, files))
}

fn text(path: &Path) -> Result<String> {
    Ok(path.to_str().with_context(|| format!("{} is not UTF-8", path.display()))?.to_owned())
}

/// Mounts a single directory of the cluster, since other directories may belong to other users.
fn mount_cluster(setup: &Setup, cluster: &Cluster, what: (&str, &str), mountpoint: &Path) -> Result<Mounted> {
    Mounted::start(mount_command(setup, cluster, what, mountpoint)?, mountpoint, Readiness::Printed)
}

/// Returns the command that mounts a directory of the cluster with the given `--durable` value.
pub fn mount_command(
    setup: &Setup,
    cluster: &Cluster,
    (directory, durable): (&str, &str),
    mountpoint: &Path,
) -> Result<Command> {
    let mut command = measured_program(&setup.eggsctl);
    command.args([
        "mount",
        "--foreground",
        "--durable",
        durable,
        "--shuckle",
        cluster.address()?,
        "--cache-dir",
    ]);
    command.arg(mountpoint.with_extension("cache")).arg(mountpoint).arg(directory);
    Ok(command)
}

fn take_turns(setup: &Setup, places: &mut [Contestant]) -> Result<()> {
    let count = places.len();
    for round in 0..setup.runs as usize {
        for turn in TURNS {
            for n in 0..count {
                let place = &mut places[(round + n) % count];
                eprintln!("round {} of {}, {}: {}", round + 1, setup.runs, turn.name, place.root);
                let name = format!("eggsfs-bench-{}-{}-{round}", std::process::id(), turn.name);
                place.take(&turn, &name, setup.run_time).with_context(|| place.root.clone())?;
            }
        }
    }
    Ok(())
}

/// Reports a phase's results on all filesystems, and the mount's ratio to its baseline. The mount is the
/// first entry of `places`.
fn rows(report: &mut Report, places: &[Contestant], phase: &Phase, threads: u32) {
    for place in places {
        let samples = place.samples(phase.row, threads);
        if !samples.is_empty() {
            report.row(format!("{}{}", phase.row, place.suffix), threads, phase.unit.name, samples);
        }
    }
    let mount = places[0].samples(phase.row, threads);
    let baselines = places.iter().filter(|place| place.baseline == Some(phase.baseline));
    let ratios = baselines.map(|baseline| {
        let rounds = mount.iter().zip(baseline.samples(phase.row, threads));
        rounds.map(|(mount, baseline)| mount.value / baseline.value).collect::<Vec<f64>>()
    });
    // If there are several baselines, use the fastest.
    if let Some(ratios) = ratios.min_by(|one, other| median(one).total_cmp(&median(other))) {
        let samples: Vec<Sample> = ratios.into_iter().map(Sample::from).collect();
        report.row(format!("{}_ratio", phase.row), threads, phase.baseline.unit(), &samples);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beside_option_rejects_invalid_and_reserved_names() {
        let beside = Beside::parse("juicefs=/mnt/a=b").unwrap();
        assert_eq!((&beside.name[..], &beside.directory), ("juicefs", &PathBuf::from("/mnt/a=b")));
        for wrong in ["/mnt", "=/mnt", "Juice=/mnt", "a_b=/mnt", "ratio=/mnt"] {
            assert!(Beside::parse(wrong).is_err(), "{wrong}");
        }
    }
}
