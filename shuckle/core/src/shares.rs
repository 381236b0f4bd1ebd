//! Tracks which janitors are alive, which one is the active (chosen) one (RG-18) and which share of the files
//! each works on, and merges their reports (RG-29).

use std::collections::BTreeMap;

use eggs_proto::limits::NOTHING_AT_RISK;
use eggs_proto::{Time, pb};
use pb::JanitorTaskKind::{
    JanitorTaskCollect, JanitorTaskGarbage, JanitorTaskRebalance, JanitorTaskRepair, JanitorTaskScrub,
    JanitorTaskSpread, JanitorTaskTier,
};

use crate::backups::reports;
use crate::health::Health;

/// Maximum number of janitors that are remembered. Further ones stand by.
const JANITORS_MAX: usize = 1024;
/// Maximum number of janitors whose status texts appear in a task. No more than this many janitors share the
/// tiering work.
const SPEAKERS_MAX: usize = 8;

/// A janitor's host and address. Both are needed, since every host has its own 127.0.0.1.
type Endpoint = (String, String);

/// The janitors that are alive, and the active (chosen) janitor even if it is not alive.
#[derive(Debug, Default)]
pub(crate) struct Janitors {
    all: BTreeMap<Endpoint, RegisteredJanitor>,
    chosen: Endpoint,
    /// The time up to which the directory totals are current. The totals stay current up to that time when
    /// janitors leave or their shares of the work change, so it never decreases.
    totals_current_to: u64,
}

#[derive(Debug)]
pub(crate) struct RegisteredJanitor {
    /// The janitor's last heartbeat, without the jobs.
    pub(crate) report: pb::RegisterJanitor,
    pub(crate) last_seen: Time,
}

impl RegisteredJanitor {
    fn is_alive(&self, now: Time) -> bool {
        Health::fresh(self.last_seen, now)
    }

    /// Returns whether the janitor can divide its work with other janitors, which 0.2.0 cannot.
    fn can_share(&self) -> bool {
        self.report.share.is_some()
    }
}

impl Janitors {
    /// Records a heartbeat, and returns whether it is from the active (chosen) janitor. A new process
    /// immediately replaces the previous one at its endpoint, since that one must have ended.
    pub(crate) fn hear(&mut self, report: &pb::RegisterJanitor, now: Time) -> bool {
        let endpoint = (report.host.clone(), report.address.clone());
        self.all.retain(|_, janitor| janitor.is_alive(now));
        if self.chosen().is_none() {
            self.chosen = endpoint.clone();
        }
        let is_chosen = endpoint == self.chosen;
        if is_chosen || self.all.len() < JANITORS_MAX || self.all.contains_key(&endpoint) {
            let report = pb::RegisterJanitor { jobs: Vec::new(), ..report.clone() };
            self.all.insert(endpoint, RegisteredJanitor { report, last_seen: now });
        }
        if is_chosen {
            self.totals_current_to = self.totals_current_to.max(self.reported_totals(now).unwrap_or(0));
        }
        is_chosen
    }

    /// Returns the time up to which all shards' changes have reached the root directory's totals, or `None`
    /// unless every janitor has reported on its current share of the work.
    fn reported_totals(&self, now: Time) -> Option<u64> {
        let chosen = self.chosen()?;
        let sharing = sharing_upkeep(&chosen.report, &self.sharing(chosen, now));
        let shares = numbered(&sharing);
        let mut oldest = u64::MAX;
        for report in &sharing {
            let totals = report.totals.filter(|totals| totals.share.as_ref() == shares.get(&report.boot))?;
            oldest = oldest.min(totals.current_to);
        }
        (!sharing.is_empty()).then_some(oldest)
    }

    /// Returns a counter that changes whenever a janitor's garbage is waiting for a new backup.
    pub(crate) fn backups_wanted(&self) -> u64 {
        let reports = self.all.values().filter_map(|janitor| janitor.report.upkeep.as_ref());
        reports.map(|upkeep| upkeep.backups_wanted).fold(0, u64::wrapping_add)
    }

    pub(crate) fn chosen(&self) -> Option<&RegisteredJanitor> {
        self.all.get(&self.chosen)
    }

