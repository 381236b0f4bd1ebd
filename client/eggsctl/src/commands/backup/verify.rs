//! `backup verify`: runs a trial restore alongside the running cluster.

use std::path::{Path, PathBuf};

use clap::Args;
use eggs_backup::{DrillOptions, DrillOutcome, RestoreProgress};
use eggs_proto::BlockServiceId;
use eggs_trees::times;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use crate::args::{JsonFlag, SecretArgs};
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{Out, count, json_time, size};
use crate::{interrupt, restoring};

/// Default scratch directory. Unlike /tmp, it is usually on a disk.
const LARGE_TEMPORARY: &str = "/var/tmp";

#[derive(Debug, Args)]
pub struct BackupVerify {
    /// A disk or the bucket, as shown by `eggsctl backup status` [default: the first disk, and the bucket]
    #[arg(value_name = "PLACE")]
    place: Option<String>,
    /// Percentage of the file contents to read, from 0% to 100%. The rest is only checked for presence
    #[arg(long, value_name = "SHARE", default_value = "1%", value_parser = share)]
    read: f64,
    /// Directory with enough free space for a temporary copy of all metadata [default: TMPDIR, else /var/tmp]
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    #[command(flatten)]
    json: JsonFlag,
    #[command(flatten)]
    secret: SecretArgs,
}

#[derive(Debug, Serialize)]
struct JsonDrilled<'a> {
    place: &'a str,
    block_service: String,
    cut_ns: u64,
    cut: Option<String>,
    passed: bool,
    problems: &'a [String],
    /// Number of files, including deleted ones.
    files: u64,
    directories: u64,
    spans: u64,
    spans_read: u64,
    bytes_read: u64,
    spans_lost: u64,
}

impl BackupVerify {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.daemon(&self.secret).await?;
        let place = match &self.place {
            Some(typed) => {
                Some(BlockServiceId(eggs_report::disks::find(&client.cluster_map().await?, typed)?))
            }
            None => None,
        };
        let drill = DrillOptions {
            place,
            read_share: self.read,
            scratch: self.scratch.unwrap_or_else(default_scratch),
        };
        let progress = RestoreProgress::default();
        let stop = CancellationToken::new();
        let running =
            async { Ok(restoring::with_progress(&progress, drill.run(&client, &progress, &stop)).await?) };
        let all = interrupt::stopping(&stop, running).await?;
        let out = &context.out;
        if all.iter().any(|drilled| !drilled.problems.is_empty()) {
            out.fail();
        }
        if self.json.json {
            return out.json(&all.iter().map(json).collect::<Vec<_>>());
        }
        all.iter().try_for_each(|drilled| print(out, drilled))
    }
}

fn share(text: &str) -> Result<f64, String> {
    let percent = text.strip_suffix('%').and_then(|number| number.parse::<f64>().ok());
    let percent = percent.filter(|percent| (0.0..=100.0).contains(percent));
    percent
        .map(|percent| percent / 100.0)
        .ok_or_else(|| "a percentage from 0% to 100% is expected".to_owned())
}

fn default_scratch() -> PathBuf {
    let is_named = std::env::var_os("TMPDIR").is_some_and(|path| !path.is_empty());
    if is_named || !Path::new(LARGE_TEMPORARY).is_dir() {
        std::env::temp_dir()
    } else {
        PathBuf::from(LARGE_TEMPORARY)
    }
}

fn print(out: &Out, drilled: &DrillOutcome) -> Outcome {
    let DrillOutcome { place, cut, files, directories, spans, problems, .. } = drilled;
    if !problems.is_empty() {
        return problems
            .iter()
            .try_for_each(|problem| out.sentence(format_args!("{place}: failed: {problem}")));
    }
    out.sentence(format_args!(
        "{place}: passed: the backup of {} contains {} and {}, and fsck is clean; the blocks of {} are present, and {} were read",
        times::readable(*cut),
        count(*files, "file", "files"),
        count(*directories, "directory", "directories"),
        count(spans.checked, "span", "spans"),
        size(spans.read_bytes),
    ))
}

fn json(drilled: &DrillOutcome) -> JsonDrilled<'_> {
    JsonDrilled {
        place: &drilled.place,
        block_service: drilled.id.to_string(),
        cut_ns: drilled.cut.0,
        cut: json_time(drilled.cut),
        passed: drilled.problems.is_empty(),
        problems: &drilled.problems,
        files: drilled.files,
        directories: drilled.directories,
        spans: drilled.spans.checked,
        spans_read: drilled.spans.read,
        bytes_read: drilled.spans.read_bytes,
        spans_lost: drilled.spans.lost,
    }
}
