//! Long-running gateways continue when their logins are renewed.

use eggs_tests::{Process, TOO_LONG, reserve_port, run, until, write_private};

use super::Cluster;

#[test]
fn the_gateway_and_the_cache_server_read_renewed_logins() {
    let cluster = Cluster::start();
    let renew = |user: &str| {
        let login = cluster.ctl.run(["user", "renew", user]).code(0).text();
        write_private(&cluster.path(&format!("{user}.login")), &login);
    };
    let address = reserve_port();
    let _gateway = cluster.gateway(address, &[]);
    renew("gateway");
    // The gateway has not seen this key yet, so it must present its login to the registry.
    let mut curl = cluster.client("curl");
    curl.args([
        "--silent",
        "--aws-sigv4",
        "aws:amz:us-east-1:s3",
        "-H",
        "x-amz-content-sha256: UNSIGNED-PAYLOAD",
    ]);
    curl.arg("--user")
        .arg(format!("{}:{}", cluster.key.id, cluster.key.secret))
        .arg(format!("http://{address}/"));
    until("the gateway lists buckets", TOO_LONG, || {
        run(&mut curl, b"", TOO_LONG).text().contains("ListAllMyBucketsResult").then_some(())
    });

    write_private(&cluster.path("cache.login"), &cluster.ctl.add_user("cache", "reader"));
    let mut serve = cluster.up.ctl().with_login(cluster.path("cache.login")).command([
        "cache",
        "serve",
        "--listen=127.0.0.1:0",
    ]);
    let mut cache = Process::spawn("cache", serve.arg("--cache-dir").arg(cluster.path("cache")));
    cache.wait_for("its address", TOO_LONG, |line| line.starts_with("serving the cache").then_some(()));
    // The server exits if it finds no valid login, so pause it until the file contains the new login.
    cache.hold();
    renew("cache");
    cache.signal(rustix::process::Signal::CONT);
    cache.wait_for("the new login", TOO_LONG, |line| line.contains("using a renewed login").then_some(()));
    cache.stop();
}
