//! The registry's recorded history: activity, growth, events and the audit log. In a series, `null` is a gap
//! and 0 is a measured zero.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::routing::get;
use eggs_client::{BusyClient, ClusterHistory, DiskUsage, Forecast, HistoryRange, HistorySample, Program};
use eggs_proto::access::Role;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Params, Routes};
use crate::caller::DashboardCaller;
use crate::error::Result;
use crate::text::Instant;

/// Maximum number of clients, and of users, that are listed as the busiest.
const BUSIEST_MAX: usize = 20;
const PAGE_DEFAULT: u32 = 50;
const DAY_SECONDS: f64 = 86_400.0;

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/activity", get(activity))
        .route("/busiest", get(busiest))
        .route("/growth", get(growth))
        .route("/events", get(events))
        .route("/problems/since", get(problems))
        .route("/audit", get(audit))
}

#[derive(Clone, Copy, Default, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum ActivityRange {
    #[default]
    Hour,
    Month,
}

#[derive(Deserialize)]
struct Ranged {
    #[serde(default)]
    range: ActivityRange,
}

#[derive(Deserialize)]
struct Paged {
    before: Option<u64>,
    limit: Option<u32>,
}

fn series<T: Into<Value>>(history: &ClusterHistory, of: impl Fn(&HistorySample) -> Option<T>) -> Value {
    history.samples.iter().map(|sample| sample.as_ref().and_then(&of)).collect()
}

fn usages(history: &ClusterHistory, of: fn(DiskUsage) -> u64) -> Value {
    series(history, |sample| sample.usage.map(of))
}

fn milliseconds(latency: Option<Duration>) -> Option<f64> {
    latency.map(|latency| latency.as_micros() as f64 / 1e3)
}

fn hit_ratio(hits: u64, misses: u64) -> Option<f64> {
    (hits > 0 || misses > 0).then(|| hits as f64 / (hits as f64 + misses as f64))
}

fn operations(sample: &HistorySample) -> u64 {
    sample.metadata_requests.saturating_add(sample.block_requests)
}

async fn activity(caller: DashboardCaller, Params(Ranged { range }): Params<Ranged>) -> Result<Json<Value>> {
    let asked = match range {
        ActivityRange::Hour => HistoryRange::Hour,
        ActivityRange::Month => HistoryRange::Month,
    };
    let history = caller.client.cluster_history(asked).await?;
    // Round the rates to three decimals, to keep the response short.
    let rates = |count: fn(&HistorySample) -> u64| {
        series(&history, |sample| {
            Some((count(sample) as f64 * 1e3 / sample.covered.as_secs_f64()).round() / 1e3)
        })
    };
    let total = history.total;
    Ok(Json(json!({
        "range": range,
        "start": Instant(history.start),
        "step_seconds": history.step.as_secs(),
        "series": {
            "read_bytes_per_second": rates(|sample| sample.read_bytes),
            "written_bytes_per_second": rates(|sample| sample.written_bytes),
            "operations_per_second": rates(operations),
            "metadata_operations_per_second": rates(|sample| sample.metadata_requests),
            "block_operations_per_second": rates(|sample| sample.block_requests),
            "metadata_p99_ms": series(&history, |sample| milliseconds(sample.metadata_p99)),
            "block_p99_ms": series(&history, |sample| milliseconds(sample.block_p99)),
            "cache_hit_ratio": series(&history, |sample| hit_ratio(sample.cache.hits, sample.cache.misses)),
            "cache_bytes_per_second": rates(|sample| sample.cache.hit_bytes),
            "peer_bytes_per_second": rates(|sample| sample.cache.peer_bytes),
            "cloud_read_bytes_per_second": rates(|sample| sample.cloud_read_bytes),
            "cloud_written_bytes_per_second": rates(|sample| sample.cloud_written_bytes),
            "cloud_stored_bytes": usages(&history, |usage| usage.cloud_bytes),
        },
        "total": {
            "seconds": total.covered.as_secs(),
            "read_bytes": total.read_bytes,
            "written_bytes": total.written_bytes,
            "operations": operations(&total),
            "metadata_p99_ms": milliseconds(total.metadata_p99),
            "block_p99_ms": milliseconds(total.block_p99),
            "cache_hit_ratio": hit_ratio(total.cache.hits, total.cache.misses),
            "cache_bytes": total.cache.hit_bytes,
            "peer_bytes": total.cache.peer_bytes,
            "cloud_read_bytes": total.cloud_read_bytes,
            "cloud_written_bytes": total.cloud_written_bytes,
        },
    })))
}

fn sum(clients: &[&BusyClient], of: fn(&BusyClient) -> u64) -> u64 {
    clients.iter().fold(0, |sum, client| sum.saturating_add(of(client)))
}

