//! `doctor`: checks a cluster, and suggests a fix for each finding.

use clap::Args;
use eggs_mount::Running;
use eggs_proto::ClusterId;
use eggs_report::doctor::advice_without_answer;
use eggs_trees::path::escape;

use crate::args::JsonFlag;
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};

/// The width of the column that says whether a finding is a problem or a note.
const MARK_WIDTH: usize = 9;

/// Check the cluster, and say how to solve each problem
///
/// Checks hosts, clocks, versions, disks, space, failure domains and settings, whether this machine can reach
/// every service, and the logins of its mounts. Problems come first, each with a suggested fix. Notes
/// describe things that work, but perhaps not as you intend. The exit code is 1 if there are problems.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Test writes too: store a file in each layout that the policies use, and read all its blocks back. The
    /// files get no names, and are removed immediately
    #[arg(long)]
    write: bool,
    #[command(flatten)]
    json: JsonFlag,
}

impl DoctorArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let mut outcome = self.diagnose(context).await;
        if let Err(CommandFailure::Unreachable(why)) = &mut outcome
            && let Some(advice) = advice_without_answer(&context.global.shuckle()).await
        {
            *why = format!("{why}; {advice}");
        }
        outcome
    }

    async fn diagnose(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        let rejected = rejected_logins(client.cluster_id());
        let diagnosis =
            eggs_report::Doctor::new(client).write(self.write).rejected_logins(rejected).run().await?;
        let out = &context.out;
        if !diagnosis.problems.is_empty() {
            out.fail();
        }
        if self.json.json {
            out.json(&diagnosis)?;
        } else {
            for finding in diagnosis.problems.iter().chain(&diagnosis.notes) {
                let mark = if finding.is_note { "note" } else { "PROBLEM" };
                out.prose(MARK_WIDTH, format_args!("{mark:MARK_WIDTH$}{}: {}", finding.about, finding.what))?;
                for line in finding.advice.lines() {
                    out.prose(MARK_WIDTH, format_args!("{:MARK_WIDTH$}{line}", ""))?;
                }
            }
            if let Some(layouts) = &diagnosis.written {
                let layouts = if layouts.is_empty() { "nothing".to_owned() } else { layouts.join(", ") };
                out.line(format_args!("stored and read back: {layouts}"))?;
            }
            let access = if diagnosis.closed { "closed" } else { "open to everybody" };
            let answered = diagnosis.answered;
            let problems = diagnosis.problems.len();
            let notes = diagnosis.notes.len();
            out.line(format_args!(
                "cluster: {access}; services that answered: {answered}; problems: {problems}; notes: {notes}"
            ))?;
        }
        Ok(())
    }
}

/// Describes this user's mounts on this host whose logins the cluster rejects.
fn rejected_logins(cluster: ClusterId) -> Vec<String> {
    let describe = |mount: &Running| {
        let rejection =
            mount.login_rejection().filter(|rejection| rejection.cluster == cluster.to_string())?;
        let what = format!("{} denies all access: {}", mount.mountpoint.display(), rejection.problem);
        Some(escape(what.as_bytes()))
    };
    Running::all().iter().filter_map(describe).collect()
}
