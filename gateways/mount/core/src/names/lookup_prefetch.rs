//! Prefetches the names next to the ones that programs look up.
//!
//! git and make look up every file of a directory by name. Each lookup costs a request to the cluster, and a
//! page of the directory costs about as much as ten lookups. So after a number of names were found in one
//! directory, the next lookup requests a page that starts at its name, and the following lookups are answered
//! from that page. In the worst case no page is ever useful, and lookups take twice as long.
//!
//! A page is valid only briefly, because the kernel also repeats a lookup when it must be sure: for `O_EXCL`,
//! `mkdir` and the target of a rename. While the kernel still has the name cached, such a lookup can be
//! recognised, and it asks the cluster. So does a lookup of a name that is not in the page, because another
//! host may have created it since.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::InodeId;
use eggs_proto::limits::NAME_BYTES_MAX;

use super::{Decision, Names, Outcome, RequestStep};
use crate::attributes::{InodeInfo, View};
use crate::errno::Errno;
use crate::request::{Answer, Call, Listed, NameInDir, Page, Reply};

/// Number of successful single lookups before a page is requested.
const LOOKUPS_BEFORE_PREFETCH: u32 = 16;
/// Lookups that are further apart than this are treated as unrelated.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// How long a page may be used to answer lookups.
const PAGE_TTL: Duration = Duration::from_millis(200);
/// Maximum number of directories tracked at the same time, and maximum number of prefetched pages for each.
const DIRECTORIES_MAX: usize = 8;
const PAGES_MAX: usize = 4;

/// The directories in which names were most recently found, with the latest at the end.
#[derive(Debug, Default)]
pub(super) struct LookupPrefetcher(VecDeque<PrefetchDirectory>);

#[derive(Debug)]
struct PrefetchDirectory {
    inode: InodeId,
    /// Number of successful single lookups since the last page was requested. `last` is the time of the
    /// latest one.
    found: u32,
    last: Duration,
    /// When the outstanding page, if any, was requested.
    asked_at: Option<Duration>,
    pages: VecDeque<PrefetchedLookupPage>,
}

/// A page of a directory listing that was fetched during the lookup of one name.
#[derive(Debug)]
struct PrefetchedLookupPage {
    /// The page's entries, sorted by name.
    entries: Vec<Listed>,
    asked_at: Duration,
    /// The mount's change counter when the page was requested.
    asked: u64,
}

impl PrefetchedLookupPage {
    fn find(&self, name: &Bytes) -> Option<usize> {
        self.entries.binary_search_by(|entry| entry.name.cmp(name)).ok()
    }
}

impl LookupPrefetcher {
    fn get(&mut self, inode: InodeId) -> Option<&mut PrefetchDirectory> {
        self.0.iter_mut().find(|directory| directory.inode == inode)
    }

    /// Records a successful single lookup. Missing names do not count, because a program may be about to
    /// create them.
    pub fn have_found(&mut self, inode: InodeId, now: Duration) {
        let known = self.0.iter().position(|directory| directory.inode == inode);
        let mut directory = known.and_then(|at| self.0.remove(at)).unwrap_or_else(|| PrefetchDirectory {
            inode,
            found: 0,
            last: now,
            asked_at: None,
            pages: VecDeque::new(),
        });
        if now > directory.last + PAUSE_MAX {
            directory.found = 0;
        }
        (directory.last, directory.found) = (now, directory.found + 1);
        if self.0.len() == DIRECTORIES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(directory);
    }

    /// Returns whether a lookup that has to go to the cluster should request a whole page.
    fn asks(&mut self, place: &NameInDir, now: Duration) -> bool {
        let Some(directory) = self.get(place.directory) else { return false };
        let is_one_of_many = directory.found >= LOOKUPS_BEFORE_PREFETCH && now <= directory.last + PAUSE_MAX;
        let asks = is_one_of_many && directory.asked_at.is_none() && place.name.len() <= NAME_BYTES_MAX;
        if asks {
            (directory.found, directory.asked_at) = (0, Some(now));
        }
        asks
    }

    /// Records that a name no longer exists.
    pub fn forget_name(&mut self, place: &NameInDir) {
        for page in self.get(place.directory).into_iter().flat_map(|directory| &mut directory.pages) {
            if let Some(at) = page.find(&place.name) {
                page.entries[at].found = None;
            }
        }
    }

    /// Drops a directory's prefetched pages, including one that has not arrived yet, because newer
    /// information may contradict them.
    pub fn forget(&mut self, inode: InodeId) {
        if let Some(directory) = self.get(inode) {
            directory.pages.clear();
            directory.asked_at = None;
        }
    }
}

