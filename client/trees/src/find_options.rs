//! The conditions of a search, for both current and deleted names.

use std::time::SystemTime;

use eggs_client::{Metadata, system_time};
use eggs_glob::Pattern;
use eggs_proto::{InodeType, SpecialFile};

use crate::options::options;

options! {
    /// Filter conditions for [`Trees::find`](crate::Trees::find). With no conditions, everything matches.
    pub struct FindOptions {
        /// Only files of at least this many bytes.
        min_size: Option<u64>,
        /// Only files of at most this many bytes.
        max_size: Option<u64>,
        /// Only entries modified at this time or later.
        modified_since: Option<SystemTime>,
        /// Only entries modified before this time.
        modified_before: Option<SystemTime>,
        /// Only entries at most this many levels below the path.
        max_depth: Option<u32>,
        /// Searches the deleted names instead of the current ones, also inside deleted directories, and reports
        /// them as [`Event::MatchedDeleted`](crate::Event::MatchedDeleted). The path may be a deleted directory. The instant of the view is
        /// ignored.
        deleted: bool,
    }
    without setters {
        names: Vec<Pattern>,
        kind: Option<(InodeType, Option<SpecialFile>)>,
    }
}

impl FindOptions {
    /// Matches only names that match this pattern, as well as the patterns of earlier calls.
    pub fn name(mut self, pattern: Pattern) -> FindOptions {
        self.names.push(pattern);
        self
    }

    /// Matches only entries of this kind: regular files, directories or symbolic links.
    pub fn kind(self, kind: InodeType) -> FindOptions {
        FindOptions { kind: Some((kind, None)), ..self }
    }

    /// Matches only special files of this kind. Overrides [`FindOptions::kind`].
    pub fn special_file(self, kind: SpecialFile) -> FindOptions {
        FindOptions { kind: Some((InodeType::File, Some(kind))), ..self }
    }

    pub(crate) fn matches_name(&self, name: &[u8]) -> bool {
        self.names.iter().all(|pattern| pattern.matches(name))
    }

    pub(crate) fn matches(&self, name: &[u8], found: &Metadata) -> bool {
        let modified = system_time(found.mtime);
        self.matches_name(name)
            && self.kind.is_none_or(|kind| kind == (found.kind, found.special_file()))
            && self.min_size.is_none_or(|min| found.is_file() && found.size >= min)
            && self.max_size.is_none_or(|max| found.is_file() && found.size <= max)
            && self.modified_since.is_none_or(|since| modified.is_some_and(|modified| modified >= since))
            && self.modified_before.is_none_or(|before| modified.is_some_and(|modified| modified < before))
    }
}
