//! Client-side quota checks, made before the servers check (ADR 0076). Every call that adds to a directory
//! first takes a [`Claim`]. The decision logic is in [`eggs_client_core::quota`].
//!
//! A directory's quotas arrive with its policies, so no request is sent where no quota applies.

use std::time::Duration;

use bytes::Bytes;
use eggs_client_core::quota::{Admission, Amount, FRESH, Headroom, Limit};
use eggs_proto::lineage::Lineage;
use eggs_proto::pb::{Policies, Totals};
use eggs_proto::text::size;
use eggs_proto::{InodeId, pb, totals};
use futures_util::future::BoxFuture;
use tokio::time::timeout;

use super::usage::{Quota, Usage};
use super::{stale, stored};
use crate::error::{ClientError, OVER_QUOTA, Refusal, Result, if_found};
use crate::internal::{Internal, MoveWithin};
use crate::{Census, Client, Directory};

/// Time after which an exact count is abandoned in favor of the stored totals. A count needs every shard, but
/// a write must not depend on every shard.
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of directories in a tree that is read in full while a shard is slow. Reading is preferred
/// because the stored totals miss even this client's own recent writes.
const READ_DIRECTORIES_MAX: u64 = 1024;
/// Maximum time to wait for the stored totals before the estimate is used.
const STORED_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of times that a quota's usage is recounted before a change is rejected, while this client's
/// own concurrent changes make the counts uncertain.
const COUNTS_MAX: usize = 3;
/// Size above which a new file always looks up the file that it replaces, to avoid reserving more quota than
/// the replacement needs.
const LONG_BYTES: u64 = 1 << 20;
/// Maximum number of concurrent quota reservations (claims) in a batch. Reservations that do not fit share
/// one recount of the usage.
pub(crate) const CLAIMS_AT_ONCE: usize = 64;

/// A reservation of space under the quotas of a directory, for a change that is not stored yet. Drop it when
/// the change is stored or abandoned.
#[derive(Debug)]
#[must_use]
pub struct Claim {
    client: Client,
    quotas: Vec<InodeId>,
    /// The directory and name that the change writes to. An existing entry with that name is replaced, or
    /// makes the change fail.
    name: Option<(InodeId, Bytes)>,
    /// The usage of the entry that had the name when it was last looked up.
    replaced: Option<Amount>,
    /// Usage that is about to be deleted, and so does not count against this change.
    pub(crate) leaving: Amount,
    held: Amount,
}

fn quota_and_amount(directory: InodeId, usage: &Usage) -> (pb::Quota, Amount) {
    let Quota { bytes, files } = usage.quota;
    let used = Amount { bytes: usage.bytes, entries: usage.entries() };
    (pb::Quota { directory: directory.0, bytes, files, ..Default::default() }, used)
}

/// Returns the directories whose quotas are included in `policies`.
fn quotas_of(policies: &Policies) -> impl Iterator<Item = InodeId> + '_ {
    totals::quotas(policies).iter().map(|quota| InodeId(quota.directory))
}

/// Returns the quotas that newly apply to an inode that moves from `from` to `to`. The quota of `replaced` is
/// excluded, because the policies returned by a path walk may include the quota of the inode at which the
/// walk ends.
fn entered(from: &Policies, to: &Policies, replaced: InodeId) -> Vec<InodeId> {
    quotas_of(to).filter(|&quota| quota != replaced && quotas_of(from).all(|left| left != quota)).collect()
}

fn amount(inode: InodeId, size: u64) -> Amount {
    Amount::entry(Totals::of(inode, size).bytes)
}

fn refusal(path: &str, limit: Limit, used: Amount, more: Amount, what: &str) -> ClientError {
    let numbers = match limit {
        Limit::Bytes(limit) => {
            format!("{} of {}; this needs {}", size(used.bytes), size(limit), size(more.bytes))
        }
        Limit::Entries(limit) => format!("{} of {limit} files; this needs {}", used.entries, more.entries),
    };
    ClientError::refused(Refusal::NoSpace, format_args!("{OVER_QUOTA} ({path} has {numbers} more)"), what)
}

