//! Predicts which deleted entries the collector would remove, and when. Uses the collector's own rules, and
//! removes nothing.

mod preview;

use std::fmt;

use eggs_client::internal::Internal;
use eggs_client::upkeep::{Keepers, Upkeep};
use eggs_client::{Client, ClientError, Death};
use eggs_janitor_core::collect::Verdict;
use eggs_janitor_core::needs::{DeadName, Destroyer, SpareReason};
use eggs_janitor_core::places::{Rule, Said};
use eggs_proto::limits::{GRACE, LEVEL_PAST};
use eggs_proto::retention::{Lifetime, Word};
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::BoxFuture;

pub use self::preview::Collectable;
pub(crate) use self::preview::collect_and_estimate;
use crate::error::unless_refused;
use crate::policy_text::{lifetime_text, value_text};
use crate::{About, ClusterPath, Result, Trees};

/// How long the cluster retains a deleted entry, given the current policies and snapshots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeptUntil {
    /// The collector may remove the entry at any time.
    Expired,
    Time(Time),
    Forever,
    /// Only snapshots retain the deleted entry. Contains the name of the snapshot that is locked longest or,
    /// if none is locked, lasts longest.
    SnapshotEnds(String),
}

/// An earlier retention policy that is still in effect, because the current one retains less history.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FormerPolicy {
    /// The policy's name: `keep`, `versions`, `noncurrent` or `expire`.
    pub name: &'static str,
    /// The policy's value, in the form that users type.
    pub text: String,
    pub until: Time,
}

impl Trees {
    /// Returns how long the cluster retains the entry that was at `path` at the instant `at`. Returns `None`
    /// if the entry is still at that path, or if garbage collection is disabled because some host is not
    /// upgraded.
    pub fn kept_until<'a>(
        &'a self,
        path: &'a ClusterPath,
        at: Time,
    ) -> BoxFuture<'a, Result<Option<KeptUntil>>> {
        Box::pin(async move { kept_until(&self.client, path, at).await.about(path) })
    }

    /// Returns the former policies, set on a directory or above it, that are still in effect there.
    pub fn former_policies<'a>(&'a self, path: &'a ClusterPath) -> BoxFuture<'a, Result<Vec<FormerPolicy>>> {
        Box::pin(async move {
            let Some(retention) = RetentionEvaluator::read(&self.client).await.about(path)? else {
                return Ok(Vec::new());
            };
            let directory = self.client.directory(path).await.about(path)?.inode();
            let mut all = former(&retention.rule(directory).await.about(path)?, retention.now);
            let expire = retention.keepers.expire_values(&retention.upkeep, directory).await.about(path)?;
            all.extend(former_lifetime(Lifetime::Expire, &expire, retention.now));
            Ok(all)
        })
    }
}

async fn kept_until(client: &Client, path: &ClusterPath, at: Time) -> Result<Option<KeptUntil>, ClientError> {
    if path.is_root() {
        return Ok(None);
    }
    let mut deaths = client.list_deaths(path.as_bytes(), at).await?;
    let mut found = None;
    let mut newer = 0u32;
    while let Some(death) = deaths.next().await? {
        newer = newer.saturating_add(1);
        if death.was_there(at) {
            (found, newer) = (Some(death), 0);
        }
    }
    let Some(death) = found else { return Ok(None) };
    let Some(retention) = RetentionEvaluator::read(client).await? else { return Ok(None) };
    Ok(Some(match retention.judge(&death, newer).await? {
        Verdict::Goes => KeptUntil::Expired,
        Verdict::Stays(Time::MAX) => KeptUntil::Forever,
        Verdict::Stays(until) => KeptUntil::Time(until),
        Verdict::Pinned(pin) => KeptUntil::SnapshotEnds(pin.name),
    }))
}

/// The inputs that decide which deleted entries are garbage-collected at one instant: snapshots, policies,
/// and the former locations of directories.
struct RetentionEvaluator {
    client: Client,
    upkeep: Upkeep,
    keepers: Keepers,
    now: Time,
    grace_ns: u64,
}

