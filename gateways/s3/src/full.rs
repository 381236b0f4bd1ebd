//! Adds to the error of a full cluster what uses the space, and how to free it.

use std::time::{Duration, Instant};

use eggs_trees::{ClusterPath, Trees};
use http::Response;
use s3s::Body;
use tokio::sync::Mutex;

use crate::callers::Caller;

pub const MESSAGE: &str = "the cluster is full";
/// A caller's advice is reused for this long, because a client's concurrent uploads all fail together.
const REUSED_FOR: Duration = Duration::from_secs(5);
/// The advice for callers that may not see what uses the space.
const GENERAL_ADVICE: &str = "history (deleted files and old versions) also uses space, and `eggsctl doctor` shows an admin how to free it";

#[derive(Debug, Default)]
pub struct RecentSpaceAdvice(Mutex<Option<(Instant, Option<String>)>>);

pub async fn add_advice(response: &mut Response<Body>, key_holder: Option<&Caller>) {
    let Some(xml) = response.body().bytes() else { return };
    let advice = advice(key_holder).await.unwrap_or_else(|| GENERAL_ADVICE.to_owned());
    let advice = advice.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    *response.body_mut() =
        String::from_utf8_lossy(&xml).replacen(MESSAGE, &format!("{MESSAGE}: {advice}"), 1).into();
}

/// Returns advice that names only directories below the root of the caller's key.
async fn advice(key_holder: Option<&Caller>) -> Option<String> {
    let caller = key_holder?;
    let mut recent = caller.space_advice.0.lock().await;
    if recent.as_ref().is_none_or(|(found_at, _)| found_at.elapsed() >= REUSED_FOR) {
        let root = ClusterPath::parse(&caller.key.key.root_path).ok()?;
        // Another directory may have taken the path of the key's root.
        if caller.client.resolve(&root).await.ok()? != caller.root.inode() {
            return None;
        }
        let advice = Trees::new(&caller.client).full_cluster_advice(&root).await;
        *recent = Some((Instant::now(), advice));
    }
    recent.as_ref()?.1.clone()
}
