//! Enforces the protection that snapshots, snapshot locks and object locks give against purges and other
//! requests.

use std::sync::Arc;

use eggs_consensus::Views;
use eggs_machine::Table;
use eggs_proto::access::Caller;
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{Date, Message, SessionId, Time, pb};
use eggs_shuckle_core::locked;

use super::{Inner, Registry, decode, encode, storage};
use crate::service::GROUP;

impl Registry {
    /// Orders a purge of entries that were deleted up to `until` relative to snapshots that are being created
    /// (GC-14).
    pub(super) async fn fence_purge(&self, until: Time) -> Result<(), pb::Error> {
        if until.is_unset() {
            return Ok(());
        }
        let shell = &self.inner.shell;
        shell.consensus.observe(until);
        let prepare =
            move |view: &dyn Table, now: Time| match eggs_shuckle_core::fence_purge(view, until, now) {
                Ok(Some(command)) => Ok(command.encode_to_vec().into()),
                Ok(None) => Err(encode(Answer::Registered(pb::Registered::default()))),
                Err(error) => Err(encode(Answer::Error(storage(&error)))),
            };
        let written = shell.consensus.write(GROUP, SessionId(0), 0, prepare);
        match decode(shell.agreed(GROUP, written).await?)? {
            Answer::Error(error) => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the entries that a purge must not remove. A `limited` caller asks on its own behalf. Other
    /// callers may read everything, and ask on behalf of a user.
    pub(super) async fn check_purge(
        &self,
        op: pb::CheckPurge,
        limited: Option<Caller>,
    ) -> Result<pb::PurgeCheck, pb::Error> {
        let Inner { purges, directories, .. } = &*self.inner;
        let Some(caller) = limited else { return purges.check(directories, &op, &[]).await };
        let op = pb::CheckPurge { grants: caller.grants().to_vec(), ..op };
        let visible = self.pins(Some(caller)).await?.pins;
        Ok(pb::PurgeCheck { pinned: Vec::new(), ..purges.check(directories, &op, &visible).await? })
    }

    /// Returns the entries that locked snapshots protect from a purge (BK-7). No shard is queried if there is
    /// no lock.
    pub(super) async fn check_locks(&self, op: &pb::CheckPurge) -> Result<pb::PurgeCheck, pb::Error> {
        let until = op.entries.iter().map(|entry| entry.died_at).max().unwrap_or(0);
        let mut all = self.pins(None).await?;
        // Raise the purge fence if needed. The client library does so itself, but other clients may not.
        if all.purge_fence < until {
            self.fence_purge(Time(until)).await?;
            all = self.pins(None).await?;
        }
        let Some(lock) = locked::lock_text(&all) else {
            return Ok(locked::without_locks(&op.entries, all.purge_fence));
        };
        if locked::longest_of(&all).is_none() {
            return Ok(locked::with_object_locks(&op.entries, &all, lock));
        }
        let checked = self.inner.purges.check_locks(&self.inner.directories, op, all).await?;
        Ok(pb::PurgeCheck { lock, ..checked })
    }

    /// Returns the error if a lock forbids this request for a caller without the cluster secret (BK-7).
    pub(super) async fn refusal_for_lock(&self, op: &Op) -> Result<Option<pb::Error>, pb::Error> {
        if locked::guarded(op).is_none() {
            return Ok(None);
        }
        let op = op.clone();
        let health = Arc::clone(&self.inner.health);
        let stopwatch = self.inner.stopwatch;
        let date = self.inner.shell.consensus.deadline_date();
        let read = move |views: &Views<'_>, time: Time| {
            views.get(GROUP).map(|view| {
                health.lock().refusal_for_lock(
                    view,
                    &op,
                    stopwatch.now(),
                    date.unwrap_or(Date::uncorrected(time)),
                )
            })
        };
        self.as_leader(self.inner.shell.consensus.read(vec![GROUP], read)).await
    }
}