impl Claim {
    fn new(client: &Client, mut quotas: Vec<InodeId>) -> Claim {
        quotas.retain(|quota| !client.shared.moves_within.lock().contains(quota));
        Claim {
            client: client.clone(),
            quotas,
            name: None,
            replaced: None,
            leaving: Amount::default(),
            held: Amount::default(),
        }
    }

    /// Creates an empty quota reservation (claim) for a change to which no quota applies.
    pub fn none(client: &Client) -> Claim {
        Claim::new(client, Vec::new())
    }

    /// Ties the quota reservation to a name, so that only the growth over the existing entry with that name
    /// counts.
    pub(crate) fn for_name(mut self, directory: InodeId, name: &[u8]) -> Claim {
        self.name = self.is_limited().then(|| (directory, Bytes::copy_from_slice(name)));
        self
    }

    pub(crate) fn is_limited(&self) -> bool {
        !self.quotas.is_empty()
    }

    /// Moves the quota reservation to another directory. The reserved amount is released unless the same
    /// quotas apply there.
    pub fn move_to(&mut self, directory: &Directory) {
        if !quotas_of(&directory.policies).eq(self.quotas.iter().copied()) {
            *self = directory.claim();
        }
    }

    /// Grows the reservation to at least `all`. `what` is the human-readable path for error messages.
    ///
    /// # Errors
    /// [`ClientError::is_over_quota`] if the amount does not fit. The reservation is then unchanged.
    pub async fn grow(&mut self, all: Amount, what: &str) -> Result<()> {
        if self.is_limited() { self.take(all, what).await } else { Ok(()) }
    }

    /// Shrinks the reservation to `rest`, after the remainder was stored or abandoned.
    pub fn shrink(&mut self, rest: Amount) {
        let ended = self.held.minus(rest);
        if ended != Amount::default() {
            self.held = self.held.minus(ended);
            self.client.shared.budgets.lock().release(&self.quotas, ended);
        }
    }

    async fn with(mut self, all: Amount, what: &str) -> Result<Claim> {
        self.grow(all, what).await.map(|()| self)
    }

    fn take<'a>(&'a mut self, all: Amount, what: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut asked = self.client.shared.elapsed();
            let mut counts = 1;
            let mut is_looked_up = all.bytes > LONG_BYTES && self.replaced.is_none();
            if is_looked_up {
                self.look_up().await?;
            }
            loop {
                let more = all.minus(self.replaced.unwrap_or_default()).minus(self.held);
                let admission =
                    self.client.shared.budgets.lock().take_without(&self.quotas, more, self.leaving, asked);
                match admission {
                    Admission::Taken => {
                        self.held = self.held.plus(more);
                        return Ok(());
                    }
                    Admission::Refresh(directory) => {
                        if let Some((quota, stored)) = self.client.stored_usage(directory).await {
                            self.client.shared.budgets.lock().refreshed(directory, quota, stored);
                        }
                    }
                    _ if !is_looked_up => {
                        is_looked_up = true;
                        self.look_up().await?;
                    }
                    Admission::Count(directory) => self.client.count_usage(directory, asked).await,
                    Admission::Over { is_sure: false, .. } if counts < COUNTS_MAX => {
                        (asked, counts) = (self.client.shared.elapsed(), counts + 1);
                    }
                    Admission::Over { directory, limit, used, .. } => {
                        let path = self.client.quota_path(directory).await;
                        return Err(refusal(&path, limit, used.minus(self.held), more.plus(self.held), what));
                    }
                }
            }
        })
    }

    async fn look_up(&mut self) -> Result<()> {
        let Some((directory, name)) = &self.name else { return Ok(()) };
        let found = if_found(self.client.names_in(*directory, "")?.lookup(name).await)?;
        self.replaced = Some(found.map(|found| amount(found.inode, found.metadata.size)).unwrap_or_default());
        Ok(())
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.shrink(Amount::default());
    }
}

