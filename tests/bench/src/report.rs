//! The results of a suite, as a human-readable table and as JSON.

use std::path::Path;

use anyhow::Result;
use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;

use super::bounds;
use super::builds::Build;
use super::measure::{load1, median};

const OVER: &str = "OVER";

/// Collects the results of a suite.
#[derive(Debug, Clone)]
pub struct Report {
    suite: String,
    load1: f64,
    /// The row suffix of each build.
    builds: Vec<String>,
    /// Index of the build that [`Report::row`] adds to.
    build: usize,
    figures: Vec<Figure>,
    has_bounds: bool,
}

/// A row before its median is taken.
#[derive(Debug, Clone)]
struct Figure {
    name: String,
    clients: u32,
    unit: &'static str,
    /// The samples of each build, one per run. Empty for a build that does not support the row.
    samples: Vec<Vec<Sample>>,
}

/// The result of one run.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    pub value: f64,
    pub cpu_per_unit: Option<f64>,
}

impl From<f64> for Sample {
    fn from(value: f64) -> Sample {
        Sample { value, cpu_per_unit: None }
    }
}

/// The final results of a suite.
#[derive(Debug, Serialize)]
pub struct Results {
    suite: String,
    /// One-minute load average when the suite began, which shows how busy the machine was otherwise.
    load1: f64,
    rows: Vec<Row>,
}

#[derive(Debug, Serialize)]
struct Row {
    name: String,
    /// Number of concurrent clients, or 0 if the row has none.
    clients: u32,
    median: f64,
    min: f64,
    max: f64,
    unit: &'static str,
    /// CPU seconds of server and clients per operation, entry, job or GiB. Null if not meaningful.
    cpu_per_unit: Option<f64>,
    /// The median must stay below this.
    #[serde(skip)]
    bound: Option<f64>,
}

impl Report {
    pub fn begin(suite: String, builds: &[Build]) -> Result<Report> {
        let builds = builds.iter().map(|build| build.suffix.clone()).collect();
        Ok(Report { suite, load1: load1()?, builds, build: 0, figures: Vec::new(), has_bounds: true })
    }

    /// Disables the bounds, for when they were chosen for a different input.
    pub fn drop_bounds(&mut self) {
        self.has_bounds = false;
    }

    /// An empty report for the rows of one build.
    pub fn of_build(&self, build: usize) -> Report {
        Report { build, figures: Vec::new(), ..self.clone() }
    }

    /// An empty report for more rows of the same build.
    pub fn without_rows(&self) -> Report {
        self.of_build(self.build)
    }

    /// Merges the rows of a report created by [`Report::of_build`].
    pub fn add(&mut self, part: Report) {
        for Figure { name, clients, unit, samples } in part.figures {
            self.figure(name, clients, unit).samples[part.build].extend(&samples[part.build]);
        }
    }

    /// Adds the samples of one or more runs to a row, and prints them immediately.
    pub fn row(&mut self, name: impl Into<String>, clients: u32, unit: &'static str, samples: &[Sample]) {
        let name = name.into();
        let build = self.build;
        eprintln!("{name}{} ({clients} clients): {} {unit}", self.builds[build], middle(samples));
        self.figure(name, clients, unit).samples[build].extend(samples);
    }

    /// Adds the row if it is new.
    fn figure(&mut self, name: String, clients: u32, unit: &'static str) -> &mut Figure {
        let known = self.figures.iter().position(|figure| figure.name == name && figure.clients == clients);
        let at = known.unwrap_or_else(|| {
            self.figures.push(Figure { name, clients, unit, samples: vec![Vec::new(); self.builds.len()] });
            self.figures.len() - 1
        });
        &mut self.figures[at]
    }

    /// Returns the medians of all runs, and the ratios between builds.
    pub fn results(&self) -> Results {
        let rows = self.figures.iter().flat_map(|figure| self.rows(figure)).collect();
        Results { suite: self.suite.clone(), load1: self.load1, rows }
    }

