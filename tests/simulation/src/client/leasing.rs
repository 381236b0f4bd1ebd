//! The `leases` workload: clients take locks and publish under them, and change and watch keys.
//!
//! The clients misbehave as lease holders. They stall, renew at the last moment, publish without checking the
//! clock, and disappear without notice. [`crate::check::leases`] compares their records.

use std::time::Duration;

use eggs_client_core::lease::Tenure;
use eggs_proto::lease::shard_of;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::{InodeId, InodeType, ShardError, ShardId, Time, pb};
use eggs_wire_core::ask::Link;

use super::calls::refusal;
use super::workload::Workload;
use crate::bug::Bug;
use crate::check::leases::Grant;
use crate::history::{Edge, Outcome};
use crate::kernel::{MILLISECOND, SECOND};
use crate::violation::Check;

/// The number of files, kept small so that clients contend. One file has its locks on the shard on which it
/// is published.
const FILES: usize = 2;
const LIFETIME_MS: u32 = 1000;
const LIFETIME: Duration = Duration::from_millis(LIFETIME_MS as u64);
/// How many times a queued request is sent before its client gives up.
const ASKS_MAX: usize = 8;

/// A lease, and the grant under it.
struct Holding {
    /// The operation in the history.
    id: u32,
    shard: ShardId,
    lease: u64,
    tenure: Tenure,
    sequence: u64,
    grant: Option<usize>,
}

impl Workload {
    /// Occasionally performs a lease operation. Returns whether it did.
    pub(super) async fn lease(&self) -> bool {
        let kind = self.port().below(10);
        let Some(what) = ["lock", "lock", "lock", "key", "key", "expiry"].get(kind) else { return false };
        let id = self.begin((*what).to_owned(), Vec::new());
        let done = match kind {
            0..3 => self.hold_lock(id).await,
            3..5 => self.change_key(id).await,
            _ => self.watch_expiry(id).await,
        };
        self.end(id, if done.is_some() { Outcome::Acknowledged } else { Outcome::Refused }, Vec::new());
        true
    }

    fn steady(&self) -> Duration {
        Link::now(self.port())
    }

    /// Sends one write. Returns `None` if there was no reply.
    async fn write_to(&self, shard: ShardId, op: Op) -> Option<pb::WriteResult> {
        self.calls.write(shard, vec![op], self.calls.patience()).await.ok()?.pop()
    }

    async fn read_from(&self, shard: ShardId, read: Read) -> Option<Reply> {
        self.calls.read(shard, read, self.calls.patience()).await.ok()?.ok()
    }

    /// Waits for a change and returns the resulting version of the watched lease or key.
    async fn await_change(&self, shard: ShardId, op: pb::AwaitChange) -> Option<u64> {
        let Reply::AwaitChange(reply) = self.read_from(shard, Read::AwaitChange(op)).await? else {
            return None;
        };
        Some(reply.version)
    }

    // ---- locks ----

    async fn hold_lock(&self, id: u32) -> Option<()> {
        let file = self.port().below(FILES);
        let edge = Edge { directory: InodeId::ROOT, name: format!("locked{file}").into() };
        let lock = self.some_lock(file, &edge).await;
        let shard = shard_of(lock.identity);
        let sent = self.steady();
        let take = Op::TakeLease(pb::TakeLease { lifetime_ms: LIFETIME_MS, ..Default::default() });
        let Written::Lease(taken) = self.write_to(shard, take).await?.result? else { return None };
        let tenure = Tenure::new(LIFETIME, sent, Time(taken.ends_at));
        let holding = &mut Holding { id, shard, lease: taken.lease, tenure, sequence: 0, grant: None };
        let number = self.wait_for_lock(holding, file, lock).await?;
        self.read_from(edge.directory.shard(), Read::Stat(pb::Stat { inode: edge.directory.0, at: number }))
            .await?;
        let found = self.walk(&edge, None, false).await.map(|found| found.created_at);
        self.note_grant(holding, |grant| grant.found = found);
        for _ in 0..self.port().below(4) {
            match self.port().below(8) {
                0 => self.port().sleep(self.port().below(2 * SECOND as usize) as u64).await,
                1 | 2 => self.renew_late(holding).await?,
                _ => self.renew_if_due(holding).await?,
            }
            // If the publication gets no reply, the lock must not be released (LE-5).
            self.publish_fenced(holding, &edge).await?;
        }
        if self.port().chance(90) {
            self.note_grant(holding, |grant| grant.until = grant.until.min(self.steady()));
            if self.port().chance(50) {
                self.set_lock(holding, pb::LockAction::Unlock, lock).await?;
            }
            self.write_under(holding, Op::EndLease(pb::EndLease { lease: holding.lease })).await?;
        }
        Some(())
    }

