//! Translates between the [offsets](super::offsets) that programs see and the entry numbers with which a
//! [listing](super::listing) works.

use bytes::Bytes;
use eggs_proto::InodeId;

use super::dot_eggs::is_special;
use super::listing::FIRST;
use super::offsets::{cookie_of, is_cookie};
use super::{Decision, Names, RequestStep};
use crate::attributes::View;
use crate::errno::Errno;
use crate::request::{Call, HandleId, Named, Page, Reply, Wanted};

/// The entry number of a [`Call::List`] that searches for the name of a cookie.
pub(super) const SEARCHING: u64 = u64::MAX;

impl Names {
    /// Lists a directory from an offset on. An offset that stands for no known name is refused with ESTALE,
    /// because guessing its position could skip files.
    pub(super) fn list(&mut self, handle: HandleId, wanted: Wanted) -> Decision {
        let (view, directory) = self.directory(self.listings.get(&handle).ok_or(Errno::BADF)?.node)?;
        let listing = self.listings.get_mut(&handle).ok_or(Errno::BADF)?;
        let number = if is_cookie(wanted.offset) {
            match self.cookies.name(listing.directory, wanted.offset) {
                Some(name) => listing.seek_after(name, FIRST),
                None if listing.directory != directory || is_special(directory) => return Err(Errno::STALE),
                None => return Ok(search(view, directory, Bytes::new())),
            }
        } else if let Some(name) = listing.numbered.name(wanted.offset).map(Bytes::copy_from_slice) {
            listing.seek_after(name, wanted.offset)
        } else if self.exported_generation.is_some() && wanted.offset > FIRST {
            return Err(Errno::STALE);
        } else {
            listing.count_from_start();
            wanted.offset
        };
        listing.requested = number;
        self.list_numbered(handle, Wanted { offset: number, ..wanted })
    }

    /// Continues the search for the name of a cookie that was evicted, or that an earlier mount process has
    /// issued.
    pub(super) fn have_searched(
        &mut self,
        handle: HandleId,
        wanted: Wanted,
        view: View,
        page: &Page,
    ) -> Decision {
        let directory = self.listings.get(&handle).ok_or(Errno::BADF)?.directory;
        let mut names = page.entries.iter().map(|entry| &entry.name);
        if let Some(name) = names.find(|name| cookie_of(directory, name) == wanted.offset) {
            self.cookies.issue(directory, name);
            return self.list(handle, wanted);
        }
        let last = page.entries.last().filter(|_| !page.ended).ok_or(Errno::STALE)?;
        Ok(search(view, directory, last.name.clone()))
    }

    /// Replies with entries whose offsets are still entry numbers, and gives them their final offsets.
    pub(super) fn reply_with_names(&mut self, handle: HandleId, mut names: Vec<Named>) -> Decision {
        let listing = self.listings.get_mut(&handle).ok_or(Errno::BADF)?;
        let is_exported = self.exported_generation.is_some();
        for named in names.iter_mut().filter(|named| named.offset > FIRST) {
            if is_exported || !listing.numbered.claim(named.offset, &named.name) {
                named.offset = self.cookies.issue(listing.directory, &named.name);
            }
        }
        Ok(RequestStep::Reply(Reply::Names(names)))
    }
}

fn search(view: View, directory: InodeId, after: Bytes) -> RequestStep {
    RequestStep::Ask(Call::List { view, directory, after, first: SEARCHING, plus: false })
}
