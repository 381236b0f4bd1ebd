//! Rewrites one file version, unless that would give it less redundancy than something else that needs it,
//! such as a hard link or a locked snapshot, requires (JA-14).

use eggs_client::upkeep::{Need, RestripeProposal, strongest};
use eggs_client::{ClientError, Directory, Entry, Span};
use eggs_proto::limits::{LEVEL_0_6_0, SWAP_SPANS_BEFORE_LOANS, SWAP_SPANS_MAX};
use eggs_proto::{InodeId, pb, policy};

use crate::claims::RecentClaims;
use crate::context::JanitorContext;
use crate::waiting;

pub(crate) enum RestripeOutcome {
    /// The version was rewritten with this many bytes, or 0 if it is already stored as it should be.
    Written(u64),
    Spared(Need),
}

/// Rewrites a file with plain spans according to the directory's policies, or according to stronger policies
/// if something else that needs the file requires them.
pub(super) async fn store_again(
    context: &JanitorContext,
    claims: &RecentClaims,
    directory: &Directory,
    file: InodeId,
) -> Result<RestripeOutcome, ClientError> {
    if let written @ RestripeOutcome::Written(_) = rewrite(context, claims, directory, file, None).await? {
        return Ok(written);
    }
    let policies = strongest(directory.policies(), &claims.on(context, file, None).await?);
    let directory = context.client.directory_with(directory.inode(), policies, "")?;
    rewrite(context, claims, &directory, file, None).await
}

/// Rewrites a file like [`store_again`], for a file that must be rewritten in any case. A locked snapshot
/// specifies no policies, so a file in one keeps its current parity.
pub(crate) async fn make_plain(
    context: &JanitorContext,
    claims: &RecentClaims,
    directory: &Directory,
    file: InodeId,
) -> Result<RestripeOutcome, ClientError> {
    let spared = match store_again(context, claims, directory, file).await? {
        written @ RestripeOutcome::Written(_) => return Ok(written),
        spared @ RestripeOutcome::Spared(_) => spared,
    };
    let parity = context.upkeep.redundancy_of(file).await?.parity.unwrap_or(0);
    let mut policies = strongest(directory.policies(), &claims.on(context, file, None).await?);
    for rule in policies.span.iter_mut().flat_map(|span| &mut span.rules).filter(|rule| rule.data > 0) {
        rule.parity = rule.parity.max(parity);
    }
    // The file's bytes are stored in the metadata, and no block layout is equally safe.
    if parity == u32::MAX || policy::validate(&policies).is_err() {
        return Ok(spared);
    }
    let directory = context.client.directory_with(directory.inode(), policies, "")?;
    rewrite(context, claims, &directory, file, None).await
}

/// Gives a file plain spans according to the directory's policies. `entry` is the file's entry in that
/// directory.
pub(super) async fn rewrite(
    context: &JanitorContext,
    claims: &RecentClaims,
    directory: &Directory,
    file: InodeId,
    entry: Option<&Entry>,
) -> Result<RestripeOutcome, ClientError> {
    let size = context.client.stat_inode(file).await?.size;
    let mut has = context.upkeep.redundancy_of(file).await?;
    // Inline bytes count as safer than any blocks, but waiting contents only need their planned layout.
    if has.parity == Some(u32::MAX) && context.map.get().level >= LEVEL_0_6_0 {
        // If the disks cannot provide a planned layout any more, a restripe is the way to replace it.
        if let Err(error) = waiting::move_shard(context, file.shard()).await {
            tracing::debug!(%file, %error, "cannot move waiting contents before a restripe");
        }
        has = context.upkeep.redundancy_of(file).await?;
    }
    let restripe = RestripeProposal { size, has, to: directory.policies() };
    let listed = entry.map(|entry| (directory.inode(), entry));
    let spared_for = || async {
        if restripe.may_weaken() {
            claims.on(context, file, listed).await.map(|claims| restripe.spared_for(&claims))
        } else {
            Ok(None)
        }
    };
    if let Some(need) = spared_for().await? {
        return Ok(RestripeOutcome::Spared(need));
    }
    let spans_max = if context.has_loans() { SWAP_SPANS_MAX } else { SWAP_SPANS_BEFORE_LOANS };
    let mut rewrite = context.upkeep.rewrite(file, directory, spans_max).await?;
    while let Some(bytes) = rewrite.read().await? {
        // Wait for the rate limit before each chunk, so that repairs get their turn.
        context.repair.take(bytes.len() as u64).await;
        rewrite.write(&bytes).await?;
    }
    // Check again, because the file may have been linked, copied or moved in the meantime.
    if let Some(need) = spared_for().await? {
        return Ok(RestripeOutcome::Spared(need));
    }
    let no_cut = context.backups.restripes.read().await;
    let written = rewrite.finish().await?;
    drop(no_cut);
    context.made_garbage();
    metrics::counter!("eggs_janitor_restriped_bytes_total").increment(written);
    Ok(RestripeOutcome::Written(written))
}

/// For a file that already has its directory's layout, sets whether the cluster may adapt the spans' layout
/// (fitted) or not (exact), as the directory requires. The spans stay exact if another directory requires
/// that.
pub(super) async fn follow_fit(
    context: &JanitorContext,
    claims: &RecentClaims,
    directory: &Directory,
    entry: &Entry,
) -> Result<(), ClientError> {
    let spans = context.upkeep.spans_of_other_fit(entry.target, directory).await?;
    set_fits(context, claims, entry.target, Some((directory.inode(), entry)), &spans).await
}

pub(super) async fn set_fits(
    context: &JanitorContext,
    claims: &RecentClaims,
    file: InodeId,
    listed: Option<(InodeId, &Entry)>,
    spans: &[(Span, pb::Fit)],
) -> Result<(), ClientError> {
    if spans.is_empty() {
        return Ok(());
    }
    let claims = claims.on(context, file, listed).await?;
    let fit_max = eggs_janitor_core::refit::fit_max(&claims);
    for (span, fit) in spans.iter().filter(|(_, fit)| *fit <= fit_max) {
        context.upkeep.set_fit(file, span, *fit).await?;
    }
    Ok(())
}
