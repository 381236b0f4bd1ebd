//! Policies in human-readable form, and changes to several policies in one call.
//!
//! ```no_run
//! # async fn example(trees: eggs_trees::Trees) -> Result<(), Box<dyn std::error::Error>> {
//! use eggs_trees::policy::PolicyChange;
//!
//! let change = PolicyChange::new().set("keep=30d".parse()?)?.set("span=64K:mirror3,64M:10+4".parse()?)?;
//! trees.change_policies(&"/backup".parse()?, &change).await?;
//! # Ok(()) }
//! ```

mod lifetimes;
mod shortage;

use std::str::FromStr;
use std::time::Duration;

use eggs_client::{DirectoryPolicies, KeptPast, Policies, PolicyKind};
use eggs_proto::flags;
use eggs_proto::pb::{Durability, Kept, SnapshotPolicy, Tiers, Versioning};
use eggs_proto::policy::{complete, durable, durable_name, inherit, share};
use eggs_proto::retention::{self, Lifetime, Word};
use futures_util::future::BoxFuture;
use serde_json::{Value, json};

use self::lifetimes::Lifetimes;
use self::shortage::lower_parity;
pub use self::shortage::{Shortage, shortages, survival};
use crate::policy_text::{self as text, KINDS, Parsed};
use crate::retention::collect_and_estimate;
use crate::run::OperationRun;
use crate::{About, ClusterPath, Collectable, Error, Result, Trees};

/// Part of a shard's error when a directory cannot record any more former policies. Replicas store this text,
/// so it must not change.
const TOO_OFTEN: &str = "changed too often within a day";

/// One policy with its value, parsed from text: `span=4K:inline,64M:4+2`, `block=1M:FLASH,HDD`, `stripe=1M`,
/// `share=on`, `durable=fsync`, `cloud=1h`, `local=30d`, `spill=CLOUD`, `keep=30d`, `versions=100`, `daily=7`, `weekly=5`,
/// `locked=on`, `versioning=on`, `noncurrent=30d`, `expire=90d`, `object-lock=on`, or `snapshot=30d,100v` for
/// `keep` and `versions`. Sizes are powers of 1024.
#[derive(Debug, Clone, PartialEq)]
pub struct Setting(Parsed);

impl FromStr for Setting {
    type Err = Error;

    fn from_str(typed: &str) -> Result<Setting> {
        text::parse(typed).map(Setting).map_err(Error::invalid)
    }
}

/// A set of policies without values, parsed from one policy name or from `all`. `all` excludes `share`, which
/// the root of a new cluster would otherwise lose.
#[derive(Debug, Clone, Default)]
pub struct Kinds {
    stored: Vec<PolicyKind>,
    words: Vec<Word>,
    locked: bool,
    share: bool,
    durable: bool,
    tiers: Tiers,
    versioning: bool,
    lifetimes: Vec<Lifetime>,
}

impl FromStr for Kinds {
    type Err = Error;

    fn from_str(name: &str) -> Result<Kinds> {
        if let Some(word) = text::word(name) {
            return Ok(Kinds { words: vec![word], ..Kinds::default() });
        }
        if name == "locked" {
            return Ok(Kinds { locked: true, ..Kinds::default() });
        }
        if let Some(word) = text::lifetime(name) {
            return Ok(Kinds { lifetimes: vec![word], ..Kinds::default() });
        }
        if name == "versioning" {
            return Ok(Kinds { versioning: true, ..Kinds::default() });
        }
        if name == "share" {
            return Ok(Kinds { share: true, ..Kinds::default() });
        }
        if name == "durable" {
            return Ok(Kinds { durable: true, ..Kinds::default() });
        }
        if let Some(tiers) = text::tier_word(name) {
            return Ok(Kinds { tiers, ..Kinds::default() });
        }
        if name == "all" {
            let kinds = KINDS.iter().map(|(_, kind)| *kind);
            let stored = kinds.filter(|kind| *kind != PolicyKind::PolicySnapshot).collect();
            let tiers = Tiers { cloud_ns: Some(0), local_ns: Some(0), spill: Some(false) };
            return Ok(Kinds {
                stored,
                words: Word::ALL.to_vec(),
                locked: true,
                share: false,
                durable: true,
                tiers,
                versioning: true,
                lifetimes: Lifetime::ALL.to_vec(),
            });
        }
        Ok(match text::kind(name).map_err(Error::invalid)? {
            PolicyKind::PolicySnapshot => Kinds { words: Word::OF_SNAPSHOT.to_vec(), ..Kinds::default() },
            kind => Kinds { stored: vec![kind], ..Kinds::default() },
        })
    }
}

