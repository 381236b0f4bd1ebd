//! Measurement helpers: CPU seconds, resident memory, load, medians.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};

/// Timeout for fetching a metrics page, which normally takes milliseconds.
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the user and system CPU seconds used by all threads of a process and by its finished children.
/// `process` is a pid or `self`.
pub fn cpu_seconds(process: &str) -> Result<f64> {
    let path = format!("/proc/{process}/stat");
    let stat = std::fs::read_to_string(&path).with_context(|| path.clone())?;
    // The name, in parentheses, may contain anything. The fields after it are fixed (proc(5)), starting with
    // the third, which is the state.
    let fields = stat.rsplit_once(')').map(|(_, rest)| rest).ok_or_else(|| anyhow!("{path}: no name"))?;
    let fields: Vec<&str> = fields.split_ascii_whitespace().collect();
    let ticks = |at: usize| -> Result<u64> { Ok(fields.get(at).context("short line")?.parse()?) };
    let ticks = ticks(11)? + ticks(12)? + ticks(13)? + ticks(14)?;
    Ok(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// Returns the CPU seconds of a process's live threads, by thread name. Threads whose names differ only in a
/// trailing number are added up.
pub fn thread_cpu_seconds(pid: u32) -> Result<BTreeMap<String, f64>> {
    let mut threads = BTreeMap::new();
    for task in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        // The thread may have ended.
        let Ok(stat) = std::fs::read_to_string(task?.path().join("stat")) else { continue };
        let named = stat.split_once('(').and_then(|(_, rest)| rest.rsplit_once(')'));
        let Some((name, fields)) = named else { continue };
        let ticks = fields.split_ascii_whitespace().skip(11).take(2).map(str::parse::<u64>);
        let seconds = ticks.sum::<Result<u64, _>>()? as f64 / rustix::param::clock_ticks_per_second() as f64;
        let name = name.trim_end_matches(|letter: char| letter.is_ascii_digit() || letter == '-');
        *threads.entry(name.to_owned()).or_insert(0.0) += seconds;
    }
    Ok(threads)
}

/// CPU seconds that all programs of this machine, and its kernel, have used so far.
pub fn machine_cpu_seconds() -> Result<f64> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    let line = stat.lines().next().context("empty /proc/stat")?;
    let ticks: Vec<u64> =
        line.split_ascii_whitespace().skip(1).map(str::parse::<u64>).collect::<Result<_, _>>()?;
    // The skipped fields are idle, iowait, and time stolen by other virtual machines (proc(5)).
    let [user, nice, system, _, _, irq, softirq, ..] = ticks[..] else { bail!("short line in /proc/stat") };
    Ok((user + nice + system + irq + softirq) as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// Resident memory in MiB.
pub fn resident_mib(pid: u32) -> Result<f64> {
    Ok(proc_field(pid, "status", "VmRSS:")? / 1024.0)
}

/// Returns the peak resident memory in MiB.
pub fn peak_mib(pid: u32) -> Result<f64> {
    Ok(proc_field(pid, "status", "VmHWM:")? / 1024.0)
}

/// Returns the number after `field` in one of a process's files in `/proc`.
fn proc_field(pid: u32, file: &str, field: &str) -> Result<f64> {
    let path = format!("/proc/{pid}/{file}");
    let text = std::fs::read_to_string(&path).with_context(|| path.clone())?;
    let number = text.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next());
    Ok(number.with_context(|| format!("{path} has no {field}"))?.parse()?)
}

/// Returns the bytes a process has written to disk so far.
pub fn written_bytes(pid: u32) -> Result<f64> {
    proc_field(pid, "io", "write_bytes:")
}

/// Load average of the last minute.
pub fn load1() -> Result<f64> {
    let text = std::fs::read_to_string(Path::new("/proc/loadavg"))?;
    Ok(text.split_ascii_whitespace().next().context("empty /proc/loadavg")?.parse()?)
}

/// Fetches `/metrics` from `addr` and returns a counter, summed over all label sets.
pub fn counter(addr: &str, name: &str) -> Result<f64> {
    let mut stream = TcpStream::connect(addr).with_context(|| addr.to_owned())?;
    stream.set_read_timeout(Some(PAGE_TIMEOUT))?;
    write!(stream, "GET /metrics HTTP/1.0\r\nHost: {addr}\r\n\r\n")?;
    let mut page = String::new();
    stream.read_to_string(&mut page).with_context(|| format!("metrics of {addr}"))?;
    sum(&page, name).with_context(|| format!("{addr} has no counter {name}"))
}

/// Returns the value of a counter, or of one of its series, in a metrics page, summed over all label sets.
pub fn sum(page: &str, name: &str) -> Option<f64> {
    let values = page.lines().filter_map(|line| {
        let rest = line.strip_prefix(name)?;
        let value = if rest.starts_with('{') { rest.rsplit_once('}')?.1 } else { rest.strip_prefix(' ')? };
        value.trim().parse::<f64>().ok()
    });
    values.fold(None, |sum, value| Some(sum.unwrap_or(0.0) + value))
}

/// Returns the median. For an even number of values, this is the mean of the two middle ones.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => f64::NAN,
        n if n % 2 == 1 => sorted[middle],
        _ => f64::midpoint(sorted[middle - 1], sorted[middle]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_handles_empty_odd_and_even_inputs() {
        assert!(median(&[]).is_nan());
        assert_eq!(median(&[3.0]), 3.0);
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
    }

    #[test]
    fn counter_is_summed_over_label_sets() {
        let page = "# TYPE a_total counter\na_total{group=\"1\"} 3\na_total{group=\"{}\"} 4\na_totals 9\nb_total 2\n";
        assert_eq!(
            (sum(page, "a_total"), sum(page, "b_total"), sum(page, "c_total")),
            (Some(7.0), Some(2.0), None)
        );
    }

    #[test]
    fn cpu_and_memory_of_own_process_can_be_read() {
        assert!(cpu_seconds("self").unwrap() >= 0.0);
        assert!(!thread_cpu_seconds(std::process::id()).unwrap().is_empty());
        assert!(machine_cpu_seconds().unwrap() > 0.0);
        assert!(resident_mib(std::process::id()).unwrap() > 0.5);
        assert!(load1().unwrap() >= 0.0);
    }
}
