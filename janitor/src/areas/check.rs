//! Checks the references that point out of an access area, and rewrites the files that would leak contents
//! from outside it (AR-5, AR-6, ADR 0077).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use eggs_client::{ClientError, Directory, Refusal, Result};
use eggs_janitor_core::areas::{Marking, is_whole, marking_to_check};
use eggs_proto::limits::UNCHECKED_TEXT_BYTES_MAX;
use eggs_proto::{InodeId, pb};
use futures_util::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use tokio::sync::watch;

use crate::claims::RecentClaims;
use crate::context::JanitorContext;
use crate::repair::scan::FILES_IN_FLIGHT;
use crate::restripe::version::{RestripeOutcome, make_plain};

/// Number of access areas that are checked concurrently, so that a small area does not wait for the files of
/// a large one.
const CONCURRENT_AREAS_MAX: usize = 8;
/// A file that shares data from more than this many files outside its access area is rewritten without
/// examining the remaining source files.
const OUTSIDE_MAX: usize = 1024;
/// The check of an access area remembers this many purged source files of shared data, and gives up after as
/// many files that it cannot rewrite.
const FILES_KEPT_MAX: usize = 1 << 20;
/// The check of an access area is aborted if none of its requests gets a reply for this long. Delegations
/// expire sooner.
const STALLED_MAX: Duration = Duration::from_secs(10);
const STEP_PAUSE: Duration = Duration::from_millis(50);
/// An aborted check of an access area is restarted after this time.
const PAUSE: Duration = Duration::from_secs(2);

/// Checks the access areas that `due` lists for references that point outside them.
pub(super) async fn run(context: &JanitorContext, mut due: watch::Receiver<Vec<pb::Area>>) {
    let mut running = FuturesUnordered::new();
    let mut numbers = BTreeSet::new();
    loop {
        let ended = tokio::select! {
            Ok(()) = due.changed() => None,
            Some(number) = running.next() => Some(number),
            else => return,
        };
        if let Some(number) = ended {
            // The current list predates the end of this check, so wait for the next list before starting
            // checks.
            numbers.remove(&number);
            continue;
        }
        let areas = due.borrow_and_update().clone();
        for area in areas {
            if numbers.len() < CONCURRENT_AREAS_MAX && numbers.insert(area.number) {
                running.push(check_and_report(context, area, due.clone()));
            }
        }
    }
}

/// Checks an area and reports the result to the registry. Returns the number of the area.
async fn check_and_report(
    context: &JanitorContext,
    area: pb::Area,
    mut due: watch::Receiver<Vec<pb::Area>>,
) -> u64 {
    let marking = marking_to_check(&area);
    let work = async {
        let unchecked = tree(context, &area).await?;
        context.upkeep.finish_check(area.number, marking.unwrap_or_default(), unchecked).await
    };
    let is_same = |other: &pb::Area| other.number == area.number && marking_to_check(other) == marking;
    let withdrawn = async { due.wait_for(|due| !due.iter().any(is_same)).await.is_ok() };
    let result = tokio::select! {
        result = work => result,
        _ = withdrawn => Ok(()),
        () = context.until(|map| !context.is_chosen(map)) => Ok(()),
    };
    if let Err(error) = result {
        tracing::warn!(area = area.number, %error, "cannot check the files of an area; trying again");
        tokio::time::sleep(PAUSE).await;
    }
    area.number
}

/// Checks an access area's marked tree for references that point outside it, and returns the files that could
/// not be rewritten. After an error, a retry may succeed.
pub(crate) async fn tree(context: &JanitorContext, area: &pb::Area) -> Result<Option<pb::UncheckedFiles>> {
    let mut check = AreaCheck {
        context,
        area,
        purged: BTreeSet::new(),
        failed: BTreeSet::new(),
        first: String::new(),
        transient_error: None,
    };
    let mut marking = Marking::checking(area);
    let mut progressed = Instant::now();
    while check.failed.len() < FILES_KEPT_MAX {
        let wave = marking.next_wave();
        if wave.is_empty() {
            break;
        }
        let mut refusal = None;
        for (step, reply) in context.upkeep.mark_areas(wave).await {
            let mut reply = reply.map_err(|error| refusal = Some(error)).ok();
            if let Some(reply) = &mut reply {
                reply.changed += check.borrowers(std::mem::take(&mut reply.borrowers)).await;
                reply.changed += check.departed(&step, &reply.departed).await;
                progressed = Instant::now();
            }
            marking.answered(step, reply);
        }
        match refusal {
            Some(error) if progressed.elapsed() > STALLED_MAX => return Err(error),
            Some(_) => tokio::time::sleep(STEP_PAUSE).await,
            None => {}
        }
    }
    let count = check.failed.len() as u32;
    let unchecked = (count > 0).then_some(pb::UncheckedFiles { count, first: check.first });
    check.transient_error.map_or(Ok(unchecked), Err)
}

