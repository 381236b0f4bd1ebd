//! `policy`: shows and changes how the files of a directory are stored and retained.

use clap::{Args, Subcommand};
use eggs_client::{DirectoryPolicies, Policies};
use eggs_proto::Time;
use eggs_proto::retention::{ALL_TIME, Lifetime};
use eggs_trees::policy::{self, Kinds, Line, PoliciesChanged, PolicyChange, Setting};
use eggs_trees::{About, ClusterPath, Collectable, FormerPolicy, Trees, glob, times};
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use crate::args::JsonFlag;
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{Out, count, json_time, size, with_path};
use crate::prompt::{accept_risks, is_interactive};

/// Show and change policies: how files are split, stored and retained
///
/// A directory inherits from its parent the policies that are not set on it. Four control how files are
/// stored: span (how pieces of files are stored, by their length), block (on which kind of disk), stripe (the
/// size of cells), share (whether files share contents). Three control when files move to a bucket: cloud,
/// local, spill. Five control how long deleted files and old versions are kept: keep, versions, daily,
/// weekly, locked. Four control how long files and their S3 versions last: versioning, noncurrent, expire,
/// object-lock. One controls when the changes that mounts make become durable: durable.
#[derive(Debug, Args)]
pub struct PolicyArgs {
    #[command(subcommand)]
    command: PolicyCommand,
}

#[derive(Debug, Subcommand)]
enum PolicyCommand {
    /// Print the policies of a directory, and which of them are set on it
    Get {
        #[command(flatten)]
        json: JsonFlag,
        /// The directory; with --json a pattern gives an array
        #[arg(value_name = "PATH", value_parser = crate::args::path())]
        path: ClusterPath,
    },
    Set(PolicySet),
    /// Remove policies from a directory, so that it inherits them from its parent
    Unset(PolicyUnset),
}

/// Set policies on a directory
///
/// Each policy applies in the directory, and in all subdirectories that do not set it themselves. Storage
/// policies affect new files only: existing files stay as they are until `eggsctl restripe PATH` rewrites
/// them in the background.
///
/// Retention policies apply to everything that was or will be deleted. A policy that keeps less takes effect
/// a day later, so that a mistake can be corrected; with --now it takes effect immediately.
#[derive(Debug, Args)]
#[command(after_help = "\
Policies, as `policy get` prints them (sizes are powers of 1024):
  span=SIZE:LAYOUT,…     Pieces of files of up to SIZE are stored as LAYOUT: inline (in the
                         metadata, up to 16K), mirrorN (N copies) or D+P (1 to 16 data blocks and
                         0 to 16 parity blocks, of which any P may be lost). Longer files are cut
                         into pieces of the last SIZE, which is 64M by default and at most 100M.
                         span=LAYOUT is short for span=4K:inline,64M:LAYOUT.
  block=SIZE:CLASS,…     Blocks of up to SIZE are stored on disks of CLASS (HDD, FLASH, CLASS4 …),
                         or in the cloud bucket (CLOUD). The last CLASS has no SIZE.
  stripe=SIZE            Each cell of about SIZE (4K to 16M) has its own checksum.
  share=on|off           Copies and new versions share unchanged bytes with their sources. Programs
                         of 0.2.0 cannot read such files. It is on in new clusters and off in
                         upgraded ones. Only admins may set it.
  durable=close|fsync    The default of `mount --durable` for this tree. Only admins may set it.
  cloud=TIME|never       Contents of this age are copied to the cloud bucket.
  local=TIME|all         Contents of this age leave the disks once they are copied, and so do
                         younger ones if the disks are 90 % full. Pieces under 1M stay.
  spill=CLOUD|off        Data that does not fit on the disks is written to the cloud bucket.
  keep=TIME|all          Deleted files and old versions are kept for TIME, such as 30d or 12h.
                         The values all and forever keep them permanently.
  versions=N|all         At most N old versions of a file are kept, even within that time.
  daily=N weekly=N       A snapshot is made each day or week, and kept for N days or weeks.
  locked=on|off          These snapshots are locked until they expire: no login can remove them or
                         purge their contents.
  snapshot=30d,10v       The same as keep=30d versions=10.
  versioning=on          Replaced and deleted files stay as S3 versions, regardless of keep and
                         versions. The other value is suspended.
  noncurrent=TIME|all    S3 versions are removed TIME after they were replaced or deleted. This
                         turns versioning on.
  expire=TIME|never      Files of this age are deleted. Their space is freed when keep and
                         noncurrent have passed.
  object-lock=on|TIME    Versions can be locked until a date, and uploads through S3 are locked for
                         TIME. This turns versioning on.
  Policies that you do not name stay as they are. A deleted file is kept for at least an hour.

Examples:
  eggsctl policy set /data keep=30d versions=100 daily=7 weekly=5
  eggsctl policy set /backup span=64K:mirror3,8M:4+2,64M:10+4
  eggsctl policy set /photos block=1M:FLASH,HDD stripe=1M
  eggsctl policy set /archive cloud=1h local=30d spill=CLOUD
  eggsctl policy set /logs expire=90d
  eggsctl policy set /scratch span=mirror1 keep=1d")]
