//! Fetches from the registry whatever [`eggs_shard_core::quota`] needs to admit a write. This code does not
//! run in a cluster without quotas.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use eggs_consensus::Handle;
use eggs_daemon::registry::Registry;
use eggs_machine::{Table, TableError};
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::{ShardId, Time, pb};
use eggs_replica::Quotas;
use eggs_shard_core::Cluster;
use eggs_shard_core::quota::{self, MissingQuotaInput, Purse, Spender};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

/// Timeout for quota credit requests. The registry replies sooner unless it is offline, in which case a write
/// delegation's queue draws on its reserved credit.
const ASK_MAX: Duration = Duration::from_secs(1);
/// Maximum age of the usage count on which the registry may base its refusal to reserve quota credit. A stale
/// count is acceptable because a write delegation is only an optimization.
const RESERVE_COUNT_NS: u64 = 2_000_000_000;

/// The quota state that one write accumulates across its attempts.
#[derive(Debug)]
pub(crate) struct WriteQuotaState {
    pub asked_at: Time,
    purse: Purse,
    /// The oldest acceptable time for cached directory locations. A refusal must not be based on where a
    /// directory was before the write was requested.
    places_since: Time,
}

#[derive(Debug)]
pub(crate) struct CreditManager {
    pub quotas: Quotas,
    clock: Handle,
    spender: Mutex<Spender>,
    /// Set once this host has told the registry about a quota, which the host's cluster map may not show yet.
    has_noted: AtomicBool,
    /// Signals that a quota may require a lease to end.
    ending: Notify,
}

impl WriteQuotaState {
    pub fn new(asked_at: Time) -> WriteQuotaState {
        WriteQuotaState { asked_at, purse: Purse::default(), places_since: Time::ZERO }
    }
}

fn ops(write: &pb::Write) -> impl Iterator<Item = &Op> {
    write.ops.iter().filter_map(|op| op.op.as_ref())
}

pub(crate) fn sets_quota(write: &pb::Write) -> bool {
    ops(write).any(|op| matches!(op, Op::SetQuota(_)))
}

impl CreditManager {
    pub fn new(clock: Handle) -> CreditManager {
        CreditManager {
            quotas: Quotas::new(clock.clone()),
            clock,
            spender: Mutex::default(),
            has_noted: AtomicBool::new(false),
            ending: Notify::new(),
        }
    }

    pub fn has_quotas(&self, cluster: &Cluster) -> bool {
        cluster.has_quotas || self.has_noted.load(Ordering::Relaxed)
    }

    /// Tells the registry that there are quotas, so that all hosts learn of them from the cluster map.
    pub async fn note_quotas(&self, registry: &Registry) -> Result<(), String> {
        self.quotas.ask(registry, pb::TakeCredit { notes_quotas: true, ..Default::default() }).await?;
        self.has_noted.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Charges `command` against the quotas. Must be called while the command is being prepared.
    pub fn admit(
        &self,
        (shard, view): (ShardId, &dyn Table),
        command: &mut pb::ShardCommand,
        bill: &WriteQuotaState,
        now: Time,
    ) -> Result<Option<MissingQuotaInput>, TableError> {
        let now = now.max(eggs_machine::group::clock(view)?);
        let above = |directory| self.quotas.above(directory, bill.places_since, now);
        let mut spender = self.spender.lock();
        let lack = quota::admit((shard, view), command, &above, (&mut spender, &bill.purse), now)?;
        if command.ops.first().and_then(|op| op.queued).is_some_and(|queued| spender.is_ending(queued.lease))
        {
            self.ending.notify_waiters();
        }
        Ok(lack)
    }

    /// Fetches the missing information. The error is a human-readable reason why the write must still wait.
    pub async fn fetch(
        &self,
        registry: &Registry,
        lack: MissingQuotaInput,
        bill: &Mutex<WriteQuotaState>,
    ) -> Result<(), String> {
        match lack {
            MissingQuotaInput::Places(directories) => {
                let since = bill.lock().places_since;
                self.quotas.locate(registry, directories, since).await
            }
            MissingQuotaInput::Sizes(inodes) => {
                let measures =
                    inodes.iter().map(|inode| pb::Measure { inode: inode.0, ..Default::default() }).collect();
                let answer =
                    self.quotas.ask(registry, pb::TakeCredit { measures, ..Default::default() }).await?;
                bill.lock().purse.measured(&inodes, &answer.measured);
                Ok(())
            }
            MissingQuotaInput::Credit(wanted) => {
                let asked_at = bill.lock().asked_at;
                let answer = self.ask(registry, &wanted, asked_at).await;
                let empty = pb::Credits::default();
                let credits = answer.as_ref().unwrap_or(&empty);
                let mut bill = bill.lock();
                self.spender.lock().answered(&wanted, credits, &mut bill.purse, self.clock.now());
                let is_full = credits.full.is_some();
                if is_full {
                    bill.places_since = asked_at;
                }
                let is_decided = answer?.until != 0 || is_full;
                is_decided.then_some(()).ok_or_else(|| {
                    "the registry is still calculating the usage of a tree that has a quota".to_owned()
                })
            }
        }
    }

    async fn ask(
        &self,
        registry: &Registry,
        wanted: &[pb::WantedCredit],
        asked_at: Time,
    ) -> Result<pb::Credits, String> {
        let is_reserve = wanted.iter().any(|wanted| wanted.lease != 0);
        let since = asked_at.0.saturating_sub(if is_reserve { RESERVE_COUNT_NS } else { 0 });
        let op = pb::TakeCredit { since, wanted: wanted.to_vec(), ..Default::default() };
        let late = |_| Err("the registry, which grants quota credit, is not responding".to_owned());
        timeout(ASK_MAX, self.quotas.ask(registry, op)).await.unwrap_or_else(late)
    }

    /// Extends the reserved quota credit of the leases that a write renews.
    pub async fn extend(&self, registry: &Registry, write: &pb::Write) {
        for op in &write.ops {
            let Some(Op::RenewLease(pb::RenewLease { lease })) = op.op else { continue };
            let wanted = self.spender.lock().renewing(lease, self.clock.now());
            if !wanted.is_empty() {
                let answer = self.ask(registry, &wanted, self.clock.now()).await.unwrap_or_default();
                self.spender.lock().extended(lease, &wanted, &answer, self.clock.now());
                self.ending.notify_waiters();
            }
        }
    }

    /// Gives the reserved quota credit of the leases that a write has ended back to the registry. If that
    /// fails, the reserves expire by themselves.
    pub fn release(&self, registry: &Registry, write: &pb::Write, reply: &pb::WriteReply) {
        for (op, result) in write.ops.iter().zip(&reply.results) {
            if let Some(Op::EndLease(pb::EndLease { lease })) = op.op
                && !matches!(result.result, Some(Written::Error(_)))
                && self.spender.lock().forget(lease)
            {
                let quotas = self.quotas.clone();
                let registry = registry.clone();
                let op = pb::TakeCredit { ended_lease: lease, ..Default::default() };
                tokio::spawn(async move { quotas.ask(&registry, op).await });
            }
        }
    }

    /// Returns once the holder of a lease must stop, because a quota has no capacity left for its queue.
    pub async fn until_ending(&self, lease: u64) {
        loop {
            let signalled = self.ending.notified();
            if self.spender.lock().is_ending(lease) {
                return;
            }
            signalled.await;
        }
    }
}
