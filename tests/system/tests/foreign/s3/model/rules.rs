//! Compares the cluster with the ledger after a step.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use eggs_client::ListOptions;
use eggs_tests::{Outcome, bytes};

use super::ledger::{Moment, Tree, Version, elements, parse};
use super::verbs::Verb;
use super::{Action, ModelRound, QUOTA_BYTES};

/// Timeout for a `chmod` to apply to history. A mount applies it within a second.
const REVOKED_WITHIN: Duration = Duration::from_secs(5);

type RuleCheckResult = Result<(), String>;

fn ensure(holds: bool, otherwise: impl FnOnce() -> String) -> RuleCheckResult {
    if holds { Ok(()) } else { Err(otherwise()) }
}

impl ModelRound<'_> {
    pub(super) fn check(&mut self, action: &Action, outcome: &Outcome) -> RuleCheckResult {
        let tree = self.tree();
        self.check_versions(action, outcome, &tree)?;
        self.check_locks(action, outcome)?;
        self.check_notes(action, outcome)?;
        self.check_revoked(&tree)?;
        self.check_quota(action, outcome, &tree)?;
        let newest =
            self.ledger.versions.iter().map(|version| version.time.clone()).max().unwrap_or_default();
        self.ledger.moments.push(Moment { at: self.world.client.now(), newest, tree });
        self.ledger.check_restores(|path| !path.starts_with(&self.plain))
    }

    /// Checks, after the collector has run, that all versions still have their bytes and that listing in
    /// short pages gives the same result.
    pub(super) fn check_at_last(&mut self) -> RuleCheckResult {
        let listed = self.versions(1000)?;
        let paged = self.versions(2)?;
        let files = |all: &[(Version, bool)]| {
            all.iter()
                .filter(|(version, is_latest)| version.size.is_some() || *is_latest)
                .cloned()
                .collect::<Vec<_>>()
        };
        ensure(files(&paged) == files(&listed), || {
            format!("pages have {paged:#?}, and the whole list {listed:#?}")
        })?;
        self.ledger.check_kept(listed.into_iter().map(|(version, _)| version).collect(), |_| false)?;
        self.ledger.check_restores(|path| !path.starts_with(&self.plain))?;
        self.ledger.versions.iter().try_for_each(|version| self.check_bytes(version))
    }

    pub(super) fn tree(&self) -> Tree {
        let mut tree = Tree::new();
        let mut waiting = Vec::from(self.buckets().map(str::to_owned));
        self.world.runtime.block_on(async {
            while let Some(above) = waiting.pop() {
                let directory = self.world.client.directory(format!("/{above}")).await.unwrap();
                let mut listing = directory.list(ListOptions { attributes: true, ..ListOptions::default() });
                while let Some(entry) = listing.next().await.unwrap() {
                    let path = format!("{above}/{}", entry.name_lossy());
                    match entry.metadata.filter(eggs_client::Metadata::is_file) {
                        Some(file) => drop(tree.insert(path, file.size)),
                        None => waiting.extend((!path.ends_with(".eggs-uploads")).then_some(path)),
                    }
                }
            }
        });
        tree
    }

    /// Sends a read request through S3. The team's bucket is read as a user who has only a grant.
    fn read(&self, route: &str, options: &str) -> Result<Outcome, String> {
        let user = if route.starts_with(&self.team) { "member" } else { "admin" };
        let outcome = self.shell(user, &format!("s3 '{route}' {options}"));
        ensure(outcome.code == Some(0), || format!("{route}: {} {}", outcome.stderr, outcome.text()))
            .map(|()| outcome)
    }

    pub(super) fn versions(&self, page: u32) -> Result<Vec<(Version, bool)>, String> {
        let mut all = Vec::new();
        for bucket in [&self.site, &self.team, &self.vault] {
            let mut query = Some(format!("max-keys={page}"));
            while let Some(next) = query {
                let xml = self.read(&format!("{bucket}?{next}&versions="), "")?.text();
                all.extend(parse(bucket, &xml));
                let [key, id] = ["NextKeyMarker", "NextVersionIdMarker"]
                    .map(|name| elements(&xml, name).concat().replace('/', "%2F"));
                query = (elements(&xml, "IsTruncated") == ["true"])
                    .then(|| format!("key-marker={key}&max-keys={page}&version-id-marker={id}"));
            }
        }
        all.sort();
        Ok(all)
    }

    fn check_bytes(&self, version: &Version) -> RuleCheckResult {
        let Some(size) = version.size else { return Ok(()) };
        let found = self.read(&format!("{}?versionId={}", version.path, version.id), "")?.stdout;
        ensure(found == bytes(size as usize, size), || format!("{version:?} has {} other bytes", found.len()))
    }

    fn check_versions(&mut self, action: &Action, outcome: &Outcome, tree: &Tree) -> RuleCheckResult {
        let listed = self.versions(1000)?;
        let ids = listed.iter().map(|(version, _)| (&version.path, &version.id)).collect::<BTreeSet<_>>();
        ensure(ids.len() == listed.len(), || format!("an id is there twice: {listed:#?}"))?;
        let latest = listed.iter().filter(|(_, is_latest)| *is_latest);
        let objects =
            latest.filter_map(|(version, _)| Some((version.path.clone(), version.size?))).collect::<Tree>();
        let files = tree.iter().filter(|(path, _)| !path.starts_with(&self.plain));
        ensure(files.eq(&objects), || {
            format!("the files are {tree:#?}, and the latest versions {objects:#?}")
        })?;
        for (version, is_latest) in listed.iter().filter(|(version, _)| version.size.is_some()) {
            let is_new = !self.ledger.versions.contains(version);
            ensure(!is_new || action.verb != Verb::Drop, || format!("{version:?} has come by a deletion"))?;
            if *is_latest && (is_new || version.path == action.a) {
                let head = self.read(&version.path, "-I")?.text();
                ensure(head.contains(&version.id), || format!("{version:?} is the latest, but: {head}"))?;
                self.check_bytes(version)?;
            }
        }
        if action.verb == Verb::Drop {
            let is_locked = self.ledger.locked.keys().any(|version| action.names(version));
            let may_stay = is_locked || outcome.text().contains("Quota") || !self.may_write(action);
            ensure(may_stay || !ids.contains(&(&action.a, &action.id)), || {
                format!("the version stays: {}", outcome.text())
            })?;
            self.ledger.thinned.insert(action.a.clone());
        }
        self.ledger.had.extend(tree.clone());
        if action.verb == Verb::Purge
            && !outcome.stderr.contains("nothing to purge")
            && action.user == "admin"
        {
            self.ledger.thinned.insert(action.a.clone());
            let had = self.ledger.had.iter().filter(|(path, _)| *path == action.a);
            self.ledger.purged.extend(had.map(|&(_, size)| size));
        }
        let ends = |version: &Version| action.verb == Verb::Drop && action.names(version);
        self.ledger.check_kept(listed.into_iter().map(|(version, _)| version).collect(), ends)
    }

    fn may_write(&self, action: &Action) -> bool {
        action.user != "member" || action.a.starts_with(&self.team)
    }

    fn check_locks(&mut self, action: &Action, outcome: &Outcome) -> RuleCheckResult {
        let metadata = |round: &Self, version: &Version| {
            let head = round.read(&format!("{}?versionId={}", version.path, version.id), "-I")?.text();
            Ok::<String, String>(
                head.lines()
                    .filter(|line| line.starts_with("x-amz-meta") || line.starts_with("x-amz-object-lock"))
                    .collect(),
            )
        };
        let has_locked = action.verb == Verb::Lock && outcome.code == Some(0);
        if let Some(version) = self.ledger.versions.iter().find(|version| has_locked && action.names(version))
        {
            self.ledger.locked.insert(version.clone(), metadata(self, version)?);
        }
        let mut touched = self.ledger.locked.iter().filter(|(version, _)| {
            version.path.starts_with(&action.a) || version.path.starts_with(&action.b)
        });
        touched.try_for_each(|(version, before)| {
            ensure(metadata(self, version)? == *before, || format!("{version:?} has other metadata"))
        })
    }

    /// Rule 3.
    fn check_notes(&self, action: &Action, outcome: &Outcome) -> RuleCheckResult {
        let has_moved = matches!(action.verb, Verb::Move | Verb::MoveTree | Verb::Exchange | Verb::Link)
            && outcome.code == Some(0);
        for (bucket, word) in [(&self.plain, "expire"), (&self.site, "share link")] {
            let enters = has_moved
                && action.line.starts_with("E ")
                && action.b.starts_with(bucket)
                && !action.a.starts_with(bucket);
            ensure(!enters || outcome.stderr.contains(word), || {
                format!("it has not said `{word}`: {}", outcome.stderr)
            })?;
        }
        for bucket in [&self.site, &self.team].into_iter().filter(|_| action.verb.is_about_trees()) {
            let rules = self.shell("admin", &format!("s3 {bucket}?lifecycle=")).text();
            let is_put = |prefix: &&str| prefix.is_empty() || (*prefix == "b/c/" && *bucket == self.site);
            ensure(elements(&rules, "Prefix").iter().all(is_put), || {
                format!("a rule has left its prefix: {rules}")
            })?;
        }
        Ok(())
    }

    /// Checks rule 4: a file that another user cannot read now is not readable for that user in history
    /// either.
    fn check_revoked(&self, tree: &Tree) -> RuleCheckResult {
        let readable =
            |paths: Vec<String>| self.shell("admin", &format!("readable {}", paths.join(" "))).text();
        let open = readable(tree.keys().cloned().collect());
        let closed = tree.keys().filter(|path| !open.lines().any(|line| line == *path)).collect::<Vec<_>>();
        let first_with =
            |path: &String| self.ledger.moments.iter().find(|moment| moment.tree.contains_key(path));
        let past = closed.iter().flat_map(|path| {
            first_with(path)
                .into_iter()
                .chain(self.ledger.moments.last())
                .map(move |moment| format!(".eggs/at/{}/{path}", moment.at.0))
        });
        let began = Instant::now();
        loop {
            let leaked = readable(past.clone().collect());
            if leaked.is_empty() || began.elapsed() > REVOKED_WITHIN {
                return ensure(leaked.is_empty(), || format!("another user reads {leaked}"));
            }
        }
    }

    /// Rule 5.
    fn check_quota(&self, action: &Action, outcome: &Outcome, tree: &Tree) -> RuleCheckResult {
        let client = &self.world.client;
        let held: u64 =
            tree.iter().filter(|(path, _)| path.starts_with(&self.team)).map(|(_, size)| size).sum();
        let counted = self.world.runtime.block_on(async {
            let top = client.resolve(format!("/{}", self.team)).await.unwrap();
            client.census().await.unwrap().usage(top).await.unwrap().bytes
        });
        let ceiling = QUOTA_BYTES + QUOTA_BYTES / 100 + (64 << 10);
        ensure(counted == held && held <= ceiling, || {
            format!("the team has {held} bytes, and its quota counts {counted}")
        })?;
        let moves_within = action.line.starts_with("E mv")
            && action.a.starts_with(&self.team)
            && action.b.starts_with(&self.team);
        let fits = |moment: &Moment| {
            moment
                .tree
                .iter()
                .filter(|(path, _)| path.starts_with(&self.team))
                .map(|(_, size)| size)
                .sum::<u64>()
                <= QUOTA_BYTES
        };
        let must_fit =
            (moves_within || action.verb == Verb::Rollback) && self.ledger.moments.iter().all(fits);
        ensure(!must_fit || !outcome.stderr.contains("quota exceeded"), || {
            format!("its result fits: {}", outcome.stderr)
        })
    }
}