impl Drop for MoveWithin {
    fn drop(&mut self) {
        let mut all = self.client.shared.moves_within.lock();
        for quota in &self.quotas {
            if let Some(index) = all.iter().position(|other| other == quota) {
                all.swap_remove(index);
            }
        }
    }
}

impl<'a> Internal<'a> {
    /// Begins moving `original` between two directories by copying it.
    ///
    /// # Errors
    /// Fails if the deleted original would push other files out of a size-limited history.
    pub fn move_within(
        self,
        original: InodeId,
        from: &'a Directory,
        to: &'a Directory,
    ) -> BoxFuture<'a, Result<MoveWithin>> {
        Box::pin(async move {
            let client = self.0;
            let quotas =
                quotas_of(&from.policies).filter(|quota| to.quotas().contains(quota)).collect::<Vec<_>>();
            for quota in totals::quotas(&from.policies)
                .iter()
                .filter(|quota| quotas.contains(&InodeId(quota.directory)))
            {
                client.check_history_fits(quota, original, &from.text).await?;
            }
            client.shared.moves_within.lock().extend(&quotas);
            Ok(MoveWithin { client: client.clone(), quotas })
        })
    }
}

impl Directory {
    /// Returns an empty quota reservation (claim), for a program that accepts data before it stores the data.
    #[doc(hidden)]
    pub fn claim(&self) -> Claim {
        Claim::new(&self.client, quotas_of(&self.policies).collect())
    }

    pub(crate) fn quotas(&self) -> Vec<InodeId> {
        quotas_of(&self.policies).collect()
    }

    /// Returns an empty quota reservation (claim) that ignores the quotas in `counted`.
    pub(crate) fn claim_except(&self, counted: &[InodeId]) -> Claim {
        Claim::new(&self.client, quotas_of(&self.policies).filter(|quota| !counted.contains(quota)).collect())
    }

    /// Returns the space left under this directory's quotas. The result includes all changes that are more
    /// than two seconds old.
    #[doc(hidden)]
    pub fn headroom(&self) -> BoxFuture<'_, Headroom> {
        Box::pin(async move {
            let quotas = quotas_of(&self.policies).collect::<Vec<_>>();
            let since = self.client.shared.elapsed().saturating_sub(FRESH);
            for &directory in &quotas {
                self.client.count_usage(directory, since).await;
            }
            self.client.shared.budgets.lock().headroom(&quotas)
        })
    }

    /// Checks that `more_bytes` fit under this directory's quotas when the tree `parts` is not counted. That
    /// tree must already contain these bytes, and be under the same quotas.
    #[doc(hidden)]
    pub fn check_room_without(&self, parts: InodeId, more_bytes: u64) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let bytes = |bytes| Amount { bytes, entries: 0 };
            // Usually there is space even with the tree `parts` included, in which case the usage need not be
            // counted.
            if more_bytes == 0 || self.claim().grow(bytes(1), &self.text).await.is_ok() {
                return Ok(());
            }
            for directory in self.quotas() {
                // Measure the tree `parts` before and after the count, because files can be added to it and
                // removed from it in the meantime.
                let (_, before) = self.client.exact_usage(parts).await?;
                let (quota, all) = self.client.exact_usage(directory).await?;
                let (_, after) = self.client.exact_usage(parts).await?;
                let used = all.minus(bytes(before.bytes.max(after.bytes)));
                if let Some(limit) = Limit::exceeded(&quota, used, bytes(more_bytes)) {
                    let path = self.client.quota_path(directory).await;
                    return Err(refusal(&path, limit, used, bytes(more_bytes), &self.text));
                }
            }
            Ok(())
        })
    }

    /// Reserves space for an entry of size `bytes` under `name`.
    pub(crate) async fn admit(&self, name: &[u8], bytes: u64) -> Result<Claim> {
        let claim = self.claim().for_name(self.inode, name);
        if claim.is_limited() { claim.with(Amount::entry(bytes), &self.what(name)).await } else { Ok(claim) }
    }

    /// Reserves space for a hard link to the entry `name` in `from`. The file's bytes count once for each
    /// name.
    pub(crate) async fn admit_link(&self, from: &Directory, name: &[u8], new_name: &[u8]) -> Result<Claim> {
        if !self.claim().is_limited() {
            return Ok(self.claim());
        }
        let found = from.lookup(name).await?;
        self.admit(new_name, amount(found.inode, found.metadata.size).bytes).await
    }
}

