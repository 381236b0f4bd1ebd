//! A client's view of names: lookups and listings.

use std::ffi::OsStr;
use std::time::Duration;

use super::{Call, World};
use crate::dice::RandomDrawPurpose;
use crate::past::{CachedPart, Former, Overwritten, RecordedChange, Subject};
use crate::{Attributes, Entry, FileId, Listing};

/// One directory entry that a call has changed in the backing directory.
#[derive(Debug, Clone, Copy)]
pub struct NameChange<'a> {
    /// The directory, and its attributes before the call.
    pub directory: (FileId, Attributes),
    pub name: &'a OsStr,
    pub former: Option<Entry>,
    pub present: Option<Entry>,
}

impl World {
    /// Looks up a name in the call's directory, as the client sees it. `truth` is the current entry in the
    /// backing directory.
    pub fn lookup(&mut self, call: &Call<'_>, name: &OsStr, truth: Option<Entry>) -> Option<Entry> {
        let subject = (call.file, CachedPart::Name(name.to_owned()));
        self.revalidate(call, &subject, self.knobs(call.client).directory_ttl);
        let Some(change) = self.past.of(subject.clone()).unseen(call.client) else { return truth };
        let Former::Name(seen) = change.former else { return truth };
        let (answer, did, cached) = match (seen, truth) {
            _ if seen == truth => return truth,
            (None, _) => ("ENOENT", "made it", "missing name"),
            (_, None) => ("found", "removed it", "name"),
            _ => ("the former file", "replaced it", "name"),
        };
        // Under NFS rules, do not report a removed name as still existing. Linux's NFS client asks the server
        // before it rejects a `mkdir` or `O_EXCL`, but FUSE does not say what a lookup is for.
        let must_ask = truth.is_none() && self.preset(call).is_nfs();
        let story = self.describe_staleness(call, &subject, &change, did, cached);
        if !must_ask && self.explain(call, cached, change.file.0, format!("{answer}, but {story}")) {
            return seen;
        }
        self.learn(call, call.file, name);
        truth
    }

    /// The names that the client sees in the directory of the call.
    pub fn list(&mut self, call: &Call<'_>, mut names: Listing) -> Listing {
        let client = call.client;
        let listing = (call.file, CachedPart::Listing);
        if !self.is_covered(call) || self.past.of(listing.clone()).cached_for(client, call.now).is_zero() {
            self.revalidate(call, &listing, self.knobs(client).directory_ttl);
            self.past.names(call.file).for_each(|(_, history)| _ = history.fetch(client, call.now));
        }
        let mut stale = Vec::new();
        for (name, history) in self.past.names(call.file) {
            if let Some(change @ RecordedChange { former: Former::Name(seen), .. }) = history.unseen(client)
                && seen != names.get(name).copied()
            {
                stale.push((name.clone(), seen, change));
            }
        }
        let Some((name, seen, change)) = stale.first() else { return names };
        let (answer, did) = match (seen, names.contains_key(name)) {
            (None, _) => ("lacks", "made it"),
            (_, false) => ("has", "removed it"),
            (_, true) => ("has the former", "replaced it"),
        };
        let mut text = format!(
            "{answer} {name:?}, but {}",
            self.describe_staleness(call, &listing, change, did, "listing")
        );
        if stale.len() > 1 {
            text += &format!("; {} more names differ", stale.len() - 1);
        }
        let is_on = self.explain(call, "listing", call.file.0, text);
        for (name, seen, _) in stale {
            match seen {
                _ if !is_on => self.learn(call, call.file, &name),
                Some(entry) => _ = names.insert(name, entry),
                None => _ = names.remove(&name),
            }
        }
        names
    }

    /// Updates the client's view of a name because the server has revealed it, for example by refusing to
    /// create it again.
    pub fn learn(&mut self, call: &Call<'_>, directory: FileId, name: &OsStr) {
        self.past.of((directory, CachedPart::Name(name.to_owned()))).catch_up(call.client);
    }

    /// Records the names that a call has changed. `relinked` lists the files whose link count changed, each
    /// with its previous attributes and whether it has any names left.
    pub fn names_changed(
        &mut self,
        call: &Call<'_>,
        names: &[NameChange<'_>],
        relinked: &[(FileId, Attributes, bool)],
    ) {
        let file_of =
            |name: &NameChange<'_>| name.present.or(name.former).map_or(call.file, |entry| entry.file);
        let first = names.first().map_or(call.file, file_of);
        let delay = self.time(call, first, RandomDrawPurpose::Delay, self.knobs(call.client).rename_delay);
        for (index, name) in names.iter().enumerate() {
            let (directory, attributes) = name.directory;
            let subject = (directory, CachedPart::Name(name.name.to_owned()));
            self.keep(call, subject, file_of(name), Former::Name(name.former), delay);
            if names[..index].iter().all(|earlier| earlier.directory.0 != directory) {
                self.keep(call, (directory, CachedPart::File), directory, Former::File(attributes), delay);
                // In NFS, the server's reply to this change also shows whether other clients have changed the
                // directory, so refresh the client's view of it.
                if self.preset(call).is_nfs() {
                    self.refresh_directory(call, directory);
                }
            }
        }
        for &(file, attributes, has_names) in relinked {
            self.keep(call, (file, CachedPart::File), file, Former::File(attributes), delay);
            if !has_names {
                self.removed.insert(file, (call.client, call.now));
            }
        }
    }

    fn keep(&mut self, call: &Call<'_>, subject: Subject, file: FileId, former: Former, delay: Duration) {
        let is_listed = subject.1 != CachedPart::File
            && self.past.is_watched(&(subject.0, CachedPart::Listing), call.client, call.now);
        if self.clients.len() > 1
            && (!delay.is_zero() || is_listed || self.past.is_watched(&subject, call.client, call.now))
        {
            self.record(subject, call.change(file, former, delay), Overwritten::default());
        }
    }

    /// Discards the client's cached listing of a directory, and refreshes its view of the names in that
    /// directory that have changed.
    pub(super) fn refresh_directory(&mut self, call: &Call<'_>, directory: FileId) {
        self.past.of((directory, CachedPart::Listing)).cache(call.client, Duration::ZERO);
        self.past.names(directory).for_each(|(_, history)| _ = history.fetch(call.client, call.now));
    }
}
