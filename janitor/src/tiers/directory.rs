//! One look of tiering at a directory: which names it lists, and which of their files it examines (TI-6).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use eggs_client::{ClientError, Directory, Entry, ListOptions, SomeNames};
use eggs_janitor_core::glance::{Agenda, Glance, Sight, UNFINISHED_MAX};
use eggs_janitor_core::tiers::full_classes;
use eggs_proto::{InodeId, Time, pb};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::{FILES_IN_FLIGHT, Round, is_gone};
use crate::context::PAGE;

impl Round<'_> {
    /// Does what is due for the files of a directory. Returns the directories in it, the anchors of its hard links, and what the next
    /// look can leave out.
    pub(super) async fn directory(
        &self,
        directory: InodeId,
        policies: &Directory,
        glance: Option<Glance>,
    ) -> Result<(Vec<InodeId>, Option<Glance>), ClientError> {
        let began = self.context.now();
        let tiers = pb::Tiers::of(policies.policies());
        let mut glance = glance.filter(|glance| began < glance.thorough_at);
        let (only, agenda) = match &mut glance {
            Some(glance) => self.skim(directory, glance, began).await?.unzip(),
            None => (None, None),
        };
        *self.agenda.lock() = agenda.unwrap_or_default();
        let mut below = Vec::new();
        let mut listed = 0;
        self.unfinished.lock().clear();
        for dead in [false, true] {
            let options =
                ListOptions { dead, page: PAGE, attributes: glance.is_some(), ..ListOptions::default() };
            let mut listing = self.context.client.list_inode(directory, options).only(only.clone());
            while self.goes_on() {
                let page = listing
                    .next_page()
                    .await
                    .or_else(|error| if is_gone(&error) { Ok(None) } else { Err(error) })?;
                let Some(page) = page else { break };
                *self.full.lock() = full_classes(&self.context.disks());
                listed += page.len() as u64;
                let owned = page.iter().filter(|entry: &&Entry| !dead || entry.owned);
                let directories = Vec::from_iter(
                    owned.clone().map(|entry| entry.target).filter(|target| target.is_directory()),
                );
                let files = Vec::from_iter(
                    owned
                        .filter(|entry| {
                            entry.target.is_file() && self.examines(entry, glance.as_ref(), &tiers)
                        })
                        .map(|entry| self.file(directory, entry, policies)),
                );
                let anchors: Vec<_> =
                    stream::iter(files).buffer_unordered(FILES_IN_FLIGHT).try_collect().await?;
                below.extend(directories.into_iter().chain(anchors.into_iter().flatten()));
            }
        }
        let agenda = std::mem::take(&mut *self.agenda.lock());
        let thorough_at = glance.as_ref().map(|glance| glance.thorough_at);
        *self.next.lock() = agenda.first_at().into_iter().chain(thorough_at).min();
        let glance =
            glance.or_else(|| Glance::after_thorough(began, listed, self.context.settings.tier_interval));
        let unfinished = std::mem::take(&mut *self.unfinished.lock());
        let glance = glance.and_then(|glance| match only {
            Some(_) => glance.skimmed(began, unfinished),
            None => glance.looked(began, unfinished),
        });
        Ok((below, glance.map(|glance| glance.with_agenda(agenda))))
    }

    /// The only names that a glance must list, and the agenda of the others. `None`: it must list all.
    async fn skim(
        &self,
        directory: InodeId,
        glance: &mut Glance,
        now: Time,
    ) -> Result<Option<(SomeNames, Agenda)>, ClientError> {
        let Some(since) = glance.skims_since(now) else { return Ok(None) };
        let Some(changed) = self.context.upkeep.changed_names(directory, since).await? else {
            return Ok(None);
        };
        let changed: BTreeSet<Vec<u8>> = changed.into_iter().map(Vec::from).collect();
        let (names, agenda) = glance.skim(changed, now);
        Ok(Some((SomeNames::new(names.into_iter().map(Bytes::from).collect()), agenda)))
    }

    /// Whether this janitor asks for the spans of a listed file now. All janitors follow hard links, to find the anchors.
    fn examines(&self, entry: &Entry, glance: Option<&Glance>, tiers: &pb::Tiers) -> bool {
        if entry.target.is_link() {
            return true;
        }
        if !self.share.has(entry.target) {
            return false;
        }
        let (Some(glance), Some(file)) = (glance, &entry.metadata) else { return true };
        let named_at = entry.died_at.unwrap_or(entry.created_at);
        let now = self.context.now();
        let sight = glance.at(entry.target, file.created_at, named_at, tiers, now);
        if let Sight::Later(at) = sight {
            self.again_in(entry, at.since(now));
        }
        sight == Sight::Examine
    }

    /// A listed file needs another look after this time, whatever its age.
    pub(super) fn leave_unfinished(&self, entry: &Entry, time: Duration) {
        self.again_in(entry, time);
        let mut unfinished = self.unfinished.lock();
        if unfinished.len() < UNFINISHED_MAX {
            unfinished.insert(entry.target);
        }
    }

    /// A listed file has something to do after this time.
    pub(super) fn again_in(&self, entry: &Entry, time: Duration) {
        self.agenda.lock().note(self.context.now().saturating_add(time), &entry.name);
    }
}