    async fn some_lock(&self, file: usize, edge: &Edge) -> pb::FileLock {
        let mut identity = InodeId::new(InodeType::File, ShardId(file as u8), 1);
        if self.port().cluster.bug == Some(Bug::GuardsByVersion) {
            identity = self.find(edge).await.unwrap_or(identity);
        }
        let whole = pb::LockRange::whole(self.port().chance(70));
        let first = self.port().below(3) as u64;
        let (kind, range) = match self.port().below(4) {
            0 => (pb::LockKind::Fcntl, pb::LockRange { first, last: first + 1, ..whole }),
            1 => (pb::LockKind::Flock, pb::LockRange { first: 0, last: 1, exclusive: true, any_byte: true }),
            _ => (pb::LockKind::Flock, whole),
        };
        pb::FileLock { identity: identity.0, kind: kind.into(), range: Some(range) }
    }

    /// Returns the number of the grant.
    async fn wait_for_lock(&self, holding: &mut Holding, file: usize, lock: pb::FileLock) -> Option<u64> {
        let action = if self.port().chance(80) { pb::LockAction::Wait } else { pb::LockAction::Try };
        let mut seen = 0;
        let mut range = lock.range?;
        for _ in 0..ASKS_MAX {
            let pb::LockReply { number, first, queued, .. } = self.set_lock(holding, action, lock).await?;
            if number != 0 {
                if range.any_byte {
                    (range.first, range.last) = (first, first);
                }
                let from = self.steady();
                let until = holding.tenure.trusted_until();
                let grants = &mut self.common.leases.borrow_mut().grants;
                holding.grant = Some(grants.len());
                grants.push(Grant {
                    file,
                    kind: lock.kind,
                    range,
                    number,
                    from,
                    until,
                    found: None,
                    published: 0,
                });
                return Some(number);
            }
            if !queued {
                break;
            }
            let op = pb::AwaitChange {
                lease: holding.lease,
                seen,
                wait_ms: LIFETIME_MS / 3,
                ..Default::default()
            };
            seen = self.await_change(holding.shard, op).await?;
            self.renew_if_due(holding).await?;
        }
        self.set_lock(holding, pb::LockAction::Cancel, lock).await.and(None)
    }

    async fn set_lock(
        &self,
        holding: &mut Holding,
        action: pb::LockAction,
        lock: pb::FileLock,
    ) -> Option<pb::LockReply> {
        holding.sequence += 1;
        let op = pb::SetLock {
            lease: holding.lease,
            sequence: holding.sequence,
            action: action.into(),
            lock: Some(lock),
        };
        let Written::Lock(reply) = self.write_under(holding, Op::SetLock(op)).await? else { return None };
        Some(reply)
    }

    async fn write_under(&self, holding: &Holding, op: Op) -> Option<Written> {
        let written = self.write_to(holding.shard, op).await?;
        match refusal(&written) {
            None => return written.result,
            Some(ShardError::LeaseEnded) if !holding.tenure.is_trusted(self.steady()) => {}
            Some(error) => self.fail_check(
                Check::Leases,
                holding.id,
                &format!("LE-1: {error}, under {:?}", holding.tenure),
            ),
        }
        None
    }

    async fn renew_if_due(&self, holding: &mut Holding) -> Option<()> {
        let mut sent = self.steady();
        if sent >= holding.tenure.renew_at() {
            let renew = Op::RenewLease(pb::RenewLease { lease: holding.lease });
            let Written::Lease(renewed) = self.write_under(holding, renew).await? else { return None };
            if self.port().cluster.bug == Some(Bug::TrustFromReply) {
                sent = self.steady();
            }
            holding.tenure.renewed(sent, Time(renewed.ends_at));
            self.note_grant(holding, |grant| grant.until = holding.tenure.trusted_until());
        }
        Some(())
    }