impl RetentionEvaluator {
    /// Reads the current snapshots and retention settings. Returns `None` until all hosts are upgraded,
    /// because until then nothing is garbage-collected and there are no snapshots.
    async fn read(client: &Client) -> Result<Option<RetentionEvaluator>, ClientError> {
        let map = client.cluster_map().await?;
        if map.level < LEVEL_PAST {
            return Ok(None);
        }
        let upkeep = Upkeep::new(client);
        let keepers = upkeep.keepers().await?;
        let grace_ns = match map.grace_ns {
            0 => u64::try_from(GRACE.as_nanos()).unwrap_or(u64::MAX),
            grace => grace,
        };
        Ok(Some(RetentionEvaluator {
            client: client.clone(),
            upkeep,
            now: keepers.read_at(),
            keepers,
            grace_ns,
        }))
    }

    /// Returns the retention rule for one directory.
    async fn rule(&self, directory: InodeId) -> Result<Rule, ClientError> {
        self.keepers.rule(&self.upkeep, directory, self.grace_ns).await
    }

    /// Decides whether a deleted entry is retained. `newer` is the number of old versions of the name that
    /// were deleted or replaced later.
    async fn judge(&self, death: &Death, newer: u32) -> Result<Verdict, ClientError> {
        let Death { directory, name, died_at, target, .. } = death;
        let Some(mut entry) = self.upkeep.dead_entry(*directory, name, *died_at, *target).await? else {
            return Ok(Verdict::Goes);
        };
        match self.rule(*directory).await?.judge(&entry, newer, self.now) {
            Verdict::Goes => self.released(*directory, &mut entry).await,
            kept => Ok(kept),
        }
    }

    /// Decides whether an entry that its directory's retention rule has released must still be retained for
    /// another reason. Also fills in the entry's attributes if the file is on another shard.
    async fn released(&self, directory: InodeId, entry: &mut pb::Entry) -> Result<Verdict, ClientError> {
        let older = self.keepers.older_names(&self.upkeep, entry).await?;
        let mut version = self.keepers.version(&self.upkeep, directory, entry, older).await?;
        // The file's older names that are no longer retained are removed before this entry, so they do not
        // prevent its removal.
        version.older.retain(DeadName::is_kept);
        let reason = version.spared_from(Destroyer::Collection, self.now, Internal(&self.client).lock_date());
        entry.attributes = version.file.or(entry.attributes.take());
        Ok(match reason {
            None => Verdict::Goes,
            Some(SpareReason::Snapshot(pin)) => Verdict::Pinned(pin),
            Some(
                SpareReason::Retention(until) | SpareReason::OldName(_, until) | SpareReason::InUse(until),
            ) => Verdict::Stays(until),
            Some(SpareReason::ObjectLock(state)) if !state.has_legal_hold => {
                Verdict::Stays(self.client.instant_at(Time(state.locked_until)))
            }
            Some(SpareReason::HardLink | SpareReason::ObjectLock(_)) => Verdict::Stays(Time::MAX),
        })
    }
}

/// Asks the janitor to check all deleted entries in and below a directory for garbage collection. A refusal
/// because the janitor has too many jobs is not an error, since its regular scan will reach the directory
/// later.
pub(crate) async fn collect_soon(client: &Client, directory: InodeId, path: impl fmt::Display) -> Result {
    let job = Upkeep::new(client).put_collection(directory, &path.to_string()).await;
    unless_refused(job).about(path).map(drop)
}

/// Returns the earlier values of a retention setting that are still in effect, because the current value
/// retains less history.
fn still_hold(said: &[Said], now: Time) -> Vec<&Said> {
    // Policies from the directory's former locations apply only to entries that were deleted there.
    let here = said.iter().filter(|said| said.left == Time::MAX);
    let (present, mut before): (Vec<&Said>, Vec<&Said>) = here.partition(|said| said.ends == Time::MAX);
    let present = present.iter().map(|said| said.value).max().unwrap_or(0);
    before.retain(|said| said.value > present && said.ends > now);
    before
}

