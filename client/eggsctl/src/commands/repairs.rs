//! `repairs`: shows the janitor's tasks and their progress.

use std::time::Duration;

use clap::Args;
use eggs_proto::limits::NOTHING_AT_RISK;
use eggs_proto::pb;
use eggs_report::{Task, heard_map};
use eggs_trees::path::escape;
use pb::JanitorTaskKind as Kind;

use crate::args::JsonFlag;
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{size, table};
use crate::tables::unreachable;

/// Interval at which `--watch` prints the table.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Show what the janitor does: repair, scrub, balancing, spreading, garbage collection, jobs
///
/// Prints the janitors that share the work, and the progress, speed and remaining time of each task. CAN LOSE
/// is how many more blocks can be lost before one of the task's files loses data. For "spread", it prints how
/// many spans have several blocks in one failure domain, and how many of these can be spread now. Example:
/// eggsctl repairs --watch
#[derive(Debug, Args)]
#[command(visible_alias = "repair")]
pub struct RepairsArgs {
    #[command(flatten)]
    json: JsonFlag,
    /// Print again every second until interrupted
    #[arg(short, long)]
    watch: bool,
}

impl RepairsArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        loop {
            let map = heard_map(client).await?;
            if self.json.json {
                context.out.json(&eggs_report::Repairs::of(&map))?;
            } else {
                context.out.line(text(&map))?;
            }
            context.out.flush()?;
            if !self.watch {
                return Ok(());
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }
}

fn text(map: &pb::ClusterMapReply) -> String {
    let Some(janitor) = &map.janitor else {
        return "no janitor has registered: nothing is repaired, checked or erased (start eggs-janitor)"
            .to_owned();
    };
    let place = format!("janitor on host {} at {}", janitor.host, janitor.address);
    let text = if !janitor.alive {
        format!("{place}: {}", unreachable(janitor.last_seen))
    } else if janitor.members.len() > 1 {
        members(janitor)
    } else {
        place
    };
    if janitor.tasks.is_empty() {
        return format!("{text}\nnothing to do");
    }
    let header = ["TASK", "ABOUT", "DONE", "OF", "RATE", "LEFT", "CAN LOSE", "STATE"];

    let rows =
        janitor.tasks.iter().zip(eggs_report::Repairs::of(map).tasks).map(|(task, shown)| row(task, shown));
    format!("{text}\n{}", table(header, &[2, 3, 4, 5, 6], rows))
}

/// Formats a table of the janitors, followed by an empty line.
fn members(janitor: &pb::JanitorInfo) -> String {
    let rows = janitor.members.iter().map(|member| {
        let chosen = if member.boot == janitor.boot { "; does the work that is not shared" } else { "" };
        let share = format!("{}{chosen}", share(member));
        [member.host.clone(), member.address.clone(), size(member.bytes_moved), share]
    });
    format!("{}\n", table(["JANITOR", "ADDRESS", "MOVED", "SHARE"], &[2], rows))
}

/// Describes a janitor's share of the work, such as `1/3 of the files`, or why it has no share.
fn share(member: &pb::JanitorMember) -> String {
    match member.share.map_or(0, |share| share.count) {
        0 if member.stuck => "none: its repairs fail or are slow, see its log".to_owned(),
        0 => "none until all janitors are upgraded".to_owned(),
        1 => "all files".to_owned(),
        count => format!("1/{count} of the files"),
    }
}

fn row(task: &pb::JanitorTask, shown: Task) -> [String; 8] {
    let none = || "-".to_owned();
    let repair = task.kind() == Kind::JanitorTaskRepair && task.about != 0;
    let items = if task.kind() == Kind::JanitorTaskCollect { "names" } else { "spans" };
    let least = match task.least_redundancy {
        NOTHING_AT_RISK => none(),
        _ if task.spans_lost > 0 => format!("LOST {}", task.spans_lost),
        least if repair && task.spans_total > 0 => least.to_string(),
        _ => none(),
    };
    let total = if task.bytes_total == 0 { none() } else { size(task.bytes_total) };
    let rate = if task.bytes_per_second == 0 { none() } else { format!("{}/s", size(task.bytes_per_second)) };
    let state = if task.state.is_empty() && repair && task.least_redundancy == NOTHING_AT_RISK {
        "done: the disk is empty".to_owned()
    } else if task.state.is_empty() && task.spans_total > 0 {
        format!("{} of {} {items}", task.spans_done, task.spans_total)
    } else {
        escape(task.state.as_bytes())
    };
    [
        shown.kind.to_owned(),
        shown.path.map_or_else(none, |about| escape(about.as_bytes())),
        size(task.bytes_done),
        total,
        rate,
        shown
            .seconds_left
            .map_or_else(none, |left| humantime::format_duration(Duration::from_secs(left)).to_string()),
        least,
        state,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_repairs() {
        let task = pb::JanitorTask {
            kind: Kind::JanitorTaskRepair.into(),
            about: 7,
            spans_done: 12,
            spans_total: 100,
            bytes_done: 100 << 20,
            bytes_total: 500 << 20,
            bytes_per_second: 100 << 20,
            least_redundancy: 1,
            ..Default::default()
        };
        let done = pb::JanitorTask { about: 8, least_redundancy: NOTHING_AT_RISK, ..Default::default() };
        let done = pb::JanitorTask { kind: Kind::JanitorTaskRepair.into(), ..done };
        let spread = pb::JanitorTask {
            kind: Kind::JanitorTaskSpread.into(),
            state: "spans: 1 exposed and 2 crowded of 40".into(),
            spans_done: 37,
            spans_total: 40,
            ..Default::default()
        };
        let janitor = pb::JanitorInfo {
            host: "a".into(),
            address: "a:5005".into(),
            alive: true,
            tasks: vec![task, done, spread],
            ..Default::default()
        };
        let disk = |id, path: &str| pb::BlockServiceInfo { id, path: path.into(), ..Default::default() };
        let map = pb::ClusterMapReply {
            janitor: Some(janitor),
            block_services: vec![disk(7, "/disks/00"), disk(8, "/disks/01")],
            ..Default::default()
        };
        let text = text(&map);
        let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
        assert_eq!(lines[0], "janitor on host a at a:5005");
        let words: Vec<&str> = lines[2].split_whitespace().collect();
        assert_eq!(words.join(" "), "repair /disks/00 100.0 MiB 500.0 MiB 100.0 MiB/s 4s 1 12 of 100 spans");
        assert!(lines[3].ends_with("done: the disk is empty"), "{}", lines[3]);
        assert!(lines[4].ends_with("spans: 1 exposed and 2 crowded of 40"), "{}", lines[4]);
        let json = eggs_report::Repairs::of(&map);
        assert_eq!(json.tasks[1].least_redundancy, None);
        assert_eq!((&json.tasks[0].block_service, &json.tasks[0].inode), (&json.tasks[0].about, &None));
        assert_eq!(json.under_spread.map(|counted| (counted.spans, counted.of)), Some((3, 40)));
    }

    #[test]
    fn missing_janitor_is_reported() {
        assert!(text(&pb::ClusterMapReply::default()).contains("no janitor"));
    }
}