    pub(crate) fn info(&self, now: Time) -> Option<pb::JanitorInfo> {
        let chosen = self.chosen()?;
        let sharing = self.sharing(chosen, now);
        let shares = numbered(&sharing);
        let upkeep_shares = numbered(&sharing_upkeep(&chosen.report, &sharing));
        let member = |RegisteredJanitor { report, .. }: &RegisteredJanitor| pb::JanitorMember {
            boot: report.boot,
            host: report.host.clone(),
            address: report.address.clone(),
            share: shares.get(&report.boot).copied(),
            stuck: report.stuck,
            bytes_moved: report.bytes_moved,
            divides_finely: report.divides_finely,
            upkeep_share: upkeep_shares.get(&report.boot).copied(),
            upkeep: report.upkeep.clone(),
        };
        let silent = now.since(chosen.last_seen);
        Some(pb::JanitorInfo {
            boot: chosen.report.boot,
            host: chosen.report.host.clone(),
            address: chosen.report.address.clone(),
            alive: chosen.is_alive(now),
            last_seen: chosen.last_seen.0,
            tasks: merged(&chosen.report, &sharing),
            at_risk: chosen.report.at_risk,
            totals_current_to: self.totals_current_to,
            lost_directories: chosen.report.lost_directories.clone(),
            limits: chosen.report.limits.clone(),
            backups: chosen.report.backups.as_ref().map(|report| reports::shown(report, silent)),
            members: self.all.values().filter(|janitor| janitor.is_alive(now)).map(member).collect(),
        })
    }

    /// Returns the janitors that have a share of the work, in share order. If none is alive, the active
    /// janitor's last report is used.
    fn sharing<'a>(&'a self, chosen: &'a RegisteredJanitor, now: Time) -> Vec<&'a pb::RegisterJanitor> {
        let able = self.all.values().filter(|janitor| janitor.is_alive(now) && janitor.can_share());
        let mut able: Vec<_> = able.map(|janitor| &janitor.report).collect();
        if able.is_empty() || !chosen.can_share() {
            return vec![&chosen.report];
        }
        // Give stuck janitors no share of the work, unless all are stuck, in which case the cause lies
        // elsewhere.
        if able.iter().any(|report| !report.stuck) {
            able.retain(|report| !report.stuck);
        }
        // Put the active janitor first, so that the first share of the work does not move while other
        // janitors come and go. The janitor with that share knows which disks are empty.
        able.sort_by_key(|report| report.boot != chosen.report.boot);
        able
    }
}

/// Returns each janitor's share of the work, by boot id.
fn numbered(sharing: &[&pb::RegisterJanitor]) -> BTreeMap<u64, pb::JanitorShare> {
    let count = sharing.len() as u32;
    (0..count).zip(sharing).map(|(index, report)| (report.boot, pb::JanitorShare { index, count })).collect()
}

/// Returns the janitors that share garbage collection, tiering, totals and exports. The list is empty if the
/// active janitor runs 0.3.0, because it then does all of that work itself.
fn sharing_upkeep<'a>(
    chosen: &pb::RegisterJanitor,
    sharing: &[&'a pb::RegisterJanitor],
) -> Vec<&'a pb::RegisterJanitor> {
    sharing.iter().copied().filter(|report| chosen.upkeep.is_some() && report.upkeep.is_some()).collect()
}

/// Merges the tasks of all janitors into one list, most urgent first.
fn merged(chosen: &pb::RegisterJanitor, sharing: &[&pb::RegisterJanitor]) -> Vec<pb::JanitorTask> {
    let mut tasks: BTreeMap<(i32, u64), pb::JanitorTask> = BTreeMap::new();
    let mut parts: BTreeMap<(i32, u64), Vec<TaskShareReport<'_>>> = BTreeMap::new();
    for task in chosen.tasks.iter().filter(|task| !is_divided(task)) {
        tasks.insert((task.kind, task.about), task.clone());
    }
    for (index, report) in sharing.iter().enumerate() {
        for task in &report.tasks {
            let kind = task.kind;
            let about = task.about;
            if is_divided(task) {
                parts.entry((kind, about)).or_default().push(TaskShareReport {
                    index,
                    host: &report.host,
                    task,
                });
            } else if report.boot != chosen.boot
                && matches!(task.kind(), JanitorTaskRepair | JanitorTaskSpread)
            {
                // The active janitor's task describes the whole cluster, and the other janitors only add
                // their counters to it.
                let blank =
                    pb::JanitorTask { kind, about, started_at: task.started_at, ..Default::default() };
                add(tasks.entry((kind, about)).or_insert(blank), task);
            }
        }
    }
    let spread = tasks.get_mut(&(JanitorTaskSpread.into(), 0)).filter(|task| !task.state.is_empty());
    let mut others = sharing.iter().filter(|report| report.boot != chosen.boot);
    if let Some((task, trouble)) = spread.zip(others.find_map(|report| spread_trouble(report))) {
        task.state = format!("{}; {trouble}", task.state);
    }
    add_upkeep(&mut tasks, chosen, &sharing_upkeep(chosen, sharing));
    let whole = parts.values().filter_map(|parts| whole(parts, sharing.len()));
    let mut tasks: Vec<pb::JanitorTask> = tasks.into_values().chain(whole).collect();
    tasks.sort_by_key(|task| (task.kind, task.least_redundancy, task.about));
    forecast_repairs(&mut tasks);
    tasks
}

