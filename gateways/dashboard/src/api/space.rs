//! Where the space is: the totals of a directory and of those in it, and quotas.

use std::cmp::Reverse;

use axum::Json;
use axum::routing::get;
use eggs_client::{Census, ChildUsage, Quota, Usage};
use eggs_proto::Time;
use eggs_proto::access::Role;
use eggs_shuckle_core::repairs;
use eggs_trees::path::escape;
use eggs_trees::{ClusterPath, Trees};
use serde::Deserialize;
use serde_json::{Value, json};

use super::surveys::Survey;
use super::{DONE, Done, Input, Params, Routes};
use crate::caller::{Caller, Login};
use crate::error::Result;
use crate::text::{Instant, Name, Path};

const CHILDREN: usize = 100;
const CHILDREN_MAX: usize = 1000;

pub(super) fn routes() -> Routes {
    Routes::new().route("/space", get(space)).route("/quota", get(quotas).put(set_quota))
}

#[derive(Deserialize)]
struct SpaceQuery {
    path: Path,
    limit: Option<usize>,
}

#[derive(Deserialize)]
struct QuotasQuery {
    path: Path,
}

#[derive(Deserialize)]
struct NewQuota {
    path: Path,
    bytes: Option<u64>,
    files: Option<u64>,
}

async fn space(
    caller: Caller,
    _survey: Survey,
    Params(SpaceQuery { path: Path(path), limit }): Params<SpaceQuery>,
) -> Result<Json<Value>> {
    let client = &caller.client;
    let began = caller.client.now();
    let own = Trees::new(client).usage(&path).await?;
    let mut children = client.census_within(Census::PATIENCE).await?.visible_children(own.inode).await?;
    let stored =
        children.iter().map(|child| &child.usage).chain([&own.usage]).filter(|usage| usage.is_stored);
    let current_to = stored.map(|usage| usage.current_to).min().unwrap_or(began);
    children.retain(|child| !child.is_deleted || child.usage.past_files > 0);
    // Deleted directories with one name become one row. Those are next to each other.
    children.dedup_by(|later, first| {
        let is_same = later.is_deleted && first.is_deleted && later.name == first.name;
        if is_same {
            let sum = &mut first.usage;
            let more = later.usage;
            sum.past_files = sum.past_files.saturating_add(more.past_files);
            sum.past_bytes = sum.past_bytes.saturating_add(more.past_bytes);
            sum.snapshot_bytes = sum.snapshot_bytes.saturating_add(more.snapshot_bytes);
        }
        is_same
    });
    children.sort_by_key(|child| Reverse(child.usage.bytes.saturating_add(child.usage.past_bytes)));
    let limit = limit.unwrap_or(CHILDREN).clamp(1, CHILDREN_MAX);
    let row = |child: &ChildUsage| json_usage(path.join(&child.name), child.usage, child.is_deleted, None);
    Ok(Json(json!({
        "directory": json_usage(path.clone(), own.usage, false, own.freed_by),
        "children": Value::from_iter(children.iter().take(limit).map(row)),
        "more": children.len().saturating_sub(limit),
        "current_to": (!current_to.is_unset()).then_some(Instant(current_to)),
    })))
}

fn json_usage(path: ClusterPath, usage: Usage, is_deleted: bool, freed_by: Option<Time>) -> Value {
    let Quota { bytes, files } = usage.quota;
    json!({
        "name": escape(path.name().unwrap_or(b"/")),
        "path": Path(path),
        "deleted": is_deleted,
        "files": usage.files,
        "directories": usage.directories,
        "entries": usage.entries(),
        "bytes": usage.bytes,
        "past_files": usage.past_files,
        "past_bytes": usage.past_bytes,
        "snapshot_bytes": usage.snapshot_bytes,
        "next_freed_at": freed_by.map(Instant),
        "quota": (usage.quota != Quota::default()).then(|| json!({ "bytes": bytes, "files": files })),
    })
}

async fn quotas(caller: Caller, _survey: Survey, Params(query): Params<QuotasQuery>) -> Result<Json<Value>> {
    let quotas = Trees::new(&caller.client).quotas_over(&query.path.0).await?;
    let quotas = quotas.into_iter().map(|(path, usage)| {
        json!({
            "path": Name(path.into()),
            "quota": { "bytes": usage.quota.bytes, "files": usage.quota.files },
            "bytes": usage.bytes,
            "entries": usage.entries(),
        })
    });
    Ok(Json(json!({ "quotas": Value::from_iter(quotas) })))
}

async fn set_quota(
    caller: Caller,
    Input(NewQuota { path: Path(path), bytes, files }): Input<NewQuota>,
) -> Result<Json<Done>> {
    // An open cluster lets anybody set quotas.
    if caller.who.login != Login::None {
        caller.who.need(Role::Admin, "setting a quota")?;
    }
    let client = &caller.client;
    client.set_quota(client.directory(&path).await?.inode(), Quota { bytes, files }).await?;
    let limits = [bytes.map(repairs::bytes), files.map(|files| repairs::count(files, "file", "files"))];
    let object = match Vec::from_iter(limits.into_iter().flatten()).join(", ") {
        limits if limits.is_empty() => format!("{path}, removed"),
        limits => format!("{path} to {limits}"),
    };
    client.note_unless_recorded("set_quota", &object).await;
    Ok(DONE)
}