    /// Renews the lease at about the time when the leader's timer expires.
    async fn renew_late(&self, holding: &mut Holding) -> Option<()> {
        let left = (holding.tenure.trusted_until() + LIFETIME / 5).saturating_sub(self.steady());
        self.port().sleep(left.as_nanos() as u64 + self.port().below(4 * MILLISECOND as usize) as u64).await;
        self.renew_if_due(holding).await
    }

    async fn publish_fenced(&self, holding: &Holding, edge: &Edge) -> Option<()> {
        let id = self.begin(format!("put fenced {edge:?}"), Self::born_unknown(edge));
        let Op::PutSmall(put) = self.small(id, edge, pb::Replace::File) else { return None };
        let op = Op::PutSmall(pb::PutSmall { not_after: holding.tenure.ends_at().0, ..put });
        let written = self.write_one(id, edge.directory, op, self.calls.patience()).await?;
        match refusal(&written) {
            Some(ShardError::Fenced | ShardError::UnsupportedVersion) => {
                self.end(id, Outcome::Refused, Vec::new());
            }
            Some(_) => self.end_put(id, edge, written),
            None => {
                self.note_grant(holding, |grant| grant.published = written.time);
                self.end_put(id, edge, written);
            }
        }
        Some(())
    }

    fn note_grant(&self, holding: &Holding, note: impl FnOnce(&mut Grant)) {
        if let Some(grant) = holding.grant {
            note(&mut self.common.leases.borrow_mut().grants[grant]);
        }
    }

    // ---- keys ----

    /// Reads a key, then changes it on the condition that it has not changed since.
    async fn change_key(&self, id: u32) -> Option<()> {
        let directory = if self.port().chance(70) { InodeId::ROOT } else { self.directory() };
        let key = Edge { directory, name: "key".into() };
        let shard = directory.shard();
        let directory = directory.0;
        let name = key.name.clone();
        let known = self.common.leases.borrow().numbers.get(&key).copied().unwrap_or(0);
        let list = Read::ListKeys(pb::ListKeys { directory, name: name.clone(), ..Default::default() });
        let Reply::ListKeys(listed) = self.read_from(shard, list).await? else { return None };
        let found = listed.keys.first().map_or(0, |key| key.number);
        if (1..known).contains(&found) {
            self.fail_check(
                Check::Leases,
                id,
                &format!("LE-3: {key:?} has the number {found} after {known}"),
            );
        }
        self.port().sleep(self.port().below(300) as u64 * MILLISECOND).await;
        let expected = Some(found);
        let lifetime_ms = if self.port().chance(30) { LIFETIME_MS } else { 0 };
        let op = if self.port().chance(25) {
            Op::RemoveKey(pb::RemoveKey { directory, name, expected })
        } else {
            Op::PutKey(pb::PutKey { directory, name, value: id.to_string().into(), expected, lifetime_ms })
        };
        let number = self.write_to(shard, op).await.filter(|written| refusal(written).is_none())?.time;
        let witness = &mut *self.common.leases.borrow_mut();
        if number <= known || (found != 0 && !witness.replaced.insert((key.clone(), found))) {
            self.fail_check(
                Check::Leases,
                id,
                &format!("LE-3: {key:?} went from {found} to {number}, after another change"),
            );
        }
        witness.numbers.entry(key).and_modify(|known| *known = number.max(*known)).or_insert(number);
        Some(())
    }

    /// Writes a private key with a lifetime and waits until the key expires.
    async fn watch_expiry(&self, id: u32) -> Option<()> {
        let directory = self.directory();
        let name = bytes::Bytes::from(format!("brief{id}"));
        let sent = self.steady();
        let shard = directory.shard();
        let directory = directory.0;
        let put =
            pb::PutKey { directory, name: name.clone(), lifetime_ms: LIFETIME_MS, ..Default::default() };
        let Written::Lease(taken) = self.write_to(shard, Op::PutKey(put)).await?.result? else { return None };
        let op = pb::AwaitChange { lease: 0, directory, name, seen: taken.lease, wait_ms: 3 * LIFETIME_MS };
        while self.await_change(shard, op.clone()).await? != 0 {}
        // Clocks run at most 4% fast.
        if self.steady() - sent < LIFETIME * 95 / 100 {
            self.fail_check(Check::Leases, id, "LE-1: a key went early");
        }
        Some(())
    }
}
