//! Propagates totals up to the root, as in `janitor/src/totals.rs`. The simulated janitor also abandons
//! propagations halfway and resends old reports.

use std::collections::{BTreeMap, BTreeSet};

use eggs_janitor_core::Share;
use eggs_janitor_core::totals::Climb;
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Answer;
use eggs_proto::{InodeId, ShardId, pb};

use super::calls::{Calls, GaveUp};
use crate::bug::Bug;

/// The percentage of waves after which a propagation is abandoned. `REPEATS` is the percentage of requests
/// that are kept and resent in a later round.
const DROPS: u32 = 5;
const REPEATS: u32 = 20;
const LATE_MAX: usize = 16;

#[derive(Default)]
pub(super) struct Propagator {
    late: Vec<(InodeId, Op)>,
}

impl Propagator {
    /// Returns how much was unpropagated in the shards of `share`.
    pub async fn round(&mut self, calls: &Calls, share: Share, until: u64) -> Result<usize, GaveUp> {
        let mut left = calls.port.cluster.shards().collect::<BTreeSet<_>>();
        left.retain(|&shard| share.owns(shard));
        let mut found = 0;

        while let Some(first) = left.first().copied() {
            let shards = left.iter().map(|shard| shard.0.into()).collect();
            let op = Read::ListUntold(pb::ListUntold { shards, may_be_old: true, ..Default::default() });
            let Ok(ShardAnswer::ListUntold(page)) = calls.read(first, op, until).await? else {
                return Err(GaveUp);
            };
            left.retain(|shard| *shard != first && !page.shards.contains(&shard.0.into()));
            found += page.untold.len() + page.awaited.len();
            let mut climb = Climb::new(page);
            while let wave = climb.next_wave()
                && !wave.is_empty()
                && !calls.port.chance(DROPS)
            {
                let repeated =
                    wave.iter().filter(|(_, op)| !matches!(op, Op::CountIn(_)) && calls.port.chance(REPEATS));
                self.late.extend(repeated.cloned());
                let is_heard = |answer: &_| {
                    calls.port.cluster.bug != Some(Bug::ToldAtParent)
                        || !matches!(answer, Some(Answer::Totals(_)))
                };
                send(calls, wave, until)
                    .await
                    .into_iter()
                    .filter(is_heard)
                    .for_each(|answer| climb.answered(answer));
            }
        }
        self.late.truncate(LATE_MAX);
        send(calls, self.late.iter().filter(|_| calls.port.chance(REPEATS)).cloned().collect(), until).await;
        Ok(found)
    }
}

async fn send(calls: &Calls, wave: Vec<(InodeId, Op)>, until: u64) -> Vec<Option<Answer>> {
    let (mut shards, mut answers) = (BTreeMap::<ShardId, Vec<Op>>::new(), Vec::new());
    for (inode, mut op) in wave {
        if let (Some(Bug::OldTotalsWin), Op::TellTotals(pb::TellTotals { report: Some(report) })) =
            (calls.port.cluster.bug, &mut op)
        {
            report.version = calls.port.time().0;
        }
        shards.entry(inode.shard()).or_default().push(op);
    }
    for (shard, ops) in shards {
        match calls.write(shard, ops, until).await {
            Ok(results) => answers.extend(results.into_iter().map(|result| result.result)),
            Err(GaveUp) => answers.push(None),
        }
    }
    answers
}
