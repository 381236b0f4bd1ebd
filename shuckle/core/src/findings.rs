//! Rules that find problems in the cluster map, each with advice on what to do.
//!
//! `eggsctl status`, `eggsctl doctor`, the events, the metrics and the dashboard all render the list that
//! [`of`] returns, and have no rules of their own about the map. `doctor` adds the checks that only a client
//! can perform.

mod backups;
mod disks;
mod doubts;
mod drives;
mod exports;
mod groups;
mod hosts;
mod hot_shards;
pub(crate) mod janitor;
mod limits;
mod lost_directories;
mod network;
mod space;
mod spread;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use eggs_proto::{BlockServiceId, pb};
pub use groups::{QUORUM_ADVICE, without_registry};
use serde::Serialize;

use crate::{Kind, Reason, State, View, away};

/// Maximum number of items listed by name in a message. Further items are only counted.
const NAMED_MAX: usize = 4;

/// The kinds of findings that [`of`] returns. Each has a series in the metrics, even while nothing is found.
pub const KINDS: &[Kind] = &[
    Kind::HostDown,
    Kind::HostWithoutVote,
    Kind::ServiceDown,
    Kind::StoreProblem,
    Kind::DrainingHost,
    Kind::DrainedHost,
    Kind::ClockOff,
    Kind::ClockAhead,
    Kind::NetworkCut,
    Kind::LocalAddress,
    Kind::NotCreated,
    Kind::NoLeader,
    Kind::NewLeader,
    Kind::UnderReplicated,
    Kind::SingleReplica,
    Kind::SlowTransaction,
    Kind::NoDisks,
    Kind::DisksLost,
    Kind::DisksDown,
    Kind::HostReplaced,
    Kind::DiskErrors,
    Kind::DisksReadOnly,
    Kind::BadBlocks,
    Kind::DrainingDisk,
    Kind::DrainedDisk,
    Kind::RepairingDisk,
    Kind::RepairStuck,
    Kind::DataLost,
    Kind::NoRedundancy,
    Kind::Exposed,
    Kind::SpreadUnknown,
    Kind::NearlyFull,
    Kind::MetadataFull,
    Kind::CollectionBehind,
    Kind::CollectionPaused,
    Kind::SnapshotsMissing,
    Kind::NoJanitor,
    Kind::ExportBehind,
    Kind::DirectoryLost,
    Kind::ErasedBlocksKept,
    Kind::BackupLate,
    Kind::BackupOverdue,
    Kind::BackupPlaces,
    Kind::BackupIncomplete,
    Kind::DrillFailed,
    Kind::Restored,
    Kind::CheckingShards,
    Kind::HotShard,
    Kind::BlockLimit,
    Kind::QuotaNearlyFull,
    Kind::WithoutParity,
    Kind::Full,
    Kind::LowParity,
    Kind::LayoutTooWide,
    Kind::TooFewDrives,
    Kind::SlowDisk,
    Kind::ClockLeap,
    Kind::ClockSettling,
    Kind::Copy,
    Kind::NewerBackup,
    Kind::FollowerStopped,
    Kind::DiskUnverified,
    Kind::DiskNeeded,
    Kind::ParityOffered,
    Kind::FillingUp,
];

/// How urgent a finding is. The most urgent sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Requests fail, or data is lost or about to be.
    Critical,
    Warning,
    /// The cluster works, but perhaps not as its operator wants.
    Note,
}

/// One problem or note. Programs should use its kind, hosts and disks. The texts are human-readable only.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    pub kind: Kind,
    /// The kind in `status` and in events. It differs from `kind` for silent hosts and a lost quorum, because
    /// scripts rely on both.
    pub reason_kind: Kind,
    pub severity: Severity,
    /// The best state that the cluster can be in while it has this finding. Notes and early warnings leave it
    /// healthy.
    pub state: State,
    /// The affected hosts, or the hosts of the affected disks. Sorted.
    pub hosts: Vec<String>,
    pub disks: Vec<BlockServiceId>,
    /// The id of the affected export.
    pub export: Option<u64>,
    /// One line that says what is wrong.
    pub text: String,
    /// A short form of `text`, for headings.
    pub title: String,
    /// A description of what the cluster will do about the problem automatically.
    pub next: Option<String>,
    /// Advice for the operator. Indented lines are commands.
    pub advice: String,
    /// The first command to run from the advice.
    pub command: Option<String>,
}

