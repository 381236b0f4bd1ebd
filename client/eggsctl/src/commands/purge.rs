//! `purge`: removes deleted entries permanently.

use std::collections::BTreeMap;

use clap::{Args, ValueEnum};
use eggs_client::internal::Internal;
use eggs_proto::Time;
use eggs_trees::{
    ClusterPath, ErrorKind, Moment, Progress, PurgeOnly, PurgeOptions, Purged, Thoroughness, Trees, times,
};
use serde::Serialize;

use crate::args::{JsonFlag, SecretArgs};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::output::{JsonPath, count, counts, size};
use crate::progress;

/// Remove deleted files and directories permanently
///
/// If PATH is a deleted name, everything that was deleted under that name is purged, with everything deleted
/// in it. If PATH is a directory that exists, everything that was deleted in it and below is purged. If the
/// parent of PATH does not exist, the name is purged in the deleted directories that had the parent's path.
/// Existing files are not affected.
///
/// Entries that are still needed are spared, and the command prints why: files in a snapshot, locked files,
/// files that a program has open, files that retention keeps under a former name outside your grants, files
/// that were replaced by publishing outside PATH, and old versions of a file with a hard link outside PATH.
///
/// Purged names also disappear from history, and cannot be restored. Their space is freed, except for files
/// whose contents are shared with copies or later versions. Such contents stay stored until the last file
/// that shares them is removed.
///
/// Without --yes, the command only counts what would be purged.
#[derive(Debug, Args)]
#[command(after_help = format!("Times are {}.", times::FORMS))]
pub struct PurgeArgs {
    /// Purge only what was deleted longer ago than this: 12h, 30d, 6mo (6m is minutes), or before a date
    #[arg(long, value_name = "AGE", value_parser = crate::moment::typed_ago, conflicts_with = "before")]
    older_than: Option<Moment>,
    /// Purge only what was deleted before this time
    #[arg(long, value_name = "TIME", value_parser = crate::moment::typed)]
    before: Option<Moment>,
    /// Choose what to purge if PATH exists and also has deleted entries of the same name
    #[arg(long, value_name = "WHAT")]
    only: Option<PurgeScopeArg>,
    /// Remove the unfinished multipart uploads of S3 at and below PATH instead. With --older-than or --before,
    /// remove only those that have received no part since then
    #[arg(long, conflicts_with_all = ["only", "break_locks"])]
    uploads: bool,
    /// Purge even files with an object lock or a legal hold. Needs the cluster secret
    #[arg(long)]
    break_locks: bool,
    #[command(flatten)]
    secret: SecretArgs,
    /// Purge, instead of only counting
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    json: JsonFlag,
    /// A deleted name, or a directory
    #[arg(value_name = "PATH", value_parser = crate::args::path())]
    path: ClusterPath,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum PurgeScopeArg {
    /// The deleted entries with this name
    Name,
    /// The deleted entries in and below the directory that exists now
    Below,
}

#[derive(Debug, Serialize)]
struct JsonPurgeReport {
    #[serde(flatten)]
    path: JsonPath,
    /// False for a dry run, in which entries were only counted.
    done: bool,
    /// Number of purged names whose inode still has another name, or is purged under another name.
    names: u64,
    files: u64,
    directories: u64,
    refused: u64,
    /// Total size of the files whose space is freed, excluding redundancy.
    freed_bytes: u64,
    /// Number of purged files that stay stored because other files share their contents.
    shared_files: u64,
    shared_bytes: u64,
    /// Number of entries that were spared, by the reason why they are still needed.
    spared: BTreeMap<&'static str, u64>,
}

#[derive(Debug, Serialize)]
struct JsonUploadsReport {
    #[serde(flatten)]
    path: JsonPath,
    done: bool,
    uploads: usize,
    freed_bytes: u64,
}

impl PurgeArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let progress = Progress::new();
        let trees = if self.break_locks {
            context.printing(&context.daemon(&self.secret).await?, |_, _| Ok(()))
        } else {
            context.trees().await?
        };
        let trees = trees.progress(&progress);
        let before = match self.before.as_ref().or(self.older_than.as_ref()) {
            Some(before) => Some(before.limit(trees.client(), std::slice::from_ref(&self.path)).await?),
            None => None,
        };
        if self.uploads {
            return self.purge_uploads(context, &trees, before).await;
        }
        let client = trees.client();
        let when = before
            .map(|at| format!(" deleted before {}", times::in_words(client.date_of(at), client.date())));
        let only = self.only.map(|only| match only {
            PurgeScopeArg::Name => PurgeOnly::Name,
            PurgeScopeArg::Below => PurgeOnly::Below,
        });
        let options =
            PurgeOptions::new().before(before).only(only).dry_run(!self.yes).break_locks(self.break_locks);
        let (purged, error) =
            match progress::with_name_count(&progress, trees.purge(&self.path, &options)).await {
                Ok(purged) => (purged, None),
                Err(failed)
                    if *failed.summary() == Purged::default()
                        && failed.error().kind() != ErrorKind::Incomplete =>
                {
                    return Err(failed.into());
                }
                Err(failed) => (*failed.summary(), Some(failed.into_parts().0)),
            };
        let Purged { names, files, directories, refused, shared_files, shared_bytes, .. } = purged;
        let freed_bytes = purged.bytes.saturating_sub(shared_bytes);
        let words = self.summary(&purged, &when.unwrap_or_default(), error.is_some());
        if self.json.json {
            let path = JsonPath::of(self.path.as_bytes());
            context.out.json(&JsonPurgeReport {
                path,
                done: self.yes,
                names,
                files,
                directories,
                refused,
                freed_bytes,
                shared_files,
                shared_bytes,
                spared: purged.spared().iter().map(|spared| (spared.need, spared.entries)).collect(),
            })?;
        } else if self.yes {
            context.out.sentence(format_args!("{}: {words}", self.path))?;
        }
        if self.break_locks && self.yes && files > 0 && error.is_none() {
            context.out.flush()?;
            Internal(client).lower_last_lock().await?;
        }
        match error {
            // A dry run (no --yes) still counts the remaining entries when some would be kept, so it prints
            // the counts instead of the `Incomplete` error.
            Some(error) if self.yes || error.kind() != ErrorKind::Incomplete => Err(error.into()),
            _ if self.yes => Ok(()),
            _ => Err(CommandFailure::refused(&self.path, words)),
        }
    }

    async fn purge_uploads(&self, context: &CommandContext, trees: &Trees, before: Option<Time>) -> Outcome {
        let mut uploads = trees.multipart_uploads(&self.path, Thoroughness::Exact).await?;
        uploads.retain(|upload| before.is_none_or(|before| upload.changed_at < before));
        if self.yes {
            trees.purge_uploads(&uploads).await?;
        }
        let freed_bytes = uploads.iter().map(|upload| upload.bytes).sum();
        let counted = count(uploads.len() as u64, "unfinished upload", "unfinished uploads");
        let counted = format!("{counted}, which frees {}", size(freed_bytes));
        if self.json.json {
            let path = JsonPath::of(self.path.as_bytes());
            context.out.json(&JsonUploadsReport {
                path,
                done: self.yes,
                uploads: uploads.len(),
                freed_bytes,
            })?;
        } else if self.yes {
            context.out.line(format_args!("{}: removed {counted}", self.path))?;
        }
        if self.yes {
            return Ok(());
        }
        Err(CommandFailure::refused(&self.path, format!("would remove {counted}; add --yes to confirm")))
    }

    fn summary(&self, purged: &Purged, when: &str, has_failed: bool) -> String {
        let Purged { names, files, directories, shared_files, shared_bytes, .. } = *purged;
        let counted = counts([
            (files, "file", "files"),
            (directories, "directory", "directories"),
            (names, "old name", "old names"),
        ]);
        let freed_bytes = purged.bytes.saturating_sub(shared_bytes);
        let counted = counted.map(|counted| match freed_bytes {
            0 => format!("{counted}{when}"),
            _ => format!("{counted}{when}, which frees {}", size(freed_bytes)),
        });
        let words = match (counted, self.yes) {
            (Some(counted), true) if shared_files > 0 => format!(
                "purged {counted}; {} of {} remain stored while other files share that data",
                size(shared_bytes),
                count(shared_files, "file", "files")
            ),
            (Some(counted), true) => format!("purged {counted}"),
            (Some(counted), false) if shared_bytes > 0 => format!(
                "would purge {counted}; {} would remain stored while other files share that data; add --yes to confirm",
                size(shared_bytes)
            ),
            (Some(counted), false) => format!("would purge {counted}; add --yes to confirm"),
            (None, _) if has_failed => "nothing can be purged".to_owned(),
            (None, _) if when.is_empty() => "nothing to purge".to_owned(),
            (None, _) => format!("nothing to purge that was{when}"),
        };
        let verb = if self.yes { "spared" } else { "would spare" };
        let spared = purged.spared().into_iter().map(|spared| {
            format!("{verb} {} kept by {}", count(spared.entries, "entry", "entries"), spared.keeper)
        });
        [words].into_iter().chain(spared).collect::<Vec<_>>().join("; ")
    }
}
