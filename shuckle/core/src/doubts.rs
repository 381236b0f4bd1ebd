//! Detects suspected clock jumps and restores (doubts) from heartbeats, and logs the commands that resolve
//! them (RG-43, ADR 0085). [`eggs_rules::doubt`] defines which work is suspended in the meantime.

use std::time::Duration;

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::limits::LEVEL_0_5_0;
use eggs_proto::text::utc_minute;
use eggs_proto::tiers::{LEADER_EPOCHS_MAX, is_bucket};
use eggs_proto::{Date, Message as _, RegistryError, ServiceError as _, Time, pb};
use eggs_rules::clock::{GAP_MAX, LEAD_MAX, SETTLING, STEP_MAX};
use eggs_rules::doubt::{self, DestructiveWork};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::health::{Health, Step, log};
use crate::history::events;
use crate::hosts::clock_off;
use crate::machine::{RequestAbort, conflict, founding};
use crate::stores::StoreHealth;
use crate::{SharedMap, level, list_pins, locked, schema};

/// Clocks that were set back by at most this much are trusted once they have settled. This covers a hardware
/// clock that runs in local time.
const SET_BACK_MAX: Duration = Duration::from_secs(24 * 3600);
/// Interval at which the current leader epoch is logged. It lets a bucket distinguish a running cluster from
/// an image of the cluster that is older than this.
const LEADER_EPOCH_INTERVAL: Duration = Duration::from_secs(300);
/// Maximum number of stored data directory fingerprints. The oldest are dropped first.
const FINGERPRINTS_MAX: usize = 64;

/// This leader's in-memory state for detecting clock jumps and restores. Times are on the registry's
/// monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct DoubtWatch {
    /// The current clock jump in seconds, and when it was first seen.
    jump: Option<(i64, Time)>,
    /// When the previous leader epoch began.
    leader_epoch_before: Option<u64>,
    leader_epoch_recorded_at: Time,
}

/// Converts nanoseconds to seconds, rounded to whole minutes so that small fluctuations do not change the
/// cluster map's version.
pub(crate) fn rounded_seconds(nanoseconds: i64) -> i64 {
    let seconds = nanoseconds / 1_000_000_000;
    (seconds + 30 * seconds.signum()) / 60 * 60
}

/// Returns whether the cluster automatically accepts a clock jump of `jump` seconds once it has settled.
pub(crate) fn is_plausible(jump: i64) -> bool {
    let most = if jump > 0 { GAP_MAX } else { SET_BACK_MAX };
    jump.unsigned_abs() <= most.as_secs()
}

/// Returns the median. For an even number of values, returns the greater of the two middle ones.
fn median<T: Ord + Copy>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut values = values.collect::<Vec<_>>();
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

impl Health {
    /// Adds suspected clock jumps and restores (doubts) to an otherwise complete cluster map.
    pub(crate) fn add_doubts(&self, meta: &pb::RegistryMetaRow, map: &mut pb::ClusterMapReply) {
        let now = Time(map.now);
        let on_time = self.heard_stores(now).filter(|store| !clock_off(store.clock_offset));
        let lead = median(on_time.map(|store| store.clock_lead))
            .filter(|&lead| Duration::from_nanos(lead) > LEAD_MAX);
        let gap = median(self.heard_stores(now).filter_map(|store| Some(store.clock?.gap_ns)));
        let seconds = |time: Option<u64>| rounded_seconds(time.unwrap_or(0).cast_signed()).unsigned_abs();
        let marks = self.birthmarks();
        let doubts = pb::Doubts {
            leap_seconds: self.leap_seconds(now),
            lead_seconds: seconds(lead),
            gap_seconds: seconds(gap),
            is_copy: is_copy(meta, &marks),
            is_unknown: marks.is_empty() && !meta.birthmarks.is_empty(),
        };
        map.doubts = (doubts != pb::Doubts::default()).then_some(doubts);
        map.collection_paused |= !doubt::all(map).is_empty();
    }

    /// Handles an admin's confirmation that the clocks are correct.
    pub(crate) fn trust_clock(&self, view: &dyn Table, now: Time) -> Result<Step, RequestAbort> {
        level::reached(view, LEVEL_0_5_0, "confirming the clocks is")?;
        let wall = self.common_wall(now)?;
        Ok(log(Command::ConfirmClock(wall.0)))
    }

    /// Returns the next command that the leader logs on its own: a settled clock jump, a new data directory,
    /// or its leader epoch.
    pub(crate) fn next_note(&mut self, view: &dyn Table, now: Time) -> Result<Option<Command>, TableError> {
        let Some(meta) = schema::meta(view)?.filter(|meta| meta.level >= LEVEL_0_5_0) else {
            return Ok(None);
        };
        if let Some(followed) = self.next_clock_note(view, &meta, now)? {
            return Ok(Some(Command::FollowClock(followed)));
        }
        let marks = self.birthmarks();
        if !is_copy(&meta, &marks) && marks.iter().any(|mark| !meta.birthmarks.contains(mark)) {
            return Ok(Some(Command::NoteBirthmarks(pb::Birthmarks { marks })));
        }
        self.next_leader_epoch(view, &meta, now)
    }

