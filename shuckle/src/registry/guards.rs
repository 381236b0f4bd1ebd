//! The registry's safeguards against accidents: it tells metadata daemons the cluster's date, and refuses
//! purges while a clock jump or restore is suspected (ADR 0085).

use eggs_consensus::Views;
use eggs_proto::pb;
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_shuckle_core::doubts;

use super::Registry;
use crate::service::GROUP;

impl Registry {
    /// Adds the clock information to the reply to a store's heartbeat.
    pub(super) async fn with_clock(
        &self,
        answer: Answer,
        report: pb::ClockReport,
    ) -> Result<Answer, pb::Error> {
        let Answer::Registered(registered) = answer else { return Ok(answer) };
        let consensus = &self.inner.shell.consensus;
        let read = consensus.local(|views: &Views<'_>, _| views.local(GROUP).map(doubts::calendar));
        let calendar = self.as_leader(read).await?;
        let clock = consensus.with_clock(|clock| clock.answer(&report, calendar.as_ref()));
        Ok(Answer::Registered(pb::Registered { clock: Some(clock), ..registered }))
    }

    /// Refuses a purge check while a clock jump or restore is suspected. The client library makes such a
    /// check before every purge, and shards make one for callers without the cluster secret.
    pub(super) async fn refuse_purge_in_doubt(&self, op: &Op) -> Result<(), pb::Error> {
        let is_purge = match op {
            Op::ListPins(op) => op.purges_until != 0,
            Op::CheckPurge(op) => !op.entries.is_empty(),
            _ => false,
        };
        if is_purge { self.map_here(pb::ClusterMap::default()).await?.check_purge() } else { Ok(()) }
    }
}
