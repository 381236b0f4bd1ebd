//! Reads and sets the policies that lifecycle rules stand for, on the directories of a bucket.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use eggs_client::upkeep::Upkeep;
use eggs_client::{AttributeChanges, InodeId, Lifetime, LifetimeChange, Refusal};
use eggs_proto::limits::FORMER_KEPT_MAX;
use eggs_proto::names::ABOVE_RULE;
use eggs_proto::pb;
use eggs_s3_core::key::{self, UPLOADS};
use eggs_s3_core::lifecycle::{Configuration, NOTE, Policies};
use futures_util::future::try_join_all;
use s3s::S3Result;

use super::{Bucket, Prune};
use crate::error::{InS3 as _, if_found};

/// Maximum number of directory page requests in the breadth-first search for lifetime policies that no
/// lifecycle rule has set.
const PAGES_MAX: usize = 1024;
/// Maximum number of directories that the search for policies visits.
const DIRECTORIES_MAX: usize = 1 << 16;
const PAGES_IN_FLIGHT: usize = 32;

/// New values for some lifetime policies. `None` unsets a policy.
type LifetimeValues = Vec<(Lifetime, Option<u64>)>;

/// The changes that a lifecycle replacement has made so far.
#[derive(Default)]
struct LifecycleUpdateProgress {
    /// The changed directories, with their previous values.
    changed: Vec<(InodeId, LifetimeValues)>,
    /// Paths of directories that were created, or that may no longer be needed.
    paths: Vec<Vec<Bytes>>,
}

pub struct FirstDirectories {
    prefixes: BTreeMap<InodeId, String>,
    /// The `.eggs-uploads` directories of the access areas (trees with their own grants) further down.
    pub uploads: Vec<InodeId>,
}

impl Bucket {
    /// Returns the last submitted rules, and the current policies.
    pub async fn lifecycle(&self) -> S3Result<(Configuration, Policies)> {
        let top = self.reach(&[], false).await?;
        let noted = Configuration::noted(&top.metadata.map(|top| top.xattrs).unwrap_or_default());
        let mut prefixes = self.first_directories(top.inode, "").await?.prefixes;
        for (prefix, _) in noted.policies().words.into_keys() {
            let Ok((names, "")) = key::split(&prefix) else { continue };
            let found = self.directory(&names).await?;
            prefixes.extend(found.map(|found| (found.inode, prefix)));
        }
        let mut policies = Policies::default();
        let directories = prefixes.keys().copied().collect::<Vec<_>>();
        for place in Upkeep::new(&self.caller.client).places(&directories).await.s3()? {
            let own = place.retention.and_then(|own| own.kept);
            if let Some((prefix, own)) = prefixes.get(&InodeId(place.directory)).zip(own) {
                policies.add(prefix, &own);
            }
        }
        let uploads = self.directory(&[UPLOADS.into()]).await?;
        let own = uploads.and_then(|uploads| uploads.metadata?.policies);
        policies.uploads_ns = own.and_then(|own| Lifetime::Expire.in_policies(&own));
        Ok((noted, policies))
    }

    /// Returns the directories nearest to `top`, with their key prefixes. A search is needed because only
    /// daemons can ask a shard for all directories with policies. Directly below `top`, only names that start
    /// with `begin` are entered.
    pub async fn first_directories(&self, top: InodeId, begin: &str) -> S3Result<FirstDirectories> {
        let mut uploads = Vec::new();
        let upkeep = Upkeep::new(&self.caller.client);
        let mut prefixes = BTreeMap::from([(top, String::new())]);
        let mut waiting = VecDeque::from([(top, InodeId::NULL)]);
        let mut pages = 0;
        while !waiting.is_empty() && pages < PAGES_MAX && prefixes.len() < DIRECTORIES_MAX {
            let asked = waiting.drain(..waiting.len().min(PAGES_IN_FLIGHT)).collect::<Vec<_>>();
            pages += asked.len();
            let reads =
                asked.iter().map(|&(parent, after)| upkeep.directories_in(parent, after)).collect::<Vec<_>>();
            let answers = try_join_all(reads).await.s3()?;
            for ((parent, _), (entries, next)) in asked.into_iter().zip(answers) {
                let above = prefixes.get(&parent).cloned().unwrap_or_default();
                for entry in entries {
                    if entry.name == UPLOADS && parent != top {
                        uploads.push(entry.directory);
                    }
                    let Some(name) = key::of_name(&entry.name, false)
                        .filter(|name| parent != top || name.starts_with(begin))
                    else {
                        continue;
                    };
                    prefixes.insert(entry.directory, format!("{above}{name}/"));
                    waiting.push_back((entry.directory, InodeId::NULL));
                }
                waiting.extend(next.map(|after| (parent, after)));
            }
        }
        Ok(FirstDirectories { prefixes, uploads })
    }

