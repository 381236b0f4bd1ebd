//! Locks on whole files, and semaphores: those that flock(2) takes in a mount.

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

/// How long a request that must not wait gives a mount to say whether it still uses a lock.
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

/// A lock or key that this process holds. It is renewed in the background, and given back when this is
/// dropped.
#[derive(Debug)]
#[must_use = "it is given back when it is dropped"]
pub struct Guard {
    lease: Lease,
    number: u64,
    slot: Option<u32>,
    what: String,
}

/// # Locks
impl Client {
    /// Begins to lock the file at a path, which is created if it is missing. The lock stays with the file
    /// when that is saved or renamed. It is advisory: it only keeps out others that lock.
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

    /// Waits until all that earlier holders have sent to this directory under their [`Fence`] has happened,
    /// or never will. `number` is that of the new [`Guard`]. Taking a lock does this for the directory of its
    /// file.
    pub fn settle(&self, directory: InodeId, number: u64) -> BoxFuture<'_, Result<()>> {
        // A shard answers for an instant only once its clock has passed it.
        let stat = pb::Stat { inode: directory.0, at: number };
        Box::pin(async move { if_found(self.shared.ask_about(directory, stat).await).map(drop) })
    }

    /// Asks the shard of a file for the ticket that a user with grants needs to lock it. What was answered
    /// from memory has brought none. Returns the identity of the file, if the user may read it.
    #[doc(hidden)]
    pub fn fetch_lock_ticket(&self, file: InodeId) -> BoxFuture<'_, Result<Option<u64>>> {
        Box::pin(async move {
            self.sync().await?;
            let found = self.shared.read_past_holds(file.shard(), pb::Stat { inode: file.0, at: 0 }).await?;
            let found = found.and_then(|stat| stat.attributes).map(|found| Metadata::from_wire(file, found));
            Ok(found.transpose()?.map(|found| found.identity))
        })
    }

    /// The area of the grant by which this user locks a file. A lease ends with each grant that it has used,
    /// so a caller that locks in several areas takes a lease for each. 0 if the user needs only one. `None`:
    /// call [`Client::fetch_lock_ticket`] first.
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

    /// A holder of a range that conflicts with `lock`, other than `lease`.
    #[doc(hidden)]
    pub fn test_lock(&self, lease: u64, lock: pb::FileLock) -> BoxFuture<'_, Result<Option<pb::LockHolder>>> {
        let op = pb::TestLock { lease, lock: Some(lock) };
        Box::pin(async move { Ok(self.shared.ask_shard(shard_of(lock.identity), op).await?.blocker) })
    }
}

impl<'a> Internal<'a> {
    /// Whether the file has a lock of [`Client::lock`] or flock(2). Other locks need an open file.
    pub fn has_lock(self, file: &pb::Attributes) -> BoxFuture<'a, Result<bool>> {
        let identity = if file.identity == 0 { file.inode } else { file.identity };
        let range = Some(pb::LockRange { first: 0, last: u64::MAX, exclusive: true, any_byte: false });
        let lock = pb::FileLock { identity, kind: pb::LockKind::Flock.into(), range };
        Box::pin(async move { Ok(self.0.test_lock(0, lock).await?.is_some()) })
    }
}

impl<'a> NewLock<'a> {
    /// Whether others may hold it as shared at the same time. Default: it is exclusive.
    pub fn shared(self, shared: bool) -> Self {
        NewLock { shared, ..self }
    }

    /// Makes it a semaphore: takes any one of this many slots. A lock without slots conflicts with all of
    /// them.
    pub fn slots(self, slots: u32) -> Self {
        NewLock { slots: Some(slots), ..self }
    }

    /// How long to wait for other holders. Default: for ever, also while the cluster is away.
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

    /// Takes the lock. Callers that wait get it in the order in which they came.
    ///
    /// # Errors
    /// `Busy`: the time to wait has passed; the message names a holder. `IsDirectory`: only files are locked.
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
            Some(_) => Err(ClientError::Invalid(format!("a lock has from 1 to {FILE_CLAIMS_MAX} slots"))),
        }
    }

    /// `None`: the file was removed or replaced meanwhile, so those that come later would not meet this lock.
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
            // If this fails, the request lapses.
            let _ = lease.end().await;
            let reason = format!("locked by {}", shortened(&blocker.holder));
            return Err(ClientError::refused(Refusal::Busy, reason, what));
        }
        let (places, found) = self.file().await?;
        if found != identity {
            lease.end().await?;
            return Ok(None);
        }
        // A file with hard links is published on its own shard, which may not be that of this directory.
        for place in places {
            if place.shard() == shard_of(identity) {
                continue;
            }
            self.client.settle(place, reply.number).await?;
        }
        let slot = self.slots.map(|_| reply.first as u32);
        Guard::new(self.client, lease, reply.number, slot, what.to_owned()).await.map(Some)
    }

    /// The directory and inode, and the identity of the file, which is created if it is missing.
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

/// Sends a request again and again, until it is no longer queued or the deadline has passed.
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
        let _ = tokio::time::timeout(ASK_AGAIN.min(deadline.left()), hear(lease, &mut seen)).await;
    }
}

/// Waits until there is news after `seen`, or the lease has ended.
async fn hear(lease: &Lease, seen: &mut u64) {
    let before = *seen;
    while *seen == before && !lease.has_ended() {
        match lease.news(before).await {
            Ok(news) => *seen = news.version,
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// This process, for those that find the lock taken.
fn holder() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("process {} on {}", std::process::id(), host.trim())
}

impl Guard {
    /// Waits for a renewal if one is due, so that a guard is not at risk from the start.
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

    /// The fencing number, which is higher than that of every earlier holder. Pass it to other systems, so
    /// that they can refuse a holder that was stopped and has lost its turn.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Which slot of a semaphore this is, from 0.
    pub fn slot(&self) -> Option<u32> {
        self.slot
    }

    /// For files that must get their names only while this is held. It does not cover a key that another
    /// process replaces or removes.
    pub fn fence(&self) -> Fence {
        self.lease.fence()
    }

    /// Whether it was renewed within 4/5 of its lifetime. After an outage this becomes true again, unless it
    /// has expired.
    pub fn is_held(&self) -> bool {
        self.lease.is_trusted()
    }

    /// Ends when work should begin to stop: it was not renewed for 3/5 of its lifetime, or it is gone.
    pub fn at_risk(&self) -> BoxFuture<'_, ()> {
        self.until(Tenure::at_risk_from)
    }

    /// Ends when [`is_held`](Self::is_held) becomes false.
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
                    () = hear(&self.lease, &mut seen) => {}
                }
            }
        })
    }

    /// Gives it back, and waits until the cluster knows. If a fenced publication got no answer, it is left to
    /// expire instead.
    ///
    /// # Errors
    /// [`ClientError::is_lease_lost`]: it was gone already.
    pub async fn release(self) -> Result<()> {
        self.lease.end().await.map_err(|error| error.on(&self.what))
    }
}
