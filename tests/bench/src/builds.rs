//! The builds being compared, and their order in suites that run only one build's cluster at a time.

use std::path::PathBuf;

/// The programs that a cluster is made of.
#[derive(Debug, Clone)]
pub struct Build {
    /// Suffix of this build's row names. Empty if only one build is measured.
    pub suffix: String,
    /// Path of `eggsctl`. The daemons are in the same directory.
    pub eggsctl: PathBuf,
}

impl Build {
    /// Creates a build that is measured on its own, without a row suffix.
    pub fn alone(eggsctl: PathBuf) -> Build {
        Build { suffix: String::new(), eggsctl }
    }

    /// Parses `NAME=DIR`.
    pub fn parse(text: &str) -> Result<Build, String> {
        let (name, folder) = text.split_once('=').ok_or("say NAME=DIR")?;
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit()) {
            return Err("a name has lowercase letters and digits".to_owned());
        }
        let eggsctl = PathBuf::from(folder).join("eggsctl");
        if !eggsctl.is_file() {
            return Err(format!("there is no {}", eggsctl.display()));
        }
        Ok(Build { suffix: format!("_{name}"), eggsctl })
    }
}

/// Returns the build indices in the order in which they run. The order is reversed in every second run, so
/// that no build benefits if the machine speeds up or slows down.
pub fn turns(builds: usize, runs: u32) -> Vec<usize> {
    let forwards: Vec<usize> = (0..builds).collect();
    let backwards = forwards.iter().rev().copied().collect();
    [forwards, backwards].into_iter().cycle().take(runs as usize).flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_requires_valid_name_and_eggsctl_binary() {
        let folder = tempfile::tempdir().unwrap();
        let text = format!("new={}", folder.path().display());
        assert!(Build::parse(&text).unwrap_err().contains("eggsctl"));
        let eggsctl = folder.path().join("eggsctl");
        std::fs::write(&eggsctl, "").unwrap();
        let build = Build::parse(&text).unwrap();
        assert_eq!((&build.suffix[..], &build.eggsctl), ("_new", &eggsctl));
        for name in ["", "New", "a_b"] {
            assert!(Build::parse(&format!("{name}={}", folder.path().display())).is_err(), "{name}");
        }
        assert!(Build::parse("new").is_err());
    }

    #[test]
    fn every_build_is_measured_once_in_each_run() {
        assert_eq!(turns(2, 3), [0, 1, 1, 0, 0, 1]);
        assert_eq!(turns(1, 2), [0, 0]);
    }
}