struct AreaCheck<'a> {
    context: &'a JanitorContext,
    area: &'a pb::Area,
    /// The purged source files of shared data that have already been checked.
    purged: BTreeSet<InodeId>,
    /// The files that cannot be rewritten. `first` contains the message for the first one.
    failed: BTreeSet<u64>,
    first: String,
    /// A transient error, if one occurred. The check continues with the other files, and is then repeated.
    transient_error: Option<ClientError>,
}

impl AreaCheck<'_> {
    /// Makes each of these files that share data accessible in the area, or rewrites it. Does the same for
    /// their purged source files, and returns the number of files handled.
    async fn borrowers(&mut self, mut waiting: Vec<pb::Borrower>) -> u32 {
        let context = self.context;
        let area = self.area.number;
        let mut changed = 0;
        waiting.retain(|borrower| !self.failed.contains(&borrower.file));
        while !waiting.is_empty() {
            let borrowers = std::mem::take(&mut waiting);
            let verdicts =
                borrowers.iter().map(|found| judge(context, InodeId(found.file), area)).collect::<Vec<_>>();
            let verdicts: Vec<Result<LeakVerdict>> =
                stream::iter(verdicts).buffered(FILES_IN_FLIGHT).collect().await;
            let mut harmless = Vec::new();
            for (borrower, verdict) in borrowers.into_iter().zip(verdicts) {
                let done = match verdict {
                    Ok(LeakVerdict::Harmless { purged }) => {
                        harmless.push(InodeId(borrower.file));
                        for lender in purged {
                            waiting.extend(
                                self.is_new(lender)
                                    .then(|| pb::Borrower { file: lender.0, ..borrower.clone() }),
                            );
                        }
                        Ok(())
                    }
                    Ok(LeakVerdict::Leaks) => rewrite(context, &borrower, InodeId(self.area.directory)).await,
                    Err(error) => Err(error),
                };
                match done {
                    Ok(()) => changed += 1,
                    Err(error) => self.fail(&borrower, error),
                }
            }
            if let Err(error) = context.upkeep.open_in_area(area, harmless).await {
                self.transient_error = Some(error);
            }
        }
        changed
    }

    /// Returns whether a purged source file of shared data is seen for the first time, as far as the bounded
    /// set remembers.
    fn is_new(&mut self, lender: InodeId) -> bool {
        if self.purged.len() == FILES_KEPT_MAX {
            self.purged.clear();
        }
        !self.failed.contains(&lender.0) && self.purged.insert(lender)
    }

    fn fail(&mut self, borrower: &pb::Borrower, error: ClientError) {
        if is_transient(&error) {
            self.transient_error = Some(error);
            return;
        }
        let file = InodeId(borrower.file);
        let name = String::from_utf8_lossy(&borrower.name);
        tracing::warn!(area = self.area.number, %file, %name, %error, "cannot rewrite a file that shares data with a file outside its area");
        if self.failed.is_empty() {
            self.first = format!("{name} (inode {file}): {error}").trim_start().to_owned();
            while self.first.len() > UNCHECKED_TEXT_BYTES_MAX {
                self.first.pop();
            }
        }
        self.failed.insert(borrower.file);
    }

    /// Tells the shard of `step` in which access areas the inodes that its former names point to are now.
    /// Returns how many entries the shard has changed as a result.
    async fn departed(&mut self, step: &pb::MarkArea, targets: &[u64]) -> u32 {
        locate(self.context, step, targets)
            .await
            .map_err(|error| self.transient_error = Some(error))
            .unwrap_or(0)
    }
}

async fn locate(context: &JanitorContext, step: &pb::MarkArea, targets: &[u64]) -> Result<u32> {
    let targets = targets.iter().copied().collect::<BTreeSet<_>>();
    let asked =
        targets.into_iter().map(|inode| context.upkeep.attributes_of(InodeId(inode))).collect::<Vec<_>>();
    let asked: Vec<Option<pb::Attributes>> =
        stream::iter(asked).buffered(FILES_IN_FLIGHT).try_collect().await?;
    let inside = asked.into_iter().flatten().filter(|found| !found.areas.is_empty());
    let found =
        inside.map(|found| pb::InodeAreas { inode: found.inode, areas: found.areas }).collect::<Vec<_>>();
    if found.is_empty() {
        return Ok(0);
    }
    let answer = context.upkeep.mark_areas(vec![pb::MarkArea { found, ..step.clone() }]).await.pop();
    answer.map_or(Ok(0), |(_, reply)| reply.map(|reply| reply.changed))
}