    fn rows(&self, figure: &Figure) -> Vec<Row> {
        let name = &figure.name;
        let clients = figure.clients;
        let unit = figure.unit;
        let samples = &figure.samples;
        let mut rows = Vec::new();
        for (build, own) in self.builds.iter().zip(samples).filter(|(_, own)| !own.is_empty()) {
            // Bounds do not apply when builds are compared, because an earlier release need not meet them.
            let bound =
                bounds::of(&self.suite, name, clients).filter(|_| self.has_bounds && build.is_empty());
            rows.push(Row { bound, ..Row::new(format!("{name}{build}"), clients, unit, own) });
        }
        if unit.starts_with("of ") {
            return rows;
        }
        for (build, own) in self.builds.iter().zip(samples).skip(1) {
            let pairs = || own.iter().zip(&samples[0]);
            let values = pairs().map(|(own, first)| own.value / first.value);
            let cpu = pairs().filter_map(|(own, first)| Some(own.cpu_per_unit? / first.cpu_per_unit?));
            rows.extend(Row::ratio(format!("{name}{build}_ratio"), clients, values));
            rows.extend(Row::ratio(format!("{name}{build}_cpu_ratio"), clients, cpu));
        }
        rows
    }
}

impl Row {
    fn new(name: String, clients: u32, unit: &'static str, samples: &[Sample]) -> Row {
        let values = || samples.iter().map(|sample| sample.value);
        let cpu: Vec<f64> = samples.iter().filter_map(|sample| sample.cpu_per_unit).collect();
        Row {
            name,
            clients,
            median: middle(samples),
            min: rounded(values().fold(f64::INFINITY, f64::min)),
            max: rounded(values().fold(f64::NEG_INFINITY, f64::max)),
            unit,
            cpu_per_unit: (!cpu.is_empty()).then(|| rounded(median(&cpu))),
            bound: None,
        }
    }

    /// Builds a row from a build's per-run ratios to the first build. Returns `None` if the first build has
    /// no such samples, or they are 0.
    fn ratio(name: String, clients: u32, ratios: impl Iterator<Item = f64>) -> Option<Row> {
        let ratios: Vec<Sample> = ratios.filter(|ratio| ratio.is_finite()).map(Sample::from).collect();
        (!ratios.is_empty()).then(|| Row::new(name, clients, "of first", &ratios))
    }

    /// Returns a word that says whether the row meets its bound.
    fn verdict(&self) -> &'static str {
        match self.bound {
            None => "",
            Some(bound) if self.median < bound => "pass",
            Some(_) => OVER,
        }
    }

    fn shown_cpu(&self) -> String {
        match self.cpu_per_unit {
            None => String::new(),
            Some(cpu) if self.unit == "MB/s" => format!("{cpu:.2} s/GiB"),
            Some(cpu) if self.unit == "s/job" => format!("{cpu:.2} s"),
            Some(cpu) => format!("{:.1} µs", cpu * 1e6),
        }
    }
}

impl Results {
    pub fn print(&self) -> Result<()> {
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN);
        table.set_header(["name", "clients", "median", "min", "max", "unit", "cpu", "bound", ""]);
        for at in [1, 2, 3, 4, 6, 7] {
            if let Some(column) = table.column_mut(at) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        for row in &self.rows {
            table.add_row([
                row.name.clone(),
                row.clients.to_string(),
                row.median.to_string(),
                row.min.to_string(),
                row.max.to_string(),
                row.unit.to_owned(),
                row.shown_cpu(),
                row.bound.map(|bound| format!("< {bound}")).unwrap_or_default(),
                row.verdict().to_owned(),
            ]);
        }
        println!("{table}");
        println!("load average: {} before, {} after", self.load1, load1()?);
        Ok(())
    }

    /// How many rows are over their bounds.
    pub fn over(&self) -> usize {
        self.rows.iter().filter(|row| row.verdict() == OVER).count()
    }

    pub fn write(&self, file: &Path) -> Result<()> {
        let mut json = serde_json::to_string_pretty(self)?;
        json.push('\n');
        std::fs::write(file, json)?;
        Ok(())
    }
}

