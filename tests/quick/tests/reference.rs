//! docs/reference/commands.md has the help of the programs, and docs/reference/metrics.md the metrics that they export.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use eggs_daemon::metrics::{Kind, SECTIONS};
use eggs_tests::{TOO_LONG, checkout, files_below, program, run};

const PROGRAMS: [&str; 8] = [
    "eggsctl",
    "eggs-shuckle",
    "eggs-shard",
    "eggs-crossdir",
    "eggs-blockd",
    "eggs-janitor",
    "eggs-host",
    "eggs-s3",
];
const TOP: &str = "# Commands and settings

What `--help` says of every program and command. Options of every `eggsctl` command are listed once, under `eggsctl`. Settings of the
services can be flags, variables of the environment, or keys of a TOML file ([operating](operating.md#settings)).
";

fn help(command: &str) -> String {
    let mut words = command.split(' ');
    let mut help = program(words.next().expect("a program"));
    run(help.args(words).arg("--help"), b"", TOO_LONG).ok().text()
}

/// The names below `Commands:`.
fn commands(help: &str) -> Vec<&str> {
    let below =
        help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    let names = below.filter(|line| line.starts_with("  ") && !line.starts_with("   "));
    names.filter_map(|line| line.split_whitespace().next()).filter(|name| *name != "help").collect()
}

/// What every command takes is said once.
const COMMON: &str = "Options of every command:";

fn own_lines(help: &str) -> Vec<&str> {
    let mut common = false;
    let own = |line: &&str| {
        common = match line.starts_with(' ') || line.is_empty() {
            true => common,
            false => *line == COMMON,
        };
        !common
    };
    help.lines().map(str::trim_end).filter(own).collect()
}

fn reference() -> String {
    let mut text = TOP.to_owned();
    let mut waiting: Vec<String> = PROGRAMS.iter().rev().map(|name| (*name).to_owned()).collect();
    while let Some(command) = waiting.pop() {
        let help = help(&command);
        let title = if command.contains(' ') { "###" } else { "##" };
        let lines =
            if command.contains(' ') { own_lines(&help) } else { help.lines().map(str::trim_end).collect() };
        let _ = write!(text, "\n{title} {command}\n\n```text\n{}\n```\n", lines.join("\n").trim_end());
        waiting.extend(commands(&help).iter().rev().map(|name| format!("{command} {name}")));
    }
    text
}

/// Compares a page with what it should be, and writes it when asked to.
fn check(page: &str, now: &str) {
    let path = checkout().join(page);
    if std::env::var_os("EGGS_WRITE_DOCS").is_some() {
        std::fs::write(&path, now).unwrap();
    }
    let written = std::fs::read_to_string(&path).unwrap();
    let differs = written.lines().zip(now.lines()).find(|(written, now)| written != now);
    assert!(
        written == now,
        "{differs:?}: EGGS_WRITE_DOCS=1 cargo nextest run -p eggs-tests reference writes {page}"
    );
}

#[test]
fn commands_and_settings_are_as_the_page_says() {
    check("docs/reference/commands.md", &reference());
}

const TOP_OF_METRICS: &str = "# Metrics

Every service answers `/metrics` on its port, in the text format of Prometheus: `curl -s http://127.0.0.1:5000/metrics`. All parts of
`eggsctl up` share one port. [Monitoring](monitoring.md) has the few metrics to watch. A mount answers it if it is
started with [`--metrics`](mount.md#metrics-and-tracing).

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
            let (name, unit, labels, meaning) = (metric.name, metric.unit, labels.join(", "), metric.meaning);
            let _ = writeln!(text, "| `{name}` | {kind} | {unit} | {labels} | {meaning} |");
        }
    }
    text
}

#[test]
fn metrics_are_as_the_page_says() {
    check("docs/reference/metrics.md", &metrics());
}

/// The names of metrics in the sources of all services.
fn exported() -> BTreeSet<String> {
    const CRATES: [&str; 11] = [
        "cache",
        "daemon",
        "consensus",
        "base/consensus/service",
        "shuckle",
        "shard",
        "crossdir",
        "blockd",
        "janitor",
        "mount",
        "s3",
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
    let (described, exported) = (described.collect::<BTreeSet<_>>(), exported());
    let missing: Vec<_> = exported.difference(&described).collect();
    let unused: Vec<_> = described.difference(&exported).collect();
    assert!(
        missing.is_empty() && unused.is_empty(),
        "base/daemon/src/metrics/table.rs does not describe {missing:?}, and describes {unused:?}, which no service exports"
    );
}
