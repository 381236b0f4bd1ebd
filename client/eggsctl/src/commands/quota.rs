//! `quota`: limits on what lives below directories.

use clap::{ArgGroup, Args, Subcommand};
use eggs_client::{Census, Quota as Limits, Usage};
use eggs_trees::path::escape;
use eggs_trees::{About as _, ClusterPath, sizes};
use serde::Serialize;

use crate::args::{self, JsonFlag};
use crate::context::Context;
use crate::failure::Outcome;
use crate::output::{JsonPath, JsonStored, percent, size, stored_remark, table};

/// Limit the bytes and files in a directory
///
/// A quota counts all live data in the directory and below it: the sizes of files as they are read, and the number of files, symbolic
/// links and directories. Deleted files and old versions do not count, so `rm` makes room at once. What would exceed a quota is refused; in
/// a mount with EDQUOT. Writers on several hosts notice each other after some seconds, and may exceed it until then.
#[derive(Debug, Args)]
pub struct Quota {
    #[command(subcommand)]
    command: QuotaCommand,
}

#[derive(Debug, Subcommand)]
enum QuotaCommand {
    /// Set limits on a directory; one that is not given stays as it is
    ///
    /// A limit may be below what the directory holds. In a closed cluster only admins may do this.
    #[command(group(ArgGroup::new("limits").required(true).multiple(true)))]
    Set {
        /// The directory
        #[arg(value_name = "PATH", value_parser = args::path())]
        path: ClusterPath,
        /// The most bytes, as in 500M or 10G (powers of 1024), or none
        #[arg(long, group = "limits", value_name = "SIZE", value_parser = bytes)]
        bytes: Option<Limit>,
        /// The most files, symbolic links and directories, or none
        #[arg(long, group = "limits", value_name = "N", value_parser = files)]
        files: Option<Limit>,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Print what a directory holds, its quota, and the quotas above it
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
    /// Remove both limits from a directory
    #[command(visible_alias = "rm")]
    Remove {
        /// The directory
        #[arg(value_name = "PATH", value_parser = args::path())]
        path: ClusterPath,
        #[command(flatten)]
        json: JsonFlag,
    },
}

/// A number, or `none`.
#[derive(Debug, Clone, Copy)]
struct Limit(Option<u64>);

fn bytes(text: &str) -> Result<Limit, String> {
    (text != "none").then(|| sizes::typed(text)).transpose().map(Limit)
}

fn files(text: &str) -> Result<Limit, String> {
    let number = (text != "none").then(|| text.parse()).transpose();
    number.map(Limit).map_err(|_| format!("'{text}' is not a number of files; use 1000000 or none"))
}

#[derive(Debug, Serialize)]
struct JsonQuota {
    #[serde(flatten)]
    path: JsonPath,
    used_bytes: u64,
    /// Null is no limit.
    limit_bytes: Option<u64>,
    used_files: u64,
    limit_files: Option<u64>,
    #[serde(flatten)]
    stored: Option<JsonStored>,
    /// Only of one directory: the quotas above it, the nearest first.
    #[serde(skip_serializing_if = "Option::is_none")]
    above: Option<Vec<JsonQuota>>,
}

/// A directory's path, and what it holds.
type Row = (Vec<u8>, Usage);

fn json_quota((path, usage): &Row) -> JsonQuota {
    JsonQuota {
        path: JsonPath::of(path),
        used_bytes: usage.bytes,
        limit_bytes: usage.quota.bytes,
        used_files: usage.entries(),
        limit_files: usage.quota.files,
        stored: JsonStored::of(usage),
        above: None,
    }
}

fn print(context: &Context, rows: &[Row]) -> Outcome {
    if let Some(remark) = rows.iter().find_map(|(_, usage)| stored_remark(usage)) {
        context.out.remark(remark);
    }
    let cells = |used: u64, limit: Option<u64>, text: fn(u64) -> String| {
        [text(used), limit.map_or_else(|| "none".to_owned(), text), percent(used, limit.unwrap_or(0))]
    };
    let rows = rows.iter().map(|(path, usage)| {
        let [bytes, bytes_limit, bytes_share] = cells(usage.bytes, usage.quota.bytes, size);
        let [files, files_limit, files_share] = cells(usage.entries(), usage.quota.files, |n| n.to_string());
        [bytes, bytes_limit, bytes_share, files, files_limit, files_share, escape(path)]
    });
    context.out.line(table(
        ["SIZE", "LIMIT", "USE", "FILES", "LIMIT", "USE", "PATH"],
        &[0, 1, 2, 3, 4, 5],
        rows,
    ))
}

impl Quota {
    pub async fn run(self, context: &Context) -> Outcome {
        match self.command {
            QuotaCommand::Set { path, bytes, files, json } => {
                set(context, &path, [bytes, files], json.json).await
            }
            QuotaCommand::Remove { path, json } => {
                set(context, &path, [Some(Limit(None)); 2], json.json).await
            }
            QuotaCommand::Get { path, json } => get(context, &path, json.json).await,
            QuotaCommand::Ls { path, json } => list(context, &path, json.json).await,
        }
    }
}

async fn set(
    context: &Context,
    path: &ClusterPath,
    [bytes, files]: [Option<Limit>; 2],
    json: bool,
) -> Outcome {
    let client = context.client().await?;
    let directory = client.directory(path).await.about(path)?;
    let nearest = eggs_proto::totals::quotas(directory.policies()).first();
    let own = nearest.filter(|quota| quota.directory == directory.inode().0).copied().unwrap_or_default();
    let limits = Limits {
        bytes: bytes.map_or(own.bytes, |limit| limit.0),
        files: files.map_or(own.files, |limit| limit.0),
    };
    client.set_quota(directory.inode(), limits).await.about(path)?;
    let [bytes, files] =
        [limits.bytes, limits.files].map(|limit| limit.map_or("none".to_owned(), |limit| limit.to_string()));
    // The quota is set even if this is lost.
    let _ = client.note_in_audit_log("set_quota", &format!("{path} (bytes: {bytes}, files: {files})")).await;
    get(context, path, json).await
}

async fn get(context: &Context, path: &ClusterPath, json: bool) -> Outcome {
    let client = context.client().await?;
    let (directory, census, mut real) = tokio::try_join!(
        client.directory(path),
        client.census_within(Census::PATIENCE),
        client.real_path(path)
    )
    .about(path)?;
    let mut rows = vec![(real.clone(), census.usage(directory.inode()).await.about(path)?)];
    let quotas = eggs_proto::totals::quotas(directory.policies());
    while real.len() > 1 && quotas.iter().any(|quota| quota.directory != directory.inode().0) {
        real.truncate(real.iter().rposition(|&byte| byte == b'/').unwrap_or(0).max(1));
        let inode = client.resolve(&real).await.about(path)?;
        if quotas.iter().any(|quota| quota.directory == inode.0) {
            rows.push((real.clone(), census.usage(inode).await.about(path)?));
        }
    }
    if !json {
        return print(context, &rows);
    }
    let above = Some(rows[1..].iter().map(json_quota).collect());
    context.out.json(&JsonQuota { above, ..json_quota(&rows[0]) })
}

async fn list(context: &Context, path: &ClusterPath, json: bool) -> Outcome {
    let quotas = context.trees().await?.quotas(path).await?;
    let rows = Vec::from_iter(quotas.into_iter().map(|(path, usage)| (path.to_bytes(), usage)));
    if json {
        rows.iter().try_for_each(|row| context.out.json_row(&json_quota(row)))?;
        return context.out.json_end();
    }
    if rows.is_empty() { Ok(()) } else { print(context, &rows) }
}
