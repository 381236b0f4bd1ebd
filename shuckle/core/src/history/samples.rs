//! Traffic and space per time step. The last hour is kept in the leader's memory, and the last month in rows.
//!
//! A heartbeat carries cumulative counts since its daemon started. The leader adds only the difference from
//! that process's previous heartbeat, so a restart of either side, a repeated heartbeat or a long silence
//! causes no spike.
//!
//! Each sample records how much of its step a leader observed, and rates are based on that. Whatever a failed
//! leader had not stored is therefore missing from both the counts and the time.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::limits::{ACTIVITY_PERIOD, EPOCH, STALE_AFTER};
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{Message, Time, flags, pb};

use super::forecast::{forecast, usable_bytes};
use crate::{Summary, schema, validate};

/// A series of equally long steps that ends with the current one.
struct SampleWindow {
    step_seconds: u32,
    steps: u32,
}

/// The sample window for the last hour. A step is ten heartbeats long, so that a steady load gives a flat
/// line.
const HOUR: SampleWindow = SampleWindow { step_seconds: 15, steps: 240 };
const MONTH: SampleWindow = SampleWindow { step_seconds: 3600, steps: 31 * 24 };
/// The current step is shown once it is this old, because all daemons and clients have reported by then.
const SHOWN_AFTER: Duration = ACTIVITY_PERIOD.saturating_add(Duration::from_secs(1));
/// Interval for storing monthly samples while data is flowing. This bounds what is lost when a leader fails.
const BUSY_STORED_EVERY: Duration = Duration::from_secs(60);
/// Interval for storing monthly samples in an idle cluster. A closed cluster logs its epochs at the same
/// rate.
const IDLE_STORED_EVERY: Duration = EPOCH;
/// Maximum number of daemons whose traffic is counted: all stores, plus the same number of processes with
/// disks.
const DAEMONS_MAX: usize = 2 * validate::STORES_MAX;

impl SampleWindow {
    fn step_ns(&self) -> u64 {
        u64::from(self.step_seconds) * 1_000_000_000
    }

    /// Returns the start of the step that contains `time`.
    fn step_of(&self, time: u64) -> u64 {
        time - time % self.step_ns()
    }

    /// Returns the start of the window whose last step contains `time`.
    fn start(&self, time: u64) -> u64 {
        self.step_of(time).saturating_sub(u64::from(self.steps - 1) * self.step_ns())
    }
}

#[derive(Debug, Default)]
pub(crate) struct SampleRecorder {
    /// The highest traffic counts of each daemon and the time of its last heartbeat, by its boot id.
    daemons: BTreeMap<u64, (pb::Traffic, Time)>,
    /// Traffic reported since the last call to `advance`.
    traffic: pb::Traffic,
    usage: Option<pb::Usage>,
    /// The part of the available space that layouts can use. Only the forecast needs it, so it is not stored.
    usable_bytes: Option<u64>,
    /// The time of the last call to `advance`, on the monotonic clock and in cluster time.
    advanced: Option<(Time, Time)>,
    hour: VecDeque<pb::Sample>,
    /// The part of the month's current step that is not stored yet.
    unstored: Option<pb::Sample>,
    /// Whether blocks were transferred or a client reported since a monthly sample was last stored.
    is_busy: bool,
}

impl SampleRecorder {
    /// Records the traffic counts in a request.
    pub(crate) fn note(&mut self, op: &Op, now: Time) {
        match op {
            Op::RegisterStore(op) => self.heard(op.boot, op.traffic.as_ref(), now),
            Op::RegisterBlockServices(op) => self.heard(op.boot, op.traffic.as_ref(), now),
            // Only clients know how many requests their caches served.
            Op::ReportActivity(pb::ReportActivity { activity: Some(activity), .. }) => {
                self.is_busy = true;
                self.traffic.add(&pb::Traffic { cache: activity.cache, ..Default::default() });
            }
            _ => {}
        }
    }

    fn heard(&mut self, boot: u64, counts: Option<&pb::Traffic>, now: Time) {
        let Some(counts) = counts else { return };
        if self.daemons.len() >= DAEMONS_MAX && !self.daemons.contains_key(&boot) {
            return;
        }
        let (highest, heard_at) = self.daemons.entry(boot).or_default();
        let mut new = counts.clone();
        new.subtract(highest);
        highest.add(&new);
        if !heard_at.is_unset() && now.since(*heard_at) < STALE_AFTER {
            self.is_busy |= new.block_latencies.iter().any(|&count| count > 0);
            self.traffic.add(&new);
        }
        *heard_at = now;
    }

