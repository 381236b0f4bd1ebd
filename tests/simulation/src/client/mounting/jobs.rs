//! The shell of a simulated mount, which manages its leases and runs the jobs of the locks core. Each file
//! has its own lease, which is left to expire.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use eggs_client_core::lease::Tenure;
use eggs_mount_core::Errno;
use eggs_mount_core::locks::{Event, Job, Key};
use eggs_proto::lease::shard_of;
use eggs_proto::pb::shard_reply::Result as Answer;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::pb::{LockAction, LockKind};
use eggs_proto::{InodeId, ServiceError, ShardError, Time, pb};

use super::{Cells, HANGS_AFTER, Mount};
use crate::bug::Bug;
use crate::client::workload::Workload;
use crate::history::{Edge, Outcome};
use crate::kernel::MILLISECOND;

pub(super) const LIFETIME: Duration = Duration::from_secs(2);
const PAUSE: u64 = 100 * MILLISECOND;
const AWAIT_MS: u32 = 500;

#[derive(Default)]
pub(super) struct OpenFile {
    pub base: Cells,
    pub draft: BTreeMap<usize, u32>,
    lease: Option<Rc<Lease>>,
}

struct Lease {
    id: u64,
    /// The validity period of the lease, or `None` if the lease has ended.
    tenure: Cell<Option<Tenure>>,
    sequence: Cell<u64>,
}

fn edge(kind: LockKind) -> Edge {
    Edge { directory: InodeId::ROOT, name: kind.as_str_name().into() }
}

impl Mount {
    fn file<R>(&self, key: Key, change: impl FnOnce(&mut OpenFile) -> R) -> R {
        change(self.files.borrow_mut().get_mut(&key).expect("a file with a job is not forgotten"))
    }

    fn lease(&self, key: Key) -> Option<Rc<Lease>> {
        self.files.borrow().get(&key)?.lease.clone()
    }

    pub(super) fn is_trusted(&self, key: Key) -> bool {
        self.lease(key)
            .and_then(|lease| lease.tenure.get())
            .is_some_and(|tenure| tenure.is_trusted(self.now()))
    }

    pub(super) async fn run_job(self: Rc<Self>, key: Key, job: Job) {
        let result = self.job(key, job).await;
        self.step(key, Event::Done(result));
    }

    async fn job(self: &Rc<Self>, key: Key, job: Job) -> Result<pb::LockReply, Errno> {
        if self.lease(key).is_none() && matches!(job, Job::Take(..)) {
            self.take_lease(key).await?;
        }
        let Some(lease) = self.lease(key) else { return Ok(pb::LockReply::default()) };
        match job {
            Job::Take(action, range) | Job::Tell(action, range) => {
                lease.sequence.update(|sequence| sequence + 1);
                let (sequence, lock) = (lease.sequence.get(), Some(key.lock(range)));
                let op = Op::SetLock(pb::SetLock { lease: lease.id, sequence, action: action.into(), lock });
                let Some(Written::Lock(reply)) = self.write(key, op).await else { return Err(Errno::IO) };
                if job == Job::Tell(LockAction::Try, range) && reply.number == 0 {
                    self.fail(format!("{range:?} of {key:?} could not be made shared"));
                }
                if action == LockAction::Unlock && self.has_bug(Bug::UnlockFirst) {
                    self.publish(key, &lease).await?;
                }
                return Ok(reply);
            }
            Job::Refresh { .. } if self.has_bug(Bug::NoRefresh) => {}
            Job::Refresh { grant, .. } => self.refresh(key, grant).await?,
            Job::Publish if self.has_bug(Bug::UnlockFirst) => {}
            Job::Publish => self.publish(key, &lease).await?,
            Job::Confirm => self.workload.port().sleep(PAUSE).await,
            Job::Discard { .. } => self.file(key, |file| file.draft.clear()),
            Job::LeaveLease => self.file(key, |file| file.lease = None),
        }
        Ok(pb::LockReply::default())
    }

    async fn write(&self, key: Key, op: Op) -> Option<Written> {
        let calls = &self.workload.calls;
        calls.write(shard_of(key.identity), vec![op], calls.patience()).await.ok()?.pop()?.result
    }

    async fn take_lease(self: &Rc<Self>, key: Key) -> Result<(), Errno> {
        let sent = self.now();
        let holder = self.workload.prefix.clone();
        let op = Op::TakeLease(pb::TakeLease {
            lifetime_ms: LIFETIME.as_millis() as u32,
            holder,
            lingers: true,
            ..Default::default()
        });
        let Some(Written::Lease(reply)) = self.write(key, op).await else { return Err(Errno::IO) };
        let tenure = Some(Tenure::new(LIFETIME, sent, Time(reply.ends_at))).into();
        let lease = Rc::new(Lease { id: reply.lease, tenure, sequence: 0.into() });
        self.spawn(Rc::clone(self).renew(key, Rc::downgrade(&lease)));
        self.spawn(Rc::clone(self).listen(key, Rc::downgrade(&lease)));
        self.file(key, |file| file.lease = Some(lease));
        Ok(())
    }

