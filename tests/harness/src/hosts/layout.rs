//! Which daemons the hosts run, and their command lines.
//!
//! A part is named by its program, as in `shard`. Where a host has several of one program, a suffix tells
//! them apart, as in `blockd-a`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

use super::Hosts;

/// The daemons on each host of [`Layout::Replicated`], in the order of their startup and ports.
pub const PARTS: [&str; 4] = ["shuckle", "shard", "crossdir", "blockd"];
/// The daemons of [`Layout::Single`], in the order of their startup and ports.
pub(crate) const SINGLE_PARTS: [&str; 5] = ["shuckle", "shard", "crossdir", "blockd-a", "blockd-b"];

/// How the daemons are spread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// Each host runs all [`PARTS`], and is a failure domain.
    Replicated,
    /// One host, whose shuckle creates the cluster and the secret. Each block service is a failure domain.
    Single,
}

impl Layout {
    pub(crate) fn parts(self) -> &'static [&'static str] {
        match self {
            Layout::Replicated => &PARTS,
            Layout::Single => &SINGLE_PARTS,
        }
    }

    /// The number of disks of each block service.
    pub fn disks(self) -> usize {
        match self {
            // RS(4,2) still finds six disks when one host of three is down.
            Layout::Replicated => 3,
            Layout::Single => 4,
        }
    }
}

fn program_of(part: &str) -> &str {
    part.split_once('-').map_or(part, |(program, _)| program)
}

/// Whether a part keeps replicas in a data directory.
pub(super) fn has_store(part: &str) -> bool {
    matches!(part, "shuckle" | "shard" | "crossdir")
}

impl Hosts {
    /// The directory of a disk of a block service.
    pub fn disk(&self, host: usize, part: &str, number: usize) -> PathBuf {
        let parent = match self.config.layout {
            Layout::Replicated => self.folder(host),
            Layout::Single => self.data(host, part),
        };
        parent.join(format!("disk-{number}"))
    }

    /// Returns the command that starts a daemon. A daemon that has no address yet listens on any free port.
    pub fn command(&self, host: usize, part: &str) -> Command {
        let program = program_of(part);
        let mut command =
            self.config.purpose.program(self.programs[host].as_deref(), &format!("eggs-{program}"));
        let listen = self.find_address(host, part).unwrap_or((self.first[host].ip(), 0).into());
        command.arg("--listen").arg(listen.to_string());
        command.arg("--secret-file").arg(self.secret_of(host));
        if has_store(part) {
            command.arg("--host").arg(self.name(host)).arg("--data").arg(self.data(host, part));
        }
        if program != "shuckle" {
            command.arg("--shuckle").arg(self.shuckles().join(","));
        } else if let Some(seconds) = self.config.grace_seconds {
            command.env(crate::command::GRACE_SECONDS, seconds.to_string());
        }
        match program {
            "shuckle" => command.args(self.shuckle_options(host)).args(&self.config.shuckle),
            "blockd" => command.args(self.blockd_options(host, part)),
            "janitor" => command.args(janitor_options(part)),
            _ => command.args(&self.config.replica),
        };
        command
    }

    fn shuckle_options(&self, host: usize) -> Vec<String> {
        let mut options = Vec::new();
        let is_replicated = self.config.layout == Layout::Replicated;
        if is_replicated {
            options.extend(["--replicas".to_owned(), self.config.replicas.to_string()]);
        }
        // The others cannot answer the first host of a closed cluster before they have its secret.
        if self.config.closed && host == 0 {
            options.push("--closed".to_owned());
        } else if is_replicated {
            options.extend(["--peers".to_owned(), self.shuckles().join(",")]);
        }
        options
    }

    fn blockd_options(&self, host: usize, part: &str) -> Vec<OsString> {
        let mut options: Vec<OsString> = match self.config.layout {
            Layout::Replicated => vec!["--host".into(), self.name(host).into()],
            Layout::Single => vec!["--failure-domain".into(), part.into()],
        };
        for number in 0..self.config.layout.disks() {
            let mut disk = self.disk(host, part, number).into_os_string();
            disk.push(":FLASH");
            options.extend(["--disk".into(), disk]);
        }
        options
    }
}

/// Returns options that make a janitor act quickly. `janitor-slow` repairs slowly, `janitor-spread` retries
/// spreading a span soon, and `janitor-patient` never writes off a disk.
fn janitor_options(name: &str) -> Vec<OsString> {
    let rate = if name.ends_with("slow") { "1" } else { "0" };
    let spread: &[&str] = if name.ends_with("spread") { &["--spread-interval", "1s"] } else { &[] };
    let lost_after = if name.ends_with("patient") { "0s" } else { "1s" };
    let quick = ["--host", name, "--lost-after", lost_after, "--garbage-interval", "1s"];
    let options = [&quick[..], &["--repair-rate", rate, "--log", "info"], spread].concat();
    options.into_iter().map(OsString::from).collect()
}