/// The argument of [`Trees::change_policies`]. Policies that it does not name stay as they are.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct PolicyChange {
    /// Changes to the storage policies. `None` unsets the policy.
    stored: Vec<(PolicyKind, Option<Policies>)>,
    kept: Kept,
    unset_words: Vec<Word>,
    locked: Option<bool>,
    unset_locked: bool,
    share: Option<bool>,
    unset_share: bool,
    durable: Option<Durability>,
    unset_durable: bool,
    tiers: Tiers,
    unset_tiers: Tiers,
    lifetimes: Lifetimes,
    at_once: bool,
}

impl PolicyChange {
    pub fn new() -> PolicyChange {
        PolicyChange::default()
    }

    /// Sets a policy on the directory. Fails if this change has another value for it.
    pub fn set(mut self, Setting(setting): Setting) -> Result<PolicyChange> {
        match setting {
            Parsed::Stored { kind, .. } if self.stored.iter().any(|(other, _)| *other == kind) => {
                return Err(Error::invalid("each policy can be given only once"));
            }
            Parsed::Stored { kind, value } => self.stored.push((kind, Some(*value))),
            Parsed::Locked(_) if self.locked.is_some() => {
                return Err(Error::invalid("each policy can be given only once"));
            }
            Parsed::Locked(locked) => self.locked = Some(locked),
            Parsed::Share(_) if self.share.is_some() => {
                return Err(Error::invalid("each policy can be given only once"));
            }
            Parsed::Share(share) => self.share = Some(share),
            Parsed::Durable(_) if self.durable.is_some() => {
                return Err(Error::invalid("each policy can be given only once"));
            }
            Parsed::Durable(durable) => self.durable = Some(durable),
            Parsed::Tiers(word) if self.tiers.over(word) == self.tiers => {
                return Err(Error::invalid("each policy can be given only once"));
            }
            Parsed::Tiers(word) => self.tiers = self.tiers.over(word),
            Parsed::Versioning(change) => self.lifetimes.set_versioning(change)?,
            Parsed::Lifetime(word, ns) => self.lifetimes.set(word, ns)?,
            Parsed::Kept(more) => {
                let kept = self.kept;
                // Allow equal values, because `lines` prints both `snapshot=30d` and `keep=30d`, and scripts
                // pass both back.
                let differs =
                    |word: &Word| word.of(&kept).zip(word.of(&more)).is_some_and(|(one, other)| one != other);
                if let Some(word) = Word::ALL.into_iter().find(differs) {
                    let why = format!("{} is given twice (snapshot sets keep and versions)", word.name());
                    return Err(Error::invalid(why));
                }
                self.kept = Kept {
                    keep_ns: more.keep_ns.or(kept.keep_ns),
                    versions: more.versions.or(kept.versions),
                    daily: more.daily.or(kept.daily),
                    weekly: more.weekly.or(kept.weekly),
                    ..Kept::default()
                };
            }
        }
        Ok(self)
    }

