//! Events: when problems begin and end, and what was added to the cluster.
//!
//! A problem has a row while it lasts, so a new leader repeats no event and knows when the problem began. A
//! problem begins once two consecutive checks have found it, and ends once it has been absent for a quiet
//! period. That period doubles each time the problem returns, so a flapping disk causes a few events and then
//! counts as one long problem.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::{Message, Time, pb};

use super::problems::{self, Key, Problems};
use super::ring::Ring;
use crate::schema;

const EVENTS: Ring = Ring { tag: schema::EVENTS, rows_max: 5000 };
/// Maximum number of stored problems. Further problems wait until a row is free.
const PROBLEMS_MAX: usize = 4096;
/// Maximum number of events in one command. The rest follow with the next check.
const EVENTS_PER_LOOK_MAX: usize = 256;
/// How long a problem must be absent before it ends for the first time.
const CALM_MIN: Duration = Duration::from_secs(2);
/// Upper limit of the quiet period for a problem that keeps returning.
const CALM_MAX: Duration = Duration::from_secs(30 * 60);
/// A problem that comes back later than this counts as a new one.
const REMEMBERED_FOR: Duration = Duration::from_secs(60 * 60);

/// The leader's observations of one problem.
#[derive(Debug)]
struct ProblemObservation {
    is_present: bool,
    /// When `is_present` last changed, on the monotonic clock and in cluster time.
    changed: (Time, Time),
    /// How many times the problem has ended.
    ends: u32,
}

#[derive(Debug, Default)]
pub(crate) struct ProblemWatcher(BTreeMap<Key, ProblemObservation>);

impl ProblemWatcher {
    /// Checks the map, and returns the begin and end events that must be stored.
    pub(super) fn look(
        &mut self,
        view: &dyn Table,
        map: &pb::ClusterMapReply,
        now: Time,
        time: Time,
    ) -> Result<Vec<pb::ClusterEvent>, TableError> {
        let open: Problems =
            schema::problems(view)?.into_iter().map(|row| (problems::key(&row), row)).collect();
        let present = problems::find(map, &open);
        for key in present.keys().chain(open.keys()) {
            if !self.0.contains_key(key) {
                self.0.insert(
                    key.clone(),
                    ProblemObservation { is_present: true, changed: (now, time), ends: 0 },
                );
            }
        }
        let mut events = Vec::new();
        let mut room = PROBLEMS_MAX.saturating_sub(open.len());
        for (key, seen) in &mut self.0 {
            if seen.is_present != present.contains_key(key) {
                (seen.is_present, seen.changed) = (!seen.is_present, (now, time));
            }
            let lasted = now.since(seen.changed.0);
            let at = seen.changed.1.0;
            let calm = CALM_MIN.saturating_mul(2u32.saturating_pow(seen.ends)).min(CALM_MAX);
            match (present.get(key), open.get(key)) {
                _ if events.len() >= EVENTS_PER_LOOK_MAX => {}
                (Some(problem), None) if room > 0 && (!lasted.is_zero() || problems::is_certain(problem)) => {
                    room -= 1;
                    events.push(pb::ClusterEvent { at, ..problem.clone() });
                }
                (None, Some(problem)) if lasted >= calm => {
                    seen.ends += 1;
                    let text = problems::ending(problem, map, &present);
                    let severity = pb::Severity::Info.into();
                    events.push(pb::ClusterEvent { at, ended: true, text, severity, ..problem.clone() });
                }
                _ => {}
            }
        }
        self.0.retain(|key, seen| {
            seen.is_present
                || open.contains_key(key)
                || seen.ends > 0 && now.since(seen.changed.0) < REMEMBERED_FOR
        });
        // Among events at the same time, sort causes before the change of cluster state that follows from
        // them.
        events.sort_by_key(|event| (event.at, problems::is_state(event)));
        Ok(events)
    }

    /// Returns the stored problems, oldest first, except those that were absent at the last check.
    pub(crate) fn problems(&self, view: &dyn Table) -> Result<pb::ClusterEvents, TableError> {
        let mut events = schema::problems(view)?;
        events.retain(|row| self.0.get(&problems::key(row)).is_none_or(|seen| seen.is_present));
        events.sort_by_key(|row| row.at);
        Ok(pb::ClusterEvents { events, next: 0 })
    }
}

pub(crate) fn list(view: &dyn Table, op: pb::ListEvents) -> Result<pb::ClusterEvents, TableError> {
    let (events, next) = EVENTS.page(view, op.before, op.limit)?;
    Ok(pb::ClusterEvents { events, next })
}

/// Begins or ends a problem. A duplicate changes nothing, because a leader may log an event again before the
/// first copy is applied.
pub(super) fn store(tx: &mut Tx<'_>, event: pb::ClusterEvent) -> Result<(), TableError> {
    let key = schema::problem_key(&event);
    match (event.ended, tx.get(&key)?.is_some()) {
        (false, false) => tx.put(key, event.encode_to_vec())?,
        (true, true) => tx.delete(key)?,
        _ => return Ok(()),
    }
    if event.text.is_empty() { Ok(()) } else { EVENTS.push(tx, |id| pb::ClusterEvent { id, ..event }) }
}

/// Adds the event of a command that is being applied, if the cluster keeps a history. `host` may be empty.
pub(crate) fn happened(
    tx: &mut Tx<'_>,
    time: Time,
    kind: &str,
    host: &str,
    text: String,
) -> Result<(), TableError> {
    if !super::is_stored(tx)? {
        return Ok(());
    }
    let kind = kind.to_owned();
    let host = host.to_owned();
    EVENTS.push(tx, |id| pb::ClusterEvent { id, at: time.0, kind, host, text, ..Default::default() })
}
