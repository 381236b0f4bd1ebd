//! Access to the groups' leaders for one backup round of one destination.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use eggs_backup_core::BackupSource;
use eggs_backup_core::lines::BackupReview;
use eggs_proto::pb::crossdir_reply::Result as CrossdirAnswer;
use eggs_proto::pb::registry_reply::Result as RegistryAnswer;
use eggs_proto::pb::registry_request::Op as RegistryOp;
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::shard_request::Op as ShardOp;
use eggs_proto::{GroupId, Time, pb};
use eggs_wire_core::ask::Link as _;
use rand::Rng;

use super::BackupContext;
use crate::bug::Bug;
use crate::client::calls::GaveUp;
use crate::violation::Check;

/// The error message for a request that timed out.
pub(super) const UNANSWERED: &str = "no leader answers";

/// The percentage of requests before which a janitor waits briefly, so that the groups are read at different
/// times.
const HESITATES: u32 = 10;
/// The percentage of delayed requests after the janitor has chosen the instant of its cut. The delays let the
/// groups advance in the meantime.
const HESITATES_AFTER_CUT: u32 = 25;
/// The percentage of rounds that always try the same replica first, regardless of which one leads.
const STUBBORN: u32 = 30;

pub(super) struct Leaders {
    line: BackupContext,
    /// The index of the replica that is tried first in each group.
    favourite: Option<usize>,
    /// The end of each log when it was last read, for [`Bug::NoSecondPass`].
    ends: RefCell<BTreeMap<u32, pb::LogEnd>>,
}

impl Leaders {
    pub fn new(line: BackupContext) -> Leaders {
        let port = &line.calls.port;
        let is_stubborn =
            port.cluster.workload.seeks_stale_leaders(line.common.seed) || port.chance(STUBBORN);
        let favourite = is_stubborn.then(|| port.below(60));
        Leaders { line, favourite, ends: RefCell::default() }
    }

    fn turn_to_favourite(&self, group: GroupId) {
        let (port, Some(favourite)) = (&self.line.calls.port, self.favourite) else { return };
        let now = Duration::from_nanos(port.now());
        port.leaders(|leaders| {
            if let Some(replica) = leaders.members(group).iter().cycle().nth(favourite).cloned() {
                leaders.learn(group, &replica, now);
            }
        });
    }

    /// Returns the error for a failed request. If a leader did reply, this is recorded as a violation,
    /// because no leader may reject a janitor's request.
    fn unanswered(&self, answer: Result<impl Debug, GaveUp>) -> String {
        if let Ok(answer) = answer {
            let what = format!("a read for a backup was answered {answer:?}");
            self.line.common.history.borrow_mut().fail(Check::Answers, what);
        }
        UNANSWERED.to_owned()
    }

    async fn ask(&self, group: GroupId, op: pb::ReadLog) -> Result<pb::ReadLogReply, String> {
        let calls = &self.line.calls;
        let until = self.line.until();
        self.turn_to_favourite(group);
        let Some(shard) = group.shard() else {
            return match calls.read_transaction_log(op, until).await {
                Ok(Ok(CrossdirAnswer::ReadLog(reply))) => Ok(reply),
                other => Err(self.unanswered(other)),
            };
        };
        match calls.read(shard, ShardOp::ReadLog(op), until).await {
            Ok(Ok(ShardAnswer::ReadLog(reply))) => Ok(reply),
            other => Err(self.unanswered(other)),
        }
    }

    /// Returns a fake reply without new entries, for [`Bug::NoSecondPass`].
    fn nothing_new(&self, op: &pb::ReadLog) -> pb::ReadLogReply {
        let part = |&pb::LogCursor { group, term, .. }: &pb::LogCursor| {
            let end = self.ends.borrow().get(&group).cloned();
            let end = end.map(|end| pb::LogEnd { has_pending: false, ..end });
            pb::LogPart { group, term, end, ..Default::default() }
        };
        pb::ReadLogReply { parts: op.groups.iter().map(part).collect(), snapshot: None }
    }
}

impl BackupSource for Leaders {
    async fn read_log(&self, group: GroupId, op: pb::ReadLog) -> Result<pb::ReadLogReply, String> {
        if op.cut != 0 && self.line.has_bug(Bug::NoSecondPass) {
            return Ok(self.nothing_new(&op));
        }
        if op.snapshot.is_none() {
            self.line.hesitate(if op.cut == 0 { HESITATES } else { HESITATES_AFTER_CUT }).await;
        }
        let reply = self.ask(group, op).await?;
        let ends = reply.parts.iter().filter_map(|part| Some((part.group, part.end.clone()?)));
        self.ends.borrow_mut().extend(ends);
        Ok(reply)
    }

    async fn read_registry(&self, op: pb::ReadRegistry) -> Result<pb::RegistryRows, String> {
        self.line.hesitate(HESITATES).await;
        match self.line.calls.registry(RegistryOp::ReadRegistry(op), self.line.until()).await {
            Ok(RegistryAnswer::RegistryRows(rows)) => Ok(rows),
            other => Err(self.unanswered(other)),
        }
    }

    async fn pause(&self, pause: Duration) {
        self.line.calls.port.sleep(pause.as_nanos() as u64).await;
    }

    fn now(&self) -> Time {
        self.line.calls.port.time()
    }

    fn review(&self) -> BackupReview {
        self.line.review.get()
    }

    fn entropy(&self) -> u64 {
        self.line.calls.port.random(Rng::next_u64)
    }
}
