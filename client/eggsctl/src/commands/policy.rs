//! `policy`: how the files of a directory are stored and kept.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use eggs_client::{Client, DirectoryPolicies, KeptPast, Policies, PolicyKind};
use eggs_proto::limits::LEVEL_PAST;
use eggs_proto::pb::{BlockServiceInfo, Kept};
use eggs_proto::retention::Word;
use eggs_proto::{Time, flags};
use serde_json::{Value, json};

use crate::cli::JsonFlag;
use crate::context::{Context, failure};
use crate::failure::{Failure, Operands, Outcome};
use crate::output::{JsonPath, Out, complain};
use crate::past::{self, Estimate, Past};
use crate::paths::ClusterPath;
use crate::policies::{self, Former, class_name};
use crate::policy_text::{self, KINDS, Setting};
use eggs_trees::glob;

/// Show and change policies: how files are cut, stored and kept
///
/// A directory takes the policies that are not set on it from its parent. Three say how files are stored: span (how
/// pieces of files are stored, by their length), block (on which kind of disk), stripe (the size of cells). Four say
/// how long deleted files and old versions are kept: keep, versions, daily, weekly.
#[derive(Debug, Args)]
pub struct Policy {
    #[command(subcommand)]
    command: PolicyCommand,
}

#[derive(Debug, Subcommand)]
enum PolicyCommand {
    /// Print the policies of a directory, and which of them are set on it
    Get(PolicyGet),
    /// Set policies on a directory
    Set(PolicySet),
    /// Remove policies from a directory, so that those of its parent apply
    Unset(PolicyUnset),
}

#[derive(Debug, Args)]
struct PolicyGet {
    #[command(flatten)]
    json: JsonFlag,
    /// The directory; with --json a pattern gives an array
    #[arg(value_name = "PATH", value_parser = crate::paths::parser())]
    path: ClusterPath,
}

/// Set policies on a directory
///
/// They apply in the directory, and in directories below that have no policies of their own. Policies on how files are
/// stored are for new files: existing files stay as they are until `eggsctl restripe PATH` rewrites them in the
/// background.
///
/// Policies on how long the past is kept are for everything that was or will be deleted. One that keeps less takes
/// effect a day later, so that a mistake can be corrected; with --now it takes effect at once.
#[derive(Debug, Args)]
#[command(after_help = "\
Policies, as `policy get` prints them (sizes are powers of 1024):
  span=SIZE:LAYOUT,…     spans of up to SIZE are stored as LAYOUT: inline (in the metadata, up to 16K),
                         mirrorN (N copies), D+P (D data and P parity blocks: any P may be lost; D 1 to 16, P 0 to 16).
                         The last SIZE is what longer files are cut into, at most 100M.
  block=SIZE:CLASS,…     blocks of up to SIZE are on disks of CLASS: HDD, FLASH, CLASS4 … The last without SIZE.
  stripe=SIZE            cells of about SIZE, 4K to 16M: what a small read fetches at least.
  keep=TIME              deleted files and old versions are kept for TIME: 30d (days), 12h …; or all: forever.
  versions=N             at most N old versions of a name are kept, also within that time; or all.
  daily=N weekly=N       one snapshot is made each day or week, and kept for N days or weeks.
  snapshot=30d,10v       the same as keep=30d versions=10.
  Policies that are not named stay as they are. Everything is kept for an hour after it was deleted.

Examples:
  eggsctl policy set /data keep=30d versions=100 daily=7 weekly=5
  eggsctl policy set /backup span=64K:mirror3,8M:4+2,64M:10+4
  eggsctl policy set /photos block=1M:FLASH,HDD stripe=1M
  eggsctl policy set /scratch span=64M:mirror1 snapshot=1d")]
