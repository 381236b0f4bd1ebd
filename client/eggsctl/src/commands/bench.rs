//! `bench`: measures the speed of a cluster or a mount, compared with the local disk.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use eggs_trees::{
    BENCH_JOBS, BENCH_SMALL_BYTES, BenchOptions, Location, Measured, Trees, bench_local, sizes,
};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::args::JsonFlag;
use crate::build;
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::interrupt;
use crate::output::{size, table};

/// Benchmark the cluster or a mount against the local disk
///
/// Writes one large file and many small ones, reads them back and compares them, then looks up, renames and
/// removes the small ones. A file counts as written once it is durable, which in a local directory means
/// after fsync. Reads bypass the page cache for that directory, but not for the cluster's disks. The files
/// are created in a new directory, which is removed at the end and after Ctrl-C.
#[derive(Debug, Args)]
pub struct BenchArgs {
    /// A directory on this host, such as one in a mount, or eggs:/PATH to measure a directory of the cluster
    /// without a mount
    #[arg(value_name = "DIR", default_value = "eggs:/")]
    directory: OsString,
    /// A directory on the local disk to compare with
    #[arg(long, value_name = "DIR", env = "TMPDIR", default_value = "/var/tmp")]
    local: PathBuf,
    /// Do not measure the local disk
    #[arg(long)]
    no_local: bool,
    /// The size of the large file
    #[arg(long, value_name = "SIZE", default_value = "256M", value_parser = sizes::typed)]
    size: u64,
    /// The number of small files
    #[arg(long, value_name = "COUNT", default_value_t = 1000, value_parser = files)]
    files: u32,
    #[command(flatten)]
    json: JsonFlag,
}

fn files(text: &str) -> Result<u32, String> {
    let files = u32::try_from(crate::args::count(text)?).ok().filter(|&files| files > 0);
    files.ok_or_else(|| format!("must be from 1 to {}", u32::MAX))
}

/// A directory as the user typed it, with its benchmark result.
type Column = (String, eggs_trees::Bench);

impl BenchArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let location = Location::typed(&self.directory)?;
        let stop = CancellationToken::new();
        let options = BenchOptions::new().large_bytes(self.size).files(self.files.into()).stop(stop.clone());
        if !self.no_local {
            // Check the local directory first, so that a mistake in it does not waste the first measurement.
            eggs_trees::About::about(self.local.read_dir(), self.local.display())?;
        }
        let trees = match location {
            Location::Cluster(_) => Some(Trees::new(context.client_without_cache().await?)),
            Location::Local(_) => None,
        };
        let measuring = async {
            let first = match (&location, &trees) {
                (Location::Cluster(path), Some(trees)) => trees.bench(path, &options).await?,
                _ => bench_local(self.directory.as_ref(), &options).await?,
            };
            let mut columns = vec![(self.directory.display().to_string(), first)];
            if !self.no_local {
                columns.push((self.local.display().to_string(), bench_local(&self.local, &options).await?));
            }
            Ok(columns)
        };
        let columns = interrupt::stopping(&stop, measuring).await?;
        if self.json.json {
            context.out.json(&columns.iter().map(json_of).collect::<Value>())?;
        } else {
            context.out.line(self.text(&columns))?;
        }
        if let Some(notice) = build::NOTICE {
            context.out.remark(format_args!("this build is {notice}"));
        }
        if columns.iter().any(|(_, bench)| bench.stays_deleted) {
            context.out.remark("the files were deleted, but use space until the `keep` policy releases them");
        }
        Ok(())
    }

    fn text(&self, columns: &[Column]) -> String {
        let rate = |column: usize, step: usize| match columns.get(column).map(|(_, bench)| bench.steps[step])
        {
            Some(done) if done.step.is_large() => format!("{}/s", size(per_second(done.bytes, &done) as u64)),
            Some(done) => format!("{:.0} files/s", per_second(done.operations, &done)),
            None => String::new(),
        };
        let steps = columns[0].1.steps.iter().enumerate();
        let rows = steps.map(|(n, done)| [done.step.name().replace('_', " "), rate(0, n), rate(1, n)]);
        let name = |column: usize| columns.get(column).map_or("", |(name, _)| name);
        let large = size(self.size);
        let files = self.files;
        let small = size(BENCH_SMALL_BYTES);
        let table = table(["", name(0), name(1)], &[1, 2], rows);
        format!("1 file of {large}; {files} of {small}, {BENCH_JOBS} at a time\n{table}")
    }
}

fn per_second(count: u64, done: &Measured) -> f64 {
    count as f64 / done.time.as_secs_f64()
}

fn json_of((directory, bench): &Column) -> Value {
    let steps = bench.steps.iter().map(|done| {
        json!({
            "step": done.step.name(),
            "operations": done.operations,
            "bytes": done.bytes,
            "took_ns": done.time.as_nanos() as u64,
            "operations_per_second": per_second(done.operations, done),
            "bytes_per_second": per_second(done.bytes, done),
        })
    });
    json!({ "directory": directory, "steps": steps.collect::<Value>(), "stays_deleted": bench.stays_deleted })
}
