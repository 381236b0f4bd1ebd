//! Restripes the file versions that their writers have marked for it, so that a constantly changing file does
//! not keep its whole history alive.
//!
//! The rounds of `garbage` find the shards that have such versions, so an idle cluster gets no further
//! requests.

use eggs_client::{ClientError, Refusal};
use eggs_janitor_core::marked::{Mark, worth_restriping};
use eggs_proto::{InodeId, ShardId, Time, pb};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::version::{RestripeOutcome, store_again};
use crate::areas::check;
use crate::claims::RecentClaims;
use crate::context::{JanitorContext, PAGE};
use crate::repair::scan::FILES_IN_FLIGHT;

pub(crate) async fn run(context: &JanitorContext) {
    let mut found = context.marked.subscribe();
    while found.changed().await.is_ok() {
        let shards = found.borrow_and_update().clone();
        for shard in shards {
            if let Err(error) = of_shard(context, shard).await {
                tracing::debug!(%shard, %error, "marked versions not restriped yet");
            }
        }
    }
}

async fn of_shard(context: &JanitorContext, shard: ShardId) -> Result<(), ClientError> {
    let mut after = InodeId::NULL;
    loop {
        let mut page = context.upkeep.marked_of_shard(shard, after, PAGE).await?;
        after = page.files.last().map_or(after, |last| InodeId(last.file));
        // First check the files that may share data from outside their access areas, because readers wait for
        // that check. If its writer has also marked such a file for restriping, that happens in a later
        // round.
        let unchecked =
            page.files.extract_if(.., |marked| !marked.unchecked_areas.is_empty()).collect::<Vec<_>>();
        for marked in unchecked.iter().filter(|_| context.works()) {
            if let Err(error) = check::published(context, marked).await {
                tracing::debug!(file = %InodeId(marked.file), %error, "a new file has not yet been checked against its areas");
            }
        }
        let marks = page.files.iter().map(|marked| mark(context, marked)).collect::<Vec<_>>();
        let marks: Vec<Mark> = stream::iter(marks).buffered(FILES_IN_FLIGHT).try_collect().await?;
        let worth = worth_restriping(&marks);
        // First unmark the versions that are not worth restriping, because the next round would mistake one
        // of them for the last marked version of its file.
        let needless = marks.iter().filter(|mark| !worth.contains(&mark.file)).map(|mark| mark.file.0);
        context.upkeep.unmark(shard, needless.collect()).await?;
        for marked in &page.files {
            if worth.contains(&InodeId(marked.file)) && context.works() && context.may_tidy() {
                settle(context, marked).await?;
            }
        }
        if !page.more {
            return Ok(());
        }
    }
}

async fn mark(context: &JanitorContext, marked: &pb::MarkedFile) -> Result<Mark, ClientError> {
    let file = InodeId(marked.file);
    let Some(attributes) = context.upkeep.attributes_of(file).await? else {
        return Ok(Mark { file, identity: file.0, is_dead: true, is_lent: false });
    };
    // A version that was moved counts as live.
    let is_dead = attributes.nameless
        || (!marked.is_current && context.upkeep.has_died(marked, Time(attributes.created_at)).await?);
    let identity = if attributes.identity == 0 { file.0 } else { attributes.identity };
    Ok(Mark { file, identity, is_dead, is_lent: marked.is_lent })
}

/// Restripes a marked version. The version stays marked for restriping only if another attempt may succeed.
async fn settle(context: &JanitorContext, marked: &pb::MarkedFile) -> Result<(), ClientError> {
    let file = InodeId(marked.file);
    let error = match restripe(context, marked).await {
        Ok(RestripeOutcome::Written(_)) => return Ok(()),
        // The file's writer will mark a later version.
        Ok(RestripeOutcome::Spared(_)) => return context.upkeep.unmark(file.shard(), vec![file.0]).await,
        Err(error) => error,
    };
    if !error.is_not_found() {
        tracing::warn!(%file, %error, "a version that prevents older versions from being freed was not restriped");
    }
    let is_final = matches!(error, ClientError::DataLost { .. } | ClientError::Corrupt { .. })
        || matches!(error.refusal(), Some(Refusal::NotFound | Refusal::TooLarge));
    if is_final { context.upkeep.unmark(file.shard(), vec![file.0]).await } else { Ok(()) }
}

/// Restripes a version, starting from the policies that it was written with.
async fn restripe(context: &JanitorContext, marked: &pb::MarkedFile) -> Result<RestripeOutcome, ClientError> {
    let directory = context.upkeep.directory_of_mark(marked).await?;
    store_again(context, &RecentClaims::default(), &directory, InodeId(marked.file)).await
}
