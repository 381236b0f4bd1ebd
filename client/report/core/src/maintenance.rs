//! The work of the janitor: repair, scrub, garbage, balancing, spreading, collection, jobs.

use eggs_proto::limits::NOTHING_AT_RISK;
use eggs_proto::{BlockServiceId, InodeId, pb};
use eggs_shuckle_core::repairs::{collection, left, task_kind, under_spread};
use eggs_shuckle_core::safety::Spans;
use pb::JanitorTaskKind::{JanitorTaskCollect, JanitorTaskRestripe};
use serde::Serialize;

use crate::{MILLISECOND, age, time_text};

/// The response of `/api/v1/janitor`.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Maintenance {
    /// The janitor that does the tasks which are not divided among all janitors. Its `host` is empty if no
    /// janitor has registered.
    #[serde(flatten)]
    pub janitor: ChosenJanitor,
    pub janitors: Vec<Janitor>,
    pub tasks: Vec<Task<String>>,
    pub jobs: Vec<Job>,
    pub under_spread: Option<UnderSpread>,
    /// The progress of garbage collection. Null until a janitor reports it.
    pub collection: Option<Collection>,
}

impl Maintenance {
    pub fn of(map: &pb::ClusterMapReply) -> Maintenance {
        let Repairs { janitor, janitors, jobs, under_spread, .. } = Repairs::of(map);
        let janitor = janitor.unwrap_or_default();
        let tasks = tasks(map, Option::unwrap_or_default);
        let collection = collection(map).map(|_| Collection::of(map));
        Maintenance { janitor, janitors, tasks, jobs, under_spread, collection }
    }
}

/// Kept for compatibility with 0.2.0, in which the janitor's fields were fields of `Maintenance`.
#[doc(hidden)]
impl std::ops::Deref for Maintenance {
    type Target = ChosenJanitor;

    fn deref(&self) -> &ChosenJanitor {
        &self.janitor
    }
}

/// The janitors and their work, as `eggsctl repairs` prints them.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Repairs {
    pub janitor: Option<ChosenJanitor>,
    /// All janitors that are alive.
    pub janitors: Vec<Janitor>,
    pub tasks: Vec<Task>,
    pub jobs: Vec<Job>,
    /// Counts of the spans that have two blocks on one disk or in one failure domain. Null until they have
    /// been counted for the first time.
    pub under_spread: Option<UnderSpread>,
}

/// Counts of under-spread spans, which have two blocks on one disk or in one failure domain.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct UnderSpread {
    pub spans: u64,
    /// Total number of spans that have blocks.
    pub of: u64,
    /// Number of under-spread spans that still survive the loss of any failure domain. `exposed` counts the
    /// spans that do not. Both are null until all hosts are upgraded.
    pub crowded: Option<u64>,
    pub exposed: Option<u64>,
}

/// The janitor that does the tasks which are not divided among all janitors.
#[derive(Debug, Default, Serialize)]
#[non_exhaustive]
pub struct ChosenJanitor {
    pub host: String,
    pub address: String,
    pub alive: bool,
    pub last_seen_ns: u64,
    pub last_seen_ms: u64,
    pub last_seen: Option<String>,
    pub last_seen_ms_ago: Option<u64>,
}

#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Janitor {
    pub host: String,
    pub address: String,
    /// Whether this janitor is responsible for a share of the files.
    pub shares: bool,
    /// Whether this janitor's repairs fail, or are far slower than the other janitors' repairs.
    pub stuck: bool,
    /// Bytes of blocks that this janitor has written since it started.
    pub bytes_moved: u64,
}

/// A task that the janitor is currently running.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Task<About = Option<String>> {
    /// One of "repair", "scrub", "rebalance", "garbage", "restripe", "spread", "collect" and "tier".
    pub kind: &'static str,
    /// The id of the disk or directory that the task is about. For a task about the whole cluster, this is
    /// null, or empty in the HTTP API.
    pub about: About,
    /// The disk, if the task is about one.
    pub block_service: Option<String>,
    /// The directory, if the task is about one.
    pub inode: Option<String>,
    /// The path of the disk or directory, or its id if that is not known.
    pub path: Option<String>,
    /// The path of the disk or directory, or empty if it is not known.
    pub name: String,
    pub state: String,
    pub started_at_ns: u64,
    pub started_at_ms: u64,
    pub started_at: Option<String>,
    pub started_ms_ago: Option<u64>,
    pub spans_done: u64,
    pub spans_total: u64,
    pub bytes_done: u64,
    pub bytes_total: u64,
    pub bytes_per_second: u64,
    pub seconds_left: Option<u64>,
    pub spans_lost: u64,
    /// The smallest number of blocks that any of the task's spans can still lose, or null if nothing is at
    /// risk.
    pub least_redundancy: Option<u32>,
}

/// Work that a user has requested from the janitor.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Job {
    pub id: u64,
    pub kind: &'static str,
    pub directory: String,
    /// Same as `directory`, under the usual name for an inode id.
    pub inode: String,
    pub path: String,
    pub asked_at_ns: u64,
    pub asked_at_ms: u64,
    pub asked_at: Option<String>,
    pub files_done: u64,
    pub files_failed: u64,
    /// Number of files whose redundancy the job did not reduce, by the reason why it is needed: `hard_link`,
    /// `borrower` (another file shares the data), `snapshot`, `locked_snapshot`, `object_lock` or `old_name`.
    pub files_spared: std::collections::BTreeMap<&'static str, u64>,
    pub bytes_done: u64,
    pub done: bool,
}

