//! Carries the totals of directories that have changed up to the root, and counts what was stored before there were totals.

use std::time::{Duration, Instant};

use eggs_janitor_core::totals::Climb;
use eggs_proto::limits::LEVEL_TOTALS;

use crate::context::Context;

/// The pause between rounds. It grows to [`AT_REST`] while nothing changes. Readers do not wait for a round: they add what is unpropagated.
const INTERVAL: Duration = Duration::from_secs(2);
const AT_REST: Duration = Duration::from_secs(8);

pub(crate) async fn run(context: &Context) {
    let mut pause = INTERVAL;
    loop {
        context.until(|map| context.is_chosen(map) && map.level >= LEVEL_TOTALS).await;
        let (began, mut pages) = (Instant::now(), context.upkeep.unpropagated());
        let (mut has_worked, mut has_counted) = (false, false);
        while context.works()
            && let Some(page) = pages.next().await.transpose()
        {
            let page =
                page.inspect_err(|error| tracing::debug!(%error, "cannot list pending totals of a shard"));
            let mut climb = Climb::new(page.unwrap_or_default());
            while let wave = climb.next_wave()
                && !wave.is_empty()
            {
                has_worked = true;
                context.upkeep.write_all(wave).await.into_iter().for_each(|answer| climb.answered(answer));
            }
            has_counted |= climb.has_counted();
        }
        // This takes at most half of the time.
        pause = match (has_counted, has_worked) {
            (true, _) => began.elapsed(),
            (false, true) => INTERVAL.max(began.elapsed()),
            (false, false) => (pause * 2).clamp(INTERVAL, AT_REST),
        };
        tokio::time::sleep(pause).await;
    }
}