    /// Removes policies from the directory, so that it inherits them again.
    pub fn unset(mut self, kinds: Kinds) -> PolicyChange {
        self.unset_words.extend(kinds.words);
        self.unset_locked |= kinds.locked;
        self.unset_share |= kinds.share;
        self.unset_durable |= kinds.durable;
        self.lifetimes.unset_versioning |= kinds.versioning;
        self.lifetimes.unset.extend(kinds.lifetimes);
        self.unset_tiers = self.unset_tiers.over(kinds.tiers);
        self.stored.extend(kinds.stored.into_iter().map(|kind| (kind, None)));
        self
    }

    /// Makes a policy that retains less history than before take effect immediately, instead of a day later.
    pub fn at_once(self, at_once: bool) -> PolicyChange {
        PolicyChange { at_once, ..self }
    }

    /// Returns whether every retention setting in this change retains all history. Such a change needs no
    /// grace period, because it cannot remove anything by mistake.
    fn ends_nothing(&self) -> bool {
        let keeps_all = |word: Word| match word {
            Word::Keep | Word::Versions => word.of(&self.kept).is_none_or(|value| value == word.unsaid()),
            Word::Daily | Word::Weekly => word.of(&self.kept).is_none(),
        };
        Word::ALL.into_iter().all(keeps_all) && self.unset_words.is_empty() && self.lifetimes.ends_nothing()
    }
}

/// The result of [`Trees::change_policies`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct PoliciesChanged {
    /// The directory's policies after the change.
    pub policies: DirectoryPolicies,
    /// The cluster's [`shortages`], usually none. Set only if the change affects how new files are stored.
    pub shortages: Option<Vec<Shortage>>,
    /// An estimate of the history that the garbage collector may remove once the change takes effect. Set
    /// only if the change affects how long history is kept.
    pub collectable: Option<Collectable>,
    /// Whether the change asks for spans to move to a bucket although the cluster has none.
    pub lacks_bucket: bool,
}

impl PoliciesChanged {
    /// Returns one sentence for each resource that the cluster lacks for these policies.
    #[doc(hidden)]
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let no_bucket = self
            .lacks_bucket
            .then(|| "the cluster has no bucket, so no data is moved until one is added".to_owned());
        self.shortages.iter().flatten().map(ToString::to_string).chain(no_bucket)
    }
}

