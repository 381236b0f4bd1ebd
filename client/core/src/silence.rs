//! Determines whether block writes are waiting because their host is unresponsive, or only because a disk is
//! busy or the network is slow (CL-20).
//!
//! The duration of a write does not distinguish these cases. A host with waiting blocks is therefore sent a
//! *probe*, a request that needs no disk access and is sent separately from the blocks. The host counts as
//! *silent* (unresponsive) once another host has answered a probe that was sent [`SILENT_AFTER`] later than
//! its own. A slow network or a stalled client delays all probes, so neither makes a host silent.
//!
//! A host stays silent until it answers a probe. Memory use is a few words per host.

use std::collections::BTreeMap;
use std::time::Duration;

/// Interval at which the driver checks the waiting blocks. Blocks that are written faster than this cause no
/// probe.
pub const LOOK_EVERY: Duration = Duration::from_millis(200);
/// A host counts as unresponsive (silent) once another host has answered a probe that was sent this much
/// later. Together with the wait for the next check, this gives a host as much time as followers give a
/// leader before they elect a new one.
const SILENT_AFTER: Duration = Duration::from_millis(600);
/// Interval between probes of a host that is unresponsive (silent) or has failed more than [`QUICK_RETRIES`]
/// probes.
const LONG_PAUSE: Duration = Duration::from_secs(1);
const QUICK_RETRIES: u32 = 5;
/// Maximum number of disks on unresponsive hosts that a request lists per span, so that a batch of requests
/// fits into one message.
const AVOIDED_MAX: usize = 512;

#[derive(Debug, Clone, Copy)]
struct Probe {
    /// When the first attempt of this probe was sent.
    since: Duration,
    failures: u32,
    is_silent: bool,
}

/// A client's view of which hosts are responsive. Times are measured from an arbitrary instant that the
/// driver chooses.
#[derive(Debug, Clone)]
pub struct Silences<H> {
    unanswered: BTreeMap<H, Probe>,
    /// The time of each host's last reply, if it arrived since the last check.
    answered: BTreeMap<H, Duration>,
}

impl<H> Default for Silences<H> {
    fn default() -> Self {
        Silences { unanswered: BTreeMap::new(), answered: BTreeMap::new() }
    }
}

impl<H: Ord + Clone> Silences<H> {
    /// Records that blocks have waited for the hosts in `awaited` for another [`LOOK_EVERY`]. Returns the
    /// hosts to probe, which may include one other host from `all` for comparison. The driver keeps probing
    /// each of them until it replies.
    pub fn look(&mut self, awaited: &[H], mut all: impl Iterator<Item = H>, now: Duration) -> Vec<H> {
        self.answered.retain(|_, at| now < *at + LOOK_EVERY);
        let mut probes = awaited.iter().filter_map(|host| self.unanswered.get(host));
        let is_overdue = probes.any(|probe| !probe.is_silent && probe.since + SILENT_AFTER <= now);
        let other = if is_overdue { all.find(|host| !self.unanswered.contains_key(host)) } else { None };
        let mut hosts = Vec::new();
        for host in awaited.iter().cloned().chain(other) {
            if !self.unanswered.contains_key(&host) && !self.answered.contains_key(&host) {
                self.unanswered.insert(host.clone(), Probe { since: now, failures: 0, is_silent: false });
                hosts.push(host);
            }
        }
        hosts
    }

    /// Records that `host` has replied to a probe, whatever the reply was.
    pub fn answered(&mut self, host: &H, now: Duration) {
        let Some(answered) = self.unanswered.remove(host) else { return };
        self.answered.insert(host.clone(), now);
        for other in self.unanswered.values_mut() {
            if answered.failures == 0 {
                other.is_silent |= other.since + SILENT_AFTER <= answered.since;
            } else if !answered.is_silent {
                // The client's own network may have been down, so restart the timers of the other hosts from
                // the end of their retry pause.
                other.since = now + LONG_PAUSE;
            }
        }
    }

    /// Records that a probe was not answered. Returns the delay before the next probe.
    pub fn failed(&mut self, host: &H) -> Duration {
        let Some(probe) = self.unanswered.get_mut(host) else { return LONG_PAUSE };
        probe.failures = probe.failures.saturating_add(1);
        if probe.is_silent || probe.failures > QUICK_RETRIES { LONG_PAUSE } else { LOOK_EVERY }
    }

    /// Stops probing a host that has left the cluster.
    pub fn forget(&mut self, host: &H) {
        self.unanswered.remove(host);
    }