impl Finding {
    /// Creates a finding that leaves the cluster healthy.
    pub fn new(
        kind: Kind,
        severity: Severity,
        text: impl Into<String>,
        advice: impl Into<String>,
    ) -> Finding {
        let text = text.into();
        Finding {
            kind,
            reason_kind: kind,
            severity,
            state: State::Healthy,
            hosts: Vec::new(),
            disks: Vec::new(),
            export: None,
            title: text.clone(),
            text,
            next: None,
            advice: advice.into(),
            command: None,
        }
    }

    fn degraded(kind: Kind, text: impl Into<String>, advice: impl Into<String>) -> Finding {
        Finding { state: State::Degraded, ..Finding::new(kind, Severity::Warning, text, advice) }
    }

    fn critical(kind: Kind, state: State, text: impl Into<String>, advice: impl Into<String>) -> Finding {
        Finding { state, ..Finding::new(kind, Severity::Critical, text, advice) }
    }

    /// Downgrades the finding to an early warning, unless `condition` holds.
    fn degrading_only_if(self, condition: bool) -> Finding {
        if condition { self } else { Finding { state: State::Healthy, ..self } }
    }

    #[must_use]
    pub fn with_command(self, command: impl Into<String>) -> Finding {
        Finding { command: Some(command.into()), ..self }
    }

    fn with_title(self, title: impl Into<String>) -> Finding {
        Finding { title: title.into(), ..self }
    }

    fn with_next(self, next: &str) -> Finding {
        Finding { next: Some(next.to_owned()), ..self }
    }

    fn on_hosts(self, hosts: impl IntoIterator<Item = impl Into<String>>) -> Finding {
        let hosts: BTreeSet<String> = hosts.into_iter().map(Into::into).collect();
        Finding { hosts: hosts.into_iter().collect(), ..self }
    }

    fn on_disks(mut self, disks: &[&pb::BlockServiceInfo]) -> Finding {
        self.disks = disks.iter().map(|info| BlockServiceId(info.id)).collect();
        self.on_hosts(disks.iter().map(|info| away::host(info)))
    }

    pub fn is_note(&self) -> bool {
        self.severity == Severity::Note
    }

    pub(crate) fn affects_health(&self) -> bool {
        self.state != State::Healthy
    }

    /// Converts the finding to its line in `status`, if it makes the cluster unhealthy.
    pub(crate) fn into_reason(self) -> Option<Reason> {
        self.affects_health().then(|| Reason::of(self.reason_kind, self.state, self.text))
    }
}

/// Returns all findings for the map, with the worst state first.
pub fn of(map: &pb::ClusterMapReply) -> Vec<Finding> {
    let view = View::new(map);
    let hosts = view.host_summaries();
    let mut found = janitor::find(map);
    found.extend(groups::find(&view));
    found.extend(hosts::find(&view, &hosts));
    found.extend(disks::find(map));
    found.extend(space::find(map));
    found.extend(hot_shards::find(map));
    found.extend(groups::slow_transaction(map));
    found.extend(network::local_addresses(map));
    found.extend(network::cut(map));
    found.extend(spread::exposed(map));
    found.extend(drives::find(map));
    // Findings that only say that something is not known yet are omitted when there are other problems, which
    // are usually the cause.
    if !found.iter().any(Finding::affects_health) {
        found.extend(spread::unknown(map));
    }
    if found.iter().all(|finding| !finding.affects_health() || finding.kind.is_planned()) {
        found.extend(network::new_leader(map, &hosts));
    }
    // Add export findings only now. An export problem causes neither an unknown spread nor a new leader, so
    // it must not suppress those two findings.
    found.extend(map.exports_behind.iter().map(exports::behind));
    found.extend(lost_directories::find(map));
    found.extend(limits::find(map));
    found.extend(backups::find(map));
    found.extend(doubts::find(map));
    if let Some(read_only) = doubts::read_only(map) {
        found.retain(|finding| {
            matches!(finding.kind, Kind::NoLeader | Kind::CheckingShards | Kind::DisksLost | Kind::DisksDown)
        });
        found.push(read_only);
    }
    found.sort_by_key(|finding| Reverse(finding.state));
    found
}

/// Returns the name of a kind in JSON, events and metrics, as in `host_down`.
pub fn name(kind: Kind) -> String {
    let mut name = String::new();
    for letter in format!("{kind:?}").chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

/// Joins the first few names, as in `a, b, c, d, …`.
fn names(all: &BTreeSet<&str>) -> String {
    let mut text = all.iter().take(NAMED_MAX).copied().collect::<Vec<_>>().join(", ");
    if all.len() > NAMED_MAX {
        text.push_str(", …");
    }
    text
}