/// Estimates the remaining time of each repair. The spans of all disks wait in the same queues, most urgent
/// first, so a disk finishes together with all equally urgent disks, and its own rate says little. `tasks`
/// must be sorted by urgency.
fn forecast_repairs(tasks: &mut [pb::JanitorTask]) {
    let bytes_left = |task: &pb::JanitorTask| task.bytes_total.saturating_sub(task.bytes_done);
    let is_moving = |task: &&mut pb::JanitorTask| {
        let is_in_trouble = !task.state.is_empty() || task.spans_lost > 0;
        task.kind() == JanitorTaskRepair
            && bytes_left(task) > 0
            && (task.bytes_per_second > 0 || !is_in_trouble)
    };
    let mut moving = tasks.iter_mut().filter(is_moving).collect::<Vec<_>>();
    let rate = moving.iter().map(|task| task.bytes_per_second).fold(0, u64::saturating_add);
    let mut bytes = 0;
    for alike in moving.chunk_by_mut(|one, other| one.least_redundancy == other.least_redundancy) {
        bytes = alike.iter().map(|task| bytes_left(task)).fold(bytes, u64::saturating_add);
        for task in alike.iter_mut().filter(|task| task.bytes_per_second > 0) {
            task.seconds_left = bytes.div_ceil(rate);
        }
    }
}

/// Adds the other janitors' reports on collection, garbage and tiering to the active janitor's tasks.
fn add_upkeep(
    tasks: &mut BTreeMap<(i32, u64), pb::JanitorTask>,
    chosen: &pb::RegisterJanitor,
    sharing: &[&pb::RegisterJanitor],
) {
    let others = sharing.iter().copied().filter(|report| report.boot != chosen.boot).collect::<Vec<_>>();
    if others.is_empty() {
        return;
    }
    let mut parts: BTreeMap<(i32, u64), Vec<TaskShareReport<'_>>> = BTreeMap::new();
    for (index, report) in [chosen].into_iter().chain(others.iter().copied()).enumerate() {
        for task in report.tasks.iter().filter(|task| is_upkeep(task)) {
            parts.entry((task.kind, task.about)).or_default().push(TaskShareReport {
                index,
                host: &report.host,
                task,
            });
        }
    }
    for ((kind, about), parts) in parts {
        let mut sum = pb::JanitorTask { kind, about, started_at: u64::MAX, ..Default::default() };
        // Only the active janitor creates snapshots. Snapshot figures from the others are left over from when
        // they were active.
        if let Some(own) = tasks.remove(&(kind, about)) {
            (sum.old_policies, sum.old_policies_total) = (own.old_policies, own.old_policies_total);
            sum.snapshots_missing = own.snapshots_missing;
        }
        for TaskShareReport { task, .. } in &parts {
            add(&mut sum, task);
            sum.files_pinned = sum.files_pinned.saturating_add(task.files_pinned);
            sum.bytes_pinned = sum.bytes_pinned.saturating_add(task.bytes_pinned);
            sum.seconds_left = sum.seconds_left.max(task.seconds_left);
            sum.seconds_late = sum.seconds_late.max(task.seconds_late);
            sum.falls_behind |= task.falls_behind;
        }
        // Admins rely on a pause, so it only counts once every janitor has reported it.
        sum.paused = parts.iter().filter(|part| part.task.paused).count() > others.len();
        sum.state = upkeep_state(&parts, sum.paused);
        tasks.insert((kind, about), sum);
    }
}

fn is_upkeep(task: &pb::JanitorTask) -> bool {
    matches!(task.kind(), JanitorTaskCollect | JanitorTaskGarbage | JanitorTaskTier)
}

