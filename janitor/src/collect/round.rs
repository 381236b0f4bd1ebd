//! A collection round, which scans some directories and the deleted trees in them, all based on one reading
//! of the snapshots.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use eggs_client::ClientError;
use eggs_client::upkeep::ClaimFinder;
use eggs_client::upkeep::Keepers;
use eggs_janitor_core::Share;
use eggs_janitor_core::collect::{self, Sum};
use eggs_janitor_core::descent::{Descent, Left};
use eggs_janitor_core::needs::Destroyer;
use eggs_janitor_core::needs::history_limit::RetentionCutoff;
use eggs_janitor_core::places::{Longest, Places, Rule};
use eggs_proto::{InodeId, Time, pb};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{Mutex, OnceCell};

use super::look::CollectionScan;
use super::pace::{effort, rest};
use crate::context::JanitorContext;

/// Policies are read again after this time, because users may have changed them.
pub(super) const DECIDED_FOR: Duration = Duration::from_secs(10);
/// Maximum number of directories whose parents and policies (places) are fetched in one request.
pub(super) const PLACES_TOGETHER: usize = 64;

/// A cache of the recently read parents and policies (places) of directories. Older entries are read again,
/// because users may have changed policies.
pub(super) struct PlacesCache {
    places: Places,
    since: Instant,
}

impl PlacesCache {
    pub fn new() -> PlacesCache {
        PlacesCache { places: Places::default(), since: Instant::now() }
    }

    /// Returns the cached parents and policies, including all that determine the retention rule of
    /// `directory`. If a request is needed, it also prefetches the `upcoming` directories.
    pub async fn of(
        &mut self,
        round: &CollectionRound<'_>,
        directory: InodeId,
        upcoming: &[InodeId],
    ) -> Result<&mut Places, ClientError> {
        if self.since.elapsed() > DECIDED_FOR {
            *self = PlacesCache::new();
        }
        let began = Instant::now();
        if !self.places.knows(directory) {
            let asked = upcoming.iter().copied().chain([directory]).filter(|&next| !self.places.knows(next));
            let asked = Vec::from_iter(asked.collect::<BTreeSet<_>>());
            self.places.learn(&asked, round.context.upkeep.places(&asked).await?);
        }
        round.learn(&mut self.places, directory).await?;
        rest(effort(round.context), began).await;
        Ok(&mut self.places)
    }
}

/// Makes a round enforce a limit on history (GC-17).
#[derive(Debug, Clone, Copy)]
pub(super) struct EnforcedHistoryLimit {
    pub cut: RetentionCutoff,
    /// The history limit in bytes from which the cutoff time was computed.
    pub bytes: u64,
}

/// The state on which all removals of one round are based.
pub(super) struct CollectionRound<'a> {
    pub context: &'a JanitorContext,
    pub keepers: Keepers,
    /// The instants of the snapshots.
    pub pinned: Vec<u64>,
    /// The time when the snapshots were read. An entry is due if it was due then (GC-5).
    pub now: Time,
    pub grace_ns: u64,
    /// The cluster's feature level.
    pub level: u32,
    pub share: Share,
    pub job: Option<&'a pb::Job>,
    pub limit: Option<EnforcedHistoryLimit>,
    stopped: AtomicBool,
    /// The cluster's longest retention, read when the first hidden directory of a hard-linked file (anchor)
    /// is scanned.
    longest: OnceCell<Longest>,
}

impl<'a> CollectionRound<'a> {
    /// Creates a collection round by reading the current snapshots.
    pub async fn read(context: &'a JanitorContext, share: Share) -> Result<CollectionRound<'a>, ClientError> {
        let keepers = context.upkeep.keepers().await?;
        let pinned = collect::instants(keepers.pins());
        let now = keepers.read_at();
        let grace_ns = context.grace_ns();
        let level = context.map.get().level;
        Ok(CollectionRound {
            context,
            keepers,
            pinned,
            now,
            grace_ns,
            level,
            share,
            job: None,
            limit: None,
            stopped: AtomicBool::new(false),
            longest: OnceCell::new(),
        })
    }

    /// Begins a round. Returns `None` if the round must wait, because a move has been in progress for so long
    /// that directories may not be where their rows say.
    pub async fn begin(
        context: &'a JanitorContext,
        share: Share,
        job: Option<&'a pb::Job>,
    ) -> Result<Option<CollectionRound<'a>>, ClientError> {
        let round = CollectionRound { job, ..CollectionRound::read(context, share).await? };
        let transactions = context.client.transactions().await?;
        Ok((!collect::has_to_wait(&transactions, round.now, round.grace_ns)).then_some(round))
    }

    /// Returns whether a user has paused collection or cancelled the job, or the shares have changed. A user
    /// may pause collection because it is removing data that they need, so this is checked before every step.
    /// A stopped round never resumes.
    pub fn is_stopped(&self) -> bool {
        let goes_on = match self.limit {
            Some(_) => self.context.collects() && self.context.works(),
            None => super::goes_on(self.context, self.share, self.job),
        };
        self.stopped.fetch_or(!goes_on, Ordering::Relaxed) || !goes_on
    }