struct PolicySet {
    /// If less is kept than before, begin at once instead of a day later
    #[arg(long)]
    now: bool,
    #[command(flatten)]
    json: JsonFlag,
    /// The directory
    #[arg(value_name = "PATH", value_parser = crate::paths::parser())]
    path: ClusterPath,
    /// KIND=RULES
    #[arg(required = true, value_name = "POLICY", value_parser = policy_text::setting)]
    policies: Vec<Setting>,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  eggsctl policy unset /backup span stripe")]
struct PolicyUnset {
    /// If less is kept than before, begin at once instead of a day later
    #[arg(long)]
    now: bool,
    #[command(flatten)]
    json: JsonFlag,
    /// The directory
    #[arg(value_name = "PATH", value_parser = crate::paths::parser())]
    path: ClusterPath,
    /// span, block, stripe, keep, versions, daily, weekly, snapshot (keep and versions), or all
    #[arg(required = true, value_name = "KIND", value_parser = typed_kinds)]
    kinds: Vec<Kinds>,
}

/// The policies that the directory should inherit again.
#[derive(Debug, Clone, Default)]
struct Kinds {
    stored: Vec<PolicyKind>,
    words: Vec<Word>,
}

fn typed_kinds(text: &str) -> Result<Kinds, String> {
    if let Some(word) = policy_text::word(text) {
        return Ok(Kinds { words: vec![word], ..Kinds::default() });
    }
    if text == "all" {
        let kinds = KINDS.iter().map(|(_, kind)| *kind);
        let stored = kinds.filter(|kind| *kind != PolicyKind::PolicySnapshot).collect();
        return Ok(Kinds { stored, words: Word::ALL.to_vec() });
    }
    Ok(match policy_text::kind(text)? {
        PolicyKind::PolicySnapshot => Kinds { words: Word::OF_SNAPSHOT.to_vec(), ..Kinds::default() },
        kind => Kinds { stored: vec![kind], ..Kinds::default() },
    })
}

/// Separates policies on how files are stored from those on how long the past is kept.
fn sorted(settings: Vec<Setting>) -> Outcome<(Vec<(PolicyKind, Policies)>, Kept)> {
    let (mut stored, mut kept) = (Vec::<(PolicyKind, Policies)>::new(), Kept::default());
    for setting in settings {
        match setting {
            Setting::Stored { kind, .. } if stored.iter().any(|(other, _)| *other == kind) => {
                return Err(Failure::Usage("each policy can be given once".to_owned()));
            }
            Setting::Stored { kind, value } => stored.push((kind, value)),
            Setting::Kept(more) => {
                // `policy get` prints `snapshot=30d` and `keep=30d`, and scripts pass its lines on.
                let differs =
                    |word: &Word| word.of(&kept).zip(word.of(&more)).is_some_and(|(one, other)| one != other);
                if let Some(word) = Word::ALL.into_iter().find(differs) {
                    let why = format!("{} is given twice (snapshot sets keep and versions)", word.name());
                    return Err(Failure::Usage(why));
                }
                kept = Kept {
                    keep_ns: more.keep_ns.or(kept.keep_ns),
                    versions: more.versions.or(kept.versions),
                    daily: more.daily.or(kept.daily),
                    weekly: more.weekly.or(kept.weekly),
                };
            }
        }
    }
    Ok((stored, kept))
}

fn past_of(kept: Kept) -> KeptPast {
    KeptPast {
        time: kept.keep_ns.map(Duration::from_nanos),
        versions: kept.versions,
        daily: kept.daily,
        weekly: kept.weekly,
    }
}

impl Policy {
    pub async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await?;
        let on_path = |path: &ClusterPath| {
            let path = path.clone();
            move |error| failure(&path, error)
        };
        let (path, json, changed, collects) = match self.command {
            PolicyCommand::Get(PolicyGet { path, json }) => {
                return get(context, client, &path, json.json).await;
            }
            PolicyCommand::Set(PolicySet { path, json, policies, now }) => {
                let (stored, kept) = sorted(policies)?;
                let is_stored = !stored.is_empty();
                let collects = (kept != Kept::default()).then_some(now);
                // Only admins may say this. So it comes first, and if it is refused, nothing has been changed.
                if collects.is_some() {
                    client
                        .set_retention(path.as_bytes(), past_of(kept), &[], now)
                        .await
                        .map_err(on_path(&path))?;
                }
                for (kind, value) in stored {
                    set(client, &path, kind, Some(value)).await?;
                }
                (path, json.json, is_stored, collects)
            }
            PolicyCommand::Unset(PolicyUnset { path, json, kinds, now }) => {
                let (mut stored, mut words) = (Vec::new(), Vec::new());
                for kinds in kinds {
                    words.extend(kinds.words);
                    stored.extend(kinds.stored);
                }
                let (is_stored, collects) = (!stored.is_empty(), (!words.is_empty()).then_some(now));
                // First, as above.
                if collects.is_some() {
                    let nothing = KeptPast::default();
                    client
                        .set_retention(path.as_bytes(), nothing, &words, now)
                        .await
                        .map_err(on_path(&path))?;
                }
                for kind in stored {
                    set(client, &path, kind, None).await?;
                }
                (path, json.json, is_stored, collects)
            }
        };
        let found = client.policies(path.as_bytes()).await.map_err(on_path(&path))?;
        let changes = Changes {
            warnings: if changed { warnings(client, &found.effective).await? } else { Vec::new() },
            stored: changed,
            collects: match collects {
                Some(now) => what_will_go(context, client, &path, now).await?,
                None => None,
            },
            any: changed || collects.is_some(),
            former: former(client, &path).await?,
        };
        let mut out = context.out();
        match json {
            true => out.json(&document(&path, &found, &changes))?,
            false => print(&mut out, &path, &found, &changes)?,
        }
        out.finish()
    }
}