impl Names {
    /// Answers a lookup from a prefetched page of its directory, or requests such a page. Returns `None` if
    /// only the one name should be looked up in the cluster.
    pub(super) fn look_nearby(&mut self, place: &NameInDir, thread: u32) -> Option<Decision> {
        let answers_for = self.settings.believed.min(PAGE_TTL);
        for directory in &mut self.nearby.0 {
            directory.pages.retain(|page| self.now < page.asked_at + answers_for);
        }
        if let Some((found, asked_at, asked)) = self.known_nearby(place) {
            let is_file = found.attributes.is_file();
            let mut entry = self.seen((View::Now, place.clone()), found, asked, asked_at);
            self.believe(&entry);
            let age = self.now.saturating_sub(asked_at);
            for believed in [&mut entry.believed, &mut entry.shown.believed] {
                *believed = believed.saturating_sub(age);
            }
            if is_file {
                self.have_found_file(thread, place, entry.shown.node, None);
            }
            return Some(Ok(RequestStep::Reply(Reply::Entry(entry))));
        }
        let directory = place.directory;
        let after = just_before(&place.name);
        let asks = !answers_for.is_zero() && self.nearby.asks(place, self.now);
        asks.then(|| Ok(RequestStep::Ask(Call::Nearby { directory, after, asked_at: self.now })))
    }

    /// Returns the prefetched entry for a name, unless newer information exists or the kernel has the name
    /// cached.
    fn known_nearby(&mut self, place: &NameInDir) -> Option<(InodeInfo, Duration, u64)> {
        let pages = &self.nearby.get(place.directory)?.pages;
        let (found, page) = pages
            .iter()
            .find_map(|page| Some((page.entries[page.find(&place.name)?].found.clone()?, page)))?;
        let asked_at = page.asked_at;
        let asked = page.asked;
        let nodes = [self.nodes.of_inode(View::Now, found.attributes.inode), self.nodes.at(View::Now, place)];
        let mut nodes = nodes.into_iter().flatten().filter_map(|node| self.nodes.get(node));
        let believed = self.settings.believed;
        let is_newest = asked >= self.nodes.last_forgotten_change()
            // Never answer for a hard link from a prefetched page, because the lookup of a hard link is part
            // of its open.
&& found.attributes.links.is_none()
&& self.changed_names.is_as_asked(place, asked)
            && nodes.all(|node| {
                let is_known_since = node.changed > asked || node.known_until > asked_at + believed;
                let is_believed = node.named_at.is_some_and(|named_at| self.now < named_at + believed);
                node.written.is_none() && !is_known_since && !is_believed
            });
        is_newest.then_some((found, asked_at, asked))
    }

    /// Stores a page that starts at a looked-up name. Returns the result for that name, or `None` if a
    /// separate lookup is needed.
    pub(super) fn have_nearby(
        &mut self,
        place: &NameInDir,
        (asked_at, asked): (Duration, u64),
        answer: Outcome,
    ) -> Option<Outcome> {
        let directory = self.nearby.get(place.directory);
        let mut waiting = directory.filter(|directory| directory.asked_at == Some(asked_at));
        if let Some(directory) = &mut waiting {
            directory.asked_at = None;
        }
        let Ok(Answer::Page(Page { entries, .. })) = answer else { return None };
        let first = entries.first().filter(|first| first.name == place.name);
        let found = match first {
            Some(first) => first.found.clone().map(|found| Ok(Answer::Found(found))),
            None => Some(Err(Errno::NOENT)),
        };
        if let Some(directory) = waiting {
            directory.pages.truncate(PAGES_MAX - 1);
            directory.pages.push_front(PrefetchedLookupPage { entries, asked_at, asked });
        }
        found
    }
}

/// Returns a key that sorts before `name`, with no valid name between the two.
fn just_before(name: &Bytes) -> Bytes {
    let mut before = name.to_vec();
    match before.pop() {
        // Names cannot contain zero bytes.
        None | Some(0 | 1) => {}
        Some(last) => {
            before.push(last - 1);
            before.resize(NAME_BYTES_MAX.max(name.len()), u8::MAX);
        }
    }
    before.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefetch_cursor_sorts_immediately_before_the_wanted_name() {
        let longest = [b"ab".as_slice(), &[u8::MAX; NAME_BYTES_MAX - 2]].concat();
        for (name, other) in [("b", "a\u{10ffff}"), ("ac", "ab\u{10ffff}"), ("a\u{1}", "a"), ("b0", "b")] {
            let before = just_before(&Bytes::from(name));
            assert!(before < name && before >= other && before.len() <= NAME_BYTES_MAX, "{name:?}");
        }
        assert_eq!(just_before(&Bytes::from("ac")), longest);
    }
}
