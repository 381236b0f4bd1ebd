//! `repairs`: shows what the janitor does.

use std::time::Duration;

use clap::Args;
use eggs_proto::limits::NOTHING_AT_RISK;
use eggs_proto::{BlockServiceId, InodeId, Time, pb};
use eggs_shuckle_core::repairs::{left, task_kind, under_spread};
use eggs_shuckle_core::safety::Spans;
use pb::JanitorTaskKind as Kind;
use serde::Serialize;

use crate::cli::JsonFlag;
use crate::context::Context;
use crate::failure::Outcome;
use crate::members::heard_map;
use crate::output::{json_time, size, table, table_text};
use crate::times;

/// The time between two tables of --watch.
const WATCH: Duration = Duration::from_secs(1);

/// Show what the janitor does: repair, scrub, balancing, spreading, garbage, collection, jobs
///
/// Prints the janitors that share the work, and the progress, speed and remaining time of each task. CAN LOSE is how many more blocks can be lost before one
/// of its files loses data. For "spread", it prints how many spans have several blocks in one failure domain, and how
/// many of these can be spread now. Example: eggsctl repairs --watch
#[derive(Debug, Args)]
#[command(visible_alias = "repair")]
pub struct Repairs {
    #[command(flatten)]
    json: JsonFlag,
    /// Print again every second until interrupted
    #[arg(short, long)]
    watch: bool,
}

#[derive(Debug, Serialize)]
struct JsonRepairs {
    janitor: Option<JsonJanitor>,
    /// All that are alive.
    janitors: Vec<JsonMember>,
    tasks: Vec<JsonTask>,
    jobs: Vec<JsonJob>,
    /// Null before the first count.
    under_spread: Option<JsonUnderSpread>,
}

/// Spans with two blocks on one disk or in one failure domain.
#[derive(Debug, Serialize)]
struct JsonUnderSpread {
    spans: u64,
    /// All spans with blocks.
    of: u64,
    /// Of `spans`: those that survive the loss of any failure domain, and those that do not. Null until all hosts are upgraded.
    crowded: Option<u64>,
    exposed: Option<u64>,
}

#[derive(Debug, Serialize)]
struct JsonJanitor {
    host: String,
    address: String,
    alive: bool,
    last_seen_ns: u64,
    last_seen: Option<String>,
}

#[derive(Debug, Serialize)]
struct JsonMember {
    host: String,
    address: String,
    /// Whether it has a share of the files.
    shares: bool,
    /// Its repairs fail.
    stuck: bool,
    /// Bytes of blocks that it has written since it started.
    bytes_moved: u64,
}

/// A task in JSON.
#[derive(Debug, Serialize)]
pub struct JsonTask {
    /// "repair", "scrub", "rebalance", "garbage", "restripe", "spread", "collect".
    kind: &'static str,
    /// The disk or directory; null for everything.
    about: Option<String>,
    /// The disk, if the task is about one.
    block_service: Option<String>,
    /// The directory, if the task is about one.
    inode: Option<String>,
    path: Option<String>,
    state: String,
    started_at_ns: u64,
    started_at: Option<String>,
    spans_done: u64,
    spans_total: u64,
    bytes_done: u64,
    bytes_total: u64,
    bytes_per_second: u64,
    seconds_left: Option<u64>,
    spans_lost: u64,
    /// Null if nothing is at risk.
    least_redundancy: Option<u32>,
}

/// A job in JSON.
#[derive(Debug, Serialize)]
pub struct JsonJob {
    id: u64,
    kind: &'static str,
    directory: String,
    /// The same id under its usual name.
    inode: String,
    path: String,
    asked_at_ns: u64,
    asked_at: Option<String>,
    files_done: u64,
    files_failed: u64,
    bytes_done: u64,
    done: bool,
}

impl JsonJob {
    pub fn of(job: &pb::Job) -> JsonJob {
        let progress = job.progress.clone().unwrap_or_default();
        JsonJob {
            id: job.id,
            kind: task_kind(job.kind()),
            directory: InodeId(job.directory).to_string(),
            inode: InodeId(job.directory).to_string(),
            path: job.path.clone(),
            asked_at_ns: job.asked_at,
            asked_at: json_time(Time(job.asked_at)),
            files_done: progress.files_done,
            files_failed: progress.files_failed,
            bytes_done: progress.bytes_done,
            done: progress.done,
        }
    }
}

impl Repairs {
    pub async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await?;
        loop {
            let map = heard_map(client).await?;
            let mut out = context.out();
            if self.json.json {
                out.json(&json(&map))?;
            } else {
                out.line(text(&map))?;
            }
            out.finish()?;
            if !self.watch {
                return Ok(());
            }
            tokio::time::sleep(WATCH).await;
        }
    }
}

/// The subject of a task, by a name that people know.
fn about(map: &pb::ClusterMapReply, task: &pb::JanitorTask) -> Option<String> {
    match task.kind() {
        _ if task.about == 0 => None,
        Kind::JanitorTaskRestripe | Kind::JanitorTaskCollect => {
            let job = map.jobs.iter().find(|job| job.directory == task.about);
            Some(job.map_or_else(|| InodeId(task.about).to_string(), |job| job.path.clone()))
        }
        _ => {
            let disk = map.block_services.iter().find(|info| info.id == task.about);
            Some(disk.map_or_else(|| BlockServiceId(task.about).to_string(), |info| info.path.clone()))
        }
    }
}

