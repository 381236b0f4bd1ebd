//! Whole-file locks and semaphores. These are the same locks that flock(2) takes in a mount.

use std::time::Duration;

use bytes::Bytes;
use eggs_client_core::lease::Tenure;
use eggs_proto::lease::{ASK_AGAIN, FILE_CLAIMS_MAX, LEASE, shard_of};
use eggs_proto::{InodeId, ShardError, pb};
use eggs_wire_core::ask::shortened;
use futures_util::future::BoxFuture;

use crate::Client;
use crate::connection::ask::Deadline;
use crate::connection::lease::{Fence, Lease, PAUSE, boot_time, lifetime_ms};
use crate::error::{ClientError, Refusal, Result, if_found};
use crate::internal::Internal;
use crate::types::{Metadata, NewAttributes};

/// How long a non-blocking request waits for a mount to say whether it still uses a lock.
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// A lock that is about to be taken ([`Client::lock`]). Set its options, then call [`take`](Self::take).
#[derive(Debug, Clone)]
#[must_use]
pub struct NewLock<'a> {
    client: &'a Client,
    path: Bytes,
    shared: bool,
    slots: Option<u32>,
    wait: Duration,
    lifetime: Duration,
    attributes: Option<NewAttributes>,
}

/// A lock or key that this process holds. The guard renews it in the background, and releases it on drop.
#[derive(Debug)]
#[must_use = "dropping the guard releases the lock or key"]
pub struct Guard {
    lease: Lease,
    number: u64,
    slot: Option<u32>,
    what: String,
}

/// # Locks
impl Client {
    /// Begins to lock the file at a path, which is created if it is missing. The lock stays with the file
    /// when that is saved or renamed. The lock is advisory: it only excludes other callers that also lock.
    ///
    /// ```no_run
    /// # async fn example(client: eggs_client::Client) -> eggs_client::Result<()> {
    /// let lock = client.lock("/reports/lock").take().await?;
    /// let report = client.make("/reports/today").replace(eggs_client::Replace::File);
    /// report.fence(lock.fence()).file("all is well").await?;
    /// lock.release().await
    /// # }
    /// ```
    pub fn lock(&self, path: impl AsRef<[u8]>) -> NewLock<'_> {
        let path = Bytes::copy_from_slice(path.as_ref());
        NewLock {
            client: self,
            path,
            shared: false,
            slots: None,
            wait: Duration::MAX,
            lifetime: LEASE,
            attributes: None,
        }
    }

    /// Waits until every write that earlier lock holders sent to this directory under their [`Fence`] has
    /// either taken effect or never will. `number` is the fencing number of the new [`Guard`]. Taking a lock
    /// does this for the directory of its file.
    pub fn settle(&self, directory: InodeId, number: u64) -> BoxFuture<'_, Result<()>> {
        // Read as of the instant `number`, because a shard only answers such a read once its clock has passed
        // that instant.
        let stat = pb::Stat { inode: directory.0, at: number };
        Box::pin(async move { if_found(self.shared.ask_about(directory, stat).await).map(drop) })
    }

    /// Fetches from a file's shard the access ticket that a user with grants needs in order to lock the file.
    /// Requests that were answered from memory did not fetch a ticket. Returns the identity of the file, if
    /// the user may read it.
    #[doc(hidden)]
    pub fn fetch_lock_ticket(&self, file: InodeId) -> BoxFuture<'_, Result<Option<u64>>> {
        Box::pin(async move {
            self.sync().await?;
            let found = self.shared.read_past_holds(file.shard(), pb::Stat { inode: file.0, at: 0 }).await?;
            let found = found.and_then(|stat| stat.attributes).map(|found| Metadata::from_wire(file, found));
            Ok(found.transpose()?.map(|found| found.identity))
        })
    }

    /// Returns the access area of the grant under which this user locks a file, or 0 if one lease is enough
    /// for all of the user's locks. A lease ends when any grant that it has used ends, so a caller that locks
    /// in several areas takes a lease for each. `None` means that the caller must call
    /// [`Client::fetch_lock_ticket`] first.
    #[doc(hidden)]
    pub fn lock_area(&self, identity: u64) -> Option<u64> {
        let grants = self.shared.rights().map_or(0, |(_, grants)| grants.len());
        if grants < 2 || self.shared.writes_in(&[]) {
            return Some(0);
        }
        self.shared
            .tickets
            .show(|| [(pb::TicketKind::TicketIdentity, identity)])
            .pop()
            .map(|ticket| ticket.area)
    }

    /// Returns the holder of a byte-range lock that conflicts with `lock`, if there is one. Locks held under
    /// `lease` are ignored.
    #[doc(hidden)]
    pub fn test_lock(&self, lease: u64, lock: pb::FileLock) -> BoxFuture<'_, Result<Option<pb::LockHolder>>> {
        let op = pb::TestLock { lease, lock: Some(lock) };
        Box::pin(async move { Ok(self.shared.ask_shard(shard_of(lock.identity), op).await?.blocker) })
    }
}

