//! The policies of a directory, in the same syntax as `eggsctl policy`.

use axum::Json;
use axum::routing::get;
use eggs_client::DirectoryPolicies;
use eggs_proto::access::Role;
use eggs_shuckle_core::repairs;
use eggs_trees::policy::{self, PolicyChange};
use eggs_trees::{Collectable, FormerPolicy, Trees};
use serde::Deserialize;
use serde_json::{Value, json};

use super::surveys::SurveyPermit;
use super::{JsonBody, Params, Routes};
use crate::caller::DashboardCaller;
use crate::error::Result;
use crate::text::Path;

pub(super) fn routes() -> Routes {
    Routes::new().route("/policies", get(show).put(change))
}

#[derive(Deserialize)]
struct PoliciesQuery {
    path: Path,
}

#[derive(Deserialize)]
struct PolicyChangeRequest {
    path: Path,
    #[serde(default)]
    set: Vec<String>,
    #[serde(default)]
    unset: Vec<String>,
    #[serde(default)]
    at_once: bool,
}

async fn show(caller: DashboardCaller, Params(query): Params<PoliciesQuery>) -> Result<Json<Value>> {
    Ok(answer(&caller.client.policies(&query.path.0).await?, &[]))
}

/// Changes policies. This takes a [`SurveyPermit`], because changing the history retention estimates how much will
/// be deleted.
async fn change(
    caller: DashboardCaller,
    _survey: SurveyPermit,
    JsonBody(typed): JsonBody<PolicyChangeRequest>,
) -> Result<Json<Value>> {
    caller.who.need_anywhere(Role::Writer, "changing a policy")?;
    let mut change = PolicyChange::new().at_once(typed.at_once);
    for setting in &typed.set {
        change = change.set(setting.parse()?)?;
    }
    for name in &typed.unset {
        change = change.unset(name.parse()?);
    }
    let trees = Trees::new(&caller.client);
    let changed = trees.change_policies(&typed.path.0, &change).await?;
    let mut warnings = changed.warnings().collect::<Vec<_>>();
    // The change has already been made, so a failure to read the former policies is ignored.
    let former = trees.former_policies(&typed.path.0).await.unwrap_or_default();
    warnings.extend(former.iter().map(|FormerPolicy { name, text, until, .. }| {
        let hours = until.since(caller.client.now()).as_secs().div_ceil(3600);
        format!("{name}={text} still applies for {}", repairs::count(hours, "hour", "hours"))
    }));
    warnings.extend(changed.collectable.as_ref().and_then(will_go));
    Ok(answer(&changed.policies, &warnings))
}

fn will_go(estimate: &Collectable) -> Option<String> {
    let part = if estimate.is_partial { "at least " } else { "" };
    let names = repairs::count(estimate.names, "deleted name", "deleted names");
    let bytes = repairs::bytes(estimate.bytes);
    (estimate.names > 0)
        .then(|| format!("{part}{names} ({bytes}) will be removed permanently when this takes effect"))
}

fn answer(policies: &DirectoryPolicies, warnings: &[String]) -> Json<Value> {
    let lines = policy::lines(policies).into_iter();
    let lines = lines.map(|line| json!({ "name": line.name, "text": line.text, "own": line.is_own }));
    Json(json!({ "policies": lines.collect::<Value>(), "warnings": warnings }))
}
