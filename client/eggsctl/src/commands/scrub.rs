//! `scrub`: shows the progress of the periodic check of all blocks, and starts the check of individual disks.

use clap::Args;
use eggs_proto::pb;
use eggs_report::{Disk, disks, heard_map, scrub_progress};
use pb::JanitorTaskKind::JanitorTaskScrub;
use serde::Serialize;

use crate::args::{JsonFlag, SecretArgs};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::output::count;
use crate::tables;

/// Show the progress of scrub, the regular check of all files, or check some disks now
///
/// The janitor checks every block of every file once per --scrub-period, which is 30 days by default, and
/// repairs bad blocks. If disks are given, it checks all of their blocks now; only an admin can request that.
/// Example: eggsctl scrub; eggsctl scrub /disks/1 --wait
#[derive(Debug, Args)]
pub struct ScrubArgs {
    /// Disks to check now, by the id that `eggsctl disk ls` prints, by HOST:/PATH, or by the directory if
    /// only one disk has it
    #[arg(value_name = "DISK")]
    disks: Vec<String>,
    /// Wait until the disks are checked, indefinitely unless --timeout is given
    #[arg(long, requires = "disks")]
    wait: bool,
    #[command(flatten)]
    secret: SecretArgs,
    #[command(flatten)]
    json: JsonFlag,
}

#[derive(Debug, Serialize)]
struct JsonScrub {
    /// Number of shards that the current scrub pass has checked, out of 256.
    shards_done: u64,
    bytes_checked: u64,
    /// Same as `bytes_checked`, under the name that `repairs` uses.
    bytes_done: u64,
    bytes_per_second: u64,
    state: String,
    /// Number of bad blocks that readers or scrub have found and that are not repaired yet.
    bad_blocks: u64,
    /// The disks that are being scrubbed individually.
    disks: Vec<Disk>,
}

impl ScrubArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client =
            if self.disks.is_empty() { context.client().await? } else { context.admin(&self.secret).await? };
        let mut map = heard_map(client).await?;
        if !map.janitor.as_ref().is_some_and(|janitor| janitor.alive) {
            return Err(CommandFailure::refused(
                "",
                "no janitor is running: nothing is checked (start eggs-janitor)",
            ));
        }
        let ids = self.disks.iter().map(|typed| disks::find(&map, typed)).collect::<Result<Vec<_>, _>>()?;
        if !ids.is_empty() {
            client.scrub_disks(&ids).await?;
            if self.wait {
                tables::wait(context, client).until_scrubbed(&ids).await?;
            }
            map = client.cluster_map().await?;
        }
        self.print(context, &map, &ids)
    }

    /// Prints the progress of scrub. `started` lists the disks whose scrub this command has started.
    fn print(&self, context: &CommandContext, map: &pb::ClusterMapReply, started: &[u64]) -> Outcome {
        let mut tasks = map.janitor.iter().flat_map(|janitor| &janitor.tasks);
        let task = tasks.find(|task| task.kind() == JanitorTaskScrub).cloned().unwrap_or_default();
        let bad_blocks = map.block_services.iter().map(|info| info.reported_blocks).sum::<u64>();
        let state = if task.state.is_empty() { "no scrub has started yet".to_owned() } else { task.state };
        if self.json.json {
            context.out.json(&JsonScrub {
                shards_done: task.spans_done,
                bytes_checked: task.bytes_done,
                bytes_done: task.bytes_done,
                bytes_per_second: task.bytes_per_second,
                state,
                bad_blocks,
                disks: Disk::all(map).into_iter().filter(|disk| disk.scrub.is_some()).collect(),
            })
        } else {
            if started.is_empty() {
                context.out.sentence(state)?;
            }
            for disk in &map.block_services {
                let done = started.contains(&disk.id).then(|| "all blocks are checked".to_owned());
                if let Some(progress) = scrub_progress(disk).or(done) {
                    context.out.line(format_args!("{}: {progress}", disk.path))?;
                }
            }
            let bad = count(bad_blocks, "bad block waits", "bad blocks wait");
            context.out.line(format_args!("{bad} for repair"))?;
            if started.is_empty() && context.out.is_terminal() {
                context.out.sentence(
                    "Scrubs start automatically. To check all files now, run `eggsctl verify -r /`.",
                )?;
            }
            Ok(())
        }
    }
}