    pub fn destroyer(&self) -> Destroyer {
        if self.limit.is_some() { Destroyer::HistoryLimit } else { Destroyer::Collection }
    }

    /// Stops the round if a user has raised or removed the history limit that the round enforces.
    async fn check_limit(&self) -> Result<(), ClientError> {
        let Some(limit) = self.limit else { return Ok(()) };
        let report = self.context.upkeep.stored_totals(limit.cut.top).await?;
        let present = report.and_then(|report| report.quota?.history_bytes);
        self.stopped.fetch_or(present.is_none_or(|bytes| bytes > limit.bytes), Ordering::Relaxed);
        Ok(())
    }

    /// Fetches the parents and policies that determine a directory's retention rule from the shards, and
    /// rechecks the history limit that the round enforces.
    pub async fn learn(&self, places: &mut Places, directory: InodeId) -> Result<(), ClientError> {
        self.check_limit().await?;
        if directory.is_anchor() {
            let upkeep = &self.context.upkeep;
            let longest = *self.longest.get_or_try_init(|| upkeep.longest_kept(self.now)).await?;
            places.longest = Some(longest);
            let found = if longest.has_versioning || self.context.map.get().has_quotas {
                ClaimFinder::for_writer(upkeep).link_places(directory).await?
            } else {
                None
            };
            for &of_link in found.iter().flat_map(|found| found.directories.keys()) {
                self.learn_above(places, of_link).await?;
            }
            places.link_places = found;
        }
        self.learn_above(places, directory).await
    }

    async fn learn_above(&self, places: &mut Places, directory: InodeId) -> Result<(), ClientError> {
        loop {
            let missing = places.missing(directory);
            if missing.is_empty() {
                return Ok(());
            }
            let answer = self.context.upkeep.places(&missing).await?;
            places.learn(&missing, answer);
        }
    }

    pub fn rule(&self, places: &Places, directory: InodeId) -> Rule {
        let rule = places.rule(directory, self.keepers.pins(), self.grace_ns);
        match self.limit {
            Some(limit) => limit.cut.shorten(rule, places, directory, self.now),
            None => rule,
        }
    }

    /// Scans directories of one host, and adds what is removed to `gone`. Returns true if the shards refused
    /// none of the directories.
    ///
    /// # Errors
    /// Fails if a shard did not reply, since scans of other directories would fail too.
    pub async fn look_at(&self, directories: Vec<InodeId>, gone: &mut Sum) -> Result<bool, ClientError> {
        let known = Mutex::new(PlacesCache::new());
        let under_way = AtomicUsize::new(0);
        let mut descent = Descent::new(directories);
        let mut looks = FuturesUnordered::new();
        let mut result = Ok(true);
        loop {
            while looks.len() < effort(self.context).steps()
                && result.is_ok()
                && !self.is_stopped()
                && let Some(directory) = descent.take()
            {
                let upcoming = descent.upcoming().take(PLACES_TOGETHER - 1).collect();
                looks.push(self.look(directory, upcoming, &known, &under_way));
            }
            under_way.store(looks.len(), Ordering::Relaxed);
            let Some((directory, removed, left)) = looks.next().await else { return result };
            let left = left.unwrap_or_else(|error| {
                tracing::debug!(%error, %directory, "directory not collected yet");
                // A refusal affects only this directory.
                result = if error.refusal().is_some() { result.clone().map(|_| false) } else { Err(error) };
                Left::default()
            });
            gone.entries += removed.entries;
            gone.bytes = gone.bytes.saturating_add(removed.bytes);
            descent.looked(directory, left);
        }
    }

    async fn look(
        &self,
        directory: InodeId,
        upcoming: Vec<InodeId>,
        known: &Mutex<PlacesCache>,
        under_way: &AtomicUsize,
    ) -> (InodeId, Sum, Result<Left, ClientError>) {
        let mut gone = Sum::default();
        let looked = async {
            let rule =
                self.decide(known.lock().await.of(self, directory, &upcoming).await?, directory).await?;
            let mut look = CollectionScan::new(self, directory, rule);
            let ran = look.run(under_way).await;
            gone = look.gone;
            ran.map(|()| look.left)
        };
        let left = looked.await;
        (directory, gone, left)
    }

    /// Lets the shards forget former parent directories that no longer retain any history. Returns the
    /// retention rule of a directory, whose parents and policies must be in `places`.
    async fn decide(&self, places: &mut Places, directory: InodeId) -> Result<Rule, ClientError> {
        let pins = self.keepers.pins();
        let upkeep = &self.context.upkeep;
        // If a shard with one of a snapshot's ancestor directories does not reply, the former parents are not
        // forgotten, but the entries are still collected.
        if places.has_former_parents(directory)
            && let Ok(ways) = self.keepers.ways(upkeep).await
        {
            for (moved, former) in places.take_over(directory, pins, ways, self.now, self.grace_ns) {
                upkeep.forget_parents(moved, former).await?;
            }
        }
        Ok(self.rule(places, directory))
    }
}
