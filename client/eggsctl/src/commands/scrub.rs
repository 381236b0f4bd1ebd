//! `scrub`: shows when everything was checked last.

use clap::Args;
use eggs_proto::pb;
use eggs_report::heard_map;
use pb::JanitorTaskKind::JanitorTaskScrub;
use serde::Serialize;

use crate::args::JsonFlag;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::output::count;

/// Show the progress and the findings of scrub, the regular check of all files
///
/// The janitor checks every block of every file once per --scrub-period, which is 30 days by default, and repairs bad
/// ones. Example: eggsctl scrub
#[derive(Debug, Args)]
pub struct Scrub {
    #[command(flatten)]
    json: JsonFlag,
}

#[derive(Debug, Serialize)]
struct JsonScrub {
    /// Shards that this round has checked, of 256.
    shards_done: u64,
    bytes_checked: u64,
    /// The same number, under the name that it has in `repairs`.
    bytes_done: u64,
    bytes_per_second: u64,
    state: String,
    /// Bad blocks that readers or scrub have found and that are not repaired yet.
    bad_blocks: u64,
}

impl Scrub {
    pub async fn run(self, context: &Context) -> Outcome {
        let map = heard_map(context.client().await?).await?;
        let Some(janitor) = map.janitor.filter(|janitor| janitor.alive) else {
            return Err(Failure::refused("", "no janitor is alive: nothing is checked (start eggs-janitor)"));
        };
        let task = janitor.tasks.into_iter().find(|task| task.kind() == JanitorTaskScrub).unwrap_or_default();
        let bad_blocks = map.block_services.iter().map(|info| info.reported_blocks).sum::<u64>();
        let state = if task.state.is_empty() { "no round has begun yet".to_owned() } else { task.state };
        if self.json.json {
            context.out.json(&JsonScrub {
                shards_done: task.spans_done,
                bytes_checked: task.bytes_done,
                bytes_done: task.bytes_done,
                bytes_per_second: task.bytes_per_second,
                state,
                bad_blocks,
            })
        } else {
            let bad = count(bad_blocks, "bad block waits", "bad blocks wait");
            context.out.line(format_args!("{state}\n{bad} for repair"))
        }
    }
}
