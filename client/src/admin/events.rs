//! What has happened to the cluster, and who has changed it.

use eggs_proto::names::mount_text;
use eggs_proto::{BlockServiceId, Time, pb};

use crate::Client;
use crate::error::Result;

/// A part of a list whose newest item comes first.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistoryPage<T> {
    pub items: Vec<T>,
    /// Pass this as `before` for the older items. `None` on the last page.
    pub next: Option<u64>,
}

/// Something that happened to the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterEvent {
    /// Counts up in the order in which the events were stored.
    pub id: u64,
    pub at: Time,
    /// That of a [`Problem`], or `host_added`, `disks_added` or `upgraded`. Later versions may add kinds.
    pub kind: String,
    /// `info`, `warning` or `critical`.
    pub severity: &'static str,
    /// The problem of this kind, host and disk is over.
    pub ended: bool,
    pub host: Option<String>,
    pub disk: Option<BlockServiceId>,
    /// One line for people.
    pub text: String,
}

/// Something that is wrong with the cluster now, or that is under way.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// The kind of a finding of `eggsctl doctor`, as in `host_down`, or the state `degraded` or `unavailable`.
    pub kind: String,
    pub host: Option<String>,
    pub disk: Option<BlockServiceId>,
    /// When the registry first saw it.
    pub since: Time,
}

/// A change that somebody has made to the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuditEntry {
    pub id: u64,
    pub at: Time,
    /// A login, `local user`, `cluster secret`, or `anybody` in an open cluster.
    pub user: String,
    /// The IP address that the request came from, if it is known.
    pub address: Option<String>,
    /// As in `add_user`.
    pub operation: String,
    pub object: String,
    /// It comes from [`Client::note_in_audit_log`], so operation and object are the words of the user's program.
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
    /// The newest events with ids below `before`: at most `limit`, which counts as 1 to 500. The registry keeps the last 5,000.
    pub async fn events(&self, before: Option<u64>, limit: u32) -> Result<HistoryPage<ClusterEvent>> {
        let list = pb::ListEvents { before: before.map_or(0, |id| id.max(1)), limit };
        let page = self.shared.ask_registry(list).await?;
        Ok(HistoryPage::of(page.events.into_iter().map(ClusterEvent::from_wire), page.next))
    }

    /// The present problems, the oldest first. A problem is listed a few seconds after the cluster map shows it.
    pub async fn problems(&self) -> Result<Vec<Problem>> {
        let list = self.shared.ask_registry(pb::ListProblems {}).await?;
        let events = list.events.into_iter().map(ClusterEvent::from_wire);
        Ok(events
            .map(|ClusterEvent { kind, host, disk, at, .. }| Problem { kind, host, disk, since: at })
            .collect())
    }

    /// As [`events`](Self::events), of the last 10,000 changes by the cluster's admins, and as many by others. A closed cluster answers only admins.
    pub async fn audit_log(&self, before: Option<u64>, limit: u32) -> Result<HistoryPage<AuditEntry>> {
        let list = pb::ListAudit { before: before.map_or(0, |id| id.max(1)), limit };
        let page = self.shared.ask_registry(list).await?;
        let entry = |pb::AuditEntry { id, at, user, address, operation, object, reported, .. }| {
            let address = (!address.is_empty()).then_some(address);
            AuditEntry { id, at: Time(at), user, address, operation, object, reported }
        };
        Ok(HistoryPage::of(page.entries.into_iter().map(entry), page.next))
    }

    /// Adds a change that this client has made to the audit log, under its own name. The registry adds its own changes itself.
    /// `operation` is a word such as `set_quota`, and a long `object` is cut. A closed cluster allows this only to admins.
    pub async fn note_in_audit_log(&self, operation: &str, object: &str) -> Result<()> {
        let note = pb::NoteChange {
            operation: operation.to_owned(),
            object: mount_text(object.as_bytes()),
            ..Default::default()
        };
        self.shared.ask_registry(note).await.map(drop)
    }

    /// The same for a change on a shard, unless the shard has recorded it. It does for the logins of a closed cluster, from level 4 on. The
    /// change was made even if the note is lost.
    #[doc(hidden)]
    pub async fn note_unless_recorded(&self, operation: &str, object: &str) {
        let is_recorded =
            self.shared.map().has_level_needs && self.is_closed() && self.shared.options.secret.is_none();
        if !is_recorded {
            let _ = self.note_in_audit_log(operation, object).await;
        }
    }
}
