//! Maps lifecycle rules to and from the `expire` and `noncurrent` policies (ADR 0082).
//!
//! Only the policies have an effect. An extended attribute of the bucket (the note) stores the rules as they
//! were submitted, to preserve what policies lack: ids, disabled rules and spelling.
//! [`Configuration::policies`] converts rules to policies, and [`Configuration::showing`] converts them back.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use eggs_proto::pb;
use eggs_proto::retention::{ALL_TIME, Lifetime};
use serde::{Deserialize, Serialize};

use crate::key::{self, KEY_BYTES_MAX};
use crate::parts::LIFETIME_S;
use crate::record::{self, Xattrs};
use crate::refusal::{Result, refuse};

/// The attribute of a bucket that has its [`Configuration`] as JSON.
pub const NOTE: &str = eggs_proto::names::LIFECYCLE;
/// The policies that rules set on the directories of their prefixes.
pub const WORDS: [Lifetime; 2] = [Lifetime::Expire, Lifetime::Noncurrent];
/// Maximum size of the stored lifecycle configuration. A bucket's attributes are limited to 64 KiB, which
/// must also hold its tags and CORS rules.
const NOTE_BYTES_MAX: usize = 32 << 10;
/// Maximum length of a rule's id, as in S3.
const ID_CHARS_MAX: usize = 255;
const DAY_NS: u64 = 24 * 3600 * 1_000_000_000;
/// Larger numbers of days do not fit into a policy, and are clamped to this.
const DAYS_MAX: u32 = 200_000;

/// The XML form in which a rule specified its prefix. Programs that manage buckets compare the form that they
/// read back with the one that they sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PrefixSpelling {
    #[default]
    Filter,
    EmptyFilter,
    And,
    /// The older form, outside a filter.
    Prefix,
    Nothing,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BucketLifecycleRule {
    pub id: String,
    pub prefix: String,
    pub spelling: PrefixSpelling,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_disabled: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expire_days: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub noncurrent_days: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub abort_days: Option<u32>,
    /// `ExpiredObjectDeleteMarker`. The `noncurrent` policy removes a marker together with the version before
    /// it, so `true` requires that policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ends_markers: Option<bool>,
}

/// The lifecycle of a bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Configuration {
    pub rules: Vec<BucketLifecycleRule>,
    /// `x-amz-transition-default-minimum-object-size`. The value has no effect, but Terraform waits until it
    /// reads back what it wrote.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub minimum_size: Option<String>,
}

/// The policies of a bucket's directories, in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Policies {
    /// The lifetimes, keyed by directory prefix. A prefix is empty or ends with a slash.
    pub words: BTreeMap<(String, Lifetime), u64>,
    /// The `expire` policy of the bucket's `.eggs-uploads` directory, which has its unfinished multipart
    /// uploads.
    pub uploads_ns: Option<u64>,
}

fn nanoseconds(days: u32) -> u64 {
    u64::from(days.min(DAYS_MAX)) * DAY_NS
}

/// Converts to days, rounding up. Returns `None` for an unlimited time, which a rule cannot express.
fn days(ns: u64) -> Option<u32> {
    u32::try_from(ns.div_ceil(DAY_NS).max(1)).ok().filter(|_| ns != ALL_TIME)
}

/// Returns whether a directory has only policies that rules can set. Such a directory may exist only for a
/// rule.
pub fn has_only_rules(own: &pb::Policies) -> bool {
    let mut retention = own.retention.clone().unwrap_or_default();
    let mut kept = retention.kept.take().unwrap_or_default();
    WORDS.into_iter().for_each(|word| word.put(&mut kept, None));
    retention.before.clear();
    let has_layout = own.span.is_some() || own.block.is_some() || own.stripe.is_some();
    !has_layout && kept == pb::Kept::default() && retention == pb::Retention::default()
}

impl BucketLifecycleRule {
    fn days(&self, word: Lifetime) -> Option<u32> {
        if word == Lifetime::Expire { self.expire_days } else { self.noncurrent_days }
    }

    fn set_days(&mut self, word: Lifetime, days: Option<u32>) {
        *(if word == Lifetime::Expire { &mut self.expire_days } else { &mut self.noncurrent_days }) = days;
    }

    fn all_days(&self) -> [Option<u32>; 3] {
        [self.expire_days, self.noncurrent_days, self.abort_days]
    }

    fn has_action(&self) -> bool {
        self.all_days().iter().any(Option::is_some) || self.ends_markers.is_some()
    }

    fn covers(&self, key: &str) -> bool {
        !self.is_disabled && key.starts_with(&self.prefix)
    }

    /// Returns whether the rule sets this policy on the directory of its prefix.
    fn sets(&self, word: Lifetime) -> bool {
        !self.is_disabled && self.days(word).is_some()
    }

