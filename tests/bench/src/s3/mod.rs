//! Suite `s3`: compares the gateway with MinIO, Garage, SeaweedFS and JuiceFS, using s5cmd as the client.
//!
//! All servers run throughout, and take turns at each row. Each round starts with a different server and uses
//! new data, because Garage deduplicates blocks. Only the servers' CPU time is counted, since the client is
//! the same for all.
//!
//! `servers` starts the servers, and `endpoint` runs the client. Each function of [`Turn`] measures a group
//! of rows.

pub mod endpoint;
pub mod servers;

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::Setup;
use super::measure::{cpu_seconds, written_bytes};
use super::report::{Report, Sample};
use super::tiers::Sizes;
use endpoint::{BUCKET, CLIENTS, Endpoint, OTHER_BUCKET, output};
use servers::{Servers, System};

const MIB: u64 = 1 << 20;
/// The smallest part size that S3 allows.
const PART_BYTES: u64 = 5 * MIB;
const KEYS_IN_DIRECTORY: u64 = 100;

/// A group of rows, the systems that run it in addition to [`System::USUAL`], and the function that measures
/// it.
type Group = (&'static [&'static str], &'static [System], fn(&mut Turn<'_>) -> Result<()>);

const GROUPS: [Group; 5] = [
    (&["put_1kib", "get_1kib", "stat"], &[System::Limited], |turn| turn.tiny()),
    (&["put_64kib", "get_64kib"], &[], |turn| turn.put_and_get("64kib", ["put_64kib", "get_64kib"])),
    (&["put_large", "get_large", "range_64kib", "copy"], &[System::OneCopy, System::MinioParity], |turn| {
        turn.large()
    }),
    (&["complete"], &[], |turn| turn.complete()),
    (&["list"], &[], |turn| turn.list()),
];

struct Figure {
    row: String,
    clients: u32,
    unit: &'static str,
    system: System,
    sample: Sample,
}

/// One system's turn at one group of rows.
struct Turn<'a> {
    setup: &'a Setup,
    round: u32,
    system: System,
    endpoint: &'a Endpoint,
    figures: &'a mut Vec<Figure>,
}

pub async fn run(setup: &Setup, report: &mut Report) -> Result<()> {
    output(Command::new("s5cmd").arg("version"))?;
    let groups = || GROUPS.into_iter().filter(|(rows, ..)| setup.wants_any(rows));
    let wanted = System::USUAL.iter().chain(groups().flat_map(|(_, more, _)| more));
    let servers = Servers::start(setup, wanted.copied()).await?;
    for (_, more, measure) in groups() {
        let takes_part = |(system, _): &&(System, _)| System::USUAL.contains(system) || more.contains(system);
        let mut systems = servers.endpoints.iter().filter(takes_part).collect::<Vec<_>>();
        for round in 0..setup.runs {
            setup.scratch.fresh("sources")?;
            let mut figures = Vec::new();
            for &&(system, ref endpoint) in &systems {
                let mut turn = Turn { setup, round, system, endpoint, figures: &mut figures };
                measure(&mut turn).with_context(|| system.name())?;
            }
            figures.sort_by_key(|figure| figure.system);
            rows(report, &figures);
            systems.rotate_left(1);
        }
    }
    for (system, _) in &servers.endpoints {
        println!("{}: {}", system.name(), system.promise());
    }
    servers.stop();
    Ok(())
}

