//! A progress bar on standard error: only on a terminal, only when the work takes over a second.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use eggs_trees::Progress;
use indicatif::{ProgressBar, ProgressStyle};
use tokio::task::JoinHandle;

use crate::output::count;

/// Time after which progress is shown. Shorter work gets no progress bar.
const SHOWN_AFTER: Duration = Duration::from_secs(1);
const REDRAWN_EVERY: Duration = Duration::from_millis(100);

/// Guard that removes the progress bar when it is dropped.
#[derive(Debug)]
pub struct ProgressBarGuard {
    task: Option<JoinHandle<()>>,
}

/// Starts a progress bar if standard error is a terminal. Must be called within a Tokio runtime.
pub fn start() -> (Progress, ProgressBarGuard) {
    let progress = Progress::new();
    let task = std::io::stderr().is_terminal().then(|| {
        // Read the progress counters once up front, because operations only start to add up the sizes of
        // local trees, and to track the path being compared, after the counters were first read.
        progress.counts();
        tokio::spawn(show(progress.clone()))
    });
    (progress, ProgressBarGuard { task })
}

impl Drop for ProgressBarGuard {
    fn drop(&mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
            crate::output::take_bar();
        }
    }
}

/// A status line that shows the progress of a wait. On a terminal it is updated in place. Elsewhere a new
/// line is printed periodically.
#[derive(Debug)]
pub struct ProgressLine {
    bar: Option<ProgressBar>,
    said: Option<(Instant, String)>,
}

/// Minimum time between status lines when they cannot be updated in place.
const LINES_EVERY: Duration = Duration::from_secs(5);

impl ProgressLine {
    pub fn start() -> ProgressLine {
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new_spinner();
            bar.enable_steady_tick(REDRAWN_EVERY);
            crate::output::set_bar(bar.clone());
            bar
        });
        ProgressLine { bar, said: None }
    }

    pub fn say(&mut self, text: &str) {
        if let Some(bar) = &self.bar {
            bar.set_message(text.to_owned());
            return;
        }
        let old = self.said.as_ref();
        if old.is_none_or(|(at, said)| said != text && at.elapsed() >= LINES_EVERY) {
            crate::output::complain(text);
            self.said = Some((Instant::now(), text.to_owned()));
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if self.bar.is_some() {
            crate::output::take_bar();
        }
    }
}

async fn show(progress: Progress) {
    let started = Instant::now();
    tokio::time::sleep(SHOWN_AFTER).await;
    let style =
        |template| ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    let with_bytes = style("{bar:28} {percent:>3} %  {bytes} of {total_bytes}  {msg}");
    let without_bytes = style("{wide_msg}");
    let bar = ProgressBar::no_length();
    crate::output::set_bar(bar.clone());
    loop {
        let counts = progress.counts();
        let files = counts.files;
        let bytes = counts.bytes;
        let total = counts.bytes_total.max(counts.bytes);
        let comparing = counts.comparing.map(|(number, path)| format!("comparing file {number}: {path}"));
        if let Some(words) =
            comparing.or_else(|| (total == 0).then(|| format!("{} so far", count(files, "file", "files"))))
        {
            bar.set_style(without_bytes.clone());
            bar.set_message(words);
        } else {
            let before = counts.bytes_resumed.min(bytes);
            bar.set_message(speed_and_eta(files, bytes - before, total - before, started.elapsed()));
            bar.set_style(with_bytes.clone());
            bar.set_length(total);
            bar.set_position(bytes);
        }
        tokio::time::sleep(REDRAWN_EVERY).await;
    }
}

/// Formats the number of finished files, the average speed, and the time left at that speed.
fn speed_and_eta(files: u64, bytes: u64, total: u64, elapsed: Duration) -> String {
    let files = if files > 0 { count(files, "file", "files") + "  " } else { String::new() };
    let per_second = bytes as f64 / elapsed.as_secs_f64().max(0.001);
    let speed = format!("{files}{}/s", crate::output::size(per_second as u64));
    let left = (total.saturating_sub(bytes)) as f64 / per_second;
    match Duration::try_from_secs_f64(left.ceil()) {
        Ok(left) if bytes > 0 => format!("{speed}  {} left", humantime::format_duration(left)),
        _ => speed,
    }
}

/// Awaits `work`, and shows how many names it has counted so far if it takes a while.
pub async fn with_name_count<T>(progress: &Progress, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    let mut line = None;
    loop {
        match tokio::time::timeout(SHOWN_AFTER, &mut work).await {
            Ok(done) => return done,
            Err(_) if progress.counts().files == 0 => {}
            Err(_) => {
                let names = count(progress.counts().files, "name", "names");
                line.get_or_insert_with(ProgressLine::start).say(&format!("{names} so far"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_left_is_estimated_from_average_speed() {
        let second = Duration::from_secs(1);
        assert_eq!(speed_and_eta(0, 1 << 20, 3 << 20, second), "1.0 MiB/s  2s left");
        assert_eq!(speed_and_eta(7, 1 << 20, 1 << 20, second), "7 files  1.0 MiB/s  0s left");
        assert_eq!(speed_and_eta(0, 0, 1 << 20, second), "0 B/s");
        assert_eq!(speed_and_eta(0, 0, 0, Duration::ZERO), "0 B/s");
        // One byte in half a minute: the time left is too large to print.
        assert!(speed_and_eta(0, 1, u64::MAX, 30 * second).contains("/s"));
    }
}