    /// Returns the next clock update to log. Downtime cannot be distinguished from a clock that is ahead, so
    /// snapshot and object locks are extended by the longest such gap until a time service confirms the
    /// clocks.
    fn next_clock_note(
        &mut self,
        view: &dyn Table,
        meta: &pb::RegistryMetaRow,
        now: Time,
    ) -> Result<Option<pb::FollowClock>, TableError> {
        let settled = self.settled_clock_jump(now);
        let clocks = self.heard_stores(now).filter_map(|store| store.clock).collect::<Vec<_>>();
        let sure = |clock: &pb::ClockReport| {
            clock.wall.saturating_sub_signed(clock.leap_ns).saturating_sub(clock.gap_ns)
        };
        let Some(sure_date) = clocks.iter().map(sure).min() else { return Ok(None) };
        let noted = meta.calendar.as_ref().map_or(0, |calendar| calendar.unconfirmed_ns);
        let gap = median(clocks.iter().map(|clock| clock.gap_ns)).unwrap_or(0);
        let jump = median(clocks.iter().map(|clock| clock.leap_ns)).filter(|_| settled.is_some());
        let mut unconfirmed_ns = noted.max(gap).max(jump.unwrap_or(0).max(0).cast_unsigned());
        let vouched = clocks.iter().filter(|clock| clock.is_synchronized && clock.leap_ns == 0);
        // Compare with all registered stores, because a new leader has only received heartbeats from the
        // first few.
        if unconfirmed_ns != 0
            && (2 * vouched.count() > schema::stores(view)?.len()
                || locked::lock_text(&list_pins(view, Time(sure_date))?).is_none())
        {
            unconfirmed_ns = 0;
        }
        let date = settled.map_or(0, |wall| wall.0);
        Ok((date != 0 || unconfirmed_ns != noted).then_some(pb::FollowClock { date, unconfirmed_ns }))
    }

    /// Returns the command that logs the leader epoch, if one is due. The epoch is refreshed only if there
    /// are buckets, since only buckets need to know how long an epoch has lasted.
    fn next_leader_epoch(
        &mut self,
        view: &dyn Table,
        meta: &pb::RegistryMetaRow,
        now: Time,
    ) -> Result<Option<Command>, TableError> {
        let last = meta.reigns.last().map_or(0, |reign| reign.began_at);
        let is_new = *self.doubts.leader_epoch_before.get_or_insert(last) == last;
        let mut reports = self.services.values().map(|service| &service.report);
        let is_due = is_new
            || now.since(self.doubts.leader_epoch_recorded_at) >= LEADER_EPOCH_INTERVAL
                && (reports.any(|report| is_bucket(report.storage_class, &report.path))
                    || !schema::exports(view)?.is_empty());
        if is_due {
            self.doubts.leader_epoch_recorded_at = now;
        }
        Ok(is_due.then_some(Command::NoteReign(is_new)))
    }

    /// Returns the wall time if a clock jump is plausible and has persisted. Pausing a virtual machine causes
    /// such a jump.
    fn settled_clock_jump(&mut self, now: Time) -> Option<Time> {
        let jump = self.leap_seconds(now);
        let is_same = |(known, _): &(i64, Time)| known.abs_diff(jump) <= STEP_MAX.as_secs();
        self.doubts.jump = (jump != 0).then(|| self.doubts.jump.filter(is_same).unwrap_or((jump, now)));
        self.doubts.jump.take_if(|(_, since)| is_plausible(jump) && now.since(*since) >= SETTLING)?;
        self.common_wall(now).ok()
    }

    /// Returns the size of the clock jump, or 0 unless a majority of stores have seen one.
    fn leap_seconds(&self, now: Time) -> i64 {
        let all = self.heard_stores(now).filter_map(|store| store.clock).collect::<Vec<_>>();
        let jumps = all.iter().map(|clock| clock.leap_ns).filter(|&jump| jump != 0).collect::<Vec<_>>();
        let are_most = 2 * jumps.len() > all.len();
        median(jumps.into_iter()).filter(|_| are_most).map_or(0, rounded_seconds)
    }

    /// Returns the wall time on which a majority of stores agree.
    fn common_wall(&self, now: Time) -> Result<Time, pb::Error> {
        let wall =
            |store: &StoreHealth| Some(Time(store.clock?.wall).saturating_add(now.since(store.last_seen)));
        let walls = self.heard_stores(now).filter_map(wall).collect::<Vec<_>>();
        let middle =
            median(walls.iter().copied()).ok_or_else(|| RegistryError::Busy.with("no host has reported"))?;
        let agree = walls.iter().filter(|wall| Duration::from_nanos(wall.0.abs_diff(middle.0)) <= STEP_MAX);
        if 2 * agree.count() > walls.len() {
            Ok(middle)
        } else {
            Err(conflict("the hosts' clocks do not agree: synchronize them first".to_owned()))
        }
    }