    async fn renew(self: Rc<Self>, key: Key, lease: Weak<Lease>) {
        while let Some((id, Some(mut tenure))) = lease.upgrade().map(|lease| (lease.id, lease.tenure.get())) {
            self.sleep_until(tenure.renew_at()).await;
            let sent = self.now();
            let answer = self.write(key, Op::RenewLease(pb::RenewLease { lease: id })).await;
            match (answer, lease.upgrade()) {
                (Some(Written::Lease(reply)), Some(lease)) => {
                    tenure.renewed(sent, Time(reply.ends_at));
                    lease.tenure.set(Some(tenure));
                }
                (Some(Written::Error(error)), Some(lease)) if error.code == ShardError::LeaseEnded.code() => {
                    lease.tenure.set(None);
                    self.step(key, Event::LeaseEnded);
                }
                _ => {}
            }
            self.workload.port().sleep(PAUSE).await;
        }
    }

    async fn listen(self: Rc<Self>, key: Key, lease: Weak<Lease>) {
        let calls = &self.workload.calls;
        let mut seen = 0;
        while let Some(lease) = lease.upgrade().map(|lease| lease.id) {
            let op =
                Read::AwaitChange(pb::AwaitChange { lease, seen, wait_ms: AWAIT_MS, ..Default::default() });
            match calls.read(shard_of(key.identity), op, calls.patience()).await {
                Ok(Ok(Answer::AwaitChange(news))) => {
                    seen = news.version;
                    Event::all_of(&news).for_each(|(key, event)| self.step(key, event));
                }
                _ => calls.port.sleep(PAUSE).await,
            }
        }
    }

    /// Returns the newest version of a file, if it has one, and its contents.
    pub(super) async fn newest(&self, kind: LockKind) -> Result<(Option<InodeId>, Cells), Errno> {
        let (calls, Edge { directory, name }) = (&self.workload.calls, edge(kind));
        let walk = pb::Walk {
            start: directory.0,
            components: vec![name],
            want_attributes: true,
            ..Default::default()
        };
        let Ok(Ok(Answer::Walk(reply))) = calls.walk(walk, calls.patience()).await else {
            return Err(Errno::IO);
        };
        if reply.stopped.is_some() {
            return Ok((None, Cells::default()));
        }
        let cells = self.workload.common.stamps.borrow().versions[&reply.attributes.ok_or(Errno::IO)?.uid];
        self.note_published(kind, cells);
        Ok((Some(InodeId(reply.inode)), cells))
    }

    async fn refresh(&self, key: Key, grant: Option<u64>) -> Result<(), Errno> {
        let calls = &self.workload.calls;
        let directory = edge(key.kind).directory;
        if let Some(at) = grant.filter(|_| directory.shard() != shard_of(key.identity)) {
            // Once a shard has served a read at this instant, it rejects publications from earlier holders.
            let settle = Read::Stat(pb::Stat { inode: directory.0, at });
            let answer = calls.read(directory.shard(), settle, calls.patience()).await;
            answer.ok().and_then(Result::ok).ok_or(Errno::IO)?;
        }
        let (_, cells) = self.newest(key.kind).await?;
        self.file(key, |file| file.base = cells);
        Ok(())
    }

    /// Applies the draft to the newest version, which holders of other ranges may replace meanwhile.
    async fn publish(&self, key: Key, lease: &Lease) -> Result<(), Errno> {
        let workload = &self.workload;
        let edge = edge(key.kind);
        let draft = self.file(key, |file| file.draft.clone());
        if draft.is_empty() {
            return Ok(());
        }
        loop {
            let ends_at = lease.tenure.get().ok_or(Errno::IO)?.ends_at();
            let (version, mut cells) = self.newest(key.kind).await?;
            draft.iter().for_each(|(cell, stamp)| cells[*cell] = *stamp);
            let id = workload.begin(format!("publish {cells:?} at {edge:?}"), Workload::born_unknown(&edge));
            workload.common.stamps.borrow_mut().versions.insert(id, cells);
            let op = Op::PutSmall(pb::PutSmall {
                directory: edge.directory.0,
                name: edge.name.clone(),
                attributes: Some(Workload::attributes(id)),
                replace: version.map_or(pb::Replace::Refuse, |_| pb::Replace::File).into(),
                expected: version.map_or(0, |version| version.0),
                not_after: if self.has_bug(Bug::MountUnfenced) { 0 } else { ends_at.0 },
                ..Default::default()
            });
            let until = workload.port().now() + HANGS_AFTER;
            let written = workload.write_one(id, edge.directory, op, until).await.ok_or(Errno::IO)?;
            if let Some(Written::Link(link)) = &written.result {
                workload.linked(id, &edge, link, written.time);
                self.note_published(key.kind, cells);
                self.file(key, |file| {
                    file.base = cells;
                    file.draft.retain(|cell, stamp| cells[*cell] != *stamp);
                });
                return Ok(());
            }
            workload.end(id, Outcome::Refused, Vec::new());
            workload.port().sleep(PAUSE).await;
        }
    }
}
