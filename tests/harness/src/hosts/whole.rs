//! Waits until a cluster of [`Hosts`] has recovered from its start, or from a fault.

use std::time::Duration;

use eggs_client::{Client, Options};

use super::Hosts;
use super::layout::has_store;
use crate::command::PAUSE_MAX;
use crate::{TOO_LONG, runtime};

/// Maximum age of a recent heartbeat. Heartbeats are sent every second.
const HEARTBEAT_AGE_MAX: Duration = Duration::from_millis(2500);
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of entries by which a follower may lag its leader and still count as caught up. This allows for
/// heartbeats being a second old.
const BEHIND_MAX: u64 = 5000;

impl Hosts {
    /// Waits until every group has a leader and all its replicas, the replicas have caught up, and every disk
    /// is up.
    ///
    /// # Panics
    /// If this times out.
    pub fn wait_until_whole(&self) {
        let mut last = String::new();
        let deadline = std::time::Instant::now() + 2 * TOO_LONG;
        while !self.is_whole(&mut last) {
            assert!(std::time::Instant::now() < deadline, "the cluster does not become whole:\n{last}");
            std::thread::sleep(PAUSE_MAX);
        }
    }

    fn is_whole(&self, last: &mut String) -> bool {
        let outcome = self.on_client(|| self.ctl().run(["status", "--check", "--timeout", "5s"]));
        *last = format!("{}{}", outcome.text(), outcome.stderr);
        if outcome.code != Some(0) && !self.only_lacks_a_janitor() {
            return false;
        }
        // After a fault, the registry reports the earlier state for a while, so check that it lists the
        // current stores.
        match self.on_client(|| runtime().block_on(self.find_stale_state())) {
            Some(what) => {
                last.push_str(&what);
                false
            }
            None => true,
        }
    }

    /// Returns whether the only problem is exposed files with no janitor running. These hosts have no
    /// janitor, so files written while one host was offline stay exposed.
    fn only_lacks_a_janitor(&self) -> bool {
        let report = |command: &str| -> serde_json::Value {
            let outcome = self.on_client(|| self.ctl().run([command, "--json", "--timeout", "5s"]));
            serde_json::from_slice(&outcome.stdout).unwrap_or_default()
        };
        let status = report("status");
        let reasons = status["reasons"].as_array().map(Vec::as_slice);
        matches!(reasons, Some([only]) if only["kind"] == "exposed")
            && report("repairs").get("janitor").is_some_and(|janitor| janitor["alive"] != true)
    }

    /// Describes a difference between the cluster map and the actual state, if there is one.
    async fn find_stale_state(&self) -> Option<String> {
        let shuckle = self.shuckles();
        let secret = self.client_secret();
        let options = Options { shuckle, secret, timeout: SHORT_TIMEOUT, ..Options::default() };
        let map = match Client::connect(options).await {
            Ok(client) => client.cluster_map().await,
            Err(error) => Err(error),
        };
        let map = match map {
            Ok(map) => map,
            Err(error) => return Some(error.to_string()),
        };
        let running = self.running.keys().filter(|(_, part)| has_store(part));
        let now: Vec<u64> = running
            .map(|(host, part)| u64::from_str_radix(&self.store(*host, part), 16).expect("a store"))
            .collect();
        let is_heard_of = |id: &u64| {
            let fresh = |at: u64| {
                map.now.saturating_sub(at) < u64::try_from(HEARTBEAT_AGE_MAX.as_nanos()).unwrap_or(0)
            };
            map.stores.iter().any(|store| store.id == *id && store.alive && fresh(store.last_seen))
        };
        if let Some(silent) = now.iter().find(|id| !is_heard_of(id)) {
            return Some(format!("store {silent:016x} sends no heartbeats"));
        }
        let behind = |place: &eggs_proto::pb::GroupPlace| {
            let reached = |progress: &eggs_proto::pb::ReplicaProgress| {
                progress.matched_index + BEHIND_MAX >= place.applied_index
            };
            !place.voters.iter().all(|voter| now.contains(voter)) || !place.progress.iter().all(reached)
        };
        map.groups.iter().find(|place| behind(place)).map(|place| format!("{place:?}"))
    }
}