impl Trees {
    /// Sets and unsets policies of a directory. Only admins may change `share` or how long history is kept.
    pub fn change_policies<'a>(
        &'a self,
        path: &'a ClusterPath,
        change: &'a PolicyChange,
    ) -> BoxFuture<'a, Result<PoliciesChanged>> {
        Box::pin(async move {
            match self.apply_change(path, change).await {
                // Retry as an immediate change, which does not need to record the former policy.
                Err(error) if error.reason().contains(TOO_OFTEN) && change.ends_nothing() => {
                    let at_once = change.clone().at_once(true);
                    self.apply_change(path, &at_once).await
                }
                changed => changed,
            }
        })
    }

    /// Predicts how a change would harm new files in a directory: they could not be written, or would survive
    /// fewer losses. Returns one sentence for each risk, and changes nothing.
    pub async fn policy_risks(&self, path: &ClusterPath, change: &PolicyChange) -> Result<Vec<String>> {
        if change.stored.is_empty() {
            return Ok(Vec::new());
        }
        let DirectoryPolicies { mut own, effective: before } =
            self.client.policies(path).await.about(path)?;
        for (kind, value) in &change.stored {
            let value = value.clone().unwrap_or_default();
            match kind {
                PolicyKind::PolicySpan => own.span = value.span,
                PolicyKind::PolicyBlock => own.block = value.block,
                _ => {}
            }
        }
        let parent = path.parent();
        let inherited = if parent == *path {
            Policies::default()
        } else {
            // The user may not be allowed to read the parent's policies, so fall back to the directory's
            // current effective policies.
            self.client.policies(&parent).await.map_or_else(|_| before.clone(), |found| found.effective)
        };
        let map = self.client.cluster_map().await.about("")?;
        let after = complete(inherit(own, &inherited), map.layouts.as_ref());
        let known = shortages(&before, &map.block_services);
        let mut blocking = shortages(&after, &map.block_services);
        blocking.retain(|shortage| shortage.prevents_writes && !known.contains(shortage));
        Ok(blocking.iter().map(ToString::to_string).chain(lower_parity(&before, &after)).collect())
    }

    fn apply_change<'a>(
        &'a self,
        path: &'a ClusterPath,
        change: &'a PolicyChange,
    ) -> BoxFuture<'a, Result<PoliciesChanged>> {
        Box::pin(async move {
            let client = &self.client;
            let PolicyChange {
                stored,
                kept,
                unset_words,
                share,
                unset_share,
                tiers,
                unset_tiers,
                at_once,
                ..
            } = change;
            let is_about_past = *kept != Kept::default() || !unset_words.is_empty();
            // Apply the changes that need an admin first, so that nothing is changed if the caller is not
            // one.
            let changes_locking = self.change_locking(path, change).await?;
            let changes_lifetimes = self.change_lifetimes(path, change).await?;
            self.change_durable(path, change).await?;
            if share.is_some() || *unset_share {
                client.set_sharing(path, *share).await.about(path)?;
            }
            if is_about_past {
                let Kept { keep_ns, versions, daily, weekly, .. } = *kept;
                let past = KeptPast { time: keep_ns.map(Duration::from_nanos), versions, daily, weekly };
                client.set_retention(path, past, unset_words, *at_once).await.about(path)?;
                client.note_unless_recorded("set_retention", &path.to_string()).await;
            }
            for (kind, value) in stored {
                client.set_policy(path, *kind, value.clone()).await.about(path)?;
            }
            let mut policies = client.policies(path).await.about(path)?;
            // Skip the request if there is nothing to set or unset, so that unsetting `all` also works on a
            // cluster that does not support these policies yet.
            if tiers.if_set().is_some()
                || unset_tiers.if_set().and(Tiers::of(&policies.own).if_set()).is_some()
            {
                client.set_tiers(path, *tiers, *unset_tiers).await.about(path)?;
                policies = client.policies(path).await.about(path)?;
            }
            let mut changed =
                PoliciesChanged { policies, shortages: None, collectable: None, lacks_bucket: false };
            if tiers.copies_at().or(tiers.drops_at()).is_some() || tiers.spill() {
                let map = client.cluster_map().await.about("")?;
                changed.lacks_bucket = !map.block_services.iter().any(|disk| flags::is_bucket(disk.flags));
            }
            if !stored.is_empty() {
                let map = client.cluster_map().await.about("")?;
                changed.shortages = Some(shortages(&changed.policies.effective, &map.block_services));
            }
            // Request a garbage collection job, because that makes the janitor reread the policies.
            if is_about_past || changes_locking || changes_lifetimes {
                changed.collectable = collect_and_estimate(&OperationRun::new(self), path, *at_once).await?;
            }
            Ok(changed)
        })
    }

    /// Changes `versioning`, `noncurrent`, `expire` and `object-lock`. Returns whether the change affects any
    /// of them.
    async fn change_lifetimes(&self, path: &ClusterPath, change: &PolicyChange) -> Result<bool> {
        if change.lifetimes == Lifetimes::default() {
            return Ok(false);
        }
        let policies = self.client.policies(path).await.about(path)?;
        let Some(lifetimes) = change.lifetimes.change_of(&policies) else { return Ok(false) };
        self.client.set_lifetimes(path, &lifetimes.at_once(change.at_once)).await.about(path)?;
        Ok(true)
    }

    async fn change_durable(&self, path: &ClusterPath, change: &PolicyChange) -> Result<()> {
        // Unset `durable` only if it is set, so that unsetting `all` also works on a cluster that does not
        // support this policy yet.
        let unsets =
            change.unset_durable && durable(&self.client.policies(path).await.about(path)?.own).is_some();
        if change.durable.is_some() || unsets {
            self.client.set_durable(path, change.durable).await.about(path)?;
        }
        Ok(())
    }

    /// Sets or unsets the `locked` policy. Returns whether the change affects that policy.
    async fn change_locking(&self, path: &ClusterPath, change: &PolicyChange) -> Result<bool> {
        let client = &self.client;
        // Unset `locked` only if it is set, so that unsetting `all` also works for the admin of an access
        // area, and on a cluster that does not support this policy yet.
        let unsets =
            change.unset_locked && retention::locked(&client.policies(path).await.about(path)?.own).is_some();
        if change.locked.is_none() && !unsets {
            return Ok(false);
        }
        client.set_snapshot_locking(path, change.locked).await.about(path)?;
        client.note_unless_recorded("set_locked", &path.to_string()).await;
        Ok(true)
    }
}

