//! `export`: directories that the janitor mirrors to buckets.

use clap::{Args, Subcommand};
use eggs_client::Client;
use eggs_cloud::Address;
use eggs_rules::doubt::{DestructiveWork, Doubt};
use eggs_trees::{About, ClusterPath, times};
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use crate::args::{JsonFlag, SecretArgs};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::output::{json_time, table};

/// Mirror directories to buckets, with every file under its own path
///
/// Every minute the janitor uploads what has changed, and deletes what was deleted. Any object storage tool
/// can read the result. The janitor needs the bucket's credentials in its environment. Links, special files
/// and empty directories are skipped.
#[derive(Debug, Args)]
pub struct ExportArgs {
    #[command(subcommand)]
    command: ExportCommand,
}

#[derive(Debug, Subcommand)]
enum ExportCommand {
    /// Start exporting a directory. Existing objects with the same paths as its files are replaced
    Add {
        /// The directory
        #[arg(value_name = "PATH", value_parser = crate::args::path())]
        path: ClusterPath,
        /// s3://BUCKET/PREFIX, az://CONTAINER/PREFIX or gs://BUCKET/PREFIX
        #[arg(value_name = "BUCKET")]
        bucket: Address,
        #[command(flatten)]
        json: JsonFlag,
        #[command(flatten)]
        secret: SecretArgs,
    },
    /// List the exports, each with the time up to which its bucket is complete, and what it leaves out
    #[command(visible_alias = "list")]
    Ls(JsonFlag),
    /// Stop an export. Its objects are kept
    #[command(visible_alias = "remove")]
    Rm {
        /// The bucket, as `export ls` shows it
        #[arg(value_name = "BUCKET")]
        bucket: Address,
        #[command(flatten)]
        json: JsonFlag,
        #[command(flatten)]
        secret: SecretArgs,
    },
}

impl ExportArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let out = &context.out;
        let (export, json, what) = match self.command {
            ExportCommand::Ls(json) => {
                let exports = exports(context.client().await?).await?;
                return if json.json {
                    out.json(&exports.iter().map(document).collect::<Value>())
                } else if exports.is_empty() {
                    out.line("there are no exports")
                } else {
                    let header = ["PATH", "BUCKET", "COMPLETE UP TO", "PROBLEM"];
                    out.line(table(header, &[], exports.iter().cloned().map(row)))?;
                    exports.iter().flat_map(left_out_lines).try_for_each(|line| out.line(line))
                };
            }
            ExportCommand::Add { path, bucket, json, secret } => {
                let added = context.admin(&secret).await?.add_export(&path, &bucket.to_string()).await;
                (added.about(&path)?, json, "is exported to")
            }
            ExportCommand::Rm { bucket, json, secret } => {
                let client = context.admin(&secret).await?;
                let found =
                    client.exports().await?.into_iter().find(|export| export.bucket == bucket.to_string());
                let id = found.ok_or_else(|| CommandFailure::refused(&bucket, "there is no such export"))?.id;
                (client.remove_export(id).await?, json, "is no longer exported to")
            }
        };
        if json.json {
            out.json(&document(&export))
        } else {
            out.line(format_args!("{} {what} {}", export.path, export.bucket))
        }
    }
}

/// Lists the exports. While the cluster suspects a clock jump or a restore (a doubt), the janitor does not
/// process exports and cannot report that as their problem, so this function adds that problem.
async fn exports(client: &Client) -> Outcome<Vec<eggs_client::Export>> {
    let mut exports = client.exports().await?;
    let map = client.cluster_map().await?;
    if let Some(doubt) = DestructiveWork::Export.stopped_by(&map).filter(|doubt| *doubt != Doubt::Unknown) {
        let wait = format!("exports are paused, because {doubt}: `eggsctl status` says how to continue");
        for export in &mut exports {
            let own = export.problem.take().map(|own| format!("{own}; "));
            export.problem = Some(own.unwrap_or_default() + &wait);
        }
    }
    Ok(exports)
}

fn row(export: eggs_client::Export) -> [String; 4] {
    let complete = export
        .complete_at
        .map_or_else(|| "not yet".to_owned(), |at| times::local(at, &TimeZone::system()).to_string());
    [export.path, export.bucket, complete, export.problem.unwrap_or_default()]
}

fn left_out_lines(export: &eggs_client::Export) -> Vec<String> {
    let kinds = [
        ("paths that are not valid object keys", &export.names_left_out),
        ("links and special files", &export.links_left_out),
        ("some attributes of these paths", &export.attributes_left_out),
    ];
    let mut lines = Vec::new();
    for (kind, left_out) in kinds.into_iter().filter(|(_, left_out)| left_out.count > 0) {
        lines.push(format!("\n{kind}, not exported to {} ({}):", export.bucket, left_out.count));
        lines.extend(
            left_out.paths.iter().map(|path| format!("  {}{path}", export.path.trim_end_matches('/'))),
        );
    }
    lines
}

fn document(export: &eggs_client::Export) -> Value {
    let listed =
        |left_out: &eggs_client::LeftOut| json!({ "count": left_out.count, "paths": left_out.paths });
    json!({
        "path": export.path,
        "bucket": export.bucket,
        "complete_at_ns": export.complete_at.map(|at| at.0),
        "complete_at": export.complete_at.and_then(json_time),
        "problem": export.problem,
        "names_left_out": listed(&export.names_left_out),
        "links_left_out": listed(&export.links_left_out),
        "attributes_left_out": listed(&export.attributes_left_out),
    })
}
