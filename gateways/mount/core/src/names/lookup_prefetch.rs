//! Names beside those that programs look up.
//!
//! git and make look up every file of a directory by its name. Each look-up costs a request to the cluster,
//! and a page of the directory costs as much as some ten of them. So after a number of names were found in
//! one directory, the next look-up asks for a page that begins with its name, and those that follow find
//! their names there. In the worst case, no page is ever of use, and looking up takes twice as long.
//!
//! A page answers for a moment only, because the kernel also looks up a name again when it must be sure: for
//! `O_EXCL`, `mkdir` and the new name of a rename. While it still believes the name, such a look-up is known
//! to be one, and asks. So does one for a name that the page does not have: another host may have made it
//! since.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::InodeId;
use eggs_proto::limits::NAME_BYTES_MAX;

use super::{Decision, Names, Next, Outcome};
use crate::attributes::{InodeInfo, View};
use crate::errno::Errno;
use crate::request::{Answer, Call, Listed, NameInDir, Page, Reply};

/// Single look-ups that succeed before a page is requested.
const LOOK_UPS: u32 = 16;
/// Look-ups with a longer pause between them do not belong together.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// How long a page answers.
const ANSWERS_FOR: Duration = Duration::from_millis(200);
/// Directories in which names are looked up at the same time, and the pages that are kept of each.
const DIRECTORIES_MAX: usize = 8;
const PAGES_MAX: usize = 4;

/// The directories in which names were found last, the latest at the end.
#[derive(Debug, Default)]
pub(super) struct Nearby(VecDeque<Directory>);

#[derive(Debug)]
struct Directory {
    inode: InodeId,
    /// Single look-ups that have succeeded since the last page was requested, and when the last one did.
    found: u32,
    last: Duration,
    /// When the page was requested that has not arrived yet.
    asked_at: Option<Duration>,
    pages: VecDeque<Known>,
}

/// A page that was requested to look up one name.
#[derive(Debug)]
struct Known {
    /// In the order of their names.
    entries: Vec<Listed>,
    asked_at: Duration,
    /// The changes that had been made through this mount when it was requested.
    asked: u64,
}

impl Known {
    fn find(&self, name: &Bytes) -> Option<usize> {
        self.entries.binary_search_by(|entry| entry.name.cmp(name)).ok()
    }
}

impl Nearby {
    fn get(&mut self, inode: InodeId) -> Option<&mut Directory> {
        self.0.iter_mut().find(|directory| directory.inode == inode)
    }

    /// A single look-up has succeeded. Missing names do not count, because a program may be about to make
    /// them.
    pub fn have_found(&mut self, inode: InodeId, now: Duration) {
        let known = self.0.iter().position(|directory| directory.inode == inode);
        let mut directory = known.and_then(|at| self.0.remove(at)).unwrap_or_else(|| Directory {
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

    /// Whether a look-up that must ask asks for a page.
    fn asks(&mut self, place: &NameInDir, now: Duration) -> bool {
        let Some(directory) = self.get(place.directory) else { return false };
        let is_one_of_many = directory.found >= LOOK_UPS && now <= directory.last + PAUSE_MAX;
        let asks = is_one_of_many && directory.asked_at.is_none() && place.name.len() <= NAME_BYTES_MAX;
        if asks {
            (directory.found, directory.asked_at) = (0, Some(now));
        }
        asks
    }

    /// Nothing has the name any more.
    pub fn forget_name(&mut self, place: &NameInDir) {
        for page in self.get(place.directory).into_iter().flat_map(|directory| &mut directory.pages) {
            if let Some(at) = page.find(&place.name) {
                page.entries[at].found = None;
            }
        }
    }

    /// Something else was found in a directory than a page may say, also one that is on its way.
    pub fn forget(&mut self, inode: InodeId) {
        if let Some(directory) = self.get(inode) {
            directory.pages.clear();
            directory.asked_at = None;
        }
    }
}

impl Names {
    /// Answers a look-up from a page, or asks for one. `None`: it asks for its name alone.
    pub(super) fn look_nearby(&mut self, place: &NameInDir, thread: u32) -> Option<Decision> {
        let answers_for = self.settings.believed.min(ANSWERS_FOR);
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
            return Some(Ok(Next::Reply(Reply::Entry(entry))));
        }
        let directory = place.directory;
        let after = just_before(&place.name);
        let asks = !answers_for.is_zero() && self.nearby.asks(place, self.now);
        asks.then(|| Ok(Next::Ask(Call::Nearby { directory, after, asked_at: self.now })))
    }

    /// What a page says of a name, if nothing later is known, and the kernel does not believe anything of it.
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
            // The look-up of a hard link is part of its open.
&& found.attributes.links.is_none()
&& self.changed_names.is_as_asked(place, asked)
            && nodes.all(|node| {
                let is_known_since = node.changed > asked || node.known_until > asked_at + believed;
                let is_believed = node.named_at.is_some_and(|named_at| self.now < named_at + believed);
                node.written.is_none() && !is_known_since && !is_believed
            });
        is_newest.then_some((found, asked_at, asked))
    }

    /// A page that begins with a name that was looked up. Returns what has the name; `None`: only a look-up
    /// can say that.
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
            directory.pages.push_front(Known { entries, asked_at, asked });
        }
        found
    }
}

/// What sorts before a name and after every other name before it.
fn just_before(name: &Bytes) -> Bytes {
    let mut before = name.to_vec();
    match before.pop() {
        // Names have no zeros.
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
    fn nothing_fits_between_a_name_and_what_sorts_before_it() {
        let longest = [b"ab".as_slice(), &[u8::MAX; NAME_BYTES_MAX - 2]].concat();
        for (name, other) in [("b", "a\u{10ffff}"), ("ac", "ab\u{10ffff}"), ("a\u{1}", "a"), ("b0", "b")] {
            let before = just_before(&Bytes::from(name));
            assert!(before < name && before >= other && before.len() <= NAME_BYTES_MAX, "{name:?}");
        }
        assert_eq!(just_before(&Bytes::from("ac")), longest);
    }
}
