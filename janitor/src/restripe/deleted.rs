//! Handles deleted versions, which a restripe does not rewrite. Where no layout is set, their spans are
//! switched to automatically chosen (fitted) layouts, so that they adapt to the drives from now on.

use std::ops::ControlFlow;

use eggs_client::{ClientError, Directory};
use eggs_proto::{InodeId, pb};

use super::version::set_fits;
use super::{PAGE, gone};
use crate::claims::RecentClaims;
use crate::context::JanitorContext;
use crate::jobs;

/// Switches the spans of everything that was deleted in a directory, or in its deleted subdirectories, to
/// automatically chosen layouts. Returns `Break` if the job must stop.
pub(super) async fn let_follow(
    context: &JanitorContext,
    claims: &RecentClaims,
    directory: &Directory,
    job: &pb::Job,
) -> Result<ControlFlow<()>, ClientError> {
    let mut way = vec![context.upkeep.dead_entries(directory.inode())];
    while let Some(entries) = way.last_mut() {
        if !jobs::goes_on(context, job) {
            return Ok(ControlFlow::Break(()));
        }
        let Some(page) = unless_gone(entries.next_page(PAGE).await)? else {
            way.pop();
            continue;
        };
        for target in page.iter().filter(|entry| entry.owned).map(|entry| InodeId(entry.target)) {
            if target.is_directory() {
                way.push(context.upkeep.dead_entries(target));
            } else if target.is_file() && !target.is_link() {
                unless_gone(make_fitted(context, claims, directory, target).await)?;
            }
        }
    }
    Ok(ControlFlow::Continue(()))
}

async fn make_fitted(
    context: &JanitorContext,
    claims: &RecentClaims,
    directory: &Directory,
    file: InodeId,
) -> Result<(), ClientError> {
    let mut spans = context.upkeep.spans_of_other_fit(file, directory).await?;
    spans.retain(|(_, fit)| *fit != pb::Fit::Exact);
    set_fits(context, claims, file, None, &spans).await
}

/// Treats a missing inode as an empty result, because the collector runs concurrently.
fn unless_gone<T: Default>(result: Result<T, ClientError>) -> Result<T, ClientError> {
    result.or_else(|error| if gone(&error) { Ok(T::default()) } else { Err(error) })
}