/// Returns the value that retains the most history, among a retention setting's earlier values that are still
/// in effect.
fn longest(said: &[Said], now: Time) -> Option<&Said> {
    still_hold(said, now).into_iter().max_by_key(|said| (said.value, said.ends))
}

fn former(rule: &Rule, now: Time) -> Vec<FormerPolicy> {
    let of_word = |(word, said): (Word, &Vec<Said>)| {
        let said = longest(said, now)?;
        Some(FormerPolicy { name: word.name(), text: value_text(word, said.value), until: said.ends })
    };
    let words = [(Word::Keep, &rule.keep), (Word::Versions, &rule.versions)].into_iter().filter_map(of_word);
    let noncurrent = rule.noncurrent.times().copied().collect::<Vec<_>>();
    words.chain(former_lifetime(Lifetime::Noncurrent, &noncurrent, now)).collect()
}

fn former_lifetime(word: Lifetime, said: &[Said], now: Time) -> Option<FormerPolicy> {
    let said = longest(said, now)?;
    Some(FormerPolicy { name: word.name(), text: lifetime_text(word, said.value), until: said.ends })
}

/// Returns the time at which the last former policy ends, so that only the current ones apply. Returns `now`
/// if no former policy is in effect.
fn in_force_from(rule: &Rule, now: Time) -> Time {
    let noncurrent = rule.noncurrent.times().copied().collect::<Vec<_>>();
    let before = [&rule.keep, &rule.versions, &noncurrent].into_iter().flat_map(|said| still_hold(said, now));
    before.map(|said| said.ends).max().unwrap_or(now)
}

#[cfg(test)]
mod tests {
    use eggs_janitor_core::places::Noncurrent;

    use super::*;

    #[test]
    fn former_policy_is_reported_while_it_keeps_more() {
        const DAY: u64 = 24 * 3600 * 1_000_000_000;
        let said = |days: u64, left, ends| Said { value: days * DAY, left, ends };
        let keep = vec![
            said(7, Time::MAX, Time::MAX),
            said(30, Time::MAX, Time(9)),
            said(30, Time::MAX, Time(8)),
            // None of these is reported. Each keeps less than the current value or another one, has ended, or
            // belongs to a former location.
            said(1, Time::MAX, Time(9)),
            said(20, Time::MAX, Time(9)),
            said(10, Time::MAX, Time(99)),
            said(50, Time::MAX, Time(5)),
            said(60, Time(1), Time(9)),
        ];
        let all = Said { value: Word::Versions.unsaid(), left: Time::MAX, ends: Time(9) };
        let versions = vec![all, Said { value: 10, ends: Time::MAX, ..all }];
        let rule = Rule { keep, versions, noncurrent: Noncurrent::default(), pins: Vec::new(), grace_ns: 0 };
        let told = former(&rule, Time(5));
        let told: Vec<_> =
            told.iter().map(|former| (former.name, former.text.as_str(), former.until.0)).collect();
        assert_eq!(told, [("keep", "30d", 9), ("versions", "all", 9)]);
    }

    #[test]
    fn new_policy_waits_only_for_former_policies_that_keep_more() {
        let present = |value| Said { value, left: Time::MAX, ends: Time::MAX };
        let before = |value, ends| Said { ends: Time(ends), ..present(value) };
        let from = |keep: &[Said], versions: &[Said]| {
            let keep = keep.to_vec();
            let versions = versions.to_vec();
            in_force_from(
                &Rule { keep, versions, noncurrent: Noncurrent::default(), pins: Vec::new(), grace_ns: 0 },
                Time(5),
            )
        };
        assert_eq!(from(&[before(10, 99), present(20)], &[present(9)]), Time(5));
        assert_eq!(
            from(&[before(30, 8), before(25, 9), before(10, 99), present(20)], &[present(9)]),
            Time(9)
        );
        assert_eq!(from(&[before(10, 99), present(20)], &[before(100, 7), present(9)]), Time(7));
    }
}
