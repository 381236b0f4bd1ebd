//! Lists directories before a program enters them.
//!
//! `find` and `du` list one small directory after another, and would wait for the cluster each time. So once
//! a few directories in a row were found in earlier listings, a request also fetches the directories that
//! come next. Each prefetched page answers one listing, only briefly, and only until something is changed
//! through this mount. A listing that is not part of the walk ends the walk, and asks the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::InodeId;

use super::{Decision, Names, Outcome, RequestStep};
use crate::attributes::View;
use crate::request::{Answer, Call, HandleId, Page, Question, Request, Wanted};

/// How long a prefetched listing stays valid. A longer pause between two listings also ends a tree walk.
const PAGE_TTL: Duration = Duration::from_millis(200);
/// Maximum number of upcoming directories named in one request.
const NEXT_MAX: usize = 32;
/// Maximum number of directories that were found and not yet entered. The oldest are dropped.
const FOUND_MAX: usize = 16_384;
/// Points that the prefetcher spends on a page. A prefetched page that is used earns twice as many, and any
/// listing earns one. A tree walk that does not go where expected (`find -maxdepth`) therefore lists at most
/// a quarter more directories, and few pages go unused.
const PAGE_POINTS: isize = 4;
const POINTS_MAX: isize = 64 * PAGE_POINTS;

#[derive(Debug, Default)]
pub(super) struct TreeWalkPrefetcher {
    /// Subdirectories that were not entered yet, the next one last.
    found: Vec<InodeId>,
    /// Complete prefetched listings, with the time at which each was requested.
    pages: BTreeMap<InodeId, (Page, Duration)>,
    points: isize,
    /// When the last directory was entered. `changes` is the mount's change counter at that time.
    entered_at: Duration,
    changes: u64,
    /// The directory whose prefetch request is still outstanding.
    asked: Option<InodeId>,
}

impl TreeWalkPrefetcher {
    pub fn have_listed(&mut self, page: &Page) {
        self.found
            .extend(page.entries.iter().rev().map(|entry| entry.inode).filter(|inode| inode.is_directory()));
        self.found.drain(..self.found.len().saturating_sub(FOUND_MAX));
    }

    /// Drops a directory's prefetched listing, because a program has seen newer information about the
    /// directory.
    pub fn forget(&mut self, directory: InodeId) {
        self.pages.remove(&directory);
    }

    /// Drops everything prefetched so far, because it is too old.
    pub fn interrupt(&mut self) {
        self.pages.clear();
        (self.points, self.asked) = (self.points.min(0), None);
    }
}

impl Names {
    /// Starts a listing in the current view. Returns `None` if the listing should request only its own
    /// directory.
    pub(super) fn enter(&mut self, directory: InodeId, handle: HandleId, wanted: Wanted) -> Option<Decision> {
        let walk = &mut self.walk;
        let now = self.now;
        let answers_for = self.settings.believed.min(PAGE_TTL);
        let at = walk.found.iter().rposition(|found| *found == directory);
        if at.is_none() || walk.changes != self.changes || now >= walk.entered_at + answers_for {
            walk.interrupt();
        }
        (walk.entered_at, walk.changes) = (now, self.changes);
        let Some(at) = at else {
            walk.found.clear();
            return None;
        };
        walk.found.remove(at);
        walk.pages.retain(|_, (_, asked_at)| now < *asked_at + answers_for);
        let page = walk.pages.remove(&directory);
        walk.points = POINTS_MAX.min(walk.points + if page.is_some() { 2 * PAGE_POINTS } else { 1 });
        if let Some((page, asked_at)) = page {
            self.listings.get_mut(&handle)?.age = now.saturating_sub(asked_at);
            let request = Request::List { handle, wanted };
            let call = first_page(directory);
            let question = Question { request, call, asked: self.changes, asked_at, held: None };
            return Some(self.check_after(&question, Ok(Answer::Page(page))));
        }
        if walk.points < PAGE_POINTS || walk.asked.is_some() {
            return None;
        }
        walk.asked = Some(directory);
        let next = walk.found[..at].iter().rev().take(NEXT_MAX).copied();
        let next = next.filter(|next| next.shard() == directory.shard() && !walk.pages.contains_key(next));
        Some(Ok(RequestStep::Ask(Call::ListAhead { directory, next: next.collect() })))
    }

    /// Stores the prefetched pages of the upcoming directories. The listing of `directory` continues as if it
    /// had requested only its own page.
    pub(super) fn have_listed_ahead(
        &mut self,
        directory: InodeId,
        question: &Question,
        answer: Outcome,
    ) -> Decision {
        let is_awaited = self.walk.asked.take_if(|asked| *asked == directory).is_some();
        let answer = answer.map(|answer| {
            let Answer::Pages(page, ahead) = answer else { return answer };
            self.walk.points -= ahead.len().cast_signed() * PAGE_POINTS;
            if is_awaited && question.asked == self.changes {
                self.walk
                    .pages
                    .extend(ahead.into_iter().map(|(inode, page)| (inode, (page, question.asked_at))));
            }
            Answer::Page(page)
        });
        self.check_after(&Question { call: first_page(directory), ..question.clone() }, answer)
    }
}

fn first_page(directory: InodeId) -> Call {
    Call::List { view: View::Now, directory, after: Bytes::new(), first: super::listing::FIRST, plus: true }
}
