//! `publish`: atomically replaces one tree with another, finished tree.

use clap::Args;
use eggs_client::{DroppedPolicy, Publication, PublishError};
use eggs_proto::settings::Setting;
use eggs_trees::path::{escape, quoted};
use eggs_trees::{ClusterPath, Published, times};
use jiff::tz::TimeZone;
use serde::Serialize;

use crate::args::JsonFlag;
use crate::context::{CommandContext, failure};
use crate::exposure;
use crate::failure::{CommandFailure, Outcome};
use crate::output::{JsonPath, json_time};

/// Atomically replace a directory or file with a finished one
///
/// At every instant, DST is either the old tree or the new tree. A reader that opens several files by their
/// paths can see files from both. The command prints a permanent path that always leads to the new tree, even
/// after later publications.
///
/// The settings of a directory stay at its path: quota, policies, grants, snapshots, exports, access keys and
/// keys. A policy that is set on the new directory takes precedence, but a shorter expire is rejected. The
/// old tree is removed under the name STAGING.replaced-by-publish, and can be restored. Under the policy
/// versioning, the old files remain as versions of their keys. If DST does not exist yet, STAGING is moved
/// there.
///
/// The exit code is 0 only if the contents of STAGING have been published. If the command was interrupted,
/// run it again: it removes the rest of the old tree, and if STAGING no longer exists, it prints since when
/// the current DST has been there.
#[derive(Debug, Args)]
pub struct PublishArgs {
    /// The finished directory or file
    #[arg(value_name = "STAGING", value_parser = crate::args::path())]
    staging: ClusterPath,
    /// The path to publish it at
    #[arg(value_name = "DST", value_parser = crate::args::path())]
    destination: ClusterPath,
    #[command(flatten)]
    json: JsonFlag,
}

#[derive(Debug, Serialize)]
struct JsonPublication {
    #[serde(flatten)]
    path: JsonPath,
    inode: String,
    /// Time of the publication. Passing it to `--at` reads this version.
    at_ns: u64,
    at: Option<String>,
    /// Permanent path of the published version, relative to a mount of `/`.
    fixed_path: String,
    /// The inode that had the name before, or null.
    replaced: Option<String>,
    dropped_policies: Vec<JsonDropped>,
}

#[derive(Debug, Serialize)]
struct JsonDropped {
    #[serde(flatten)]
    path: JsonPath,
    policy: &'static str,
    reason: String,
}

impl PublishArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let destination = &self.destination;
        let client = context.client().await?;
        let before = exposure::of(client, &self.staging).await;
        let published = context.trees().await?.publish(&self.staging, destination).await;
        let Published { publication, fixed_path, .. } = published.map_err(|error| self.refusal(error))?;
        self.print(context, &publication, &fixed_path)?;
        exposure::note(&context.out, client, destination, &before).await;
        let Some(error) = publication.not_removed else { return Ok(()) };
        let what = "was published, but the old version could not be removed";
        context.out.remark(format_args!("{destination}: {what}"));
        Err(failure(&self.staging, error))
    }

    fn print(&self, context: &CommandContext, published: &Publication, fixed_path: &[u8]) -> Outcome {
        for DroppedPolicy { path, policy, reason, .. } in &published.dropped {
            let path = escape(path);
            let what = if Setting::ALL.map(Setting::name).contains(policy) {
                format!("loses its {policy}")
            } else {
                format!("the policy {policy} is dropped")
            };
            context.out.remark(format_args!("warning: {path}: {what}: {reason}"));
        }
        let at = times::rfc3339(published.at);
        let destination = &self.destination;
        if published.has_moved_versions {
            let staging = &self.staging;
            context.out.remark(format_args!(
                "note: the earlier versions of the files in {destination} are now under {staging}.replaced-by-publish"
            ));
        }
        if !self.json.json {
            let fixed = quoted(fixed_path);
            return context.out.sentence(format_args!(
                "{destination}: published; read this version with --at {at}, or as {fixed} in a mount of /"
            ));
        }
        let dropped = |dropped: &DroppedPolicy| JsonDropped {
            path: JsonPath::of(&dropped.path),
            policy: dropped.policy,
            reason: dropped.reason.clone(),
        };
        context.out.json(&JsonPublication {
            path: JsonPath::of(destination.as_bytes()),
            inode: published.inode.to_string(),
            at_ns: published.at.0,
            at: json_time(published.at),
            fixed_path: String::from_utf8_lossy(fixed_path).into_owned(),
            replaced: published.replaced.map(|inode| inode.to_string()),
            dropped_policies: published.dropped.iter().map(dropped).collect(),
        })
    }

    fn refusal(&self, error: PublishError) -> CommandFailure {
        let PublishArgs { staging, destination, .. } = self;
        let local = |time| times::local(time, &TimeZone::system());
        match error {
            PublishError::NotStaged { since } => {
                let age = since.map(|since| {
                    format!("; the current {destination} has been in place since {}", local(since))
                });
                CommandFailure::refused(
                    staging,
                    format!("no such file or directory{}", age.unwrap_or_default()),
                )
            }
            PublishError::Interrupted { at } => {
                let at = local(at);
                let remove = quoted(staging.as_bytes());
                let reason = format!(
                    "an interrupted publish exchanged this with {destination} at {at}: it contains the old tree, plus anything added to it since. Remove it with `eggsctl rm -r {remove}` before staging a new one"
                );
                CommandFailure::refused(staging, reason)
            }
            PublishError::NotDirectory => {
                let reason = format!(
                    "is a directory, and can only be replaced by a directory; `eggsctl mv` moves {staging} into it"
                );
                CommandFailure::refused(destination, reason)
            }
            PublishError::Client(error) => failure(destination, error),
            error => CommandFailure::refused(destination, error.to_string()),
        }
    }
}
