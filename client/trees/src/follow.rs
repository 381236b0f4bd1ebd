//! Continuously mirrors a directory of another cluster, in repeated sync rounds. The follower only reads the
//! source cluster, and stores all its state at the destination.
//!
//! Each round:
//!
//! 1. waits for an instant at which the source is not being removed ([`source`]), and refuses a source
//!    without files;
//! 2. stops for confirmation if the destination may have data that the source lacks ([`replica`]);
//! 3. replays the source's moves, purely to avoid copying the moved files again ([`moves`]);
//! 4. syncs the source as of that instant, skipping whatever is unchanged in both source and destination
//!    since the last complete round ([`crate::sync::earlier`]), unless the destination may have lost data
//!    ([`damage_search`]);
//! 5. takes a snapshot of the destination, records the round ([`record`]), and removes the older snapshot.
//!
//! An interrupted round does not need to be undone or repeated for the same instant, because the next round
//! treats the interrupted round's writes as changes.

mod damage_search;
mod moves;
mod record;
mod replica;
mod source;
mod stopped;

use std::collections::HashMap;
use std::pin::pin;
use std::time::{Duration, Instant};

use eggs_client::internal::Internal;
use eggs_client::{Client, ClientBuilder, Refusal};
use eggs_janitor_core::exports::Entries;
use eggs_proto::{InodeId, Time};
use futures_util::future::BoxFuture;

use crate::has_file::has_file;
use crate::lookout::{TreeChangePoller, present};
use crate::options::options;
use crate::run::OperationRun;
use crate::sync::earlier::{PreviousSync, Since};
use crate::sync::{Remote, check_other_cluster};
use crate::xattrs::MirroredXattrs;
use crate::{About, ClusterPath, Error, ErrorKind, Event, Hint, Result, SyncOptions, Synced, Trees};
use damage_search::DamageSearchSchedule;
use moves::ReplayedMoves;
use record::{CLAIMED_EVERY, CompletedRound, FollowRecord};
use replica::FollowDestination;
use source::SettledSource;

options! {
    /// Options of [`Trees::follow`].
    pub struct FollowOptions {
        /// Interval between checks of the source. Default: [`FollowOptions::EVERY`].
        every: Option<Duration>,
        /// Bandwidth limit, as in [`SyncOptions::bytes_per_second`].
        bytes_per_second: Option<u64>,
    }
}

impl FollowOptions {
    pub const EVERY: Duration = Duration::from_secs(10);
}

/// The result of one complete sync round of a [`Follower`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Round {
    /// The instant of the source that the destination now matches.
    pub at: Time,
    /// The name of the snapshot that preserves the destination as this sync round left it.
    pub snapshot: String,
    /// False if the sync round changed nothing, in which case `snapshot` comes from an earlier round.
    pub is_changed: bool,
    /// Number of files and directories that were not copied again, because their move in the source was
    /// replayed at the destination.
    pub moved: u64,
    /// Sync statistics, which count only the files that were compared.
    pub synced: Synced,
}

/// Continuously mirrors a directory of another cluster ([`Trees::follow`]).
#[derive(Debug)]
pub struct Follower {
    trees: Trees,
    connection: ClientBuilder,
    from: ClusterPath,
    to: ClusterPath,
    options: FollowOptions,
    lookout: TreeChangePoller,
    /// The connection to the source. It is reopened after a failure, because the cluster may have been
    /// restored with a new id.
    source: Option<Client>,
    /// The destination directory, once it has been found or created.
    copy: Option<InodeId>,
    replica: Option<FollowDestination>,
    is_confirmed: bool,
    last: Option<LastRound>,
    damage_search: DamageSearchSchedule,
    /// The last failure reported since the last sync round, stored to avoid reporting it repeatedly.
    reported: String,
}

/// State from the last sync round that saves work in the next one.
#[derive(Debug)]
struct LastRound {
    at: Time,
    entries: Entries,
    /// See [`ReplayedMoves::directories`].
    directories: HashMap<InodeId, InodeId>,
}

impl Trees {
    /// Creates a follower that mirrors the directory `from`, in the cluster to which `source` connects, to
    /// the directory `to`. No work is done until [`Follower::next_round`] is called.
    ///
    /// The follower needs the reader role at the source. At the destination it needs the admin role, to
    /// remove its older snapshots.
    pub fn follow(
        &self,
        source: ClientBuilder,
        from: &ClusterPath,
        to: &ClusterPath,
        options: &FollowOptions,
    ) -> Follower {
        Follower {
            trees: self.clone(),
            connection: source,
            from: from.clone(),
            to: to.clone(),
            options: options.clone(),
            lookout: TreeChangePoller::new(options.every.unwrap_or(FollowOptions::EVERY)),
            source: None,
            copy: None,
            replica: None,
            is_confirmed: false,
            last: None,
            damage_search: DamageSearchSchedule::default(),
            reported: String::new(),
        }
    }
}