/// The median of some runs.
fn middle(samples: &[Sample]) -> f64 {
    let values: Vec<f64> = samples.iter().map(|sample| sample.value).collect();
    rounded(median(&values))
}

/// Rounds to four significant digits. More would be noise.
fn rounded(value: f64) -> f64 {
    if value == 0.0 || !value.is_finite() {
        return value;
    }
    format!("{value:.3e}").parse().unwrap_or(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(suite: &str, builds: &[&str]) -> Report {
        let builds = builds.iter().map(|&build| build.to_owned()).collect();
        Report {
            suite: suite.to_owned(),
            load1: 0.5,
            builds,
            build: 0,
            figures: Vec::new(),
            has_bounds: true,
        }
    }

    fn verdicts(report: &Report) -> Vec<&'static str> {
        report.results().rows.iter().map(Row::verdict).collect()
    }

    #[test]
    fn json_output_has_stable_format() {
        let mut report = report("meta", &[""]);
        let sample = |value| Sample { value, cpu_per_unit: Some(value / 1e9) };
        report.row("create_empty", 16, "ops/s", &[sample(6000.0), sample(4000.0), sample(5000.4)]);
        report.row("idle", 0, "%", &[0.25.into()]);
        let json: serde_json::Value = serde_json::to_value(report.results()).unwrap();
        let expected = serde_json::json!({"suite": "meta", "load1": 0.5, "rows": [
            {"name": "create_empty", "clients": 16, "median": 5000.0, "min": 4000.0, "max": 6000.0,
             "unit": "ops/s", "cpu_per_unit": 5e-6},
            {"name": "idle", "clients": 0, "median": 0.25, "min": 0.25, "max": 0.25, "unit": "%",
             "cpu_per_unit": null},
        ]});
        assert_eq!(json, expected);
    }

    #[test]
    fn bounds_apply_to_median_of_counts_but_not_to_rates() {
        let judged = |build, fsyncs: [f64; 3]| {
            let mut report = report("meta", &[build]);
            report.row("mkdir_fsyncs", 1, "/op", &fsyncs.map(Sample::from));
            report.row("mkdir", 1, "ops/s", &[Sample { value: 0.1, cpu_per_unit: Some(10.0) }]);
            (verdicts(&report), report.results().over())
        };
        assert_eq!(judged("", [1.0, 1.0, 9.0]), (vec!["pass", ""], 0));
        assert_eq!(judged("", [1.0, 1.2, 1.2]), (vec!["OVER", ""], 1));
        assert_eq!(judged("_old", [1.0, 1.2, 1.2]), (vec!["", ""], 0));
    }

    #[test]
    fn builds_are_compared_run_by_run() {
        let mut report = report("meta", &["_old", "_new"]);
        let sample = |value| Sample { value, cpu_per_unit: Some(1.0 / value) };
        for (old, new) in [(100.0, 300.0), (200.0, 200.0), (400.0, 800.0)] {
            let [mut first, mut second] = [0, 1].map(|build| report.of_build(build));
            second.row("mkdir", 1, "ops/s", &[sample(new)]);
            second.row("snapshot", 1, "ms", &[1.0.into()]);
            first.row("mkdir", 1, "ops/s", &[sample(old)]);
            report.add(second);
            report.add(first);
        }
        let results = report.results();
        let rows: Vec<_> = results.rows.iter().map(|row| (&row.name[..], row.median)).collect();
        let expected = [
            ("mkdir_old", 200.0),
            ("mkdir_new", 300.0),
            ("mkdir_new_ratio", 2.0),
            ("mkdir_new_cpu_ratio", 0.5),
            ("snapshot_new", 1.0),
        ];
        assert_eq!(rows, expected);
    }

    #[test]
    fn results_are_rounded_to_four_significant_digits() {
        assert_eq!(rounded(123_456.0), 123_500.0);
        assert_eq!(rounded(0.001_234_56), 0.001_235);
        assert_eq!(rounded(0.0), 0.0);
    }
}
