//! `get`: copies files and directories out of the cluster.

use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use eggs_trees::path::check_local;
use eggs_trees::{ClusterPath, CopyOptions, Event, glob};
use parking_lot::Mutex;
use serde::Serialize;

use crate::args::{AtArg, ImpliedFlags};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::output::JsonPath;
use crate::{copies, progress};

/// Copy files and directories out of the cluster
///
/// A single file is copied to DST, or into DST if that is a directory. With -r, the contents of a single
/// directory are copied into DST, which is created if it does not exist. With several sources, or a `/` at
/// the end of DST, DST must be a directory, and every source is copied into it under its own name.
///
/// Preserves permissions, modification times and extended attributes, and with -r also pipes, sockets, and
/// symbolic links in directories. When run as root, it also preserves owners and devices. A file is written
/// under a temporary name and renamed when it is complete. If DST is a device, pipe or link, the copy is
/// written to it.
///
/// Local files with the same names are overwritten, and cannot be restored. With -r, overwritten files that
/// differ in size or time are listed, and the rest are only counted.
///
/// If DST ignores case or other differences between names, names that collide are reported and left out, and
/// the exit code is 1.
///
/// If the copy is interrupted, run the same command again: files of 64 MiB or more resume where they stopped.
#[derive(Debug, Args)]
pub struct GetArgs {
    /// Copy directories and everything in them
    #[arg(short, long, visible_short_alias = 'R', short_alias = 'a', overrides_with = "recursive")]
    recursive: bool,
    /// Refuse to replace a local file
    #[arg(short = 'n', long)]
    no_clobber: bool,
    #[command(flatten)]
    _implied: ImpliedFlags,
    /// Copy even files that have lost data, with zeros in place of the unreadable ranges. Each range is
    /// printed, and the exit code is 1 if there are any. An interrupted copy starts again from the beginning
    #[arg(long)]
    salvage: bool,
    /// Print the unreadable ranges that --salvage finds as JSON
    #[arg(long, requires = "salvage")]
    json: bool,
    #[command(flatten)]
    at: AtArg,
    /// Files and directories in the cluster
    #[arg(required = true, value_name = "SRC", value_parser = crate::args::path())]
    sources: Vec<ClusterPath>,
    /// Local file or directory
    #[arg(required = true, value_name = "DST")]
    destination: PathBuf,
}

#[derive(Debug, Serialize)]
struct JsonSalvageReport {
    /// Number of files that were copied completely.
    copied_files: u64,
    copied_bytes: u64,
    incomplete: Vec<JsonIncomplete>,
}

#[derive(Debug, Serialize)]
struct JsonIncomplete {
    #[serde(flatten)]
    path: JsonPath,
    local: JsonPath,
    size: u64,
    missing: Vec<JsonRange>,
}

#[derive(Debug, Serialize)]
struct JsonRange {
    offset: u64,
    size: u64,
}

impl JsonIncomplete {
    fn of(event: Event<'_>) -> Option<JsonIncomplete> {
        let Event::Salvaged { path, local, size, missing } = event else { return None };
        let missing =
            missing.iter().map(|range| JsonRange { offset: range.start, size: range.end - range.start });
        Some(JsonIncomplete {
            path: JsonPath::of(path.as_bytes()),
            local: JsonPath::of(local.as_os_str().as_bytes()),
            size,
            missing: missing.collect(),
        })
    }
}

impl GetArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        if self.destination.as_os_str() == "-" {
            let words =
                "get only writes to files: use `eggsctl cat` for standard output, or ./- for a file named -";
            return Err(CommandFailure::Usage(words.to_owned()));
        }
        check_local(&self.destination)?;
        let view = self.at.view(context, &self.sources).await?;
        let (progress, _shown) = progress::start();
        let sources = glob::expand(&view, &self.sources).await?;
        let options = CopyOptions::new()
            .recursive(self.recursive)
            .no_clobber(self.no_clobber)
            .salvage(self.salvage)
            .at(view.time());
        let incomplete = Arc::new(Mutex::new(Vec::new()));
        let collected = incomplete.clone();
        let json = self.json;
        let trees = context.printing(context.client().await?, move |_, event| {
            if json {
                collected.lock().extend(JsonIncomplete::of(event));
            }
            Ok(())
        });
        let result = trees.progress(&progress).get(&sources, &self.destination, &options).await;
        if json {
            let copied = result.as_ref().unwrap_or_else(|failed| failed.summary());
            let mut incomplete = std::mem::take(&mut *incomplete.lock());
            incomplete.sort_by(|one, other| one.path.path.cmp(&other.path.path));
            context.out.json(&JsonSalvageReport {
                copied_files: copied.files,
                copied_bytes: copied.bytes,
                incomplete,
            })?;
        }
        copies::finish(&context.out, self.recursive && !json, result)
    }
}