struct PolicySet {
    /// If the change shortens retention, apply it immediately instead of a day later
    #[arg(long)]
    now: bool,
    /// Do not ask for confirmation if new files would have less redundancy, or could not be written
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    json: JsonFlag,
    /// The directory
    #[arg(value_name = "PATH", value_parser = crate::args::path())]
    path: ClusterPath,
    /// KIND=RULES
    #[arg(required = true, value_name = "POLICY")]
    policies: Vec<Setting>,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  eggsctl policy unset /backup span stripe")]
struct PolicyUnset {
    /// If the change shortens retention, apply it immediately instead of a day later
    #[arg(long)]
    now: bool,
    /// Do not ask for confirmation if new files would have less redundancy, or could not be written
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    json: JsonFlag,
    /// The directory
    #[arg(value_name = "PATH", value_parser = crate::args::path())]
    path: ClusterPath,
    /// span, block, stripe, share, durable, cloud, local, spill, keep, versions, daily, weekly, locked,
    /// versioning, noncurrent, expire, object-lock, snapshot (keep and versions), or all (but share)
    #[arg(required = true, value_name = "KIND")]
    kinds: Vec<Kinds>,
}

impl PolicyArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let trees = context.trees().await?;
        let (path, json, yes, change) = match self.command {
            PolicyCommand::Get { path, json } => {
                return get(context, &trees, &path, json.json).await;
            }
            PolicyCommand::Set(PolicySet { path, json, policies, now, yes }) => {
                let change =
                    policies.into_iter().try_fold(PolicyChange::new().at_once(now), PolicyChange::set)?;
                (path, json, yes, change)
            }
            PolicyCommand::Unset(PolicyUnset { path, json, kinds, now, yes }) => {
                let change = kinds.into_iter().fold(PolicyChange::new().at_once(now), PolicyChange::unset);
                (path, json, yes, change)
            }
        };
        // Do not prompt in scripts, so that their output stays the same as in earlier releases.
        if is_interactive() && !yes && !json.json {
            accept_risks(&trees.policy_risks(&path, &change).await?, false).await?;
        }
        let changed = trees.change_policies(&path, &change).await?;
        let former = trees.former_policies(&path).await?;
        let out = &context.out;
        if json.json {
            let mut document = document(&path, &changed.policies, &former);
            document["warnings"] = changed.warnings().collect();
            if let Some(estimate) = &changed.collectable {
                document["collects"] = json_estimate(estimate);
            }
            out.json(&document)
        } else {
            if out.is_terminal() {
                print_own(out, &path, &changed.policies)?;
            } else {
                print(out, &changed.policies)?;
            }
            print_notes(out, &path, &changed, &former)
        }
    }
}

/// Prints the policies of a directory, or of all directories that match a pattern.
async fn get(context: &CommandContext, trees: &Trees, typed: &ClusterPath, json: bool) -> Outcome {
    let paths = glob::expand(&trees.client().at(Time::ZERO), std::slice::from_ref(typed)).await?;
    // Treat the argument as a glob pattern even if it matched only one directory.
    let is_pattern = paths != [typed.clone()];
    let out = &context.out;
    for (index, path) in paths.iter().enumerate() {
        let Some((found, former)) = out.note(read(trees, path).await)? else { continue };
        if json {
            let document = document(path, &found, &former);
            if is_pattern {
                out.json_row(&document)?;
            } else {
                out.json(&document)?;
            }
            continue;
        }
        if paths.len() > 1 {
            out.named_line(if index > 0 { "\n" } else { "" }, path.as_bytes(), None, b":")?;
        }
        print(out, &found)?;
        out.flush()?;
        // Scripts pass the lines of `policy get` to `policy set`, so the notes go to standard error.
        for former in &former {
            context.out.remark(format_args!("{path}: {}", still_holds(former)));
        }
        for note in space_notes(&found.effective) {
            context.out.remark(format_args!("{path}: {note}"));
        }
    }
    if json && is_pattern {
        out.json_end()?;
    }
    Ok(())
}

async fn read(trees: &Trees, path: &ClusterPath) -> Outcome<(DirectoryPolicies, Vec<FormerPolicy>)> {
    let found = trees.client().policies(path).await.about(path)?;
    Ok((found, trees.former_policies(path).await?))
}

fn document(path: &ClusterPath, found: &DirectoryPolicies, former: &[FormerPolicy]) -> Value {
    let former = former.iter().map(|FormerPolicy { name, text, until, .. }| {
        json!({ "policy": name, "text": text, "until_ns": until.0, "until": json_time(*until) })
    });
    let document = json!({
        "own": policy::json(&found.own),
        "effective": policy::json(&found.effective),
        "text": policy::texts(&found.effective).collect::<Value>(),
        "still_holds": former.collect::<Value>(),
    });
    with_path(path.as_bytes(), document)
}

