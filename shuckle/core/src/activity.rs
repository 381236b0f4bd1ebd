//! Activity that busy clients have reported for their latest period, for `eggsctl top`.
//!
//! Any client may report, so the list is bounded and never stored, like the list of mounts (RG-23).

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::limits::{ACTIVITY_PERIOD, MESSAGE_BYTES_MAX, MOUNT_TEXT_BYTES_MAX};
use eggs_proto::{RegistryError, ServiceError, Time, pb};

use crate::health::{Step, registered};
use crate::history::busiest::Busiest;
use crate::machine::RequestAbort;
use crate::validate;

/// Maximum number of listed clients. Reports from further clients are dropped.
const CLIENTS_MAX: usize = 4096;
/// How long a report stays listed. A busy client sends its next report within this time.
const LISTED_FOR: Duration = ACTIVITY_PERIOD.saturating_add(Duration::from_secs(1));
// All reports must fit in one reply. Each has three strings, and numbers that take less space than a fourth
// string.
const _: () = assert!(CLIENTS_MAX * 4 * MOUNT_TEXT_BYTES_MAX <= MESSAGE_BYTES_MAX);

/// The latest report of each client, with its time. The key includes the user, so that one user cannot
/// replace another's report.
#[derive(Debug, Default)]
pub(crate) struct Activities {
    reports: BTreeMap<(String, u64), (pb::Activity, Time)>,
    pruned_at: Time,
    last_hour: Busiest,
}

impl Activities {
    pub(crate) fn report(&mut self, op: &pb::ReportActivity, now: Time) -> Result<Step, RequestAbort> {
        let activity = op.activity.as_ref().filter(|activity| activity.period_us > 0);
        let activity = activity.ok_or_else(|| RegistryError::Malformed.with("no period of activity"))?;
        for (what, text) in [("host", &activity.host), ("program", &activity.name), ("user", &activity.user)]
        {
            validate::text(what, text, MOUNT_TEXT_BYTES_MAX)?;
        }
        if now.since(self.pruned_at) >= LISTED_FOR {
            self.prune(now);
        }
        self.last_hour.add(activity, now);
        let key = (activity.user.clone(), op.client);
        if self.reports.len() < CLIENTS_MAX || self.reports.contains_key(&key) {
            self.reports.insert(key, (activity.clone(), now));
        }
        Ok(registered())
    }

    pub(crate) fn list(&mut self, op: pb::ListActivity, now: Time) -> pb::Activities {
        if op.last_hour {
            return self.last_hour.list(now);
        }
        self.prune(now);
        pb::Activities { activities: self.reports.values().map(|(activity, _)| activity.clone()).collect() }
    }

    fn prune(&mut self, now: Time) {
        self.reports.retain(|_, (_, at)| now.since(*at) < LISTED_FOR);
        self.pruned_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(client: u64, user: &str, errors: u64) -> pb::ReportActivity {
        let activity = pb::Activity { user: user.to_owned(), period_us: 1, errors, ..Default::default() };
        pb::ReportActivity { client, activity: Some(activity) }
    }

    #[test]
    fn latest_report_of_each_client_is_listed_until_it_expires() {
        let mut activities = Activities::default();
        let start = Time(1);
        for op in [report(1, "ann", 1), report(1, "ann", 2), report(1, "bob", 3)] {
            activities.report(&op, start).unwrap();
        }
        let listed =
            activities.list(pb::ListActivity::default(), start.saturating_add(ACTIVITY_PERIOD)).activities;
        assert_eq!(listed.iter().map(|activity| activity.errors).collect::<Vec<_>>(), [2, 3]);
        assert_eq!(
            activities.list(pb::ListActivity::default(), start.saturating_add(LISTED_FOR)).activities,
            []
        );
    }

    #[test]
    fn list_is_bounded_and_rejects_malformed_reports() {
        let mut activities = Activities::default();
        let start = Time(1);
        assert!(activities.report(&pb::ReportActivity::default(), start).is_err());
        assert!(activities.report(&report(1, "a\n", 0), start).is_err());
        for client in 0..=CLIENTS_MAX as u64 {
            activities.report(&report(client, "ann", 0), start).unwrap();
        }
        assert_eq!(activities.reports.len(), CLIENTS_MAX);
        activities.report(&report(0, "bob", 0), start.saturating_add(LISTED_FOR)).unwrap();
        assert_eq!(activities.reports.len(), 1);
    }
}
