//! Changing and displaying the policies `versioning`, `noncurrent`, `expire` and `object-lock`.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_client::{DirectoryPolicies, LifetimeChange};
use eggs_proto::pb::{Versioning, VersioningChange};
use eggs_proto::retention::{ALL_TIME, Lifetime};

use super::Line;
use crate::policy_text::lifetime_text;
use crate::{Error, Result};

/// The changes that the user requested to the policies `versioning`, `noncurrent`, `expire` and
/// `object-lock`.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Lifetimes {
    versioning: Option<VersioningChange>,
    set: BTreeMap<Lifetime, u64>,
    pub unset_versioning: bool,
    pub unset: Vec<Lifetime>,
}

impl Lifetimes {
    pub fn set_versioning(&mut self, change: VersioningChange) -> Result<()> {
        self.versioning.replace(change).map_or(Ok(()), |_| Err(given_twice()))
    }

    pub fn set(&mut self, word: Lifetime, ns: u64) -> Result<()> {
        self.set.insert(word, ns).map_or(Ok(()), |_| Err(given_twice()))
    }

    /// Returns whether the change contains nothing but `noncurrent=all` and `expire=never`.
    pub fn ends_nothing(&self) -> bool {
        let is_endless = self.set.iter().all(|(&word, &ns)| word != Lifetime::ObjectLock && ns == ALL_TIME);
        is_endless && self.versioning.is_none() && !self.unset_versioning && self.unset.is_empty()
    }

    /// Returns the change to apply to a directory with these policies, or `None` if it only unsets policies
    /// that the directory does not have. This lets `unset all` work on a cluster that does not support these
    /// policies yet.
    pub fn change_of(&self, policies: &DirectoryPolicies) -> Option<LifetimeChange> {
        let own = policies.own.retention.clone().unwrap_or_default();
        let said = own.before.iter().filter_map(|former| former.kept).chain(own.kept).collect::<Vec<_>>();
        let mut change = LifetimeChange::new();
        for &word in self.unset.iter().filter(|word| said.iter().any(|kept| word.of(kept).is_some())) {
            change = change.unset(word);
        }
        for (&word, &ns) in &self.set {
            change = change.set(word, Duration::from_nanos(ns));
        }
        // `noncurrent` has no old versions to retain without versioning, so turn versioning on.
        let lacks_versioning =
            self.set.contains_key(&Lifetime::Noncurrent) && Versioning::of(&policies.effective).is_none();
        let versioning = match self.versioning {
            Some(typed) => typed,
            None if self.unset_versioning && own.versioning.is_some() => VersioningChange::Unset,
            None if lacks_versioning => VersioningChange::On,
            None => VersioningChange::Unspecified,
        };
        Some(change.versioning(versioning)).filter(|change| *change != LifetimeChange::new())
    }
}

fn given_twice() -> Error {
    Error::invalid("each policy can be given only once")
}

/// Returns a line for each of the policies `versioning`, `noncurrent`, `expire` and `object-lock` that is set
/// on the directory or above it.
pub(super) fn lines(DirectoryPolicies { own, effective }: &DirectoryPolicies) -> Vec<Line> {
    let versioning = Versioning::of(effective).map(|versioning| Line {
        name: "versioning",
        text: versioning.text().to_owned(),
        is_own: Versioning::of(own).is_some(),
    });
    let words = Lifetime::ALL.into_iter().filter_map(|word| {
        let text = lifetime_text(word, word.in_policies(effective)?);
        Some(Line { name: word.name(), text, is_own: word.in_policies(own).is_some() })
    });
    versioning.into_iter().chain(words).collect()
}

#[cfg(test)]
mod tests {
    use eggs_proto::pb::{Policies, Retention};

    use super::*;
    use crate::policy::PolicyChange;

    #[test]
    fn noncurrent_policy_enables_versioning_only_where_versioning_is_unset() {
        let versioning = Some(Versioning { changes: vec![1, 2], ends_at: 0 });
        let retention = Some(Retention { versioning, ..Retention::default() });
        let suspended = Policies { retention, ..Policies::default() };
        let below = |effective| DirectoryPolicies { own: Policies::default(), effective };

        let typed = PolicyChange::new().set("noncurrent=1s".parse().unwrap()).unwrap();
        let alone = LifetimeChange::new().set(Lifetime::Noncurrent, Duration::from_secs(1));
        assert_eq!(typed.lifetimes.change_of(&below(suspended.clone())), Some(alone.clone()));
        let with_versioning = alone.versioning(VersioningChange::On);
        assert_eq!(typed.lifetimes.change_of(&below(Policies::default())), Some(with_versioning));
        assert!(typed.set("noncurrent=2s".parse().unwrap()).is_err());

        let all = PolicyChange::new().unset("all".parse().unwrap());
        assert_eq!(all.lifetimes.change_of(&below(suspended)), None);
    }
}