/// Prints the policies of a directory, or of all directories that match a pattern.
async fn get(context: &Context, client: &Client, typed: &ClusterPath, json: bool) -> Outcome {
    let paths = glob::expand(&client.at(Time::ZERO), std::slice::from_ref(typed)).await?;
    // Even with a single match.
    let is_pattern = paths != [typed.clone()];
    let (mut out, mut operands) = (context.out(), Operands::new(context.command));
    for (index, path) in paths.iter().enumerate() {
        let (found, changes) = match read(client, path).await {
            Ok(read) => read,
            Err(error) => {
                out.flush()?;
                operands.note(Err(error))?;
                continue;
            }
        };
        if json {
            let document = document(path, &found, &changes);
            match is_pattern {
                true => out.json_row(&document)?,
                false => out.json(&document)?,
            }
            continue;
        }
        if index > 0 {
            out.bytes(b"\n")?;
        }
        if paths.len() > 1 {
            out.named_line("", path.as_bytes(), None, b":")?;
        }
        print(&mut out, path, &found, &changes)?;
        out.flush()?;
        // Scripts pass the lines of `policy get` to `policy set`, so these go to standard error.
        for former in &changes.former {
            complain(&format!("eggsctl: {}: {path}: {former}", context.command));
        }
    }
    if json && is_pattern {
        out.json_end()?;
    }
    out.finish()?;
    operands.finish()
}

/// The policies of a directory that is not changed.
async fn read(client: &Client, path: &ClusterPath) -> Outcome<(DirectoryPolicies, Changes)> {
    let found = client.policies(path.as_bytes()).await.map_err(|error| failure(path, error))?;
    Ok((found, Changes { former: former(client, path).await?, ..Changes::default() }))
}

/// What is printed with the policies. Most of it is said only after a change.
#[derive(Default)]
struct Changes {
    warnings: Vec<String>,
    /// Whether it changed how new files are stored.
    stored: bool,
    /// If it changed how long the past is kept, how much of what is deleted now will be removed.
    collects: Option<Estimate>,
    any: bool,
    former: Vec<Former>,
}

