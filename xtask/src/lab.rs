//! `cargo xtask lab`: runs the chart on three Kubernetes nodes in namespaces. This module builds the
//! executables, and the scripts in `deploy/kubernetes/lab/` do the rest.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use clap::Args;

use crate::old::releases;
use crate::programs::binary;
use crate::steps::{cargo, root, run};
use crate::test::Profile;

/// The executables in the image.
const PROGRAMS: [&str; 4] = ["eggs-host", "eggs-s3", "eggsctl", "eggs-csi"];

#[derive(Debug, Args)]
pub struct Lab {
    /// The scenarios (acts) to run, by their names in deploy/kubernetes/lab/acts/, or `none` [default: all]
    #[arg(value_name = "ACT")]
    acts: Vec<String>,
    /// Use the programs in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Start the `upgrade` act from the programs and the chart of this release
    #[arg(long, value_name = "RELEASE")]
    from: Option<String>,
    /// Directory for downloads, nodes and logs [default: lab in the target directory]
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
    /// Leave the lab up for the next run
    #[arg(long)]
    keep: bool,
    /// Open a shell with kubectl and helm in a lab that was kept
    #[arg(long, conflicts_with_all = ["acts", "keep", "down"])]
    shell: bool,
    /// Shut down a lab that was kept
    #[arg(long, conflicts_with_all = ["acts", "keep"])]
    down: bool,
}

impl Lab {
    pub fn run(&self) -> Result<()> {
        let eggsctl = binary("release", "eggsctl")?;
        let built = eggsctl.parent().context("no target directory")?;
        let directory = self.directory.clone().unwrap_or_else(|| built.with_file_name("lab"));
        let mut script = Command::new(root().join("deploy/kubernetes/lab/lab.sh"));
        script.arg("--directory").arg(directory);
        if self.shell {
            script.arg("--shell");
        } else if self.down {
            script.arg("--down");
        } else {
            self.build(built, &mut script)?;
            script.args(self.keep.then_some("--keep")).args(&self.acts);
        }
        // Replace this process with the script, so that the script receives every signal and the lab stops
        // when it exits.
        let error = script.exec();
        bail!("cannot run lab.sh: {error}");
    }

    /// Builds the programs that were not given, and tells `script` where they are.
    fn build(&self, built: &Path, script: &mut Command) -> Result<()> {
        if let Some(name) = &self.from {
            let release = releases()?.into_iter().find(|release| release.name == *name);
            let release = release.with_context(|| format!("CHANGELOG.md has no release {name}"))?;
            release.build(Profile::RELEASE)?;
            script.arg("--old-programs").arg(release.folder(Profile::RELEASE)?);
            script.arg("--old-commit").arg(&release.commit);
        }
        if self.programs.is_none() {
            let mut build = cargo(&["build", "--release", "--locked", "--workspace"]);
            build.args(PROGRAMS.iter().flat_map(|program| ["--bin", program]));
            run(build)?;
        }
        script.arg("--programs").arg(self.programs.as_deref().unwrap_or(built));
        Ok(())
    }
}
