//! Advice of `doctor` that other commands give too.

use futures_util::future::join_all;

use super::probe;

/// The message that `status` and `doctor` print for an open cluster.
pub const OPEN: &str = "this cluster is open: everybody who reaches it can read, change and delete files";

/// Explanation of [`eggs_client::MountWarnings::closers_unknown`]. `CLOSERS_ADVICE` gives the remedy.
pub const CLOSERS_UNKNOWN: &str = "cannot tell which process closes a file, so a killed program may replace older contents with half a file";
pub const CLOSERS_ADVICE: &str = "run the mount on Linux 5.14 or later, in the pid namespace of its programs and with CAP_SYS_PTRACE (docs/use/mount.md, \"In containers\")";
/// The next step for a mount whose login the cluster rejects.
pub const LOGIN_ADVICE: &str = "ask an admin to extend it (`eggsctl user set NAME --expires 90d`), or put a new login of the same user \
                                (`eggsctl user renew NAME`) into that file; the mount then continues by itself";
/// Advice for when most replicas of the registry are down.
pub const QUORUM_ADVICE: &str = eggs_shuckle_core::findings::QUORUM_ADVICE;

/// Returns advice for a cluster that serves no requests. If registries are running but none is the leader,
/// they most likely lack a quorum.
pub async fn advice_without_answer(shuckle: &[String]) -> Option<&'static str> {
    let answers = join_all(shuckle.iter().map(|address| probe::ask_in_time(address))).await;
    let one_leads = answers.into_iter().flatten().filter_map(|answer| answer.leads).max()?;
    (!one_leads).then_some(QUORUM_ADVICE)
}

/// Returns the complete command that closes the cluster at these addresses.
pub fn close_command(shuckle: &[String]) -> String {
    format!("eggsctl close --shuckle {}", shuckle.join(","))
}
