//! `du`: prints the sizes of directories.

use std::sync::{Arc, OnceLock};

use clap::Args;
use eggs_client::Usage;
use eggs_trees::{ClusterPath, Event, Totals, TotalsOptions, glob};
use serde::Serialize;

use crate::args::{AtArg, HumanFlag, JsonFlag};
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{JsonPath, JsonStored, size, stored_remark};

/// Print the sizes of directories
///
/// Adds up the logical sizes of files. On disk they take more space because of redundancy; `eggsctl df`
/// prints how much is left. A directory is printed after its subdirectories.
///
/// The cluster maintains these sums, so they are instant for a tree of any size. With --at, the tree has to
/// be listed.
///
/// If a shard is slow, the sums may lack recent changes, and a message says how old they may be.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub struct DuArgs {
    /// Print only a sum for each PATH
    #[arg(short, long, conflicts_with = "max_depth")]
    summarize: bool,
    /// Print only directories at most this far below PATH
    #[arg(short = 'd', long, value_name = "N")]
    max_depth: Option<u32>,
    /// Print columns: live data, the space that history (deleted files and old versions) uses, and the part of
    /// that space which a purge would not free, because snapshots or object locks keep it. Deleted directories
    /// are printed too
    #[arg(short, long, conflicts_with = "at")]
    past: bool,
    /// If a shard is slow, read every directory instead of printing sums that may be old. With --past, also
    /// read all of a very large history instead of estimating its space
    #[arg(long)]
    exact: bool,
    #[command(flatten)]
    at: AtArg,
    #[command(flatten)]
    human: HumanFlag,
    #[command(flatten)]
    json: JsonFlag,
    /// Directories and files; `*`, `?` and `[a-z]` match names
    #[arg(value_name = "PATH", default_value = "/", value_parser = crate::args::path())]
    paths: Vec<ClusterPath>,
}

#[derive(Debug, Serialize)]
struct JsonSum {
    #[serde(flatten)]
    path: JsonPath,
    bytes: u64,
    /// A duplicate of `bytes`, under the conventional name.
    size: u64,
    files: u64,
    links: u64,
    directories: u64,
    #[serde(flatten)]
    past: Option<JsonPast>,
    #[serde(flatten)]
    stored: Option<JsonStored>,
}

#[derive(Debug, Serialize)]
struct JsonPast {
    past_files: u64,
    past_bytes: u64,
    snapshot_bytes: u64,
    deleted: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    past_estimated: bool,
}

impl DuArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let view = self.at.view(context, &self.paths).await?;
        let depth = if self.summarize { 0 } else { self.max_depth.unwrap_or(u32::MAX) };
        let options = TotalsOptions::new().report_depth(depth).with_deleted(self.past).exact(self.exact);
        let json = self.json.json;
        let human = self.human.human;
        // Remember the first stored totals that were used instead of exact sums, because they are the oldest.
        let first_stored = Arc::new(OnceLock::new());
        let noted = Arc::clone(&first_stored);
        let with_past = self.past;
        if with_past && !json {
            context.out.line("LIVING\tPAST\tSNAPSHOTS\tPATH")?;
        }
        let trees = context.printing(view.client(), move |out, event| {
            let Event::Summed { path, totals } = event else { return Ok(()) };
            let (path, Totals { bytes, files, links, directories, .. }) = (path.to_bytes(), totals);
            let usage = totals.usage.unwrap_or_default();
            let Usage { past_files, past_bytes, snapshot_bytes, .. } = usage;
            if usage.is_stored {
                noted.get_or_init(|| usage);
            }
            if json {
                let path = JsonPath::of(&path);
                let past = with_past.then_some(JsonPast {
                    past_files,
                    past_bytes,
                    snapshot_bytes,
                    deleted: totals.is_deleted,
                    past_estimated: usage.is_history_estimated,
                });
                let stored = JsonStored::of(&usage);
                return out.json_row(&JsonSum {
                    path,
                    bytes,
                    size: bytes,
                    files,
                    links,
                    directories,
                    past,
                    stored,
                });
            }
            let sizes = [bytes, past_bytes, snapshot_bytes].into_iter().take(if with_past { 3 } else { 1 });
            let columns: String =
                sizes.map(|bytes| if human { size(bytes) } else { bytes.to_string() } + "\t").collect();
            out.named_line(&columns, &path, None, if totals.is_deleted { b" (deleted)" } else { b"" })
        });
        let mut has_remarked = false;
        for path in &glob::expand(&view, &self.paths).await? {
            // Once stored totals were used, keep using them, or each path would wait for the slow shard
            // again.
            let options = options.clone().stored(first_stored.get().is_some());
            let summed = trees.totals(&view, path, &options).await;
            // Print the warning about outdated totals first, because a failure may end the command after such
            // totals were printed.
            if let Some(remark) = first_stored.get().and_then(stored_remark).filter(|_| !has_remarked) {
                context.out.remark(remark);
                has_remarked = true;
            }
            let usage = summed.as_ref().ok().and_then(|totals| totals.usage);
            if self.past && !json && usage.is_some_and(|usage| usage.is_history_estimated && !usage.is_stored)
            {
                context.out.remark(format_args!(
                    "{path}: the history is large, so its space is estimated; --exact reads all of it"
                ));
            }
            context.out.summary(summed)?;
        }
        if json { context.out.json_end() } else { Ok(()) }
    }
}
