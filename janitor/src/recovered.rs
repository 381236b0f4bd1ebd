//! Runs fsck after `eggsctl recover`. The recovered shards free no purged file until fsck has recreated the
//! lost shared references (loans).

use std::time::Duration;

use crate::context::JanitorContext;

/// The pause after each fsck run, since fsck reads all metadata.
const PAUSE: Duration = Duration::from_secs(600);

pub(crate) async fn run(context: &JanitorContext) {
    loop {
        context.unsure.notified().await;
        match context.client.fsck_with_loans(|_| {}).await {
            Ok((report, loans)) => {
                let restored = loans.restored;
                let findings = report.findings.len();
                tracing::info!(
                    restored,
                    findings,
                    "fsck has checked the shared references of recovered shards"
                );
            }
            Err(error) => {
                tracing::warn!(%error, "the space of purged files is not freed until `eggsctl fsck` succeeds");
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}