/// A policy in human-readable form. `name=text` parses as a [`Setting`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Line {
    pub name: &'static str,
    pub text: String,
    /// Whether the policy is set on the directory itself, as opposed to inherited.
    pub is_own: bool,
}

/// Returns the effective policies of a directory. `snapshot`, `span`, `block` and `stripe` are always listed,
/// and the others only if they are set on the directory or above it.
pub fn lines(policies: &DirectoryPolicies) -> Vec<Line> {
    let DirectoryPolicies { own, effective } = policies;
    let is_own = [own.snapshot.is_some(), own.span.is_some(), own.block.is_some(), own.stripe.is_some()];
    let stored = texts(effective).zip(is_own).map(|((name, text), is_own)| Line { name, text, is_own });
    let kept = retention::own(own).and_then(|retention| retention.kept).unwrap_or_default();
    let words = Word::ALL.into_iter().filter_map(|word| {
        Some(Line {
            name: word.name(),
            text: text::word_text(effective, word)?,
            is_own: word.of(&kept).is_some(),
        })
    });
    let locked = retention::locked(effective).map(|locked| Line {
        name: "locked",
        text: text::switch_text(locked).to_owned(),
        is_own: kept.locked.is_some(),
    });
    let is_own = share(own).is_some();
    let share = share(effective).map(|share| Line {
        name: "share",
        text: text::switch_text(share).to_owned(),
        is_own,
    });
    let durable = durable(effective).map(|value| Line {
        name: "durable",
        text: durable_name(value).to_owned(),
        is_own: durable(own).is_some(),
    });
    let tiers = text::tier_texts(Tiers::of(effective)).into_iter().zip(text::tier_texts(Tiers::of(own)));
    let tiers =
        tiers.filter_map(|((name, text), (_, own))| Some(Line { name, text: text?, is_own: own.is_some() }));
    stored
        .chain(words)
        .chain(locked)
        .chain(share)
        .chain(durable)
        .chain(tiers)
        .chain(lifetimes::lines(policies))
        .collect()
}

/// Returns the names and texts of `snapshot`, `span`, `block` and `stripe`.
pub fn texts(policies: &Policies) -> impl Iterator<Item = (&'static str, String)> {
    KINDS.into_iter().map(|(name, kind)| (name, text::text(policies, kind)))
}

/// Returns the `snapshot` policy as version 0.1.0 shows it. This includes a policy that 0.1.0 stored, which
/// has no effect until it is set again.
fn stored_snapshot(policies: &Policies) -> Option<SnapshotPolicy> {
    let kept = text::snapshot_of(policies);
    kept.filter(|kept| *kept != SnapshotPolicy::default()).or(policies.snapshot).or(kept)
}