/// Reports the results of one round and their ratios. Higher is better in all rows that have a ratio.
fn rows(report: &mut Report, figures: &[Figure]) {
    for Figure { row, clients, unit, .. } in figures.iter().filter(|figure| figure.system == System::Eggs) {
        let all = || figures.iter().filter(|figure| figure.row == *row);
        for Figure { system, sample, .. } in all() {
            let name = if *system == System::Eggs { row.clone() } else { format!("{row}_{}", system.name()) };
            report.row(name, *clients, unit, &[*sample]);
        }
        let best = |systems: &[System]| {
            all().filter(|one| systems.contains(&one.system)).map(|one| one.sample.value).reduce(f64::max)
        };
        let mut compare = |name, own, others: &[System], unit| {
            if let Some((own, other)) = best(&[own]).zip(best(others)) {
                report.row(format!("{row}_{name}"), *clients, unit, &[(own / other).into()]);
            }
        };
        if row == "put_large" {
            compare("ratio", System::Eggs, &[System::MinioParity], "of minio_parity");
            compare("one_copy_ratio", System::OneCopy, System::PEERS_THAT_SYNC, "of best that syncs");
        } else if *unit != "MiB" {
            compare("ratio", System::Eggs, &System::USUAL[1..], "of best peer");
            compare("limited_ratio", System::Limited, &[System::Eggs], "of unlimited");
        }
    }
}

