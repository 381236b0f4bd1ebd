//! Checks that `docs/reference/commands.md` matches the programs' help, and that `docs/reference/metrics.md`
//! matches the metrics that they export.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use eggs_daemon::metrics::{Kind, SECTIONS};
use eggs_tests::{TOO_LONG, checkout, files_below, program, run};

pub const PROGRAMS: [&str; 9] = [
    "eggsctl",
    "eggs-shuckle",
    "eggs-shard",
    "eggs-crossdir",
    "eggs-blockd",
    "eggs-janitor",
    "eggs-host",
    "eggs-s3",
    "eggs-csi",
];
const TOP: &str = "# Commands and settings

What `--help` says of every program and command. An option that several commands share is described once, and the others link to it.
Every `eggsctl` command takes the options under [eggsctl](#eggsctl). Settings of the services can be flags, environment variables, or keys of
the TOML file that `--config` names.
";

pub fn help_of(command: &str) -> String {
    let mut words = command.split(' ');
    let mut help = program(words.next().expect("a program"));
    run(help.env_remove("EGGS_CACHE_DIR").args(words).arg("--help"), b"", TOO_LONG).ok().text()
}

/// Returns the names listed under `Commands:`.
fn commands(help: &str) -> Vec<&str> {
    let below =
        help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    let names = below.filter(|line| line.starts_with("  ") && !line.starts_with("   "));
    names.filter_map(|line| line.split_whitespace().next()).filter(|name| *name != "help").collect()
}

/// Splits a help text into lines, but keeps each option together with its description.
fn parts(help: &str) -> Vec<String> {
    let mut parts: Vec<String> = Vec::new();
    for line in help.lines().map(str::trim_end) {
        let continues = line.is_empty() || line.starts_with("       ");
        let line = format!("{line}\n");
        match parts.last_mut() {
            Some(part) if continues => part.push_str(&line),
            _ => parts.push(line),
        }
    }
    parts
}

/// Returns the name of the option that a part describes, preferring the long name.
fn option_name(part: &str) -> Option<&str> {
    let head = part.lines().next().filter(|head| head.starts_with("  -") || head.starts_with("      --"))?;
    let name = head.split_whitespace().find(|word| !word.ends_with(','))?;
    name.split(['[', '.', '=']).next()
}

/// The options that the page has described so far, each with the command under which it appears.
#[derive(Default)]
struct DescribedOptions(BTreeMap<String, String>);

impl DescribedOptions {
    /// Returns the help of a command, with links in place of the options that were described earlier.
    fn section(&mut self, command: &str, help: &str) -> String {
        let parts = parts(help);
        let mut text = String::new();
        let mut shared: BTreeMap<String, Vec<String>> = BTreeMap::new();
        // Print a heading only if at least one option remains below it.
        let mut heading = "";
        for (at, part) in parts.iter().enumerate() {
            let Some(name) = option_name(part) else {
                let is_heading = parts.get(at + 1).is_some_and(|next| option_name(next).is_some());
                if is_heading {
                    heading = part;
                } else {
                    text.push_str(part);
                }
                continue;
            };
            let home = self.0.entry(part.trim_end().to_owned()).or_insert_with(|| command.to_owned());
            if *home == command {
                text.push_str(std::mem::take(&mut heading));
                text.push_str(part);
            } else if *home != "eggsctl" && name != "--help" {
                shared.entry(home.clone()).or_default().push(format!("`{name}`"));
            }
        }
        let mut section = format!("```text\n{}\n```\n", text.trim_end());
        for (home, names) in shared {
            let anchor = home.replace(' ', "-");
            let _ = writeln!(section, "\nAs in [{home}](#{anchor}): {}.", names.join(", "));
        }
        section
    }
}

#[test]
fn an_option_with_the_same_description_becomes_a_link() {
    let help = |about: &str| format!("Does it\n\nOptions:\n  -a, --at <TIME>\n          {about}\n");
    let mut described = DescribedOptions::default();
    assert!(described.section("x ls", &help("When")).contains(&help("When")));
    assert!(described.section("x rm", &help("Until")).contains(&help("Until")));
    let again = described.section("x cat", &help("When"));
    assert_eq!(again, "```text\nDoes it\n```\n\nAs in [x ls](#x-ls): `--at`.\n");
}

fn reference() -> String {
    let mut text = TOP.to_owned();
    let mut described = DescribedOptions::default();
    let mut waiting: Vec<String> = PROGRAMS.iter().rev().map(|name| (*name).to_owned()).collect();
    while let Some(command) = waiting.pop() {
        let help = help_of(&command);
        let title = if command.contains(' ') { "###" } else { "##" };
        let _ = write!(text, "\n{title} {command}\n\n{}", described.section(&command, &help));
        waiting.extend(commands(&help).iter().rev().map(|name| format!("{command} {name}")));
    }
    text
}

/// Compares a page with its expected text. Rewrites the page first if `EGGS_WRITE_DOCS` is set.
fn check(page: &str, now: &str) {
    let path = checkout().join(page);
    if std::env::var_os("EGGS_WRITE_DOCS").is_some() {
        std::fs::write(&path, now).unwrap();
    }
    let written = std::fs::read_to_string(&path).unwrap();
    let differs = written.lines().zip(now.lines()).find(|(written, now)| written != now);
    assert!(
        written == now,
        "{differs:?}: EGGS_WRITE_DOCS=1 cargo nextest run -p eggs-system-tests reference writes {page}"
    );
}

#[test]
fn command_reference_is_up_to_date() {
    check("docs/reference/commands.md", &reference());
}

const TOP_OF_METRICS: &str = "# Metrics

Every service answers `/metrics` on its port, in the text format of Prometheus: `curl -s http://127.0.0.1:5000/metrics`. All parts of
`eggsctl up` share one port. [Monitoring](../operate/monitoring.md) has the few metrics to watch. A mount answers it if it is
started with [`--metrics`](commands.md#eggsctl-mount).

A metric is there once it has a value. Counters start at 0 when the service starts. A histogram has its buckets in `…_bucket`, and
their sum and number in `…_sum` and `…_count`.

| label | value |
|---|---|
| `disk` | id of a disk, as in `eggsctl disk ls` |
| `kind` | kind of the store: `shard`, `crossdir` or `shuckle` |
| `store` | id of the store, without `0x` |
| `peer` | id of another store, without `0x` |
| `host` | the same as `kind`, for dashboards of earlier versions |
| `class` | storage class: `FLASH`, `HDD` … |
";

fn metrics() -> String {
    let mut text = TOP_OF_METRICS.to_owned();
    for section in SECTIONS {
        let _ = write!(
            text,
            "\n## {}\n\n| metric | type | unit | labels | |\n|---|---|---|---|---|\n",
            section.title
        );
        for metric in section.metrics {
            let kind = match metric.kind {
                Kind::Counter => "counter",
                Kind::Gauge => "gauge",
                Kind::Histogram => "histogram",
            };
            let labels: Vec<String> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
            let name = metric.name;
            let unit = metric.unit;
            let labels = labels.join(", ");
            let meaning = metric.meaning;
            let _ = writeln!(text, "| `{name}` | {kind} | {unit} | {labels} | {meaning} |");
        }
    }
    text + &client_metrics()
}

const TOP_OF_CLIENT_METRICS: &str = "
## Clients

Mounts export these, and Rust programs get them from `Client::metrics`. The metrics of requests have the label `kind`: `shard_read`,
`shard_write`, `coordinator`, `registry`, `block_fetch`, `block_write`, `block_check` or `block_erase`.

| metric | type | |
|---|---|---|
";

/// The library describes its metrics itself, in the text that it exports.
fn client_metrics() -> String {
    let exported = eggs_client::Metrics::default().to_prometheus();
    let notes = |mark: &'static str| {
        exported.lines().filter_map(move |line| line.strip_prefix(mark)?.split_once(' '))
    };
    let mut text = TOP_OF_CLIENT_METRICS.to_owned();
    for ((name, meaning), (_, kind)) in notes("# HELP ").zip(notes("# TYPE ")) {
        let _ = writeln!(text, "| `{name}` | {kind} | {} |", meaning.trim_end_matches('.'));
    }
    text
}

#[test]
fn metrics_reference_is_up_to_date() {
    check("docs/reference/metrics.md", &metrics());
}

/// Returns the metric names found in the sources of all services.
fn exported() -> BTreeSet<String> {
    const CRATES: [&str; 11] = [
        "gateways/cache",
        "base/daemon",
        "base/consensus",
        "base/consensus/service",
        "shuckle",
        "shard",
        "crossdir",
        "blockd",
        "janitor",
        "gateways/mount",
        "gateways/s3",
    ];
    let is_metric = |text: &&str| {
        let prefixed = text.starts_with("eggs_") || text.starts_with("process_");
        prefixed
            && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_')
    };
    let mut names = BTreeSet::new();
    for name in CRATES {
        for path in files_below(&checkout().join(name).join("src")) {
            if path.extension().is_some_and(|extension| extension == "rs")
                && !path.ends_with("metrics/table.rs")
            {
                let source = std::fs::read_to_string(&path).unwrap();
                names.extend(source.split('"').filter(is_metric).map(str::to_owned));
            }
        }
    }
    names
}

#[test]
fn every_metric_has_a_description() {
    let described = SECTIONS.iter().flat_map(|section| section.metrics).map(|metric| metric.name.to_owned());
    let described = described.collect::<BTreeSet<_>>();
    let exported = exported();
    let missing: Vec<_> = exported.difference(&described).collect();
    let unused: Vec<_> = described.difference(&exported).collect();
    assert!(
        missing.is_empty() && unused.is_empty(),
        "base/daemon/src/metrics/table.rs does not describe {missing:?}, and describes {unused:?}, which no service exports"
    );
}
