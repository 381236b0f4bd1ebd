//! The work of the janitor.

use eggs_proto::limits::NOTHING_AT_RISK;
use eggs_proto::{BlockServiceId, pb};
use eggs_shuckle_core::repairs::{collection, left, task_kind, under_spread};
use eggs_shuckle_core::safety::Spans;
use serde::Serialize;

use super::Known;

/// Repair, scrub, garbage, balancing, spreading, jobs.
#[derive(Debug, Serialize)]
pub struct Upkeep {
    /// Empty if no janitor was ever heard of.
    pub host: String,
    pub address: String,
    pub alive: bool,
    pub last_seen_ms_ago: Option<u64>,
    /// All janitors that are alive.
    pub janitors: Vec<Member>,
    pub tasks: Vec<Task>,
    pub jobs: Vec<Job>,
    /// Null before the first count.
    pub under_spread: Option<UnderSpread>,
    /// The removal of deleted files; null until a janitor reports it.
    pub collection: Option<Collection>,
}

#[derive(Debug, Serialize)]
pub struct Member {
    pub host: String,
    pub address: String,
    /// Whether it has a share of the files.
    pub shares: bool,
    /// Its repairs fail.
    pub stuck: bool,
    /// Bytes of blocks that it has written since it started.
    pub bytes_moved: u64,
}

/// The space of deleted files, since the janitor started.
#[derive(Debug, Serialize)]
pub struct Collection {
    pub paused: bool,
    pub freed_bytes: u64,
    /// What was found and is not removed yet.
    pub due_bytes: u64,
    /// What only snapshots keep.
    pub pinned_bytes: u64,
    pub seconds_left: Option<u64>,
    /// For how long the directory that has waited longest has been due.
    pub seconds_late: u64,
    pub falls_behind: bool,
}

/// Spans with two blocks on one disk or in one failure domain.
#[derive(Debug, Serialize)]
pub struct UnderSpread {
    pub spans: u64,
    /// All spans with blocks.
    pub of: u64,
    /// Of `spans`: those that survive the loss of any failure domain, and those that do not. Null until all hosts are upgraded.
    pub crowded: Option<u64>,
    pub exposed: Option<u64>,
}

#[derive(Debug, Serialize)]
pub struct Task {
    /// "repair", "scrub", "rebalance", "garbage", "restripe", "spread", "collect".
    pub kind: &'static str,
    /// The block service or directory; empty for all.
    pub about: String,
    /// The same by the name that people know.
    pub name: String,
    pub state: String,
    pub started_ms_ago: Option<u64>,
    pub spans_done: u64,
    pub spans_total: u64,
    pub bytes_done: u64,
    pub bytes_total: u64,
    pub bytes_per_second: u64,
    pub seconds_left: Option<u64>,
    pub spans_lost: u64,
    /// The smallest number of blocks that any of its spans can still lose; null if nothing is at risk.
    pub least_redundancy: Option<u32>,
}

#[derive(Debug, Serialize)]
pub struct Job {
    pub id: u64,
    pub kind: &'static str,
    pub path: String,
    pub files_done: u64,
    pub files_failed: u64,
    pub bytes_done: u64,
    pub done: bool,
}

impl Known {
    /// The work of the janitor.
    pub fn upkeep(&self) -> Upkeep {
        let janitor = self.map.janitor.clone().unwrap_or_default();
        let job = |job: &pb::Job| {
            let progress = job.progress.clone().unwrap_or_default();
            Job {
                id: job.id,
                kind: task_kind(job.kind()),
                path: job.path.clone(),
                files_done: progress.files_done,
                files_failed: progress.files_failed,
                bytes_done: progress.bytes_done,
                done: progress.done,
            }
        };
        let member = |member: &pb::JanitorMember| Member {
            host: member.host.clone(),
            address: member.address.clone(),
            shares: member.share.is_some(),
            stuck: member.stuck,
            bytes_moved: member.bytes_moved,
        };
        Upkeep {
            janitors: janitor.members.iter().map(member).collect(),
            tasks: janitor.tasks.iter().map(|task| self.task(task)).collect(),
            host: janitor.host,
            address: janitor.address,
            alive: janitor.alive,
            last_seen_ms_ago: self.age(janitor.last_seen),
            jobs: self.map.jobs.iter().map(job).collect(),
            under_spread: under_spread(&self.map).map(|(spans, of)| {
                let kinds = Spans::of(&self.map);
                UnderSpread {
                    spans,
                    of,
                    crowded: kinds.map(|kinds| kinds.crowded),
                    exposed: kinds.map(|kinds| kinds.exposed),
                }
            }),
            collection: self.collection(),
        }
    }

    fn collection(&self) -> Option<Collection> {
        collection(&self.map).map(|task| Collection {
            paused: self.map.collection_paused,
            freed_bytes: task.bytes_done,
            due_bytes: task.bytes_total.saturating_sub(task.bytes_done),
            pinned_bytes: task.bytes_pinned,
            seconds_late: task.seconds_late,
            falls_behind: task.falls_behind,
            seconds_left: left(task).map(|left| left.as_secs()),
        })
    }

    fn task(&self, task: &pb::JanitorTask) -> Task {
        let disk = self.map.block_services.iter().find(|info| info.id == task.about);
        let job = self.map.jobs.iter().find(|job| job.directory == task.about);
        let name = disk.map(|info| &info.path).or(job.map(|job| &job.path));
        Task {
            kind: task_kind(task.kind()),
            about: if task.about == 0 { String::new() } else { BlockServiceId(task.about).to_string() },
            name: name.cloned().unwrap_or_default(),
            state: task.state.clone(),
            started_ms_ago: self.age(task.started_at),
            spans_done: task.spans_done,
            spans_total: task.spans_total,
            bytes_done: task.bytes_done,
            bytes_total: task.bytes_total,
            bytes_per_second: task.bytes_per_second,
            seconds_left: left(task).map(|left| left.as_secs()),
            spans_lost: task.spans_lost,
            least_redundancy: Some(task.least_redundancy).filter(|&least| least != NOTHING_AT_RISK),
        }
    }
}
