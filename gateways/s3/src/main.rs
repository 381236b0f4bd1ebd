//! The S3 gateway: `eggs-s3`.

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use eggs_client::{Client, ClusterSecret, Login};
use eggs_daemon::registry::{remembering, with_remembered};
use eggs_daemon::{CancellationToken, Secret, metrics, server, systemd};
use eggs_s3::Gateway;
use eggs_s3::args::GatewayArgs;

#[global_allocator]
static ALLOCATOR: eggs_daemon::Allocator = eggs_daemon::Allocator;

fn main() -> ExitCode {
    eggs_daemon::run(|args: &GatewayArgs| &args.common, serve)
}

async fn serve(args: GatewayArgs, stop: CancellationToken) -> anyhow::Result<()> {
    let gateway = Gateway::bind(args.common.listen, &args.settings).await?;
    let builder = match (&args.login_file, &args.secret_file) {
        (Some(_), _) if gateway.has_root_key() => {
            anyhow::bail!("--s3-access-key needs --secret-file instead of a login")
        }
        // The login takes precedence over the secret, because hosts often have `EGGS_SECRET_FILE` set for
        // other programs.
        (Some(file), _) => {
            let mut login = Login::load(file)?;
            login.addresses = with_remembered(&login.addresses);
            Client::builder().login(login).renew_login_from(file)
        }
        (None, Some(file)) => {
            let secret = Secret::load(file)?;
            let secret = ClusterSecret::new(secret.to_bytes()).closed(secret.gate().is_closed());
            Client::builder().addresses(with_remembered(&args.shuckle)).secret(secret)
        }
        (None, None) => anyhow::bail!(
            "either --login-file or --secret-file is needed; `eggsctl user add NAME --gateway` creates a login"
        ),
    };
    let listener = server::bind(args.metrics_listen).await?;
    let watched_at = listener.local_addr()?;
    let is_ready = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&is_ready);
    let health = move || {
        seen.load(Ordering::Relaxed).then_some(()).ok_or_else(|| "waiting for the cluster".to_owned())
    };
    let watched = tokio::spawn(server::serve(listener, metrics::router(health), stop.clone()));
    systemd::ready();
    if let Some(client) = stop.run_until_cancelled(eggs_s3::join(builder)).await.transpose()? {
        is_ready.store(true, Ordering::Relaxed);
        tracing::info!(address = %gateway.address(), metrics = %watched_at, version = eggs_daemon::VERSION, "ready");
        remembering(|| client.cluster_map(), gateway.serve(client.clone(), stop)).await;
    }
    Ok(watched.await?)
}