    pub fn is_silent(&self, host: &H) -> bool {
        self.unanswered.get(host).is_some_and(|probe| probe.is_silent)
    }

    /// Returns the `disks` that are on unresponsive (silent) hosts, or an empty list if fewer than `needed`
    /// other disks would remain.
    pub fn avoided(&self, disks: impl Iterator<Item = (u64, H)>, needed: usize) -> Vec<u64> {
        if !self.unanswered.values().any(|probe| probe.is_silent) {
            return Vec::new();
        }
        let (silent, others): (Vec<_>, Vec<_>) = disks.partition(|(_, host)| self.is_silent(host));
        let most = if others.len() < needed { 0 } else { AVOIDED_MAX };
        silent.into_iter().take(most).map(|(disk, _)| disk).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTS: [u8; 3] = [0, 1, 2];
    const PROBE_TIMEOUT_MS: u64 = 2000;

    /// Simulates blocks that wait for host 0 for ten seconds. `answer` returns how many milliseconds a probe
    /// takes, given its host and send time, or `None` if it fails after `fails_after` milliseconds. Returns
    /// the times of the checks at which the host was silent, and the number of probes.
    fn watch(fails_after: u64, answer: impl Fn(u8, u64) -> Option<u64>) -> (Vec<u64>, usize) {
        let mut silences = Silences::default();
        let mut silent = Vec::new();
        let mut count = 0;
        // For each host, the time at which its probe was or will be sent.
        let mut probes: BTreeMap<u8, u64> = BTreeMap::new();
        for ms in 1..=10_000 {
            let now = Duration::from_millis(ms);
            probes.retain(|host, sent| {
                count += usize::from(*sent + 1 == ms);
                let is_answered = answer(*host, *sent).is_some_and(|took| *sent + took == ms);
                if is_answered {
                    silences.answered(host, now);
                } else if *sent + fails_after == ms {
                    *sent = ms + silences.failed(host).as_millis() as u64;
                }
                !is_answered
            });
            if ms % LOOK_EVERY.as_millis() as u64 == 0 {
                // Many writers check concurrently, and share the probes.
                for _ in 0..10 {
                    probes.extend(
                        silences.look(&[0], HOSTS.into_iter(), now).into_iter().map(|host| (host, ms)),
                    );
                }
                if silences.is_silent(&0) {
                    silent.push(ms);
                }
            }
        }
        (silent, count)
    }

    #[test]
    fn host_is_silent_after_one_second_until_it_replies() {
        let (silent, probes) = watch(PROBE_TIMEOUT_MS, |host, sent| (host != 0 || sent > 5000).then_some(1));
        assert_eq!(silent, (1000..=6200).step_by(200).collect::<Vec<_>>());
        assert!(probes < 20, "{probes} probes");
    }

    #[test]
    fn silence_is_detected_despite_second_silent_host_or_slow_network() {
        assert_eq!(watch(PROBE_TIMEOUT_MS, |host, _| (host == 2).then_some(1)).0.first(), Some(&1000));
        assert_eq!(watch(PROBE_TIMEOUT_MS, |host, _| (host != 0).then_some(1500)).0.first(), Some(&2400));
    }

    #[test]
    fn delay_affecting_all_hosts_marks_none_silent() {
        for took in [1, 500, 1900] {
            let (silent, probes) = watch(PROBE_TIMEOUT_MS, |_, _| Some(took));
            assert!(silent.is_empty() && probes <= 50, "{took} ms: {silent:?}, {probes} probes");
        }
        // The client's network is down for a while, and the first probe afterwards may go to any host.
        for back in (1500..8000).step_by(100) {
            let (silent, _) = watch(10, |_, sent| (sent >= back).then_some(1));
            assert!(silent.is_empty(), "back at {back}: {silent:?}");
        }
        let (silent, probes) = watch(10, |_, _| None);
        assert!(silent.is_empty() && probes <= 3 * 15, "it stays down: {silent:?}, {probes} probes");
    }

    #[test]
    fn silent_disks_are_avoided_only_if_enough_others_are_left() {
        let mut silences = Silences::default();
        let disks = || (0..6).map(|disk| (disk, HOSTS[disk as usize / 2]));
        silences.look(&[0], HOSTS.into_iter(), Duration::ZERO);
        assert_eq!(silences.look(&[0], HOSTS.into_iter(), SILENT_AFTER), [1]);
        assert!(silences.avoided(disks(), 4).is_empty());
        silences.answered(&1, SILENT_AFTER);
        assert_eq!((silences.avoided(disks(), 4), silences.avoided(disks(), 5)), (vec![0, 1], vec![]));
    }
}
