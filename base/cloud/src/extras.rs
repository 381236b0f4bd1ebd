//! Detects the old object versions and the settings of an S3 bucket, so that a command that copies the bucket
//! can report that they are not copied.

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};

use crate::{Bucket, Provider};

/// Timeout for each query. It is short because copying a bucket does not depend on the results.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The bucket settings to check. Each entry has the query, a string that the response contains if the setting
/// is present, and the setting's human-readable name.
const SETTINGS: [(&str, &str, &str); 8] = [
    ("versioning", "<Status>", VERSIONING),
    ("object-lock", "<ObjectLockEnabled>", "object locks"),
    ("lifecycle", "<Rule>", "lifecycle rules"),
    ("policy", "\"Statement\"", "the access policy"),
    ("cors", "<CORSRule>", "CORS rules"),
    ("notification", "<Event>", "notifications"),
    ("replication", "<Rule>", "replication"),
    ("encryption", "<SSEAlgorithm>", "encryption"),
];
const VERSIONING: &str = "versioning";

impl Bucket {
    /// Returns human-readable names for the bucket's old versions and settings, as far as the credentials
    /// allow reading them.
    pub fn extras(&self) -> BoxFuture<'_, Vec<&'static str>> {
        Box::pin(async move {
            if self.address.provider != Provider::S3 {
                return Vec::new();
            }
            let asked = SETTINGS.map(|(query, mark, name)| async move {
                let answer = tokio::time::timeout(QUERY_TIMEOUT, self.get_with_query(None, query, &[]))
                    .await
                    .ok()?
                    .ok()?;
                String::from_utf8_lossy(&answer).contains(mark).then_some(name)
            });
            let mut found = join_all(asked).await.into_iter().flatten().collect::<Vec<_>>();
            if found.contains(&VERSIONING) {
                match tokio::time::timeout(QUERY_TIMEOUT, self.has_old_version(&self.address.key(""))).await {
                    Ok(Ok(false)) => {}
                    Ok(Ok(true)) => found.insert(0, "old versions"),
                    _ => found.insert(0, "any old versions"),
                }
            }
            found
        })
    }
}
