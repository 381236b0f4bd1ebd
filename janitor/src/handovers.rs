//! Carries out the handovers that users have requested. A handover transfers a tree's settings to a new tree,
//! for `publish` or for a move to another access area (SE-1).
//!
//! [`Handover`] implements the steps. A request stays in the registry until all steps are done, so the next
//! janitor finishes what this one began.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use eggs_client::upkeep::Handover;
use eggs_client::{ClientError, Refusal, Result};
use eggs_janitor_core::areas::Marking;
use eggs_proto::pb::{self, AreaState, HandoverState};

use crate::context::JanitorContext;

/// Interval for polling the registry while the map shows an unfinished handover.
const INTERVAL: Duration = Duration::from_millis(500);
/// If marking a tree as an access area makes no progress for this long, it is retried in the next round, so
/// that other handovers can proceed. Delegations expire sooner.
const BUSY_MAX: Duration = Duration::from_secs(10);

pub(crate) async fn run(context: &JanitorContext) {
    loop {
        context.until(|map| context.is_chosen(map) && map.has_unfinished_handovers).await;
        tokio::select! {
            () = round(context) => tokio::time::sleep(INTERVAL).await,
            () = context.until(|map| !context.is_chosen(map)) => {}
        }
    }
}

/// Carries out the handovers of tree settings one after another, since each may need the settings that an
/// earlier one transfers.
async fn round(context: &JanitorContext) {
    let mut unsettled = BTreeSet::new();
    for request in Handover::unfinished(&context.client).await.unwrap_or_default() {
        if request.tops().all(|top| !unsettled.contains(&top)) {
            let reported = match make(context, &request).await {
                Ok(result) => Handover::report_done(&context.client, request.id, result).await,
                Err(error) => Err(error),
            };
            let Err(error) = reported else { continue };
            let path = String::from_utf8_lossy(&request.path);
            tracing::warn!(?path, %error, "cannot transfer a replaced directory's settings to its replacement; retrying");
        }
        unsettled.extend(request.tops());
    }
}

/// Carries out one handover. The inner result is reported to the user. After an outer error, the handover
/// must be retried.
async fn make(context: &JanitorContext, request: &pb::Handover) -> Result<Result<()>> {
    if request.state() != HandoverState::HandoverRunning {
        return make_from_start(context, request).await;
    }
    let mut begun = Handover::plan(&context.client, request.clone()).await?;
    if begun.is_switched().await? {
        let copied = match if_final(begun.copy().await)? {
            // The next plan omits the missing directory.
            Err(error) if error.is_not_found() => return Err(error),
            copied => copied,
        };
        begun.protect().await?;
        return finish(&mut begun, copied).await;
    }
    begun.protect().await?;
    let Err(refusal) = make_from_start(context, request).await? else { return Ok(Ok(())) };
    if begun.is_switched().await? {
        // The new tree is in use, so it keeps the settings that it has received. The next attempt finishes
        // the handover.
        return Err(refusal);
    }
    // Clear the access area marks from an earlier attempt, which would give the users of the old tree access
    // to the new one.
    for (area, _) in begun.areas() {
        mark(context, area, AreaState::Clearing).await?;
    }
    warn_if_refused(begun.undo_earlier_tries().await)?;
    Ok(Err(refusal))
}

async fn make_from_start(context: &JanitorContext, request: &pb::Handover) -> Result<Result<()>> {
    let client = &context.client;
    let checked = async {
        Handover::check_request(client, request).await?;
        let handover = Handover::plan(client, request.clone()).await?;
        handover.check().await?;
        handover.report_running().await?;
        Ok(handover)
    };
    let mut handover = match if_final(checked.await)? {
        Ok(handover) => handover,
        Err(refusal) => return Ok(Err(refusal)),
    };
    match if_final(prepare_and_switch(context, &mut handover).await)? {
        Ok(()) => finish(&mut handover, Ok(())).await,
        // Another program has already put the new tree in place. The next attempt copies the missing
        // settings.
        Err(refusal) if handover.is_switched().await? => Err(refusal),
        Err(refusal) => undo(context, &mut handover).await.map(|()| Err(refusal)),
    }
}

/// Finishes a handover after the new tree has replaced the old one. That switch cannot be undone, so a
/// refusal is only reported. The requester then does not remove the old tree.
async fn finish(handover: &mut Handover, copied: Result<()>) -> Result<Result<()>> {
    let finished = if_final(handover.finish().await)?;
    Ok(copied.and(finished).map_err(|error| ClientError::Refused {
        kind: Refusal::Other,
        reason: format!(
            "the new tree was published, but some settings were not transferred from the old one: {error}"
        ),
        path: String::new(),
    }))
}

/// Returns a transient error as the outer error, and any other result as the inner result.
fn if_final<T>(result: Result<T>) -> Result<Result<T>> {
    match result {
        Err(error) if error.is_unreachable() || is_busy(&error) => Err(error),
        result => Ok(result),
    }
}

fn is_busy(error: &ClientError) -> bool {
    error.refusal() == Some(Refusal::Busy)
}

async fn prepare_and_switch(context: &JanitorContext, handover: &mut Handover) -> Result<()> {
    for (area, _) in handover.areas() {
        mark(context, area.clone(), AreaState::Marking).await?;
        // The users of the area must be able to read the new tree as soon as it has its name.
        crate::areas::check::tree(context, &area).await?;
    }
    handover.copy().await?;
    handover.protect().await?;
    handover.switch().await
}

async fn undo(context: &JanitorContext, handover: &mut Handover) -> Result<()> {
    for (area, was_marked) in handover.areas() {
        if !was_marked {
            mark(context, area, AreaState::Clearing).await?;
        }
    }
    warn_if_refused(handover.undo().await)
}

fn warn_if_refused(undone: Result<()>) -> Result<()> {
    if let Err(error) = if_final(undone)? {
        tracing::warn!(%error, "a tree that was not published keeps copies of some policies");
    }
    Ok(())
}

async fn mark(context: &JanitorContext, mut area: pb::Area, state: AreaState) -> Result<()> {
    area.set_state(state);
    let mut marking = Marking::new(&area);
    let mut progressed = Instant::now();
    loop {
        let wave = marking.next_wave();
        if wave.is_empty() {
            return Ok(());
        }
        for (step, reply) in context.upkeep.mark_areas(wave).await {
            match reply {
                // A name that is locked or delegated is released soon.
                Err(error) if is_busy(&error) && progressed.elapsed() < BUSY_MAX => {
                    tokio::time::sleep(INTERVAL / 10).await;
                    marking.answered(step, None);
                }
                reply => {
                    marking.answered(step, Some(reply?));
                    progressed = Instant::now();
                }
            }
        }
    }
}
