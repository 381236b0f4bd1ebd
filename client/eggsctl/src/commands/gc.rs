//! `gc`: shows and controls the garbage collection of deleted files and old versions.

use clap::{Args, Subcommand};
use eggs_client::upkeep::Upkeep;
use eggs_report::{Collection, Job, doubts, heard_map, old_policies};
use eggs_trees::path::{escape, quoted};
use eggs_trees::{About, ClusterPath, Event};
use serde::Serialize;

use crate::args::{JsonFlag, SecretArgs};
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{JsonPath, Out, count, json_time, size};
use crate::tables::{collection_line, more_old_policies};

/// Show and control garbage collection, which frees the space of deleted files
///
/// The cluster removes deleted files and old versions permanently when no policy and no snapshot keeps them
/// any more. This happens automatically, in the background. `eggsctl policy set` sets their retention, and
/// `eggsctl purge` removes them immediately.
#[derive(Debug, Args)]
pub struct GcArgs {
    #[command(subcommand)]
    command: GcCommand,
}

#[derive(Debug, Subcommand)]
enum GcCommand {
    /// Print how much was removed, how much is due, and how much only snapshots keep
    Status(GcStatus),
    /// Start collecting now, instead of waiting for the next regular scan. This also resumes collection if it
    /// was paused, or was suspended after a restore or a copy
    Run(GcRun),
    /// Pause all removal and expiry until `gc run`
    Pause(SecretArgs),
}

#[derive(Debug, Args)]
struct GcStatus {
    #[command(flatten)]
    json: JsonFlag,
}

#[derive(Debug, Args)]
struct GcRun {
    /// Remove nothing, but print every name that is due, with its size
    #[arg(long)]
    dry_run: bool,
    /// Confirm that the hosts' clocks are correct, after `status` has reported that they jumped. If they are
    /// ahead, locks and history expire early
    #[arg(long, conflicts_with = "dry_run")]
    trust_clock: bool,
    /// Discard the changes that exist only in a backup, after `status` has reported them
    #[arg(long, conflicts_with_all = ["dry_run", "trust_clock"])]
    discard_newer: bool,
    #[command(flatten)]
    json: JsonFlag,
    #[command(flatten)]
    secret: SecretArgs,
    /// Collect only what was deleted in this directory and below; `*`, `?` and `[` in its name are ordinary
    /// characters
    #[arg(value_name = "PATH", value_parser = crate::args::path(), default_value = "/")]
    path: ClusterPath,
}

/// Returns advice for a directory that [`old_policies`] has listed. A deleted directory gets different
/// advice, because its policy cannot be set and only its inode is known.
fn old_policy_message(path: &str) -> String {
    let what = format!("{path}: its policy was set by an earlier version and keeps everything");
    if path.starts_with('/') {
        format!("{what}; `eggsctl policy set {} keep=…` sets it again", quoted(path))
    } else {
        format!("{what}; if the directory was deleted, `eggsctl purge` with its old path removes it")
    }
}

impl GcArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        match self.command {
            GcCommand::Status(status) => status.run(context).await,
            GcCommand::Run(run) if run.dry_run => run.print_due(context).await,
            GcCommand::Run(run) => run.begin(context).await,
            GcCommand::Pause(secret) => Ok(context.admin(&secret).await?.pause_collection(true).await?),
        }
    }
}

impl GcStatus {
    async fn run(&self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        let map = heard_map(client).await?;
        let collection = Collection::of(&map);
        let out = &context.out;
        if self.json.json {
            return out.json(&collection);
        }
        out.sentence(collection_line(&collection))?;
        // The previous line of output already shows whether collection is paused.
        if !collection.state.is_empty() && !collection.paused {
            out.sentence(escape(collection.state.as_bytes()))?;
        }
        for path in old_policies(client, &map).await {
            out.sentence(old_policy_message(&path))?;
        }
        if let Some(more) = more_old_policies(&collection) {
            out.line(more)?;
        }
        Ok(())
    }
}

#[derive(Debug, Serialize)]
struct JsonDue {
    #[serde(flatten)]
    path: JsonPath,
    inode: String,
    died_at_ns: u64,
    died_at: Option<String>,
    /// The size of the file, if removing this name also removes the file.
    size: u64,
}

impl GcRun {
    async fn begin(&self, context: &CommandContext) -> Outcome {
        let mut client = context.client().await?.clone();
        // Resolve the path first, so that a mistyped path does not resume a paused collection.
        let directory = client.directory(self.path.as_bytes()).await.about(&self.path)?.inode();
        let map = heard_map(&client).await?;
        let ends_late_locks = self.trust_clock && eggs_rules::doubt::late_locks(&map).is_some();
        if map.collection_paused || ends_late_locks {
            client = context.new_admin(&self.secret).await?;
            let mut consent = doubts::Consent::default();
            consent.trusts_clock = self.trust_clock;
            consent.discards_newer = self.discard_newer;
            for ended in doubts::end(&client, consent).await? {
                context.out.remark(format_args!("accepted that {ended}"));
            }
        }
        let words = escape(self.path.as_bytes());
        let job = Upkeep::new(&client).put_collection(directory, &words).await.about(&self.path)?;
        if self.json.json {
            context.out.json(&Job::of(&job))
        } else {
            context.out.sentence(format_args!("{words}: `eggsctl gc status` shows the progress"))
        }
    }

    async fn print_due(&self, context: &CommandContext) -> Outcome {
        let out = &context.out;
        let json = self.json.json;
        let trees = context.printing(context.client().await?, move |out, event| print(out, event, json));
        let found = trees.collectable(&self.path).await?;
        if json {
            return out.json_end();
        }
        let names = count(found.names, "deleted name", "deleted names");
        out.line(format_args!("{names} would be removed, freeing {}", size(found.bytes)))?;
        if found.pinned_names > 0 {
            out.line(format_args!("{} is kept only by snapshots", size(found.pinned_bytes)))?;
        }
        Ok(())
    }
}

fn print(out: &Out, event: Event<'_>, json: bool) -> Outcome {
    let Event::Collectable { path, inode, died_at, size } = event else { return Ok(()) };
    if json {
        return out.json_row(&JsonDue {
            path: JsonPath::of(&path.to_bytes()),
            inode: inode.to_string(),
            died_at_ns: died_at.0,
            died_at: json_time(died_at),
            size,
        });
    }
    out.named_line(&format!("{size:>12} "), &path.to_bytes(), None, b"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_policy_advice_differs_for_deleted_directories() {
        let there = old_policy_message("/old data");
        assert!(there.contains("`eggsctl policy set '/old data' keep=…`"), "{there}");
        let deleted = old_policy_message("inode 0x1ee0000000000002");
        assert!(deleted.contains("eggsctl purge") && !deleted.contains("policy set"), "{deleted}");
    }
}