/// What still holds of earlier policies.
async fn former(client: &Client, path: &ClusterPath) -> Outcome<Vec<Former>> {
    let on_path = |error| failure(path, error);
    let Some(past) = Past::read(client).await.map_err(on_path)? else { return Ok(Vec::new()) };
    let directory = client.directory(path.as_bytes()).await.map_err(on_path)?.inode();
    let rule = past.rule(directory).await.map_err(on_path)?;
    Ok(policies::former(&rule, past.now()))
}

/// Asks the janitor to look below the directory soon, and estimates what it will remove. `None` if nothing is removed
/// until all hosts are upgraded.
async fn what_will_go(
    context: &Context,
    client: &Client,
    path: &ClusterPath,
    now: bool,
) -> Outcome<Option<Estimate>> {
    if client.cluster_map().await.map_err(|error| failure("", error))?.level < LEVEL_PAST {
        return Ok(None);
    }
    let directory = client.directory(path.as_bytes()).await.map_err(|error| failure(path, error))?.inode();
    past::collect_soon(client, directory, path).await?;
    past::estimate(context.command, client, directory, path, now).await
}

async fn set(client: &Client, path: &ClusterPath, kind: PolicyKind, value: Option<Policies>) -> Outcome {
    client.set_policy(path.as_bytes(), kind, value).await.map_err(|error| failure(path, error))
}

fn document(path: &ClusterPath, found: &DirectoryPolicies, changes: &Changes) -> Value {
    let JsonPath { path, path_hex } = JsonPath::of(path.as_bytes());
    let text = |policies: &Policies| {
        let text =
            KINDS.iter().map(|(name, kind)| ((*name).to_owned(), policy_text::text(policies, *kind).into()));
        Value::Object(text.collect())
    };
    let mut document = json!({
        "path": path,
        "own": policies::json(&found.own),
        "effective": policies::json(&found.effective),
        "text": text(&found.effective),
        "still_holds": changes.former,
    });
    if let Some(hex) = path_hex {
        document["path_hex"] = hex.into();
    }
    if changes.any {
        document["warnings"] = json!(changes.warnings);
    }
    if let Some(estimate) = &changes.collects {
        document["collects"] = json!(estimate);
    }
    document
}

fn print(out: &mut Out, path: &ClusterPath, found: &DirectoryPolicies, changes: &Changes) -> Outcome {
    for (name, text, own) in policies::lines(found) {
        out.line(format_args!("{name}={text}{}", if own { "" } else { " (inherited)" }))?;
    }
    for warning in &changes.warnings {
        out.line(format_args!("warning: {warning}"))?;
    }
    for former in changes.former.iter().filter(|_| changes.any) {
        out.line(format_args!("note: {former}"))?;
    }
    if let Some(estimate) = &changes.collects {
        out.line(estimate)?;
    }
    if changes.stored {
        out.line(format_args!(
            "note: this holds for new files; `eggsctl restripe {path}` rewrites those that are there"
        ))?;
    }
    Ok(())
}

/// What these policies need and the cluster does not have.
async fn warnings(client: &Client, policies: &Policies) -> Outcome<Vec<String>> {
    let map = client.cluster_map().await.map_err(|error| failure("", error))?;
    Ok(shortages(policies, &map.block_services))
}

