//! `dashboard`: prints a link that logs a browser in.

use clap::{Args, ValueEnum};
use eggs_proto::access::Role;
use eggs_proto::address::is_local;
use serde_json::json;

use crate::args::{JsonFlag, SecretArgs};
use crate::context::CommandContext;
use crate::failure::Outcome;

/// Print a link that logs a browser in to the dashboard
///
/// The link works once, within ten minutes, from any machine that can reach the host in the link. The browser
/// then has your name and role for 30 days, unless you log out or revoke it under Access. An open cluster needs no login, but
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
    /// Also print the link as a QR code, for a phone
    #[arg(long, conflicts_with = "json")]
    qr: bool,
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
        if let Some(code) = link.qr_code(&address).filter(|_| self.qr) {
            code.chunks(2).try_for_each(|rows| context.out.line(qr_line(rows)))?;
            if is_local(&address) {
                context
                    .out
                    .remark("a phone cannot reach that address; name this host with --address HOST:PORT");
            }
        }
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

/// Draws two rows of a QR code as one line. It is black on white, whatever the terminal's own colours are.
fn qr_line(rows: &[Vec<bool>]) -> String {
    let is_dark = |row: usize, column: usize| rows.get(row).is_some_and(|row| row[column]);
    let block = |column| match (is_dark(0, column), is_dark(1, column)) {
        (true, true) => '█',
        (true, false) => '▀',
        (false, true) => '▄',
        (false, false) => ' ',
    };
    format!("\x1b[30;107m{}\x1b[0m", (0..rows[0].len()).map(block).collect::<String>())
}
