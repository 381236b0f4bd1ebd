//! `mounts`: lists the mounts on all hosts.
//!
//! Local mounts are queried from the kernel and the mount processes, which works without a cluster. Mounts on
//! other hosts come from the registry.

use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use clap::Args;
use eggs_client::{Client, ClientError, KnownMount, KnownMounts, MountWarnings, Refusal};
use eggs_mount::{Mounted, Running, split_source, this_host};
use eggs_proto::Time;
use eggs_proto::names::mount_text;
use eggs_report::doctor::{CLOSERS_ADVICE, CLOSERS_UNKNOWN, LOGIN_ADVICE};
use eggs_trees::path::{escape, quoted};
use eggs_trees::{About, times};
use serde::Serialize;

use crate::args::{JsonFlag, shuckle_address};
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{JsonPath, json_time, table};

/// Maximum time to wait for the registry. It is short because users also list their mounts when the cluster
/// is down.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(3);
const ALIVE: &str = "alive";
const AWAY: &str = "away";
const UNKNOWN: &str = "unknown";

/// List what is mounted on all hosts
///
/// The mounts of this host are listed even if the cluster is unreachable.
#[derive(Debug, Args)]
pub struct MountsArgs {
    /// List only the mounts of this host, without asking the cluster
    #[arg(long)]
    here: bool,
    #[command(flatten)]
    json: JsonFlag,
}

#[derive(Debug, Serialize)]
struct JsonMount {
    host: String,
    #[serde(flatten)]
    mountpoint: JsonPath,
    /// The mounted directory, as `HOST:PORT:/PATH`.
    source: String,
    read_only: bool,
    /// `alive`, `dead`, `away` (the mount has not reported to the registry recently) or `unknown` (it belongs
    /// to another user of this host).
    state: &'static str,
    process: Option<u32>,
    version: Option<String>,
    /// Number of requests that are waiting for the cluster.
    waiting: Option<u64>,
    errors: Option<u64>,
    last_error: Option<String>,
    /// Describes the problem if the cluster rejects the mount's login. This is known only for mounts of this
    /// user on this host.
    login_rejected: Option<String>,
    /// When the mount last reported to the registry.
    last_seen_ns: u64,
    last_seen: Option<String>,
    closers_unknown: bool,
    /// Paths of the most recent files that were written but not published. The files can be undeleted under
    /// these paths.
    unfinished: Vec<String>,
    unfinished_count: u64,
}

impl JsonMount {
    fn here(host: &str, mounted: Mounted, running: Option<&Running>) -> JsonMount {
        let state = match running.map_or_else(|| mounted.is_dead(), |_| Some(false)) {
            Some(false) => ALIVE,
            Some(true) => "dead",
            None => UNKNOWN,
        };
        let warnings = running.map(Running::warnings).unwrap_or_default();
        JsonMount {
            host: host.to_owned(),
            mountpoint: JsonPath::of(mounted.mountpoint.as_os_str().as_bytes()),
            source: mounted.source,
            read_only: mounted.read_only,
            state,
            process: running.map(|running| running.pid),
            version: running.map(|running| running.version.clone()),
            waiting: running.map(|running| running.waiting),
            errors: running.map(|running| running.errors),
            last_error: running.and_then(|running| running.last_error.clone()),
            login_rejected: running.and_then(Running::login_rejection).map(|rejection| rejection.problem),
            last_seen_ns: 0,
            last_seen: None,
            closers_unknown: warnings.closers_unknown,
            unfinished: warnings.unfinished,
            unfinished_count: warnings.unfinished_count,
        }
    }

    fn heard((KnownMount { report, alive, last_seen }, warnings): (KnownMount, MountWarnings)) -> JsonMount {
        JsonMount {
            host: report.host,
            mountpoint: JsonPath::of(report.mountpoint.as_bytes()),
            source: report.source,
            read_only: report.read_only,
            state: if alive { ALIVE } else { AWAY },
            process: Some(report.process),
            version: Some(report.version),
            waiting: Some(report.waiting),
            errors: Some(report.errors),
            last_error: Some(report.last_error).filter(|error| !error.is_empty()),
            login_rejected: None,
            last_seen_ns: last_seen.0,
            last_seen: json_time(last_seen),
            closers_unknown: warnings.closers_unknown,
            unfinished: warnings.unfinished,
            unfinished_count: warnings.unfinished_count,
        }
    }