/// Adds the clients' totals to `row`.
fn with_sums(mut row: Value, clients: &[&BusyClient]) -> Value {
    row["operations"] = sum(clients, |client| client.requests).into();
    row["read_bytes"] = sum(clients, |client| client.read_bytes).into();
    row["written_bytes"] = sum(clients, |client| client.written_bytes).into();
    let hits = sum(clients, |client| client.cache.hits);
    let misses = sum(clients, |client| client.cache.misses);
    row["cache_hit_ratio"] = hit_ratio(hits, misses).into();
    row
}

async fn busiest(caller: DashboardCaller) -> Result<Json<Value>> {
    let clients = caller.client.busiest_clients().await?;
    let mut users = BTreeMap::<&str, Vec<&BusyClient>>::new();
    for (user, client) in clients.iter().filter_map(|client| Some((client.user.as_deref()?, client))) {
        users.entry(user).or_default().push(client);
    }
    let mut users = Vec::from_iter(users);
    users.sort_by_key(|(_, clients)| Reverse(sum(clients, |client| client.requests)));
    let users =
        users.iter().take(BUSIEST_MAX).map(|(user, clients)| with_sums(json!({ "user": user }), clients));
    let clients = clients.iter().take(BUSIEST_MAX).map(|client| {
        let (name, is_mount) = match &client.program {
            Program::Mount(mountpoint) => (&mountpoint[..], true),
            Program::Named(name) => (&name[..], false),
            _ => ("", false),
        };
        with_sums(
            json!({ "host": client.host, "name": name, "is_mount": is_mount, "user": client.user }),
            &[client],
        )
    });
    Ok(Json(json!({ "clients": clients.collect::<Value>(), "users": users.collect::<Value>() })))
}

async fn growth(caller: DashboardCaller) -> Result<Json<Value>> {
    let history = caller.client.cluster_history(HistoryRange::Month).await?;
    let usage = history.total.usage;
    let days = |time: Duration| time.as_secs_f64() / DAY_SECONDS;
    let (outlook, filling) = match history.forecast {
        None => ("too_early", None),
        Some(Forecast { full_in: None, .. }) => ("steady", None),
        Some(forecast) => ("filling", Some(forecast)),
    };
    Ok(Json(json!({
        "start": Instant(history.start),
        "step_seconds": history.step.as_secs(),
        "series": {
            "used_bytes": usages(&history, |usage| usage.used_bytes),
            "capacity_bytes": usages(&history, |usage| usage.capacity_bytes),
            "cloud_stored_bytes": usages(&history, |usage| usage.cloud_bytes),
        },
        "used_bytes": usage.map(|usage| usage.used_bytes),
        "capacity_bytes": usage.map(|usage| usage.capacity_bytes),
        "available_bytes": usage.map(|usage| usage.available_bytes),
        "forecast": {
            "outlook": outlook,
            "bytes_per_day": filling.map(|forecast| forecast.bytes_per_day),
            "full_in_days": filling.and_then(|forecast| forecast.full_in).map(days),
            "based_on_days": history.forecast.map_or(0.0, |forecast| days(forecast.based_on)),
        },
    })))
}

async fn events(caller: DashboardCaller, Params(paged): Params<Paged>) -> Result<Json<Value>> {
    let page = caller.client.events(paged.before, paged.limit.unwrap_or(PAGE_DEFAULT)).await?;
    let events = page.items.into_iter().map(|event| {
        json!({
            "id": event.id.to_string(),
            "at": Instant(event.at),
            "kind": event.kind,
            "severity": event.severity,
            "ended": event.ended,
            "host": event.host,
            "disk": event.disk.map(|disk| disk.to_string()),
            "text": event.text,
        })
    });
    Ok(Json(json!({ "events": events.collect::<Value>(), "next": page.next.map(|id| id.to_string()) })))
}

async fn problems(caller: DashboardCaller) -> Result<Json<Value>> {
    let problems = caller.client.problems().await?.into_iter().map(|problem| {
        let disk = problem.disk.map(|disk| disk.to_string());
        json!({ "kind": problem.kind, "host": problem.host, "disk": disk, "since": Instant(problem.since) })
    });
    Ok(Json(json!({ "problems": problems.collect::<Value>() })))
}

async fn audit(caller: DashboardCaller, Params(paged): Params<Paged>) -> Result<Json<Value>> {
    caller.who.need(Role::Admin, "reading the audit log")?;
    let page = caller.client.audit_log(paged.before, paged.limit.unwrap_or(PAGE_DEFAULT)).await?;
    let entries = page.items.into_iter().map(|entry| {
        json!({
            "id": entry.id.to_string(),
            "at": Instant(entry.at),
            "user": entry.user,
            "address": entry.address,
            "operation": entry.operation,
            "object": entry.object,
            "reported": entry.reported,
        })
    });
    Ok(Json(json!({ "entries": entries.collect::<Value>(), "next": page.next.map(|id| id.to_string()) })))
}