    fn check(&self) -> Result<()> {
        if self.id.chars().count() > ID_CHARS_MAX {
            refuse!(InvalidArgument, "a rule ID may have at most {ID_CHARS_MAX} characters");
        }
        if self.prefix.len() > KEY_BYTES_MAX {
            refuse!(InvalidArgument, "a prefix may have at most {KEY_BYTES_MAX} bytes");
        }
        if self.all_days().contains(&Some(0)) {
            refuse!(InvalidArgument, "a number of days must be at least 1");
        }
        if !self.has_action() {
            refuse!(InvalidRequest, "a rule needs at least one action");
        }
        if self.expire_days.is_some() && self.ends_markers == Some(true) {
            refuse!(MalformedXML, "an Expiration may have Days or ExpiredObjectDeleteMarker, but not both");
        }
        if WORDS.into_iter().any(|word| self.sets(word)) && !key::split(&self.prefix)?.1.is_empty() {
            refuse!(
                NotImplemented,
                "objects expire by directory: end the prefix {:?} with a slash",
                self.prefix
            );
        }
        Ok(())
    }
}

impl Configuration {
    /// Checks the rules of a request, and gives ids to those that have none.
    pub fn new(rules: Vec<BucketLifecycleRule>, minimum_size: Option<String>) -> Result<Configuration> {
        if rules.is_empty() {
            refuse!(MalformedXML, "a lifecycle needs at least one rule");
        }
        let mut ids = BTreeSet::new();
        for rule in &rules {
            if !rule.id.is_empty() && !ids.insert(&rule.id) {
                refuse!(InvalidArgument, "two rules have the ID {:?}", rule.id);
            }
            rule.check()?;
        }
        let mut configuration = Configuration { rules, minimum_size };
        if configuration.rules.iter().any(|rule| configuration.leaves_markers(rule)) {
            refuse!(
                NotImplemented,
                "delete markers expire with old versions: ExpiredObjectDeleteMarker needs NoncurrentDays for its prefix"
            );
        }
        configuration.name_rules();
        if configuration.to_xattr().1.len() > NOTE_BYTES_MAX {
            refuse!(
                InvalidArgument,
                "a bucket's lifecycle rules must not exceed {NOTE_BYTES_MAX} bytes: use fewer rules"
            );
        }
        Ok(configuration)
    }

    /// Returns the last submitted configuration from a bucket's attributes. The policies may have changed
    /// since.
    pub fn noted(xattrs: &Xattrs) -> Configuration {
        record::find(xattrs, NOTE).and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default()
    }

    pub fn to_xattr(&self) -> (Bytes, Bytes) {
        (NOTE.into(), serde_json::to_vec(self).unwrap_or_default().into())
    }

    fn name_rules(&mut self) {
        let taken = self.rules.iter().map(|rule| rule.id.clone()).collect::<BTreeSet<_>>();
        let free = (1u64..).map(|number| format!("rule-{number}")).filter(|id| !taken.contains(id));
        for (rule, id) in self.rules.iter_mut().filter(|rule| rule.id.is_empty()).zip(free) {
            rule.id = id;
        }
    }

    /// Returns the rule with the shortest time among those that cover a key, which is the rule that S3
    /// follows.
    fn shortest(&self, key: &str, word: Lifetime) -> Option<(u64, &BucketLifecycleRule)> {
        let covering = self.rules.iter().filter(|rule| rule.covers(key));
        covering.filter_map(|rule| Some((nanoseconds(rule.days(word)?), rule))).min_by_key(|&(ns, _)| ns)
    }

    /// Returns whether a rule asks for delete markers to expire although no rule makes them expire.
    fn leaves_markers(&self, rule: &BucketLifecycleRule) -> bool {
        let is_asked = !rule.is_disabled && rule.ends_markers == Some(true);
        is_asked && self.shortest(&rule.prefix, Lifetime::Noncurrent).is_none()
    }

    fn shortest_abort_days(&self) -> Option<u32> {
        self.rules.iter().filter(|rule| !rule.is_disabled).filter_map(|rule| rule.abort_days).min()
    }

    /// Returns the policies that implement the rules.
    pub fn policies(&self) -> Policies {
        let mut words = BTreeMap::new();
        for word in WORDS {
            for rule in self.rules.iter().filter(|rule| rule.sets(word)) {
                let shortest = self.shortest(&rule.prefix, word);
                words.extend(shortest.map(|(ns, _)| ((rule.prefix.clone(), word), ns)));
            }
        }
        Policies { words, uploads_ns: self.shortest_abort_days().map(nanoseconds) }
    }

    /// Returns the policies that apply after these rules are submitted. A directory's policy can have a
    /// longer lifetime than an ancestor's, which rules cannot express. The directory keeps that lifetime if a
    /// client resubmits the rules that it was shown for the directory.
    pub fn policies_after(&self, noted: Configuration, actual: &Policies) -> Policies {
        let shown = noted.showing(actual).policies();
        let mut wanted = self.policies();
        for (place, ns) in &mut wanted.words {
            let Some(&own) = actual.words.get(place) else { continue };
            let (prefix, word) = place;
            let mut rules = self.rules.iter().filter(|rule| rule.sets(*word) && rule.prefix == *prefix);
            if shown.words.get(place) == Some(&*ns) && rules.all(|rule| rule.days(*word) == days(own)) {
                *ns = own.max(*ns);
            }
        }
        wanted
    }