impl<'a> Internal<'a> {
    /// Returns whether the file is locked through [`Client::lock`] or flock(2). Other kinds of lock need an
    /// open file.
    pub fn has_lock(self, file: &pb::Attributes) -> BoxFuture<'a, Result<bool>> {
        let identity = if file.identity == 0 { file.inode } else { file.identity };
        let range = Some(pb::LockRange { first: 0, last: u64::MAX, exclusive: true, any_byte: false });
        let lock = pb::FileLock { identity, kind: pb::LockKind::Flock.into(), range };
        Box::pin(async move { Ok(self.0.test_lock(0, lock).await?.is_some()) })
    }
}

impl<'a> NewLock<'a> {
    /// Sets whether the lock is shared, so that others may hold a shared lock at the same time. Default:
    /// exclusive.
    pub fn shared(self, shared: bool) -> Self {
        NewLock { shared, ..self }
    }

    /// Makes the lock a semaphore with this many slots, and takes any one of them. A lock without slots
    /// conflicts with all slots.
    pub fn slots(self, slots: u32) -> Self {
        NewLock { slots: Some(slots), ..self }
    }

    /// How long to wait for other holders. Default: forever, even while the cluster is offline.
    pub fn wait(self, wait: Duration) -> Self {
        NewLock { wait, ..self }
    }

    /// How long the lock outlives a holder that has died or is cut off: from a second to a week. Default: 30
    /// s.
    pub fn lifetime(self, lifetime: Duration) -> Self {
        NewLock { lifetime, ..self }
    }

    /// Mode and owner of the file, if it must be created.
    pub fn attributes(self, attributes: NewAttributes) -> Self {
        NewLock { attributes: Some(attributes), ..self }
    }

    /// Takes the lock. Waiting callers get the lock in FIFO order.
    ///
    /// # Errors
    /// `Busy`: the wait timed out; the message names a holder. `IsDirectory`: only files can be locked.
    pub fn take(self) -> BoxFuture<'a, Result<Guard>> {
        Box::pin(async move {
            let what = String::from_utf8_lossy(&self.path).into_owned();
            let range = self.range()?;
            lifetime_ms(self.lifetime)?;
            self.client.need_leases(&what).await?;
            let deadline = Deadline::new(self.wait);
            loop {
                match self.take_once(range, deadline, &what).await {
                    Ok(Some(guard)) => return Ok(guard),
                    Ok(None) => {}
                    Err(error)
                        if (error.is_lease_lost() || error.is_unreachable())
                            && !deadline.left().is_zero() => {}
                    Err(error) => return Err(error.on(what)),
                }
            }
        })
    }

    fn range(&self) -> Result<pb::LockRange> {
        match self.slots {
            None => Ok(pb::LockRange::whole(!self.shared)),
            Some(_) if self.shared => Err(ClientError::Invalid("a slot cannot be shared".to_owned())),
            Some(slots @ 1..=FILE_CLAIMS_MAX) => {
                Ok(pb::LockRange { first: 0, last: (slots - 1).into(), exclusive: true, any_byte: true })
            }
            Some(_) => {
                Err(ClientError::Invalid(format!("a lock must have from 1 to {FILE_CLAIMS_MAX} slots")))
            }
        }
    }

    /// Makes one attempt to take the lock. Returns `None` if the file was removed or replaced in the
    /// meantime, because later callers would not see this lock.
    async fn take_once(&self, range: pb::LockRange, deadline: Deadline, what: &str) -> Result<Option<Guard>> {
        let (_, identity) = self.file().await?;
        let lease = self.client.lease(shard_of(identity), self.lifetime, &holder(), false).await?;
        let lock = pb::FileLock { identity, kind: pb::LockKind::Flock.into(), range: Some(range) };
        let mut reply = None;
        if !deadline.left().is_zero() {
            reply =
                Some(ask(&lease, pb::LockAction::Wait, lock, deadline).await?).filter(|reply| !reply.queued);
        }
        let reply = match reply {
            Some(reply) => reply,
            None => ask(&lease, pb::LockAction::Try, lock, Deadline::new(ANSWER_MAX)).await?,
        };
        if let Some(blocker) = reply.blocker {
            // If releasing the lease fails, the queued lock request expires by itself.
            let _ = lease.end().await;
            let reason = format!("locked by {}", shortened(&blocker.holder));
            return Err(ClientError::refused(Refusal::Busy, reason, what));
        }
        let (places, found) = self.file().await?;
        if found != identity {
            lease.end().await?;
            return Ok(None);
        }
        // A file with hard links is published on its own shard, which may differ from the directory's shard.
        for place in places {
            if place.shard() == shard_of(identity) {
                continue;
            }
            self.client.settle(place, reply.number).await?;
        }
        let slot = self.slots.map(|_| reply.first as u32);
        Guard::new(self.client, lease, reply.number, slot, what.to_owned()).await.map(Some)
    }

    /// Returns the file's directory, inode and identity. Creates the file if it is missing.
    async fn file(&self) -> Result<([InodeId; 2], u64)> {
        let deadline = self.client.shared.deadline();
        loop {
            let (parent, name) = self.client.parent_of(&self.client.real_path(&self.path).await?).await?;
            match if_found(parent.lookup(&name).await)? {
                Some(found) if found.inode.is_directory() => {
                    return Err(ClientError::of(ShardError::IsDirectory, parent.what(&name)));
                }
                Some(found) => return Ok(([parent.inode, found.inode], found.metadata.identity)),
                None => {}
            }
            match parent.make(name).attributes(self.attributes).inherit().file(Bytes::new()).await {
                Err(error) if error.is_exists() && !deadline.left().is_zero() => {}
                made => return made.map(|made| ([parent.inode, made.inode], made.inode.0)),
            }
        }
    }
}

