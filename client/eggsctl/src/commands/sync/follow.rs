//! `sync --follow`: prints the result of each synchronization round, and asks the user for confirmation when
//! that is required.

use std::io::IsTerminal as _;

use eggs_client::ClientBuilder;
use eggs_trees::{ClusterPath, Error, FollowOptions, Hint, Round, times};
use serde::Serialize;

use super::{JsonSyncReport, SyncArgs};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::output::{Out, count, json_time, size};
use crate::{copies, prompt};

#[derive(Debug, Serialize)]
struct JsonRound<'a> {
    at_ns: u64,
    at: Option<String>,
    snapshot: &'a str,
    moved: u64,
    #[serde(flatten)]
    synced: JsonSyncReport,
}

impl SyncArgs {
    pub(super) async fn follow(
        &self,
        context: &CommandContext,
        source: ClientBuilder,
        from: &ClusterPath,
        to: &ClusterPath,
    ) -> Outcome {
        let options = FollowOptions::new().every(self.every).bytes_per_second(self.bwlimit);
        let mut follower = context.trees().await?.follow(source, from, to, &options);
        if self.yes {
            follower.confirm();
        }
        let mut is_first = true;
        loop {
            match follower.next_round().await {
                Ok(round) if self.json.json => print_json(&context.out, &round)?,
                Ok(round) if std::mem::take(&mut is_first) || round.is_changed => {
                    print(&context.out, &round)?;
                }
                Ok(_) => {}
                Err(error) if is_confirmed(&error).await? => follower.confirm(),
                Err(error) => return Err(error.into()),
            }
        }
    }
}

async fn is_confirmed(error: &Error) -> Outcome<bool> {
    if error.hint() != Some(&Hint::ConfirmFollow) || !std::io::stdin().is_terminal() {
        return Ok(false);
    }
    let doubt = CommandFailure::refused(error.subject(), error.reason()).line("sync").unwrap_or_default();
    prompt::yes(&format!("{doubt}. Make it match the source? A snapshot keeps its files for 30 days.")).await
}

fn print(out: &Out, round: &Round) -> Outcome {
    let Round { at, snapshot, moved, synced, .. } = round;
    copies::print_remarks(out, &synced.copied);
    let files = count(synced.copied.files, "file", "files");
    let bytes = size(synced.copied.bytes);
    out.line(format_args!(
        "{}: {files} ({bytes}) copied, {moved} moved, {} removed; snapshot {snapshot}",
        times::readable(*at),
        synced.removed
    ))?;
    out.flush()
}

fn print_json(out: &Out, round: &Round) -> Outcome {
    let Round { at, snapshot, moved, synced, .. } = round;
    copies::print_remarks(out, &synced.copied);
    let round = JsonRound {
        at_ns: at.0,
        at: json_time(*at),
        snapshot,
        moved: *moved,
        synced: JsonSyncReport::of(synced),
    };
    out.line(serde_json::json!(round))?;
    out.flush()
}
