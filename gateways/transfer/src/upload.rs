//! Stores the body of a request as a file, whole or not at all.

use bytes::Bytes;
use eggs_client::{Directory, NewEntry, Published};
use http_body::Body;

use crate::{HttpTransferBudget, RequestBody, Result};

/// Writes `body` to `entry`, and publishes the file once the whole body has arrived. `parent` is the
/// directory of the entry: its policies decide how much memory the writer needs.
///
/// # Errors
/// Fails if no memory becomes available in time, the body is incomplete, or the cluster fails.
pub async fn upload<B: Body<Data = Bytes> + Unpin>(
    budget: &HttpTransferBudget,
    parent: &Directory,
    mut entry: NewEntry<'_>,
    mut body: RequestBody<B>,
) -> Result<Published> {
    if let Some(length) = body.length() {
        entry = entry.size_hint(length);
    }
    let size_max = body.length().unwrap_or(u64::MAX);
    let (_reserved, span_limit) = budget.for_writer(parent, size_max, 0).await?;
    let mut writer = entry.writer().await?;
    writer.limit_spans(span_limit);
    while let Some(bytes) = body.next().await? {
        writer.write(&bytes).await?;
    }
    Ok(writer.finish().await?)
}
