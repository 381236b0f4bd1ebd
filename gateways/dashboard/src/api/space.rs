//! Space usage: the totals of a directory and its subdirectories, and quotas.

use std::cmp::Reverse;

use axum::Json;
use axum::routing::get;
use eggs_client::{ChildUsage, Limits, Quota, Usage};
use eggs_proto::Time;
use eggs_proto::access::Role;
use eggs_proto::limits::PARITY_BLOCKS_MAX;
use eggs_shuckle_core::repairs;
use eggs_trees::path::escape;
use eggs_trees::{ClusterPath, Thoroughness, Trees};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use super::surveys::SurveyPermit;
use super::{DONE, DoneResponse, JsonBody, Params, Routes};
use crate::caller::{AuthMethod, DashboardCaller};
use crate::error::{ApiErrorCode, Result};
use crate::text::{EncodedName, Instant, Path};

const CHILDREN: usize = 100;
const CHILDREN_MAX: usize = 1000;

pub(super) fn routes() -> Routes {
    Routes::new().route("/space", get(space)).route("/quota", get(quotas).put(set_quota))
}

#[derive(Deserialize)]
struct SpaceQuery {
    path: Path,
    limit: Option<usize>,
    /// Whether to measure the space of history. A listing needs only the sizes of current files.
    history: Option<bool>,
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
    #[serde(default)]
    limit_history_bytes: LimitChange<u64>,
    #[serde(default)]
    min_parity: LimitChange<u32>,
    #[serde(default)]
    removes_history: bool,
}

/// A change to a limit. The limit is unchanged if the request omits it, as 0.4.0 requests do. `null` removes
/// the limit.
#[derive(Clone, Copy, Default, PartialEq)]
enum LimitChange<T> {
    #[default]
    Stays,
    To(Option<T>),
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for LimitChange<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> std::result::Result<LimitChange<T>, D::Error> {
        Option::deserialize(from).map(LimitChange::To)
    }
}

impl<T> LimitChange<T> {
    fn applied_to(self, limit: Option<T>) -> Option<T> {
        match self {
            LimitChange::Stays => limit,
            LimitChange::To(new) => new,
        }
    }
}

async fn space(
    caller: DashboardCaller,
    _survey: SurveyPermit,
    Params(SpaceQuery { path: Path(path), limit, history }): Params<SpaceQuery>,
) -> Result<Json<Value>> {
    let client = &caller.client;
    let began = caller.client.now();
    let trees = Trees::new(client);
    let (mut own, census) = trees.estimated_usage(&path).await?;
    let mut children = census.visible_children(own.inode).await?;
    if history != Some(false) {
        let history = trees.history_space(&census, own.inode, own.usage, Thoroughness::Quick).await?;
        own.usage = history.applied_to(own.inode, own.usage);
        for child in &mut children {
            child.usage = history.applied_to(child.inode, child.usage);
        }
    }
    let stored =
        children.iter().map(|child| &child.usage).chain([&own.usage]).filter(|usage| usage.is_stored);
    let current_to = stored.map(|usage| usage.current_to).min().unwrap_or(began);
    children.retain(|child| !child.is_deleted || child.usage.past_files > 0);
    // Merge deleted directories with the same name into one row. They are adjacent in the list.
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
        "children": children.iter().take(limit).map(row).collect::<Value>(),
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
        "past_estimated": usage.is_history_estimated,
        "next_freed_at": freed_by.map(Instant),
        "quota": (usage.quota != Quota::default()).then(|| json!({ "bytes": bytes, "files": files })),
        "limit_history_bytes": usage.limits.history_bytes,
        "min_parity": usage.limits.parity_min,
    })
}

async fn quotas(
    caller: DashboardCaller,
    _survey: SurveyPermit,
    Params(query): Params<QuotasQuery>,
) -> Result<Json<Value>> {
    let quotas = Trees::new(&caller.client).quotas_over(&query.path.0).await?;
    let quotas = quotas.into_iter().map(|(path, usage)| {
        json!({
            "path": EncodedName(path.into()),
            "quota": { "bytes": usage.quota.bytes, "files": usage.quota.files },
            "bytes": usage.bytes,
            "entries": usage.entries(),
        })
    });
    Ok(Json(json!({ "quotas": quotas.collect::<Value>() })))
}

async fn set_quota(caller: DashboardCaller, JsonBody(new): JsonBody<NewQuota>) -> Result<Json<DoneResponse>> {
    // Anyone may set quotas in an open cluster, which requires no login.
    if caller.who.login != AuthMethod::None {
        caller.who.need(Role::Admin, "setting a quota")?;
    }
    let client = &caller.client;
    let path = &new.path.0;
    let directory = client.directory(path).await?;
    let inode = directory.inode();
    let nearest = eggs_proto::totals::quotas(directory.policies()).first();
    let own =
        Limits::from_wire(nearest.filter(|quota| quota.directory == inode.0).copied().unwrap_or_default());
    let mut set = own;
    (set.bytes, set.files) = (new.bytes, new.files);
    set.history_bytes = new.limit_history_bytes.applied_to(own.history_bytes);
    set.parity_min = new.min_parity.applied_to(own.parity_min);
    if set.parity_min > Some(PARITY_BLOCKS_MAX) {
        return Err(ApiErrorCode::Invalid.with(format!("the parity must be at most {PARITY_BLOCKS_MAX}")));
    }
    if let Some(limit) =
        set.history_bytes.filter(|_| set.history_bytes != own.history_bytes && !new.removes_history)
    {
        check_history_fits(&caller, path, limit).await?;
    }
    if (set.history_bytes, set.parity_min) == (own.history_bytes, own.parity_min) {
        client.set_quota(inode, Quota { bytes: set.bytes, files: set.files }).await?;
    } else {
        client.set_limits(inode, set).await?;
    }
    let limits = [
        set.bytes.map(repairs::bytes),
        set.files.map(|files| repairs::count(files, "file", "files")),
        set.history_bytes.map(|bytes| format!("{} of history", repairs::bytes(bytes))),
        set.parity_min.map(|parity| format!("a parity of at least {parity}")),
    ];
    let object = match limits.into_iter().flatten().collect::<Vec<_>>().join(", ") {
        limits if limits.is_empty() => format!("{path}, removed"),
        limits => format!("{path} to {limits}"),
    };
    client.note_unless_recorded("set_quota", &object).await;
    Ok(DONE)
}

/// Refuses a history limit below the current usage, so that a typo cannot destroy history.
async fn check_history_fits(caller: &DashboardCaller, path: &ClusterPath, limit: u64) -> Result<()> {
    let past_bytes = Trees::new(&caller.client).usage(path).await?.usage.past_bytes;
    if past_bytes <= limit {
        return Ok(());
    }
    let removed = repairs::bytes(past_bytes - limit);
    Err(ApiErrorCode::Refused
        .with(format!("this limit permanently removes up to {removed} of history, so it must be confirmed")))
}
