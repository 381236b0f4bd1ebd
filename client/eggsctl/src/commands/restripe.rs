//! `restripe`: rewrites files according to the current policies.

use clap::{Args, Subcommand};
use eggs_client::upkeep::Need;
use eggs_proto::pb;
use eggs_proto::text::count;
use eggs_report::{Job, heard_map};
use eggs_trees::path::escape;
use eggs_trees::{About, ClusterPath};

use crate::args::{JsonFlag, SecretArgs};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::output::{size, table};
use crate::tables;

/// Rewrite the files below a directory according to its current policies
///
/// A changed policy applies to new files only. With this command the janitor also rewrites the old files, in
/// the background. It skips files whose layout would not change, and does not disturb readers. It does not
/// reduce a file's redundancy below what a hard link, a copy, a snapshot or history in another directory
/// needs. Examples: eggsctl restripe /archive --wait; eggsctl restripe ls; eggsctl restripe cancel 3
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct RestripeArgs {
    #[command(subcommand)]
    command: Option<RestripeCommand>,
    /// The directory
    #[arg(value_name = "PATH", value_parser = crate::args::path(), required = true)]
    path: Option<ClusterPath>,
    /// Wait until the job is done, indefinitely unless --timeout is given
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    json: JsonFlag,
    #[command(flatten)]
    secret: SecretArgs,
}

#[derive(Debug, Subcommand)]
enum RestripeCommand {
    /// List the jobs in progress, and the last finished ones
    #[command(visible_alias = "list")]
    Ls(JsonFlag),
    /// Cancel a job; files that it has already rewritten keep their new layout
    #[command(visible_aliases = ["rm", "remove"])]
    Cancel {
        /// The number of the job, from `eggsctl restripe ls`
        #[arg(value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
        id: u64,
        #[command(flatten)]
        json: JsonFlag,
        #[command(flatten)]
        secret: SecretArgs,
    },
}

impl RestripeArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        match (&self.command, &self.path) {
            (Some(RestripeCommand::Ls(list)), _) => {
                let map = heard_map(context.client().await?).await?;
                let is_restripe = |job: &&pb::Job| job.kind() == pb::JanitorTaskKind::JanitorTaskRestripe;
                let jobs: Vec<pb::Job> = map.jobs.iter().filter(is_restripe).cloned().collect();
                print(context, &jobs, list.json)
            }
            (Some(RestripeCommand::Cancel { id, json, secret }), _) => {
                let client = context.admin(secret).await?;
                let job = client.cancel_job(*id).await?;
                print(context, &[job], json.json)
            }
            (None, Some(path)) => self.begin(context, path).await,
            (None, None) => Err(CommandFailure::Usage("a directory is required".to_owned())),
        }
    }

    async fn begin(&self, context: &CommandContext, path: &ClusterPath) -> Outcome {
        let client = context.admin(&self.secret).await?;
        // Follow symbolic links, as `policy set` does.
        let found = client.directory(path.as_bytes()).await.about(path)?;
        let words = escape(path.as_bytes());
        let mut job = client.put_restripe(found.inode(), &words).await.about(path)?;
        if self.wait {
            job = tables::wait(context, client).until_done(job).await?;
        }
        print(context, &[job], self.json.json)
    }
}

fn print(context: &CommandContext, jobs: &[pb::Job], json: bool) -> Outcome {
    if json {
        context.out.json(&jobs.iter().map(Job::of).collect::<Vec<_>>())
    } else if jobs.is_empty() {
        context.out.line("no jobs")
    } else {
        let rows = jobs.iter().map(|job| {
            let progress = job.progress.clone().unwrap_or_default();
            let state = match (progress.done, job.progress.is_some()) {
                (true, _) => "done",
                (false, true) => "running",
                (false, false) => "waiting",
            };
            [
                job.id.to_string(),
                state.to_owned(),
                progress.files_done.to_string(),
                progress.files_failed.to_string(),
                size(progress.bytes_done),
                job.path.clone(),
            ]
        });
        context.out.line(table(["JOB", "STATE", "FILES", "FAILED", "BYTES", "PATH"], &[0, 2, 3, 4], rows))?;
        jobs.iter().for_each(|job| explain_spared(context, &Job::of(job)));
        Ok(())
    }
}

fn explain_spared(context: &CommandContext, job: &Job) {
    for need in Need::ALL {
        if let Some(&files) = job.files_spared.get(need.name()) {
            let files = count(files, "file", "files");
            context.out.remark(format_args!(
                "job {} skipped {files}: {} needs more redundancy",
                job.id,
                need.keeper()
            ));
        }
    }
}
