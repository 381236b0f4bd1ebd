//! `cargo xtask dev`: runs a cluster from the development build in a temporary directory.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, Result, bail};
use clap::Args;

use crate::steps::{cargo, run};

#[derive(Debug, Args)]
pub struct Dev {
    /// Keep the cluster's data here instead of in a temporary directory
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Extra arguments for `eggsctl up`, after `--`
    #[arg(last = true)]
    arguments: Vec<String>,
}

impl Dev {
    pub fn run(&self) -> Result<()> {
        run(cargo(&["build", "--locked", "--package", "eggsctl"]))?;
        let own = std::env::current_exe().context("cannot find the path of this executable")?;
        let eggsctl = own.with_file_name("eggsctl");
        let scratch;
        let data = match &self.data {
            Some(data) => data.clone(),
            None => {
                scratch = tempfile::Builder::new().prefix("eggsfs-dev-").tempdir()?;
                scratch.path().join("cluster")
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let status = runtime.block_on(async {
            let mut cluster = tokio::process::Command::new(eggsctl);
            cluster.arg("up").arg("--data").arg(&data).args(&self.arguments).stdin(Stdio::null());
            let mut cluster = cluster.spawn().context("cannot run eggsctl")?;
            // Ctrl-C also reaches the cluster, which drains and exits. Wait for that before removing the
            // directory.
            loop {
                tokio::select! {
                    status = cluster.wait() => return anyhow::Ok(status?),
                    interrupted = tokio::signal::ctrl_c() => interrupted?,
                }
            }
        })?;
        if !status.success() {
            bail!("eggsctl up: {status}");
        }
        Ok(())
    }
}