/// Checks a published file that shares data from files which may be outside its access areas, and clears the
/// mark that requested this check.
///
/// An area whose tree is still being marked is left for a later round, because the source files may be about
/// to get the area's mark.
pub(crate) async fn published(context: &JanitorContext, marked: &pb::MarkedFile) -> Result<()> {
    let file = InodeId(marked.file);
    let areas =
        context.client.areas().await?.into_iter().map(|area| (area.number, area)).collect::<BTreeMap<_, _>>();
    for &number in &marked.unchecked_areas {
        let area = areas.get(&number).filter(|area| area.state() != pb::AreaState::Clearing);
        if area.is_some_and(|area| area.state() == pb::AreaState::Marking) {
            continue;
        }
        let gives_away = area.is_some() && matches!(judge(context, file, number).await?, LeakVerdict::Leaks);
        let Some(area) = area.filter(|_| gives_away) else {
            context.upkeep.open_in_area(number, vec![file]).await?;
            continue;
        };
        let borrower = pb::Borrower { file: file.0, directory: marked.directory, name: marked.name.clone() };
        return match rewrite(context, &borrower, InodeId(area.directory)).await {
            Err(error) if !is_transient(&error) => {
                tracing::warn!(area = number, %file, %error, "cannot rewrite a file that shares data with a file outside its area");
                context.upkeep.unmark(file.shard(), vec![file.0]).await
            }
            result => result,
        };
    }
    Ok(())
}

enum LeakVerdict {
    /// Readers of the file could fetch bytes from outside the area that are not part of the file.
    Leaks,
    /// The file leaks nothing. `purged` contains the source files inside the access area that share data from
    /// other files themselves, but have no directory entry through which a check would find them.
    Harmless { purged: Vec<InodeId> },
}

/// Decides whether a file leaks data from outside the access area through the files whose data it shares
/// (lenders). A source file inside the area is checked separately. One outside is harmless if the file
/// contains all of it, and the same is true for that source file's own sources.
async fn judge(context: &JanitorContext, file: InodeId, area: u64) -> Result<LeakVerdict> {
    let mut waiting = vec![file];
    let mut outside = BTreeSet::new();
    let mut purged = Vec::new();
    while let Some(borrower) = waiting.pop() {
        for (lender, ranges) in context.upkeep.borrowed_ranges(borrower).await? {
            // A source file can disappear when the file that shares its data is restriped.
            let Some(found) = context.upkeep.attributes_of(lender).await? else { continue };
            let has_pieces = found.own_size.is_some();
            if found.areas.contains(&area) {
                if found.nameless && has_pieces {
                    purged.push(lender);
                }
            } else if outside.insert(lender) {
                if !is_whole(ranges, found.size) || outside.len() > OUTSIDE_MAX {
                    return Ok(LeakVerdict::Leaks);
                }
                if has_pieces {
                    waiting.push(lender);
                }
            }
        }
    }
    Ok(LeakVerdict::Harmless { purged })
}

/// Rewrites a file with plain spans, so that it shares no data. `top` is the top directory of its access
/// area.
async fn rewrite(context: &JanitorContext, borrower: &pb::Borrower, top: InodeId) -> Result<()> {
    let file = InodeId(borrower.file);
    let directory = first_directory(context, [InodeId(borrower.directory), top]).await?;
    match make_plain(context, &RecentClaims::default(), &directory, file).await {
        Ok(RestripeOutcome::Written(_)) => Ok(()),
        Ok(RestripeOutcome::Spared(need)) => {
            Err(ClientError::Invalid(format!("it would lose redundancy that is needed: {}", need.name())))
        }
        // The file was purged in the meantime.
        Err(_) if context.upkeep.attributes_of(file).await?.is_none() => Ok(()),
        Err(error) => Err(error),
    }
}

/// The first of these directories whose policies are known, or the root.
async fn first_directory(context: &JanitorContext, directories: [InodeId; 2]) -> Result<Directory> {
    for directory in directories.into_iter().filter(|directory| !directory.is_null()) {
        match context.client.directory_inode(directory).await {
            Err(error) if !is_transient(&error) => {}
            found => return found,
        }
    }
    context.client.directory_inode(InodeId::ROOT).await
}

fn is_transient(error: &ClientError) -> bool {
    error.is_unreachable()
        || error.refusal() == Some(Refusal::Busy)
        || matches!(error, ClientError::WriteFailed { .. })
}
