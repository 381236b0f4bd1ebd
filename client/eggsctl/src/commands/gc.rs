//! `gc`: shows and controls the collection of deleted files and old versions.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use eggs_client::Client;
use eggs_client::upkeep::Upkeep;
use eggs_proto::{InodeId, pb};
use eggs_shuckle_core::repairs::{collection, left};
use eggs_trees::{DirectoryPaths, Event};
use pb::JanitorTaskKind::JanitorTaskCollect as Collect;
use serde::Serialize;

use crate::cli::{JsonFlag, SecretArgs};
use crate::context::{Context, failure};
use crate::failure::Outcome;
use crate::members::heard_map;
use crate::output::{JsonPath, Out, count, json_time, size};
use crate::paths::{ClusterPath, escape, quoted};
use crate::printer::Printer;

/// What to do about a full cluster.
pub const ADVICE: &str = "deleted files take space until they are collected (`eggsctl gc status`); \
                          `eggsctl purge` removes them at once";

/// How long the paths of directories are searched for. Their shards may be away.
const SEARCH_MAX: Duration = Duration::from_secs(5);

/// Show and control how the space of deleted files becomes free
///
/// The cluster removes deleted files and old versions for good when no policy and no snapshot keeps them any more. It
/// does so by itself, in the background. `eggsctl policy set` says how long they are kept, and `eggsctl purge` removes
/// them at once.
#[derive(Debug, Args)]
pub struct Gc {
    #[command(subcommand)]
    command: GcCommand,
}

#[derive(Debug, Subcommand)]
enum GcCommand {
    /// Print how much was removed, how much is due, and how much only snapshots keep
    Status(GcStatus),
    /// Look for what is due now, instead of waiting for the next regular scan. This also ends a pause
    Run(GcRun),
    /// Remove nothing until `gc run`
    Pause(GcPause),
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
    #[command(flatten)]
    json: JsonFlag,
    #[command(flatten)]
    secret: SecretArgs,
    /// Only what was deleted in this directory and below; `*`, `?` and `[` in its name are ordinary characters
    #[arg(value_name = "PATH", value_parser = crate::paths::parser(), default_value = "/")]
    path: ClusterPath,
}

#[derive(Debug, Args)]
struct GcPause {
    #[command(flatten)]
    secret: SecretArgs,
}

/// The progress of collection, as `gc status`, `status` and `df` print it.
#[derive(Debug, Serialize)]
pub struct JsonCollection {
    paused: bool,
    state: String,
    /// What was removed since the janitor started.
    freed_names: u64,
    freed_bytes: u64,
    /// What was found and is not removed yet.
    due_names: u64,
    due_bytes: u64,
    /// What only snapshots keep, of the directories that were looked at since the janitor started.
    pinned_names: u64,
    pinned_bytes: u64,
    seconds_left: Option<u64>,
    /// For how long the directory that has waited longest has been due, …
    seconds_late: u64,
    /// … and whether that is so long that health warns.
    falls_behind: bool,
    /// Directories with a policy that an earlier version has stored. They keep everything until the policy is set
    /// again. A few of them, …
    old_policies: Vec<String>,
    /// … and the number of all.
    old_policies_total: u64,
}

impl JsonCollection {
    pub fn of(map: &pb::ClusterMapReply) -> JsonCollection {
        let task = collection(map).cloned().unwrap_or_default();
        JsonCollection {
            paused: map.collection_paused,
            freed_names: task.spans_done,
            freed_bytes: task.bytes_done,
            due_names: task.spans_total.saturating_sub(task.spans_done),
            due_bytes: task.bytes_total.saturating_sub(task.bytes_done),
            pinned_names: task.files_pinned,
            pinned_bytes: task.bytes_pinned,
            seconds_left: left(&task).map(|left| left.as_secs()),
            seconds_late: task.seconds_late,
            falls_behind: task.falls_behind,
            old_policies: task.old_policies.iter().map(|&inode| InodeId(inode).to_string()).collect(),
            old_policies_total: task.old_policies_total,
            state: task.state,
        }
    }