/// Joins the janitors' status texts, each prefixed with its host. The text for a pause is the same for all,
/// so it appears once.
fn upkeep_state(parts: &[TaskShareReport<'_>], is_paused: bool) -> String {
    let mut speakers =
        parts.iter().filter(|part| !part.task.state.is_empty() && part.task.paused == is_paused);
    if is_paused {
        return speakers.next().map(|part| part.task.state.clone()).unwrap_or_default();
    }
    let states = speakers.take(SPEAKERS_MAX).map(|part| format!("{}: {}", part.host, part.task.state));
    states.collect::<Vec<_>>().join("; ")
}

/// Returns why a janitor other than the active one could not spread the blocks in its share of the files. A
/// state with a span count is ignored, because it is left over from when that janitor was active.
fn spread_trouble(report: &pb::RegisterJanitor) -> Option<String> {
    let task = report.tasks.iter().find(|task| task.kind() == JanitorTaskSpread)?;
    let is_trouble = task.spans_total == 0 && !task.round_owed && !task.state.is_empty();
    is_trouble.then(|| format!("{}: {}", report.host, task.state))
}

/// Returns whether a task covers only the reporting janitor's share of the files.
fn is_divided(task: &pb::JanitorTask) -> bool {
    match task.kind() {
        JanitorTaskRepair => task.about != 0,
        kind => matches!(kind, JanitorTaskScrub | JanitorTaskRebalance),
    }
}

/// The report on a task from the janitor with share `index`.
struct TaskShareReport<'a> {
    index: usize,
    host: &'a str,
    task: &'a pb::JanitorTask,
}

/// Combines the janitors' reports on one task into a single report. `count` is the number of janitors that
/// have a share of the work.
fn whole(parts: &[TaskShareReport<'_>], count: usize) -> Option<pb::JanitorTask> {
    let (first, others) = parts.split_first()?;
    let mut task = first.task.clone();
    others.iter().for_each(|part| add(&mut task, part.task));
    let mut speaker = parts.iter().find(|part| !part.task.state.is_empty());
    match task.kind() {
        JanitorTaskRepair => {
            task.least_redundancy = least_redundancy(first, others);
            if task.least_redundancy == NOTHING_AT_RISK {
                task.bytes_per_second = 0;
            }
        }
        // For a scrub, the span counters count shards rather than spans, and the slowest janitor determines
        // the progress of the round.
        JanitorTaskScrub => {
            let slowest = parts.iter().min_by_key(|part| part.task.spans_done)?;
            (task.spans_done, task.spans_total) = (slowest.task.spans_done, slowest.task.spans_total);
            speaker = Some(slowest);
        }
        _ => {}
    }
    if let Some(TaskShareReport { host, task: part, .. }) = speaker.filter(|_| count > 1) {
        task.state = format!("{host}, 1 of {count} janitors: {}", part.state);
    }
    Some(task)
}

/// Merges the janitors' reports of the lowest remaining redundancy. Only the first janitor scans everything
/// on a disk, so only it can report that nothing is at risk. Any janitor can contradict that (RG-29).
fn least_redundancy(first: &TaskShareReport<'_>, others: &[TaskShareReport<'_>]) -> u32 {
    let tasks = || others.iter().chain([first]).map(|part| part.task);
    let at_risk = tasks().filter(|task| task.least_redundancy != NOTHING_AT_RISK);
    let unfinished = at_risk.filter(|task| task.spans_done < task.spans_total);
    unfinished.map(|task| task.least_redundancy).min().unwrap_or(match first.task.least_redundancy {
        NOTHING_AT_RISK if first.index > 0 => 0,
        least => least,
    })
}

fn add(sum: &mut pb::JanitorTask, task: &pb::JanitorTask) {
    sum.started_at = sum.started_at.min(task.started_at);
    for (sum, more) in [
        (&mut sum.spans_done, task.spans_done),
        (&mut sum.spans_total, task.spans_total),
        (&mut sum.spans_lost, task.spans_lost),
        (&mut sum.bytes_done, task.bytes_done),
        (&mut sum.bytes_total, task.bytes_total),
        (&mut sum.bytes_per_second, task.bytes_per_second),
    ] {
        *sum = sum.saturating_add(more);
    }
}

#[cfg(test)]
#[path = "shares_tests.rs"]
mod tests;