impl Job {
    pub fn of(job: &pb::Job) -> Job {
        let progress = job.progress.clone().unwrap_or_default();
        let spared = [
            ("hard_link", progress.spared_for_links),
            ("borrower", progress.spared_for_borrowers),
            ("snapshot", progress.spared_for_snapshots),
            ("locked_snapshot", progress.spared_for_locked_snapshots),
            ("object_lock", progress.spared_for_object_locks),
            ("old_name", progress.spared_for_other_names),
        ];
        Job {
            id: job.id,
            kind: task_kind(job.kind()),
            directory: InodeId(job.directory).to_string(),
            inode: InodeId(job.directory).to_string(),
            path: job.path.clone(),
            asked_at_ns: job.asked_at,
            asked_at_ms: job.asked_at / MILLISECOND,
            asked_at: time_text(job.asked_at),
            files_done: progress.files_done,
            files_failed: progress.files_failed,
            files_spared: spared.into_iter().filter(|&(_, files)| files > 0).collect(),
            bytes_done: progress.bytes_done,
            done: progress.done,
        }
    }
}

impl Repairs {
    pub fn of(map: &pb::ClusterMapReply) -> Repairs {
        let janitor = map.janitor.as_ref().map(|janitor| ChosenJanitor {
            host: janitor.host.clone(),
            address: janitor.address.clone(),
            alive: janitor.alive,
            last_seen_ns: janitor.last_seen,
            last_seen_ms: janitor.last_seen / MILLISECOND,
            last_seen: time_text(janitor.last_seen),
            last_seen_ms_ago: age(map, janitor.last_seen),
        });
        let tasks = tasks(map, |id| id);
        let (crowded, exposed) = Spans::of(map).map(|spans| (spans.crowded, spans.exposed)).unzip();
        let under_spread = under_spread(map).map(|(spans, of)| UnderSpread { spans, of, crowded, exposed });
        let member = |member: &pb::JanitorMember| Janitor {
            host: member.host.clone(),
            address: member.address.clone(),
            shares: member.share.is_some(),
            stuck: member.stuck,
            bytes_moved: member.bytes_moved,
        };
        let janitors = map.janitor.iter().flat_map(|janitor| &janitor.members).map(member).collect();
        Repairs { janitor, janitors, tasks, jobs: map.jobs.iter().map(Job::of).collect(), under_spread }
    }
}

fn tasks<About>(map: &pb::ClusterMapReply, about: fn(Option<String>) -> About) -> Vec<Task<About>> {
    let task = |task: &pb::JanitorTask| {
        let id = (task.about != 0).then(|| BlockServiceId(task.about).to_string());
        let is_directory = matches!(task.kind(), JanitorTaskRestripe | JanitorTaskCollect);
        let name = if is_directory {
            map.jobs.iter().find(|job| job.directory == task.about).map(|job| &job.path)
        } else {
            map.block_services.iter().find(|info| info.id == task.about).map(|info| &info.path)
        };
        Task {
            kind: task_kind(task.kind()),
            block_service: id.clone().filter(|_| !is_directory),
            inode: id.clone().filter(|_| is_directory),
            path: id.as_ref().map(|id| name.unwrap_or(id).clone()),
            name: name.cloned().unwrap_or_default(),
            about: about(id),
            state: task.state.clone(),
            started_at_ns: task.started_at,
            started_at_ms: task.started_at / MILLISECOND,
            started_at: time_text(task.started_at),
            started_ms_ago: age(map, task.started_at),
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
    map.janitor.iter().flat_map(|janitor| &janitor.tasks).map(task).collect()
}

/// The progress of the removal of deleted files.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Collection {
    pub paused: bool,
    pub state: String,
    /// Number of names removed since the janitor started.
    pub freed_names: u64,
    pub freed_bytes: u64,
    /// Number of deleted names that were found to be due for removal and are not removed yet.
    pub due_names: u64,
    pub due_bytes: u64,
    /// Number of names that only snapshots keep, in the directories that were scanned since the janitor
    /// started.
    pub pinned_names: u64,
    pub pinned_bytes: u64,
    pub seconds_left: Option<u64>,
    /// Number of seconds for which the longest-waiting directory has been due for garbage collection.
    pub seconds_late: u64,
    /// Whether `seconds_late` is so large that the health check warns about it.
    pub falls_behind: bool,
    /// A few of the directories whose retention policy was stored by an earlier release. Such directories
    /// keep all their history until the policy is set again.
    pub old_policies: Vec<String>,
    /// Total number of directories whose retention policy was stored by an earlier release.
    pub old_policies_total: u64,
}

impl Collection {
    pub fn of(map: &pb::ClusterMapReply) -> Collection {
        let task = collection(map).cloned().unwrap_or_default();
        Collection {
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
            // The janitor's report lags by a few seconds, so hide its state if it still says paused after
            // collection was resumed.
            state: if task.paused && !map.collection_paused { String::new() } else { task.state },
        }
    }
}
