//! Checks quotas before the servers do (ADR 0076): every call that adds to a directory first takes a [`Claim`]. [`eggs_client_core::quota`] decides.
//!
//! The quotas of a directory come with its policies, so nothing is asked where none applies.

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

/// A count needs every shard, and a write must not. So after this time the stored totals are used instead.
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);
/// A tree with at most this many directories is read while a shard is slow. Stored totals lack this client's own last writes, too.
const READ_DIRECTORIES_MAX: u64 = 1024;
/// After this time without the stored totals, the estimate is used.
const STORED_TIMEOUT: Duration = Duration::from_secs(1);
/// Counts for one refusal, while changes of this client make them doubtful.
const COUNTS_MAX: usize = 3;
/// A longer file always looks up what it replaces, so that it does not keep room from others that it does not need.
const LONG_BYTES: u64 = 1 << 20;
/// Of a batch. Those that are refused share a count.
pub(crate) const CLAIMS_AT_ONCE: usize = 64;

/// Room under the quotas of a directory, for a change that is not stored yet. Drop it when the change is stored or given up.
#[derive(Debug)]
#[must_use]
pub struct Claim {
    client: Client,
    quotas: Vec<InodeId>,
    /// The name that the change gets. What has that name now is replaced, or makes the change fail.
    name: Option<(InodeId, Bytes)>,
    /// What had the name when it was last looked up.
    replaced: Option<Amount>,
    /// What is in use, but is about to be deleted, and does not count against this change.
    pub(crate) leaving: Amount,
    held: Amount,
}

fn quota_and_amount(directory: InodeId, usage: &Usage) -> (pb::Quota, Amount) {
    let Quota { bytes, files } = usage.quota;
    let used = Amount { bytes: usage.bytes, entries: usage.entries() };
    (pb::Quota { directory: directory.0, bytes, files, ..Default::default() }, used)
}

/// The directories whose quotas are among these policies.
fn quotas_of(policies: &Policies) -> impl Iterator<Item = InodeId> + '_ {
    totals::quotas(policies).iter().map(|quota| InodeId(quota.directory))
}

/// The quotas that `inode` comes under when it moves. The policies of a walk may include the quota of the inode at which it ends.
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

    /// Of a change to which no quota applies.
    pub fn none(client: &Client) -> Claim {
        Claim::new(client, Vec::new())
    }

    /// Only what the change adds to what has this name counts.
    pub(crate) fn for_name(mut self, directory: InodeId, name: &[u8]) -> Claim {
        self.name = self.is_limited().then(|| (directory, Bytes::copy_from_slice(name)));
        self
    }

    pub(crate) fn is_limited(&self) -> bool {
        !self.quotas.is_empty()
    }

    /// Becomes a claim in another directory. It holds nothing then, unless the quotas are the same.
    pub fn move_to(&mut self, directory: &Directory) {
        if !quotas_of(&directory.policies).eq(self.quotas.iter().copied()) {
            *self = directory.claim();
        }
    }

    /// Makes it hold at least `all`. `what` is the path for people.
    ///
    /// # Errors
    /// [`ClientError::is_over_quota`]. It holds as much as before then.
    pub async fn grow(&mut self, all: Amount, what: &str) -> Result<()> {
        if self.is_limited() { self.take(all, what).await } else { Ok(()) }
    }

    /// All but `rest` is stored or given up.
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
    /// Begins a move of `original` between two directories by a copy.
    ///
    /// # Errors
    /// The deleted original would push other files out of a limited history.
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
    /// An empty claim, for a program that accepts data before it stores it.
    #[doc(hidden)]
    pub fn claim(&self) -> Claim {
        Claim::new(&self.client, quotas_of(&self.policies).collect())
    }

    pub(crate) fn quotas(&self) -> Vec<InodeId> {
        quotas_of(&self.policies).collect()
    }

    /// An empty claim that leaves these quotas out.
    pub(crate) fn claim_except(&self, counted: &[InodeId]) -> Claim {
        Claim::new(&self.client, quotas_of(&self.policies).filter(|quota| !counted.contains(quota)).collect())
    }

    /// What the quotas here have left. It includes all changes of more than two seconds ago.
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

    /// Checks that `more_bytes` fit the quotas here, if the tree `parts` does not count. That tree must have these bytes already, and
    /// be under the same quotas.
    #[doc(hidden)]
    pub fn check_room_without(&self, parts: InodeId, more_bytes: u64) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let bytes = |bytes| Amount { bytes, entries: 0 };
            // Mostly there is room even with the parts, which needs no count.
            if more_bytes == 0 || self.claim().grow(bytes(1), &self.text).await.is_ok() {
                return Ok(());
            }
            for directory in self.quotas() {
                // Parts come and go during the count.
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

    /// Claims room for a name with so many bytes.
    pub(crate) async fn admit(&self, name: &[u8], bytes: u64) -> Result<Claim> {
        let claim = self.claim().for_name(self.inode, name);
        if claim.is_limited() { claim.with(Amount::entry(bytes), &self.what(name)).await } else { Ok(claim) }
    }

    /// Claims room for a hard link to what has `name` in `from`. Each name counts the bytes.
    pub(crate) async fn admit_link(&self, from: &Directory, name: &[u8], new_name: &[u8]) -> Result<Claim> {
        if !self.claim().is_limited() {
            return Ok(self.claim());
        }
        let found = from.lookup(name).await?;
        self.admit(new_name, amount(found.inode, found.metadata.size).bytes).await
    }
}