impl Follower {
    /// Waits until the source has changed or a minute has passed, and then completes a round.
    ///
    /// Reports [`Event::Retrying`] and keeps trying while a cluster is unreachable, some files cannot be
    /// copied, the source is missing or has no files, or another follower is running.
    ///
    /// # Errors
    /// Fails with [`Hint::ConfirmFollow`] if the destination may have files that the source lacks. Also fails
    /// if a login is refused, if the destination was moved or removed, or if the source is missing at the
    /// start.
    pub fn next_round(&mut self) -> BoxFuture<'_, Result<Round>> {
        Box::pin(async move {
            let run = OperationRun::new(&self.trees);
            loop {
                let is_new_connection = self.source.is_none();
                let mut began = Instant::now();
                let error = match self.attempt(&run, &mut began).await {
                    Ok(round) => return Ok(round),
                    Err(error) if self.ends_with(&error, is_new_connection) => return Err(error),
                    Err(error) => error,
                };
                self.source.take_if(|_| error.client_error().is_some());
                let has_worked = error.kind() == ErrorKind::Incomplete;
                self.lookout.note_failure(if has_worked { began.elapsed() } else { Duration::ZERO });
                if std::mem::replace(&mut self.reported, error.to_string()) != self.reported {
                    run.report(Event::Retrying(&error))?;
                }
            }
        })
    }

    /// Lets the next sync round replace the destination's contents. A snapshot preserves the old contents for
    /// 30 days. Later rounds need a new confirmation.
    pub fn confirm(&mut self) {
        self.is_confirmed = true;
        self.lookout.hurry();
    }

    fn ends_with(&self, error: &Error, is_new_connection: bool) -> bool {
        match error.kind() {
            ErrorKind::Invalid | ErrorKind::Stopped => true,
            _ if error.is_transient() || error.kind() == ErrorKind::Incomplete => false,
            // Do not retry if the destination has never been found or created, because the paths may be
            // mistyped.
            _ if self.copy.is_none() => true,
            _ if error.refusal() == Some(Refusal::PermissionDenied) => is_new_connection,
            _ => matches!(error.hint(), Some(Hint::ConfirmFollow | Hint::FollowAfresh)),
        }
    }

    /// Waits for the source and attempts one sync round. Sets `began` when the wait is over.
    async fn attempt(&mut self, run: &OperationRun, began: &mut Instant) -> Result<Round> {
        let source = self.wait(run).await?;
        *began = Instant::now();
        // Check that the source exists before creating the destination.
        source.directory(&self.from).await.about(&self.from)?;
        let (path, directory) = replica::find(run.client(), &self.from, &self.to, self.copy).await?;
        self.copy = Some(directory.inode());
        let replica = match self.replica.take() {
            Some(replica) => replica,
            None => FollowDestination::take(&self.trees, path, directory).await?,
        };
        let round = tokio::select! {
            biased;
            error = replica.at_risk() => return Err(error),
            round = self.round(&source, &replica) => round,
        };
        self.replica = Some(replica);
        round
    }

    async fn wait(&mut self, run: &OperationRun) -> Result<Client> {
        if let Some(source) = &self.source {
            let since = self.last.as_ref().map_or(Time::ZERO, |last| last.at);
            self.lookout.wait(run, source, &self.from, since).await?;
            return Ok(source.clone());
        }
        self.lookout.pause(run).await?;
        let source = self.connection.clone().connect().await.about("the source")?;
        check_other_cluster(&source, run.client())?;
        Ok(self.source.insert(source).clone())
    }

    fn round<'a>(
        &'a mut self,
        source: &'a Client,
        replica: &'a FollowDestination,
    ) -> BoxFuture<'a, Result<Round>> {
        Box::pin(async move {
            let every = self.options.every.unwrap_or(FollowOptions::EVERY);
            let before = self.last.as_ref().map(|last| last.entries);
            let settled = source::settle(source, &self.from, every, before).await?;
            self.check_not_emptied(source, &settled, replica).await?;
            let began = present(&self.trees.client).await?;
            let mut record = self.claim(source, replica, began).await?;
            let complete = record.complete().filter(|complete| complete.leads_to(&settled, replica.inode()));
            let is_incremental = complete.is_some();
            self.damage_search.begin_round(&self.trees.client).await;
            let copied = {
                let mut work = pin!(self.copy_changes(source, &settled, replica, complete));
                loop {
                    tokio::select! {
                        done = &mut work => break done,
                        () = tokio::time::sleep(CLAIMED_EVERY) => record.claim().await?,
                    }
                }
            };
            // The duration of a first copy says nothing about the cost of a search.
            if is_incremental {
                self.damage_search.pause();
            }
            if copied.as_ref().is_err_and(|error| error.kind() == ErrorKind::Incomplete) {
                self.keep_incomplete(replica, &mut record, settled.at).await?;
            }
            let (moves, synced) = copied?;
            let ended = present(&self.trees.client).await?;
            let (snapshot, is_changed) = replica.keep_state(settled.at).await?;
            record.finish(CompletedRound::new(&settled, replica.inode(), began..ended)).await?;
            replica.remove_older_snapshots().await?;
            self.damage_search.complete_round();
            self.lookout.note_comparison(moves.search_took);
            self.last =
                Some(LastRound { at: settled.at, entries: settled.entries, directories: moves.directories });
            self.reported.clear();
            Ok(Round { at: settled.at, snapshot, is_changed, moved: moves.count, synced })
        })
    }

    /// Snapshots the result of an incomplete sync round. A failover goes back to the newest snapshot, so that
    /// snapshot must contain the files that were copied.
    async fn keep_incomplete(
        &self,
        replica: &FollowDestination,
        record: &mut FollowRecord,
        at: Time,
    ) -> Result {
        let (snapshot, is_new) = replica.keep_state(at).await?;
        replica.remove_older_snapshots().await?;
        record.note_problem("some files cannot be copied; see the follower's log").await?;
        if is_new {
            let what = format!(
                "snapshot {snapshot} lacks the files listed above, and still contains files that were removed from the source"
            );
            OperationRun::new(&self.trees).report(Event::Skipped(&Error::refused(&replica.path, what)))?;
        }
        Ok(())
    }

    async fn check_not_emptied(
        &self,
        source: &Client,
        settled: &SettledSource,
        replica: &FollowDestination,
    ) -> Result {
        let then = source.at(settled.at);
        let now = self.trees.client.at(Time::ZERO);
        if settled.surely_has_files
            || has_file(&then, settled.top).await.about(&self.from)?
            || !has_file(&now, replica.inode()).await.about(&replica.path)?
        {
            return Ok(());
        }
        let record = FollowRecord::read(&self.trees.client, replica.directory(), source, &self.from).await?;
        if let Some(complete) = record.complete()
            && Internal(source).has_expired(settled.top, complete.at()).await.unwrap_or(false)
        {
            return Ok(());
        }
        Err(Error::refused(&self.from, "the source has no files, so the copy is left unchanged"))
    }

    /// Checks that the destination's contents may be replaced, and records that upcoming changes to the
    /// destination are made by this follower.
    async fn claim(
        &mut self,
        source: &Client,
        replica: &FollowDestination,
        now: Time,
    ) -> Result<FollowRecord> {
        let mut record =
            FollowRecord::read(&self.trees.client, replica.directory(), source, &self.from).await?;
        if let Some(doubt) = replica.reason_to_confirm(&record, now).await? {
            if !self.is_confirmed {
                record.note_problem(&doubt).await?;
                return Err(Error::refused(&replica.path, doubt).with_hint(Hint::ConfirmFollow));
            }
            replica.keep_former_state(now).await?;
            record.reset();
        }
        record.claim().await?;
        self.is_confirmed = false;
        Ok(record)
    }

    /// Copies the source's changes. If there is no `complete` earlier sync round to continue from, everything
    /// is compared.
    fn copy_changes<'a>(
        &'a self,
        source: &'a Client,
        settled: &'a SettledSource,
        replica: &'a FollowDestination,
        complete: Option<CompletedRound>,
    ) -> BoxFuture<'a, Result<(ReplayedMoves, Synced)>> {
        Box::pin(async move {
            let mut moves = ReplayedMoves::default();
            let mut earlier = None;
            if let Some(complete) = complete {
                moves =
                    moves::repeat(&self.trees, source, &self.from, replica, &complete, settled.at).await?;
                earlier = Some(self.earlier(source, settled, &complete, &moves).await?);
            }
            let options = SyncOptions::new().delete(true).at(settled.at);
            let options = options.bytes_per_second(self.options.bytes_per_second);
            let remote = Remote { client: source, mirrored: MirroredXattrs::All, earlier };
            let synced = self.trees.sync_remote(remote, &self.from, &replica.path, &options).await?;
            Ok((moves, synced))
        })
    }

    async fn earlier(
        &self,
        source: &Client,
        settled: &SettledSource,
        complete: &CompletedRound,
        moves: &ReplayedMoves,
    ) -> Result<PreviousSync> {
        let client = &self.trees.client;
        let from = source.census_after(settled.at).await.about(&self.from)?;
        let to = client.census_after(client.now()).await.about(&self.to)?;
        // Include the moves that the last sync round replayed, because the destination also counts them as
        // changes.
        let last = self.last.as_ref().filter(|last| last.at == complete.at());
        let mut copies = last.map(|last| last.directories.clone()).unwrap_or_default();
        copies.extend(&moves.directories);
        copies.insert(settled.top, complete.copy());
        let mut earlier = PreviousSync::new(
            Since { census: from, time: complete.at() },
            Since { census: to, time: complete.began() },
            copies,
        );
        earlier.compares_everything = self.damage_search.is_due();
        Ok(earlier)
    }
}