    /// Sets the policies that implement these rules. On failure, the changes are rolled back.
    pub async fn set_lifecycle(&self, rules: &Configuration) -> S3Result<()> {
        let mut progress = LifecycleUpdateProgress::default();
        let result = self.replace_lifecycle(rules, &mut progress).await;
        if result.is_err() {
            for (directory, former) in progress.changed.into_iter().rev() {
                if let Err(error) = self.set_lifetime_values(directory, &former).await {
                    tracing::warn!(%error, %directory, "cannot roll back a policy after a failed lifecycle update");
                }
            }
        }
        for names in progress.paths.iter().rev() {
            self.prune(names, Prune::Implied).await;
        }
        result
    }

    /// Sets the policies, and then stores the submitted rules on the bucket. If the gateway dies in between,
    /// a retried request can still find the directories of the previous rules.
    async fn replace_lifecycle(
        &self,
        rules: &Configuration,
        progress: &mut LifecycleUpdateProgress,
    ) -> S3Result<()> {
        let (noted, actual) = self.lifecycle().await?;
        let wanted = rules.policies_after(noted, &actual);
        for (prefix, words) in actual.changes_to(&wanted) {
            let (names, _) = key::split(&prefix).s3()?;
            progress.paths.push(names.clone());
            let directory = if words.iter().any(|(_, ns)| ns.is_some()) {
                Some(self.make_directories(&names, None).await?.inode())
            } else {
                self.directory(&names).await?.map(|found| found.inode)
            };
            let Some(directory) = directory else { continue };
            let former =
                |&(word, _): &(Lifetime, _)| (word, actual.words.get(&(prefix.clone(), word)).copied());
            progress.changed.push((directory, words.iter().map(former).collect()));
            self.set_lifetime_values(directory, &words).await?;
            self.mark_above(&names).await?;
        }
        let top = self.reach(&[], false).await?;
        if wanted.uploads_ns != actual.uploads_ns {
            let uploads = self.make_uploads(&top.directory).await?.inode();
            progress.changed.push((uploads, vec![(Lifetime::Expire, actual.uploads_ns)]));
            self.set_lifetime_values(uploads, &[(Lifetime::Expire, wanted.uploads_ns)]).await?;
        }
        let changes = if rules.rules.is_empty() {
            AttributeChanges { remove_xattrs: vec![NOTE.into()], ..AttributeChanges::default() }
        } else {
            AttributeChanges { set_xattrs: vec![rules.to_xattr()], ..AttributeChanges::default() }
        };
        match self.caller.client.set_attributes_inode(top.inode, changes).await {
            Err(error) if error.refusal() == Some(Refusal::NoAttribute) => Ok(()),
            noted => noted.map(drop).s3(),
        }
    }

    /// Marks the ancestor directories of a lifecycle rule's prefix, so that a rename of one of them checks
    /// for that rule.
    async fn mark_above(&self, names: &[Bytes]) -> S3Result<()> {
        for depth in 1..names.len() {
            let Some(above) = self.directory(&names[..depth]).await? else { break };
            let changes = AttributeChanges {
                set_xattrs: vec![(ABOVE_RULE.into(), Bytes::new())],
                ..AttributeChanges::default()
            };
            self.caller.client.set_attributes_inode(above.inode, changes).await.s3()?;
        }
        Ok(())
    }

    /// Sets lifetime policies on a directory. As always, a change that retains less takes effect after a day.
    async fn set_lifetime_values(
        &self,
        directory: InodeId,
        words: &[(Lifetime, Option<u64>)],
    ) -> S3Result<()> {
        let client = &self.caller.client;
        let Some(found) = if_found(client.stat_inode(directory).await)? else { return Ok(()) };
        let own = found.policies.and_then(|own| own.retention).unwrap_or_default();
        let is_waiting = |former: &&pb::FormerKept| former.until > client.now().0;
        // A directory remembers only a few policy changes per day, whereas S3 has no such limit. Setting the
        // lifetimes to "forever" first clears the remembered changes immediately, because it retains more.
        if own.before.iter().filter(is_waiting).count() >= FORMER_KEPT_MAX {
            let at_once = LifetimeChange::new().at_once(true);
            let forever = words.iter().fold(at_once, |change, &(word, _)| change.set(word, Duration::MAX));
            client.set_lifetimes_inode(directory, &forever).await.s3()?;
        }
        let change = words.iter().fold(LifetimeChange::new(), |change, &(word, ns)| match ns {
            Some(ns) => change.set(word, Duration::from_nanos(ns)),
            None => change.unset(word),
        });
        client.set_lifetimes_inode(directory, &change).await.s3()
    }
}