impl Turn<'_> {
    fn sizes(&self) -> Sizes {
        self.setup.sizes
    }

    fn add(&mut self, row: String, clients: u32, unit: &'static str, sample: Sample) {
        self.figures.push(Figure { row, clients, unit, system: self.system, sample });
    }

    /// Times `work`, which returns its bytes if the unit is MB/s, and otherwise its operations.
    fn time(
        &mut self,
        row: &str,
        clients: u32,
        unit: &'static str,
        work: impl FnOnce() -> Result<u64>,
    ) -> Result<()> {
        // Flush the previous system's unsynced writes, so that they do not slow this one down.
        rustix::fs::sync();
        let cpu =
            || self.endpoint.processes.iter().map(|pid| cpu_seconds(&pid.to_string())).sum::<Result<f64>>();
        let before = cpu()?;
        let began = Instant::now();
        let done = work().with_context(|| row.to_owned())? as f64;
        let seconds = began.elapsed().as_secs_f64();
        let cpu = cpu()? - before;
        let (units, for_cpu) =
            if unit == "MB/s" { (done / 1e6, done / (1024 * MIB) as f64) } else { (done, done) };
        self.add(
            row.to_owned(),
            clients,
            unit,
            Sample { value: units / seconds, cpu_per_unit: Some(cpu / for_cpu) },
        );
        Ok(())
    }

    /// Times one request, and adds how much the servers have written to the disk for it.
    fn time_and_weigh(
        &mut self,
        row: &str,
        unit: &'static str,
        work: impl FnOnce() -> Result<u64>,
    ) -> Result<()> {
        let processes = &self.endpoint.processes;
        let written = || processes.iter().map(|&pid| written_bytes(pid)).sum::<Result<f64>>();
        let before = written()?;
        self.time(row, 1, unit, work)?;
        self.add(format!("{row}_written"), 1, "MiB", ((written()? - before) / MIB as f64).into());
        Ok(())
    }

    /// Returns the directory with this round's source files of one kind, creating them on first use.
    fn source(&self, kind: &str) -> Result<PathBuf> {
        let directory = self.setup.scratch.path().join("sources").join(kind);
        let sizes = self.sizes();
        let (count, bytes) = match kind {
            "1kib" => (sizes.small_files, 1 << 10),
            "64kib" => (sizes.small_files, 64 << 10),
            "large" => (1, sizes.large_mib * MIB),
            "part" => (1, PART_BYTES),
            _ => (sizes.keys, 1),
        };
        if !directory.exists() {
            let mut random = ChaCha8Rng::seed_from_u64(u64::from(self.round) << 48 | bytes);
            (0..count).try_for_each(|number| fill(&directory.join(key(number)), bytes, &mut random))?;
        }
        Ok(directory)
    }

    /// Returns the key prefix for this round's objects of one kind.
    fn prefix(&self, kind: &str) -> String {
        format!("{BUCKET}/{}/{kind}-{}", self.system.name(), self.round)
    }

    /// Uploads and downloads the files of one kind, and compares the result with the source.
    fn put_and_get(&mut self, kind: &str, [put, get]: [&str; 2]) -> Result<()> {
        let source = self.source(kind)?;
        let prefix = self.prefix(kind);
        let endpoint = self.endpoint;
        let back = self.setup.scratch.fresh("back")?;
        let (unit, done) = match kind {
            "large" => ("MB/s", self.sizes().large_mib * MIB),
            _ => ("objects/s", self.sizes().small_files),
        };
        self.time(put, CLIENTS, unit, || endpoint.put(&source, &prefix).map(|()| done))?;
        self.time(get, CLIENTS, unit, || endpoint.get(&prefix, &back).map(|()| done))?;
        output(Command::new("diff").args(["--recursive", "--brief"]).args([source, back])).map(drop)
    }

    fn tiny(&mut self) -> Result<()> {
        self.put_and_get("1kib", ["put_1kib", "get_1kib"])?;
        let prefix = self.prefix("1kib");
        let count = self.sizes().small_files;
        let endpoint = self.endpoint;
        let commands = self.setup.scratch.path().join("commands");
        std::fs::write(
            &commands,
            (0..count).map(|n| format!("head s3://{prefix}/{}\n", key(n))).collect::<String>(),
        )?;
        self.time("stat", CLIENTS, "objects/s", || {
            output(endpoint.s5cmd().arg("run").arg(commands)).map(|_| count)
        })
    }

    fn large(&mut self) -> Result<()> {
        self.put_and_get("large", ["put_large", "get_large"])?;
        let object = format!("{}/{}", self.prefix("large"), key(0));
        let endpoint = self.endpoint;
        let source = File::open(self.source("large")?.join(key(0)))?;
        let time = self.setup.run_time;
        let target = endpoint.presign(&object)?;
        self.time("range_64kib", CLIENTS, "ops/s", || endpoint.read_at_random(&target, &source, time))?;
        let words = ["cp".to_owned(), format!("s3://{object}"), format!("s3://{OTHER_BUCKET}/{object}")];
        let bytes = self.sizes().large_mib * MIB;
        self.time_and_weigh("copy", "MB/s", || output(endpoint.s5cmd().args(words)).map(|_| bytes))
    }

    fn complete(&mut self) -> Result<()> {
        let endpoint = self.endpoint;
        let object = self.prefix("parts");
        let count = self.sizes().large_mib * MIB / PART_BYTES;
        let complete = endpoint.upload_parts(&object, &self.source("part")?.join(key(0)), count)?;
        self.time_and_weigh("complete", "parts/s", || complete().map(|()| count))?;
        let described = output(endpoint.s5cmd().args(["head", &format!("s3://{object}")]))?;
        let size = &serde_json::from_str::<serde_json::Value>(&described)?["size"];
        ensure!(*size == count * PART_BYTES, "{count} parts have made {size} bytes");
        Ok(())
    }

    fn list(&mut self) -> Result<()> {
        let endpoint = self.endpoint;
        let keys = self.sizes().keys;
        let prefix = format!("{BUCKET}/listed");
        if self.round == 0 {
            endpoint.put(&self.source("listed")?, &prefix)?;
        }
        self.time("list", 1, "keys/s", || {
            let listed = output(endpoint.s5cmd().args(["ls", &format!("s3://{prefix}/*")]))?.lines().count();
            ensure!(listed as u64 == keys, "{listed} of {keys} keys are listed");
            Ok(keys)
        })
    }
}

fn key(number: u64) -> String {
    format!("{:05}/{:02}", number / KEYS_IN_DIRECTORY, number % KEYS_IN_DIRECTORY)
}

/// Makes a file of random bytes, and its directory.
fn fill(path: &Path, bytes: u64, random: &mut ChaCha8Rng) -> Result<()> {
    std::fs::create_dir_all(path.parent().context("a directory")?)?;
    let mut file = File::create(path)?;
    let mut buffer = vec![0; bytes.min(MIB) as usize];
    (0..bytes.div_ceil(MIB)).try_for_each(|_| {
        random.fill_bytes(&mut buffer);
        Ok(file.write_all(&buffer)?)
    })
}