    /// Records the space usage of the disks and buckets.
    pub(super) fn saw(&mut self, map: &pb::ClusterMapReply, summary: &Summary) {
        let buckets = map.block_services.iter().filter(|info| flags::is_bucket(info.flags));
        self.usable_bytes = usable_bytes(map);
        self.usage = Some(pb::Usage {
            used_bytes: summary.total.used_bytes,
            capacity_bytes: summary.total.capacity_bytes,
            available_bytes: summary.total.available_bytes,
            cloud_bytes: buckets.fold(0, |sum, info| sum.saturating_add(info.used_bytes)),
        });
    }

    /// Adds the new traffic to the current steps. Returns a partial monthly sample if one is due to be
    /// stored, or if `store` is set.
    pub(super) fn advance(&mut self, now: Time, time: Time, store: bool) -> Option<pb::Sample> {
        let traffic = Some(std::mem::take(&mut self.traffic));
        self.daemons.retain(|_, (_, heard_at)| now.since(*heard_at) < STALE_AFTER);
        let (before, _) = self.advanced.replace((now, time))?;
        // Skip the sample if the leader was paused for a long time, because it observed no traffic during the
        // pause.
        let covered = Some(now.since(before)).filter(|covered| *covered < STALE_AFTER)?;
        let part =
            pb::Sample { start: 0, covered_us: covered.as_micros() as u64, traffic, usage: self.usage };
        let empty = |range: SampleWindow| pb::Sample { start: range.step_of(time.0), ..Default::default() };

        if self.hour.back().is_none_or(|last| last.start < HOUR.step_of(time.0)) {
            self.hour.push_back(empty(HOUR));
            // Keep one extra step, because the current one may not be shown yet.
            self.hour.drain(..self.hour.len().saturating_sub(HOUR.steps as usize + 1));
        }
        self.hour.back_mut()?.add(&part);

        let ended = self.unstored.take_if(|sample| sample.start != MONTH.step_of(time.0));
        let unstored = self.unstored.get_or_insert_with(|| empty(MONTH));
        unstored.add(&part);
        let every = if self.is_busy { BUSY_STORED_EVERY } else { IDLE_STORED_EVERY };
        if ended.is_some() || !store && Duration::from_micros(unstored.covered_us) < every {
            return ended;
        }
        self.is_busy = false;
        self.unstored.take()
    }

    /// Answers a `ReadSamples` request.
    pub(crate) fn read(
        &self,
        view: &dyn Table,
        op: pb::ReadSamples,
        now: Time,
    ) -> Result<pb::Samples, TableError> {
        let time = self.advanced.map_or(now, |(_, time)| time).0;
        let (range, last, mut samples) = if op.month {
            (MONTH, time, self.month(view)?)
        } else {
            (HOUR, time.saturating_sub(SHOWN_AFTER.as_nanos() as u64), self.hour.iter().cloned().collect())
        };
        let start = range.start(last);
        samples.retain(|sample| (start..=last).contains(&sample.start));
        let forecast = op.month.then(|| forecast(&samples, self.usable_bytes)).flatten();
        Ok(pb::Samples { start, step_seconds: range.step_seconds, steps: range.steps, samples, forecast })
    }

    fn month(&self, view: &dyn Table) -> Result<Vec<pb::Sample>, TableError> {
        let mut samples = schema::samples(view)?;
        match (samples.last_mut(), &self.unstored) {
            (Some(last), Some(unstored)) if last.start == unstored.start => last.add(unstored),
            (_, unstored) => samples.extend(unstored.clone()),
        }
        Ok(samples)
    }
}

/// Adds a partial sample to the row of its step, and drops rows older than a month.
pub(super) fn store(tx: &mut Tx<'_>, part: &pb::Sample) -> Result<(), TableError> {
    let start = MONTH.step_of(part.start);
    let mut row = schema::sample(tx, start)?.unwrap_or(pb::Sample { start, ..Default::default() });
    row.add(part);
    tx.put(schema::sample_key(start), row.encode_to_vec())?;
    let first = schema::sample_key(0);
    let kept = schema::sample_key(MONTH.start(start));
    for (key, _) in tx.page(&first, &kept, MONTH.steps as usize)? {
        tx.delete(key)?;
    }
    Ok(())
}