fn json(map: &pb::ClusterMapReply) -> JsonRepairs {
    let task = |task: &pb::JanitorTask| {
        let about_id = (task.about != 0).then(|| BlockServiceId(task.about).to_string());
        let is_directory = matches!(task.kind(), Kind::JanitorTaskRestripe | Kind::JanitorTaskCollect);
        JsonTask {
            kind: task_kind(task.kind()),
            block_service: about_id.clone().filter(|_| !is_directory),
            inode: about_id.clone().filter(|_| is_directory),
            about: about_id,
            path: about(map, task),
            state: task.state.clone(),
            started_at_ns: task.started_at,
            started_at: json_time(Time(task.started_at)),
            spans_done: task.spans_done,
            spans_total: task.spans_total,
            bytes_done: task.bytes_done,
            bytes_total: task.bytes_total,
            bytes_per_second: task.bytes_per_second,
            seconds_left: left(task).map(|left| left.as_secs()),
            spans_lost: task.spans_lost,
            least_redundancy: Some(task.least_redundancy).filter(|&least| least != NOTHING_AT_RISK),
        }
    };
    let janitor = map.janitor.as_ref().map(|janitor| JsonJanitor {
        host: janitor.host.clone(),
        address: janitor.address.clone(),
        alive: janitor.alive,
        last_seen_ns: janitor.last_seen,
        last_seen: json_time(Time(janitor.last_seen)),
    });
    let tasks = map.janitor.iter().flat_map(|janitor| &janitor.tasks).map(task).collect();
    let (crowded, exposed) = Spans::of(map).map(|spans| (spans.crowded, spans.exposed)).unzip();
    let under_spread = under_spread(map).map(|(spans, of)| JsonUnderSpread { spans, of, crowded, exposed });
    let member = |member: &pb::JanitorMember| JsonMember {
        host: member.host.clone(),
        address: member.address.clone(),
        shares: member.share.is_some(),
        stuck: member.stuck,
        bytes_moved: member.bytes_moved,
    };
    let janitors = map.janitor.iter().flat_map(|janitor| &janitor.members).map(member).collect();
    JsonRepairs { janitor, janitors, tasks, jobs: map.jobs.iter().map(JsonJob::of).collect(), under_spread }
}

fn text(map: &pb::ClusterMapReply) -> String {
    let Some(janitor) = &map.janitor else {
        return "no janitor has registered: nothing is repaired, checked or erased (start eggs-janitor)"
            .to_owned();
    };
    let mut text = match janitor.alive {
        true if janitor.members.len() > 1 => members(janitor),
        true => format!("janitor on host {} at {}", janitor.host, janitor.address),
        false => format!(
            "janitor on host {} at {}: AWAY, {}",
            janitor.host,
            janitor.address,
            times::last_seen(Time(janitor.last_seen), Time(map.now))
        ),
    };
    if janitor.tasks.is_empty() {
        text.push_str("\nnothing to do");
        return text;
    }
    let header = ["TASK", "ABOUT", "DONE", "OF", "RATE", "LEFT", "CAN LOSE", "STATE"];
    let mut table = table(&header, &[2, 3, 4, 5, 6]);
    for task in &janitor.tasks {
        table.add_row(row(map, task));
    }
    text.push('\n');
    text.push_str(&table_text(&table));
    text
}

/// A table of the janitors, and an empty line.
fn members(janitor: &pb::JanitorInfo) -> String {
    let mut table = table(&["JANITOR", "ADDRESS", "MOVED", "SHARE"], &[2]);
    for member in &janitor.members {
        let chosen = if member.boot == janitor.boot { "; does the work that is not shared" } else { "" };
        let share = format!("{}{chosen}", share(member));
        table.add_row([member.host.clone(), member.address.clone(), size(member.bytes_moved), share]);
    }
    format!("{}\n", table_text(&table))
}

/// What a janitor does, in words: `1/3 of the files`, or why it has no share.
fn share(member: &pb::JanitorMember) -> String {
    match member.share.map_or(0, |share| share.count) {
        0 if member.stuck => "none: its repairs fail, see its log".to_owned(),
        0 => "none until all janitors are upgraded".to_owned(),
        1 => "all files".to_owned(),
        count => format!("1/{count} of the files"),
    }
}

fn row(map: &pb::ClusterMapReply, task: &pb::JanitorTask) -> [String; 8] {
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
    let state = match task.state.is_empty() {
        true if repair && task.least_redundancy == NOTHING_AT_RISK => "done: the disk is empty".to_owned(),
        true if task.spans_total > 0 => format!("{} of {} {items}", task.spans_done, task.spans_total),
        _ => crate::paths::escape(task.state.as_bytes()),
    };
    [
        task_kind(task.kind()).to_owned(),
        about(map, task).map_or_else(none, |about| crate::paths::escape(about.as_bytes())),
        size(task.bytes_done),
        total,
        rate,
        left(task).map_or_else(none, |left| humantime::format_duration(left).to_string()),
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
        let json = json(&map);
        assert_eq!(json.tasks[1].least_redundancy, None);
        assert_eq!((&json.tasks[0].block_service, &json.tasks[0].inode), (&json.tasks[0].about, &None));
        assert_eq!(json.under_spread.map(|counted| (counted.spans, counted.of)), Some((3, 40)));
    }

    #[test]
    fn without_a_janitor_it_is_said() {
        assert!(text(&pb::ClusterMapReply::default()).contains("no janitor"));
    }
}
