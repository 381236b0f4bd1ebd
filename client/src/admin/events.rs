//! The cluster's event log and audit log.

use eggs_proto::names::mount_text;
use eggs_proto::{BlockServiceId, Time, pb};

use crate::Client;
use crate::error::Result;

/// One page of a list that is sorted newest first.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistoryPage<T> {
    pub items: Vec<T>,
    /// The value to pass as `before` to get the next older items. `None` on the last page.
    pub next: Option<u64>,
}

/// An entry in the cluster's event log.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterEvent {
    /// Sequence number, which increases in the order in which the events were stored.
    pub id: u64,
    pub at: Time,
    /// The kind of a [`Problem`], or one of `host_added`, `disks_added` and `upgraded`. Later versions may
    /// add kinds.
    pub kind: String,
    /// `info`, `warning` or `critical`.
    pub severity: &'static str,
    /// Whether this event marks the end of the problem with the same kind, host and disk.
    pub ended: bool,
    pub host: Option<String>,
    pub disk: Option<BlockServiceId>,
    /// A one-line, human-readable description.
    pub text: String,
}

/// A current problem of the cluster, or an operation in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// The kind of an `eggsctl doctor` finding, such as `host_down`, or the state `degraded` or
    /// `unavailable`.
    pub kind: String,
    pub host: Option<String>,
    pub disk: Option<BlockServiceId>,
    /// When the registry first noticed the problem.
    pub since: Time,
}

/// An audit log entry, which records a change to the cluster and who made it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuditEntry {
    pub id: u64,
    pub at: Time,
    /// The author of the change: a login name, `local user`, `cluster secret`, or `anybody` in an open
    /// cluster.
    pub user: String,
    /// The IP address that the request came from, if it is known.
    pub address: Option<String>,
    /// The name of the operation, such as `add_user`.
    pub operation: String,
    pub object: String,
    /// Whether the entry was added with [`Client::note_in_audit_log`]. If so, the user's program supplied the
    /// operation and the object.
    pub reported: bool,
}

impl<T> HistoryPage<T> {
    fn of(items: impl Iterator<Item = T>, next: u64) -> HistoryPage<T> {
        HistoryPage { items: items.collect(), next: (next != 0).then_some(next) }
    }
}

impl ClusterEvent {
    fn from_wire(event: pb::ClusterEvent) -> ClusterEvent {
        let severity = match event.severity() {
            pb::Severity::Info => "info",
            pb::Severity::Warning => "warning",
            pb::Severity::Critical => "critical",
        };
        let pb::ClusterEvent { id, at, kind, host, disk, ended, text, .. } = event;
        let host = (!host.is_empty()).then_some(host);
        let disk = (disk != 0).then_some(BlockServiceId(disk));
        ClusterEvent { id, at: Time(at), kind, severity, ended, host, disk, text }
    }
}

/// # Administration: events and the audit log
impl Client {
    /// Returns up to `limit` of the newest events with ids below `before`. `limit` is clamped to between 1
    /// and 500. The registry keeps the last 5,000 events.
    pub async fn events(&self, before: Option<u64>, limit: u32) -> Result<HistoryPage<ClusterEvent>> {
        let list = pb::ListEvents { before: before.map_or(0, |id| id.max(1)), limit };
        let page = self.shared.ask_registry(list).await?;
        Ok(HistoryPage::of(page.events.into_iter().map(ClusterEvent::from_wire), page.next))
    }

    /// Returns the current problems, oldest first. A problem is listed a few seconds after the cluster map
    /// shows it.
    pub async fn problems(&self) -> Result<Vec<Problem>> {
        let list = self.shared.ask_registry(pb::ListProblems {}).await?;
        let events = list.events.into_iter().map(ClusterEvent::from_wire);
        Ok(events
            .map(|ClusterEvent { kind, host, disk, at, .. }| Problem { kind, host, disk, since: at })
            .collect())
    }

    /// Returns a page of the audit log, with the same paging as [`events`](Self::events). The log keeps the
    /// last 10,000 changes by cluster admins and the last 10,000 by other users. In a closed cluster, only
    /// admins may read it.
    pub async fn audit_log(&self, before: Option<u64>, limit: u32) -> Result<HistoryPage<AuditEntry>> {
        let list = pb::ListAudit { before: before.map_or(0, |id| id.max(1)), limit };
        let page = self.shared.ask_registry(list).await?;
        let entry = |pb::AuditEntry { id, at, user, address, operation, object, reported, .. }| {
            let address = (!address.is_empty()).then_some(address);
            AuditEntry { id, at: Time(at), user, address, operation, object, reported }
        };
        Ok(HistoryPage::of(page.entries.into_iter().map(entry), page.next))
    }

    /// Records a change made by this client in the audit log, under the client's own name. Changes to the
    /// registry are recorded automatically. `operation` is a single word such as `set_quota`, and a long
    /// `object` is truncated. In a closed cluster, only admins may call this.
    pub async fn note_in_audit_log(&self, operation: &str, object: &str) -> Result<()> {
        let note = pb::NoteChange {
            operation: operation.to_owned(),
            object: mount_text(object.as_bytes()),
            ..Default::default()
        };
        self.shared.ask_registry(note).await.map(drop)
    }

    /// Records a change to a shard in the audit log, unless the shard has already recorded it. From feature
    /// level 4 on, shards record the changes made by logins in a closed cluster. Errors are ignored, because
    /// the change has been made even if the log entry is lost.
    #[doc(hidden)]
    pub async fn note_unless_recorded(&self, operation: &str, object: &str) {
        let is_recorded =
            self.shared.map().has_level_0_4_0 && self.is_closed() && self.shared.options.secret.is_none();
        if !is_recorded {
            let _ = self.note_in_audit_log(operation, object).await;
        }
    }
}
