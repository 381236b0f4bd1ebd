//! `top`: shows which hosts, users and clients currently generate load.

use std::io::{IsTerminal as _, stdout};
use std::time::Duration;

use clap::Args;
use eggs_client::{Activity, Load, Program};
use eggs_proto::Time;
use eggs_trees::path::escape;
use eggs_trees::times;
use serde_json::{Value, json};

use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{extend, json_time, size, table};

const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";
/// Number of terminal lines that are not available for hosts, users and clients: time, header, total and
/// cursor.
const OTHER_LINES: usize = 4;

/// Show requests, bytes and latency right now, by host, user and mount
///
/// Mounts, S3 users and eggsctl commands report their requests every two seconds, and commands also report
/// when they end. METADATA counts requests to the shards and the coordinator, and BLOCKS counts requests to
/// disks; each is shown with its mean latency. Bytes include parity. The hosts shown are the hosts that the
/// clients run on.
///
/// The numbers do not include cache hits, the janitor, clients of 0.2.0 and before, and programs that do not
/// call `report_activity`. A closed cluster shows them only to admins.
#[derive(Debug, Args)]
pub struct TopArgs {
    /// Print one sample and exit
    #[arg(long)]
    once: bool,
    /// The time between samples. A terminal shows only the latest sample, and a pipe gets all samples
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = times::typed_duration)]
    interval: Duration,
    /// Print one JSON document for each sample
    #[arg(long)]
    json: bool,
}

impl TopArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        loop {
            let top = eggs_report::Top::read(client).await?;
            let now = client.now();
            if self.json {
                context.out.json(&json_of(&top, now))?;
            } else if self.once {
                context.out.line(text(&top, now, usize::MAX))?;
            } else if stdout().is_terminal() {
                let lines = rustix::termios::tcgetwinsize(stdout()).map_or(0, |size| size.ws_row.into());
                let most =
                    usize::checked_sub(lines, OTHER_LINES).map_or(usize::MAX, |lines| (lines / 3).max(1));
                context.out.line(format_args!("{CLEAR_SCREEN}{}", text(&top, now, most)))?;
            } else {
                context.out.line(format_args!("{}\n", text(&top, now, usize::MAX)))?;
            }
            context.out.flush()?;
            if self.once {
                return Ok(());
            }
            tokio::time::sleep(self.interval).await;
        }
    }
}

/// Returns the kind of a client, `mount` or `program`, and its name.
fn kind_and_name(client: &Activity) -> (&'static str, &str) {
    match &client.program {
        Program::Mount(mountpoint) => ("mount", mountpoint),
        Program::Named(name) => ("program", name),
        _ => ("program", ""),
    }
}

/// Formats one sample as a table. `most` is the maximum number of hosts, of users and of clients to show.
fn text(top: &eggs_report::Top, now: Time, most: usize) -> String {
    let row = |kind: &str, name: &str, load: &Load| {
        let latency = |mean: Option<Duration>| {
            mean.map_or_else(|| "-".to_owned(), |mean| format!("{:.1} ms", mean.as_secs_f64() * 1e3))
        };
        [
            kind.to_owned(),
            escape(name.as_bytes()),
            format!("{:.1}", load.metadata_requests),
            latency(load.metadata_latency()),
            format!("{:.1}", load.block_requests),
            latency(load.block_latency()),
            size(load.bytes_read as u64),
            size(load.bytes_written as u64),
            format!("{:.1}", load.errors),
        ]
    };
    let mut rows = vec![row("all", "", &top.total)];
    for (kind, sums) in [("host", &top.hosts), ("user", &top.users)] {
        rows.extend(sums.iter().take(most).map(|(name, load)| row(kind, name, load)));
    }
    rows.extend(top.clients.iter().take(most).map(|client| {
        let (kind, name) = kind_and_name(client);
        let user = client.user.as_ref().map(|user| format!(", {user}")).unwrap_or_default();
        row(kind, &format!("{name} ({}, process {}{user})", client.host, client.process), &client.load)
    }));
    let header =
        ["KIND", "NAME", "METADATA/S", "LATENCY", "BLOCKS/S", "LATENCY", "READ/S", "WRITTEN/S", "ERRORS/S"];
    let time = humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + Duration::from_nanos(now.0));
    format!(
        "{time}, busy mounts and programs: {}\n{}",
        top.clients.len(),
        table(header, &[2, 3, 4, 5, 6, 7, 8], rows)
    )
}

fn json_of(top: &eggs_report::Top, now: Time) -> Value {
    let with = |mut fields: Value, load: &Load| {
        let nanoseconds = |mean: Option<Duration>| mean.map(|mean| mean.as_nanos() as u64);
        let rates = json!({
            "metadata_requests_per_second": load.metadata_requests,
            "metadata_latency_ns": nanoseconds(load.metadata_latency()),
            "block_requests_per_second": load.block_requests,
            "block_latency_ns": nanoseconds(load.block_latency()),
            "read_bytes_per_second": load.bytes_read,
            "written_bytes_per_second": load.bytes_written,
            "errors_per_second": load.errors,
        });
        extend(&mut fields, rates);
        fields
    };
    let sums = |key: &str, sums: &[(String, Load)]| -> Value {
        sums.iter().map(|(name, load)| with(json!({ key: name }), load)).collect()
    };
    let clients = top.clients.iter().map(|client| {
        let ((kind, name), Activity { host, process, user, .. }) = (kind_and_name(client), client);
        with(
            json!({ "kind": kind, "name": name, "host": host, "process": process, "user": user }),
            &client.load,
        )
    });
    json!({
        "time_ns": now.0,
        "time": json_time(now),
        "total": with(json!({}), &top.total),
        "hosts": sums("host", &top.hosts),
        "users": sums("user", &top.users),
        "clients": clients.collect::<Value>(),
    })
}