    /// The same in one line.
    pub fn line(&self) -> String {
        let mut line = format!("{} freed, {} due", size(self.freed_bytes), size(self.due_bytes));
        if self.due_names > 0 {
            line.push_str(&format!(" in {}", count(self.due_names, "name", "names")));
        }
        if let Some(seconds) = self.seconds_left.filter(|_| !self.paused) {
            let left = humantime::format_duration(std::time::Duration::from_secs(seconds));
            line.push_str(&format!(" (done in {left})"));
        }
        if self.falls_behind {
            let late = humantime::format_duration(Duration::from_secs(self.seconds_late));
            line.push_str(&format!(", {late} behind"));
        }
        if self.pinned_bytes > 0 {
            line.push_str(&format!(", {} kept only by snapshots", size(self.pinned_bytes)));
        }
        if self.paused {
            line.push_str("; paused: `eggsctl gc run` continues it");
        }
        line
    }

    /// Says how many directories keep everything, because of a policy that an earlier version has stored.
    pub fn old_words(&self) -> Option<String> {
        let directories = count(self.old_policies_total, "directory keeps", "directories keep");
        let words = || {
            format!(
                "{directories} everything, by a policy of an earlier version; `eggsctl policy set PATH keep=…` sets it again"
            )
        };
        (self.old_policies_total > 0).then(words)
    }

    /// Says how many more such directories there are than are named.
    pub fn more_old(&self) -> Option<String> {
        let more = self.old_policies_total.saturating_sub(self.old_policies.len() as u64);
        (more > 0).then(|| format!("and {}", count(more, "more directory", "more directories")))
    }
}

/// The paths of directories whose policy an earlier version has stored. Those that are not found in time are named by
/// their inodes.
pub async fn old_policies(client: &Client, map: &pb::ClusterMapReply) -> Vec<String> {
    let tasks = map.janitor.iter().flat_map(|janitor| &janitor.tasks);
    let old = tasks.filter(|task| task.kind() == Collect).flat_map(|task| &task.old_policies);
    let (mut places, mut paths, began) = (DirectoryPaths::new(client), Vec::new(), Instant::now());
    for &inode in old {
        let left = SEARCH_MAX.saturating_sub(began.elapsed());
        let found = tokio::time::timeout(left, places.directory(InodeId(inode))).await;
        paths.push(match found {
            Ok(Ok(path)) => escape(&path),
            Ok(Err(_)) | Err(_) => format!("inode {}", InodeId(inode)),
        });
    }
    paths
}

/// Says what to do about a directory that [`old_policies`] names. The policy of a deleted directory cannot be set, and only its inode is
/// known.
fn old_policy_words(path: &str) -> String {
    let what = format!("{path}: its policy was set by an earlier version and keeps everything");
    match path.starts_with('/') {
        true => format!("{what}; `eggsctl policy set {} keep=…` sets it again", quoted(path)),
        false => {
            format!("{what}; if the directory was deleted, `eggsctl purge` with its old path removes it")
        }
    }
}

impl Gc {
    pub async fn run(self, context: &Context) -> Outcome {
        match self.command {
            GcCommand::Status(status) => status.run(context).await,
            GcCommand::Run(run) if run.dry_run => run.look(context).await,
            GcCommand::Run(run) => run.begin(context).await,
            GcCommand::Pause(pause) => {
                let client = context.admin(&pause.secret).await?;
                client.pause_collection(true).await.map_err(|error| failure("", error))
            }
        }
    }
}