    fn heard_stores(&self, now: Time) -> impl Iterator<Item = &StoreHealth> {
        self.stores.keys().filter_map(move |&id| self.heard(id, now))
    }

    /// Returns the fingerprints of the data directories of the registry's stores.
    fn birthmarks(&self) -> Vec<u64> {
        let stores = self.stores.values().filter(|store| store.kind == pb::StoreKind::StoreShuckle);
        stores.map(|store| store.birthmark).filter(|&mark| mark != 0).take(FINGERPRINTS_MAX).collect()
    }
}

/// Returns whether none of the data directory fingerprints in `marks` is known, which means that the cluster
/// is a copy. When hosts are moved or replaced one at a time, a known directory always remains.
fn is_copy(meta: &pb::RegistryMetaRow, marks: &[u64]) -> bool {
    !meta.birthmarks.is_empty()
        && !marks.is_empty()
        && !marks.iter().any(|mark| meta.birthmarks.contains(mark))
}

impl SharedMap {
    /// Refuses a purge while a clock jump or restore is suspected.
    ///
    /// # Errors
    /// `Conflict`, with a description of the suspicion.
    pub fn check_purge(&self) -> Result<(), pb::Error> {
        let Some(doubt) = DestructiveWork::Purge.stopped_by(&self.whole) else { return Ok(()) };
        Err(conflict(format!(
            "nothing can be purged now, because {doubt}: `eggsctl status` shows how to continue"
        )))
    }
}

/// Returns the calendar for the reply to a heartbeat.
///
/// # Errors
/// If the table fails.
pub fn calendar(view: &dyn Table) -> Result<Option<pb::Calendar>, TableError> {
    Ok(schema::meta(view)?.and_then(|meta| meta.calendar))
}

/// Stamps a command with the date against which deadlines are checked, once all replicas honor that date.
///
/// # Errors
/// If the table fails.
pub fn dated(
    view: &dyn Table,
    command: pb::RegistryCommand,
    date: Option<Date>,
) -> Result<pb::RegistryCommand, TableError> {
    let Some(date) = date else { return Ok(command) };
    let is_obeyed = schema::meta(view)?.is_some_and(|meta| meta.level >= LEVEL_0_5_0);
    Ok(pb::RegistryCommand { date: if is_obeyed { date.0 } else { 0 }, ..command })
}

pub(crate) fn follow_clock(tx: &mut Tx<'_>, time: Time, op: pb::FollowClock) -> Result<Reply, RequestAbort> {
    let date = Date(op.date);
    let reply = change(tx, |meta| meta.calendar.get_or_insert_default().unconfirmed_ns = op.unconfirmed_ns)?;
    if op.date == 0 {
        return Ok(reply);
    }
    change(tx, |meta| meta.calendar.get_or_insert_default().confirm(time, date))?;
    events::happened(
        tx,
        time,
        "clock_confirmed",
        "",
        format!("the cluster follows its clocks, which show {}", utc_minute(date.as_time())),
    )?;
    Ok(reply)
}

pub(crate) fn record_fingerprints(tx: &mut Tx<'_>, mut marks: Vec<u64>) -> Result<Reply, RequestAbort> {
    change(tx, |meta| {
        meta.birthmarks.retain(|known| !marks.contains(known));
        marks.append(&mut meta.birthmarks);
        marks.truncate(FINGERPRINTS_MAX);
        meta.birthmarks = marks;
    })
}

pub(crate) fn record_leader_epoch(tx: &mut Tx<'_>, time: Time, is_new: bool) -> Result<Reply, RequestAbort> {
    change(tx, |meta| {
        let continued = meta.reigns.pop_if(|_| !is_new);
        meta.reigns
            .push(pb::Reign { began_at: continued.map_or(time.0, |reign| reign.began_at), noted_at: time.0 });
        if meta.reigns.len() > LEADER_EPOCHS_MAX {
            meta.reigns.remove(0);
        }
    })
}

/// Records that the cluster has lost changes, so that followers learn that they may have data that the
/// cluster no longer has.
pub(crate) fn note_loss(tx: &mut Tx<'_>, time: Time) -> Result<Reply, RequestAbort> {
    change(tx, |meta| {
        if meta.level >= LEVEL_0_5_0 {
            meta.went_back_at = time.0;
        }
    })
}

fn change(tx: &mut Tx<'_>, change: impl FnOnce(&mut pb::RegistryMetaRow)) -> Result<Reply, RequestAbort> {
    let mut meta = schema::meta(tx)?.ok_or_else(founding)?;
    change(&mut meta);
    tx.put(schema::META, meta.encode_to_vec())?;
    Ok(Reply::Registered(pb::Registered::default()))
}