/// The kinds of disks of which there are too few for these policies.
pub(crate) fn shortages(policies: &Policies, disks: &[BlockServiceInfo]) -> Vec<String> {
    let (Some(span), Some(block)) = (&policies.span, &policies.block) else { return Vec::new() };
    let mut warnings = Vec::new();
    for rule in span.rules.iter().filter(|rule| rule.data > 0) {
        let size = rule.max_size.div_ceil(rule.data);
        let class =
            block.rules.iter().find(|rule| rule.max_size >= size).map_or(0, |rule| rule.storage_class);
        let usable = |disk: &&BlockServiceInfo| {
            disk.storage_class == class && flags::writable(disk.flags) && !disk.read_only
        };
        let usable: Vec<&BlockServiceInfo> = disks.iter().filter(usable).collect();
        let mut domains: BTreeMap<&str, u32> = BTreeMap::new();
        usable.iter().for_each(|disk| *domains.entry(&disk.failure_domain).or_default() += 1);
        let needed = (rule.data + rule.parity) as usize;
        let (layout, class) = (policy_text::layout(rule.data, rule.parity), class_name(class));
        if usable.len() < needed {
            warnings.push(format!(
                "{layout} needs {needed} {class} disks, there are {}: such files can neither be written nor moved to other disks",
                usable.len()
            ));
        } else if domains.len() < needed {
            let shape = eggs_proto::pb::Shape { data: rule.data, parity: rule.parity, ..Default::default() };
            let what =
                match rule.parity == 0 || shape.can_be_safe(&domains.values().copied().collect::<Vec<_>>()) {
                    true => "crowded, which does no harm",
                    false => "exposed, and be lost with one domain",
                };
            warnings.push(format!(
                "{layout} needs {needed} failure domains with {class} disks, there are {}: spans will be {what}",
                domains.len()
            ));
        }
    }
    warnings.dedup();
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disks(count: u64, domains: u64) -> Vec<BlockServiceInfo> {
        let disk = |n| BlockServiceInfo {
            id: n,
            storage_class: 3,
            failure_domain: format!("d{}", n % domains),
            ..BlockServiceInfo::default()
        };
        (0..count).map(disk).collect()
    }

    #[test]
    fn what_policy_get_prints_can_be_set() {
        let kept = |typed: &[&str]| {
            let settings = typed.iter().map(|text| policy_text::setting(text).unwrap()).collect();
            sorted(settings).map(|(_, kept)| kept)
        };
        let words = kept(&["snapshot=30d,10v", "keep=30d", "versions=10", "daily=7"]).unwrap();
        assert_eq!(words, kept(&["keep=30d", "versions=10", "daily=7"]).unwrap());
        for typed in [["snapshot=30d", "keep=7d"], ["keep=30d", "keep=7d"], ["versions=5", "snapshot=30d"]] {
            assert_eq!(kept(&typed).unwrap_err().exit_code(), 2, "{typed:?}");
        }
    }

    /// As in version 0.1.0, which had neither of the others.
    #[test]
    fn snapshot_stands_for_keep_and_versions() {
        let words = |text| typed_kinds(text).unwrap().words;
        assert_eq!(words("snapshot"), [Word::Keep, Word::Versions]);
        assert_eq!(words("all"), Word::ALL);
        let Kept { keep_ns, versions, daily, weekly } = match policy_text::setting("snapshot=30d").unwrap() {
            Setting::Kept(kept) => kept,
            Setting::Stored { .. } => panic!(),
        };
        assert!(keep_ns.is_some() && versions.is_some() && daily.or(weekly).is_none());
    }

    #[test]
    fn too_few_disks_or_domains_are_warned_of() {
        let policies = eggs_proto::policy::defaults();
        assert_eq!(shortages(&policies, &disks(6, 6)), Vec::<String>::new());
        let [few] = &shortages(&policies, &disks(5, 5))[..] else { panic!() };
        assert!(few.contains("4+2 needs 6 FLASH disks, there are 5"), "{few}");
        let [near] = &shortages(&policies, &disks(8, 4))[..] else { panic!() };
        assert!(near.contains("will be crowded"), "{near}");
        assert!(shortages(&policies, &disks(8, 2)).iter().any(|near| near.contains("will be exposed")));
        let mut broken = disks(6, 6);
        broken[0].flags = flags::NO_WRITE;
        assert_eq!(shortages(&policies, &broken).len(), 1);
    }
}
