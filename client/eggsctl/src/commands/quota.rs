//! `quota`: sets and shows limits on the contents of directories.

use clap::{Args, Subcommand};
use eggs_client::{Limits, Usage};
use eggs_proto::limits::PARITY_BLOCKS_MAX;
use eggs_trees::path::escape;
use eggs_trees::{About as _, ClusterPath, sizes, times};
use serde::Serialize;

use crate::args::{self, JsonFlag};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::output::{JsonPath, JsonStored, percent, size, stored_remark, table};
use crate::stderr::warn;

/// Quota sizes below this get a warning if they have no unit, because a user who types `--history 50` may
/// mean gigabytes, days or versions.
const UNWARNED_BYTES_MIN: u64 = 1000;

/// Limit the bytes, files and history of a directory
///
/// A quota counts all live data in the directory and below it: the logical sizes of files, and the number of
/// files, symbolic links and directories. Deleted files and old versions do not count, so `rm` frees quota
/// immediately. A write that would exceed a quota is rejected; in a mount it fails with EDQUOT.
#[derive(Debug, Args)]
pub struct QuotaArgs {
    #[command(subcommand)]
    command: QuotaCommand,
}

#[derive(Debug, Subcommand)]
enum QuotaCommand {
    /// Set limits on a directory; limits that are not given stay unchanged
    ///
    /// A limit may be below the directory's current usage. In a closed cluster only admins may set limits.
    Set {
        /// The directory
        #[arg(value_name = "PATH", value_parser = args::path())]
        path: ClusterPath,
        #[command(flatten)]
        limits: LimitArgs,
        /// Set --history even if the directory has more history than the limit; the excess is then removed
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Print a directory's usage, its quota, and the quotas above it
    Get {
        /// The directory
        #[arg(value_name = "PATH", value_parser = args::path())]
        path: ClusterPath,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// List the quotas at and below a directory
    #[command(visible_alias = "list")]
    Ls {
        /// The directory
        #[arg(value_name = "PATH", default_value = "/", value_parser = args::path())]
        path: ClusterPath,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Remove all limits from a directory
    #[command(visible_alias = "rm")]
    Remove {
        /// The directory
        #[arg(value_name = "PATH", value_parser = args::path())]
        path: ClusterPath,
        #[command(flatten)]
        json: JsonFlag,
    },
}

#[derive(Debug, Clone, Copy, Args)]
#[group(required = true, multiple = true)]
struct LimitArgs {
    /// Maximum number of bytes, as in 500M or 10G (powers of 1024), or none
    #[arg(long, value_name = "SIZE", value_parser = bytes)]
    bytes: Option<QuotaLimitArg>,
    /// Maximum number of files, symbolic links and directories, as in 500k or 1M (powers of 1000), or none
    #[arg(long, value_name = "N", value_parser = files)]
    files: Option<QuotaLimitArg>,
    /// Maximum bytes of deleted files and old versions, or none. Above this limit, the oldest that no
    /// snapshot keeps are removed permanently, regardless of the policy keep
    #[arg(long, value_name = "SIZE", value_parser = history)]
    history: Option<QuotaLimitArg>,
    /// Minimum number of parity blocks that writers may choose, or none. Both 4+2 and mirror3 have 2
    #[arg(long, value_name = "N", value_parser = parity)]
    min_parity: Option<QuotaLimitArg>,
}

impl LimitArgs {
    const NONE: LimitArgs = {
        let none = Some(QuotaLimitArg(None));
        LimitArgs { bytes: none, files: none, history: none, min_parity: none }
    };

    fn applied_to(self, mut limits: Limits) -> Limits {
        limits.bytes = self.bytes.map_or(limits.bytes, |limit| limit.0);
        limits.files = self.files.map_or(limits.files, |limit| limit.0);
        limits.history_bytes = self.history.map_or(limits.history_bytes, |limit| limit.0);
        limits.parity_min = self.min_parity.map_or(limits.parity_min, |limit| u32::try_from(limit.0?).ok());
        limits
    }
}

/// A limit given on the command line: a number, or `none` for no limit.
#[derive(Debug, Clone, Copy)]
struct QuotaLimitArg(Option<u64>);

impl QuotaLimitArg {
    fn parse(text: &str, number: fn(&str) -> Result<u64, String>) -> Result<QuotaLimitArg, String> {
        if matches!(text, "none" | "unlimited") {
            return Ok(QuotaLimitArg(None));
        }
        number(text).map(|number| QuotaLimitArg(Some(number))).map_err(|why| format!("{why}, or none"))
    }
}

fn bytes(text: &str) -> Result<QuotaLimitArg, String> {
    if text.parse::<u64>().is_ok_and(|bytes| (1..UNWARNED_BYTES_MIN).contains(&bytes)) {
        warn(&format!("{text} has no unit, so it means {text} bytes; write {text}B, or {text}M, {text}G"));
    }
    QuotaLimitArg::parse(text, sizes::typed)
}

fn history(text: &str) -> Result<QuotaLimitArg, String> {
    bytes(text).map_err(|why| match times::parse_duration(text) {
        Ok(_) => {
            format!("this limit is a size, as in 10G; for a time, run `eggsctl policy set PATH keep={text}`")
        }
        Err(_) => why,
    })
}

fn files(text: &str) -> Result<QuotaLimitArg, String> {
    QuotaLimitArg::parse(text, args::count)
}

fn parity(text: &str) -> Result<QuotaLimitArg, String> {
    let is_possible =
        |limit: &QuotaLimitArg| limit.0.is_none_or(|parity| parity <= u64::from(PARITY_BLOCKS_MAX));
    let limit = files(text).ok().filter(is_possible);
    limit.ok_or_else(|| {
        format!("'{text}' is not a number of parity blocks; use 0 to {PARITY_BLOCKS_MAX}, or none")
    })
}

#[derive(Debug, Serialize)]
struct JsonQuota {
    #[serde(flatten)]
    path: JsonPath,
    used_bytes: u64,
    /// The byte limit, or null if there is no limit.
    limit_bytes: Option<u64>,
    used_files: u64,
    limit_files: Option<u64>,
    /// Bytes of history. This field and the next two are present only if the corresponding limit is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    used_history_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    limit_history_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    min_parity: Option<u32>,
    #[serde(flatten)]
    stored: Option<JsonStored>,
    /// The quotas above the directory, nearest first. Present only when a single directory is queried.
    #[serde(skip_serializing_if = "Option::is_none")]
    above: Option<Vec<JsonQuota>>,
}

/// A directory's path and its usage.
type Row = (Vec<u8>, Usage);

fn json_quota((path, usage): &Row) -> JsonQuota {
    JsonQuota {
        path: JsonPath::of(path),
        used_bytes: usage.bytes,
        limit_bytes: usage.quota.bytes,
        used_files: usage.entries(),
        limit_files: usage.quota.files,
        used_history_bytes: usage.limits.history_bytes.map(|_| usage.past_bytes),
        limit_history_bytes: usage.limits.history_bytes,
        min_parity: usage.limits.parity_min,
        stored: JsonStored::of(usage),
        above: None,
    }
}

fn print(context: &CommandContext, rows: &[Row]) -> Outcome {
    if let Some(remark) = rows.iter().find_map(|(_, usage)| stored_remark(usage)) {
        context.out.remark(remark);
    }
    let cells = |used: u64, limit: Option<u64>, text: fn(u64) -> String| {
        [text(used), limit.map_or_else(|| "none".to_owned(), text), percent(used, limit.unwrap_or(0))]
    };
    let lines = rows.iter().map(|(path, usage)| {
        let [bytes, bytes_limit, bytes_share] = cells(usage.bytes, usage.quota.bytes, size);
        let [files, files_limit, files_share] = cells(usage.entries(), usage.quota.files, |n| n.to_string());
        [bytes, bytes_limit, bytes_share, files, files_limit, files_share, escape(path)]
    });
    context.out.line(table(
        ["SIZE", "LIMIT", "USE", "FILES", "LIMIT", "USE", "PATH"],
        &[0, 1, 2, 3, 4, 5],
        lines,
    ))?;
    for (path, usage) in rows {
        let path = escape(path);
        if let Some(limit) = usage.limits.history_bytes {
            context.out.sentence(format!(
                "{path}: {} of history, limit {}",
                size(usage.past_bytes),
                size(limit)
            ))?;
        }
        if let Some(parity) = usage.limits.parity_min {
            context.out.line(format!("{path}: new files need a parity of at least {parity}"))?;
        }
    }
    Ok(())
}

impl QuotaArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        match self.command {
            QuotaCommand::Set { path, limits, yes, json } => {
                if let (Some(QuotaLimitArg(Some(limit))), false) = (limits.history, yes) {
                    check_history_fits(context, &path, limit).await?;
                }
                set(context, &path, limits).await?;
                get(context, &path, json.json).await
            }
            QuotaCommand::Remove { path, json } => {
                set(context, &path, LimitArgs::NONE).await?;
                get(context, &path, json.json).await
            }
            QuotaCommand::Get { path, json } => get(context, &path, json.json).await,
            QuotaCommand::Ls { path, json } => list(context, &path, json.json).await,
        }
    }
}

/// Fails if the directory has more history than `limit`, so that a typo cannot destroy history.
async fn check_history_fits(context: &CommandContext, path: &ClusterPath, limit: u64) -> Outcome {
    let past_bytes = context.trees().await?.usage(path).await?.usage.past_bytes;
    if past_bytes <= limit {
        return Ok(());
    }
    let reason = format!(
        "it has {} of history, and this limit would permanently remove up to {}; add --yes to set it",
        size(past_bytes),
        size(past_bytes - limit)
    );
    Err(CommandFailure::refused(path, reason))
}

async fn set(context: &CommandContext, path: &ClusterPath, change: LimitArgs) -> Outcome {
    let client = context.client().await?;
    let directory = client.directory(path).await.about(path)?;
    let nearest = eggs_proto::totals::quotas(directory.policies()).first();
    let own = nearest.filter(|quota| quota.directory == directory.inode().0).copied().unwrap_or_default();
    let limits = change.applied_to(Limits::from_wire(own));
    client.set_limits(directory.inode(), limits).await.about(path)?;
    let [bytes, files, history] = [limits.bytes, limits.files, limits.history_bytes]
        .map(|limit| limit.map_or("none".to_owned(), |limit| limit.to_string()));
    let parity = limits.parity_min.unwrap_or(0);
    let object = format!("{path} (bytes: {bytes}, files: {files}, history: {history}, parity: {parity})");
    client.note_unless_recorded("set_quota", &object).await;
    if parity > 0 {
        let span = client.policies(path).await.about(path)?.effective.span.unwrap_or_default();
        if span.rules.iter().any(|rule| rule.data > 0 && rule.parity < parity) {
            context.out.remark(format_args!(
                "warning: the `span` policy of {path} specifies less parity, so such files are refused until you raise it with `eggsctl policy set`"
            ));
        }
    }
    Ok(())
}

async fn get(context: &CommandContext, path: &ClusterPath, json: bool) -> Outcome {
    let trees = context.trees().await?;
    let real = context.client().await?.real_path(path).await.about(path)?;
    let mut rows = trees.quotas_over(path).await?;
    if rows.first().is_none_or(|(nearest, _)| *nearest != real) {
        rows.insert(0, (real, trees.usage(path).await?.usage));
    }
    if !json {
        return print(context, &rows);
    }
    let above = Some(rows[1..].iter().map(json_quota).collect());
    context.out.json(&JsonQuota { above, ..json_quota(&rows[0]) })
}

async fn list(context: &CommandContext, path: &ClusterPath, json: bool) -> Outcome {
    let quotas = context.trees().await?.quotas(path).await?;
    let rows = quotas.into_iter().map(|(path, usage)| (path.to_bytes(), usage)).collect::<Vec<_>>();
    if json {
        rows.iter().try_for_each(|row| context.out.json_row(&json_quota(row)))?;
        return context.out.json_end();
    }
    if rows.is_empty() { Ok(()) } else { print(context, &rows) }
}
