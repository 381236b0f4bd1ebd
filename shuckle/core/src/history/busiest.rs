//! Per-client sums of activity reports over roughly the last hour. Like the reports themselves, they are
//! bounded and never stored.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use eggs_proto::{Time, pb};

/// Length of the intervals (parts) into which the hour is divided. Activity sums expire one interval at a
/// time.
const PART: Duration = Duration::from_secs(600);
const HOUR: Duration = Duration::from_secs(3600);
/// When one interval's activity sums reach twice this many clients, only this many of the busiest are kept.
const CLIENTS_KEPT: usize = 256;

/// User, host, program name, and whether the client is a mount. Successive processes with the same name count
/// as one client.
type Client = (String, String, String, bool);
type Sums = BTreeMap<Client, pb::Activity>;

/// The activity sums of each interval, with its start time, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Busiest(VecDeque<(Time, Sums)>);

impl Busiest {
    /// Adds a validated report.
    pub(crate) fn add(&mut self, report: &pb::Activity, now: Time) {
        if self.0.back().is_none_or(|(began, _)| now.since(*began) >= PART) {
            self.0.retain(|(began, _)| now.since(*began) < HOUR);
            self.0.push_back((now, Sums::new()));
        }
        let Some((_, sums)) = self.0.back_mut() else { return };
        add(sums, report);
        if sums.len() >= 2 * CLIENTS_KEPT {
            busiest(std::mem::take(sums)).iter().for_each(|sum| add(sums, sum));
        }
    }

    /// Returns the sums of the last hour, busiest first.
    pub(crate) fn list(&self, now: Time) -> pb::Activities {
        let mut all = Sums::new();
        let parts = self.0.iter().filter(|(began, _)| now.since(*began) < HOUR);
        parts.flat_map(|(_, sums)| sums.values()).for_each(|sum| add(&mut all, sum));
        pb::Activities { activities: busiest(all) }
    }
}

fn add(sums: &mut Sums, report: &pb::Activity) {
    let pb::Activity { user, host, name, is_mount, .. } = report.clone();
    let client = (user.clone(), host.clone(), name.clone(), is_mount);
    let sum = sums.entry(client).or_insert(pb::Activity { user, host, name, is_mount, ..Default::default() });
    for (sum, more) in [
        (&mut sum.metadata_requests, report.metadata_requests),
        (&mut sum.block_requests, report.block_requests),
        (&mut sum.bytes_read, report.bytes_read),
        (&mut sum.bytes_written, report.bytes_written),
    ] {
        *sum = sum.saturating_add(more);
    }
    sum.cache.get_or_insert_default().add(&report.cache.unwrap_or_default());
}

fn busiest(sums: Sums) -> Vec<pb::Activity> {
    let mut sums: Vec<pb::Activity> = sums.into_values().collect();
    sums.sort_by_key(|sum| Reverse(sum.metadata_requests.saturating_add(sum.block_requests)));
    sums.truncate(CLIENTS_KEPT);
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busiest_clients_of_the_hour_survive_pruning() {
        let mut busiest = Busiest::default();
        let start = Time(1);
        let report =
            |name: String, block_requests| pb::Activity { name, block_requests, ..Default::default() };
        busiest.add(&report("busy".to_owned(), 5), start);
        for client in 0..5 * CLIENTS_KEPT {
            busiest.add(&report(client.to_string(), 1), start);
        }
        assert!(busiest.0[0].1.len() < 2 * CLIENTS_KEPT);
        busiest.add(&report("busy".to_owned(), 7), start.saturating_add(PART));
        let first = |after| {
            busiest.list(start.saturating_add(after)).activities.first().map(|sum| sum.block_requests)
        };
        assert_eq!([PART, HOUR, HOUR + PART].map(first), [Some(12), Some(7), None]);
    }
}