impl Client {
    /// Reserves space for `count` nested directories, the first of which is created in a directory with
    /// `policies`.
    pub(crate) async fn admit_directories(
        &self,
        policies: &Policies,
        count: usize,
        what: &str,
    ) -> Result<Claim> {
        Claim::new(self, quotas_of(policies).collect())
            .with(Amount { bytes: 0, entries: count as u64 }, what)
            .await
    }

    /// Reserves space for a moved inode and everything below it, under the quotas that newly apply to it.
    pub(crate) fn admit_move<'a>(
        &'a self,
        (inode, from): (InodeId, &'a Policies),
        (directory, name, to): (InodeId, &'a [u8], &'a Policies),
        what: &'a str,
    ) -> BoxFuture<'a, Result<Claim>> {
        Box::pin(async move {
            let claim = Claim::new(self, entered(from, to, InodeId::NULL)).for_name(directory, name);
            if claim.is_limited() { claim.with(self.amount_of(inode).await?, what).await } else { Ok(claim) }
        })
    }

    /// Reserves the amount by which `inode` is larger than `other`, whose place it takes. Each inode comes
    /// with the policies that apply at its path.
    pub(crate) fn admit_exchange<'a>(
        &'a self,
        (inode, from): (InodeId, &'a Policies),
        (other, to): (InodeId, &'a Policies),
        what: &'a str,
    ) -> BoxFuture<'a, Result<Claim>> {
        Box::pin(async move {
            let claim = Claim::new(self, entered(from, to, other));
            if !claim.is_limited() {
                return Ok(claim);
            }
            claim.with(self.amount_of(inode).await?.minus(self.amount_of(other).await?), what).await
        })
    }

    /// Reserves space for an inode that is undeleted. `quotas` is the result of [`Client::quotas_above`].
    pub(crate) async fn admit_undelete(
        &self,
        quotas: &[InodeId],
        inode: InodeId,
        (directory, name): (InodeId, &[u8]),
    ) -> Result<Claim> {
        let claim = Claim::new(self, quotas.to_vec()).for_name(directory, name);
        if !claim.is_limited() {
            return Ok(claim);
        }
        // A directory is restored empty.
        let all = if inode.is_directory() { Amount::entry(0) } else { self.amount_of(inode).await? };
        claim.with(all, &String::from_utf8_lossy(name)).await
    }

    /// Rejects replacing `old` with `new` if `new` would exceed the quota of `old` by more than `old` already
    /// does.
    pub(crate) async fn check_successor(&self, new: InodeId, old: InodeId, path: &str) -> Result<()> {
        let ((_, wanted), (quota, used)) = (self.exact_usage(new).await?, self.exact_usage(old).await?);
        let more = wanted.minus(used);
        Limit::exceeded(&quota, used, more)
            .map_or(Ok(()), |limit| Err(refusal(path, limit, used, more, path)))
    }

    /// Returns the quotas at and above a directory that was not reached by a path walk. When a tree is
    /// traversed from the top, this costs one request.
    pub(crate) fn quotas_above(&self, directory: InodeId) -> BoxFuture<'_, Result<Vec<InodeId>>> {
        Box::pin(async move {
            let mut lineage = Lineage::of(directory);
            let mut known = Vec::new();
            while let Some(here) = lineage.missing() {
                if let Some(quotas) = self.shared.budgets.lock().above(here, self.shared.elapsed()) {
                    if here == directory {
                        return Ok(quotas);
                    }
                    known = quotas;
                    break;
                }
                let Some(metadata) = if_found(self.stat_inode(here).await)? else { break };
                lineage.add_with(&metadata.policies.unwrap_or_default(), metadata.parent.unwrap_or_default());
            }
            known.extend(quotas_of(&lineage.policies));
            self.shared.budgets.lock().learn_above(directory, known.clone(), self.shared.elapsed());
            Ok(known)
        })
    }

    async fn check_history_fits(&self, quota: &pb::Quota, original: InodeId, what: &str) -> Result<()> {
        let Some(limit) = quota.history_bytes else { return Ok(()) };
        let top = InodeId(quota.directory);
        let past = self.census().await?.usage(top).await?.past_bytes;
        let more = self.amount_of(original).await?.bytes;
        if past == 0 || more == 0 || past.saturating_add(more) <= limit {
            return Ok(());
        }
        let reason = format!(
            "the original would move into history and evict other deleted files from the {} of history that {} retains; raise that limit, or use cp and rm",
            size(limit),
            self.quota_path(top).await
        );
        Err(ClientError::refused(Refusal::Other, reason, what))
    }

    /// Returns the usage that an inode and everything below it add to a directory. A missing inode adds
    /// nothing, and the change itself then reports the error.
    async fn amount_of(&self, inode: InodeId) -> Result<Amount> {
        let found = if inode.is_directory() {
            self.exact_usage(inode).await.map(|(_, below)| below.plus(Amount::entry(0)))
        } else {
            self.stat_inode(inode).await.map(|file| amount(inode, file.size))
        };
        Ok(if_found(found)?.unwrap_or_default())
    }

    /// Returns the quota and exact usage of a tree that is moved or published. Such a tree is often too new
    /// to be included in the stored totals.
    async fn exact_usage(&self, directory: InodeId) -> Result<(pb::Quota, Amount)> {
        // Changes queued under a hold (write delegation) have been acknowledged, so flush them to include
        // them in the count.
        self.sync().await?;
        let usage = self.census().await?.usage(directory).await?;
        Ok(quota_and_amount(directory, &usage))
    }

    /// Returns the quota and usage of a directory, which is exact unless a shard is slow. In that case, a
    /// small tree is read in full, and a large tree uses its stored totals.
    async fn present_usage(&self, directory: InodeId) -> Result<(pb::Quota, Amount)> {
        self.sync().await?;
        let mut usage = self.census_within(Census::PATIENCE).await?.usage(directory).await?;
        if usage.is_stored && usage.directories <= READ_DIRECTORIES_MAX {
            let census = Census::by_reading(self);
            usage = stored::unless_slow(Census::PATIENCE, census.usage(directory)).await?.unwrap_or(usage);
        }
        Ok(quota_and_amount(directory, &usage))
    }

    /// Returns the quota and stored totals of a directory, or `None` if its shard does not respond.
    async fn stored_usage(&self, directory: InodeId) -> Option<(pb::Quota, Amount)> {
        let reports = timeout(STORED_TIMEOUT, stale::reports(self, vec![directory])).await.ok()?.ok()?;
        let report = reports.first().copied().unwrap_or_default();
        let totals = report.totals.unwrap_or_default();
        Some((report.quota.unwrap_or_default(), Amount { bytes: totals.bytes, entries: totals.entries() }))
    }

    /// Ensures that the client's quota budgets have a count of the directory's usage that began at `since` or
    /// later.
    async fn count_usage(&self, directory: InodeId, since: Duration) {
        let _alone = self.shared.counting.lock().await;
        let began = self.shared.elapsed();
        if !self.shared.budgets.lock().begin_count(directory, since) {
            return;
        }
        let found = match timeout(COUNT_TIMEOUT, self.present_usage(directory)).await {
            Ok(Ok(found)) => Some(found),
            _ => self.stored_usage(directory).await,
        };
        self.shared.budgets.lock().counted(directory, began, found);
    }

    /// Returns the human-readable path of a directory, or its inode number if the path is unavailable.
    async fn quota_path(&self, directory: InodeId) -> String {
        match timeout(COUNT_TIMEOUT, Internal(self).path_of(directory)).await {
            Ok(Ok(Some(path))) if path.is_empty() => "/".to_owned(),
            Ok(Ok(Some(path))) => String::from_utf8_lossy(&path).into_owned(),
            _ => format!("inode {directory}"),
        }
    }
}