/// Repeats a lock request until it is no longer queued or the deadline has passed.
async fn ask(
    lease: &Lease,
    action: pb::LockAction,
    lock: pb::FileLock,
    deadline: Deadline,
) -> Result<pb::LockReply> {
    let mut seen = 0;
    loop {
        match lease.set_lock(action, lock).await {
            reply if deadline.left().is_zero() => return reply,
            Ok(reply) if reply.queued => {}
            Err(error) if error.is_unreachable() => continue,
            reply => return reply,
        }
        let _ = tokio::time::timeout(ASK_AGAIN.min(deadline.left()), wait_for_news(lease, &mut seen)).await;
    }
}

/// Waits until the lease's state has changed since the version `seen`, or the lease has ended.
async fn wait_for_news(lease: &Lease, seen: &mut u64) {
    let before = *seen;
    while *seen == before && !lease.has_ended() {
        match lease.news(before).await {
            Ok(news) => *seen = news.version,
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Returns a description of this process, which is shown to callers that find the lock taken.
fn holder() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("process {} on {}", std::process::id(), host.trim())
}

impl Guard {
    /// Creates a guard. First waits for the lease to be renewed if a renewal is due, so that the guard does
    /// not start out close to expiry.
    pub(crate) async fn new(
        client: &Client,
        lease: Lease,
        number: u64,
        slot: Option<u32>,
        what: String,
    ) -> Result<Guard> {
        let fence = lease.fence();
        let after = client.shared.options.timeout;
        match tokio::time::timeout(after, fence.when(|tenure| boot_time() < tenure.renew_at())).await {
            Ok(Some(_)) => Ok(Guard { lease, number, slot, what }),
            Ok(None) => Err(ClientError::of(ShardError::LeaseEnded, what)),
            Err(_) => {
                Err(ClientError::Unreachable { tried: format!("{what} was not renewed in time"), after })
            }
        }
    }

    /// Returns the fencing number, which is higher than any earlier holder's. Pass it to other systems, so
    /// that they can reject a holder that was paused and has lost the lock.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the index of the semaphore slot that this guard holds, counted from 0.
    pub fn slot(&self) -> Option<u32> {
        self.slot
    }

    /// Returns a fence for files that must be published only while this guard is held. The fence does not
    /// cover the case that another process replaces or removes a key.
    pub fn fence(&self) -> Fence {
        self.lease.fence()
    }

    /// Returns whether the lease was renewed within 4/5 of its lifetime. After an outage this becomes true
    /// again, unless the lease has expired.
    pub fn is_held(&self) -> bool {
        self.lease.is_trusted()
    }

    /// Completes when work should begin to stop, because the lease was not renewed for 3/5 of its lifetime or
    /// is gone.
    pub fn at_risk(&self) -> BoxFuture<'_, ()> {
        self.until(Tenure::at_risk_from)
    }

    /// Completes when [`is_held`](Self::is_held) becomes false.
    pub fn lost(&self) -> BoxFuture<'_, ()> {
        self.until(Tenure::trusted_until)
    }

    fn until(&self, instant: fn(&Tenure) -> Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let fence = self.lease.fence();
            let mut seen = 0;
            loop {
                tokio::select! {
                    biased;
                    _ = fence.reaches(instant) => return,
                    // The lease of a key ends early if the key is replaced.
                    () = wait_for_news(&self.lease, &mut seen) => {}
                }
            }
        })
    }

    /// Releases the lock or key, and waits for the cluster to confirm. If a request to publish a file under
    /// this guard's fence got no reply, the lease is left to expire instead.
    ///
    /// # Errors
    /// [`ClientError::is_lease_lost`]: the lease was already gone.
    pub async fn release(self) -> Result<()> {
        self.lease.end().await.map_err(|error| error.on(&self.what))
    }
}
