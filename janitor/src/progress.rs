//! Human-readable status of the janitor's tasks, sent to the registry with every heartbeat.

use std::collections::BTreeMap;

use eggs_janitor_core::throttle::Rate;
use eggs_proto::{Time, pb};
use parking_lot::Mutex;
use pb::JanitorTaskKind as Kind;

/// Maximum number of tasks sent to the registry. The most urgent ones are sent.
const TASKS_REPORTED_MAX: usize = 128;
/// A rate below this counts as 0. Otherwise the rate of an idle task would change for a long time, and every
/// change is sent to all watchers.
const RATE_MIN: u64 = 1000;
/// Maximum length of a task's state text.
const STATE_BYTES_MAX: usize = 300;

#[derive(Debug, Default)]
pub(crate) struct Board {
    tasks: Mutex<BTreeMap<(i32, u64), TrackedTask>>,
    /// For each offline disk, when its repair will begin.
    pub outlooks: Mutex<Vec<pb::RepairOutlook>>,
}

#[derive(Debug)]
struct TrackedTask {
    task: pb::JanitorTask,
    rate: Rate,
}

impl Board {
    /// Updates a task, starting it at `now` if it does not exist.
    pub fn update(&self, kind: Kind, about: u64, now: Time, change: impl FnOnce(&mut pb::JanitorTask)) {
        change_in(&mut self.tasks.lock(), kind, about, now, change);
    }

    /// Updates the task for repair in general, as opposed to one disk. The task is removed once it has
    /// nothing to report.
    pub fn repair_on_the_whole(&self, now: Time, change: impl FnOnce(&mut pb::JanitorTask)) {
        let (mut tasks, kind) = (self.tasks.lock(), Kind::JanitorTaskRepair);
        change_in(&mut tasks, kind, 0, now, change);
        let quiet = |entry: &TrackedTask| entry.task.state.is_empty() && entry.task.spans_lost == 0;
        tasks.retain(|&at, entry| at != (i32::from(kind), 0) || !quiet(entry));
    }

    pub fn say(&self, kind: Kind, about: u64, now: Time, state: impl std::fmt::Display) {
        let state = state.to_string();
        self.update(kind, about, now, |task| task.state = state);
    }

    /// Resets a task's rate. Use this when the remaining work cannot be done now, so that no finishing time
    /// is estimated from the former rate.
    pub fn stand_still(&self, kind: Kind, about: u64, now: Time) {
        if let Some(entry) = self.tasks.lock().get_mut(&(kind.into(), about)) {
            entry.rate = new_rate(kind, now);
        }
    }

    /// Removes the tasks of a kind whose subject `keep` rejects.
    pub fn retain(&self, kind: Kind, keep: impl Fn(u64) -> bool) {
        self.tasks.lock().retain(|&(of, about), _| of != i32::from(kind) || keep(about));
    }

    /// Returns the tasks, the most urgent first.
    pub fn tasks(&self, now: Time) -> Vec<pb::JanitorTask> {
        let mut tasks: Vec<pb::JanitorTask> = self
            .tasks
            .lock()
            .values_mut()
            .map(|entry| pb::JanitorTask {
                bytes_per_second: Some(entry.rate.per_second(now))
                    .filter(|&rate| rate >= RATE_MIN)
                    .unwrap_or(0),
                ..entry.task.clone()
            })
            .collect();
        tasks.sort_by_key(|task| (task.kind, task.least_redundancy, task.about));
        tasks.truncate(TASKS_REPORTED_MAX);
        tasks
    }
}

fn change_in(
    tasks: &mut BTreeMap<(i32, u64), TrackedTask>,
    kind: Kind,
    about: u64,
    now: Time,
    change: impl FnOnce(&mut pb::JanitorTask),
) {
    let entry = tasks.entry((kind.into(), about)).or_insert_with(|| {
        let task =
            pb::JanitorTask { kind: kind.into(), about, started_at: now.0, ..pb::JanitorTask::default() };
        TrackedTask { task, rate: new_rate(kind, now) }
    });
    let before = entry.task.bytes_done;
    change(&mut entry.task);
    // The registry refuses a heartbeat with texts that are too long, and would then consider this janitor
    // offline.
    entry.task.state = one_line(&entry.task.state);
    entry.rate.add(entry.task.bytes_done.saturating_sub(before), now);
}

fn new_rate(kind: Kind, now: Time) -> Rate {
    if kind == Kind::JanitorTaskRepair { Rate::steady(now) } else { Rate::new(now) }
}

fn one_line(text: &str) -> String {
    let text: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    text[..text.floor_char_boundary(STATE_BYTES_MAX)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overall_repair_task_is_removed_when_empty() {
        let board = Board::default();
        board.update(Kind::JanitorTaskRepair, 7, Time(1), |_| {});
        board.repair_on_the_whole(Time(1), |task| task.state = "2 disks are away".into());
        board.repair_on_the_whole(Time(2), |task| task.spans_lost = 3);
        board.repair_on_the_whole(Time(3), |task| task.state.clear());
        let told = |board: &Board| -> Vec<(u64, u64)> {
            board.tasks(Time(4)).iter().map(|task| (task.about, task.spans_lost)).collect()
        };
        assert_eq!(told(&board), [(0, 3), (7, 0)]);
        board.repair_on_the_whole(Time(5), |task| task.spans_lost = 0);
        assert_eq!(told(&board), [(7, 0)]);
    }

    #[test]
    fn tasks_are_reported_with_their_rate_until_removed() {
        let board = Board::default();
        let second = 1_000_000_000;
        board.update(Kind::JanitorTaskRepair, 7, Time(second), |task| task.bytes_total = 100_000);
        board.update(Kind::JanitorTaskRepair, 7, Time(2 * second), |task| task.bytes_done = 50_000);
        board.say(Kind::JanitorTaskScrub, 0, Time(2 * second), "a\nb");
        board.update(Kind::JanitorTaskRestripe, 0, Time(2 * second), |task| task.state = "/x\n".repeat(500));
        assert_eq!(board.tasks(Time(2 * second))[0].bytes_per_second, 0, "too early to say");
        let tasks = board.tasks(Time(11 * second));
        assert_eq!((tasks[0].bytes_per_second / 1000, tasks[0].started_at), (4, second));
        assert_eq!(tasks[1].state, "a b");
        board.stand_still(Kind::JanitorTaskRepair, 7, Time(11 * second));
        assert_eq!(board.tasks(Time(22 * second))[0].bytes_per_second, 0);
        assert!(tasks[2].state.len() <= STATE_BYTES_MAX && tasks[2].state.starts_with("/x /x "));
        board.retain(Kind::JanitorTaskRepair, |about| about != 7);
        board.retain(Kind::JanitorTaskScrub, |_| false);
        board.retain(Kind::JanitorTaskRestripe, |_| false);
        assert!(board.tasks(Time(23 * second)).is_empty());
        assert!(one_line(&"é".repeat(500)).len() <= STATE_BYTES_MAX);
    }
}
