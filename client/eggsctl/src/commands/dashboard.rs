//! `dashboard`: prints a link that logs a browser in.

use clap::{Args, ValueEnum};
use eggs_proto::access::Role;
use serde_json::json;

use crate::args::{JsonFlag, SecretArgs};
use crate::context::CommandContext;
use crate::failure::Outcome;

/// Print a link that logs a browser in to the dashboard
///
/// The link works once, within ten minutes, from any machine that can reach the host in the link. The browser
/// then has your name and role for a day, or until that host restarts. An open cluster needs no login, but
/// draining disks or adding users requires a link made with the cluster's secret.
#[derive(Debug, Args)]
pub struct DashboardCommandArgs {
    /// Give the browser a lower role than yours
    #[arg(long)]
    role: Option<LowerRole>,
    /// The registry host whose dashboard to open, by a name in its certificate
    /// [default: the first one that answers]
    #[arg(long, value_name = "HOST:PORT", value_parser = eggs_daemon::args::advertised_address)]
    address: Option<String>,
    #[command(flatten)]
    secret: SecretArgs,
    #[command(flatten)]
    json: JsonFlag,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum LowerRole {
    Reader,
    Writer,
}

impl DashboardCommandArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.admin(&self.secret).await?;
        let role = self.role.map(|role| match role {
            LowerRole::Reader => Role::Reader,
            LowerRole::Writer => Role::Writer,
        });
        let (link, address) = eggs_dashboard::link::ask(client, self.address.as_deref(), role).await?;
        let url = link.url(&address);
        if self.json.json {
            return context.out.json(&json!({
                "url": url,
                "user": link.user,
                "role": link.role,
                "seconds": link.token.as_ref().map(|_| link.seconds),
                "fingerprint": link.fingerprint,
                "self_signed": link.self_signed,
            }));
        }
        context.out.line(url)?;
        context.out.flush()?;
        context.out.remark(match &link.user {
            Some(user) => format!(
                "this link logs in one browser as {user} ({}), and expires in {} min",
                link.role,
                link.seconds / 60
            ),
            None => "this cluster is open, so the dashboard needs no login".to_owned(),
        });
        if link.self_signed {
            let fingerprint = &link.fingerprint;
            context.out.remark(format_args!(
                "the browser will warn about a self-signed certificate; its SHA-256 must be {fingerprint}"
            ));
        }
        Ok(())
    }
}
