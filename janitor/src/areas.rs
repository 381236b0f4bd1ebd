//! Marks the inodes in the trees of new access areas, and clears the marks of areas that have no grants any
//! more.

pub(crate) mod check;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use eggs_client::{ClientError, Refusal};
use eggs_janitor_core::areas::{Marking, marking_to_check};
use eggs_proto::limits::{LEVEL_0_4_0, LEVEL_AREAS};
use eggs_proto::pb::{self, AreaState};
use tokio::sync::watch;

use crate::context::JanitorContext;

/// Interval for polling the registry. It is short because `eggsctl grant` waits for the result.
const INTERVAL: Duration = Duration::from_millis(500);

/// The trees that are being marked or cleared, keyed by the number and state of their access area.
type Markings = BTreeMap<(u64, AreaState), Marking>;

pub(crate) async fn run(context: &JanitorContext) {
    let (due, to_check) = watch::channel(Vec::new());
    tokio::join!(mark(context, &due), check::run(context, to_check));
}

/// Marks and clears the trees of access areas in a loop. Sends the areas that are marked but not yet checked
/// for outside references to `due`.
async fn mark(context: &JanitorContext, due: &watch::Sender<Vec<pb::Area>>) {
    let mut markings = Markings::new();
    loop {
        context
            .until_next_round(|map| {
                context.is_chosen(map)
                    && map.level >= LEVEL_AREAS
                    && map.access.as_ref().is_some_and(|access| access.closed)
            })
            .await;
        match round(context, &mut markings, due).await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => tracing::debug!(%error, "cannot get the areas from the registry"),
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Runs one round of marking the trees of access areas. The areas take turns, so a small one does not wait
/// for a large one. Returns whether there was an area to mark or clear.
async fn round(
    context: &JanitorContext,
    markings: &mut Markings,
    due: &watch::Sender<Vec<pb::Area>>,
) -> Result<bool, ClientError> {
    let mut before = std::mem::take(markings);
    let areas = context.client.areas().await.inspect_err(|_| *markings = std::mem::take(&mut before))?;
    for area in areas.iter().filter(|area| area.state() != AreaState::Marked) {
        let key = (area.number, area.state());
        markings.insert(key, before.remove(&key).unwrap_or_else(|| Marking::new(area)));
    }
    if context.map.get().level >= LEVEL_0_4_0 {
        due.send_replace(areas.into_iter().filter(|area| marking_to_check(area).is_some()).collect());
    }
    let has_work = !markings.is_empty();
    let began = Instant::now();
    while !markings.is_empty() && began.elapsed() < INTERVAL && context.works() {
        let mut done = Vec::new();
        for (&key, marking) in markings.iter_mut() {
            let wave = marking.next_wave();
            if wave.is_empty() {
                done.push(key);
            }
            let answers = context.upkeep.mark_areas(wave).await;
            if let Some((_, Err(error))) =
                answers.first().filter(|_| answers.iter().all(|(_, reply)| reply.is_err()))
            {
                // A name that is locked or delegated is released soon.
                let is_brief = error.refusal() == Some(Refusal::Busy);
                if !is_brief {
                    tracing::warn!(area = key.0, %error, "cannot continue marking the tree of an area; trying again");
                }
                tokio::time::sleep(if is_brief { INTERVAL / 10 } else { INTERVAL * 4 }).await;
            }
            answers.into_iter().for_each(|(step, reply)| marking.answered(step, reply.ok()));
        }
        for (number, state) in done {
            context.client.finish_area(number, state).await?;
            tracing::info!(area = number, ?state, "finished marking an area's directory tree");
            markings.remove(&(number, state));
        }
    }
    Ok(has_work)
}