    /// Returns the warnings about this mount that are printed below the table.
    fn remarks(&self) -> impl Iterator<Item = String> {
        let undelete = |path: &String| format!("\n  eggsctl undelete {}", quoted(path.as_bytes()));
        let unfinished = (self.unfinished_count > 0).then(|| {
            let count = self.unfinished_count;
            let commands = self.unfinished.iter().map(undelete).collect::<String>();
            let files = if count == 1 { "file was" } else { "files were" };
            format!("{count} {files} not published; see the mount's log{commands}")
        });
        let error = self.last_error.as_ref().map(|error| escape(error.as_bytes()));
        let closers = self.closers_unknown.then(|| format!("{CLOSERS_UNKNOWN}; {CLOSERS_ADVICE}"));
        let login =
            self.login_rejected.as_ref().map(|what| format!("{}; {LOGIN_ADVICE}", escape(what.as_bytes())));
        [login, error, closers, unfinished].into_iter().flatten()
    }

    /// Whether `heard`, a mount that the registry lists, is this mount.
    fn is(&self, heard: &JsonMount) -> bool {
        self.host == heard.host && mount_text(self.mountpoint.path.as_bytes()) == heard.mountpoint.path
    }
}

fn mounted_here() -> Outcome<Vec<JsonMount>> {
    let all = Mounted::all().about("/proc")?;
    let host = this_host();
    let running = Running::all();
    let mounts = all.into_iter().filter(|mounted| mounted.is_ours() && !mounted.is_guard()).map(|mounted| {
        let running = running.iter().find(|running| running.serves(&mounted));
        JsonMount::here(&host, mounted, running)
    });
    Ok(mounts.collect())
}

/// Returns the registry addresses to query: the explicitly given addresses, else the addresses of a local
/// mount, else the default.
fn registry(context: &CommandContext, here: &[JsonMount]) -> Vec<String> {
    let of_mount = |mount: &JsonMount| -> Option<Vec<String>> {
        let (addresses, _) = split_source(mount.source.as_bytes());
        let addresses = std::str::from_utf8(addresses?).ok()?;
        addresses.split(',').map(|address| shuckle_address(address).ok()).collect()
    };
    match context.global.named() {
        Some(named) => named.to_vec(),
        None => here.iter().find_map(of_mount).unwrap_or_else(|| context.global.shuckle()),
    }
}

async fn fetch_mounts(
    shuckle: Vec<String>,
    timeout: Duration,
) -> Result<(KnownMounts, Vec<MountWarnings>), ClientError> {
    let builder = Client::builder().addresses(shuckle).timeout(timeout.min(REGISTRY_TIMEOUT));
    builder.connect().await?.mounts_with_warnings().await
}

/// Merges the registry's list into `mounts`. Local information takes precedence because it is more detailed,
/// except for mounts of other users.
fn add(mounts: &mut Vec<JsonMount>, heard: Vec<(KnownMount, MountWarnings)>) {
    for heard in heard.into_iter().map(JsonMount::heard) {
        let Some(at) = mounts.iter().position(|known| known.is(&heard)) else {
            mounts.push(heard);
            continue;
        };
        let known = &mut mounts[at];
        if known.state == UNKNOWN && heard.state == ALIVE {
            *known = heard;
        } else {
            (known.last_seen_ns, known.last_seen) = (heard.last_seen_ns, heard.last_seen);
        }
    }
}

impl MountsArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let mut mounts = mounted_here()?;
        let mut now = Time::ZERO;
        let mut outcome = Ok(());
        if !self.here {
            match fetch_mounts(registry(context, &mounts), context.global.timeout()).await {
                Ok((list, warnings)) => {
                    now = list.now;
                    add(&mut mounts, list.mounts.into_iter().zip(warnings).collect());
                }
                Err(ClientError::Refused { kind, .. }) if kind != Refusal::PermissionDenied => {
                    context.out.remark(
                        "the registry runs an earlier version, which cannot list the mounts of other hosts",
                    );
                }
                Err(error) => {
                    context.out.fail();
                    outcome = Err(error.into());
                }
            }
        }
        mounts.sort_by(|a, b| (&a.host, &a.mountpoint.path).cmp(&(&b.host, &b.mountpoint.path)));
        if self.json.json {
            context.out.json(&mounts)?;
        } else if !mounts.is_empty() {
            context.out.line(text(&mounts, now))?;
        }
        outcome
    }
}