impl GcStatus {
    async fn run(&self, context: &Context) -> Outcome {
        let client = context.client().await?;
        let map = heard_map(client).await?;
        let (collection, mut out) = (JsonCollection::of(&map), context.out());
        if self.json.json {
            out.json(&collection)?;
            return out.finish();
        }
        out.line(collection.line())?;
        // The line above says whether it is paused. The janitor's own report is some seconds late.
        if !collection.state.is_empty() && !collection.paused && !collection.state.starts_with("paused") {
            out.line(escape(collection.state.as_bytes()))?;
        }
        for path in old_policies(client, &map).await {
            out.line(old_policy_words(&path))?;
        }
        if let Some(more) = collection.more_old() {
            out.line(more)?;
        }
        out.finish()
    }
}

#[derive(Debug, Serialize)]
struct JsonDue {
    #[serde(flatten)]
    path: JsonPath,
    inode: String,
    died_at_ns: u64,
    died_at: Option<String>,
    /// The size of the file, if it is removed with the name.
    size: u64,
}

impl GcRun {
    async fn begin(&self, context: &Context) -> Outcome {
        let mut client = context.client().await?.clone();
        let on_path = |error| failure(&self.path, error);
        // A mistyped path must not end a pause.
        let directory = client.directory(self.path.as_bytes()).await.map_err(on_path)?.inode();
        let map = heard_map(&client).await?;
        if map.collection_paused {
            client = context.new_admin(&self.secret).await?;
            client.pause_collection(false).await.map_err(|error| failure("", error))?;
        }
        let words = escape(self.path.as_bytes());
        let job = Upkeep::new(&client).put_collection(directory, &words).await.map_err(on_path)?;
        let mut out = context.out();
        match self.json.json {
            true => out.json(&super::repairs::JsonJob::of(&job))?,
            false => out.line(format_args!("{words}: `eggsctl gc status` shows the progress"))?,
        }
        out.finish()
    }

    async fn look(&self, context: &Context) -> Outcome {
        let json = self.json.json;
        let mut printer =
            Printer::new(context, context.client().await?, move |out, event| print(out, event, json));
        let found = printer.trees.collectable(&self.path).await;
        let is_whole = found.is_ok();
        let found = printer.note(found)?;
        printer.finish(|out| {
            if !is_whole {
                return Ok(());
            } else if json {
                return out.json_end();
            }
            let names = count(found.names, "deleted name", "deleted names");
            out.line(format_args!("{names} would be removed, freeing {}", size(found.bytes)))?;
            if found.pinned_names > 0 {
                out.line(format_args!("{} is kept only by snapshots", size(found.pinned_bytes)))?;
            }
            Ok(())
        })
    }
}

fn print(out: &mut Out, event: Event<'_>, json: bool) -> Outcome {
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
    fn a_pause_hides_no_figures() {
        let task = pb::JanitorTask {
            kind: Collect.into(),
            bytes_done: 5 << 20,
            bytes_total: 6 << 20,
            spans_total: 20,
            seconds_left: 1,
            bytes_pinned: 2 << 20,
            ..pb::JanitorTask::default()
        };
        let janitor = Some(pb::JanitorInfo { tasks: vec![task], ..pb::JanitorInfo::default() });
        let mut map = pb::ClusterMapReply { janitor, ..pb::ClusterMapReply::default() };
        let line = JsonCollection::of(&map).line();
        assert_eq!(
            line,
            "5.0 MiB freed, 1.0 MiB due in 20 names (done in 1s), 2.0 MiB kept only by snapshots"
        );
        map.collection_paused = true;
        let line = JsonCollection::of(&map).line();
        let figures = "5.0 MiB freed, 1.0 MiB due in 20 names, 2.0 MiB kept only by snapshots";
        assert_eq!(line, format!("{figures}; paused: `eggsctl gc run` continues it"));
    }

    #[test]
    fn old_policies_are_set_again_only_where_that_is_possible() {
        let there = old_policy_words("/old data");
        assert!(there.contains("`eggsctl policy set '/old data' keep=…`"), "{there}");
        let deleted = old_policy_words("inode 0x1ee0000000000002");
        assert!(deleted.contains("eggsctl purge") && !deleted.contains("policy set"), "{deleted}");
    }
}