fn json_estimate(estimate: &Collectable) -> Value {
    json!({
        "at_ns": estimate.at.0,
        "at": json_time(estimate.at),
        "names": estimate.names,
        "bytes": estimate.bytes,
        "pinned_bytes": estimate.pinned_bytes,
        "next_ns": estimate.next.map(|next| next.0),
        "next": estimate.next.and_then(json_time),
        "at_least": estimate.is_partial,
    })
}

fn print_own(out: &Out, path: &ClusterPath, found: &DirectoryPolicies) -> Outcome {
    match crate::tables::own_policies(found) {
        Some(own) => out.sentence(format_args!("{path} now has {own}")),
        None => out.line(format_args!("{path} now inherits all of its policies")),
    }
}

fn print(out: &Out, found: &DirectoryPolicies) -> Outcome {
    for Line { name, text, is_own, .. } in policy::lines(found) {
        out.line(format_args!("{name}={text}{}", if is_own { "" } else { " (inherited)" }))?;
    }
    Ok(())
}

/// Prints warnings and notes about the consequences of a policy change.
fn print_notes(out: &Out, path: &ClusterPath, changed: &PoliciesChanged, former: &[FormerPolicy]) -> Outcome {
    for warning in changed.warnings() {
        out.sentence(format_args!("warning: {warning}"))?;
    }
    for former in former {
        out.sentence(format_args!("note: {}", still_holds(former)))?;
    }
    if let Some(estimate) = &changed.collectable {
        let kept = changed.policies.effective.retention.as_ref().and_then(|retention| retention.kept);
        if kept
            .and_then(|kept| kept.keep_ns)
            .is_some_and(|keep| u128::from(keep) < estimate.minimum.as_nanos())
        {
            let minimum = humantime::format_duration(estimate.minimum);
            out.sentence(format_args!("note: the cluster keeps deleted files for at least {minimum}; `eggsctl purge` removes them sooner"))?;
        }
        out.sentence(format_args!("note: {}", removal_note(estimate)))?;
    }
    for note in age_notes(&changed.policies.own, former) {
        out.sentence(format_args!("note: {note}"))?;
    }
    for note in space_notes(&changed.policies.own) {
        out.sentence(format_args!("note: {note}"))?;
    }
    if changed.shortages.is_some() {
        out.sentence(format_args!(
            "note: this applies to new files; `eggsctl restripe {path}` rewrites existing ones"
        ))?;
    }
    Ok(())
}

/// Returns notes that spell out the cutoff time of each policy that deletes data, because a user may have
/// meant `6m` as months rather than minutes.
fn age_notes(policies: &Policies, former: &[FormerPolicy]) -> impl Iterator<Item = String> {
    let keep_ns = policies.retention.as_ref().and_then(|retention| retention.kept?.keep_ns);
    let ages = [
        ("expire", Lifetime::Expire.in_policies(policies), "deletes live files that were written"),
        ("noncurrent", Lifetime::Noncurrent.in_policies(policies), "removes the versions that were replaced"),
        ("keep", keep_ns, "lets go of what was deleted"),
    ];
    let now = times::now();
    ages.into_iter().filter_map(move |(name, age, what)| {
        let limit = now.0.checked_sub(age.filter(|&age| age > 0)?)?;
        let limit = times::in_words(eggs_proto::Time(limit), now);
        let is_delayed = former.iter().any(|former| former.name == name);
        let condition = if is_delayed { "if it applied now: " } else { "" };
        Some(format!("{condition}{name} {what} before {limit}"))
    })
}

/// Returns notes on when space is freed, because users expect `expire` and `noncurrent` to free space
/// immediately.
fn space_notes(policies: &Policies) -> impl Iterator<Item = &'static str> {
    let notes = [
        (
            Lifetime::Expire,
            "expired files become history, so their space is freed only after `keep` and `noncurrent` have elapsed",
        ),
        (
            Lifetime::Noncurrent,
            "old versions are also history, so their space is freed only after `keep` has elapsed",
        ),
    ];
    let ends = |word: Lifetime| word.in_policies(policies).is_some_and(|ns| ns != ALL_TIME);
    notes.into_iter().filter(move |(word, _)| ends(*word)).map(|(_, note)| note)
}

fn still_holds(FormerPolicy { name, text, until, .. }: &FormerPolicy) -> String {
    format!("{name}={text} still applies until {}", times::local(*until, &TimeZone::system()))
}

fn removal_note(estimate: &Collectable) -> String {
    let local = |at| times::local(at, &TimeZone::system());
    if estimate.names == 0 && !estimate.is_partial {
        let before = estimate.next.map(|next| format!(" before {}", local(next)));
        return format!("nothing deleted so far will be removed{}", before.unwrap_or_default());
    }
    let part = if estimate.is_partial { "at least " } else { "" };
    let names = count(estimate.names, "deleted name", "deleted names");
    let at = local(estimate.at);
    let bytes = size(estimate.bytes);
    format!(
        "{part}{names} ({bytes}) will be due for removal by {at}; `eggsctl gc run --dry-run` lists what is due now"
    )
}