/// Returns policies with numeric values, in the format of `eggsctl policy get --json`. Absent policies are
/// null.
pub fn json(policies: &Policies) -> Value {
    json!({
        "snapshot": stored_snapshot(policies).map(|policy| json!({
            "keep_ns": policy.keep_ns,
            "keep_versions": policy.keep_versions,
        })),
        "retention": policies.retention.as_ref().and_then(|retention| retention.kept).map(|kept| json!({
            "keep_ns": kept.keep_ns,
            "versions": kept.versions,
            "daily": kept.daily,
            "weekly": kept.weekly,
            "locked": kept.locked,
            "noncurrent_ns": kept.noncurrent_ns,
            "expire_ns": kept.expire_ns,
            "object_lock_ns": kept.object_lock_ns,
        })),
        "versioning": Versioning::of(policies).map(Versioning::text),
        "span": policies.span.as_ref().map(|policy| policy.rules.iter().map(|rule| json!({
            "max_size": rule.max_size,
            "data": rule.data,
            "parity": rule.parity,
        })).collect::<Vec<_>>()),
        "block": policies.block.as_ref().map(|policy| policy.rules.iter().map(|rule| json!({
            "max_size": rule.max_size,
            "storage_class": rule.storage_class,
        })).collect::<Vec<_>>()),
        "stripe": policies.stripe.as_ref().map(|policy| json!({ "cell_size": policy.cell_size })),
        "share": share(policies),
        "durable": durable(policies).map(durable_name),
        "tiers": Tiers::of(policies).if_set().map(|Tiers { cloud_ns, local_ns, spill }| json!({
            "cloud_ns": cloud_ns,
            "local_ns": local_ns,
            "spill": spill,
        })),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_get_output_is_accepted_by_set() {
        let kept = |typed: &[&str]| {
            let change =
                typed.iter().try_fold(PolicyChange::new(), |change, text| change.set(text.parse().unwrap()));
            change.map(|change| change.kept)
        };
        let words = kept(&["snapshot=30d,10v", "keep=30d", "versions=10", "daily=7"]).unwrap();
        assert_eq!(words, kept(&["keep=30d", "versions=10", "daily=7"]).unwrap());
        for typed in [["snapshot=30d", "keep=7d"], ["keep=30d", "keep=7d"], ["versions=5", "snapshot=30d"]] {
            assert_eq!(kept(&typed).unwrap_err().kind(), crate::ErrorKind::Invalid, "{typed:?}");
        }
    }

    #[test]
    fn only_keep_everything_changes_skip_the_grace_period() {
        let change = |typed: &str| {
            typed
                .split(' ')
                .fold(PolicyChange::new(), |change, text| change.set(text.parse().unwrap()).unwrap())
        };
        assert!(change("keep=all versions=all noncurrent=all expire=never").ends_nothing());
        for typed in
            ["keep=9y", "keep=all versions=9", "daily=0", "expire=9y", "keep=all versioning=suspended"]
        {
            assert!(!change(typed).ends_nothing(), "{typed}");
        }
        for name in ["keep", "expire", "versioning"] {
            assert!(!change("versions=all").unset(name.parse().unwrap()).ends_nothing(), "{name}");
        }
    }

    /// This matches version 0.1.0, which had neither `daily` nor `weekly`.
    #[test]
    fn snapshot_policy_is_shorthand_for_keep_and_versions() {
        let words = |text: &str| text.parse::<Kinds>().unwrap().words;
        assert_eq!(words("snapshot"), [Word::Keep, Word::Versions]);
        assert_eq!(words("all"), Word::ALL);
        let Kept { keep_ns, versions, daily, weekly, .. } = match text::parse("snapshot=30d").unwrap() {
            Parsed::Kept(kept) => kept,
            _ => panic!(),
        };
        assert!(keep_ns.is_some() && versions.is_some() && daily.or(weekly).is_none());
    }

    #[test]
    fn default_policies_format_as_expected() {
        let defaults = eggs_proto::policy::defaults();
        let own = Policies { stripe: defaults.stripe, ..Policies::default() };
        let lines = lines(&DirectoryPolicies { own, effective: defaults });
        let text: Vec<String> =
            lines.iter().map(|line| format!("{}: {} {}", line.name, line.text, line.is_own)).collect();
        assert_eq!(
            text,
            [
                "snapshot: all false",
                "span: 4K:inline,64K:mirror3,64M:4+2 false",
                "block: FLASH false",
                "stripe: 256K true",
            ]
        );
    }
}
