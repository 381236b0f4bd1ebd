//! The demos: scripts that run over two mounts, in the same way as users' scripts.

use std::path::Path;

use eggs_chaos_core::{Knobs, Plan, Preset};

use crate::error::Result;
use crate::trial::{RunsDirectory, Trial, Verdict};
use crate::{LogPlace, Stop, mountpoints};

/// Timeout for a demo, longer than any demo takes on any machine.
const TIMEOUT_MS: u64 = 300_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Demo {
    /// Shows the real state of the files and the stale views of two clients side by side.
    Race,
    /// Two clients create the same Python environment.
    Venv,
}

/// Runs a demo, which prints to this process's output. If `log_dir` is given, each client writes a log there.
///
/// # Errors
/// The mounts could not be created, or `stop` interrupted the demo.
pub fn demo(demo: Demo, log_dir: Option<&Path>, stop: Stop<'_>) -> Result<Verdict> {
    let (script, preset) = match demo {
        Demo::Race => (include_str!("../demos/race.sh"), Preset::Classic),
        Demo::Venv => (include_str!("../demos/venv.sh"), Preset::Nfs),
    };
    let trial = Trial {
        command: &["sh", "-c", script].map(Into::into),
        plan: Plan { timeout_ms: Some(TIMEOUT_MS), ..Plan::default() },
        mounts: ["a", "b"].map(|client| (client.to_owned(), Knobs::of(preset, 0))).into(),
        schedule: None,
        is_shown: true,
        log: log_dir
            .map(|path| mountpoints::outside_mounts(path, None).map(LogPlace::Directory))
            .transpose()?,
    };
    let workplace = RunsDirectory::new(None, None)?;
    Ok(trial.run(&workplace.path.join("run"), stop, &mut |_| {})?.verdict)
}
