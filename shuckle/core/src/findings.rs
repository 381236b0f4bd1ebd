//! The rules that find problems in the cluster map, each with what to do about it.
//!
//! `eggsctl status`, `eggsctl doctor`, the events, the metrics and the dashboard all render the list that
//! [`of`] returns, and have no rules about the map of their own. `doctor` adds what only a client can find
//! out.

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

/// Things named one by one in a text; more are counted.
const NAMED_MAX: usize = 4;

/// The kinds that [`of`] returns. Each has a series in the metrics, also while nothing is found.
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

/// One problem or note. Programs go by its kind, hosts and disks; the texts are for people.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    pub kind: Kind,
    /// The kind in `status` and in events. It differs from `kind` for silent hosts and a lost quorum, because
    /// scripts rely on both.
    pub reason_kind: Kind,
    pub severity: Severity,
    /// The best state that the cluster can have with it. Notes and early warnings leave it healthy.
    pub state: State,
    /// The hosts that it is about, or that have its disks. Sorted.
    pub hosts: Vec<String>,
    pub disks: Vec<BlockServiceId>,
    /// The id of the export that it is about.
    pub export: Option<u64>,
    /// One line that says what is wrong.
    pub text: String,
    /// A short form of `text`, for headings.
    pub title: String,
    /// What the cluster does about it by itself.
    pub next: Option<String>,
    /// What to do. Lines that begin with blanks are commands.
    pub advice: String,
    /// The command of the advice to begin with.
    pub command: Option<String>,
}

impl Finding {
    /// A finding that leaves the cluster healthy.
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

    /// Makes it an early warning, unless the condition holds.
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

    /// Its line in `status`, if it is a reason why the cluster is not healthy.
    pub(crate) fn into_reason(self) -> Option<Reason> {
        self.affects_health().then(|| Reason::of(self.reason_kind, self.state, self.text))
    }
}

/// Everything that the map shows. Findings with the worst state come first.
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
    // What is only not known yet is left out beside other problems, which are mostly its cause.
    if !found.iter().any(Finding::affects_health) {
        found.extend(spread::unknown(map));
    }
    if found.iter().all(|finding| !finding.affects_health() || finding.kind.is_planned()) {
        found.extend(network::new_leader(map, &hosts));
    }
    // An export is the cause of neither, so it must not hide them.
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

/// The name that JSON, events and metrics have for a kind, as in `host_down`.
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

/// The first few, as in `a, b, c, d, …`.
fn names(all: &BTreeSet<&str>) -> String {
    let mut text = all.iter().take(NAMED_MAX).copied().collect::<Vec<_>>().join(", ");
    if all.len() > NAMED_MAX {
        text.push_str(", …");
    }
    text
}