    /// Returns the lifecycle rules that describe the `actual` policies. Stored rules that agree with the
    /// policies stay exactly as they were submitted.
    #[must_use]
    pub fn showing(mut self, actual: &Policies) -> Configuration {
        // Process parents first, because a rule's effect on its directory depends on the rules above it.
        let mut order = (0..self.rules.len()).collect::<Vec<_>>();
        order.sort_by_key(|&index| self.rules[index].prefix.len());
        let mut unshown = actual.words.clone();
        for word in WORDS {
            for &index in &order {
                let rule = &self.rules[index];
                if !rule.sets(word) {
                    continue;
                }
                let place = (rule.prefix.clone(), word);
                let own = actual.words.get(&place).copied();
                if own != self.shortest(&rule.prefix, word).map(|(ns, _)| ns) {
                    self.rules[index].set_days(word, own.and_then(days));
                }
                unshown.remove(&place);
            }
        }
        self.show_uploads(actual.uploads_ns);
        let mut more = BTreeMap::<String, BucketLifecycleRule>::new();
        for ((prefix, word), ns) in unshown {
            let rule = more
                .entry(prefix.clone())
                .or_insert_with(|| BucketLifecycleRule { prefix, ..BucketLifecycleRule::default() });
            rule.set_days(word, days(ns));
        }
        self.rules.extend(more.into_values());
        for index in 0..self.rules.len() {
            if self.leaves_markers(&self.rules[index]) {
                self.rules[index].ends_markers = None;
            }
        }
        self.rules.retain(BucketLifecycleRule::has_action);
        self.name_rules();
        self
    }

    /// Updates the rules to reflect what [`Configuration::upload_age_ns`] does under this policy.
    fn show_uploads(&mut self, own_ns: Option<u64>) {
        let shortest = self.shortest_abort_days();
        if own_ns == shortest.map(nanoseconds) {
            return;
        }
        let own = own_ns.and_then(days);
        if shortest.is_none() {
            self.rules.push(BucketLifecycleRule { abort_days: own, ..BucketLifecycleRule::default() });
            return;
        }
        for rule in self.rules.iter_mut().filter(|rule| !rule.is_disabled) {
            let both = rule.abort_days.zip(own);
            rule.abort_days =
                both.map(|(noted, own)| if Some(noted) == shortest { own } else { noted.max(own) });
        }
    }

    /// Returns the age at which the janitor aborts an upload for a key. All uploads share one directory,
    /// whose policy has the shortest time of all rules, so the stored rules can only make an upload last
    /// longer.
    pub fn upload_age_ns(&self, key: &str, policy_ns: u64) -> u64 {
        let covering = self.rules.iter().filter(|rule| rule.covers(key));
        match covering.filter_map(|rule| rule.abort_days).min() {
            days if days == self.shortest_abort_days() => policy_ns,
            Some(days) => policy_ns.max(nanoseconds(days)),
            None => policy_ns.max(LIFETIME_S * 1_000_000_000),
        }
    }

    /// Returns the id of the rule that gives a key this `expire` time, or `None` if the policy was not set by
    /// a rule.
    pub fn expiring_rule(&self, key: &str, expire_ns: u64) -> Option<&str> {
        self.shortest(key, Lifetime::Expire).filter(|&(ns, _)| ns == expire_ns).map(|(_, rule)| &rule.id[..])
    }
}

impl Policies {
    /// Adds the policies that are set directly on the directory with this prefix.
    pub fn add(&mut self, prefix: &str, own: &pb::Kept) {
        for word in WORDS {
            self.words.extend(word.of(own).map(|ns| ((prefix.to_owned(), word), ns)));
        }
    }

    /// Returns the changes for each directory that turn these policies into `wanted`, parents first. `None`
    /// unsets a policy.
    ///
    /// `never` and `all` are kept unless a rule has that exact prefix. No rule shows them, so a client cannot
    /// have meant to remove them.
    pub fn changes_to(&self, wanted: &Policies) -> BTreeMap<String, Vec<(Lifetime, Option<u64>)>> {
        let mut changes = BTreeMap::<String, Vec<_>>::new();
        for place in self.words.keys().chain(wanted.words.keys()).collect::<BTreeSet<_>>() {
            let own = self.words.get(place).copied();
            let new = wanted.words.get(place).copied();
            if own != new && (own != Some(ALL_TIME) || new.is_some()) {
                changes.entry(place.0.clone()).or_default().push((place.1, new));
            }
        }
        changes
    }
}

#[cfg(test)]
mod tests;