/// Formats the table of mounts and their warnings. `now` is the time on the registry's clock.
fn text(mounts: &[JsonMount], now: Time) -> String {
    let header = ["HOST", "MOUNTPOINT", "SOURCE", "STATE", "VERSION", "PROCESS", "WAITING", "ERRORS"];

    let number = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
    let rows = mounts.iter().map(|mount| {
        [
            escape(mount.host.as_bytes()),
            escape(mount.mountpoint.path.as_bytes()),
            escape(mount.source.as_bytes()),
            match mount.state {
                AWAY => format!("unreachable, {}", times::last_seen(Time(mount.last_seen_ns), now)),
                _ if mount.login_rejected.is_some() => "login rejected".to_owned(),
                state => state.to_owned(),
            },
            mount.version.as_ref().map_or_else(|| "-".to_owned(), |version| escape(version.as_bytes())),
            number(mount.process.map(u64::from)),
            number(mount.waiting),
            number(mount.errors),
        ]
    });
    let mut text = table(header, &[5, 6, 7], rows);
    for mount in mounts {
        let [host, mountpoint] = [&mount.host, &mount.mountpoint.path].map(|text| escape(text.as_bytes()));
        text.extend(mount.remarks().map(|remark| format!("\n{host}:{mountpoint}: {remark}")));
    }
    text
}

#[cfg(test)]
mod tests {
    use eggs_client::MountReport;

    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn heard(host: &str, mountpoint: &str, alive: bool) -> (KnownMount, MountWarnings) {
        let report = MountReport {
            host: host.to_owned(),
            mountpoint: mountpoint.to_owned(),
            source: "a:5000:/".to_owned(),
            version: "0.1.0".to_owned(),
            process: 8,
            ..MountReport::default()
        };
        (KnownMount { report, alive, last_seen: Time(1000 * SECOND) }, MountWarnings::default())
    }

    #[test]
    fn golden_text() {
        let mount = JsonMount {
            host: "a".to_owned(),
            mountpoint: JsonPath::of(b"/mnt"),
            source: "127.0.0.1:5000:/".to_owned(),
            read_only: false,
            state: ALIVE,
            process: Some(7),
            version: None,
            waiting: Some(0),
            errors: Some(1),
            last_error: Some("stat of /a: no answer".to_owned()),
            login_rejected: None,
            last_seen_ns: 0,
            last_seen: None,
            closers_unknown: false,
            unfinished: vec!["/a b.unfinished".to_owned()],
            unfinished_count: 3,
        };
        let mut mounts = vec![mount];
        add(&mut mounts, vec![heard("a", "/mnt", true), heard("b", "/m\x1b", false)]);
        assert_eq!(
            text(&mounts, Time(1060 * SECOND)),
            "HOST  MOUNTPOINT  SOURCE            STATE                           VERSION  PROCESS  WAITING  ERRORS\n\
             a     /mnt        127.0.0.1:5000:/  alive                           -              7        0       1\n\
             b     /m\\x1b      a:5000:/          unreachable, last seen 60s ago  0.1.0          8        0       0\n\
             a:/mnt: stat of /a: no answer\n\
             a:/mnt: 3 files were not published; see the mount's log\n  eggsctl undelete '/a b.unfinished'"
        );
    }

    #[test]
    fn registry_supplies_state_of_other_users_mounts() {
        let mut mounts =
            vec![JsonMount { state: UNKNOWN, process: None, ..JsonMount::heard(heard("a", "/m", true)) }];
        add(&mut mounts, vec![heard("a", "/m", false)]);
        assert_eq!((mounts[0].state, mounts[0].process), (UNKNOWN, None));
        add(&mut mounts, vec![heard("a", "/m", true)]);
        assert_eq!((mounts.len(), mounts[0].state, mounts[0].process), (1, ALIVE, Some(8)));
    }
}
