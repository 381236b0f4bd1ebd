//! `events`: prints the cluster's events and its audit log.

use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use eggs_client::{AuditEntry, ClusterEvent, HistoryPage};
use eggs_proto::Time;
use eggs_trees::path::escape;
use serde_json::{Value, json};

use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{json_time, table};

/// Show what has happened to the cluster, or who has changed it
///
/// Events record the start and end of problems, such as a host being down or a repair, and new hosts and
/// disks. The newest comes last. The cluster keeps 5,000 events, and 10,000 entries of the audit log.
#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Show the audit log: changes of users, hosts, disks, snapshots and exports. A closed cluster shows it
    /// only to admins
    #[arg(long)]
    audit: bool,
    /// Show the last N entries
    #[arg(short = 'n', long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    last: u32,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl EventsArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        if self.audit {
            let entries = self.fetch(async |before, limit| client.audit_log(before, limit).await).await?;
            let header = ["TIME", "USER", "FROM", "OPERATION", "OBJECT"];
            self.print(context, "entries", header, &entries, entry_row, entry_json)
        } else {
            let events = self.fetch(async |before, limit| client.events(before, limit).await).await?;
            self.print(context, "events", ["TIME", "SEVERITY", "EVENT"], &events, event_row, event_json)
        }
    }

    /// Fetches the most recent items, and returns them oldest first.
    async fn fetch<T>(
        &self,
        page: impl AsyncFn(Option<u64>, u32) -> eggs_client::Result<HistoryPage<T>>,
    ) -> eggs_client::Result<Vec<T>> {
        let mut items = Vec::new();
        let mut before = None;
        loop {
            let page = page(before, self.last.saturating_sub(items.len() as u32)).await?;
            items.extend(page.items);
            before = page.next;
            if before.is_none() || items.len() >= self.last as usize {
                items.reverse();
                return Ok(items);
            }
        }
    }

    fn print<T, const N: usize>(
        &self,
        context: &CommandContext,
        name: &str,
        header: [&str; N],
        items: &[T],
        row: fn(&T) -> [String; N],
        json: fn(&T) -> Value,
    ) -> Outcome {
        if self.json {
            context.out.json(&json!({ name: items.iter().map(json).collect::<Value>() }))?;
        } else if items.is_empty() {
            context.out.line(format_args!("no {name}"))?;
        } else {
            context.out.line(table(header, &[], items.iter().map(row)))?;
        }
        Ok(())
    }
}

fn time(at: Time) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_nanos(at.0)).to_string()
}

fn event_row(event: &ClusterEvent) -> [String; 3] {
    [time(event.at), event.severity.to_owned(), escape(event.text.as_bytes())]
}

fn event_json(event: &ClusterEvent) -> Value {
    json!({
        "id": event.id,
        "time_ns": event.at.0,
        "time": json_time(event.at),
        "kind": event.kind,
        "severity": event.severity,
        "ended": event.ended,
        "host": event.host,
        "disk": event.disk.map(|disk| disk.to_string()),
        "text": event.text,
    })
}

fn entry_row(entry: &AuditEntry) -> [String; 5] {
    let operation = format!("{}{}", entry.operation, if entry.reported { " (reported)" } else { "" });
    let address = entry.address.as_deref().unwrap_or("-");
    [&time(entry.at), &entry.user, address, &operation, &entry.object].map(|text| escape(text.as_bytes()))
}

fn entry_json(entry: &AuditEntry) -> Value {
    json!({
        "id": entry.id,
        "time_ns": entry.at.0,
        "time": json_time(entry.at),
        "user": entry.user,
        "address": entry.address,
        "operation": entry.operation,
        "object": entry.object,
        "reported": entry.reported,
    })
}
