//! Tiering in one directory: decides which names to list, and which of their files to examine (TI-6).

use std::time::Duration;

use eggs_client::{ClientError, Directory, Entry, ListOptions};
use eggs_janitor_core::glance::{Glance, GlanceDecision, UNFINISHED_MAX};
use eggs_janitor_core::tiers::full_classes;
use eggs_proto::{InodeId, pb};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::{FILES_IN_FLIGHT, TieringRound};
use crate::aging::{AgingScan, AgingScanResult, is_gone};
use crate::context::PAGE;

impl TieringRound<'_> {
    /// Performs the tiering steps that are due for the files of a directory.
    pub(super) async fn directory(
        &self,
        directory: InodeId,
        policies: &Directory,
        glance: Option<Glance>,
    ) -> Result<AgingScanResult, ClientError> {
        let tiers = pb::Tiers::of(policies.policies());
        let (mut look, agenda) = AgingScan::begin(self.context, directory, glance).await?;
        *self.agenda.lock() = agenda;
        self.unfinished.lock().clear();
        for dead in [false, true] {
            let options =
                ListOptions { dead, page: PAGE, attributes: look.glance.is_some(), ..ListOptions::default() };
            let mut listing = self.context.client.list_inode(directory, options).only(look.only.clone());
            while self.goes_on() {
                let page = listing
                    .next_page()
                    .await
                    .or_else(|error| if is_gone(&error) { Ok(None) } else { Err(error) })?;
                let Some(page) = page else { break };
                *self.full.lock() = full_classes(&self.context.disks());
                look.listed += page.len() as u64;
                let owned = page.iter().filter(|entry: &&Entry| !dead || entry.owned);
                let directories = owned
                    .clone()
                    .map(|entry| entry.target)
                    .filter(|target| target.is_directory())
                    .collect::<Vec<_>>();
                let files = owned
                    .filter(|entry| {
                        entry.target.is_file() && self.examines(entry, look.glance.as_ref(), &tiers)
                    })
                    .map(|entry| self.file(directory, entry, policies))
                    .collect::<Vec<_>>();
                let anchors: Vec<_> =
                    stream::iter(files).buffer_unordered(FILES_IN_FLIGHT).try_collect().await?;
                look.below.extend(directories.into_iter().chain(anchors.into_iter().flatten()));
            }
        }
        let agenda = std::mem::take(&mut *self.agenda.lock());
        let unfinished = std::mem::take(&mut *self.unfinished.lock());
        Ok(look.end(agenda, unfinished, self.context.settings.tier_interval))
    }

    /// Whether this janitor fetches the spans of a listed file now. All janitors follow hard links, to find
    /// the hidden directories (anchors) with their files' versions.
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
        if let GlanceDecision::Later(at) = sight {
            self.again_in(entry, at.since(now));
        }
        sight == GlanceDecision::Examine
    }

    /// Schedules a listed file to be examined again after `time`, regardless of its age.
    pub(super) fn leave_unfinished(&self, entry: &Entry, time: Duration) {
        self.again_in(entry, time);
        let mut unfinished = self.unfinished.lock();
        if unfinished.len() < UNFINISHED_MAX {
            unfinished.insert(entry.target);
        }
    }

    /// Records that a listed file has work due after `time`.
    pub(super) fn again_in(&self, entry: &Entry, time: Duration) {
        self.agenda.lock().note(self.context.now().saturating_add(time), &entry.name);
    }
}