impl Client {
    /// Claims room for so many directories, the first of them in one with these policies.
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

    /// Claims room for an inode, with all below it, under the quotas that it enters.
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

    /// Claims room for what one inode has more than the other one, whose place it takes. Each comes with the policies of its walk.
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

    /// Claims room for an inode that is undeleted. `quotas` are from [`Client::quotas_above`].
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
        // A directory comes back empty.
        let all = if inode.is_directory() { Amount::entry(0) } else { self.amount_of(inode).await? };
        claim.with(all, &String::from_utf8_lossy(name)).await
    }

    /// Refuses a directory that would take the place of `old`, and exceed its quota by more than that does.
    pub(crate) async fn check_successor(&self, new: InodeId, old: InodeId, path: &str) -> Result<()> {
        let ((_, wanted), (quota, used)) = (self.exact_usage(new).await?, self.exact_usage(old).await?);
        let more = wanted.minus(used);
        Limit::exceeded(&quota, used, more)
            .map_or(Ok(()), |limit| Err(refusal(path, limit, used, more, path)))
    }

    /// The quotas at and above a directory to which no walk has led. In a tree that is entered from the top, this costs one request.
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
            "the original would become history, and push other deleted files out of the {} that {} keeps; raise that limit, or use cp and rm",
            size(limit),
            self.quota_path(top).await
        );
        Err(ClientError::refused(Refusal::Other, reason, what))
    }

    /// What an inode and all below it add to a directory. One that is gone adds nothing, and the change says so itself.
    async fn amount_of(&self, inode: InodeId) -> Result<Amount> {
        let found = if inode.is_directory() {
            self.exact_usage(inode).await.map(|(_, below)| below.plus(Amount::entry(0)))
        } else {
            self.stat_inode(inode).await.map(|file| amount(inode, file.size))
        };
        Ok(if_found(found)?.unwrap_or_default())
    }

    /// For a tree that is moved or published. It is often so new that its stored totals have nothing of it.
    async fn exact_usage(&self, directory: InodeId) -> Result<(pb::Quota, Amount)> {
        // Changes in the queues of held directories were answered, so they count.
        self.sync().await?;
        let usage = self.census().await?.usage(directory).await?;
        Ok(quota_and_amount(directory, &usage))
    }

    /// Exact, unless a shard is slow. Then a small tree is read, and a large one counts as it is stored.
    async fn present_usage(&self, directory: InodeId) -> Result<(pb::Quota, Amount)> {
        self.sync().await?;
        let mut usage = self.census_within(Census::PATIENCE).await?.usage(directory).await?;
        if usage.is_stored && usage.directories <= READ_DIRECTORIES_MAX {
            let census = Census::by_reading(self);
            usage = stored::unless_slow(Census::PATIENCE, census.usage(directory)).await?.unwrap_or(usage);
        }
        Ok(quota_and_amount(directory, &usage))
    }

    /// `None`: the shard does not answer.
    async fn stored_usage(&self, directory: InodeId) -> Option<(pb::Quota, Amount)> {
        let reports = timeout(STORED_TIMEOUT, stale::reports(self, vec![directory])).await.ok()?.ok()?;
        let report = reports.first().copied().unwrap_or_default();
        let totals = report.totals.unwrap_or_default();
        Some((report.quota.unwrap_or_default(), Amount { bytes: totals.bytes, entries: totals.entries() }))
    }

    /// Makes sure that the budgets have a count that began at `since` or later.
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

    /// The path of a directory for people, or else its inode.
    async fn quota_path(&self, directory: InodeId) -> String {
        match timeout(COUNT_TIMEOUT, Internal(self).path_of(directory)).await {
            Ok(Ok(Some(path))) if path.is_empty() => "/".to_owned(),
            Ok(Ok(Some(path))) => String::from_utf8_lossy(&path).into_owned(),
            _ => format!("inode {directory}"),
        }
    }
}
