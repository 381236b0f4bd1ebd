//! The I/O driver for [`Reservations`](eggs_client_core::reservations::Reservations). Reserves blocks for
//! future files, and releases unused ones, in the background.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use eggs_client_core::layout::Layout;
use eggs_client_core::reservations::{IDLE, Kind, Reservation};
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ShardId, pb};
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::connection::ask::Deadline;
use crate::connection::shared::ClientShared;

/// Timeout for a shard's reply. A closing client waits this long. If the reply never arrives, the reserved
/// blocks simply expire later.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

impl ClientShared {
    /// Claims reserved blocks for a file that is about to be written in `directory`, if the client has any.
    pub fn take_places(
        self: &Arc<Self>,
        kind: Kind,
        layout: Layout,
        directory: InodeId,
    ) -> Option<Reservation> {
        let map = self.map();
        if !map.has_level_0_4_0 {
            return None;
        }
        let takes = |disk| {
            if kind.mixes_classes() {
                map.writable(disk)
            } else {
                map.accepts_class(disk, kind.storage_class)
            }
        };
        let slow = self.slow_disks(layout);
        let is_usable = |disk| takes(disk) && !self.is_silent(disk) && !slow.contains(&disk.0);
        let taken = self.reservations.lock().take(kind, self.elapsed(), is_usable);
        self.give_back_soon(taken.unused);
        if taken.to_reserve > 0 {
            self.tasks.spawn(Arc::clone(self).reserve_places(kind, directory, taken.to_reserve));
        }
        taken.reservation
    }

    /// Records that reserved blocks of this kind could not be used, and releases the unused ones.
    pub fn places_failed(self: &Arc<Self>, kind: Kind) {
        let unused = self.reservations.lock().failed(kind);
        self.give_back_soon(unused);
    }

    pub async fn give_back_all_places(self: &Arc<Self>) {
        let unused = self.reservations.lock().all();
        self.give_back(unused).await;
    }

    /// Reserves more blocks for future files. Failures are ignored, because writers can work without
    /// reservations, and will then hit the same error themselves.
    async fn reserve_places(self: Arc<Self>, kind: Kind, directory: InodeId, count: usize) {
        let ops = vec![kind.request(directory); count];
        let results =
            self.shard_write_once(kind.shard, ops, Deadline::new(REQUEST_TIMEOUT)).await.unwrap_or_default();
        let last = self.reservations.lock().stock(kind, results);
        if let Some(last) = last {
            tokio::spawn(give_back_when_idle(Arc::downgrade(&self), kind, last));
        }
    }

    fn give_back_soon(self: &Arc<Self>, unused: Vec<Reservation>) {
        if !unused.is_empty() {
            let shared = Arc::clone(self);
            self.tasks.spawn(async move { shared.give_back(unused).await });
        }
    }

    async fn give_back(self: &Arc<Self>, unused: Vec<Reservation>) {
        let mut writes = BTreeMap::<ShardId, Vec<Op>>::new();
        for Reservation { file, cookie, .. } in unused {
            let abandon = Op::AbandonEden(pb::AbandonEden { file: file.0, cookie });
            writes.entry(file.shard()).or_default().push(abandon);
        }
        let deadline = Deadline::new(REQUEST_TIMEOUT);
        let writes = writes.into_iter().map(|(shard, ops)| self.shard_write_once(shard, ops, deadline));
        if let Some(error) = join_all(writes.collect::<Vec<_>>()).await.into_iter().find_map(Result::err) {
            tracing::debug!(%error, "reserved block locations not released; they will expire");
        }
    }
}

/// Periodically releases idle reservations. Stops once `last` has been used or released, or the client is
/// dropped.
async fn give_back_when_idle(client: Weak<ClientShared>, kind: Kind, last: InodeId) {
    loop {
        sleep(IDLE / 2).await;
        let Some(shared) = client.upgrade() else { return };
        let unused = shared.reservations.lock().idle(shared.elapsed());
        shared.give_back_soon(unused);
        if !shared.reservations.lock().has(kind, last) {
            return;
        }
    }
}
